//! Hosts that never return: volumes open after a power cut (docs/design/writes.md#power-cuts), and a host is given up without a spare
//! (docs/design/disks.md#giving-up).

use serde_json::Value;
use xsan_tests::{Guest, Hosts, Random, eventually, within};

const MIB: u64 = 1 << 20;

fn content(mib: u64) -> Vec<u8> {
    vec![(mib % 255) as u8 + 1; MIB as usize]
}

async fn write(guest: &mut Guest, mibs: std::ops::Range<u64>) {
    for mib in mibs {
        guest.write(mib * MIB, &content(mib), 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
}

/// How many of the first `mibs` cannot be read. No read may wait or be wrong.
async fn unreadable(guest: &mut Guest, mibs: u64) -> usize {
    let mut failed = 0;
    for mib in 0..mibs {
        match within("a read ends", guest.read(mib * MIB, MIB)).await {
            Ok(bytes) => assert!(bytes == content(mib), "MiB {mib} is wrong"),
            Err(_) => failed += 1,
        }
    }
    failed
}

fn problem<'a>(status: &'a Value, code: &str) -> Option<&'a Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["code"] == code)
}

fn status_when(hosts: &Hosts, what: &str, test: impl Fn(&Value) -> bool) -> Value {
    let mut status = Value::Null;
    eventually(what, || {
        status = serde_json::from_str(&hosts.run(1, &["status"]).stdout).unwrap_or_default();
        if test(&status) { Ok(()) } else { Err(format!("{} {}", status["problems"], status["jobs"])) }
    });
    status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_power_cut_a_volume_opens_without_a_dead_host_and_that_host_is_removed_without_a_spare() {
    let mut hosts = Hosts::on_machines(3, "none", &mut Random::of_test());
    let pool = hosts.status(1)["pools"][0]["name"].as_str().expect("a pool").to_owned();
    hosts.ok(1, &["option", "set", "pool", &pool, "boot-wait=1s"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    // The serving host has a journal member.
    let mut guest = hosts.connect(3, "vm1").await.expect("served");
    write(&mut guest, 0..4).await;
    guest.write(4 * MIB, &[9; 4096], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    hosts.kill_at_once();
    drop(guest);
    for node in 1..=2 {
        hosts.machine(node).lose_power();
        hosts.restart(node);
    }

    let mut reader = within("a reader connects", hosts.connect(1, "vm1#read-only")).await.expect("served");
    within("the volume opens", reader.read(0, 4096)).await.expect("a read");
    drop(reader);
    // This process was the guest on n3, which may have kept running.
    assert_eq!(
        hosts.ok(1, &["volume", "unfence", "vm1", "--force", "--yes"])["processes"].as_array().map(Vec::len),
        Some(1)
    );
    let mut guest = hosts.connect(1, "vm1").await.expect("served");
    assert_eq!(unreadable(&mut guest, 4).await, 0);
    assert!(guest.read(4 * MIB, 4096).await.expect("a read") == [9; 4096]);
    let advice = |status: &Value| Some(problem(status, "NODE_DOWN")?["advice"].as_str()?.to_owned());
    let status = status_when(&hosts, "n3 is down", |status| advice(status).is_some());
    assert!(problem(&status, "VOLUME_SUSPECT").is_some(), "one copy of the journal proves nothing: {status}");
    assert!(advice(&status).is_some_and(|text| text.contains("`xsan node remove n3 --accept-data-loss`")), "{status}");

    assert_eq!(hosts.run(1, &["node", "remove", "n3", "--yes"]).code, 2);
    hosts.ok(1, &["node", "remove", "n3", "--accept-data-loss"]);
    hosts.ok(1, &["volume", "clear-suspect", "vm1"]);
    write(&mut guest, 4..8).await;
    let status = status_when(&hosts, "the pool is too small", |status| problem(status, "POOL_UNDERSIZED").is_some());
    assert_eq!(status["health"], "degraded", "{status}");
    hosts.ok(1, &["pool", "create", "small", "--replicas", "2"]);
    hosts.ok(1, &["volume", "set", "vm1", "--pool", "small"]);
    eventually("the old pool is deleted", || match hosts.run(1, &["pool", "delete", &pool, "--yes"]) {
        deleted if deleted.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
    hosts.wait_until_whole(1);
    assert_eq!(unreadable(&mut guest, 8).await, 0);
}

mod soak {
    use super::*;

    /// Short check: the simulator's `two_failed_disks_can_be_given_up_while_they_are_attached`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_on_two_dead_hosts_is_unavailable_until_they_are_given_up_and_lost_afterwards() {
        const MIBS: u64 = 32;
        let mut hosts = Hosts::with_devices_of(5, "256MiB");
        hosts.ok(1, &["pool", "create", "narrow", "--ec", "2+1"]);
        let default = hosts.status(1)["pools"][0]["name"].as_str().expect("a pool").to_owned();
        hosts.ok(1, &["pool", "delete", &default, "--yes"]);
        hosts.ok(1, &["volume", "create", "vm1", "--size", "32MiB", "--pool", "narrow"]);
        let mut guest = hosts.connect(1, "vm1").await.expect("served");
        // Each snapshot seals a segment. Some of so many have shards on both n4 and n5.
        for mib in 0..MIBS {
            write(&mut guest, mib..mib + 1).await;
            hosts.ok(1, &["snapshot", "create", "vm1@s"]);
            hosts.ok(1, &["snapshot", "delete", "vm1@s", "--yes"]);
        }
        for node in [4, 5] {
            hosts.kill(node);
            status_when(&hosts, "it is down", |status| status["nodes"][node - 1]["state"] == "down");
        }
        for node in ["n4", "n5"] {
            hosts.ok(1, &["node", "drain", node, "--no-wait"]);
        }
        // The owner has tried every segment when it has repaired some, and the others stay.
        let mut holes = Vec::new();
        let status = status_when(&hosts, "the rebuild has begun", |status| status["moves"][0].is_object());
        assert!(problem(&status, "VOLUME_UNAVAILABLE").is_some(), "{status}");
        eventually("the repair stands still", || {
            let status: Value = serde_json::from_str(&hosts.run(1, &["status"]).stdout).unwrap_or_default();
            assert!(problem(&status, "VOLUME_LOST").is_none(), "offline data is not lost: {status}");
            let engine = &status["volumes"][0]["engine"];
            holes.extend(engine["segments_with_holes"].as_u64().filter(|_| engine["unchecked"] == false));
            match holes.last_chunk::<20>() {
                Some(last) if last.iter().all(|count| *count > 0 && *count == last[0]) => Ok(()),
                _ => Err(engine.to_string()),
            }
        });

        let refused = hosts.run(1, &["node", "remove", "n4", "--yes"]);
        assert_eq!((refused.code, refused.error_code().as_str()), (2, "would_lose_data"), "{refused:?}");
        assert!(refused.stderr.contains("vm1"), "{refused:?}");
        for node in ["n4", "n5"] {
            let removed = hosts.run(1, &["node", "remove", node, "--accept-data-loss"]);
            assert!(removed.code == 0 && removed.stderr.contains("lose data of volume vm1"), "{removed:?}");
        }
        assert!((1..MIBS as usize).contains(&unreadable(&mut guest, MIBS).await));
        status_when(&hosts, "the rebuild ends", |status| {
            problem(status, "VOLUME_LOST").is_some() && status["moves"][0].is_null()
        });
        write(&mut guest, 0..MIBS).await;
        hosts.wait_until_whole(1);
    }
}
