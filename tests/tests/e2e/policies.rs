//! Volumes are held to their policies, and others do not notice.

use std::time::{Duration, Instant};
use xsan_tests::cluster::Guest;
use xsan_tests::{Cluster, Hosts, eventually, within};

const SLOW_IOPS: u64 = 20;

/// So many writes, one at a time.
async fn write(guest: &mut Guest, count: u64) -> Duration {
    let began = Instant::now();
    for block in 0..count {
        guest.write(block * 4096, &[7; 4096], 0).await.expect("a write");
    }
    began.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_clients_of_a_volume_together_do_no_more_than_its_policy_allows() {
    let mut cluster = Cluster::started();
    let limit = SLOW_IOPS.to_string();
    cluster.ok(&["policy", "create", "slow", "--max-iops", &limit]);
    let made = cluster.ok(&["volume", "create", "vm1", "--size", "1GiB", "--policy", "slow"]);
    assert_eq!(made["policy"], "slow");
    cluster.create_volume("vm2", "1GiB");

    let (mut first, mut second) = (cluster.guest("vm1").await, cluster.guest("vm1").await);
    let began = Instant::now();
    tokio::join!(write(&mut first, SLOW_IOPS), write(&mut second, SLOW_IOPS));
    // The first one is due at once, and a burst of 20 ms is allowed.
    assert!(began.elapsed() > Duration::from_millis(1900), "40 writes at 20 a second: {:?}", began.elapsed());

    // A policy outlives who serves its volumes, and reaches them through their pool as well.
    drop((first, second));
    cluster.kill();
    cluster.start();
    let mut guest = cluster.guest("vm1").await;
    assert!(write(&mut guest, 10).await > Duration::from_millis(400));
    cluster.ok(&["pool", "set", "default", "--policy", "slow"]);
    let mut other = cluster.guest("vm2").await;
    assert!(write(&mut other, 10).await > Duration::from_millis(400));
    assert_eq!(cluster.run(&["policy", "delete", "slow"]).code, 2, "somebody has it");

    // What waits goes on when a limit is taken away: 200 seconds' worth of writes.
    cluster.ok(&["policy", "set", "slow", "--max-iops", "10"]);
    let busy = tokio::spawn(async move { write(&mut guest, 2_000).await });
    eventually("it is told that a volume is at its limit", || {
        let used = cluster.ok(&["top"]);
        let is_held = |volume: &serde_json::Value| volume["volume"] == "vm1" && volume["is_held"] == true;
        if used.as_array().expect("volumes").iter().any(is_held) { Ok(()) } else { Err(used.to_string()) }
    });
    cluster.ok(&["policy", "set", "slow", "--max-iops", "none"]);
    within("writes without a limit", busy).await.expect("no panic");
    cluster.ok(&["pool", "set", "default", "--no-policy"]);
    cluster.ok(&["volume", "set", "vm1", "--no-policy"]);
    cluster.ok(&["policy", "delete", "slow"]);
}

#[test]
fn no_more_is_reserved_than_the_cluster_was_measured_to_keep() {
    let cluster = Cluster::started();
    cluster.ok(&["policy", "create", "gold", "--min-iops", "10"]);
    let create = ["volume", "create", "vm1", "--size", "1GiB", "--policy", "gold"];
    let refused = cluster.run(&create);
    assert!(refused.code == 2 && refused.stderr.contains("xsan policy reservable --measure"), "{refused:?}");

    // The pool's policy neither limits the measurement, nor has it refused.
    cluster.ok(&["policy", "create", "slow", "--min-iops", "10", "--max-iops", "10"]);
    cluster.ok(&["pool", "set", "default", "--policy", "slow"]);
    let reservable = cluster.ok(&["policy", "reservable", "--measure"])["iops"].as_u64().expect("a number");
    assert!(reservable > 10, "{reservable}");
    let count = |kind| cluster.ok(&[kind, "list"]).as_array().expect("a list").len();
    assert_eq!((count("volume"), count("policy")), (0, 2), "nothing is left of the refusal and the measurement");

    cluster.ok(&create);
    assert_eq!(cluster.ok(&["policy", "reservable"])["reserved_iops"], 10);
    assert_eq!(cluster.run(&["policy", "set", "gold", "--min-iops", &(reservable + 1).to_string()]).code, 2);
    assert_eq!(cluster.run(&["policy", "set", "slow", "--min-iops", "11"]).code, 2, "more than its limit");

    // Less can be kept than before.
    let lowered = cluster.run(&["policy", "reservable", "5"]);
    assert!(lowered.code == 0 && lowered.stderr.contains("only 5 are reservable"), "{lowered:?}");
    assert!(cluster.run(&["health"]).stdout.contains("OVERBOOKED"));
}

/// Keeps so many writes under way.
async fn flood(mut guest: Guest, bytes: usize, depth: usize) {
    let data = vec![7; bytes];
    for sent in 1..=usize::MAX {
        guest.send(guest.write_request(0, &data, 0)).await.expect("sent");
        if sent >= depth {
            guest.wait_any().await.expect("an answer").1.succeeded().expect("a write");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn guests_of_other_hosts_yield_to_a_reservation_and_one_that_cannot_be_kept_is_told() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["pool", "set", "default", "--on-full", "wait"]);
    hosts.ok(1, &["policy", "reservable", "1000000"]);
    hosts.ok(1, &["policy", "create", "gold", "--min-iops", "1000000"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--policy", "gold"]);
    hosts.ok(1, &["volume", "create", "vm2", "--size", "1GiB"]);
    let other = tokio::spawn(flood(hosts.connect(2, "vm2").await.expect("served"), 4096, 4));
    let gave_way = || hosts.ok(2, &["volume", "stat", "vm2"])["latency_us"]["gave_way"].as_u64().expect("served");
    assert_eq!(gave_way(), 0);

    // It is owed 16 GiB a second.
    let reserved = tokio::spawn(flood(hosts.connect(1, "vm1").await.expect("served"), 1 << 20, 32));
    hosts.wait_for_problem(3, "RESERVATION_MISSED", &["vm1"]);
    assert!(gave_way() > 0);
    assert_eq!(hosts.run(3, &["compliance"]).json()[0]["state"], "not_compliant");

    hosts.ok(1, &["policy", "set", "gold", "--min-iops", "none", "--max-iops", "10"]);
    eventually("nobody gives way any more", || {
        let used = hosts.ok(3, &["top"]);
        let is_free = |volume: &serde_json::Value| volume["gives_way"] == false;
        let volumes = used.as_array().expect("volumes");
        if volumes.len() == 2 && volumes.iter().all(is_free) { Ok(()) } else { Err(used.to_string()) }
    });
    for guest in [other, reserved] {
        guest.abort();
        assert!(guest.await.is_err_and(|error| error.is_cancelled()), "no request has failed");
    }
}

#[test]
fn what_fits_only_when_it_is_compressed_is_imported_and_restored() {
    let mut cluster = Cluster::new(&["--device-size", "64MiB"]);
    cluster.start();
    let [image, place] = ["image", "backups"].map(|name| cluster.dir().with_file_name(name).display().to_string());
    std::fs::write(&image, "nothing to report\n".repeat(12 << 20)).expect("an image");
    std::fs::create_dir(&place).expect("a place for backups");
    cluster.ok(&["policy", "create", "small", "--compress"]);
    assert_eq!(cluster.ok(&["volume", "import", &image, "vm1", "--policy", "small"])["policy"], "small");
    cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    let restore = ["backup", "restore", "vm1", "vm2", "--from", &place];
    cluster.ok(&["policy", "create", "plain", "--no-compress"]);
    assert!(cluster.run(&[&restore[..], &["--policy", "plain"]].concat()).stderr.contains("--policy NAME"));
    assert_eq!(cluster.ok(&restore)["policy"], "small");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_has_data_compressed_and_all_of_it_is_read_after_a_crash_and_the_loss_of_two_nodes() {
    const MIB: u64 = 1 << 20;
    let text = |mib: u64| {
        let lines = (0..).flat_map(move |line| format!("line {line} of part {mib}: nothing to report\n").into_bytes());
        lines.take(MIB as usize).collect::<Vec<u8>>()
    };
    let mut cluster = Cluster::started();
    assert_eq!(cluster.ok(&["policy", "create", "small", "--compress"])["compress"], true);
    assert_eq!(cluster.ok(&["volume", "create", "vm1", "--size", "1GiB", "--policy", "small"])["compress"], true);
    let mut guest = cluster.guest("vm1").await;
    for mib in 0..40 {
        guest.write(mib * MIB, &text(mib), 0).await.expect("a write");
    }
    eventually("sealed segments are compressed", || {
        let reported = [cluster.ok(&["volume", "stat", "vm1"]), cluster.ok(&["pool", "stat", "default"])];
        if reported.iter().all(|of| of["saved_bytes"].as_u64() > Some(20 * MIB)) {
            Ok(())
        } else {
            Err(format!("{reported:?}"))
        }
    });
    assert!(cluster.ok(&["policy", "set", "small", "--no-compress"])["compress"].is_null());

    drop(guest);
    cluster.kill();
    cluster.start();
    let mut guest = cluster.guest("vm1").await;
    ["n2", "n5"].into_iter().for_each(|node| drop(cluster.ok(&["node", "stop", node])));
    for mib in 0..40 {
        assert!(guest.read(mib * MIB, MIB).await.expect("a read") == text(mib), "MiB {mib}");
    }
}
