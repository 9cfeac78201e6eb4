//! A cluster that was stopped in order starts in any order, with nothing suspect (docs/design/hosts.md#shutting-down-a-cluster).

use serde_json::json;
use xsan_tests::{Guest, Hosts, Random, within};

const MIB: u64 = 1 << 20;

/// Rows and a journal record, neither of them flushed.
async fn write(hosts: &Hosts, volume: &str, byte: u8) -> Guest {
    let mut guest = hosts.connect(3, volume).await.expect("served");
    guest.write(0, &vec![byte; MIB as usize], 0).await.expect("a write");
    guest.write(MIB, &[byte; 4096], 0).await.expect("a write");
    guest
}

/// Reboots all hosts, and reads the volume before its former host has started.
async fn start_without_n3(hosts: &mut Hosts, volume: &str, byte: u8) {
    (1..=3).for_each(|node| hosts.machine(node).lose_power());
    (1..=2).for_each(|node| hosts.restart(node));
    let mut guest = within("the volume opens", hosts.connect(1, volume)).await.expect("served");
    assert!(guest.read(0, MIB + 4096).await.expect("a read").iter().all(|read| *read == byte));
    let problems = hosts.status(1)["problems"].to_string();
    assert!(!problems.contains("VOLUME_SUSPECT"), "{problems}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_start_in_any_order_after_a_cluster_shutdown_and_after_sigterm_to_each() {
    let mut hosts = Hosts::on_machines(3, "none", &mut Random::of_test());
    for volume in ["vm1", "vm2"] {
        hosts.ok(1, &["volume", "create", volume, "--size", "16MiB"]);
    }
    let _guest = write(&hosts, "vm1", 1).await;
    let refused = hosts.run(1, &["cluster", "shutdown", "--yes"]);
    assert!(refused.code == 2 && refused.stderr.contains("vm1") && refused.stderr.contains("--force"), "{refused:?}");
    let nodes = ["n1", "n2", "n3"].map(|name| json!({"name": name, "result": "stopped"}));
    assert_eq!(
        hosts.ok(1, &["cluster", "shutdown", "--yes", "--force"]),
        json!({"is_complete": true, "is_in_maintenance": true, "nodes": nodes, "open_volumes": []})
    );
    (1..=3).for_each(|node| hosts.reap(node));
    start_without_n3(&mut hosts, "vm1", 1).await;
    assert_eq!(hosts.ok(1, &["node", "show", "n3"])["maintenance_seconds"], 3600);
    hosts.restart(3);
    hosts.wait_until_whole(1);

    // The last host has no quorum to hand its volume over.
    let _guest = write(&hosts, "vm2", 2).await;
    for node in 1..=3 {
        hosts.signal(node, "TERM");
        hosts.reap(node);
    }
    start_without_n3(&mut hosts, "vm2", 2).await;
}
