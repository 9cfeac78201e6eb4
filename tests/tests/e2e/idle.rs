//! Volumes that nobody serves keep their redundancy, and status says only what was checked.

use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_tests::{Hosts, eventually};

const BYTES: u64 = 1 << 20;

async fn write(hosts: &Hosts, node: usize, volume: &str) {
    let mut guest = hosts.connect(node, volume).await.expect("served");
    guest.write(0, &vec![7; BYTES as usize], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
}

async fn read(hosts: &Hosts, node: usize, volume: &str) {
    let mut guest = hosts.connect(node, volume).await.unwrap_or_else(|error| panic!("{volume} is served: {error}"));
    assert!(guest.read(0, BYTES).await.expect("a read").iter().all(|byte| *byte == 7), "{volume}");
}

/// A clean stop: the node hands its volumes over, and they are idle.
fn restart_in_order(hosts: &mut Hosts, node: usize) {
    hosts.signal(node, "TERM");
    hosts.reap(node);
    hosts.restart(node);
}

fn volumes(hosts: &Hosts, at: usize) -> Vec<Value> {
    let listed = hosts.run(at, &["volume", "list"]);
    if listed.code == 0 { listed.json().as_array().cloned().unwrap_or_default() } else { Vec::new() }
}

/// Until every volume is known to have all its redundancy.
fn wait_until_known_whole(hosts: &Hosts, at: usize) {
    let mut was_wrong = false;
    eventually("all volumes are known to be whole", || {
        let lacking = |volumes: &[Value]| -> BTreeSet<(String, String)> {
            let lacking = volumes.iter().filter(|one| one["redundancy"] != "whole");
            lacking.map(|one| (one["name"].to_string(), one["redundancy"].to_string())).collect()
        };
        // One that lacks something, is filled by its owner and then handed over was whole in between.
        let before = lacking(&volumes(hosts, at));
        let health = hosts.run(at, &["health"]);
        let listed = volumes(hosts, at);
        let after = lacking(&listed);
        let unknown = &before & &after;
        // One that was looked after between these questions is not known for a moment, while it is handed over.
        let is_wrong = !unknown.is_empty() && health.code == 0;
        assert!(!(is_wrong && was_wrong), "health is well before it is known: {unknown:?}");
        was_wrong = is_wrong;
        if !listed.is_empty() && after.is_empty() && health.code == 0 { Ok(()) } else { Err(health.stdout) }
    });
}

/// Found by trying: they were filled by their owners only, and health said that all was well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_volumes_get_what_a_host_missed_and_nothing_moves_when_all_is_whole() {
    let mut hosts = Hosts::started(3);
    let names: Vec<String> = (1..=10).map(|number| format!("vm{number}")).collect();
    for name in &names {
        hosts.ok(1, &["volume", "create", name, "--size", "16MiB"]);
    }
    hosts.kill(3);
    for name in &names {
        write(&hosts, 2, name).await;
    }
    restart_in_order(&mut hosts, 2);
    hosts.restart(3);
    wait_until_known_whole(&hosts, 1);

    // A host that comes and goes has missed nothing of them: nobody takes them over.
    let generations =
        |hosts: &Hosts| volumes(hosts, 1).iter().map(|volume| volume["generation"].clone()).collect::<Vec<_>>();
    let before = generations(&hosts);
    restart_in_order(&mut hosts, 3);
    hosts.wait_until_whole(1);
    assert_eq!(generations(&hosts), before);

    // All of them die, and remember.
    eventually("what is known is written down", || {
        // Whoever leads has it: on a busy machine that need not be n1.
        let files = [1, 2, 3].map(|at| hosts.dir(at).join("findings.json"));
        let reported = files.iter().map(|file| std::fs::read(file).unwrap_or_default());
        let known = reported.map(|reported| serde_json::from_slice::<Vec<Value>>(&reported).unwrap_or_default().len());
        let known = known.max().unwrap_or(0);
        // News is written within ten seconds: an older file has all of it.
        let mut written = files.iter().filter_map(|file| file.metadata().and_then(|file| file.modified()).ok());
        let is_settled = written.all(|written| written.elapsed().is_ok_and(|age| age > Duration::from_secs(12)));
        if known == names.len() && is_settled { Ok(()) } else { Err(format!("of {known} volumes")) }
    });
    (1..=3).for_each(|at| hosts.kill(at));
    (1..=3).for_each(|at| hosts.restart(at));
    wait_until_known_whole(&hosts, 1);
    assert_eq!(generations(&hosts), before);

    hosts.kill(1);
    for name in &names {
        read(&hosts, 2, name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_volumes_are_known_to_be_healthy_after_their_host_has_restarted() {
    restart_host_of_idle_volume(Hosts::started(3)).await;
}

async fn restart_host_of_idle_volume(mut hosts: Hosts) {
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    write(&hosts, 2, "vm1").await;
    restart_in_order(&mut hosts, 2);
    wait_until_known_whole(&hosts, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_lost_its_server_says_so_and_is_repaired_without_a_client() {
    let mut hosts = Hosts::started(4);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    write(&hosts, 2, "vm1").await;
    hosts.kill(2);
    hosts.wait_for_problem(1, "VOLUME_UNSERVED", &["n2"]);
    hosts.restart(2);
    wait_until_known_whole(&hosts, 1);
    assert_eq!(volumes(&hosts, 1)[0]["state"], "idle", "it is let go again");
    read(&hosts, 3, "vm1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_tells_of_a_take_over_while_it_waits() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["pool", "create", "once", "--replicas", "1"]);
    let names: Vec<String> = (1..=16).map(|number| format!("vm{number}")).collect();
    for name in &names {
        hosts.ok(1, &["volume", "create", name, "--size", "16MiB", "--pool", "once"]);
        write(&hosts, 2, name).await;
    }
    // Some of them have their only journal member there.
    hosts.kill(2);
    let mut guests = std::pin::pin!(futures::future::join_all(names.iter().map(|name| hosts.connect(1, name))));
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut guests).await.is_err(), "no guest has to wait");
    // A failover timed out after a minute, and is told of then in any case.
    eventually("a take-over is said to wait", || {
        let health = hosts.run(3, &["health"]).stdout;
        if health.contains("journal members does not answer") { Ok(()) } else { Err(health) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_tell_when_an_idle_volume_loses_a_host_and_when_it_is_whole_again() {
    let mut cluster = xsan_tests::Cluster::started();
    cluster.create_volume("vm1", "16MiB");
    cluster.guest("vm1").await.write(0, &vec![7; 1 << 20], 0).await.expect("a write");
    cluster.stop();
    cluster.start();
    cluster.wait_until_whole();
    for (command, event) in [("stop", "redundancy_lost"), ("start", "redundancy_back")] {
        cluster.ok(&["node", command, "n3"]);
        eventually(event, || match cluster.run(&["events"]).stdout {
            reported if reported.contains(event) => Ok(()),
            reported => Err(reported),
        });
    }
}

/// Takes a host's place with an empty one of the same name.
fn replace(hosts: &mut Hosts, node: usize, at: usize) {
    let (listen, peer) = (hosts.setting(node, "listen"), hosts.setting(at, "address"));
    let dir = hosts.dir(node);
    std::fs::remove_dir_all(&dir).expect("wiped");
    let token = hosts.ok(at, &["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let (name, path) = (format!("n{node}"), dir.to_string_lossy().into_owned());
    let place = ["--dir", &path, "--name", &name, "--host", "localhost", "--listen", &listen, "--address", &listen];
    let how = ["--device-size", "2GiB", "--replace", "--accept-data-loss", "--no-start"];
    eventually("the successor is let in", || {
        let joined = hosts.run(at, &[&["node", "join", &token, "--peer", &peer][..], &place, &how].concat());
        if joined.code == 0 { Ok(()) } else { Err(joined.stderr) }
    });
    hosts.restart(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_volume_is_rebuilt_on_a_replaced_host_and_one_that_is_lost_is_called_lost() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    write(&hosts, 2, "vm1").await;
    restart_in_order(&mut hosts, 2);
    hosts.wait_until_whole(1);
    hosts.kill(3);
    replace(&mut hosts, 3, 1);
    wait_until_known_whole(&hosts, 1);
    hosts.kill(1);
    read(&hosts, 2, "vm1").await;

    // n3 and n2 have what is written now; then both are lost, one after the other, before anything can be repaired.
    write(&hosts, 2, "vm1").await;
    hosts.signal(2, "TERM");
    hosts.reap(2);
    std::fs::remove_file(hosts.dir(2).join("device.img")).expect("lost");
    hosts.restart(2);
    hosts.wait_for_state(2, 1, "down");
    hosts.kill(3);
    hosts.restart(1);
    hosts.wait_for_state(1, 3, "down");
    replace(&mut hosts, 3, 1);
    hosts.wait_for_state(2, 3, "up");
    let old = hosts.ok(2, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();
    let new = hosts.dir(2).join("new.img");
    std::fs::File::create(&new).and_then(|file| file.set_len(2 << 30)).expect("a blank file");
    hosts.ok(2, &["device", "replace", &old, &new.to_string_lossy(), "--accept-data-loss", "--no-wait"]);
    hosts.wait_for_problem(1, "VOLUME_LOST", &["vm1"]);
    eventually("events, the pool and what-if say the same", || {
        let (events, pools) = (hosts.run(1, &["events"]).stdout, hosts.ok(1, &["pool", "list"]));
        let outlook = hosts.run(1, &["what-if", "--lose", "n1"]).stdout;
        let agree = events.contains("data_lost") && pools[0]["survives"] == 0 && outlook.contains("already lost");
        if agree { Ok(()) } else { Err(format!("{events}{pools}{outlook}")) }
    });
    let refused = hosts.connect(2, "vm1").await.map(drop).expect_err("too little is left");
    assert!(refused.to_string().contains("vm1 is lost"), "a client is told: {refused}");
    assert_ne!(refused.kind(), xsan_types::ErrorKind::NotFound, "the volume exists");
    let refused = hosts.run(1, &["volume", "attach", "vm1"]);
    assert!(refused.code == 9 && refused.stderr.contains("vm1"), "{refused:?}");
}

mod previous_release {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the previous release: run scripts/test-upgrade"]
    async fn idle_volumes_are_known_to_be_healthy_once_the_first_host_is_upgraded() {
        super::restart_host_of_idle_volume(xsan_tests::Hosts::before_upgrade(3)).await;
    }
}
