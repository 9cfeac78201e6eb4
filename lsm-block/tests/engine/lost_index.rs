//! Index segments are lost (docs/design/index.md#lost-pages): what is reported as readable stays readable, and the rest of the volume goes on.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::index::{PageCache, Policy, SegmentKind};
use lsm_block::{AckPolicy, Piece, Tuning, Volume};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme, SegmentName};

pub const BLOCKS: u64 = SIZE / BLOCK_BYTES;
const MINUTE: Duration = Duration::from_secs(60);

/// Small pages make trees of several levels.
pub fn tuning() -> Tuning {
    Tuning { index: Policy { page_bytes_max: 512, ..Policy::default() }, clean_after: 1000 * MINUTE, ..Rig::tuning() }
}

pub fn bytes(blocks: Range<u64>) -> Range<u64> {
    blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES
}

/// A volume, and what it must hold.
pub struct Written {
    pub rig: Rig,
    pub volume: Arc<Volume>,
    pub image: Vec<u8>,
}

impl Written {
    pub async fn empty(env: &Env) -> Self {
        let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let volume = rig.open_tuned(tuning()).await;
        Self { rig, volume, image: vec![0; SIZE as usize] }
    }

    /// Full, with a checkpoint.
    pub async fn full(env: &Env) -> Self {
        let mut written = Self::empty(env).await;
        written.write(0..BLOCKS, 1).await;
        written.volume.checkpoint().await.expect("a checkpoint");
        written
    }

    pub async fn write(&mut self, blocks: Range<u64>, round: u64) {
        for block in blocks {
            let data = format!("{round:>6} {block:>8} ").repeat(BLOCK_BYTES as usize / 16).into_bytes();
            self.image[(block * BLOCK_BYTES) as usize..][..data.len()].copy_from_slice(&data);
            self.volume.write(block * BLOCK_BYTES, Buf::copied(&data), false).await.expect("a write");
        }
    }

    /// The segment of the registered root.
    pub fn root(&self) -> SegmentName {
        self.rig.registers.get(VOLUME).and_then(|register| register.checkpoint).expect("a checkpoint").segment
    }

    /// Ends the process, and its cache with it.
    pub fn crash(&mut self) {
        self.volume.abandon();
        self.rig.cache = Arc::new(PageCache::new(1 << 20));
    }

    pub async fn restart(&mut self) {
        self.crash();
        self.volume = self.rig.open_tuned(tuning()).await;
    }

    /// Exactly the blocks of `lost` fail, and all others are right.
    async fn assert_reads_all_but(&self, lost: &[Range<u64>]) {
        for (offset, expected) in (0..).step_by(BLOCK_BYTES as usize).zip(self.image.chunks(BLOCK_BYTES as usize)) {
            let read = self.volume.read(offset, BLOCK_BYTES).await;
            match lost.iter().any(|range| range.contains(&offset)) {
                true => assert!(read.is_err(), "byte {offset} is not lost"),
                false => {
                    assert!(matches!(read.as_deref(), Ok([Piece::Data(data)]) if **data == *expected), "byte {offset}")
                }
            }
        }
    }
}

#[test]
fn an_owner_rewrites_lost_pages_that_it_has_in_memory() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.rig.store.lose_segment(written.root());
        env.sleep(MINUTE).await;
        let status = written.volume.status();
        assert_eq!((status.segments_lost, status.segments_with_holes, status.counters.checkpoints), (0, 0, 2));
        written.restart().await;
        written.assert_reads_all_but(&[]).await;
    });
}

#[test]
fn what_a_read_check_calls_readable_is_readable_after_a_restart() {
    in_jumping_time(async |env| {
        for is_root_damaged in [true, false] {
            let mut written = Written::full(&env).await;
            // No shard is missing, so repair notices nothing.
            let root = written.root();
            let length = written.rig.store.body(root).expect("its segment").len() as u64;
            written.rig.store.damage(root, if is_root_damaged { length - BLOCK_BYTES } else { 9 * BLOCK_BYTES });
            for offset in (0..SIZE).step_by(1 << 20) {
                assert_eq!(written.volume.unreadable(offset, 1 << 20).await.expect("it is read"), []);
            }
            written.restart().await;
            written.assert_reads_all_but(&[]).await;
        }
    });
}

/// The pages of some blocks are gone, and so is the cache. The root is intact.
pub async fn lose_pages_of(written: &mut Written, blocks: Range<u64>) {
    written.write(blocks, 2).await;
    written.volume.checkpoint().await.expect("a checkpoint");
    let lost = written.root();
    written.write(BLOCKS - 1..BLOCKS, 3).await;
    written.volume.checkpoint().await.expect("a checkpoint");
    written.crash();
    written.rig.store.lose_segment(lost);
}

#[test]
fn pages_that_are_gone_are_named_and_the_rest_of_the_volume_goes_on() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        lose_pages_of(&mut written, 100..200).await;
        written.restart().await;
        env.sleep(MINUTE).await;
        let lost = written.volume.lost().await.expect("the ranges");
        let [gap] = &lost[..] else { panic!("{lost:?}") };
        assert!(
            gap.start <= 100 * BLOCK_BYTES && 200 * BLOCK_BYTES <= gap.end && gap.end < SIZE - BLOCK_BYTES,
            "{gap:?}"
        );
        assert_eq!(written.volume.unreadable(0, SIZE).await.expect("it is read"), lost);
        written.assert_reads_all_but(&lost).await;

        // More checkpoints than a root has trees, by owners that know of the loss and by successors that do not.
        for block in 150..162 {
            written.write(block..block + 1, 4).await;
            match block % 2 {
                0 => written.volume.checkpoint().await.expect("a checkpoint"),
                _ => written.restart().await,
            }
        }
        let rest = [gap.start..150 * BLOCK_BYTES, 162 * BLOCK_BYTES..gap.end];
        written.assert_reads_all_but(&rest).await;
        env.sleep(2 * MINUTE).await;
        assert_eq!(written.volume.lost().await.expect("the ranges"), rest);
        let checkpoints = written.volume.status().counters.checkpoints;
        env.sleep(10 * MINUTE).await;
        assert_eq!(written.volume.status().counters.checkpoints, checkpoints, "an idle volume writes checkpoints");
    });
}

#[test]
fn a_volume_with_lost_pages_rolls_back_to_a_healthy_snapshot() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        let (healthy, image) = (written.volume.pin().await.expect("a snapshot"), written.image.clone());
        lose_pages_of(&mut written, 0..BLOCKS).await;
        written.restart().await;
        written.write(7..8, 4).await;
        let kept = written.volume.pin().await.expect("a snapshot");
        written.volume.close().await.expect("a hand-over");
        Volume::roll_back(written.rig.config(tuning()), healthy, SIZE, kept).await.expect("a rollback");
        written.restart().await;
        written.image = image;
        written.assert_reads_all_but(&[]).await;

        written.volume.unpin(vec![kept.segment.number]).await.expect("it is deleted");
        env.sleep(MINUTE).await;
        assert_eq!(written.volume.status().segments_lost, 0);
        let segments = written.volume.index().segments();
        let mut of_index = segments.iter().filter(|segment| segment.kind == SegmentKind::Index);
        assert!(of_index.all(|segment| written.rig.store.body(segment.sealed.name).is_some()));
    });
}
