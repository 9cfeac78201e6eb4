//! Data moves off nodes and devices while guests write, and nothing is less safe for it (P11, docs/design/placement.md#moves).

use std::sync::{Arc, Mutex};
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::{Hosts, Ledger, Random, eventually};

const VOLUME_BYTES: u64 = 64 << 20;

fn ledger() -> Shared {
    Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)))
}

/// What a node's devices hold.
fn shards_on(hosts: &Hosts, at: usize, node: usize) -> u64 {
    hosts.ok(at, &["node", "show", &format!("n{node}")])["shards"].as_u64().expect("a number")
}

async fn read_back(hosts: &Hosts, node: usize, ledger: &Shared, when: &str) {
    let mut guest = hosts.connect(node, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, ledger, when).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_can_be_unplugged_without_loss_of_redundancy() {
    let mut random = Random::of_test();
    // 4+2 over seven nodes: one can be spared, and with five voters two more may be lost.
    let mut hosts = Hosts::started(7);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = ledger();
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20).await;
    eventually("shards on n7", || if shards_on(&hosts, 1, 7) > 0 { Ok(()) } else { Err("none".into()) });

    let drained = std::thread::scope(|scope| {
        let drained = scope.spawn(|| hosts.run(2, &["node", "drain", "n7"]));
        let writes = write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20);
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(writes));
        drained.join().expect("the command ends")
    });
    assert_eq!(drained.code, 0, "{drained:?}");
    assert_eq!(hosts.state(1, 7), "draining");
    read_back(&hosts, 1, &ledger, "when n7 was drained").await;
    eventually("n7 holds nothing", || match hosts.ok(1, &["node", "show", "n7"]) {
        node if node["shards"] == 0 && node["members"] == 0 => Ok(()),
        node => Err(format!("{} shards, {} members", node["shards"], node["members"])),
    });
    hosts.wait_until_whole(1);
    let refused = hosts.run(1, &["node", "remove", "n7", "--yes"]);
    assert!(refused.code == 2 && refused.stderr.contains("up"), "{refused:?}");

    hosts.kill(7);
    eventually("n7 is down", || if hosts.state(1, 7) == "down" { Ok(()) } else { Err("not yet".into()) });
    hosts.ok(1, &["node", "remove", "n7", "--yes"]);
    hosts.wait_until_whole(1);
    // As many may be lost as before.
    hosts.kill(3);
    hosts.kill(4);
    read_back(&hosts, 1, &ledger, "without n7, and two more").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_is_replaced_under_load_and_a_new_one_gets_its_share() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(6);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = ledger();
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20).await;
    let alone = hosts.run(1, &["node", "drain", "n2"]);
    assert!(alone.code == 2 && alone.stderr.contains("add hosts"), "nothing is left to drain to: {alone:?}");

    let dir = hosts.dir(2);
    let blank = |name: &str| {
        let path = dir.join(name);
        std::fs::File::create(&path).and_then(|file| file.set_len(2 << 30)).expect("a blank file");
        path.to_string_lossy().into_owned()
    };
    let old = hosts.ok(2, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();
    let path = blank("second.img");
    let added = hosts.ok(2, &["device", "replace", &old[..12], &path]);
    let new = added["device"].as_str().expect("an id").to_owned();
    let listed = hosts.ok(1, &["device", "list"]);
    let ids: Vec<&str> = listed.as_array().expect("a list").iter().filter_map(|line| line["id"].as_str()).collect();
    assert!(ids.contains(&&*new) && !ids.contains(&&*old), "{listed}");
    let again = hosts.run(2, &["device", "add", &path]);
    assert!(again.code == 2 && again.stderr.contains("already"), "{again:?}");
    let used = hosts.run(2, &["device", "add", &dir.join("device.img").to_string_lossy()]);
    assert!(used.code == 5, "the old disk is not blank: {used:?}");
    read_back(&hosts, 1, &ledger, "with another device").await;

    // The new set of devices is that of the settings, too.
    hosts.kill(2);
    hosts.restart(2);
    hosts.wait_until_whole(1);
    let third = hosts.ok(2, &["device", "add", &blank("third.img")])["device"].as_str().expect("an id").to_owned();
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20).await;
    eventually("the new device has data", || {
        let listed = hosts.ok(2, &["device", "list"]);
        let used = listed.as_array().into_iter().flatten().find(|line| line["id"] == *third).map(|line| &line["used"]);
        if used.and_then(serde_json::Value::as_u64).unwrap_or(0) > 0 { Ok(()) } else { Err(listed.to_string()) }
    });
    hosts.wait_until_whole(1);
    // n1 serves; of the others only n2 is left.
    hosts.kill(3);
    hosts.kill(4);
    read_back(&hosts, 1, &ledger, "from the new devices").await;
}

/// Nodes with journal members, as one that is not among them sees it.
fn nodes_with_journals(hosts: &Hosts, at: usize) -> Vec<usize> {
    let listed = hosts.ok(at, &["node", "list"]);
    let nodes = listed.as_array().expect("a list").iter().filter(|node| node["members"] != 0);
    nodes.map(|node| node["name"].as_str().and_then(|name| name[1..].parse().ok()).expect("a name")).collect()
}

/// Seven hosts with a volume that nobody serves since its owner crashed, the nodes with its journal, and one without.
async fn with_orphan() -> (Hosts, Vec<usize>, usize) {
    let mut hosts = Hosts::started(7);
    hosts.ok(1, &["pool", "delete", "default"]);
    hosts.ok(1, &["pool", "create", "small", "--ec", "2+1"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut guest = hosts.connect(1, "vm1").await.expect("served");
    guest.write(0, &[7; 64 << 10], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    // A node that is slow to report shows no member, and a set that is being replaced has more.
    let mut members = Vec::new();
    eventually("two members, which survive one lost node", || {
        members = nodes_with_journals(&hosts, 1);
        if members.len() == 2 { Ok(()) } else { Err(format!("{members:?}")) }
    });
    hosts.kill(1);
    hosts.restart(1);
    hosts.wait_until_whole(1);
    let at = (1..=7).find(|node| !members.contains(node)).expect("seven nodes");
    (hosts, members, at)
}

async fn read_orphan(hosts: &Hosts, at: usize) {
    hosts.ok(at, &["volume", "attach", "vm1"]);
    let mut guest = hosts.connect(at, "vm1").await.expect("served");
    assert!(guest.read(0, 64 << 10).await.expect("a read").iter().all(|byte| *byte == 7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_with_the_journal_of_a_volume_that_nobody_serves_is_removed_without_haste() {
    let (hosts, members, at) = with_orphan().await;
    let device = hosts.ok(at, &["node", "show", &format!("n{}", members[0])])["device"].clone();
    let log = || std::fs::metadata(hosts.dir(at).join("meta/raft.log")).expect("the metadata's log").len();
    let before = log();
    hosts.ok(at, &["device", "remove", device.as_str().expect("an id")]);
    // Whoever waits does not fill the log with questions.
    assert!(log().saturating_sub(before) < 128 << 10, "{} bytes after {before}", log());
    read_orphan(&hosts, at).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_ends_though_the_owner_of_open_rows_has_crashed() {
    let mut hosts = Hosts::started(7);
    // Each has rows on six of the seven nodes.
    let volumes = ["vm1", "vm2", "vm3"];
    for name in volumes {
        hosts.ok(1, &["volume", "create", name, "--size", "64MiB"]);
        let mut guest = hosts.connect(1, name).await.expect("served");
        for piece in 0..3u8 {
            guest.write(u64::from(piece) << 20, &vec![piece + 1; 1 << 20], 0).await.expect("a large write");
        }
    }
    hosts.kill(1);
    hosts.restart(1);
    hosts.wait_until_whole(2);
    hosts.ok(2, &["node", "drain", "n7"]);
    for name in volumes {
        let mut guest = hosts.connect(2, name).await.expect("served");
        for piece in 0..3u8 {
            let read = guest.read(u64::from(piece) << 20, 1 << 20).await.expect("a read");
            assert!(read.iter().all(|byte| *byte == piece + 1), "{name}: piece {piece}");
        }
    }
}

mod soak {
    use super::*;

    /// Short check: `absence::a_host_that_dies_with_data_on_its_way_to_it_holds_up_nothing`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_a_dead_node_held_is_rebuilt_elsewhere_when_it_is_drained() {
        let mut random = Random::of_test();
        let mut hosts = Hosts::started(7);
        hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
        let ledger = ledger();
        write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20).await;
        hosts.kill(7);
        eventually("n7 is down", || if hosts.state(1, 7) == "down" { Ok(()) } else { Err("not yet".into()) });
        let refused = hosts.run(1, &["node", "remove", "n7", "--yes"]);
        assert!(refused.code == 2 && refused.stderr.contains("drain"), "it holds data: {refused:?}");
        // A move begins that counts on n7.
        let disk = hosts.dir(1).join("more.img");
        std::fs::File::create(&disk).and_then(|file| file.set_len(1 << 30)).expect("a disk");
        hosts.ok(1, &["device", "add", &disk.to_string_lossy()]);
        eventually("data moves to the new disk", || {
            let moves = hosts.status(1)["moves"].clone();
            if moves.as_array().is_some_and(|moves| !moves.is_empty()) { Ok(()) } else { Err(moves.to_string()) }
        });
        hosts.ok(1, &["node", "drain", "n7"]);
        hosts.ok(1, &["node", "remove", "n7", "--yes"]);
        hosts.wait_until_whole(1);
        hosts.kill(3);
        hosts.kill(4);
        read_back(&hosts, 1, &ledger, "without n7, and two more").await;
    }

    /// Short check: `a_device_with_the_journal_of_a_volume_that_nobody_serves_is_removed_without_haste`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_journal_of_a_volume_that_nobody_serves_outlives_the_removal_of_its_members() {
        let (mut hosts, members, at) = with_orphan().await;
        for node in members {
            let name = format!("n{node}");
            hosts.ok(at, &["node", "drain", &name]);
            hosts.kill(node);
            eventually("it is down", || if hosts.state(at, node) == "down" { Ok(()) } else { Err("not yet".into()) });
            hosts.ok(at, &["node", "remove", &name, "--yes"]);
        }
        read_orphan(&hosts, at).await;
    }
}
