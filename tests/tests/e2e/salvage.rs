//! The index of a volume is damaged beyond what its pool survives, and its data is not (docs/design/index.md#salvage).

use serde_json::{Value, json};
use std::cmp::Reverse;
use std::os::unix::fs::FileExt;
use xsan_tests::{Hosts, eventually};

const BLOCK: usize = 4096;
const SIZE: usize = 1024 * BLOCK;

fn content(round: usize, blocks: std::ops::Range<usize>) -> Vec<u8> {
    blocks.flat_map(|block| format!("{round:>6} {block:>8} ").repeat(BLOCK / 16).into_bytes()).collect()
}

async fn write(hosts: &Hosts, image: &mut [u8], round: usize, blocks: std::ops::Range<usize>) {
    let (offset, data) = (blocks.start * BLOCK, content(round, blocks));
    image[offset..][..data.len()].copy_from_slice(&data);
    let mut guest = hosts.connect(1, "v").await.expect("served");
    guest.write(offset as u64, &data, 0).await.expect("a write");
    guest.flush().await.expect("a flush");
}

async fn read(hosts: &Hosts, volume: &str) -> Vec<u8> {
    hosts.connect(1, volume).await.expect("served").read(0, SIZE as u64).await.expect("a read")
}

/// Three hosts at 2+1. Volume `v` is served by n1, and has the snapshot `healthy`.
async fn with_snapshot() -> (Hosts, Vec<u8>) {
    let (hosts, mut image) = (Hosts::with_devices_of(3, "128MiB"), vec![0; SIZE]);
    hosts.ok(1, &["volume", "create", "v", "--size", "4MiB"]);
    write(&hosts, &mut image, 1, 0..1024).await;
    hosts.ok(1, &["snapshot", "create", "v", "--name", "healthy"]);
    (hosts, image)
}

/// Volume and number of the index segment that a block of a device belongs to (docs/format/index.md).
fn index_segment(block: &[u8]) -> Option<(Reverse<u64>, u64)> {
    let at = match &block[..4] {
        b"XIPG" => 16,
        b"XIRT" => 48,
        _ => return None,
    };
    let field = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("8 bytes"));
    Some((Reverse(field(8)), field(at)))
}

/// Overwrites the pages and the root of the first volume's newest index segment. If it has both,
/// parity does not help: both data shards are hit.
fn destroy_newest_index_segment(hosts: &Hosts) {
    let paths: Vec<_> = (1..=3).map(|node| hosts.dir(node).join("device.img")).collect();
    let devices: Vec<Vec<u8>> = paths.iter().map(|path| std::fs::read(path).expect("the device")).collect();
    let newest = devices.iter().flat_map(|device| device.chunks(BLOCK)).filter_map(index_segment).max();
    assert!(newest.is_some(), "no index was found");
    for (path, device) in paths.iter().zip(&devices) {
        let file = std::fs::File::options().write(true).open(path).expect("the device");
        for (at, _) in (0..).zip(device.chunks(BLOCK)).filter(|(_, block)| index_segment(block) == newest) {
            file.write_all_at(&[0xa5; BLOCK], at * BLOCK as u64).expect("a write");
        }
        file.sync_all().expect("a flush");
    }
}

fn until_unused(hosts: &Hosts) {
    eventually("no volume has clients", || match hosts.status(1)["volumes"].clone() {
        Value::Array(volumes) if volumes.iter().all(|volume| volume["clients"] == 0) => Ok(()),
        volumes => Err(volumes.to_string()),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_reported_as_readable_is_readable_after_a_restart() {
    let (mut hosts, mut image) = with_snapshot().await;
    write(&hosts, &mut image, 2, 7..8).await;
    hosts.ok(1, &["snapshot", "create", "v", "--name", "second"]);
    destroy_newest_index_segment(&hosts);
    assert_eq!(hosts.ok(2, &["volume", "lost", "v", "--read"])["unreadable"], json!([]));
    hosts.kill_all();
    (1..=3).for_each(|node| hosts.restart(node));
    assert!(read(&hosts, "v").await == image);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_whose_index_is_gone_is_salvaged_and_rolled_back() {
    let (mut hosts, healthy) = with_snapshot().await;
    let mut image = healthy.clone();
    hosts.ok(1, &["volume", "set", "v", "--quota", "1GiB"]);
    write(&hosts, &mut image, 2, 300..600).await;

    // A reader at another host than the owner is a client too.
    let guest = hosts.connect(1, "v").await.expect("served");
    let reader = hosts.connect(3, "v#read-only").await.expect("admitted");
    drop(guest);
    eventually("only the reader is left", || match hosts.ok(1, &["volume", "stat", "v"]) {
        volume if volume["clients"] == 1 => Ok(()),
        volume => Err(volume.to_string()),
    });
    let refused = hosts.run(2, &["volume", "salvage", "v", "refused"]);
    assert!(refused.code == 2 && refused.stderr.contains("in use"), "{refused:?}");
    drop(reader);

    // Served by another host, and healthy.
    until_unused(&hosts);
    assert_eq!(hosts.ok(2, &["volume", "salvage", "v", "exact"])["is_exact"], true);
    assert!(read(&hosts, "exact").await == image);
    hosts.ok(1, &["volume", "delete", "exact", "--yes", "--force", "--now"]);

    write(&hosts, &mut image, 4, 7..8).await;
    hosts.ok(1, &["snapshot", "create", "v", "--name", "second"]);
    // These are only in the journal.
    write(&hosts, &mut image, 3, 590..602).await;
    hosts.kill_all();
    destroy_newest_index_segment(&hosts);
    (1..=3).for_each(|node| hosts.restart(node));
    let all = json!([{ "offset": 0, "bytes": SIZE }]);
    eventually("all of it is called lost", || match hosts.run(1, &["volume", "lost", "v", "--read"]) {
        lost if lost.code == 0 && lost.json()["ranges"] == all && lost.json()["unreadable"] == all => Ok(()),
        lost => Err(format!("{lost:?}")),
    });

    let salvaged = hosts.run(1, &["volume", "salvage", "v", "saved"]);
    assert_eq!(salvaged.code, 3, "{salvaged:?}");
    let report = salvaged.json();
    assert!(report["lost"]["bytes"] == 0 && report["unconfirmed"]["ranges"] == all, "{report}");
    assert!(read(&hosts, "saved").await == image);
    assert!(hosts.run(1, &["health"]).has_problem("VOLUME_SUSPECT", "saved", &[]), "it is not suspect");

    // The hosts were killed before they could record that the last client had left.
    hosts.ok(1, &["volume", "release", "v"]);
    let rolled_back = hosts.ok(1, &["snapshot", "rollback", "v@healthy", "--yes"]);
    assert_eq!(rolled_back["kept_volume"], "v-before-rollback-1");
    assert_eq!(hosts.ok(1, &["volume", "stat", "v"])["quota_bytes"], 1 << 30);
    assert!(read(&hosts, "v").await == healthy);
    let old = ["volume", "delete", "v-before-rollback-1", "--yes", "--with-snapshots", "--now"];
    eventually("the damaged volume can be deleted", || match hosts.run(1, &old) {
        deleted if deleted.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
    assert!(read(&hosts, "v").await == healthy);
}
