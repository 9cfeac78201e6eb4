//! Beyond what a pool survives: people are told exactly what is lost, and nothing is called lost that is only away.

use serde_json::{Value, json};
use xsan_tests::damage::Damage;
use xsan_tests::{Hosts, Random};

const BLOCK: usize = 4096;
const BLOCKS: usize = 1024;

fn content(block: usize) -> Vec<u8> {
    format!("block {block:>9} ").repeat(BLOCK / 16).into_bytes()
}

/// Three hosts, and a volume at n2 of which all is sealed.
async fn written() -> Hosts {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["pool", "create", "copies", "--replicas", "3"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--pool", "copies"]);
    let all: Vec<u8> = (0..BLOCKS).flat_map(content).collect();
    hosts.connect(1, "vm1").await.expect("served").write(0, &all, 0).await.expect("a write");
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1, 60);
    hosts
}

/// Flips a bit wherever a node has one of these blocks.
fn damage(hosts: &Hosts, node: usize, blocks: &[usize], random: &mut Random) {
    let path = hosts.dir(node).join("device.img");
    let contents: Vec<Vec<u8>> = blocks.iter().copied().map(content).collect();
    for (at, found) in (0..).step_by(BLOCK).zip(std::fs::read(&path).expect("the device").chunks(BLOCK)) {
        if contents.iter().any(|content| content == found) {
            Damage::flip(&path, at..at + BLOCK as u64, 1, random);
        }
    }
}

fn unreadable(hosts: &Hosts, at: usize) -> Value {
    hosts.ok(at, &["volume", "lost", "vm1", "--read"])["unreadable"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_the_blocks_are_named_of_which_no_good_copy_is_left() {
    let (hosts, mut random) = (written().await, Random::of_test());
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    // Two of them lie on either side of the first MiB's end.
    let lost = [7, 255, 256];
    // The cache has this one then.
    guest.read(7 * BLOCK as u64, BLOCK as u64).await.expect("a read");
    (1..=3).for_each(|node| damage(&hosts, node, &lost, &mut random));
    (1..=2).for_each(|node| damage(&hosts, node, &[8, 900], &mut random));
    let expected = json!([{ "offset": 7 * BLOCK, "bytes": BLOCK }, { "offset": 255 * BLOCK, "bytes": 2 * BLOCK }]);
    for at in [1, 2] {
        assert_eq!(unreadable(&hosts, at), expected, "asked at n{at}");
    }
    for block in lost {
        guest.write((block * BLOCK) as u64, &content(block), 0).await.expect("a write");
    }
    assert_eq!(unreadable(&hosts, 1), json!([]));
    let all = guest.read(0, (BLOCKS * BLOCK) as u64).await.expect("a read");
    assert!(all.into_iter().eq((0..BLOCKS).flat_map(content)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_whose_good_copy_is_away_is_not_called_lost() {
    let (mut hosts, mut random) = (written().await, Random::of_test());
    hosts.kill(3);
    (1..=2).for_each(|node| damage(&hosts, node, &[7], &mut random));
    let refused = hosts.run(1, &["volume", "lost", "vm1", "--read"]);
    assert!(refused.code != 0 && refused.stderr.contains("it is not known"), "{refused:?}");
    hosts.restart(3);
    hosts.wait_until_whole(1, 60);
    assert_eq!(unreadable(&hosts, 1), json!([]));
}
