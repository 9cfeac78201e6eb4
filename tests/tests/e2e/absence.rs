//! Hosts that are offline for long: their data is rebuilt on the others without a command, and they are taken in again
//! (docs/design/disks.md#marking-out).

use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::{Cluster, Hosts, Ledger, Random, eventually};

fn node(hosts: &Hosts, name: &str) -> Value {
    hosts.ok(1, &["node", "show", name])
}

fn remove(hosts: &Hosts, name: &str) {
    eventually("it is removed once it is down", || match hosts.run(1, &["node", "remove", name, "--yes"]) {
        done if done.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_lost_host_held_is_rebuilt_by_itself_and_the_host_is_taken_in_again() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(7);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    hosts.ok(1, &["volume", "create", "idle", "--size", "65MiB"]);
    let ledgers = [(); 2].map(|()| Arc::new(Mutex::new(Ledger::new(64 << 20))));
    for (volume, ledger) in ["vm1", "idle"].iter().zip(&ledgers) {
        write_some(hosts.dir(1), volume, ledger, &mut random, 2, 48 << 20).await;
    }
    hosts.wait_until_whole(1);
    assert_eq!(hosts.ok(1, &["pool", "stat", "default"])["rebuild_after_seconds"], 600, "a host may start again");
    hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "5s"]);

    hosts.kill(7);
    eventually("what n7 held is on the others", || {
        let status = hosts.status(1);
        let is_alone = status["pools"][0]["worst_down"] == 1 && status["nodes"][6]["rebuild"]["state"] == "runs";
        assert!(!is_alone || status["pools"][0]["survives"] != 0, "one host of 4+2 is lost: {status}");
        match &status["nodes"][6]["rebuild"] {
            rebuild if *rebuild == json!({ "state": "done" }) => Ok(()),
            rebuild => Err(format!("{rebuild}; {}", status["reasons"])),
        }
    });
    // Two more may be lost, as if nothing had happened.
    hosts.kill(5);
    hosts.kill(6);
    for (volume, ledger) in ["vm1", "idle"].iter().zip(&ledgers) {
        let mut guest = hosts.connect(1, volume).await.expect("the volume is served");
        read_all_back(&mut guest, ledger, "without three hosts, of which one was replaced by the others").await;
    }
    let compliance = hosts.run(1, &["compliance"]);
    assert!([0, 1].iter().all(|at| compliance.json()[at]["state"] == "not_compliant"), "{}", compliance.stdout);
    assert_eq!(compliance.code, 3);
    eventually("it is told why these two are not rebuilt", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("more than one node is offline") => Ok(()),
        reported => Err(reported),
    });

    for lost in [5, 6, 7] {
        hosts.restart(lost);
    }
    eventually("n7 holds its share again", || match node(&hosts, "n7") {
        back if back["devices"][0]["state"] == "in" && back["shards"] != 0 && back["rebuild"] == Value::Null => Ok(()),
        back => Err(back.to_string()),
    });
    hosts.wait_until_whole(1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hosts_that_remain_share_the_rebuild_of_one_volume() {
    let mut hosts = Hosts::started(7);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "256MiB"]);
    let piece = |number: u64| vec![number as u8 + 1; 4 << 20];
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    for number in 0..64 {
        guest.write(number << 22, &piece(number), 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
    hosts.wait_until_whole(1);
    let computed = |hosts: &Hosts| {
        let of = |node| crate::metrics::series(&hosts.dir(node))["xsan_pool_holes_filled_total{pool=\"default\"}"];
        [1, 2, 3, 4, 5, 6].map(of)
    };
    let before = computed(&hosts);
    hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "1s"]);
    hosts.kill(7);
    eventually("what n7 held is on the others", || match &node(&hosts, "n7")["rebuild"] {
        rebuild if rebuild["state"] == "done" => Ok(()),
        rebuild => Err(rebuild.to_string()),
    });
    let after = computed(&hosts);
    assert!((1..6).filter(|at| after[*at] > before[*at]).count() >= 2, "shards computed: {before:?}, then {after:?}");
    hosts.kill(5);
    hosts.kill(6);
    for number in 0..64 {
        assert!(guest.read(number << 22, 4 << 20).await.expect("a read") == piece(number), "piece {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_dies_with_data_on_its_way_to_it_holds_up_nothing() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(8);
    hosts.ok(1, &["node", "drain", "n8"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "129MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(128 << 20)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 3, 96 << 20).await;
    hosts.wait_until_whole(1);
    // The empty n8 gets a shard of nearly every segment, so the move cannot finish between two checks.
    hosts.ok(1, &["job", "pause", "moves"]);
    hosts.ok(1, &["node", "drain", "n8", "--cancel"]);
    hosts.ok(1, &["node", "drain", "n7", "--no-wait"]);
    hosts.signal(8, "STOP");
    hosts.ok(1, &["job", "resume", "moves"]);
    eventually("data leaves n7", || {
        let moves = &hosts.status(1)["moves"];
        if moves.as_array().is_some_and(|moves| !moves.is_empty()) { Ok(()) } else { Err(moves.to_string()) }
    });
    hosts.kill(8);
    hosts.ok(1, &["node", "drain", "n8", "--no-wait"]);
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 1, 16 << 20).await;
    eventually("n7 and n8 hold nothing any more", || {
        let status = hosts.status(1);
        let moves = &status["moves"];
        if moves.as_array().is_some_and(Vec::is_empty) { Ok(()) } else { Err(moves.to_string()) }
    });
    hosts.kill(7);
    remove(&hosts, "n7");
    remove(&hosts, "n8");
    hosts.wait_until_whole(1);
    // As many may be lost as before.
    hosts.kill(5);
    hosts.kill(6);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "without four of eight hosts, of which two were given up").await;
}

#[test]
fn nobody_is_told_to_stop_a_host_that_the_cluster_cannot_do_without() {
    let mut hosts = Hosts::started(3);
    hosts.kill(2);
    eventually("the warning is given", || {
        let mut command = std::process::Command::new(xsan_tests::cluster::program());
        command.arg("--admin").arg(hosts.dir(1).join("admin.sock")).args(["node", "maintenance", "n3", "--for", "5m"]);
        let reported = xsan_tests::cluster::outcome(&mut command);
        let warning = "do not stop it yet: the metadata would lose quorum, with 1 of 3 voters left";
        if reported.stdout.contains(warning) { Ok(()) } else { Err(reported.stdout + &reported.stderr) }
    });
    // The example of its help reboots the host if this ends with 0.
    let reported = hosts.run(1, &["node", "maintenance", "n3", "--for", "5m"]);
    assert_eq!((reported.code, &reported.json()["survives"]), (3, &false.into()), "{}", reported.stdout);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_told_to_stop_a_host_whose_guests_would_wait() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let _guest = hosts.connect(2, "vm1").await.expect("n2 serves");
    let begin = || hosts.run(1, &["node", "maintenance", "n2", "--for", "5m"]);
    eventually("only its guests keep it", || match begin() {
        reported if reported.json()["survives"] == true => {
            assert!(reported.code == 3 && reported.stdout.contains("n2 still serves vm1 to guests"), "{reported:?}");
            Ok(())
        }
        reported => Err(reported.stdout + &reported.stderr),
    });
    hosts.ok(3, &["volume", "attach", "vm1"]);
    eventually("it may be stopped", || match begin() {
        reported if reported.code == 0 => Ok(()),
        reported => Err(reported.stdout + &reported.stderr),
    });
}

#[test]
fn a_host_in_maintenance_counts_as_away_when_the_next_one_is_to_go() {
    let hosts = Hosts::started(3);
    eventually("one may be stopped", || match hosts.run(1, &["node", "maintenance", "n2", "--for", "5m"]) {
        reported if reported.code == 0 => Ok(()),
        reported => Err(reported.stdout + &reported.stderr),
    });
    eventually("a second one may not", || match hosts.run(1, &["node", "maintenance", "n3", "--for", "5m"]) {
        reported if reported.code == 3 && reported.stdout.contains("node n2 is in maintenance") => Ok(()),
        reported => Err(reported.stdout + &reported.stderr),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_tell_of_a_stall_that_missing_disks_bring_about() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut Random::of_test(), 1, 16 << 20).await;
    hosts.wait_until_whole(1);
    let lose_disk = |hosts: &mut Hosts, node| {
        hosts.kill(node);
        std::fs::rename(hosts.dir(node).join("device.img"), hosts.dir(node).join("aside")).expect("put aside");
        hosts.restart(node);
    };
    // Nobody serves it: what is known of it stays as it is, "whole".
    hosts.signal(1, "TERM");
    hosts.reap(1);
    hosts.restart(1);
    hosts.wait_until_whole(1);
    lose_disk(&mut hosts, 2);
    eventually("n2 runs without its disk", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("DEVICE_MISSING") && !reported.contains("NODE_") => Ok(()),
        reported => Err(reported),
    });
    let outlook = hosts.run(1, &["what-if", "--lose", "n3"]);
    assert!(outlook.code == 3 && outlook.stdout.contains("up to 2 shards"), "{}", outlook.stdout);
    lose_disk(&mut hosts, 3);
    let without = "cannot reach a disk of n2, a disk of n3";
    eventually("health names the disks", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("POOL_STALLED") && reported.contains(without) && !reported.contains("NODE_") => {
            Ok(())
        }
        reported => Err(reported),
    });
    let status = hosts.run(1, &["status"]);
    assert_eq!(status.code, 3, "{}", status.stdout);
    assert_eq!(status.json()["pools"][0]["state"], "waits for a disk of n2, a disk of n3");
    assert_eq!(status.json()["volumes"][0]["redundancy"], "waiting");
    let explained = hosts.ok(1, &["explain", "vm1", "--for", "1s"]);
    assert!(explained["findings"][0].as_str().is_some_and(|first| first.contains(without)), "{explained}");
    assert!(hosts.run(1, &["health"]).stdout.contains("can cause permanent data loss"));
    let asked = hosts.run(1, &["device", "remove", node(&hosts, "n3")["device"].as_str().expect("an id")]);
    assert!(asked.code != 0 && asked.stderr.contains("may lose data of volume vm1"), "{asked:?}");

    // One is back where it was, the other one under another name.
    std::fs::rename(hosts.dir(2).join("aside"), hosts.dir(2).join("device.img")).expect("brought back");
    let aside = hosts.dir(3).join("aside").to_string_lossy().into_owned();

    assert_eq!(hosts.ok(3, &["device", "add", &aside])["device"], node(&hosts, "n3")["device"]);
    hosts.wait_until_whole(1);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "with both disks back").await;
}

#[test]
fn a_host_that_was_drained_is_not_missed() {
    let mut hosts = Hosts::started(5);
    hosts.ok(1, &["node", "drain", "n5"]);
    hosts.kill(5);
    hosts.wait_for_problem(1, "NODE_DOWN", &["xsan node remove n5"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_in_maintenance_is_waited_for_until_it_is_back() {
    let mut hosts = Hosts::started(5);
    hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "1s"]);
    let begins = |hosts: &Hosts| {
        eventually("it may be stopped", || match hosts.run(1, &["node", "maintenance", "n4", "--for", "30m"]) {
            reported if reported.code == 0 => Ok(()),
            reported => Err(reported.stdout + &reported.stderr),
        });
    };
    let ends = |hosts: &Hosts| {
        eventually("it is back", || match &node(hosts, "n4") {
            back if back["state"] == "up" && back["maintenance_seconds"] == Value::Null => Ok(()),
            back => Err(back.to_string()),
        });
    };
    begins(&hosts);
    hosts.kill(4);
    eventually("it is waited for", || match &node(&hosts, "n4")["rebuild"] {
        rebuild if rebuild["state"] == "waits" && rebuild["seconds"].as_u64() > Some(1000) => Ok(()),
        rebuild => Err(rebuild.to_string()),
    });
    hosts.restart(4);
    ends(&hosts);
    // So quick that nobody calls it down.
    begins(&hosts);
    hosts.kill(4);
    hosts.restart(4);
    ends(&hosts);
}

/// What becomes of a host.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// It dies, and is back before anybody gives it up.
    Returns,
    /// It dies, the others rebuild what it held, and then it is back.
    ReturnsLate,
    /// It loses everything, and another one takes its place.
    IsReplaced,
    /// It is emptied, and taken in again.
    IsDrained,
    /// It is emptied and removed, and a new one joins.
    Leaves,
}

const FATES: [Fate; 5] = [Fate::ReturnsLate, Fate::IsReplaced, Fate::IsDrained, Fate::Returns, Fate::Leaves];

/// Lets one host come and go; all others serve meanwhile.
fn meet(hosts: &mut Hosts, fate: Fate, at: usize) {
    let name = format!("n{at}");
    match fate {
        Fate::Returns => {
            hosts.kill(at);
            hosts.restart(at);
        }
        Fate::ReturnsLate => {
            hosts.kill(at);
            eventually("what it held is on the others", || match &node(hosts, &name) {
                reported if reported["rebuild"] == json!({ "state": "done" }) => Ok(()),
                reported => Err(format!("{reported}; {}", hosts.status(1)["reasons"])),
            });
            hosts.restart(at);
        }
        Fate::IsReplaced => {
            hosts.kill(at);
            hosts.wipe(at);
        }
        Fate::IsDrained => {
            hosts.ok(1, &["node", "drain", &name]);
            hosts.ok(1, &["node", "drain", &name, "--cancel"]);
        }
        Fate::Leaves => {
            hosts.ok(1, &["node", "drain", &name]);
            hosts.kill(at);
            remove(hosts, &name);
            hosts.join_anew(at);
        }
    }
}

/// Writes much at first, then a little now and then, until `stopped`.
async fn write_until(mut stopped: oneshot::Receiver<()>, dir: PathBuf, ledger: Shared, mut random: Random) {
    write_some(dir.clone(), "vm1", &ledger, &mut random, 3, 24 << 20).await;
    while tokio::time::timeout(Duration::from_secs(1), &mut stopped).await.is_err() {
        write_some(dir.clone(), "vm1", &ledger, &mut random, 1, 1 << 20).await;
    }
}

/// It comes back full of what the others have by now, and without space for the data that it gets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_disk_was_more_than_half_full_is_taken_in_again() {
    const PIECE: u64 = 1 << 20;
    let mut cluster = Cluster::new(&["--nodes", "7", "--device-size", "128MiB"]);
    cluster.start();
    cluster.ok(&["pool", "set", "default", "--rebuild-after", "1s"]);
    let pool = cluster.ok(&["pool", "stat", "default"]);
    let usable = pool["usable_bytes"].as_u64().expect("a size");
    cluster.create_volume("vm1", "1GiB");
    let mut guest = cluster.guest("vm1").await;
    for piece in 0..usable * 7 / 10 / PIECE {
        guest.write(piece * PIECE, &vec![piece as u8 | 1; PIECE as usize], 0).await.expect("there is room");
    }
    guest.flush().await.expect("a flush");
    cluster.wait_until_whole();

    let rebuild = || cluster.ok(&["node", "show", "n7"])["rebuild"].clone();
    cluster.ok(&["node", "stop", "n7"]);
    eventually("what n7 held is on the others", || match rebuild() {
        done if done == json!({ "state": "done" }) => Ok(()),
        other => Err(other.to_string()),
    });
    cluster.ok(&["node", "start", "n7"]);
    eventually("n7 has its share again", || {
        let (status, raw) = (cluster.status(), cluster.ok(&["pool", "stat", "default"])["raw_bytes"].clone());
        if raw == pool["raw_bytes"] && status["jobs"] == json!([]) { Ok(()) } else { Err(status["jobs"].to_string()) }
    });
    cluster.wait_until_whole();
    cluster.stop();
}

mod soak {
    use super::*;

    /// Short check: `a_node_that_was_marked_out_loses_its_vote_if_another_can_take_it` in `raft-meta`.
    #[test]
    fn the_vote_of_a_lost_host_goes_to_another_when_its_rebuild_begins() {
        let mut hosts = Hosts::started(7);
        hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
        hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "1s"]);
        let role = |hosts: &Hosts, number| node(hosts, &format!("n{number}"))["metadata"].clone();
        let voters = || (2..=7).filter(|number| role(&hosts, *number) != "learner").collect::<Vec<_>>();
        eventually("five vote", || if voters().len() == 4 { Ok(()) } else { Err(format!("{:?}", voters())) });
        let [first, second, third, _] = voters()[..] else { panic!("votes stay where they are") };
        hosts.kill(first);
        eventually("its vote has moved", || match role(&hosts, first) {
            reported if reported == "learner" => Ok(()),
            reported => Err(reported.to_string()),
        });
        // Agreed behind the end of the change.
        hosts.ok(1, &["volume", "rename", "vm1", "vm2"]);
        hosts.kill(second);
        hosts.kill(third);
        eventually("a majority answers", || match hosts.run(1, &["pool", "set", "default", "--rebuild-after", "9s"]) {
            reported if reported.code == 0 => Ok(()),
            reported => Err(reported.stderr),
        });
    }

    /// Short check: `returns::a_disk_that_cannot_be_read_is_noticed_and_rebuilt_though_nobody_uses_it`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_a_lost_disk_held_is_rebuilt_by_itself_while_its_host_goes_on() {
        let mut random = Random::of_test();
        let mut hosts = Hosts::started(5);
        hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "5s"]);
        hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
        let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
        write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 48 << 20).await;
        hosts.wait_until_whole(1);
        hosts.kill(5);
        std::fs::remove_file(hosts.dir(5).join("device.img")).expect("lost");
        hosts.restart(5);
        eventually("what the disk held is on the others", || match node(&hosts, "n5") {
            up if up["state"] == "up" && up["rebuild"] == json!({ "state": "done" }) => Ok(()),
            other => Err(format!("{other}; {}", hosts.status(1)["reasons"])),
        });
        // As many may be lost as before.
        hosts.kill(3);
        hosts.kill(4);
        let mut guest = hosts.connect(5, "vm1").await.expect("the host without a disk serves");
        read_all_back(&mut guest, &ledger, "without a disk that was rebuilt, and two hosts").await;
    }

    /// `XSAN_TEST_STEPS` of them, in random order; a few if it is not set.
    /// Short check: the simulator's `guests_go_on_and_pools_heal_whatever_happens_to_daemons`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn hosts_come_and_go_under_guests_that_write_and_nothing_is_lost() {
        let mut random = Random::of_test();
        let steps = std::env::var("XSAN_TEST_STEPS").ok().and_then(|steps| steps.parse().ok()).unwrap_or(3);
        let mut hosts = Hosts::on_machines(7, "none", &mut random);
        hosts.ok(1, &["pool", "set", "default", "--rebuild-after", "4s"]);
        hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
        let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
        let raw_bytes = hosts.status(1)["pools"][0]["raw_bytes"].clone();
        for step in 0..steps {
            let (fate, at) = (FATES[random.below(FATES.len() as u64) as usize], random.between(2, 7) as usize);
            println!("step {step}: n{at} {fate:?}");
            let (stop, stopped) = oneshot::channel();
            let writing = tokio::spawn(write_until(stopped, hosts.dir(1), Arc::clone(&ledger), random.fork()));
            tokio::task::block_in_place(|| {
                meet(&mut hosts, fate, at);
                eventually("all hosts have their share", || match hosts.status(1) {
                    now if now["pools"][0]["raw_bytes"] == raw_bytes => Ok(()),
                    now => Err(now["reasons"].to_string()),
                });
            });
            drop(stop);
            writing.await.expect("guests write on");
            hosts.wait_until_whole(1);
            let mut guest = hosts.connect(1 + step % 7, "vm1").await.expect("the volume is served");
            read_all_back(&mut guest, &ledger, &format!("step {step}: n{at} {fate:?}")).await;
        }
    }
}
