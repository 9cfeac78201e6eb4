//! Writes keep their redundancy while a host is offline (docs/design/writes.md#stand-ins).

use xsan_tests::{Guest, Hosts, eventually, within};

const MIB: u64 = 1 << 20;

/// Each MiB of each round has other bytes.
fn content(round: u8, mib: u64) -> Vec<u8> {
    format!("round {round:>3} {mib:>5} ").repeat(MIB as usize / 16).into_bytes()
}

async fn write(guest: &mut Guest, round: u8, mibs: std::ops::Range<u64>) {
    for mib in mibs {
        guest.write(mib * MIB, &content(round, mib), 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
}

async fn compare(hosts: &Hosts, node: usize, round: u8, mibs: std::ops::Range<u64>) {
    let mut guest = hosts.connect(node, "vm1").await.expect("served");
    for mib in mibs {
        assert!(guest.read(mib * MIB, MIB).await.expect("a read") == content(round, mib), "MiB {mib}");
    }
}

fn stop(hosts: &mut Hosts, node: usize) {
    hosts.signal(node, "TERM");
    hosts.reap(node);
    hosts.wait_for_state(1, node, "down");
}

/// A blank host takes the place of a dead one, without consent to any loss.
fn replace(hosts: &mut Hosts, node: usize) {
    let (listen, peer, dir) = (hosts.setting(node, "listen"), hosts.setting(1, "address"), hosts.dir(node));
    std::fs::remove_dir_all(&dir).expect("wiped");
    let token = hosts.ok(1, &["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let (name, path) = (format!("n{node}"), dir.to_string_lossy().into_owned());
    let place = ["--dir", &path, "--name", &name, "--host", "localhost", "--listen", &listen, "--address", &listen];
    let how = ["--device-size", "256MiB", "--replace", "--no-start"];
    eventually("the successor is admitted", || {
        let joined = hosts.run(1, &[&["node", "join", &token, "--peer", &peer][..], &place, &how].concat());
        if joined.code == 0 { Ok(()) } else { Err(joined.stderr) }
    });
    hosts.restart(node);
}

/// Three hosts at 2+1, and a guest at n1.
async fn cluster(device_size: &str) -> (Hosts, Guest) {
    let hosts = Hosts::with_devices_of(3, device_size);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB"]);
    let guest = hosts.connect(1, "vm1").await.expect("served");
    (hosts, guest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_from_before_a_maintenance_survive_the_loss_of_another_host() {
    let (mut hosts, mut guest) = cluster("256MiB").await;
    write(&mut guest, 1, 0..12).await;
    hosts.ok(1, &["node", "maintenance", "n3", "--for", "1h"]);
    stop(&mut hosts, 3);
    // Maintenance moves the journal, so the rows may be sealed before n3 stops, and then have no holes.
    eventually("the open rows are sealed", || match hosts.status(1)["volumes"][0]["engine"].clone() {
        engine if engine["open_segments"] == 0 => Ok(()),
        engine => Err(engine.to_string()),
    });
    hosts.kill(2);
    hosts.restart(3);
    hosts.wait_for_state(1, 2, "down");
    replace(&mut hosts, 2);
    hosts.wait_until_whole(1);
    eventually("the stand-ins are freed", || {
        let nodes = hosts.status(1)["nodes"].clone();
        let shards = [0, 1, 2].map(|node| nodes[node]["shards"].as_u64().expect("a count"));
        if shards == [shards[2]; 3] { Ok(()) } else { Err(format!("{shards:?}")) }
    });
    compare(&hosts, 1, 1, 0..12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_replaced_during_an_outage_passes_its_stand_ins_on() {
    let (mut hosts, mut guest) = cluster("256MiB").await;
    stop(&mut hosts, 3);
    write(&mut guest, 1, 0..8).await;
    hosts.ok(1, &["snapshot", "create", "vm1", "--name", "sealed"]);
    let old = hosts.ok(2, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();
    let new = hosts.dir(2).join("new.img");
    std::fs::File::create(&new).and_then(|file| file.set_len(256 << 20)).expect("a blank file");
    hosts.ok(2, &["device", "replace", &old, &new.to_string_lossy()]);
    hosts.kill(1);
    hosts.restart(3);
    hosts.wait_for_state(2, 1, "down");
    compare(&hosts, 2, 1, 0..8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_an_outage_survive_the_loss_of_their_server() {
    let (mut hosts, mut guest) = cluster("256MiB").await;
    write(&mut guest, 1, 0..4).await;
    stop(&mut hosts, 3);
    write(&mut guest, 2, 2..22).await;
    // Its take-over and the snapshot write index segments during the outage.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.ok(2, &["snapshot", "create", "vm1", "--name", "during"]);
    write(&mut hosts.connect(2, "vm1").await.expect("served"), 3, 22..24).await;
    hosts.kill(2);
    hosts.restart(3);
    hosts.wait_for_state(1, 2, "down");
    for (round, mibs) in [(1, 0..2), (2, 2..22), (3, 22..24)] {
        compare(&hosts, 3, round, mibs).await;
    }
}

/// Overwrites the odd ones of so many MiB. Returns when health says that the guest waits.
fn overwrite_until_blocked(hosts: &Hosts, mut guest: Guest, mibs: u64) -> tokio::task::JoinHandle<()> {
    let writes = tokio::spawn(async move {
        for mib in (1..mibs).step_by(2) {
            write(&mut guest, 2, mib..mib + 1).await;
        }
    });
    tokio::task::block_in_place(|| hosts.wait_for_problem(1, "WRITES_WAIT_FOR_REDUNDANCY", &[r#""severity":"error""#]));
    writes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_weakens_no_old_data_and_guests_wait_rather_than_fail() {
    const MIBS: u64 = 144;
    let (mut hosts, mut guest) = cluster("128MiB").await;
    assert_eq!(hosts.ok(1, &["pool", "stat", "default"])["unprotected_writes"], "allow");
    write(&mut guest, 1, 0..MIBS).await;
    stop(&mut hosts, 3);
    // These overwrites free their own space, so the small disks cannot fill before the leader has counted.
    within("new data goes without stand-ins", async {
        while !hosts.run(1, &["health"]).stdout.contains("WRITES_UNPROTECTED") {
            write(&mut guest, 2, MIBS..MIBS + 8).await;
        }
    })
    .await;
    let writes = overwrite_until_blocked(&hosts, guest, MIBS);
    hosts.wait_for_problem(1, "WRITES_UNPROTECTED", &[r#""severity":"error""#]);

    hosts.kill(2);
    hosts.restart(3);
    hosts.wait_for_state(1, 2, "down");
    for mib in (0..MIBS).step_by(2) {
        compare(&hosts, 1, 1, mib..mib + 1).await;
    }
    hosts.restart(2);
    within("the waiting write", writes).await.expect("no write has failed");
    eventually("the errors end with the outage", || match hosts.status(1) {
        now if now["volumes"][0]["engine"]["segments_with_holes"] == 0 && !now.to_string().contains("WRITES_") => {
            Ok(())
        }
        now => Err(now["reasons"].to_string()),
    });
    compare(&hosts, 1, 2, MIBS - 1..MIBS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_that_forbids_unprotected_writes_keeps_all_data_redundant() {
    const MIBS: u64 = 144;
    let (mut hosts, mut guest) = cluster("128MiB").await;
    hosts.ok(1, &["pool", "set", "default", "--unprotected-writes", "wait"]);
    write(&mut guest, 1, 0..MIBS).await;
    stop(&mut hosts, 3);
    let writes = overwrite_until_blocked(&hosts, guest, MIBS);
    assert!(!hosts.status(1).to_string().contains("WRITES_UNPROTECTED"));
    hosts.restart(3);
    within("the waiting write", writes).await.expect("no write has failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_that_the_online_hosts_get_during_an_outage_protect_its_writes() {
    const MIBS: u64 = 128;
    let (mut hosts, mut guest) = cluster("128MiB").await;
    write(&mut guest, 1, 0..MIBS).await;
    stop(&mut hosts, 3);
    let is_unprotected = || hosts.run(1, &["health"]).stdout.contains("WRITES_UNPROTECTED");
    within("new data goes without stand-ins", async {
        while !is_unprotected() {
            write(&mut guest, 2, MIBS..MIBS + 8).await;
        }
    })
    .await;
    for node in [1, 2] {
        let disk = hosts.dir(node).join("new.img");
        std::fs::File::create(&disk).and_then(|file| file.set_len(256 << 20)).expect("a blank file");
        hosts.ok(node, &["device", "add", &disk.to_string_lossy()]);
    }
    eventually("the stand-ins are written", || if is_unprotected() { Err(String::new()) } else { Ok(()) });
    compare(&hosts, 1, 2, MIBS..MIBS + 8).await;
}
