//! The metadata copy on a device (docs/design/metadata.md#the-copy-on-the-data-disks).

use crate::{Bench, DEVICE, EIO, run, shard};
use xsan_env::memory::{Fault, Keep, Operation};
use xsan_node::Node;
use xsan_node::format::Extent;
use xsan_node::metadata_copy::format::{Header, SLOT_OFFSETS, encode_frame};
use xsan_node::metadata_copy::{CopyWriter, StoredCopy, read};
use xsan_wire::node::{NodeApi, NodeError};

const BYTES: u64 = 64 << 20;

async fn stored(bench: &Bench) -> Option<StoredCopy> {
    read(&bench.disk.open(), DEVICE).await.expect("a known version")
}

fn content(index: u64, bytes: usize) -> Vec<u8> {
    vec![index as u8; bytes]
}

/// Stores version `index` as the host does: as an update if possible, else as a base.
async fn store(writer: &mut CopyWriter, index: u64, base_bytes: usize) -> Result<(), NodeError> {
    if !writer.append([0, 1, index], &content(index, 100)).await? {
        writer.replace([0, 1, index], &content(index, base_bytes)).await?;
    }
    Ok(())
}

/// The index of a copy that [`store`] wrote, after checking all of its bytes.
fn checked_index(copy: &StoredCopy, base_bytes: usize) -> u64 {
    let (last, first) = (copy.position[2], copy.position[2] - copy.updates.len() as u64);
    assert!(copy.base == content(first, base_bytes), "the base of version {first}");
    assert_eq!(copy.updates, (first + 1..=last).map(|index| content(index, 100)).collect::<Vec<_>>());
    last
}

async fn writer(node: &Node) -> CopyWriter {
    node.copy_writer(DEVICE).await.expect("an open device")
}

#[test]
fn the_bytes_of_version_1_stay_as_they_are() {
    let golden = include_bytes!("../golden/metadata-copy-v1.bin");
    let salt = 0x0123_4567_89ab_cdef;
    let header =
        Header { device: DEVICE, salt, extents: vec![Extent { offset: 16 << 20, bytes: 32 << 10 }], is_clean: false };
    let frames = [encode_frame(salt, [1, 2, 3], b"base"), encode_frame(salt, [1, 2, 5], b"update")];
    assert!([header.encode(), frames.concat()].concat() == golden);
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        assert_eq!(stored(&bench).await, None);
        bench.disk.poke(SLOT_OFFSETS[1], golden);
        let copy = StoredCopy { position: [1, 2, 5], base: b"base".to_vec(), updates: vec![b"update".to_vec()] };
        assert_eq!(stored(&bench).await, Some(copy));
        // A damaged bit gives an older version or none, never other content.
        for at in (0..90).chain(4092..4096 + 52).chain(8192..8192 + 54) {
            bench.disk.flip_bit(SLOT_OFFSETS[1] + at, 3);
            let older = StoredCopy { position: [1, 2, 3], base: b"base".to_vec(), updates: Vec::new() };
            assert_eq!(stored(&bench).await, (at >= 8192).then_some(older), "byte {at}");
            bench.disk.flip_bit(SLOT_OFFSETS[1] + at, 3);
        }
    });
}

#[test]
fn the_first_base_erases_what_an_older_release_has_written_also_after_a_power_loss() {
    let secret = b"a mail password".repeat(2000);
    run(|env| async move {
        for nth in 1.. {
            let bench = Bench::new(&env, BYTES).await;
            for (salt, offset) in (1..).zip(SLOT_OFFSETS) {
                let header = Header { device: DEVICE, salt, extents: Vec::new(), is_clean: false };
                bench.disk.poke(offset, &[header.encode(), encode_frame(salt, [0, 1, salt], &secret)].concat());
                bench.disk.poke(offset + (300 << 10), &encode_frame(9, [0, 0, 1], &secret));
            }
            let node = bench.open(&env).await;
            bench.disk.fault_nth(Operation::Any, nth, Fault::ErrorAfter(EIO));
            let is_stored = store(&mut writer(&node).await, 3, 100).await.is_ok();
            let counters = bench.disk.counters();
            node.kill().await;
            bench.disk.power_off(Keep::Seed(nth));
            bench.disk.heal();
            let index = stored(&bench).await.expect("a copy").position[2];
            assert!(index == 3 || index == 2 && !is_stored, "request {nth}: {index}");
            let node = bench.open(&env).await;
            store(&mut writer(&node).await, 4, 100).await.unwrap();
            let slots = bench.disk.peek(SLOT_OFFSETS[0], 896 << 10);
            assert!(!slots.windows(15).any(|bytes| bytes == &secret[..15]), "request {nth}");
            if counters.reads + counters.writes + counters.flushes < nth {
                break;
            }
        }
    });
}

#[test]
fn a_power_loss_at_any_request_leaves_the_last_acknowledged_version_or_the_next() {
    // Larger than a slot, so that its extents are reserved as well.
    const BASE: usize = 460 << 10;
    run(|env| async move {
        for nth in 1.. {
            let bench = Bench::new(&env, BYTES).await;
            let node = bench.open(&env).await;
            bench.disk.fault_nth(Operation::Any, nth, Fault::ErrorAfter(EIO));
            let workload = async {
                let mut acknowledged = 0;
                // Each new writer begins with a base, so the first slot is overwritten once.
                for _ in 0..3 {
                    let mut writer = writer(&node).await;
                    if writer.position().map_or(0, |position| position[2]) != acknowledged {
                        // A read failed: the medium is faulty, which is not what this test is about.
                        return Err(acknowledged);
                    }
                    for _ in 0..2 {
                        store(&mut writer, acknowledged + 1, BASE).await.map_err(|_| acknowledged)?;
                        acknowledged += 1;
                    }
                }
                Ok(acknowledged)
            };
            let (Ok(acknowledged) | Err(acknowledged)) = workload.await;
            let counters = bench.disk.counters();
            node.kill().await;
            bench.disk.power_off(Keep::Seed(nth));
            bench.disk.heal();
            // Shards must not take the space of the copy.
            let node = bench.open(&env).await;
            for number in 1..=4 {
                node.put_shard(shard(number)).await.unwrap();
            }
            let found = stored(&bench).await.map_or(0, |copy| checked_index(&copy, BASE));
            assert!((acknowledged..=acknowledged + 1).contains(&found), "request {nth}: {found} after {acknowledged}");
            if counters.reads + counters.writes + counters.flushes < nth {
                assert_eq!(found, 6);
                break;
            }
        }
    });
}

#[test]
fn the_cost_of_an_update_does_not_depend_on_the_size_of_the_base() {
    // More than the metadata of 10,000 volumes.
    const BASE: usize = 4 << 20;
    const UPDATES: u64 = 2500;
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let mut writer = writer(&node).await;
        store(&mut writer, 1, BASE).await.unwrap();
        let before = bench.disk.counters().written_bytes;
        for index in 2..=UPDATES {
            store(&mut writer, index, BASE).await.unwrap();
        }
        let each = (bench.disk.counters().written_bytes - before) / UPDATES;
        assert!(each <= 8192, "{each} bytes for each update");
        let status = node.devices().await.unwrap()[0];
        assert_eq!((status.shards, status.members), (0, 0));
        assert!(status.used <= 4 * BASE as u64, "{} bytes used", status.used);
        node.close().await;
        let reopened = bench.open(&env).await.devices().await.unwrap()[0].used;
        assert_eq!(reopened, status.used, "the extents stay reserved");
        assert_eq!(checked_index(&stored(&bench).await.unwrap(), BASE), UPDATES);
    });
}

#[test]
fn a_full_disk_keeps_its_last_copy_and_does_not_fail() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let mut writer = writer(&node).await;
        store(&mut writer, 1, 1000).await.unwrap();
        assert_eq!(writer.replace([0, 1, 2], &vec![2; 63 << 20]).await, Err(NodeError::NoSpace));
        bench.disk.fill_from(0);
        assert_eq!(store(&mut writer, 2, 1000).await, Err(NodeError::NoSpace));
        assert_eq!(checked_index(&stored(&bench).await.unwrap(), 1000), 1);
        bench.disk.heal();
        store(&mut writer, 3, 1000).await.unwrap();
        assert_eq!(checked_index(&stored(&bench).await.unwrap(), 1000), 3);
        let status = node.devices().await.unwrap()[0];
        assert_eq!((status.failed, status.used), (false, 0));
    });
}

#[test]
fn a_slot_is_read_only_as_far_as_its_frames_go() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let node = bench.open(&env).await;
        let mut writer = writer(&node).await;
        for index in 1..=40 {
            store(&mut writer, index, 100).await.unwrap();
            let before = bench.disk.counters().read_bytes;
            assert_eq!(checked_index(&stored(&bench).await.unwrap(), 100), index);
            let (read, used) = (bench.disk.counters().read_bytes - before, (index + 1) * 4096);
            assert!(read <= used + (72 << 10), "{read} bytes for {index} frames");
        }
    });
}
