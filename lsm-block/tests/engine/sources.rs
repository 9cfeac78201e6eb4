//! Volumes with a source (P14).

use crate::rig::{Rig, SECTOR, SIZE, VOLUME, sector_of, seeds};
use crate::with_stalls_released;
use lsm_block::index::Policy;
use lsm_block::{AckPolicy, Piece, Tuning, Volume, VolumeError};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, Random, Scheme};

/// The end of the volume has no source.
const BLOCKS: u64 = SIZE / BLOCK_BYTES - 100;

/// What a sector of the source holds. Every fifth range of 16 blocks is a hole.
fn stamp(sector: u64) -> u32 {
    let block = sector * SECTOR / BLOCK_BYTES;
    if block >= BLOCKS || (block / 16).is_multiple_of(5) { 0 } else { 0x8000_0000 | sector as u32 }
}

fn content(blocks: Range<u64>) -> Buf {
    let sectors = blocks.start * BLOCK_BYTES / SECTOR..blocks.end * BLOCK_BYTES / SECTOR;
    Buf::copied(&sectors.flat_map(|sector| sector_of(stamp(sector))).collect::<Vec<u8>>())
}

fn give_source(rig: &mut Rig) {
    rig.registers.set_source(VOLUME, BLOCKS);
    for (sector, cell) in (0..).zip(&mut rig.oracle.cells) {
        (cell.current, cell.since_flush) = (stamp(sector), vec![stamp(sector)]);
    }
}

fn connect(volume: &Volume) {
    volume.set_source(Box::new(|blocks| {
        Box::pin(async move {
            xsan_env::yield_now().await;
            Ok(content(blocks))
        })
    }));
}

/// Small pages, and runs that are merged in steps.
async fn open(rig: &Rig) -> Arc<Volume> {
    let index = Policy { page_bytes_max: 512, rewrite_bytes_free: 0, step_bytes: 16 << 10, ..Policy::default() };
    let volume = rig.open_tuned(Tuning { index, delta_bytes_max: 32 << 10, ..Rig::tuning() }).await;
    connect(&volume);
    volume
}

async fn fill(volume: &Volume, blocks: Range<u64>) -> Result<(), VolumeError> {
    let (data, end) = (content(blocks.clone()), blocks.end);
    let is_hole = data.iter().all(|byte| *byte == 0);
    volume.fill(blocks.start, if is_hole { Piece::Hole(data.len() as u64) } else { Piece::Data(data) }).await?;
    volume.narrow_unfetched(end).await
}

async fn fill_at_random(volume: Arc<Volume>, mut dice: Random) -> Result<(), VolumeError> {
    for _ in 0..dice.below(3) {
        let start = if dice.below(4) == 0 { volume.unfetched_bounds().start } else { dice.below(BLOCKS) };
        let most = if dice.below(8) == 0 { 400 } else { 16 };
        fill(&volume, start..BLOCKS.min(start + 1 + dice.below(most))).await?;
    }
    Ok(())
}

#[test]
fn a_volume_equals_its_source_and_its_writes_through_fills_and_crashes() {
    for seed in 0..seeds(4) {
        with_stalls_released(seed, Scheme::rs(4, 2).unwrap(), seed % 2 == 0, AckPolicy::Replicated, async |mut rig| {
            give_source(&mut rig);
            let mut volume = open(&rig).await;
            for step in 0..40 {
                let context = format!("seed {seed}, step {step}");
                let fills = fill_at_random(Arc::clone(&volume), Random::new(seed << 8 | step));
                let what = rig.dice.below(12);
                if what > 1 {
                    // Either may reach the log first.
                    let filled = match what % 2 {
                        0 => futures::join!(fills, rig.change(&volume, true)).0,
                        _ => futures::join!(rig.change(&volume, true), fills).1,
                    };
                    filled.expect("a fill");
                    if what == 2 {
                        volume.checkpoint().await.expect("a checkpoint");
                    }
                    rig.check(&volume, false, &context).await;
                    continue;
                }
                futures::future::select(Box::pin(rig.change(&volume, false)), Box::pin(fills)).await;
                volume.abandon();
                if what == 0 {
                    rig.store.power_loss_everywhere();
                    rig.restart_all();
                }
                volume = open(&rig).await;
                let image = rig.read_all(&volume).await;
                rig.oracle.settle(&image, what == 0, &context);
            }
            assert!(matches!(volume.release_source().await, Err(VolumeError::Unfetched)) || !volume.needs_source());
            fill(&volume, 0..BLOCKS).await.expect("a fill");
            volume.release_source().await.expect("the source is released");
            volume.abandon();
            rig.store.power_loss_everywhere();
            rig.restart_all();
            // Without a source, an unfetched block would fail.
            let volume = rig.open().await;
            let image = rig.read_all(&volume).await;
            rig.oracle.settle(&image, false, &format!("seed {seed}, end"));
            volume.pin().await.expect("a snapshot");
        });
    }
}

#[test]
fn without_its_source_only_unfetched_blocks_fail_and_none_is_pinned() {
    with_stalls_released(1, Scheme::replica(3).unwrap(), false, AckPolicy::Replicated, async |mut rig| {
        give_source(&mut rig);
        let volume = rig.open().await;
        let read = |block: u64| volume.read(block * BLOCK_BYTES, BLOCK_BYTES);
        volume.write(20 * BLOCK_BYTES, content(30..31), false).await.expect("a write");
        volume.trim(21 * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
        for _ in 0..2 {
            assert!(matches!(read(20).await.as_deref(), Ok([Piece::Data(data)]) if **data == *content(30..31)));
            for hole in [21, BLOCKS] {
                assert!(matches!(read(hole).await.as_deref(), Ok([Piece::Hole(_)])));
            }
            for unfetched in [0, 19, 22, BLOCKS - 1] {
                assert!(matches!(read(unfetched).await, Err(VolumeError::Source { .. })), "block {unfetched}");
            }
            let partial = volume.write(22 * BLOCK_BYTES, Buf::copied(&[1; 512]), false).await;
            assert!(matches!(partial, Err(VolumeError::Source { .. })));
            assert_eq!(volume.unfetched(0..u64::MAX).await.expect("a lookup"), [0..20, 22..BLOCKS]);
            assert!(matches!(volume.pin().await, Err(VolumeError::Unfetched)));
            volume.checkpoint().await.expect("a checkpoint");
        }
    });
}

#[test]
fn a_read_ignores_what_the_source_says_after_its_block_was_filled() {
    with_stalls_released(1, Scheme::replica(3).unwrap(), false, AckPolicy::Replicated, async |mut rig| {
        give_source(&mut rig);
        let volume = rig.open().await;
        let weak = Arc::downgrade(&volume);
        volume.set_source(Box::new(move |blocks| {
            let volume = weak.upgrade().expect("the volume is open");
            // The copy ends, and somebody uses the source for something else.
            Box::pin(async move { fill(&volume, blocks).await.map(|()| content(50..51)) })
        }));
        let read = volume.read(20 * BLOCK_BYTES, BLOCK_BYTES).await;
        assert!(matches!(read.as_deref(), Ok([Piece::Data(data)]) if **data == *content(20..21)));
    });
}
