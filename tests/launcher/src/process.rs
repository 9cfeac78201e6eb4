//! Child processes and scratch directories. They are cleaned up when dropped, also after Ctrl-C.
#![allow(unsafe_code, reason = "std has no signals")]

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Errors are only printed.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STOP_SECONDS: u64 = 180;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn interrupt(_: libc::c_int) {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Runs `work` as a program. A signal makes its next [`run`] or [`pause`] fail, so that it cleans up.
pub fn main(work: impl FnOnce() -> Result<()>) -> ExitCode {
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: the handler only stores to an atomic.
        unsafe { libc::signal(signal, interrupt as extern "C" fn(libc::c_int) as libc::sighandler_t) };
    }
    let Err(error) = work() else { return ExitCode::SUCCESS };
    eprintln!("error: {}", check_interrupted().err().unwrap_or(error));
    ExitCode::FAILURE
}

/// Fails after a signal.
pub fn check_interrupted() -> Result<()> {
    if IS_INTERRUPTED.load(Ordering::Relaxed) { Err("interrupted".into()) } else { Ok(()) }
}

/// Sleeps, and fails after a signal.
pub fn pause(time: Duration) -> Result<()> {
    std::thread::sleep(time);
    check_interrupted()
}

/// Repeats `attempt` until it succeeds, for at most `seconds`.
pub fn retry<T>(seconds: u64, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if began.elapsed().as_secs() >= seconds => {
                return Err(format!("after {seconds} s: {error}").into());
            }
            Err(_) => pause(POLL_INTERVAL.max(began.elapsed() / 10))?,
        }
    }
}

/// Runs a command that must succeed, and returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    check_interrupted()?;
    let output = command.stdin(Stdio::null()).output().map_err(|error| cannot_run(command, &error))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if !output.status.success() {
        return Err(format!("{command:?}: {}\n{stderr}{stdout:.600}", output.status).into());
    }
    Ok(stdout.into_owned())
}

/// User and system time of the child processes that have ended.
#[must_use]
pub fn ended_cpu_seconds() -> f64 {
    // SAFETY: the structure consists of integers, and the call writes only to it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    [usage.ru_utime, usage.ru_stime].iter().map(|time| time.tv_sec as f64 + time.tv_usec as f64 / 1e6).sum()
}

fn cannot_run(command: &Command, error: &std::io::Error) -> String {
    format!("cannot run {}: {error}", command.get_program().display())
}

/// A process that runs in the background. It is killed when dropped.
pub struct Background(Child);

impl Background {
    /// Starts `command`, and appends its output to `log`. Its standard input ends with this process.
    pub fn start(command: &mut Command, log: &Path) -> Result<Self> {
        Self::start_with(command, log, Stdio::piped())
    }

    /// As [`Background::start`], with another standard input.
    pub fn start_with(command: &mut Command, log: &Path, stdin: Stdio) -> Result<Self> {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        let child = command.stdin(stdin).stdout(log.try_clone()?).stderr(log).spawn();
        Ok(Self(child.map_err(|error| cannot_run(command, &error))?))
    }

    /// Its process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Its exit status, if it has ended.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }

    /// Waits until it has ended, without a time limit.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        Ok(self.0.wait()?)
    }

    /// Sends a signal, unless the process has ended.
    pub fn signal(&mut self, signal: libc::c_int) -> Result<()> {
        if self.ended()?.is_none() {
            // SAFETY: no memory is involved. The child has not been reaped, so the ID is still its own.
            unsafe { libc::kill(self.pid().cast_signed(), signal) };
        }
        Ok(())
    }

    /// Sends a signal, and waits until the process has ended.
    pub fn stop(&mut self, signal: libc::c_int) -> Result<ExitStatus> {
        self.signal(signal)?;
        retry(STOP_SECONDS, || self.ended()?.ok_or_else(|| "a process did not stop".into()))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// A new directory that is removed when dropped.
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates `NAME-PID` in `parent`.
    pub fn create(parent: &Path, name: &str) -> Result<Self> {
        let path = std::path::absolute(parent)?.join(format!("{name}-{}", std::process::id()));
        let created = std::fs::create_dir_all(parent).and_then(|()| std::fs::create_dir(&path));
        created.map_err(|error| format!("cannot create {}: {error}", path.display()))?;
        Ok(Self(path))
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates a sparse file in it.
    pub fn sparse_file(&self, name: &str, bytes: u64) -> Result<PathBuf> {
        let path = self.0.join(name);
        std::fs::File::create(&path)?.set_len(bytes)?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("warning: cannot remove {}: {error}", self.0.display());
        }
    }
}
