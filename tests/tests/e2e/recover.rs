//! `xsan cluster recover`, by docs/recover/quorum.md: hosts whose data disks lie outside of their directories lose the directories.

mod restored;

use crate::encryption::{add_setting, files_with, generate_key};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpSocket;
use xsan_tests::cluster::{connect, outcome, program};
use xsan_tests::load::{Shared, Writer, read_all_back, write_some};
use xsan_tests::{Cluster, Ledger, Outcome, Random, eventually, within};

const VOLUME_BYTES: u64 = 8 << 20;
const DISK_BYTES: u64 = 256 << 20;

/// Hosts `h1`, `h2`, … on loopback, with one volume `v`.
struct Site {
    daemons: BTreeMap<usize, Child>,
    /// Commands that run beside the test.
    commands: Vec<Child>,
    /// Keeps other tests from getting the ports.
    ports: Vec<TcpSocket>,
    ledger: Shared,
    random: Random,
    /// Owns the directory.
    cluster: Cluster,
}

impl Site {
    fn new(hosts: usize, scheme: [&str; 2]) -> Self {
        Self::with_witness(hosts, scheme, None)
    }

    fn with_witness(hosts: usize, scheme: [&str; 2], witness: Option<usize>) -> Self {
        Self::at("127.0.0.1", hosts, scheme, witness)
    }

    /// The hosts reach each other by the name or address `machine`.
    fn at(machine: &str, hosts: usize, scheme: [&str; 2], witness: Option<usize>) -> Self {
        let advertised = |address: &str| address.replace("127.0.0.1", machine);
        let port = |_| {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.set_reuseaddr(true).expect("an option");
            socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a port");
            socket
        };
        let mut site = Self {
            daemons: BTreeMap::new(),
            commands: Vec::new(),
            ports: (0..hosts).map(port).collect(),
            ledger: Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES))),
            random: Random::of_test(),
            cluster: Cluster::new(&[]),
        };
        std::fs::create_dir_all(site.cluster.dir()).expect("a directory");
        for host in 1..=hosts {
            File::create(site.disk(host)).and_then(|disk| disk.set_len(DISK_BYTES)).expect("a disk");
            let (name, address, disk) = (format!("h{host}"), site.address(host), site.disk(host));
            let mut command = Command::new(program());
            match host {
                1 => command.args(["cluster", "init"]),
                _ => command.args(["node", "join", &site.token(1), "--peer", &advertised(&site.address(1))]),
            };
            command.args(["--address", &advertised(&address)]);
            command.args(["--name", &name, "--host", &name, "--listen", &address, "--device", &disk, "--no-start"]);
            command.args((witness == Some(host)).then_some("--witness"));
            let made = outcome(command.arg("--dir").arg(site.dir(host)));
            assert_eq!(made.code, 0, "{made:?}");
            site.start(&[host]);
        }
        std::fs::write(site.path("token"), site.token(1)).expect("written");
        site.ok(1, &["pool", "create", "p", scheme[0], scheme[1]]);
        site.ok(1, &["volume", "create", "v", "--size", &VOLUME_BYTES.to_string()]);
        site.wait_until_healthy(1);
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn dir(&self, host: usize) -> PathBuf {
        self.path(&format!("h{host}"))
    }

    fn disk(&self, host: usize) -> String {
        self.path(&format!("disk{host}")).display().to_string()
    }

    fn address(&self, host: usize) -> String {
        self.ports[host - 1].local_addr().expect("bound").to_string()
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn command(&self, host: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.arg("--admin").arg(self.dir(host).join("admin.sock")).args(["--output", "json"]).args(arguments);
        command
    }

    fn run(&self, host: usize, arguments: &[&str]) -> Outcome {
        outcome(&mut self.command(host, arguments))
    }

    fn ok(&self, host: usize, arguments: &[&str]) -> Value {
        let outcome = self.run(host, arguments);
        assert_eq!(outcome.code, 0, "{arguments:?} on h{host}: {outcome:?}");
        outcome.json()
    }

    fn token(&self, host: usize) -> String {
        self.ok(host, &["cluster", "token"])["token"].as_str().expect("a token").to_owned()
    }

    fn spawn(&mut self, host: usize) {
        let log = File::options().create(true).append(true).open(self.path(&format!("log{host}"))).expect("a log");
        let mut command = Command::new(program());
        command.args(["node", "run", "--config"]).arg(self.dir(host).join("xsan.toml")).stdin(Stdio::null());
        let daemon = command.stdout(log.try_clone().expect("a log")).stderr(log).spawn().expect("started");
        self.daemons.insert(host, daemon);
    }

    /// Starts daemons, and waits until they are up in a cluster with quorum.
    fn start(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|&host| self.spawn(host));
        for &host in hosts {
            eventually("a host is up", || {
                let (status, node) =
                    (self.run(host, &["status"]), self.run(host, &["node", "show", &format!("h{host}")]));
                let is_up = node.code == 0 && node.json()["state"] == "up" && !status.stdout.is_empty();
                if is_up && !status.stdout.contains("METADATA_SILENT") {
                    Ok(())
                } else {
                    Err(format!("{node:?} {status:?}"))
                }
            });
        }
    }

    fn wait_until_healthy(&self, host: usize) {
        eventually("the cluster is healthy", || match self.run(host, &["status"]) {
            status if status.code == 0 && status.json()["health"] == "ok" => Ok(()),
            _ => Err(self.run(host, &["health"]).stdout),
        });
    }

    /// SIGKILL to all of them before any is waited for.
    fn kill(&mut self, hosts: &[usize]) {
        let mut daemons: Vec<Child> = hosts.iter().map(|host| self.daemons.remove(host).expect("running")).collect();
        daemons.iter_mut().for_each(|daemon| daemon.kill().expect("killed"));
        daemons.iter_mut().for_each(|daemon| drop(daemon.wait()));
    }

    fn lose_directories(&self, hosts: &[usize]) {
        hosts.iter().for_each(|&host| std::fs::remove_dir_all(self.dir(host)).expect("removed"));
    }

    fn recover_command(&self, host: usize, arguments: &[&str]) -> Command {
        let mut command = self.command(host, &["cluster", "recover", "--no-start"]);
        if !self.dir(host).exists() {
            command.args(["--device", &self.disk(host), "--listen", &self.address(host)]);
        }
        command.args(arguments);
        command
    }

    fn spawn_recover(&mut self, host: usize, arguments: &[&str]) {
        let file = |kind| File::create(self.path(&format!("{kind}{host}"))).expect("a file");
        let mut command = self.recover_command(host, arguments);
        let child = command.stdin(Stdio::null()).stdout(file("out")).stderr(file("err")).spawn().expect("started");
        self.commands.push(child);
    }

    fn spawn_participant(&mut self, host: usize, first: usize) {
        let mut printed = String::new();
        eventually("the first host prints the command for the others", || {
            let text = self.text(&format!("err{first}"));
            let rest = text.split_once("  xsan cluster recover ").and_then(|(_, rest)| rest.split_once('\n'));
            printed = rest.ok_or(text.clone())?.0.to_owned();
            Ok(())
        });
        self.spawn_recover(host, &printed.split(' ').collect::<Vec<_>>());
    }

    fn wait_for_stderr(&self, host: usize, words: &str) {
        eventually(words, || match self.text(&format!("err{host}")) {
            text if text.contains(words) => Ok(()),
            text => Err(text),
        });
    }

    /// Runs the command on the first of `hosts`, and what that prints on the others. Returns the plan.
    fn recover(&mut self, hosts: &[usize], arguments: &[&str]) -> Value {
        self.spawn_recover(hosts[0], arguments);
        for &host in &hosts[1..] {
            self.spawn_participant(host, hosts[0]);
        }
        eventually("the recovery ends", || {
            let runs = self.commands.iter_mut().any(|command| matches!(command.try_wait(), Ok(None)));
            if runs { Err(self.text(&format!("err{}", hosts[0]))) } else { Ok(()) }
        });
        for (mut command, host) in std::mem::take(&mut self.commands).into_iter().zip(hosts) {
            assert!(command.wait().expect("ended").success(), "h{host}: {}", self.text(&format!("err{host}")));
        }
        serde_json::from_str::<Value>(&self.text(&format!("out{}", hosts[0]))).expect("JSON")["plan"].clone()
    }

    /// A recovery or a takeover that marks a volume suspect fences its writers, and this process may still be recorded as one.
    fn unfence(&self, host: usize, volume: &str) {
        self.run(host, &["volume", "unfence", volume, "--force", "--yes"]);
    }

    async fn write(&mut self, host: usize) {
        write_some(self.dir(host), "v", &self.ledger, &mut self.random, 2, VOLUME_BYTES).await;
    }

    async fn check(&self, host: usize) {
        self.unfence(host, "v");
        drop(within("the takeover", connect(&self.dir(host), "v")).await.expect("opened"));
        self.unfence(host, "v");
        let mut guest = within("the volume opens", connect(&self.dir(host), "v")).await.expect("opened");
        read_all_back(&mut guest, &self.ledger, "after the recovery").await;
    }

    async fn read(&self, host: usize, export: &str) -> Vec<u8> {
        let mut guest = within("the export opens", connect(&self.dir(host), export)).await.expect("opened");
        within("a read", guest.read(0, VOLUME_BYTES)).await.expect("read")
    }

    /// Takes a snapshot, and returns what the volume holds.
    async fn snapshot(&self, host: usize, name: &str) -> Vec<u8> {
        self.ok(host, &["snapshot", "create", "v", "--name", name]);
        self.read(host, "v").await
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for child in self.daemons.values_mut().chain(&mut self.commands) {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
        for host in 1..=self.ports.len() {
            let log = self.text(&format!("log{host}"));
            if std::thread::panicking() {
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- the last lines of h{host}\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
            } else {
                assert!(!log.contains("panicked"), "{log}");
            }
        }
    }
}

fn assert_refused(outcome: &Outcome, why: &str) {
    assert!(outcome.code == 2 && outcome.stderr.contains(why), "{outcome:?}");
}

fn state_of<'a>(plan: &'a Value, name: &str) -> &'a Value {
    let mut volumes = plan["volumes"].as_array().expect("volumes").iter();
    &volumes.find(|volume| volume["name"] == name).expect("in the plan")["state"]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_second_of_two_hosts_goes_on_when_the_first_is_lost_for_good() {
    let mut site = Site::new(2, ["--replicas", "2"]);
    site.write(2).await;
    let _running_guest = connect(&site.dir(2), "v").await.expect("opened");
    assert_refused(&site.run(2, &["cluster", "recover", "--without", "h1"]), "still has quorum");
    site.kill(&[2]);
    assert_refused(&site.run(2, &["cluster", "recover", "--without", "h1"]), "a daemon of this cluster is running");
    site.kill(&[1]);
    assert_refused(&site.run(1, &["cluster", "recover", "--without", "h2"]), "still has quorum");
    site.lose_directories(&[1]);
    std::fs::remove_file(site.disk(1)).expect("removed");

    let files = ["disk2", "h2/identity.json", "h2/meta/raft.log", "h2/meta/raft.snapshot"];
    let written =
        |site: &Site| files.map(|file| site.path(file).metadata().and_then(|file| file.modified()).expect("there"));
    let before = written(&site);
    assert_eq!(state_of(&site.recover(&[2], &["--without", "h1", "--dry-run"]), "v"), "suspect");
    assert_refused(&site.run(2, &["cluster", "recover", "--without", "h1", "--yes"]), "may lose recent changes of v");
    assert_eq!(written(&site), before, "nothing changes without consent");

    site.recover(&[2], &["--without", "h1", "--accept-data-loss"]);
    // It was interrupted before its last step.
    std::fs::remove_file(site.path("h2/identity.json")).expect("removed");
    site.recover(&[2], &["--without", "h1", "--accept-data-loss"]);
    site.start(&[2]);
    assert!(site.run(2, &["health"]).stdout.contains("VOLUME_SUSPECT"));
    assert!(site.run(2, &["events"]).stdout.contains("volume_suspect"));
    let mut survivor = connect(&site.dir(2), "v").await.expect("a fenced process gets an answer");
    assert!(survivor.write(0, &[1; 4096], 0).await.is_err(), "a guest that has kept running continues");
    // The disk of h1 is given up, so the volume opens with one copy.
    site.check(2).await;
    site.write(2).await;
    assert_eq!(site.run(2, &["status"]).code, 3, "its data is suspect");
    site.ok(2, &["volume", "clear-suspect", "v"]);
    site.ok(2, &["node", "remove", "h1", "--yes"]);
    site.ok(2, &["pool", "create", "single", "--replicas", "1"]);
    assert_eq!(site.run(2, &["volume", "set", "v", "--pool", "single"]).code, 2, "it tolerates less");
    site.ok(2, &["volume", "set", "v", "--pool", "single", "--allow-less-redundancy"]);
    site.check(2).await;
    assert_eq!(site.run(2, &["status"]).code, 0, "the last host is not stalled");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_recovery_says_what_happened_and_what_to_do() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.kill(&[1, 2, 3]);
    // Without their identities, h2 and h3 have no vote. On h2, an earlier recovery has removed it.
    for file in ["h2/identity.json", "h3/identity.json"] {
        std::fs::remove_file(site.path(file)).expect("removed");
    }
    File::create(site.path("h2/recovering")).expect("a file");
    let config = site.path("h2/xsan.toml").display().to_string();
    for outcome in [site.run(2, &["health"]), site.run(2, &["node", "run", "--config", &config])] {
        assert!(outcome.code != 0 && outcome.stderr.contains("run `xsan cluster recover` again"), "{outcome:?}");
    }

    let identity = site.text("h1/identity.json");
    site.spawn_recover(1, &["--yes"]);
    site.spawn_participant(2, 1);
    site.wait_for_stderr(2, "sent the survey");
    site.commands[1].kill().expect("killed");
    site.spawn_participant(3, 1);
    site.wait_for_stderr(1, "for h2 to answer");
    site.wait_for_stderr(1, "nothing was changed on any host: the command has stopped on h2");
    site.wait_for_stderr(3, "the command has stopped on h2");
    assert!(site.text("h1/identity.json") == identity && !site.path("h3/identity.json").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_survivor_restores_the_majority_with_what_the_data_disks_know() {
    let mut site = Site::new(3, ["--replicas", "3"]);
    site.write(1).await;
    site.kill(&[3]);
    site.write(2).await;
    let late = site.snapshot(2, "late").await;
    site.write(2).await;
    site.kill(&[1, 2]);
    site.lose_directories(&[1, 2]);
    site.spawn(3);
    eventually("health names the way out", || match site.run(3, &["health"]).stdout {
        health if health.contains("METADATA_SILENT") && health.contains("xsan cluster recover --dry-run") => Ok(()),
        health => Err(health),
    });
    assert_refused(&site.run(3, &["cluster", "recover", "--dry-run"]), "stop it on every surviving host");
    site.kill(&[3]);
    // What a recovery leaves that was abandoned before it changed anything.
    std::fs::create_dir(site.path("h3/meta.recovered")).expect("a directory");
    std::fs::write(site.path("h3/meta.recovered/raft.snapshot"), "unfinished").expect("written");

    let plan = site.recover(&[3, 1, 2], &["--yes"]);
    assert!(!site.text("err3").contains("replica is not used"), "the abandoned replica was read");
    assert!(plan["source"] != "h3" && state_of(&plan, "v") == "current", "{plan}");
    site.start(&[1, 2, 3]);
    site.check(3).await;
    assert!(site.read(3, "v@late").await == late);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_that_is_newer_than_all_metadata_is_held_and_can_be_salvaged() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.write(1).await;
    let files = ["h3/meta/raft.snapshot", "h3/meta/raft.log"].map(|file| site.path(file));
    let old = files.clone().map(|file| std::fs::read(file).expect("a replica"));
    site.write(2).await;
    site.ok(2, &["snapshot", "create", "v", "--name", "checkpoint"]);
    // Trimmed blocks may return in a salvaged volume.
    let newest = vec![7; VOLUME_BYTES as usize];
    let mut guest = connect(&site.dir(2), "v").await.expect("opened");
    guest.write(0, &newest, 0).await.expect("written");
    guest.flush().await.expect("flushed");
    site.kill(&[1, 2, 3]);
    site.lose_directories(&[1, 2]);
    files.iter().zip(old).for_each(|(file, bytes)| std::fs::write(file, bytes).expect("restored"));
    for host in 1..=3 {
        // The slots of the metadata copy (docs/format/device.md).
        let disk = File::options().write(true).open(site.disk(host)).expect("a disk");
        disk.write_all_at(&vec![0; 896 << 10], 128 << 10).and_then(|()| disk.sync_all()).expect("erased");
    }

    assert_eq!(state_of(&site.recover(&[3, 1, 2], &["--accept-data-loss"]), "v"), "held");
    // Disks that are opened late must not free anything of it either.
    let aside = |site: &Site, host| format!("{}.aside", site.disk(host));
    (1..=3).for_each(|host| std::fs::rename(site.disk(host), aside(&site, host)).expect("detached"));
    site.start(&[1, 2, 3]);
    for host in 1..=3 {
        site.ok(host, &["device", "add", &aside(&site, host)]);
    }
    site.unfence(1, "v");
    assert!(within("a refusal", connect(&site.dir(1), "v")).await.is_err(), "the older state is not served");
    assert_refused(&site.run(1, &["volume", "clear-suspect", "v"]), "--accept-data-loss");
    assert!(site.run(1, &["health"]).stdout.contains("xsan volume salvage v v-salvaged"));
    let salvaged = site.run(1, &["volume", "salvage", "v", "v-salvaged"]);
    assert!(site.read(1, "v-salvaged").await == newest, "{salvaged:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_member_that_returns_is_fenced_and_rejoins_with_its_disk() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.write(1).await;
    site.kill(&[1, 2, 3]);
    site.lose_directories(&[2]);
    site.recover(&[1, 2], &["--without", "h3", "--accept-data-loss"]);
    site.start(&[1, 2]);
    site.check(2).await;
    site.write(2).await;

    site.spawn(3);
    eventually("the old member stops", || match site.daemons.get_mut(&3).expect("started").try_wait() {
        Ok(Some(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let log = site.text("log3");
    let (_, advice) = log.split_once("the cluster was recovered without this host").expect("it says why");
    let quoted: Vec<&str> = advice.split('`').skip(1).step_by(2).collect();
    std::fs::remove_file(quoted[1].strip_prefix("rm ").expect("a command")).expect("removed");
    let join = quoted[2].replace("TOKEN", &site.token(1));
    site.ok(3, &join.split(' ').skip(1).chain(["--no-start"]).collect::<Vec<_>>());
    site.start(&[3]);
    site.wait_until_healthy(1);
    // From here on, h3 is needed for the data and for the quorum.
    site.kill(&[2]);
    site.check(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_were_left_out_keep_their_newer_data_without_consent() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.write(1).await;
    site.kill(&[3]);
    site.write(2).await;
    site.kill(&[1, 2]);
    site.recover(&[3], &["--without", "h1", "--without", "h2", "--accept-data-loss"]);
    site.start(&[3]);

    std::fs::remove_file(site.path("h1/identity.json")).expect("removed");
    let (token, peer, dir) = (site.token(3), site.address(3), site.dir(1).display().to_string());
    let join = ["node", "join", &token, "--peer", &peer, "--replace", "--name", "h1", "--host", "h1", "--dir", &dir];
    let refused =
        site.run(1, &[&join[..], &["--listen", &site.address(1), "--device", &site.disk(1), "--no-start"]].concat());
    assert_refused(&refused, "may hold newer data of v");

    site.kill(&[3]);
    site.recover(&[2, 1], &["--without", "h3", "--accept-data-loss"]);
    site.start(&[1, 2]);
    site.check(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_and_every_snapshot_survives_the_loss_of_all_node_directories() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.write(1).await;
    let first = site.snapshot(1, "first").await;
    site.write(2).await;
    let second = site.snapshot(2, "second").await;
    let budget = Arc::new(AtomicU64::new(u64::MAX));
    let writers = [(); 2].map(|()| {
        let (ledger, budget) = (Arc::clone(&site.ledger), Arc::clone(&budget));
        tokio::spawn(Writer { dir: site.dir(2), volume: "v".into(), ledger, random: site.random.fork(), budget }.run())
    });
    eventually("segments are sealed under load", || match u64::MAX - budget.load(Ordering::Relaxed) {
        written if written > 24 << 20 => Ok(()),
        written => Err(format!("{written} bytes")),
    });
    site.kill(&[1, 2, 3]);
    for writer in writers {
        assert!(within("writers end", writer).await.expect("no wrong read").1.is_err());
    }
    site.lose_directories(&[1, 2, 3]);

    let plan = site.recover(&[1, 2, 3], &["--dry-run"]);
    assert!(state_of(&plan, "v") == "current" && !site.dir(1).exists() && !site.dir(2).exists(), "{plan}");
    // The first attempt is interrupted before h3 has written anything, and while h2 swaps its replica.
    site.recover(&[1, 2, 3], &["--yes"]);
    site.lose_directories(&[3]);
    std::fs::remove_file(site.path("h2/identity.json")).expect("removed");
    std::fs::rename(site.path("h2/meta"), site.path("h2/meta.recovered")).expect("renamed");
    site.recover(&[3, 1, 2], &["--yes"]);
    site.start(&[1, 2, 3]);
    site.check(1).await;
    assert!(site.read(1, "v@first").await == first && site.read(3, "v@second").await == second);
    site.write(3).await;
    site.wait_until_healthy(1);
    // The new group has three voters.
    site.kill(&[3]);
    site.check(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_volume_is_recovered_with_the_data_disks_and_the_rotated_key() {
    let mut site = Site::new(2, ["--replicas", "2"]);
    let key = site.path("cluster.key");
    let name_key = |site: &Site| (1..=2).for_each(|host| add_setting(&site.dir(host), &format!("key_file = {key:?}")));
    generate_key(&key);
    name_key(&site);
    site.ok(1, &["pool", "set", "p", "--encrypt"]);
    site.write(1).await;
    generate_key(&key);
    assert_eq!(site.ok(2, &["key", "rotate"])["rewrapped"], 1);
    site.kill(&[1, 2]);
    site.lose_directories(&[1, 2]);
    std::fs::write(&key, site.text("cluster.key").lines().last().expect("the new key")).expect("written");

    site.recover(&[1, 2], &["--yes"]);
    site.start(&[1, 2]);
    let refused = site.run(1, &["volume", "attach", "v"]);
    assert!(refused.code == 7 && refused.stderr.contains("lacks the cluster key"), "{refused:?}");
    name_key(&site);
    site.ok(1, &["key", "status"]);
    site.check(2).await;
    assert_eq!(site.ok(1, &["volume", "stat", "v"])["encryption"]["state"], "encrypted");
}

#[test]
fn data_disks_lack_the_secrets_of_notifications_and_a_recovery_from_them_says_so() {
    let mut site = Site::new(2, ["--replicas", "2"]);
    let add = ["notify", "add-webhook", "chat", "--url", "http://127.0.0.1:1/a-secret-path", "--delay", "1h"];
    site.ok(1, &add);
    site.ok(1, &["volume", "create", "later", "--size", "1MiB"]);
    site.kill(&[1, 2]);
    assert_ne!(files_with(&site.dir(1), "a-secret-path"), "");
    site.lose_directories(&[1, 2]);
    assert_eq!(files_with(&site.cluster.dir(), "a-secret-path"), "");

    assert_eq!(site.recover(&[1, 2], &["--yes"])["lost_targets"], serde_json::json!(["chat"]));
    site.start(&[1, 2]);
    let is_reported = |site: &Site| site.run(1, &["health"]).stdout.contains("NOTIFICATION_FAILED");
    assert!(is_reported(&site));
    site.ok(1, &add);
    assert!(!is_reported(&site));
}

#[test]
fn a_token_ends_with_the_first_pool_or_its_one_host_and_need_not_be_an_argument() {
    let site = Site::new(1, ["--replicas", "1"]);
    assert_eq!(site.ok(1, &["cluster", "token", "list"]), serde_json::json!([]));
    let join = |name: &str, port: &str| {
        let mut command = site.command(1, &["node", "join", "--peer", &site.address(1), "--no-start"]);
        command.args(["--name", name, "--host", name, "--listen", "127.0.0.1:0", "--address", port]);
        command.args(["--device-size", "128MiB", "--skip-network-checks", "--dir"]).arg(site.path(name));
        command.stdin(File::open(site.path("token")).expect("the token")).output().expect("it runs")
    };
    assert!(!join("h2", "127.0.0.1:1").status.success(), "that token is older than the pool");
    std::fs::write(site.path("token"), format!("{}\n", site.token(1))).expect("written");
    let (first, second) = (join("h2", "127.0.0.1:1"), join("h3", "127.0.0.1:2"));
    assert!(first.status.success() && !second.status.success(), "{first:?} {second:?}");
    assert_eq!(site.ok(1, &["node", "list"]).as_array().map(Vec::len), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_all_have_new_addresses_find_each_other_and_keep_their_certificates() {
    let mut site = Site::new(3, ["--ec", "2+1"]);
    site.write(1).await;
    site.kill(&[1, 2, 3]);
    // Each gets the address of another one, so the old addresses respond, but with the wrong node.
    let old = [1, 2, 3].map(|host| site.address(host));
    site.ports.rotate_left(1);
    for (host, old) in (1..=3).zip(old) {
        let settings = site.text(&format!("h{host}/xsan.toml")).replace(&old, &site.address(host));
        std::fs::write(site.dir(host).join("xsan.toml"), settings).expect("written");
    }
    let identity = site.text("h2/identity.json");
    assert_eq!(site.recover(&[1, 2, 3], &[]), Value::Null, "there is no plan");
    site.start(&[1, 2, 3]);
    eventually("the metadata has the addresses", || {
        let left = (1..=3).find(|host| site.dir(*host).join("new-addresses.json").exists());
        left.map_or(Ok(()), |host| Err(format!("h{host} still has its list")))
    });
    site.kill(&[1, 2, 3]);
    site.start(&[1, 2, 3]);
    site.check(2).await;
    assert!(site.text("h2/identity.json") == identity);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_with_a_journal_class_is_recovered_from_its_disks() {
    let (mut site, all) = (Site::new(4, ["--replicas", "2"]), [1, 2, 3, 4]);
    for host in ["h1", "h2"] {
        let node = site.ok(1, &["node", "show", host]);
        site.ok(1, &["device", "set-class", "hdd", node["devices"][0]["id"].as_str().expect("an id")]);
    }
    site.ok(1, &["pool", "set", "p", "--class", "hdd", "--journal-class", "ssd", "--yes"]);
    site.write(1).await;
    let snapshot = site.snapshot(1, "first").await;
    site.write(1).await;
    site.wait_until_healthy(1);
    site.kill(&all);
    site.lose_directories(&all);
    site.recover(&all, &["--accept-data-loss"]);
    site.start(&all);
    site.check(2).await;
    assert!(site.read(2, "v@first").await == snapshot);
    assert_eq!(site.ok(2, &["pool", "list"])[0]["journal_class"], "ssd");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_of_the_witness_restores_what_the_surviving_host_has_missed() {
    let mut site = Site::with_witness(3, ["--replicas", "2"], Some(3));
    site.write(1).await;
    site.kill(&[2]);
    site.write(1).await;
    let snapshot = site.snapshot(1, "first").await;
    site.write(1).await;
    site.kill(&[1, 3]);
    site.lose_directories(&[1, 2, 3]);
    site.recover(&[2, 3], &["--without", "h1", "--accept-data-loss"]);
    site.start(&[2, 3]);
    site.check(2).await;
    assert!(site.read(2, "v@first").await == snapshot);
    assert_eq!(site.ok(2, &["node", "show", "h3"])["witness"], true);
}

mod soak {
    use super::*;
    use xsan_tests::name_servers::with_slow_names;

    #[test]
    fn hosts_join_and_recover_while_only_the_third_name_server_responds() {
        with_slow_names(|| {
            let mut site = Site::at("hosts.test", 2, ["--replicas", "2"], None);
            site.kill(&[2]);
            let alone = outcome(&mut site.recover_command(2, &["--without", "h1", "--accept-data-loss"]));
            assert_refused(&alone, "h1 cannot be left out");
            site.kill(&[1]);
            site.lose_directories(&[1]);
            site.recover(&[2, 1], &["--yes"]);
            site.start(&[1, 2]);
        });
    }
}
