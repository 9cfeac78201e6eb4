//! Three hosts whose directories are mount points, and whose daemons can be given a new boot.

use serde_json::Value;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use xsan_launcher::process::Background;
use xsan_tests::cluster::outcome;
use xsan_tests::{Outcome, Random, eventually, tools};

pub const HOSTS: [usize; 3] = [1, 2, 3];

pub struct Site {
    daemons: BTreeMap<usize, Background>,
    pub program: PathBuf,
    /// The rule that the canary program breaks.
    rule: &'static str,
    /// Of each join.
    tokens: BTreeMap<usize, String>,
    root: tempfile::TempDir,
}

impl Site {
    pub fn new(program: PathBuf, rule: &'static str) -> Self {
        let base = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
        let root = tempfile::TempDir::with_prefix_in("xsan-cuts-", base).expect("a directory");
        Self { daemons: BTreeMap::new(), program, rule, tokens: BTreeMap::new(), root }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn mount_point(&self, host: usize) -> PathBuf {
        self.path(&format!("h{host}"))
    }

    pub fn dir(&self, host: usize) -> PathBuf {
        self.mount_point(host).join("xsan")
    }

    /// No other test has these addresses, so the ports stay free while the daemons are down.
    fn address(host: usize) -> String {
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        format!("127.{}.{middle}.{low}:740{host}", 64 + high)
    }

    pub fn run(&self, host: usize, words: &str) -> Outcome {
        outcome(xsan_launcher::client(&self.program, &self.dir(host)).args(words.split(' ')))
    }

    #[track_caller]
    pub fn ok(&self, host: usize, words: &str) -> Value {
        let outcome = self.run(host, words);
        assert_eq!(outcome.code, 0, "{words}: {outcome:?}");
        outcome.json()
    }

    pub fn is_set_up(&self, host: usize) -> bool {
        self.dir(host).join("identity.json").exists()
    }

    pub fn invite(&mut self, host: usize) {
        let token = self.ok(1, "cluster token")["token"].as_str().expect("a token").to_owned();
        self.tokens.insert(host, token);
    }

    /// Creates the cluster on the first host, or joins it. A repetition has the same token.
    pub fn set_up(&self, host: usize) -> Outcome {
        let mut words = "cluster init".to_owned();
        if host > 1 {
            words = format!("node join {} --peer {}", self.tokens[&host], Self::address(1));
        }
        let (address, dir) = (Self::address(host), self.dir(host));
        let place =
            format!("--dir {} --name h{host} --host h{host} --listen {address} --address {address}", dir.display());
        self.run(host, &format!("{words} {place} --device-size 128MiB --no-start"))
    }

    /// As an editor that syncs what it saves.
    pub fn name_key_file(&self, host: usize) {
        let [config, new] = ["xsan.toml", "xsan.toml.edit"].map(|file| self.dir(host).join(file));
        let mut file = std::fs::File::create(&new).expect("created");
        let settings = std::fs::read_to_string(&config).expect("the settings");
        write!(file, "key_file = \"{}\"\n{settings}", self.path("key").display()).expect("written");
        file.sync_all().and_then(|()| std::fs::rename(new, config)).expect("saved");
        sync(&self.dir(host));
    }

    /// Starts a daemon as after a reboot: with another boot ID, and without shared memory.
    pub fn boot(&mut self, host: usize, random: &mut Random) {
        let boot = self.path(&format!("boot{host}"));
        let id = format!("{:08x}-0000-4000-8000-{:012x}\n", random.below(1 << 32), random.below(1 << 48));
        std::fs::write(&boot, id).expect("written");
        let script =
            "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && mount -t tmpfs none /dev/shm && exec \"$@\"";
        let mut command = tools::tool("unshare");
        command.args(["--mount", "sh", "-c", script]).args([&boot, &self.program]).args([
            "node",
            "run",
            "--until-stdin-ends",
            "--config",
        ]);
        command.arg(self.dir(host).join("xsan.toml")).env("XSAN_CANARY", self.rule).env("NO_COLOR", "1");
        self.daemons.insert(host, Background::start(&mut command, &self.log_file(host)).expect("it starts"));
    }

    pub fn stop(&mut self, host: usize) {
        let mut daemon = self.daemons.remove(&host).expect("it runs");
        daemon.stop(libc::SIGTERM).expect("it stops");
    }

    pub fn kill_all(&mut self) {
        self.daemons.clear();
    }

    /// Waits until each running daemon is up, and has a quorum.
    pub fn wait_until_up(&mut self) {
        let hosts: Vec<usize> = self.daemons.keys().copied().collect();
        eventually("the daemons start without help", || {
            for (host, daemon) in &mut self.daemons {
                assert_eq!(daemon.ended().expect("its state"), None, "the daemon of h{host} has ended");
            }
            hosts.iter().try_for_each(|host| {
                let outcome = self.run(*host, "status");
                let status: Value = serde_json::from_str(&outcome.stdout).map_err(|_| outcome.stderr)?;
                let is_up = |node: &&Value| node["state"] == "up" && node["answers"] == true;
                let up = status["nodes"].as_array().into_iter().flatten().filter(is_up).count();
                let problems = status["problems"].to_string();
                if up == hosts.len() && !problems.contains("NO_QUORUM") { Ok(()) } else { Err(problems) }
            })
        });
    }

    fn log_file(&self, host: usize) -> PathBuf {
        self.path(&format!("h{host}.log"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.kill_all();
        for host in HOSTS.into_iter().filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.log_file(host)).unwrap_or_default();
            eprintln!("--- the last lines of h{host}\n{}", xsan_launcher::last_lines(&log, 25));
        }
    }
}

pub fn sync(path: &Path) {
    std::fs::File::open(path).and_then(|file| file.sync_all()).expect("synced");
}
