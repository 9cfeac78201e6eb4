//! A volume changes its pool while its guests go on (docs/design/index.md#changing-pools).

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use xsan_tests::load::{Writer, read_all_back, write_some};
use xsan_tests::{Cluster, Ledger, Random, eventually};

const VOLUME_BYTES: u64 = 64 << 20;

/// Waits until all of the volume is in this pool.
fn wait_until_moved(cluster: &Cluster, pool: &str) {
    eventually("all of the volume is in its pool", || {
        let volume = cluster.ok(&["volume", "stat", "vm1"]);
        let is_there = volume["pool"] == pool && volume["pool_move"].is_null();
        if is_there { Ok(()) } else { Err(format!("in {}: {}", volume["pool"], volume["pool_move"])) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_becomes_as_its_policy_says() {
    let mut random = Random::of_test();
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 2, 16 << 20).await;
    let made = cluster.ok(&["policy", "create", "safe", "--replicas", "3", "--ack", "persisted"]);
    assert_eq!((&made["pool"], &made["ack"]), (&"replica-3".into(), &"persisted".into()));
    cluster.ok(&["volume", "set", "vm1", "--policy", "safe"]);
    let is_compliant = || {
        let reported = cluster.run(&["compliance"]).json()[0].clone();
        if reported["state"] == "compliant" && reported["pool"] == "replica-3" {
            Ok(())
        } else {
            Err(reported.to_string())
        }
    };
    eventually("the volume is as its policy says", is_compliant);
    assert_eq!(cluster.ok(&["volume", "stat", "vm1"])["ack"], "persisted");
    for refused in [["--pool", "default"], ["--ack", "replicated"]] {
        let refused = cluster.run(&[&["volume", "set", "vm1"][..], &refused].concat());
        assert!(refused.code == 2 && refused.stderr.contains("safe"), "{refused:?}");
    }
    assert_eq!(cluster.run(&["pool", "delete", "replica-3"]).code, 2, "it has a volume");
    cluster.ok(&["policy", "set", "safe", "--pool", "default", "--ack", "none"]);
    wait_until_moved(&cluster, "default");
    let mut guest = cluster.guest("vm1").await;
    read_all_back(&mut guest, &ledger, "back again").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_nobody_uses_moves_as_well() {
    let mut random = Random::of_test();
    let cluster = Cluster::started();
    cluster.ok(&["pool", "create", "copies", "--replicas", "3"]);
    cluster.create_volume("vm1", "64MiB");
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 32 << 20).await;
    cluster.ok(&["snapshot", "create", "vm1", "--name", "before"]);
    cluster.ok(&["volume", "set", "vm1", "--pool", "copies"]);
    eventually("only the snapshot needs the old pool", || {
        let reported = cluster.ok(&["volume", "stat", "vm1"])["pool_move"].clone();
        if reported["waits_for"].is_null() { Err(reported.to_string()) } else { Ok(()) }
    });
    let refused = cluster.run(&["pool", "delete", "default"]);
    assert!(refused.code != 0 && refused.stderr.contains("vm1"), "{refused:?}");
    cluster.ok(&["snapshot", "delete", "vm1@before", "--yes"]);
    wait_until_moved(&cluster, "copies");
    let mut guest = cluster.guest("vm1").await;
    read_all_back(&mut guest, &ledger, "in its new pool").await;
}

mod soak {
    use super::*;

    /// Short check: the simulator's `volumes_change_their_pool_whatever_happens`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_volume_goes_from_copies_to_erasure_coding_and_back_under_load_and_loses_nothing() {
        let mut random = Random::of_test();
        let mut cluster = Cluster::started();
        cluster.ok(&["pool", "create", "copies", "--replicas", "3"]);
        cluster.ok(&["volume", "create", "vm1", "--size", "64MiB", "--pool", "copies"]);
        let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
        write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 96 << 20).await;
        for (round, pool) in ["default", "copies", "default"].into_iter().enumerate() {
            let budget = Arc::new(AtomicU64::new(64 << 20));
            let writer = Writer {
                dir: cluster.dir(),
                volume: "vm1".to_owned(),
                ledger: Arc::clone(&ledger),
                random: random.fork(),
                budget,
            };
            let load = tokio::spawn(writer.run());
            cluster.ok(&["volume", "set", "vm1", "--pool", pool, "--allow-less-redundancy"]);
            if round == 1 {
                tokio::time::sleep(std::time::Duration::from_millis(random.between(50, 2000))).await;
                cluster.kill();
                let _ = xsan_tests::within("the writer ends with its process", load).await;
                cluster.start();
            } else {
                let (_, result) = xsan_tests::within("the writer", load).await.expect("no panic");
                result.expect("no request fails");
            }
            let mut guest = cluster.guest("vm1").await;
            read_all_back(&mut guest, &ledger, &format!("on the way to {pool}")).await;
            wait_until_moved(&cluster, pool);
            read_all_back(&mut guest, &ledger, &format!("in {pool}")).await;
        }
        // Nothing is left: the pool can go.
        cluster.ok(&["pool", "delete", "copies"]);
        let mut guest = cluster.guest("vm1").await;
        read_all_back(&mut guest, &ledger, "without its old pool").await;
        cluster.wait_until_whole();
    }
}

#[test]
fn no_pool_or_policy_weakens_a_volume_without_consent() {
    let cluster = Cluster::started();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    for line in [
        "pool create fewer --replicas 2",
        "policy create weak --pool fewer",
        "policy create strong --pool default",
        "volume create vm1 --size 8MiB",
        "volume create vm2 --size 8MiB --policy strong",
        "volume create vm3 --size 8MiB",
    ] {
        assert_eq!(run(line).code, 0, "{line}");
    }
    assert_eq!(run("option set policy strong pool=fewer").code, 2);
    for line in ["volume set vm3 --pool fewer", "volume set vm1 --policy weak", "policy set strong --pool fewer"] {
        let (refused, consenting) = (run(line), format!("{line} --allow-less-redundancy"));
        assert!(refused.code == 2 && format!("{refused:?}").contains(&consenting), "{refused:?}");
        assert_eq!(run(&consenting).code, 0, "{consenting}");
    }
}
