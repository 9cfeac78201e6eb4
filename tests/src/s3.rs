//! A real S3 server on this machine: Garage, or the SeaweedFS that `XSAN_SEAWEEDFS` names.

mod seaweedfs;

use crate::cluster::{Outcome, outcome, programs_dir};
use crate::proxy::Proxy;
use crate::{Cluster, tools};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use xsan_launcher::garage::{self, BUCKET, command};

/// A start takes less than a second on an idle machine.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Somebody else may take the port that was found free.
const STARTS: usize = 5;

static NUMBER: AtomicU64 = AtomicU64::new(0);

/// A server with one bucket and a key for it, in a directory that goes with it.
pub struct S3Server {
    program: PathBuf,
    dir: PathBuf,
    child: Child,
    key: [&'static str; 2],
}

impl S3Server {
    /// Starts one; `None` where there is no Garage, which is said.
    ///
    /// # Panics
    /// It does not start, or there is none in CI.
    #[must_use]
    pub fn start() -> Option<Self> {
        let Some(program) = std::env::var_os("XSAN_SEAWEEDFS") else { return Self::start_garage() };
        Some(Self::launch(program.into(), seaweedfs::run, [seaweedfs::ACCESS_KEY, seaweedfs::SECRET_KEY]))
    }

    /// As [`Self::start`], for a test that needs the quotas of Garage.
    #[must_use]
    pub fn start_garage() -> Option<Self> {
        let Some(program) = program() else {
            tools::skipped("no Garage, so nothing is tried against an S3 server: scripts/test says how to install it");
            return None;
        };
        let server = Self::launch(program, run, garage::KEY);
        let created = garage::create_bucket(&server.program, &server.dir);
        created.unwrap_or_else(|error| panic!("{error}\n{}", log(&server.dir)));
        Some(server)
    }

    fn launch(program: PathBuf, run: fn(&Path, &Path) -> Option<Child>, key: [&'static str; 2]) -> Self {
        let base = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let dir = base.join(format!("xsan-s3-{}-{number}", std::process::id()));
        // What a test that was killed left behind under the same process id.
        drop(std::fs::remove_dir_all(&dir));
        std::fs::create_dir(&dir).expect("a directory for the server");
        let child = (0..STARTS).find_map(|_| run(&program, &dir));
        let child = child.unwrap_or_else(|| panic!("the S3 server does not start:\n{}", log(&dir)));
        Self { program, dir, child, key }
    }

    /// Runs a command of Garage's own command line; what it printed.
    ///
    /// # Panics
    /// It failed.
    fn garage(&self, arguments: &[&str]) -> String {
        let outcome = outcome(command(&self.program, &self.dir).args(arguments));
        assert_eq!(outcome.code, 0, "garage {arguments:?}: {outcome:?}\n{}", log(&self.dir));
        outcome.stdout
    }

    /// From now on the bucket takes no more than this.
    pub fn set_quota(&self, bytes: u64) {
        self.garage(&["bucket", "set-quotas", BUCKET, "--max-size", &bytes.to_string()]);
    }

    /// A way to it, with faults of its own.
    #[must_use]
    pub fn proxy(&self) -> Proxy {
        Proxy::to(socket(&self.dir))
    }

    /// A place in its bucket.
    #[must_use]
    pub fn place(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}")
    }

    /// What the environment must say to reach it through `proxy`.
    #[must_use]
    pub fn variables(&self, proxy: &Proxy) -> [(&'static str, String); 8] {
        garage::variables(proxy.url(), self.key)
    }

    /// Restarts all hosts with settings for this server, and returns their file.
    ///
    /// # Panics
    /// The file cannot be written.
    pub fn configure(&self, proxy: &Proxy, hosts: &mut crate::Hosts) -> PathBuf {
        let settings = hosts.dir(1).with_file_name("s3.env");
        let lines = self.variables(proxy).map(|(name, value)| format!("{name}={value}\n"));
        std::fs::write(&settings, lines.concat()).expect("written");
        hosts.stop();
        (1..=hosts.count()).for_each(|node| hosts.restart_with(node, "XSAN_S3_ENV_FILE", &settings));
        hosts.wait_until_whole(1);
        settings
    }

    /// Runs `xsan` against a cluster, with this server in its environment.
    #[must_use]
    pub fn run(&self, proxy: &Proxy, cluster: &Cluster, arguments: &[&str]) -> Outcome {
        outcome(cluster.client().args(arguments).envs(self.variables(proxy)))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        seaweedfs::remove_sockets(&self.dir);
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// `XSAN_GARAGE`, or where `scripts/test` installs it: beside the folder of the programs under test.
fn program() -> Option<PathBuf> {
    let installed = || Some(programs_dir().parent()?.join("garage/bin/garage"));
    std::env::var_os("XSAN_GARAGE").map(PathBuf::from).or_else(installed).filter(|path| path.is_file())
}

fn socket(dir: &Path) -> PathBuf {
    dir.join("s3.sock")
}

fn log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("log")).unwrap_or_default()
}

/// Starts the process and waits until it answers; `None` if it ended.
fn run(program: &Path, dir: &Path) -> Option<Child> {
    garage::configure(dir, &socket(dir).display().to_string()).expect("its settings");
    spawn(command(program, dir).arg("server"), dir, || outcome(command(program, dir).arg("status")).code == 0)
}

fn spawn(server: &mut Command, dir: &Path, mut is_ready: impl FnMut() -> bool) -> Option<Child> {
    let log = || File::options().create(true).append(true).open(dir.join("log")).expect("the log file");
    let mut child = server.stdin(Stdio::null()).stdout(log()).stderr(log()).spawn().expect("it starts");
    let begun = Instant::now();
    while !is_ready() {
        if child.try_wait().expect("state of the process").is_some() {
            return None;
        }
        if begun.elapsed() > READY_WITHIN {
            drop(child.kill().and_then(|()| child.wait()));
            panic!("the S3 server does not answer:\n{}", self::log(dir));
        }
        // tidy-allow(sleep): the pause between two looks at another process
        std::thread::sleep(Duration::from_millis(50));
    }
    Some(child)
}
