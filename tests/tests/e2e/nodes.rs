//! Lost nodes: two cost nothing, three make I/O wait, none of it costs data.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_tests::cluster::connect;
use xsan_tests::ledger::content;
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::{Cluster, Ledger, Random, eventually, within};

const VOLUME_BYTES: u64 = 64 << 20;

fn ledger() -> Shared {
    Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)))
}

fn stop(cluster: &Cluster, nodes: &[&str]) {
    for (index, node) in nodes.iter().enumerate() {
        // Both ways to go, in turns.
        let how: &[&str] = if index % 2 == 0 { &["--crash"] } else { &[] };
        cluster.ok(&[&["node", "stop", node], how].concat());
    }
}

fn start(cluster: &Cluster, nodes: &[&str]) {
    for node in nodes {
        cluster.ok(&["node", "start", node]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_lost_nodes_cost_nothing() {
    let mut random = Random::of_test();
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    // In an empty pool nobody waits for what it does not survive.
    cluster.ok(&["pool", "create", "--replicas", "1"]);
    let ledger = ledger();
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 64 << 20).await;

    cluster.wait_until_whole();
    // What is told beforehand is what happens here, and in `three_lost_nodes_make_io_wait_and_resume`.
    let outlook = cluster.ok(&["what-if", "--lose", "n2,n5"]);
    assert_eq!(outlook["survives"], true, "{outlook}");
    let three = cluster.run(&["what-if", "--lose", "n1,n2,n3"]);
    assert_eq!((three.code, &three.json()["survives"]), (3, &false.into()), "{}", three.stdout);
    assert!(three.stdout.contains("pool default: some data would be missing up to 3 shards"), "{}", three.stdout);
    assert!(three.json()["no_rebuild"].as_str().is_some_and(|why| why.contains("does not fit")), "{}", three.stdout);

    stop(&cluster, &["n2", "n5"]);
    let status = cluster.status();
    assert_eq!(status["health"], "degraded", "{}", status["reasons"]);
    assert!(status["reasons"].as_array().is_some_and(|reasons| !reasons.is_empty()));
    // Nothing was written since: all the same it is not whole.
    eventually("the volume is said to lack them", || {
        let volume = cluster.ok(&["volume", "stat", "vm1"]);
        let is_informed = volume["redundancy"] == "lacking" && volume["lacks"] == serde_json::json!(["n2", "n5"]);
        if is_informed { Ok(()) } else { Err(volume.to_string()) }
    });
    let mut guest = cluster.guest("vm1").await;
    read_all_back(&mut guest, &ledger, "without n2 and n5").await;
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 64 << 20).await;
    guest.flush().await.expect("a flush without n2 and n5");
    read_all_back(&mut guest, &ledger, "written without n2 and n5").await;

    start(&cluster, &["n2", "n5"]);
    cluster.wait_until_whole();
    // Every position is there again, so any other two may go.
    stop(&cluster, &["n1", "n4"]);
    read_all_back(&mut guest, &ledger, "without n1 and n4").await;
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 16 << 20).await;
    start(&cluster, &["n1", "n4"]);
    cluster.wait_until_whole();
    stop(&cluster, &["n6", "n3"]);
    read_all_back(&mut guest, &ledger, "without n6 and n3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_in_one_process_starts_without_a_device_that_is_gone() {
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let ledger = ledger();
    write_some(cluster.dir(), "vm1", &ledger, &mut Random::of_test(), 1, 16 << 20).await;
    cluster.stop();
    std::fs::remove_file(cluster.device(3)).expect("lost");
    cluster.start();
    assert_eq!(cluster.ok(&["node", "show", "n3"])["state"], "down");
    read_all_back(&mut cluster.guest("vm1").await, &ledger, "without the device of n3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_daemon_answers_while_all_nodes_are_stopped_and_they_stay_stopped_after_a_kill() {
    let mut cluster = Cluster::new(&["--nodes", "2", "--device-size", "256MiB"]);
    cluster.start();
    cluster.create_volume("vm1", "16MiB");
    let (mut guest, bytes) = (cluster.guest("vm1").await, vec![7; 64 << 10]);
    guest.write(0, &bytes, 0).await.expect("a write");
    guest.flush().await.expect("a flush");

    stop(&cluster, &["n1", "n2"]);
    let status = cluster.status();
    let states: Vec<_> = status["nodes"].as_array().expect("nodes").iter().map(|node| &node["state"]).collect();
    assert_eq!(states, ["down", "down"]);
    assert_eq!(status["volumes"][0]["clients"], 1, "{status}");
    start(&cluster, &["n1", "n2"]);
    assert_eq!(within("the connection survives", guest.read(0, 64 << 10)).await.expect("a read"), bytes);
    drop(guest);

    stop(&cluster, &["n1", "n2"]);
    cluster.kill();
    cluster.spawn();
    eventually("n1 is still stopped, and starts", || match cluster.run(&["node", "start", "n1"]) {
        started if started.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
    start(&cluster, &["n2"]);
    assert_eq!(cluster.guest("vm1").await.read(0, 64 << 10).await.expect("a read"), bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_lost_nodes_make_io_wait_and_resume() {
    let mut random = Random::of_test();
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let ledger = ledger();
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 64 << 20).await;
    let mut writer = cluster.guest("vm1").await;
    let mut reader = cluster.guest("vm1").await;
    writer.flush().await.expect("a flush");

    stop(&cluster, &["n1", "n2", "n3"]);
    // Most rows of a 4+2 code miss three of six positions, and three of four journal members may be among the lost.
    let writing = {
        let ledger = Arc::clone(&ledger);
        tokio::spawn(async move {
            let ticket = ledger.lock().expect("ledger").begin(0, 16 << 20, false);
            let bytes = content(0, 16 << 20, ticket.stamp);
            let result = match writer.write(0, &bytes, 0).await {
                Ok(()) => writer.flush().await,
                Err(error) => Err(error),
            };
            if result.is_ok() {
                ledger.lock().expect("ledger").acknowledge(ticket);
            }
            result
        })
    };
    let reading = tokio::spawn(async move { reader.read(32 << 20, 16 << 20).await });

    eventually("status says why I/O waits", || {
        let status = cluster.run(&["status"]);
        let is_reported = status.has_problem("VOLUME_WAITS", "vm1", &[]) && status.json()["health"] == "stalled";
        if is_reported { Ok(()) } else { Err(format!("{status:?}")) }
    });
    eventually("the owner reports that requests wait", || match cluster.status()["volumes"][0].take() {
        volume if volume["state"] == "waiting" => Ok(()),
        volume => Err(volume.to_string()),
    });
    assert!(!(reading.is_finished() && writing.is_finished()), "three lost of 4+2: neither read nor write waits");

    // n3 stopped last. A segment that was sealed between the stops has nothing on n1 and n2.
    start(&cluster, &["n3"]);
    let read = within("the read ends when a node returns", reading).await.expect("no panic");
    let bytes = read.unwrap_or_else(|error| panic!("a read that waits is no error: {error}"));
    ledger.lock().expect("ledger").check(32 << 20, &bytes).expect("right bytes");
    let written = within("the write ends when a node returns", writing).await.expect("no panic");
    written.unwrap_or_else(|error| panic!("a write that waits is no error: {error}"));
    let mut guest = cluster.guest("vm1").await;
    read_all_back(&mut guest, &ledger, "with n3 back").await;
    assert_eq!(cluster.status()["health"], "degraded");
    start(&cluster, &["n1", "n2"]);
    cluster.wait_until_whole();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_waits_for_nodes_keeps_no_other_one_and_no_shutdown_waiting() {
    let mut cluster = Cluster::started();
    ["coded", "unwanted"].iter().for_each(|volume| cluster.create_volume(volume, "16MiB"));
    cluster.ok(&["pool", "create", "mirror", "--replicas", "4"]);
    cluster.ok(&["volume", "create", "mirrored", "--size", "16MiB", "--pool", "mirror"]);
    let bytes = vec![7; 1 << 20];
    for volume in ["coded", "unwanted", "mirrored"] {
        let mut guest = cluster.guest(volume).await;
        guest.write(0, &bytes, 0).await.expect("a write");
        guest.flush().await.expect("a flush");
    }
    cluster.kill();
    cluster.start();
    // Too few to seal what was open with 4+2, enough for four replicas; nothing is attached yet.
    stop(&cluster, &["n1", "n2", "n3"]);
    let dir = cluster.dir();
    let waiting = tokio::spawn(async move { connect(&dir, "coded").await });
    eventually("the take-over of the coded volume has begun", || {
        cluster.log().contains("opening the volume is delayed").then_some(()).ok_or_else(|| cluster.log())
    });
    let mut guest = cluster.guest("mirrored").await;
    assert_eq!(guest.read(0, 1 << 20).await.expect("a read"), bytes);
    let lost = cluster.run(&["volume", "lost", "unwanted"]);
    assert!(lost.code == 7 && lost.stderr.contains("cannot be opened yet"), "{lost:?}");
    // Its takeover still runs, and would give up only after that of the coded volume.
    cluster.ok(&["volume", "delete", "unwanted", "--yes", "--now", "--force"]);
    assert!(!cluster.log().contains("opening the volume timed out"), "the deletion has waited for the takeover");
    assert!(!waiting.is_finished(), "the coded volume cannot be served: {:?}", waiting.await.map(|got| got.is_ok()));
    cluster.stop();
    assert!(within("who waited is told", waiting).await.expect("no panic").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_a_development_cluster_is_emptied_and_removed() {
    let mut random = Random::of_test();
    let mut cluster = Cluster::new(&["--nodes", "7"]);
    cluster.start();
    cluster.create_volume("vm1", "64MiB");
    let ledger = ledger();
    write_some(cluster.dir(), "vm1", &ledger, &mut random, 3, 64 << 20).await;
    cluster.ok(&["node", "drain", "n3"]);
    cluster.ok(&["node", "stop", "n3"]);
    cluster.ok(&["node", "remove", "n3", "--yes"]);
    cluster.wait_until_whole();
    let mut guest = cluster.guest("vm1").await;
    read_all_back(&mut guest, &ledger, "without n3").await;
    drop(guest);
    cluster.stop();
    cluster.start();
    assert_eq!(cluster.ok(&["node", "list"]).as_array().map(Vec::len), Some(6));
    read_all_back(&mut cluster.guest("vm1").await, &ledger, "after a restart").await;
}

mod soak {
    use super::*;

    /// Short check: `tools::fio_finds_what_it_wrote_while_nodes_come_and_go`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nodes_that_come_and_go_under_load_cost_nothing() {
        let mut random = Random::of_test();
        let cluster = Cluster::started();
        cluster.create_volume("vm1", "64MiB");
        let ledger = ledger();
        for round in 0..3 {
            let first = random.between(1, 6);
            let second = (first + random.below(5)) % 6 + 1;
            let nodes = [format!("n{first}"), format!("n{second}")];
            let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
            let writing = {
                let (dir, ledger, mut random) = (cluster.dir(), Arc::clone(&ledger), random.fork());
                tokio::spawn(async move { write_some(dir, "vm1", &ledger, &mut random, 4, 64 << 20).await })
            };
            stop(&cluster, &nodes);
            tokio::time::sleep(Duration::from_millis(random.below(300))).await;
            start(&cluster, &nodes);
            within("the load", writing).await.expect("the load");
            let mut guest = cluster.guest("vm1").await;
            read_all_back(&mut guest, &ledger, &format!("round {round}, {nodes:?} came and went")).await;
            cluster.wait_until_whole();
        }
    }
}
