//! Flipped bits on at most as many nodes as the pool survives: right bytes or a clear refusal, never wrong bytes, never a panic.

use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::damage::Damage;
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::{Cluster, Ledger, Outcome, Random, eventually, rounds};

const VOLUME_BYTES: u64 = 64 << 20;
const DEVICE_BYTES: u64 = 2 << 30;
/// Bits flipped on a device: about one in every second block, so that a third bad shard anywhere would show.
const FLIPS: usize = 20_000;

/// A cluster whose volume was written and overwritten, ended as told.
struct Written {
    cluster: Cluster,
    ledger: Shared,
    /// First byte of the extent area of the devices.
    area: u64,
}

async fn written(random: &mut Random, cleanly: bool) -> Written {
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(cluster.dir(), "vm1", &ledger, random, 3, 96 << 20).await;
    let area = DEVICE_BYTES - cluster.status()["nodes"][0]["capacity"].as_u64().expect("capacity");
    if cleanly {
        cluster.stop();
    } else {
        cluster.kill();
    }
    Written { cluster, ledger, area }
}

/// Two different nodes, from 1.
fn two_nodes(random: &mut Random) -> [usize; 2] {
    let first = random.between(1, 6);
    [first as usize, ((first + random.below(5)) % 6 + 1) as usize]
}

async fn assert_all_there(written: &mut Written, about: &str) {
    let mut guest = written.cluster.guest("vm1").await;
    read_all_back(&mut guest, &written.ledger, about).await;
    // Twice: a repair in place must not make it worse.
    read_all_back(&mut guest, &written.ledger, about).await;
}

/// Starts on damaged devices. Either all is served rightly, or the start is refused in words that name the node, and goes well
/// with the damage taken back.
async fn assert_served_or_refused(mut written: Written, damage: Vec<Damage>, nodes: &[usize], about: &str) -> bool {
    let began = written.cluster.log().len();
    match written.cluster.try_start() {
        Ok(_) => {
            assert_all_there(&mut written, about).await;
            true
        }
        Err(status) => {
            let log = written.cluster.log()[began..].to_owned();
            assert!(status.code().is_some_and(|code| code != 101), "{about}: ended with {status}:\n{log}");
            let named = nodes.iter().any(|node| log.contains(&format!("node n{node}")));
            assert!(named && log.contains("xsan:"), "{about}: a refusal names the node:\n{log}");
            println!("{about}: refused: {}", log.lines().rfind(|line| line.starts_with("xsan:")).unwrap_or_default());
            damage.into_iter().for_each(Damage::undo);
            written.cluster.start();
            assert_all_there(&mut written, about).await;
            false
        }
    }
}

/// `xsan debug` on files of a cluster that does not run.
fn debug(arguments: &[&str], paths: &[PathBuf]) -> Outcome {
    let mut command = Command::new(program());
    outcome(command.args(["--output", "json", "debug"]).args(arguments).args(paths))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn debug_commands_show_what_is_left_and_change_nothing() {
    let mut random = Random::of_test();
    let written = written(&mut random, false).await;
    let devices: Vec<PathBuf> = (1..=6).map(|node| written.cluster.device(node)).collect();
    let [first, index] = [devices[0].clone(), devices[0].with_file_name("index")];
    let meta = written.cluster.dir().join("meta");
    let before = std::fs::read_dir(&index).expect("an index").count();

    let device = debug(&["device"], std::slice::from_ref(&first)).json();
    assert!(device["frames"].as_array().is_some_and(|frames| !frames.is_empty()), "{device}");
    let shards = debug(&["shard", "--verify"], std::slice::from_ref(&first)).json();
    let by_header: Vec<_> = shards.as_array().expect("a list").iter().map(|shard| &shard["shard"]).collect();
    assert!(!by_header.is_empty() && shards[0]["whole"] == true, "{shards}");
    let indexed = debug(&["index"], std::slice::from_ref(&index)).json();
    let indexed = indexed["shards"].as_array().expect("a list");
    assert!(!indexed.is_empty() && indexed.iter().all(|shard| by_header.contains(&&shard["shard"])), "{indexed:?}");
    let segments = debug(&["segment"], &devices).json();
    let of = |name: &str| segments.as_array().expect("a list").iter().filter(|s| s[name] != json!([])).count();
    assert!(of("shards") > 0 && of("replicas") > 0, "sealed and open ones: {segments}");
    let log = debug(&["meta"], std::slice::from_ref(&meta));
    assert!(log.stdout.contains("Create(") && log.stdout.contains("vm1"), "{log:?}");
    assert_eq!(std::fs::read_dir(&index).expect("an index").count(), before);

    // Damage everywhere: what can be read is shown, and nothing ends with a panic.
    for round in 0..rounds(2) {
        let all = [0..1 << 20, 1 << 20..written.area, written.area..written.area + (64 << 20)];
        let damage: Vec<Damage> =
            all.iter().map(|range| Damage::flip(&first, range.clone(), 40, &mut random)).collect();
        for command in ["device", "shard", "segment"] {
            let shown = debug(&[command], std::slice::from_ref(&first));
            assert!([0, 2].contains(&shown.code), "round {round}, {command}: {shown:?}");
            assert!(shown.code == 0 || shown.stderr.contains("superblock"), "round {round}, {command}: {shown:?}");
        }
        damage.into_iter().rev().for_each(Damage::undo);
    }
    let file = meta.join("raft.log");
    let mut bytes = std::fs::read(&file).expect("a log");
    for _ in 0..3 {
        let at = random.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1 << random.below(8);
    }
    std::fs::write(&file, bytes).expect("the log is damaged");
    let shown = debug(&["meta"], &[meta]);
    assert_eq!(shown.code, 0, "{shown:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bits_in_data_are_repaired() {
    let mut random = Random::of_test();
    for round in 0..rounds(1).div_ceil(5) {
        let cleanly = round % 2 == 1;
        let mut written = written(&mut random, cleanly).await;
        let nodes = two_nodes(&mut random);
        let about = format!("data of n{} and n{}, ended cleanly: {cleanly}", nodes[0], nodes[1]);
        println!("{about}");
        for node in nodes {
            let area = written.area..written.area + (512 << 20);
            Damage::flip(&written.cluster.device(node), area, FLIPS, &mut random);
        }
        written.cluster.start();
        assert_all_there(&mut written, &about).await;
        let found = written.cluster.status()["counters"]["corrupt_found"].as_u64();
        assert!(found.is_some_and(|found| found > 0), "{about}: bits were flipped and none was found");
        eventually("what reads have met is told, though no scrub is due", || {
            let reported = written.cluster.ok(&["scrub", "report"]);
            let tells = |node: &usize| reported[&format!("n{node}")]["damage"] != json!([]);
            if nodes.iter().any(tells) { Ok(()) } else { Err(reported.to_string()) }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bits_in_the_log_never_give_wrong_bytes() {
    let mut random = Random::of_test();
    let mut served = 0;
    let total = rounds(1).div_ceil(3);
    for round in 0..total {
        let cleanly = round % 2 == 1;
        let written = written(&mut random, cleanly).await;
        let nodes = two_nodes(&mut random);
        let bits = random.between(1, 4) as usize;
        let about = format!("{bits} bits in the logs of n{} and n{}, ended cleanly: {cleanly}", nodes[0], nodes[1]);
        println!("{about}");
        let log = 1 << 20..written.area;
        let flip = |&node: &usize| Damage::flip(&written.cluster.device(node), log.clone(), bits, &mut random);
        let damage = nodes.iter().map(flip).collect();
        served += u64::from(assert_served_or_refused(written, damage, &nodes, &about).await);
    }
    println!("{served} of {total} were served in spite of the damage");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_a_superblock_is_survived_and_in_both_is_refused() {
    let mut random = Random::of_test();
    let mut written = written(&mut random, false).await;
    // The copies lie at 0 and 64 KiB.
    for (node, copy) in [(2, 0), (5, 64 << 10)] {
        Damage::flip(&written.cluster.device(node), copy..copy + 4096, 1, &mut random);
    }
    written.cluster.start();
    assert_all_there(&mut written, "one copy of the superblock is damaged on two nodes").await;
    written.cluster.kill();

    let device = written.cluster.device(3);
    let copies = [0, 64 << 10];
    let damage = copies.map(|copy| Damage::flip(&device, copy..copy + 4096, 1, &mut random)).to_vec();
    let served = assert_served_or_refused(written, damage, &[3], "both copies of the superblock").await;
    assert!(!served, "a device without a superblock cannot be served");
}

/// The indexes are views of the devices: what is damaged is noticed, set aside and made anew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bits_in_the_shard_indexes_never_give_wrong_bytes() {
    let mut random = Random::of_test();
    for round in 0..rounds(1).div_ceil(3) {
        let cleanly = round % 2 == 1;
        let written = written(&mut random, cleanly).await;
        let nodes = two_nodes(&mut random);
        let about = format!("indexes of n{} and n{}, ended cleanly: {cleanly}", nodes[0], nodes[1]);
        let mut damage = Vec::new();
        for node in nodes {
            // One file each: damage in the first one that is read would hide the rest.
            let files = files_below(&written.cluster.device(node).with_file_name("index"));
            let file = &files[random.below(files.len() as u64) as usize];
            println!("{about}: {}", file.display());
            damage.push(Damage::flip(file, 0..u64::MAX, random.between(1, 8) as usize, &mut random));
        }
        assert!(
            assert_served_or_refused(written, damage, &nodes, &about).await,
            "{about}: an index is no reason to refuse"
        );
    }
}

/// Files that hold something, in a folder and those in it.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("an entry").path());
    let (dirs, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let holds_something = |file: &PathBuf| std::fs::read(file).is_ok_and(|bytes| bytes.iter().any(|&byte| byte != 0));
    let below = dirs.iter().flat_map(|dir| files_below(dir));
    files.into_iter().filter(holds_something).chain(below).collect()
}

/// Nobody reads what is damaged: it is found all the same, and repaired from the others. After that as many others may be damaged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_rots_unread_is_found_and_repaired_by_a_scrub() {
    let mut random = Random::of_test();
    let mut written = written(&mut random, true).await;
    for nodes in [[1, 2], [3, 4], [5, 6]].into_iter().take(rounds(2) as usize) {
        for node in nodes {
            let device = written.cluster.device(node);
            Damage::flip(&device, written.area..DEVICE_BYTES, 500, &mut random);
        }
        written.cluster.start();
        // Without both superblocks the next start would refuse the device.
        for superblock in [0, 64 << 10] {
            Damage::flip(&written.cluster.device(nodes[0]), superblock..superblock + 4096, 1, &mut random);
        }
        let repaired = scrub(&written.cluster);
        assert!(repaired.iter().flatten().all(|is_repaired| *is_repaired), "{repaired:?}");
        assert!(nodes.iter().all(|node| !repaired[node - 1].is_empty()), "{nodes:?}: {repaired:?}");
        // The subject is the volume of a shard, or the device of a superblock.
        let events = written.cluster.run(&["events"]).events();
        let (of_shards, of_devices): (Vec<&Value>, Vec<&Value>) =
            events.iter().filter(|event| event["kind"] == "damage_found").partition(|event| event["subject"] == "vm1");
        assert!(!of_shards.is_empty() && !of_devices.is_empty(), "{events:?}");
        written.cluster.stop();
    }
    written.cluster.start();
    assert_all_there(&mut written, "after more devices than the pool tolerates were damaged, two at a time").await;
}

/// What the scrub of each node has found, when all have ended: of each damaged shard whether it was repaired.
///
/// A scrub gets little of a core that other tests want. So each of its steps has a deadline, and the whole has none.
fn scrub(cluster: &Cluster) -> Vec<Vec<bool>> {
    let of_nodes = |field: &str| -> Vec<Value> {
        let reported = cluster.ok(&["scrub", "report"]);
        (1..=6).map(|node| reported[&format!("n{node}")][field].clone()).collect()
    };
    let before = of_nodes("ended_millis");
    let have_ended = || of_nodes("ended_millis").iter().zip(&before).all(|(now, before)| now != before);
    cluster.ok(&["scrub", "start"]);
    while !have_ended() {
        let done = of_nodes("done_bytes");
        eventually("the scrub goes on", || match of_nodes("done_bytes") {
            now if now != done || have_ended() => Ok(()),
            now => Err(format!("{now:?}")),
        });
    }
    let repaired =
        |damage: &Value| damage.as_array().expect("a list").iter().map(|one| one["left"].is_null()).collect();
    of_nodes("damage").iter().map(repaired).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_scrub_cannot_repair_counts_against_what_a_pool_survives() {
    let mut random = Random::of_test();
    let mut written = written(&mut random, true).await;
    written.cluster.start();
    written.cluster.wait_until_whole();
    let cluster = &written.cluster;
    for node in 1..=3 {
        Damage::flip(&cluster.device(node), written.area..written.area + (512 << 20), FLIPS, &mut random);
    }
    assert!(scrub(cluster).concat().contains(&false), "three of six shards are wrong in many blocks");
    let status = cluster.run(&["status"]).json();
    assert_eq!((&status["pools"][0]["survives"], &status["volumes"][0]["redundancy"]), (&json!(0), &json!("damaged")));
    assert_eq!(status["reasons"].as_array().map(Vec::len), Some(3), "once for each device: {}", status["reasons"]);
    assert_eq!([cluster.run(&["what-if", "--lose", "n5"]).code, cluster.run(&["compliance"]).code], [3, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_repairs_the_headers_from_which_a_lost_index_is_made() {
    let mut random = Random::of_test();
    let mut written = written(&mut random, true).await;
    let device = written.cluster.device(1);
    let list = |json: &Value| json.as_array().expect("a list").clone();
    let indexed = || list(&debug(&["index"], &[device.with_file_name("index")]).json()["shards"]);
    let without_header = || {
        let found = list(&debug(&["shard"], std::slice::from_ref(&device)).json());
        indexed().iter().filter(|shard| found.iter().all(|found| found["shard"] != shard["shard"])).count()
    };
    for shard in indexed() {
        let header = shard["extents"][0]["offset"].as_u64().expect("a place");
        Damage::flip(&device, header..header + 4096, 1, &mut random);
    }
    assert!(without_header() > 0);
    written.cluster.start();
    let repaired = scrub(&written.cluster).concat();
    assert!(!repaired.is_empty() && !repaired.contains(&false), "{repaired:?}");
    assert_all_there(&mut written, "after headers were written anew").await;
    written.cluster.stop();
    assert_eq!(without_header(), 0);
}

mod soak {
    use super::*;

    /// Short check: `every_shard_is_computed_though_all_are_damaged_in_different_blocks` in `data/pool`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scrub_repairs_flipped_bits_on_all_devices_at_once() {
        let mut random = Random::of_test();
        let mut written = written(&mut random, true).await;
        for node in 1..=6 {
            Damage::flip(&written.cluster.device(node), written.area..written.area + (512 << 20), 30, &mut random);
        }
        written.cluster.start();
        let repaired = scrub(&written.cluster).concat();
        assert!(repaired.len() > 6 && repaired.iter().all(|is_repaired| *is_repaired), "{repaired:?}");
        for node in ["n1", "n2"] {
            written.cluster.ok(&["node", "stop", node]);
        }
        assert_all_there(&mut written, "from four devices that were damaged").await;
    }
}
