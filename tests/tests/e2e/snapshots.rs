//! Snapshots, clones and rollbacks of real clusters: while hosts go, on volumes that several hosts serve, and of file
//! systems in use.

use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::nbd::proto::command;
use xsan_tests::cluster::Guest;
use xsan_tests::file_system::{FileSystem, Kind};
use xsan_tests::{Cluster, Hosts, Random, eventually};

const MIB: u64 = 1 << 20;
const INVALID: i32 = 2;

async fn holds(guest: &mut Guest, byte: u8, of: u64) -> bool {
    guest.read(0, of).await.expect("a read").iter().all(|found| *found == byte)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_stays_when_its_volume_is_overwritten_and_a_host_and_its_owner_are_lost() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut guest = hosts.connect(1, "vm1").await.expect("let in");
    guest.write(0, &vec![1; 8 << 20], 0).await.expect("a write");
    // Asked of another host than the one that serves it.
    hosts.ok(2, &["snapshot", "create", "vm1", "--name", "first"]);
    guest.write(0, &vec![2; 8 << 20], 0).await.expect("a write");
    let mut reader = hosts.connect(3, "vm1@first").await.expect("any host reads it");
    assert!(holds(&mut reader, 1, 8 * MIB).await);
    assert!(reader.write(0, &[3; 4096], 0).await.is_err(), "nobody changes it");
    assert_eq!(hosts.server_of(3, "vm1").as_deref(), Some("n1"), "who reads it moves nothing");

    hosts.kill(1);
    let mut next = hosts.connect(2, "vm1").await;
    for _ in 0..200 {
        if next.is_ok() {
            break;
        }
        // tidy-allow(sleep): the pause between two attempts of a client
        tokio::time::sleep(Duration::from_millis(100)).await;
        next = hosts.connect(2, "vm1").await;
    }
    let mut next = next.expect("served elsewhere");
    next.write(0, &vec![3; 8 << 20], 0).await.expect("a write");
    let mut reader = hosts.connect(3, "vm1@first").await.expect("it is there");
    assert!(holds(&mut reader, 1, 8 * MIB).await, "a host is away, and the owner is another one");
    hosts.ok(3, &["volume", "clone", "vm1@first", "vm2"]);
    let mut copy = hosts.connect(3, "vm2").await.expect("a clone is a volume");
    copy.write(0, &vec![4; 4 << 20], 0).await.expect("a write");
    hosts.restart(1);
    hosts.wait_until_whole(2);

    assert_eq!(hosts.run(3, &["snapshot", "rollback", "vm1@first", "--yes"]).code, INVALID, "its guest uses it");
    assert!(holds(&mut next, 3, 8 * MIB).await, "nothing has changed");
    drop(next);
    eventually("its guest is gone", || {
        let outcome = hosts.run(3, &["snapshot", "rollback", "vm1@first", "--yes"]);
        if outcome.code == 0 { Ok(()) } else { Err(outcome.stderr) }
    });
    let mut guest = hosts.connect(1, "vm1").await.expect("let in");
    assert!(holds(&mut guest, 1, 8 * MIB).await);
    let mut before = hosts.connect(2, "vm1@before-rollback-1").await.expect("what was there before is kept");
    assert!(holds(&mut before, 3, 8 * MIB).await);
    assert!(holds(&mut copy, 4, 4 * MIB).await, "the clone is a volume of its own");
    let listed = hosts.ok(2, &["snapshot", "list", "vm1"]);
    assert_eq!((&listed[0]["name"], &listed[0]["clones"][0]), (&"first".into(), &"vm2".into()), "{listed}");
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_client_is_told_to_have_changed_makes_one_snapshot_of_another() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "32MiB");
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &vec![1; 32 << 20], 0).await.expect("a write");
    cluster.ok(&["snapshot", "create", "vm1", "--name", "mon"]);
    guest.write(5 * MIB, &vec![2; 1 << 20], 0).await.expect("a write");
    guest.command(command::TRIM, 20 * MIB, 2 * MIB, 0).await.expect("a trim");
    cluster.ok(&["snapshot", "create", "vm1", "--name", "tue"]);
    guest.write(0, &vec![3; 32 << 20], 0).await.expect("a write");

    let since = |name: &str| Connect { since: Some(name.into()), ..Connect::to("vm1@tue") };
    let stream = || UnixStream::connect(cluster.dir().join("nbd.sock"));
    let mut tuesday = Client::connect(stream().await.expect("a socket"), &since("mon")).await.expect("let in");
    let changes = tuesday.maps(0, 32 * MIB).await.expect("maps").changes;
    let changed: u64 = changes.iter().filter(|(_, state)| *state == 1).map(|(length, _)| length).sum();
    assert!((3 * MIB..4 * MIB).contains(&changed), "what was written and trimmed, little more: {changes:?}");

    let mut copy = cluster.guest("vm1@mon").await.read(0, 32 * MIB).await.expect("a read");
    let mut at = 0;
    for (length, state) in changes {
        if state == 1 {
            copy[at as usize..(at + length) as usize].copy_from_slice(&tuesday.read(at, length).await.expect("a read"));
        }
        at += length;
    }
    assert!(copy == tuesday.read(0, 32 * MIB).await.expect("a read"));
    assert!(Client::connect(stream().await.expect("a socket"), &since("wed")).await.is_err(), "no such snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_keeps_its_volume_while_snapshots_come_and_go() {
    let mut hosts = Hosts::started(3);
    let mut guests = Vec::new();
    for (node, volume) in [(1, "vm1"), (2, "vm2"), (3, "vm3")] {
        hosts.ok(1, &["volume", "create", volume, "--size", "64MiB"]);
        guests.push((volume, hosts.connect(node, volume).await.expect("let in")));
    }
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(8) {
        for (volume, guest) in &mut guests {
            hosts.ok(2, &["snapshot", "create", volume, "--name", "short"]);
            guest.write(0, &[1; 4096], 0).await.expect("it is served here");
            hosts.ok(3, &["snapshot", "delete", &format!("{volume}@short"), "--yes"]);
        }
    }
    drop(guests);
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_only_a_snapshot_needs_is_free_when_it_is_deleted() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "256MiB");
    let mut guest = cluster.guest("vm1").await;
    for round in 1..=4_u8 {
        for at in 0..16 {
            guest.write(at * 8 * MIB, &vec![round; 8 << 20], 0).await.expect("a write");
        }
        if round == 1 {
            cluster.ok(&["snapshot", "create", "vm1", "--name", "old"]);
        }
    }
    let in_use = cluster.run(&["volume", "delete", "vm1", "--yes", "--with-snapshots"]);
    assert!(in_use.code == INVALID && in_use.error_code() == "in_use", "{in_use:?}");
    assert_eq!(cluster.ok(&["snapshot", "list", "vm1"]).as_array().map(Vec::len), Some(1), "nothing was deleted");
    drop(guest);
    let held = || cluster.ok(&["snapshot", "list", "vm1"])[0]["frees_bytes"].as_u64().unwrap_or(0);
    eventually("the snapshot alone needs what was overwritten", || match held() {
        bytes if bytes >= 100 * MIB => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    });
    let used = cluster.used_bytes();
    let refused = cluster.run(&["volume", "delete", "vm1", "--yes"]);
    assert!(refused.code == INVALID && refused.stderr.contains("--with-snapshots"), "{refused:?}");
    cluster.ok(&["snapshot", "delete", "vm1@old", "--yes"]);
    eventually("its room is free", || match cluster.used_bytes() {
        now if now + 150 * MIB <= used => Ok(()),
        now => Err(format!("{now} of {used} bytes are used")),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flattened_clone_outlives_its_parent() {
    let cluster = Cluster::started();
    cluster.create_volume("golden", "64MiB");
    let mut guest = cluster.guest("golden").await;
    guest.write(0, &vec![7; 16 << 20], 0).await.expect("a write");
    cluster.ok(&["snapshot", "create", "golden", "--name", "v1"]);
    cluster.ok(&["volume", "clone", "golden@v1", "vm1"]);
    drop(guest);
    let refused = cluster.run(&["volume", "delete", "golden", "--yes", "--with-snapshots", "--now"]);
    assert!(refused.code == INVALID && refused.stderr.contains("xsan volume flatten vm1"), "{refused:?}");
    // Nobody serves it: it is taken over for that.
    cluster.ok(&["volume", "flatten", "vm1"]);
    eventually("nothing of its parent is left", || {
        let outcome = cluster.run(&["volume", "delete", "golden", "--yes", "--with-snapshots", "--now"]);
        if outcome.code == 0 { Ok(()) } else { Err(outcome.stderr) }
    });
    assert!(holds(&mut cluster.guest("vm1").await, 7, 16 * MIB).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_of_different_hosts_are_snapshotted_at_one_instant() {
    let hosts = Hosts::started(3);
    for name in ["data", "log"] {
        hosts.ok(1, &["volume", "create", name, "--size", "64MiB"]);
    }
    let (mut log, mut data) =
        (hosts.connect(1, "log").await.expect("let in"), hosts.connect(2, "data").await.expect("let in"));
    let writing = tokio::spawn(async move {
        // As a database does it: first the log, then the data.
        for stamp in 1_u32.. {
            let bytes = stamp.to_le_bytes().repeat(1024);
            if log.write(0, &bytes, 0).await.is_err() || data.write(0, &bytes, 0).await.is_err() {
                return;
            }
        }
    });
    for round in 0..5 {
        let name = format!("s{round}");
        hosts.ok(3, &["snapshot", "create", "log", "--with", "data", "--name", &name]);
        let mut stamps = Vec::new();
        for volume in ["log", "data"] {
            let mut guest = hosts.connect(3, &format!("{volume}@{name}")).await.expect("let in");
            let bytes = guest.read(0, 4096).await.expect("a read");
            stamps.push(u32::from_le_bytes(bytes[..4].try_into().expect("four bytes")));
        }
        assert!(stamps[1] <= stamps[0] && stamps[0] <= stamps[1] + 1, "log and data are at {stamps:?}");
        assert!(stamps[0] > round, "the guest goes on: {stamps:?}");
    }
    writing.abort();
}

#[test]
fn a_snapshot_of_a_file_system_in_use_mounts_and_is_clean() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "busy", "--size", "512MiB"]);
    let (socket, dir) = (hosts.dir(1).join("nbd.sock"), hosts.dir(1).with_file_name("guests"));
    let guest = match FileSystem::make(Kind::Ext4, "busy", &socket, &dir, Random::of_test()) {
        Ok(guest) => guest,
        Err(reason) => {
            xsan_tests::tools::skipped(&format!(
                "file systems of guests cannot be mounted here (root, FUSE, loop devices): {reason}"
            ));
            return;
        }
    };
    let writing = guest.keep_writing(&socket);
    for round in 1..=3_u64 {
        eventually("files are synced", || match writing.synced() {
            synced if synced >= 20 * round => Ok(()),
            synced => Err(synced.to_string()),
        });
        let name = format!("copy{round}");
        let mut copy = writing.guest_of_copy(&name);
        hosts.ok(2, &["snapshot", "create", "busy", "--name", &name]);
        hosts.ok(2, &["volume", "clone", &format!("busy@{name}"), &name]);
        let files = copy.check(&hosts.dir(2).join("nbd.sock"));
        println!("round {round}: {files} files are as they must be");
    }
    hosts.signal(1, "KILL");
    let _ = writing.end();
}

#[test]
fn a_schedule_makes_snapshots_and_lets_old_ones_go() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let short = cluster.run(&["snapshot", "schedule", "vm1", "--every", "5s"]);
    assert_eq!(short.code, INVALID, "{short:?}");
    cluster.ok(&["snapshot", "schedule", "vm1", "--every", "1m", "--keep", "2"]);
    // It begins when somebody serves the volume.
    assert_eq!(cluster.ok(&["snapshot", "list", "vm1"]).as_array().map(Vec::len), Some(0));
    cluster.ok(&["volume", "attach", "vm1"]);
    eventually("the first one is made", || {
        let listed = cluster.ok(&["snapshot", "list", "vm1"]);
        if listed[0]["is_scheduled"] == true { Ok(()) } else { Err(listed.to_string()) }
    });
    let change = |options: &str| {
        let changed = cluster.run(&format!("snapshot schedule vm1 {options}").split(' ').collect::<Vec<_>>());
        assert_eq!(changed.code, 0, "{changed:?}");
        changed.stderr
    };
    assert!(!change("--daily 7 --time-zone Europe/Berlin").contains("warning"));
    assert!(!change("--every 2m").contains("warning"));
    let volume = cluster.ok(&["volume", "stat", "vm1"]);
    assert_eq!(volume["schedule"], serde_json::json!({ "every_seconds": 120, "keep": 2, "daily": 7, "weekly": 0 }));
    assert_eq!(volume["schedule_time_zone"], "Europe/Berlin");
    let warning = change("--daily 1");
    assert!(
        warning.contains("1 daily instead of 7") && warning.contains("--every 2min --keep 2 --daily 7"),
        "{warning}"
    );
    assert_eq!(cluster.run(&["snapshot", "schedule", "vm1", "--time-zone", "Berlin"]).code, INVALID);
    cluster.ok(&["snapshot", "schedule", "vm1", "--none"]);
}

/// The metadata still names the host that served it, and that one is up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_whose_host_has_forgotten_it_in_a_crash_is_changed_from_any_other_one() {
    let mut hosts = Hosts::started(3);
    for volume in ["vm1", "vm2"] {
        hosts.ok(1, &["volume", "create", volume, "--size", "64MiB"]);
        hosts.ok(1, &["volume", "attach", volume]);
    }
    hosts.kill(1);
    hosts.restart(1);
    hosts.ok(2, &["snapshot", "create", "vm1"]);
    hosts.ok(3, &["volume", "resize", "vm2", "--size", "96MiB"]);
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flattening_is_a_job_that_says_when_it_waits_for_snapshots() {
    let cluster = Cluster::started();
    cluster.create_volume("golden", "64MiB");
    cluster.guest("golden").await.write(0, &vec![7; 4 << 20], 0).await.expect("a write");
    cluster.ok(&["snapshot", "create", "golden", "--name", "v1"]);
    cluster.ok(&["volume", "clone", "golden@v1", "vm1"]);
    cluster.ok(&["snapshot", "create", "vm1", "--name", "old"]);
    cluster.ok(&["volume", "flatten", "vm1"]);
    let job = || cluster.ok(&["job", "list"]).as_array()?.iter().find(|job| job["job"] == "flatten").cloned();
    eventually("all is copied", || match job() {
        Some(job) if job["state"] == "waits" && job["done_bytes"] == 4 << 20 => Ok(()),
        job => Err(format!("{job:?}")),
    });
    cluster.ok(&["snapshot", "delete", "vm1@old", "--yes"]);
    eventually("the job is over", || job().map_or(Ok(()), |job| Err(job.to_string())));
}

#[test]
fn concurrent_snapshots_without_names_each_get_their_own() {
    let cluster = xsan_tests::Cluster::started();
    cluster.create_volume("vm1", "8MiB");
    let create = || (0..3).for_each(|_| drop(cluster.ok(&["snapshot", "create", "vm1"])));
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(create))));
    assert_eq!(cluster.ok(&["snapshot", "list", "vm1"]).as_array().map(Vec::len), Some(12));
}
