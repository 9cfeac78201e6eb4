//! A cluster as its user meets it: the program, its directory, its command line and its NBD socket.

use crate::tools::{name, succeed};
use crate::wait::eventually;
use serde_json::Value;
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use xsan_api::ApiError;
use xsan_gateway::client::{Client, ClientError, Connect};
use xsan_launcher::{Dev, client, last_lines};

/// A connection to a volume.
pub type Guest = Client<UnixStream>;

/// Tests that run clusters at the same time in one test process.
const AT_ONCE: u64 = 2;
/// Free bytes that a test asks for before it starts.
const FREE_BYTES: u64 = 8 << 30;

static RUNNING: (Mutex<u64>, Condvar) = (Mutex::new(0), Condvar::new());

thread_local! {
    static OWN_TURN: RefCell<Weak<Turn>> = const { RefCell::new(Weak::new()) };
}

/// Bounds how many tests run clusters at the same time.
struct Turn;

impl Turn {
    /// The clusters of one test share a turn, or two tests could each wait for their second one.
    fn of_test() -> Arc<Self> {
        let turn = OWN_TURN.with_borrow(Weak::upgrade).unwrap_or_else(|| Arc::new(Self::take()));
        OWN_TURN.set(Arc::downgrade(&turn));
        turn
    }

    fn take() -> Self {
        let (running, freed) = &RUNNING;
        let mut running = running.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        while *running >= AT_ONCE {
            running = freed.wait(running).unwrap_or_else(std::sync::PoisonError::into_inner);
        }
        *running += 1;
        Self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (running, freed) = &RUNNING;
        *running.lock().unwrap_or_else(std::sync::PoisonError::into_inner) -= 1;
        freed.notify_one();
    }
}

/// What a command answered.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Its exit code; -1 after a signal.
    pub code: i32,
    /// What it printed.
    pub stdout: String,
    /// What it complained about.
    pub stderr: String,
}

impl Outcome {
    /// Its JSON document.
    ///
    /// # Panics
    /// It printed something else.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }

    /// The `code` of its error (docs/errors.md); empty if it printed no error as JSON.
    #[must_use]
    pub fn error_code(&self) -> String {
        // Warnings precede the error.
        let error = self.stderr.lines().rev().find_map(|line| serde_json::from_str::<ApiError>(line).ok());
        error.map_or_else(String::new, |error| error.code)
    }

    /// Whether `health` or `status` printed a problem with this code and subject, whose JSON has all `words`.
    #[must_use]
    pub fn has_problem(&self, code: &str, subject: &str, words: &[&str]) -> bool {
        let printed: Value = serde_json::from_str(&self.stdout).unwrap_or_default();
        let problems = printed.get("problems").unwrap_or(&printed).as_array().into_iter().flatten();
        let mut texts = problems.filter(|it| it["code"] == code && it["subject"] == subject).map(Value::to_string);
        texts.any(|text| words.iter().all(|word| text.contains(word)))
    }

    /// The events that `xsan events` printed.
    ///
    /// # Panics
    /// It printed something else.
    #[must_use]
    pub fn events(&self) -> Vec<Value> {
        let parse = |line: &str| {
            serde_json::from_str::<Value>(line).unwrap_or_else(|error| panic!("no JSON ({error}): {line}"))
        };
        self.stdout.lines().map(parse).collect()
    }
}

/// The program under test: `XSAN_BIN`, or the one that was built with the tests.
#[must_use]
pub fn program() -> PathBuf {
    built("XSAN_BIN", "xsan")
}

/// The program of the previous release, for the tests in modules named `previous_release`.
///
/// # Panics
/// `XSAN_BIN_BEFORE` is not set.
#[must_use]
pub fn previous_program() -> PathBuf {
    std::env::var_os("XSAN_BIN_BEFORE").expect("this test needs XSAN_BIN_BEFORE: run scripts/test-upgrade").into()
}

/// The program with a rule of the protocol broken: `XSAN_CANARY_BIN`, or the one that was built with the tests.
#[must_use]
pub fn broken_program() -> PathBuf {
    built("XSAN_CANARY_BIN", "xsan-canary")
}

/// The folder of the programs that were built with this test, such as `target/debug`.
#[must_use]
pub fn programs_dir() -> PathBuf {
    let own = std::env::current_exe().expect("this program has a path");
    own.ancestors().find(|dir| dir.join("build").is_dir()).unwrap_or(&own).to_owned()
}

/// The program that `variable` names, or `name` in [`programs_dir`].
fn built(variable: &str, name: &str) -> PathBuf {
    let path = std::env::var_os(variable).map_or_else(|| programs_dir().join(name), PathBuf::from);
    let how = "build it with `cargo build --workspace --all-targets`";
    assert!(path.is_file(), "{} is no program: {how}, or name one with {variable}", path.display());
    path
}

/// A cluster in a directory of its own, which goes with it.
pub struct Cluster {
    root: PathBuf,
    dev: Dev,
    /// A rule that its processes break.
    broken: Option<&'static str>,
    /// The program of an older release that it begins with.
    before: Option<PathBuf>,
    /// What its processes find in their environment beside all that.
    environment: Vec<(&'static str, String)>,
    /// The working directory of its processes, if it is not that of the test.
    pub(crate) working_dir: Option<PathBuf>,
    _turn: Arc<Turn>,
}

impl Cluster {
    /// Six nodes of 2 GiB, started.
    #[must_use]
    pub fn started() -> Self {
        let mut cluster = Self::new(&["--device-size", "2GiB"]);
        cluster.start();
        cluster
    }

    /// A directory for `xsan dev` with these options; nothing runs yet.
    ///
    /// # Panics
    /// There is too little space.
    #[must_use]
    pub fn new(options: &[&str]) -> Self {
        let turn = Turn::of_test();
        let base = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let free = free_bytes(&base);
        assert!(
            free >= FREE_BYTES,
            "{} has {} MiB free, the test wants {FREE_BYTES} bytes",
            base.display(),
            free >> 20
        );
        let root = tempfile::TempDir::with_prefix_in("xsan-e2e-", base).expect("a directory for the test").keep();
        Self {
            dev: Dev::new(root.join("c"), root.join("log"), options.iter().map(ToString::to_string).collect()),
            root,
            broken: None,
            before: None,
            environment: Vec::new(),
            working_dir: None,
            _turn: turn,
        }
    }

    /// Unpacks a cluster that `scripts/store-clusters` has stored. Returns the directory that has the archive's contents.
    /// The cluster's processes start there, because its stored paths begin with `/proc/self/cwd`.
    pub fn unpack(&mut self, archive: &Path) -> PathBuf {
        succeed("tar", &["--extract", "--no-same-owner", "--file", &name(archive), "--directory", &name(&self.root)]);
        self.working_dir.insert(self.root.clone()).clone()
    }

    /// Where the cluster lies.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.dev.dir().to_owned()
    }

    /// Where `admin.sock` and `nbd.sock` lie: with a process per node, those of the first one.
    #[must_use]
    pub fn home(&self) -> PathBuf {
        self.dev.home()
    }

    /// The device file of node `number`, from 1.
    #[must_use]
    pub fn device(&self, number: usize) -> PathBuf {
        self.dir().join(format!("n{number}/device.img"))
    }

    /// Starts the process and waits until it can serve.
    ///
    /// # Panics
    /// It ended instead, or took longer than [`PATIENCE`](crate::wait::PATIENCE).
    pub fn start(&mut self) -> Duration {
        match self.try_start() {
            Ok(took) => took,
            Err(status) => panic!("xsan dev ended at its start with {status}; its log:\n{}", self.log()),
        }
    }

    /// As [`Cluster::start`]; how it ended, if it ended.
    ///
    /// # Errors
    /// How it ended.
    pub fn try_start(&mut self) -> Result<Duration, ExitStatus> {
        let began = Instant::now();
        self.spawn();
        let mut ended = None;
        eventually("the cluster is ready", || {
            ended = self.dev.process.as_mut().and_then(|child| child.ended().expect("state of the process"));
            if ended.is_some() {
                return Ok(());
            }
            let outcome = self.run(&["status"]);
            // A cluster with a suspect volume serves it, although the exit code is 3.
            let is_suspect = outcome.stdout.contains("VOLUME_SUSPECT") && outcome.json()["health"] != "stalled";
            if outcome.code == 0 || is_suspect { Ok(()) } else { Err(outcome.stderr) }
        });
        match ended {
            None => Ok(began.elapsed()),
            Some(status) => {
                self.dev.process = None;
                Err(status)
            }
        }
    }

    /// Starts the process and does not wait.
    pub fn spawn(&mut self) {
        self.dev.spawn(self.first_program_in_environment()).expect("the program starts");
    }

    /// All its processes break this rule from the next start on.
    pub fn break_rule(&mut self, rule: &'static str) {
        self.broken = Some(rule);
    }

    /// Its processes find these variables in their environment from the next start on.
    pub fn set_environment(&mut self, variables: impl IntoIterator<Item = (&'static str, String)>) {
        self.environment = variables.into_iter().collect();
    }

    /// It begins with the [`previous_program`]. Processes that are started again run the one under test.
    pub fn begin_before_upgrade(&mut self) {
        self.before = Some(previous_program());
    }

    /// From the next start on, `xsan dev` is the program under test.
    pub fn upgrade(&mut self) {
        self.before = None;
    }

    /// The program that its processes run, without arguments.
    #[must_use]
    pub fn program_command(&self) -> Command {
        match self.broken {
            None => Command::new(program()),
            Some(rule) => {
                let mut command = Command::new(broken_program());
                command.env("XSAN_CANARY", rule);
                command
            }
        }
    }

    /// The program that it begins with, without arguments.
    #[must_use]
    pub fn first_program_command(&self) -> Command {
        self.before.as_ref().map_or_else(|| self.program_command(), Command::new)
    }

    /// A `xsan dev` on the same directory with the same options.
    #[must_use]
    pub fn command(&self) -> Command {
        self.dev.command(self.first_program_in_environment())
    }

    fn first_program_in_environment(&self) -> Command {
        let mut command = self.first_program_command();
        command.envs(self.environment.iter().cloned());
        if let Some(dir) = &self.working_dir {
            command.current_dir(dir);
        }
        command
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.dev.process.take().expect("it runs");
        child.signal(libc::SIGKILL).expect("SIGKILL");
        child.wait().expect("the end of the process");
    }

    /// SIGTERM, and waits for the orderly end.
    ///
    /// # Panics
    /// It did not end within 30 s, or not well.
    pub fn stop(&mut self) {
        let mut child = self.dev.process.take().expect("it runs");
        child.signal(libc::SIGTERM).expect("SIGTERM");
        let mut ended = None;
        eventually("xsan dev ends after SIGTERM", || {
            ended = child.ended().expect("state of the process");
            ended.map(drop).ok_or_else(|| "it runs".to_owned())
        });
        let ended = ended.expect("it ended");
        assert!(ended.success(), "SIGTERM ends it well, not with {ended}; its log:\n{}", self.log());
    }

    /// Whether it was started and neither stopped nor killed since.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.dev.process.is_some()
    }

    /// Whether the process runs.
    pub fn runs(&mut self) -> bool {
        self.dev.process.as_mut().is_some_and(|child| child.ended().is_ok_and(|ended| ended.is_none()))
    }

    /// The command line against this cluster, to be given a command.
    #[must_use]
    pub fn client(&self) -> Command {
        client(&program(), &self.home())
    }

    /// Runs a command of the command line against this cluster.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> Outcome {
        outcome(self.client().args(arguments))
    }

    /// As [`Cluster::run`]; the command must succeed, its JSON is returned.
    ///
    /// # Panics
    /// It failed.
    pub fn ok(&self, arguments: &[&str]) -> Value {
        let outcome = self.run(arguments);
        assert_eq!(outcome.code, 0, "xsan {arguments:?}: {outcome:?}");
        outcome.json()
    }

    /// `xsan status`, also of a cluster that cannot serve.
    ///
    /// # Panics
    /// It does not answer.
    #[must_use]
    pub fn status(&self) -> Value {
        let outcome = self.run(&["status"]);
        assert!([0, 3].contains(&outcome.code), "xsan status: {outcome:?}");
        outcome.json()
    }

    /// Waits until the cluster's health is `ok`: nodes up, journal sets complete, no segment with missing positions.
    pub fn wait_until_whole(&self) {
        eventually("health ok", || {
            let status = self.status();
            if status["health"] == "ok" { Ok(()) } else { Err(status["reasons"].to_string()) }
        });
    }

    /// As [`Hosts::wait_for_problem`](crate::Hosts::wait_for_problem).
    pub fn wait_for_problem(&self, code: &str, words: &[&str]) -> String {
        crate::wait::for_problem(|| self.run(&["status"]), code, words)
    }

    /// Sum of the bytes in use on all nodes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("nodes");
        nodes.iter().map(|node| node["used"].as_u64().expect("used")).sum()
    }

    /// Makes a volume.
    pub fn create_volume(&self, name: &str, size: &str) {
        self.ok(&["volume", "create", name, "--size", size]);
    }

    /// Connects to a volume with extended headers and the allocation map.
    ///
    /// # Errors
    /// Those of the connection and of the handshake.
    pub async fn connect(&self, volume: &str) -> Result<Guest, ClientError> {
        connect(&self.dir(), volume).await
    }

    /// As [`Cluster::connect`], within [`READY_SECONDS`].
    ///
    /// # Panics
    /// It failed.
    pub async fn guest(&self, volume: &str) -> Guest {
        let connected = crate::within("the volume serves", self.connect(volume)).await;
        connected.unwrap_or_else(|error| panic!("volume {volume} serves: {error}; the log:\n{}", self.log()))
    }

    /// How many starts with a process per node have become ready.
    pub(crate) fn times_ready(&self) -> usize {
        self.dev.times_ready()
    }

    /// What the process printed in all its lives.
    #[must_use]
    pub fn log(&self) -> String {
        self.dev.log()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.dev.process.take());
        let log = self.log();
        if std::thread::panicking() {
            // On stderr the log follows the reason of the failure. So the reason stays when long output is cut off.
            eprintln!("--- the last lines of the log\n{}", last_lines(&log, 60));
            if std::env::var_os("XSAN_TEST_KEEP").is_some() {
                eprintln!("--- kept: {}", self.root.display());
                return;
            }
        }
        // Nodes end after the process that started them, and may still make files.
        let _ = (0..20).any(|_| std::fs::remove_dir_all(&self.root).is_ok());
        let panicked = log.lines().find(|line| line.contains("panicked"));
        if let Some(line) = panicked
            && !std::thread::panicking()
        {
            panic!("the process panicked: {line}\n{log}");
        }
    }
}

/// Connects to a volume of the cluster in `dir`.
///
/// # Errors
/// Those of the connection and of the handshake.
pub async fn connect(dir: &Path, volume: &str) -> Result<Guest, ClientError> {
    let stream = UnixStream::connect(dir.join("nbd.sock")).await?;
    Client::connect(stream, &Connect::to(volume)).await
}

/// No command of a test takes longer: it is killed, and the test fails with the cluster's log.
const COMMAND_MAX: Duration = Duration::from_secs(300);

/// Runs a command to its end, without a terminal.
///
/// # Panics
/// The program cannot be started.
pub fn outcome(command: &mut Command) -> Outcome {
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().expect("the program runs");
    let id = child.id().to_string();
    let (ended, end) = mpsc::channel::<()>();
    let limit = std::thread::spawn(move || {
        if end.recv_timeout(COMMAND_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
            let _ = Command::new("kill").args(["-KILL", &id]).status();
        }
    });
    let output = child.wait_with_output().expect("its output");
    drop(ended);
    limit.join().expect("no panic of the limit");
    Outcome {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

fn free_bytes(dir: &Path) -> u64 {
    let text = outcome(Command::new("df").args(["--output=avail", "-B1"]).arg(dir)).stdout;
    text.lines().nth(1).and_then(|line| line.trim().parse().ok()).unwrap_or(u64::MAX)
}
