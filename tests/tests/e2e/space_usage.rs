//! The truth about space: what is there, what is taken, by whom. What is not known is not called nothing.

use serde_json::Value;
use xsan_gateway::nbd::proto::command;
use xsan_tests::cluster::Guest;
use xsan_tests::tools::{installed, succeed, tool};
use xsan_tests::{Cluster, eventually, within};

const MIB: u64 = 1 << 20;
const PIECE: u64 = 4 * MIB;

fn bytes(document: &Value, field: &str) -> u64 {
    document[field].as_u64().unwrap_or_else(|| panic!("{field} is known in {document}"))
}

async fn write(guest: &mut Guest, from: u64, to: u64) {
    for at in (from..to).step_by(PIECE as usize) {
        guest.write(at, &vec![7; PIECE as usize], 0).await.expect("a write");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_and_volumes_tell_what_is_live_stored_and_free() {
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "12GiB");
    let empty = cluster.ok(&["pool", "stat", "default"]);
    let nodes = cluster.ok(&["node", "list"]);
    let raw: u64 = nodes.as_array().expect("nodes").iter().map(|node| bytes(node, "capacity")).sum();
    assert_eq!(bytes(&empty, "raw_bytes"), raw);
    let usable = bytes(&empty, "usable_bytes");
    assert!(usable <= (raw - bytes(&empty, "reserved_bytes")) / 6 * 4 && usable > raw / 2, "{empty}");
    assert_eq!((bytes(&empty, "live_bytes"), bytes(&empty, "garbage_bytes")), (0, 0));
    assert_eq!(bytes(&empty, "committed_percent"), (12 << 30) * 100 / usable, "more than fits");

    let mut guest = cluster.guest("vm1").await;
    write(&mut guest, 0, 64 * MIB).await;
    let volume = cluster.ok(&["volume", "stat", "vm1"]);
    assert_eq!(bytes(&volume, "live_bytes"), 64 * MIB);
    assert!(bytes(&volume, "stored_bytes") >= 64 * MIB, "{volume}");
    let pool = cluster.ok(&["pool", "stat", "default"]);
    assert!(bytes(&pool, "free_bytes") + 64 * MIB <= bytes(&empty, "free_bytes"), "{pool}");
    guest.command(command::TRIM, 0, 16 * MIB, 0).await.expect("a trim");
    guest.flush().await.expect("a flush");
    drop(guest);

    // What the last owner said still holds when nobody serves the volume.
    cluster.stop();
    cluster.start();
    assert_eq!(bytes(&cluster.ok(&["volume", "list"])[0], "live_bytes"), 48 * MIB);
    assert_eq!(bytes(&cluster.ok(&["pool", "list"])[0], "live_bytes"), 48 * MIB);
    cluster.ok(&["node", "stop", "n2"]);
    let pool = cluster.ok(&["pool", "stat", "default"]);
    assert_eq!((&pool["free_bytes"], bytes(&pool, "usable_bytes")), (&Value::Null, usable), "n2 does not answer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_that_fills_says_so_before_it_is_full() {
    let mut cluster = Cluster::new(&["--device-size", "512MiB"]);
    cluster.start();
    cluster.create_volume("vm1", "4GiB");
    let mut guest = cluster.guest("vm1").await;
    let is_informed = || problems(&cluster).iter().any(|code| code == "NEARFULL");
    let usable = bytes(&cluster.ok(&["pool", "stat", "default"]), "usable_bytes");
    write(&mut guest, 0, usable / 2).await;
    assert!(!is_informed(), "half of it is free");
    write(&mut guest, usable / 2 / PIECE * PIECE, usable / 100 * 88).await;
    assert!(is_informed());
}

/// What NBD says of a write that finds no space.
const ENOSPC: u32 = 28;

fn problems(cluster: &Cluster) -> Vec<String> {
    let problems = cluster.run(&["health"]).json();
    let codes = problems.as_array().expect("a list").iter().map(|problem| problem["code"].as_str());
    codes.map(|code| code.expect("a code").to_owned()).collect()
}

async fn refusal(guest: &mut Guest, at: u64) -> Option<u32> {
    let answer = within("a write is answered", guest.write(at, &vec![8; PIECE as usize], 0)).await;
    answer.err().map(|error| error.errno().expect("an answer"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_cannot_fill_the_rebuild_reserve_and_a_lost_node_is_rebuilt_into_it() {
    let mut cluster = Cluster::new(&["--nodes", "4", "--device-size", "256MiB"]);
    cluster.start();
    cluster.ok(&["pool", "delete", "default"]);
    cluster.ok(&["pool", "create", "default", "--ec", "2+1", "--rebuild-reserve"]);
    cluster.create_volume("vm1", "1GiB");
    let pool = || cluster.ok(&["pool", "stat", "default"]);
    eventually("the limit is set", || if pool()["limit_bytes"].is_u64() { Ok(()) } else { Err(pool().to_string()) });
    let (limit, usable) = (bytes(&pool(), "limit_bytes"), bytes(&pool(), "usable_bytes"));
    assert!(limit < usable / 5 * 4, "{limit} of {usable}");

    let mut guest = cluster.guest("vm1").await;
    let mut written = 0;
    let is_reported = || cluster.run(&["health"]).has_problem("POOL_FULL", "default", &["--no-rebuild-reserve"]);
    // A later count can find a little more space.
    for attempt in 1.. {
        while refusal(&mut guest, written).await.is_none() {
            written += PIECE;
        }
        if is_reported() {
            break;
        }
        assert!(attempt < 10, "{:?}", problems(&cluster));
    }
    assert!(written > limit / 4 * 3, "{written} bytes, with a limit of {limit}");
    assert_eq!(refusal(&mut guest, 0).await, None, "an overwrite adds nothing");

    cluster.ok(&["pool", "set", "default", "--on-full", "wait", "--rebuild-after", "1s"]);
    let mut other = cluster.guest("vm1").await;
    let waiting = tokio::spawn(async move { refusal(&mut other, written).await });
    // Too little for the engine to write a checkpoint by itself.
    guest.command(command::TRIM, PIECE, 6 * PIECE, 0).await.expect("a trim");
    assert_eq!(waiting.await.expect("no panic"), None, "the trim has freed space");

    cluster.ok(&["node", "stop", "n4"]);
    eventually("its data is rebuilt", || match &cluster.status()["nodes"][3]["rebuild"] {
        rebuild if rebuild["state"] == "done" => Ok(()),
        rebuild => Err(rebuild.to_string()),
    });
    assert_eq!(bytes(&pool(), "limit_bytes"), limit, "guests keep their space");
    assert!(problems(&cluster).iter().any(|code| code == "REBUILD_SPACE_LOW"));
    cluster.ok(&["pool", "set", "default", "--no-rebuild-reserve"]);
    assert_eq!(pool()["limit_bytes"], Value::Null);
    cluster.ok(&["node", "stop", "n3"]);
    assert!(guest.read(8 * PIECE, PIECE).await.expect("a read") == vec![8; PIECE as usize]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_of_a_pool_wait_for_space_as_long_as_it_takes_and_everything_else_goes_on() {
    let mut cluster = Cluster::new(&["--device-size", "96MiB"]);
    cluster.start();
    cluster.create_volume("vm1", "1GiB");
    let on_full = |what: &str| cluster.ok(&["pool", "set", "default", "--on-full", what]);
    let mut guest = cluster.guest("vm1").await;
    let mut written = 0;
    while refusal(&mut guest, written).await.is_none() {
        written += PIECE;
    }
    on_full("wait");
    assert_eq!(cluster.ok(&["pool", "stat", "default"])["on_full"], "wait");
    let waiting = tokio::spawn(async move { (refusal(&mut guest, written).await, guest) });
    eventually("it is told that guests wait", || {
        if problems(&cluster).iter().any(|code| code == "VOLUME_WAITS") { Ok(()) } else { Err("not told".into()) }
    });
    let mut other = cluster.guest("vm1").await;
    assert_eq!(other.read(0, 4096).await.expect("a read"), vec![8; 4096]);
    other.flush().await.expect("a flush");
    // The simulator's `full_pool` shows that it still does after a long time.
    assert!(!waiting.is_finished(), "it waits on");
    other.command(command::TRIM, 0, written, 0).await.expect("a trim");
    let (refused, mut guest) = within("the write", waiting).await.expect("no panic");
    assert_eq!(refused, None, "there is room again");

    let waiting = tokio::spawn(async move {
        let mut at = 0;
        loop {
            match refusal(&mut guest, at).await {
                None => at += PIECE,
                refused => return refused,
            }
        }
    });
    eventually("guests wait again", || {
        if problems(&cluster).iter().any(|code| code == "VOLUME_WAITS") { Ok(()) } else { Err("not told".into()) }
    });
    // A client that is killed leaves what waits behind, and the next one need not wait for that.
    if installed(&["qemu-io"]) {
        cluster.create_volume("vm2", "64MiB");
        let uri = format!("nbd+unix:///vm2?socket={}", cluster.dir().join("nbd.sock").display());
        let mut killed = tool("qemu-io").args(["-f", "raw", &uri, "-c", "write 0 32M"]).spawn().expect("qemu-io");
        eventually("its write waits", || {
            let is_informed = |problem: &Value| problem["code"] == "VOLUME_WAITS" && problem["subject"] == "vm2";
            let reported =
                cluster.status()["problems"].as_array().is_some_and(|problems| problems.iter().any(is_informed));
            if reported { Ok(()) } else { Err("not told".into()) }
        });
        killed.kill().and_then(|()| killed.wait()).expect("it ends");
        let next =
            tokio::task::spawn_blocking(move || succeed("qemu-io", &["-r", "-f", "raw", &uri, "-c", "read 0 4k"]));
        within("the next client", next).await.expect("it reads");
    }
    on_full("error");
    assert_eq!(within("a refusal", waiting).await.expect("no panic"), Some(ENOSPC), "it was taken back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_at_its_quota_can_be_overwritten_trimmed_and_read_and_takes_no_more_space() {
    let mut cluster = Cluster::started();
    let made = cluster.ok(&["volume", "create", "vm1", "--size", "1GiB", "--quota", "64MiB"]);
    assert_eq!(bytes(&made, "quota_bytes"), 64 * MIB);
    cluster.create_volume("vm2", "1GiB");
    let mut guest = cluster.guest("vm1").await;
    write(&mut guest, 0, 64 * MIB).await;
    assert_eq!(refusal(&mut guest, 64 * MIB).await, Some(ENOSPC));
    assert!(problems(&cluster).iter().any(|code| code == "QUOTA_REACHED"));
    let (status, stat) = (cluster.run(&["status"]), cluster.ok(&["volume", "stat", "vm1"]));
    assert!(status.code == 3 && stat["condition"]["code"] == "QUOTA_REACHED" && stat["reason"].is_string(), "{stat}");
    for _ in 0..4 {
        write(&mut guest, 0, 64 * MIB).await;
    }
    assert_eq!(refusal(&mut guest, 64 * MIB).await, Some(ENOSPC), "what was overwritten is no room");
    guest.command(command::TRIM, 0, 2 * PIECE, 0).await.expect("a trim");
    assert_eq!(refusal(&mut guest, 64 * MIB).await, None, "what was trimmed is");
    assert_eq!(cluster.run(&["status"]).code, 0);
    assert_eq!(guest.read(2 * PIECE, 4096).await.expect("a read"), vec![7; 4096]);
    let mut other = cluster.guest("vm2").await;
    write(&mut other, 0, 96 * MIB).await;
    drop((guest, other));

    cluster.kill();
    cluster.start();
    let mut guest = cluster.guest("vm1").await;
    assert_eq!(refusal(&mut guest, 68 * MIB).await, None, "one piece was left");
    assert_eq!(refusal(&mut guest, 72 * MIB).await, Some(ENOSPC), "a quota outlives its server");
    cluster.ok(&["volume", "set", "vm1", "--no-quota"]);
    assert_eq!(refusal(&mut guest, 72 * MIB).await, None, "it was taken back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_if_and_maintenance_say_beforehand_whether_overwrites_stay_protected() {
    let mut cluster = Cluster::new(&["--nodes", "3", "--device-size", "256MiB"]);
    cluster.start();
    cluster.ok(&["pool", "delete", "default"]);
    cluster.ok(&["pool", "create", "default", "--ec", "2+1"]);
    cluster.create_volume("vm1", "1GiB");
    let says = |command: &[&str], text: &str| {
        eventually(text, || match cluster.run(command).stdout {
            printed if printed.contains(text) => Ok(()),
            printed => Err(printed),
        });
    };
    let (what_if, mut guest) = (["what-if", "--lose", "n3"], cluster.guest("vm1").await);
    let fifth = bytes(&cluster.ok(&["pool", "stat", "default"]), "usable_bytes") / 5 / PIECE * PIECE;
    write(&mut guest, 0, 2 * fifth).await;
    says(&what_if, "overwrites stay protected");
    write(&mut guest, 2 * fifth, 3 * fifth).await;
    says(&what_if, "new data would have less redundancy");
    let filling_pools = || cluster.run(&[&what_if[..], &["--output", "json"]].concat()).json()["filling_pools"].clone();
    assert!(filling_pools()["default"].is_null());

    write(&mut guest, 3 * fifth, 4 * fifth).await;
    eventually("overwrites can fill the pool", || match filling_pools() {
        pools if pools["default"].is_u64() => Ok(()),
        pools => Err(pools.to_string()),
    });
    let maintenance = ["node", "maintenance", "n3", "--for", "1d"];
    let refused = cluster.run(&maintenance);
    assert!(refused.code != 0 && refused.stderr.contains("--allow-waiting"), "{refused:?}");
    assert!(!cluster.run(&["health"]).stdout.contains("NODE_MAINTENANCE"));
    cluster.ok(&[&maintenance[..], &["--allow-waiting"]].concat());
    says(&["health"], "NODE_MAINTENANCE");
}
