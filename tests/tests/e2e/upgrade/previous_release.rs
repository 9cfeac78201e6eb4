//! Upgrades from the release that `XSAN_BIN_BEFORE` names, and downgrades to it.

use super::{HELD, NEW_FEATURE, assert_held, feature_version, finalize, roll, when_available};
use crate::encryption::{add_setting, generate_key};
use crate::qemu::Qemu;
use std::collections::BTreeMap;
use std::process::Command;
use std::sync::mpsc::{TryRecvError, channel};
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::{outcome, previous_program};
use xsan_tests::load::{read_all_back, write_some};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Ledger, Outcome, Random, eventually};

const MIB: u64 = 1 << 20;
/// The size of the volumes whose content the test keeps.
const BYTES: u64 = 4 * MIB;

/// Runs a command of the previous release against a node.
fn run_previous(hosts: &Hosts, node: usize, arguments: &[&str]) -> Outcome {
    let mut command = Command::new(previous_program());
    outcome(command.arg("--admin").arg(hosts.dir(node).join("admin.sock")).args(arguments))
}

fn place(hosts: &Hosts, name: &str) -> String {
    hosts.dir(1).with_file_name(name).display().to_string()
}

/// What the volumes and snapshots contain.
struct Contents {
    expected: BTreeMap<String, Vec<u8>>,
    random: Random,
}

impl Contents {
    /// Overwrites the first `bytes` of a volume.
    async fn write(&mut self, hosts: &Hosts, volume: &str, bytes: u64) {
        let data = self.random.bytes(bytes as usize);
        let mut guest = hosts.connect(1, volume).await.expect("the volume is served");
        for (number, part) in (0..).zip(data.chunks(MIB as usize)) {
            guest.write(number * MIB, part, 0).await.expect("a write");
        }
        guest.flush().await.expect("a flush");
        guest.disconnect().await.expect("disconnected");
        self.expected.entry(volume.to_owned()).or_insert_with(|| vec![0; BYTES as usize])[..data.len()]
            .copy_from_slice(&data);
    }

    fn copy(&mut self, from: &str, to: &str) {
        self.expected.insert(to.to_owned(), self.expected[from].clone());
    }

    /// Uses each feature on new volumes, whose names begin with `era`.
    async fn add(&mut self, hosts: &Hosts, era: &str) {
        let ok = |line: String| hosts.ok(1, &line.split(' ').collect::<Vec<_>>());
        for (kind, pool) in [("plain", "default"), ("secret", "secret"), ("cold", "cold"), ("trashed", "default")] {
            ok(format!("volume create {era}-{kind} --size {BYTES} --pool {pool}"));
            self.write(hosts, &format!("{era}-{kind}"), BYTES).await;
        }
        for volume in [format!("{era}-plain"), format!("{era}-secret")] {
            let (snapshot, clone) = (format!("{volume}@s"), format!("{volume}-clone"));
            ok(format!("snapshot create {snapshot} --lock 1d"));
            ok(format!("volume clone {snapshot} {clone}"));
            self.copy(&volume, &snapshot);
            self.copy(&volume, &clone);
            self.write(hosts, &volume, MIB).await;
            self.write(hosts, &clone, 2 * MIB).await;
        }
        ok(format!("volume delete {era}-trashed --yes"));
        ok(format!("grant add {era}-plain --local --yes"));
        ok(format!("snapshot schedule {era}-plain --every 1d --keep 2"));
        ok(format!("backup schedule set {era} {era}-plain --every 1d --to {}", place(hosts, "backups")));
        ok(format!("backup schedule run {era} --wait"));
        let bucket = || hosts.ok(1, &["tier", "status"])[0].clone();
        let cold = self.expected.keys().filter(|name| name.ends_with("-cold")).count() as u64 * BYTES;
        eventually("the data is in the cold tier", || match bucket() {
            tier if tier["live_bytes"].as_u64() >= Some(cold - MIB) => Ok(()),
            tier => Err(tier.to_string()),
        });
    }

    /// Takes what `add` has put into the trash and the repository out again, with the commands of the previous release.
    fn restore(&mut self, hosts: &Hosts, era: &str) {
        let (volume, restored) = (format!("{era}-plain"), format!("{era}-restored"));
        for command in [
            &["volume", "restore", &format!("{era}-trashed")][..],
            &["backup", "restore", &volume, &restored, "--from", &place(hosts, "backups"), "--pool", "default"],
        ] {
            let done = run_previous(hosts, 1, command);
            assert_eq!(done.code, 0, "{command:?}: {done:?}");
        }
        self.copy(&volume, &restored);
    }

    async fn compare(&self, hosts: &Hosts, when: &str) {
        for (name, expected) in &self.expected {
            let mut guest = hosts.connect(2, name).await.unwrap_or_else(|error| panic!("{when}: {name}: {error}"));
            for (number, part) in (0..).zip(expected.chunks(MIB as usize)) {
                let read =
                    guest.read(number * MIB, MIB).await.unwrap_or_else(|error| panic!("{when}: {name}: {error}"));
                assert!(read[..] == *part, "{when}: MiB {number} of {name} differs");
            }
            guest.disconnect().await.expect("disconnected");
        }
    }
}

/// A cluster of the previous release with an encrypted pool, and one with a cold tier.
fn previous_cluster() -> Hosts {
    let hosts = Hosts::before_upgrade(3);
    let key = hosts.dir(1).with_file_name("key");
    generate_key(&key);
    (1..=3).for_each(|node| add_setting(&hosts.dir(node), &format!("key_file = \"{}\"", key.display())));
    for name in ["bucket", "backups"] {
        std::fs::create_dir(place(&hosts, name)).expect("a directory");
    }
    hosts.ok(1, &["pool", "create", "secret", "--ec", "2+1"]);
    hosts.ok(1, &["pool", "set", "secret", "--encrypt"]);
    hosts.ok(1, &["pool", "create", "cold", "--ec", "2+1"]);
    hosts.ok(1, &["pool", "set", "cold", "--tier", &place(&hosts, "bucket"), "--cold-after", "1s"]);
    hosts
}

/// The previous release can neither run a node nor join, and says why.
fn assert_previous_release_is_refused(hosts: &mut Hosts) {
    let token = hosts.ok(1, &["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let mut join = Command::new(previous_program());
    join.args(["node", "join", &token, "--peer", &hosts.setting(1, "address"), "--no-start", "--name", "n4"]);
    join.args(["--host", "h4", "--listen", "127.0.0.1:0", "--address", "127.0.0.1:1", "--device-size", "2GiB"]);
    let refused = outcome(join.arg("--skip-network-checks").arg("--dir").arg(place(hosts, "joiner")));
    assert!(refused.code != 0 && refused.stderr.contains("too old"), "{refused:?}");

    hosts.signal(3, "TERM");
    hosts.reap(3);
    let log = hosts.dir(3).join("xsan.log");
    std::fs::write(&log, "").expect("emptied");
    hosts.restart_before_upgrade(3);
    eventually("the previous release exits", || if hosts.runs(3) { Err("it runs".into()) } else { Ok(()) });
    hosts.reap(3);
    let log = std::fs::read_to_string(log).expect("a log");
    assert!(log.contains("this release supports versions up to"), "{log}");
    hosts.restart(3);
    hosts.wait_until_whole(3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: run scripts/test-upgrade"]
async fn every_host_can_go_back_while_the_feature_version_is_held() {
    let (mut random, mut hosts) = (Random::of_test(), previous_cluster());
    let mut contents = Contents { expected: BTreeMap::new(), random: random.fork() };
    let ledger = Arc::new(Mutex::new(Ledger::new(16 * MIB)));
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB", "--pool", "default"]);
    hosts.ok(1, &["volume", "create", "idle", "--size", "1MiB", "--pool", "default"]);
    contents.add(&hosts, "old").await;

    // The hold is set while the other hosts, one of which leads, run the previous release.
    let mut held = (0, false);
    roll(&mut hosts, &ledger, &mut random, 8 * MIB, |hosts, node| {
        hosts.restart(node);
        if node == 1 {
            hosts.wait_until_whole(1);
            assert_eq!(hosts.ok(1, &["cluster", "upgrade", "hold"])["state"], "mixed");
            let refused = hosts.run(1, &["cluster", "upgrade", "finalize", "--yes"]);
            assert!(refused.code == 7 && refused.stderr.contains("n2, n3"), "{refused:?}");
            held = feature_version(hosts, 1);
        }
    })
    .await;
    assert!(held.1, "a refused finalization keeps the hold");
    contents.add(&hosts, "new").await;
    hosts.ok(2, &["pool", "create", "later", "--ec", "2+1", "--encrypt"]);
    hosts.ok(3, &["volume", "create", "vm2", "--size", "4MiB", "--pool", "default", "--encrypt"]);
    hosts.ok(3, &["policy", "create", "limited", "--max-iops", "1k"]);
    hosts.ok(3, &["policy", "set", "limited", "--max-iops", "2k"]);
    assert_held(&hosts, 3, &NEW_FEATURE);
    hosts.stop();
    (1..=3).for_each(|node| hosts.restart(node));
    hosts.wait_until_whole(1);
    assert_eq!(feature_version(&hosts, 2), held);

    roll(&mut hosts, &ledger, &mut random, 8 * MIB, Hosts::restart_before_upgrade).await;
    for era in ["old", "new"] {
        contents.restore(&hosts, era);
        hosts.ok(1, &["backup", "schedule", "run", era, "--wait"]);
    }
    let verified = run_previous(&hosts, 1, &["backup", "verify", &place(&hosts, "backups")]);
    assert_eq!(verified.code, 0, "{verified:?}");
    assert!(hosts.ok(1, &["audit"]).to_string().contains("/v1/upgrade/hold"));
    contents.compare(&hosts, "after the downgrade").await;

    roll(&mut hosts, &ledger, &mut random, 8 * MIB, Hosts::restart).await;
    assert_eq!(feature_version(&hosts, 3), held, "the hold has survived the previous release");
    assert!(finalize(&hosts, 2)["feature_version"].as_u64() > Some(held.0));
    hosts.ok(3, &NEW_FEATURE);
    assert_previous_release_is_refused(&mut hosts);
    contents.compare(&hosts, "after the second upgrade").await;
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "after the second upgrade").await;
    drop(guest);
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: run scripts/test-upgrade"]
async fn without_a_hold_a_new_feature_waits_for_the_last_host_and_the_new_version_rules_out_a_downgrade() {
    let (mut random, mut hosts) = (Random::of_test(), Hosts::before_upgrade(3));
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    hosts.ok(1, &["volume", "create", "idle", "--size", "1MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(16 * MIB)));
    roll(&mut hosts, &ledger, &mut random, 8 * MIB, |hosts, node| {
        hosts.restart(node);
        hosts.wait_until_whole(node);
        if node < 3 {
            let refused = hosts.run(node, &NEW_FEATURE);
            assert!(refused.code == 7 && refused.stderr.contains("n3"), "{refused:?}");
        }
    })
    .await;
    when_available(&hosts, 3, &NEW_FEATURE);
    // With no client to fence, the command has not raised the version.
    finalize(&hosts, 3);
    assert_previous_release_is_refused(&mut hosts);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "after the upgrade").await;
    drop(guest);
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: run scripts/test-upgrade"]
async fn an_upgraded_host_gives_an_older_one_what_it_missed() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::before_upgrade(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    hosts.signal(1, "TERM");
    hosts.reap(1);
    hosts.restart(1);
    hosts.wait_until_whole(1);
    hosts.ok(1, &["volume", "attach", "vm1"]);
    hosts.kill(2);
    let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 64 << 20).await;
    hosts.restart_before_upgrade(2);
    hosts.wait_until_whole(1);
    // It has what it needs to stand in for the third one.
    hosts.kill(3);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "from an upgraded host and an older one").await;
    drop(guest);
    hosts.restart(3);
    hosts.stop();
}

#[test]
#[ignore = "needs the previous release: run scripts/test-upgrade"]
fn a_cluster_below_the_previous_feature_version_is_upgraded_only_with_all_hosts_stopped() {
    let mut hosts = match Hosts::in_network_before_upgrade(3, 0) {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    // Before its first pool, a cluster has only the feature version that it has needed.
    when_available(&hosts, 1, &["api-token", "create", "first", "--role", "viewer"]);
    when_available(&hosts, 1, &["cluster", "upgrade", "hold"]);
    hosts.ok(1, &["pool", "create", "p", "--replicas", "3"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "4MiB"]);
    let before = feature_version(&hosts, 1);
    assert!(before < HELD, "{before:?}");

    hosts.signal(3, "TERM");
    hosts.reap(3);
    hosts.restart(3);
    assert!(!hosts.runs(3), "it has joined a cluster that is too old");
    hosts.reap(3);
    let log = std::fs::read_to_string(hosts.dir(3).join("xsan.log")).expect("a log");
    assert!(log.contains("xsan cluster upgrade finalize"), "{log}");
    assert_eq!(feature_version(&hosts, 1), before);

    hosts.stop();
    hosts.start_together();
    hosts.wait_until_whole(1);
    assert_eq!(feature_version(&hosts, 1), HELD);
    hosts.ok(1, &["volume", "attach", "vm1"]);
    hosts.stop();
}

/// Migrates the guest of `moving`, which has written `byte`: the destination opens the disk while the source writes.
fn migrate(hosts: &Hosts, mut source: Qemu, to: usize, byte: &mut u8) -> Qemu {
    let permitted = run_previous(hosts, to, &["volume", "attach", "moving", "--standby"]);
    assert_eq!(permitted.code, 0, "{permitted:?}");
    let mut destination = Qemu::at(hosts, to, "moving");
    assert!(destination.reads(*byte), "n{to} does not see the data");
    assert!(source.write(*byte + 1), "the source has lost its disk to n{to} too early");
    assert!(destination.reads(*byte + 1), "n{to} does not see the last write of the source");
    *byte += 2;
    assert!(destination.write(*byte), "the disk does not move to n{to}");
    assert_eq!(hosts.ok(to, &["volume", "stat", "moving"])["node"], format!("n{to}"));
    source.quit();
    assert!(destination.reads(*byte));
    destination
}

#[test]
#[ignore = "needs the previous release: run scripts/test-upgrade"]
fn guests_keep_running_through_a_rolling_upgrade_and_migrate_between_old_and_new_hosts() {
    let mut hosts = Hosts::before_upgrade(3);
    for volume in ["vm1", "vm2", "vm3", "moving"] {
        hosts.ok(1, &["volume", "create", volume, "--size", "16MiB"]);
    }
    // Each guest stays on its host, and runs until its sender is dropped.
    let run_guest = |node| {
        let (mut guest, (sender, receiver)) = (Qemu::at(&hosts, node, &format!("vm{node}")), channel::<()>());
        assert!(guest.write(0));
        let thread = std::thread::spawn(move || {
            for byte in (0..=u8::MAX).cycle().take_while(|_| receiver.try_recv() == Err(TryRecvError::Empty)) {
                assert!(guest.reads(byte) && guest.write(byte.wrapping_add(1)), "the guest of n{node} has an error");
                // tidy-allow(sleep): the pace of the guest
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            guest.quit();
        });
        (sender, thread)
    };
    let guests = [1, 2, 3].map(run_guest);
    let (mut moving, mut byte) = (Qemu::at(&hosts, 3, "moving"), 1);
    assert!(moving.write(byte));
    for node in 1..=3 {
        hosts.signal(node, "TERM");
        hosts.reap(node);
        hosts.restart(node);
        hosts.wait_until_whole(node);
        for to in [1, 2, 3, 2, 1, 3] {
            moving = migrate(&hosts, moving, to, &mut byte);
        }
    }
    finalize(&hosts, 1);
    migrate(&hosts, moving, 1, &mut byte).quit();
    for (sender, thread) in guests {
        drop(sender);
        thread.join().expect("no request has failed");
    }
    hosts.stop();
}
