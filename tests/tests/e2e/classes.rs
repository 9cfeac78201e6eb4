//! Pools on one class of disks, with their journals on another (docs/design/placement.md#device-classes).

use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use xsan_tests::load::{read_all_back, write_some};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Ledger, Random, eventually};

fn ok(hosts: &Hosts, command: &str) -> Value {
    hosts.ok(1, &command.split(' ').collect::<Vec<_>>())
}

fn refusal(hosts: &Hosts, command: &str) -> String {
    let outcome = hosts.run(1, &command.split(' ').collect::<Vec<_>>());
    assert_ne!(outcome.code, 0, "{outcome:?}");
    outcome.stdout + &outcome.stderr
}

fn entry(hosts: &Hosts, list: &str, name: &str) -> Value {
    let status = hosts.status(1);
    status[list].as_array().and_then(|all| all.iter().find(|it| it["name"] == name)).cloned().unwrap_or_default()
}

fn wait_until_used(hosts: &Hosts, class: &str, mib: impl std::ops::RangeBounds<u64>) {
    eventually("the data is on its class", || match entry(hosts, "classes", class) {
        class if class["used"].as_u64().is_some_and(|used| mib.contains(&(used >> 20))) => Ok(()),
        _ => Err(hosts.status(1).to_string()),
    });
}

/// Three nodes with a disk of each class. Files are detected as SSDs.
fn mixed() -> Hosts {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    for node in 1..=3 {
        let disk = hosts.dir(node).join("hdd.img");
        std::fs::File::create(&disk).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
        hosts.ok(node, &["device", "add", &disk.to_string_lossy(), "--class", "hdd"]);
    }
    hosts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_is_restricted_after_its_plan_and_a_volume_moves_between_classes() {
    let (mut hosts, mut random) = (mixed(), Random::of_test());
    let ledger = Arc::new(Mutex::new(Ledger::new(32 << 20)));
    let empty_mib = entry(&hosts, "classes", "hdd")["used"].as_u64().expect("all are online") >> 20;
    ok(&hosts, "volume create vm1 --size 33MiB");
    write_some(hosts.dir(2), "vm1", &ledger, &mut random, 2, 24 << 20).await;
    assert!(hosts.run(1, &["health"]).stdout.contains("POOL_MIXED_CLASSES"));

    let refused = hosts.run(1, &["pool", "create", "fast", "--replicas", "2", "--class", "nvme"]);
    assert!(refused.error_code() == "does_not_fit" && refused.stderr.contains("nvme"), "{refused:?}");
    assert!(refusal(&hosts, "pool set default --class hdd --journal-class ssd").contains("--yes"));
    assert_eq!(hosts.status(1)["pools"].as_array().map(Vec::len), Some(1), "nothing has changed");
    ok(&hosts, "pool set default --class hdd --journal-class ssd --yes");
    assert_eq!(entry(&hosts, "classes", "ssd")["pools"], json!(["default.index"]));
    write_some(hosts.dir(2), "vm1", &ledger, &mut random, 2, 2 << 20).await;
    ok(&hosts, "volume attach vm1");
    hosts.wait_until_whole(1);
    wait_until_used(&hosts, "hdd", empty_mib + 16..);
    assert!(!hosts.run(1, &["health"]).stdout.contains("POOL_MIXED_CLASSES"));

    hosts.kill(3);
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 2 << 20).await;
    hosts.restart(3);
    hosts.wait_until_whole(1);
    ok(&hosts, "policy create fast --class ssd --replicas 2");
    ok(&hosts, "volume set vm1 --policy fast");
    wait_until_used(&hosts, "hdd", ..empty_mib + 8);
    eventually("the pool is empty", || match hosts.run(1, &["pool", "delete", "default"]) {
        deleted if deleted.code == 0 => Ok(()),
        refused => Err(format!("{refused:?}")),
    });
    assert_eq!(entry(&hosts, "pools", "default.index"), Value::Null);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "after the move").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_while_the_journal_class_is_full() {
    let hosts = mixed();
    ok(&hosts, "pool create bulk --ec 2+1 --class hdd --journal-class ssd");
    ok(&hosts, "pool create fast --replicas 3 --class ssd");
    ok(&hosts, "volume create vm1 --size 33MiB --pool bulk");
    ok(&hosts, "volume create filler --size 1GiB --pool fast");
    let (ledger, mut random) = (Arc::new(Mutex::new(Ledger::new(32 << 20))), Random::of_test());
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 1 << 20).await;
    let (mut filler, data, mut offset) = (hosts.connect(2, "filler").await.expect("it is served"), vec![1; 1 << 20], 0);
    while filler.write(offset, &data, 0).await.is_ok() {
        offset += 1 << 20;
    }
    assert!(offset < 256 << 20, "a pool cannot use another class");

    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 64 << 20).await;
    let is_misplaced = || hosts.run(1, &["health"]).stdout.contains("JOURNAL_MISPLACED");
    // New data leaves the headroom free. Only overwrites fill the disks, until they are cleaned.
    for round in 0.. {
        if is_misplaced() {
            break;
        }
        assert!(round < 200, "the journal stays on full disks");
        for _ in 0..4 {
            filler.write(random.below(offset >> 20) << 20, &data, 0).await.expect("an overwrite");
        }
        write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 1 << 20).await;
    }
    drop(filler);
    ok(&hosts, "volume delete filler --yes --now --force");
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 1 << 20).await;
    eventually("the journal returns", || if is_misplaced() { Err("it is misplaced".into()) } else { Ok(()) });
    let mut guest = hosts.connect(3, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "after the journal has returned").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_while_one_host_of_a_class_is_online() {
    let mut hosts = Hosts::with_devices_of(3, "512MiB");
    let node = ok(&hosts, "node show n3");
    ok(&hosts, &format!("device set-class hdd {}", node["devices"][0]["id"].as_str().expect("an id")));
    ok(&hosts, "pool create fast --replicas 2 --class ssd");
    ok(&hosts, "volume create vm1 --size 65MiB --pool fast");
    hosts.kill(2);
    // More than the journal holds, so segments have to be sealed.
    let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut Random::of_test(), 2, 96 << 20).await;
    let mut guest = hosts.connect(3, "vm1").await.expect("the volume is handed over");
    read_all_back(&mut guest, &ledger, "with one host of the class").await;
}

#[test]
fn a_new_cluster_knows_its_classes_before_its_first_pool() {
    let hosts = match Hosts::in_network_without_pool(2, 0) {
        Ok(hosts) => hosts,
        Err(reason) => return skipped(&format!("no network namespaces here: {reason}")),
    };
    eventually("both devices have a class", || match ok(&hosts, "device list") {
        devices if devices[0]["class"] == "ssd" && devices[1]["class"] == "ssd" => Ok(()),
        devices => Err(devices.to_string()),
    });
    ok(&hosts, "pool schemes --class ssd");
    assert!(refusal(&hosts, "pool schemes --class hdd").contains("no device has the class hdd"));
}
