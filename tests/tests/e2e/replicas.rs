//! Faults of a host's system disk: a damaged metadata replica (docs/design/metadata.md#damaged-replicas), a full file system, and the copy
//! on the data disks (docs/design/metadata.md#the-copy-on-the-data-disks).

use serde_json::Value;
use std::io::Write;
use std::path::{Path, PathBuf};
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{name, skipped, succeed, tool};
use xsan_tests::{Hosts, eventually};

fn data() -> Vec<u8> {
    (0..1 << 16).flat_map(|line: u32| format!("line {line:>10} ").into_bytes()).collect()
}

async fn written() -> Hosts {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB"]);
    let mut guest = hosts.connect(1, "vm1").await.expect("served");
    guest.write(0, &data(), 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    guest.disconnect().await.expect("a disconnect");
    wait_for_voters(&hosts, 1);
    hosts
}

async fn assert_data(hosts: &Hosts, at: usize) {
    let mut guest = hosts.connect(at, "vm1").await.expect("served");
    assert!(guest.read(0, data().len() as u64).await.expect("a read") == data());
}

fn roles(hosts: &Hosts, at: usize) -> Vec<Value> {
    hosts.status(at)["nodes"].as_array().expect("nodes").iter().map(|node| node["metadata"].clone()).collect()
}

fn wait_for_voters(hosts: &Hosts, at: usize) {
    hosts.wait_until_whole(at);
    eventually("three replicas vote", || match roles(hosts, at) {
        roles if roles.iter().all(|role| role == "voter" || role == "leader") => Ok(()),
        roles => Err(format!("{roles:?}")),
    });
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).expect("a file of the replica");
    change(&mut bytes);
    std::fs::write(path, bytes).expect("damaged");
}

/// The id in the header of a node's log.
fn replica_id(hosts: &Hosts, node: usize) -> Option<Vec<u8>> {
    Some(std::fs::read(hosts.dir(node).join("meta/raft.log")).ok()?.get(32..40)?.to_vec())
}

/// Kills a node, damages its directory `meta`, starts it, and waits until it votes under a new id.
fn damage_and_repair(hosts: &mut Hosts, node: usize, damage: impl FnOnce(&Path)) {
    let old = replica_id(hosts, node);
    hosts.kill(node);
    damage(&hosts.dir(node).join("meta"));
    hosts.restart(node);
    eventually("the replica has a new id", || match replica_id(hosts, node) {
        new if new.is_some() && new != old => Ok(()),
        _ => Err(format!("n{node} runs: {}", hosts.runs(node))),
    });
    wait_for_voters(hosts, node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_replica_repairs_itself_and_its_host_keeps_its_disk() {
    let mut hosts = written().await;
    let devices = |hosts: &Hosts| -> Vec<Value> {
        hosts.status(1)["nodes"].as_array().expect("nodes").iter().map(|node| node["device"].clone()).collect()
    };
    let before = devices(&hosts);
    // The founder has the addresses of the others only in its metadata.
    damage_and_repair(&mut hosts, 1, |meta| std::fs::remove_dir_all(meta).expect("removed"));
    damage_and_repair(&mut hosts, 2, |meta| change(&meta.join("raft.snapshot"), |bytes| bytes[60] ^= 0xff));
    // A cut looks like a torn write. Only the leader knows that the entry was confirmed.
    let follower = 1 + roles(&hosts, 1).iter().position(|role| role == "voter").expect("a follower");
    hosts.ok(follower, &["volume", "create", "last", "--size", "1GiB"]);
    let cut = |meta: &Path| change(&meta.join("raft.log"), |bytes| bytes.truncate(bytes.len() - 9));
    damage_and_repair(&mut hosts, follower, cut);
    assert_eq!(devices(&hosts), before);
    // Two repaired replicas are a quorum, and their disks have the data.
    hosts.kill(3);
    hosts.ok(2, &["volume", "create", "later", "--size", "1GiB"]);
    assert_data(&hosts, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_damaged_replica_keeps_its_files_and_names_the_recovery() {
    let mut hosts = written().await;
    hosts.kill(2);
    hosts.kill(3);
    let log = hosts.dir(3).join("meta/raft.log");
    change(&log, |bytes| bytes[80..82].iter_mut().for_each(|byte| *byte ^= 0xff));
    let damaged = std::fs::read(&log).expect("the log");
    hosts.restart(3);
    for at in [3, 1] {
        let problem = hosts.wait_for_problem(at, "REPLICA_DAMAGED", &[r#""severity":"warning""#]);
        assert!(problem.contains(r#""subject":"n3""#) && problem.contains("xsan cluster recover"), "{problem}");
    }
    // The empty replica does not count as the vote that it replaces.
    hosts.wait_for_problem(1, "METADATA_SILENT", &[r#""severity":"error""#]);
    assert!(std::fs::read(&log).expect("the log") == damaged);
    hosts.restart(2);
    wait_for_voters(&hosts, 3);
    assert!(std::fs::read(log.with_extension("log.damaged")).expect("the damaged log") == damaged);
    assert_data(&hosts, 3).await;
}

/// A small file system in place of a node's directory.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Moves the directory of a stopped node to it, except for the device and the log of the test.
    fn mount(dir: &Path, source: &[&str]) -> Result<Self, String> {
        let outside = dir.with_extension("outside");
        std::fs::rename(dir, &outside).expect("renamed");
        std::fs::create_dir(dir).expect("created");
        let mounted = outcome(tool("mount").args(source).arg(dir));
        if mounted.code != 0 {
            return Err(mounted.stderr);
        }
        let disk = Self(dir.to_owned());
        for entry in std::fs::read_dir(&outside).expect("the directory").flatten() {
            if ["device.img", "xsan.log"].iter().any(|large| entry.file_name() == *large) {
                std::os::unix::fs::symlink(entry.path(), dir.join(entry.file_name())).expect("linked");
            } else {
                succeed("cp", &["-a", "--sparse=always", &name(&entry.path()), &name(dir)]);
            }
        }
        Ok(disk)
    }

    /// Takes all free space but `left` bytes.
    fn fill(&self, left: u64) {
        let mut file = std::fs::File::options().create(true).append(true).open(self.0.join("fill")).expect("created");
        while file.write_all(&[1; 1 << 16]).is_ok() {}
        file.set_len(file.metadata().expect("its size").len() - left).expect("shortened");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(outcome(tool("umount").arg("--lazy").arg(&self.0)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_system_disk_that_fills_up_is_named_on_every_host() {
    let mut hosts = written().await;
    hosts.kill(3);
    let disk = match SmallDisk::mount(&hosts.dir(3), &["-t", "tmpfs", "-o", "size=32M", "tmpfs"]) {
        Ok(disk) => disk,
        Err(reason) => return skipped(&format!("no file system can be mounted: {reason}")),
    };
    hosts.restart(3);
    hosts.wait_until_whole(3);
    let assert_named = |code, severity| {
        for at in 1..=3 {
            let problem = hosts.wait_for_problem(at, code, &[&format!(r#""severity":"{severity}""#)]);
            assert!(
                problem.contains(r#""subject":"n3""#) && problem.contains(&name(&hosts.dir(3))),
                "at n{at}: {problem}"
            );
        }
    };
    disk.fill(2 << 20);
    assert_named("SYSTEM_DISK_LOW", "warning");
    eventually("its vote is not counted on", || {
        // The daemon may have freed a temporary file meanwhile.
        disk.fill(0);
        let outlook = hosts.run(1, &["what-if", "--lose", "n2"]);
        if outlook.code == 3 && outlook.json()["quorum"] == false { Ok(()) } else { Err(format!("{outlook:?}")) }
    });
    // The log stops when its last page is full.
    for number in 0..32 {
        hosts.ok(1, &["volume", "create", &format!("v{number:0>60}"), "--size", "4MiB"]);
    }
    assert_named("SYSTEM_DISK_FULL", "error");
    let own = hosts.status(3)["problems"].to_string();
    assert!(!own.contains("too few"), "{own}");
    assert_data(&hosts, 3).await;
    std::fs::remove_file(hosts.dir(3).join("fill")).expect("removed");
    hosts.wait_until_whole(3);
    assert_data(&hosts, 3).await;
}

#[test]
fn a_change_is_answered_though_the_disks_of_the_second_host_never_confirm_it() {
    // Of two hosts only the first votes, so Raft itself does not wait for the second.
    let hosts = Hosts::with_devices_of(2, "64MiB");
    hosts.signal(2, "STOP");

    let changed = hosts.run(1, &["cluster", "token"]);

    hosts.signal(2, "CONT");
    assert_eq!(changed.code, 0, "{changed:?}");
}

#[test]
fn a_single_host_with_a_damaged_replica_names_the_recovery_and_changes_nothing() {
    let mut hosts = Hosts::with_devices_of(1, "64MiB");
    hosts.kill_all();
    let snapshot = hosts.dir(1).join("meta/raft.snapshot");
    change(&snapshot, |bytes| bytes[60] ^= 0xff);
    let damaged = std::fs::read(&snapshot).expect("the snapshot");
    hosts.restart(1);
    eventually("the daemon exits and names the command", || {
        let log = std::fs::read_to_string(hosts.dir(1).join("xsan.log")).expect("its log");
        if log.contains("xsan cluster recover") && !hosts.runs(1) { Ok(()) } else { Err(log) }
    });
    assert!(std::fs::read(&snapshot).expect("the snapshot") == damaged);
}

#[test]
fn the_data_disks_hold_an_acknowledged_change_and_no_key() {
    let contains = |bytes: &[u8], text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    let mut hosts = Hosts::with_devices_of(3, "64MiB");
    hosts.ok(1, &["cluster", "token"]);
    hosts.ok(1, &["volume", "create", "the-last-change", "--size", "4MiB"]);
    hosts.kill_at_once();
    let replica = ["raft.log", "raft.snapshot"].map(|file| std::fs::read(hosts.dir(1).join("meta").join(file)));
    assert!(replica.iter().flatten().any(|bytes| contains(bytes, "PRIVATE KEY")), "the scan can find the key");
    let mut holders = 0;
    for node in 1..=3 {
        let image = std::fs::read(hosts.dir(node).join("device.img")).expect("the device");
        let image: Vec<u8> = image.chunks(4096).filter(|block| **block != [0; 4096]).flatten().copied().collect();
        assert!(contains(&image, "BEGIN CERTIFICATE") && !contains(&image, "PRIVATE KEY"), "n{node}");
        holders += usize::from(contains(&image, "the-last-change"));
    }
    assert!(holders >= 2, "{holders} disks hold the change");
}

mod soak {
    use super::*;

    /// Every write to a file system waits while this lives.
    struct Frozen(String);

    impl Drop for Frozen {
        fn drop(&mut self) {
            drop(outcome(tool("fsfreeze").args(["--unfreeze", &self.0])));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn guests_start_and_write_on_a_host_whose_system_disk_hangs() {
        let mut hosts = written().await;
        let (dir, image) = (hosts.dir(3), name(&hosts.dir(3).with_extension("img")));
        hosts.kill(3);
        succeed("mkfs.ext4", &["-q", &image, "128M"]);
        let _disk = match SmallDisk::mount(&dir, &["-o", "loop", &image]) {
            Ok(disk) => disk,
            Err(reason) => return skipped(&format!("no file system can be mounted: {reason}")),
        };
        hosts.restart(3);
        hosts.wait_until_whole(3);
        succeed("fsfreeze", &["--freeze", &name(&dir)]);
        let frozen = Frozen(name(&dir));
        hosts.ok(3, &["volume", "create", "new", "--size", "16MiB"]);
        let mut guest = hosts.connect(3, "new").await.expect("served");
        guest.write(0, &data(), 0).await.expect("written");
        // It seals a segment, whose shard needs the index.
        hosts.ok(3, &["snapshot", "create", "new@s"]);
        hosts.wait_for_problem(1, "SYSTEM_DISK_FAILED", &[r#""severity":"error""#]);
        hosts.wait_for_problem(1, "DEVICE_INDEX_FAILED", &[r#""severity":"warning""#]);
        assert_data(&hosts, 3).await;
        drop(frozen);
        hosts.wait_until_whole(3);
        eventually("its socket", || dir.join("virtio/by-name/new").metadata().map(drop).map_err(|it| it.to_string()));
    }
}
