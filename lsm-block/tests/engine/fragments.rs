//! Large reads of blocks that small writes have scattered need few requests.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::{AckPolicy, Piece, Snapshot, Tuning, Volume};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, Scheme};

const BLOCK: usize = BLOCK_BYTES as usize;
const BLOCKS: usize = SIZE as usize / BLOCK;

struct Guest {
    rig: Rig,
    volume: Arc<Volume>,
    image: Vec<u8>,
}

impl Guest {
    /// A volume that was written sequentially.
    async fn new(env: &Env, segment_bytes: u64, clean_after: Duration) -> Self {
        let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
        let volume =
            rig.open_tuned(Tuning { segment_bytes, clean_after, clean_gain_bytes: u64::MAX, ..Rig::tuning() }).await;
        let image: Vec<u8> = (0..BLOCKS).flat_map(|block| (block as u32).to_le_bytes().repeat(BLOCK / 4)).collect();
        volume.write(0, Buf::copied(&image), false).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        Self { rig, volume, image }
    }

    async fn overwrite(&mut self, block: usize) {
        let bytes = self.rig.dice.word().to_le_bytes().repeat(BLOCK / 8);
        self.volume.write((block * BLOCK) as u64, Buf::copied(&bytes), false).await.expect("a write");
        self.image[block * BLOCK..][..BLOCK].copy_from_slice(&bytes);
    }

    /// Overwrites every third block, in a scattered order. `per_segment` of them are sealed together.
    async fn scatter(&mut self, per_segment: usize) {
        for step in 0..BLOCKS / 3 {
            self.overwrite(step * 37 % (BLOCKS / 3) * 3).await;
            if (step + 1) % per_segment == 0 {
                self.volume.checkpoint().await.expect("a checkpoint");
            }
        }
    }

    /// Reads and compares the whole volume. Returns the number of calls to the store.
    async fn scan(&self) -> u64 {
        let before = self.rig.store.calls();
        let mut found = Vec::new();
        for offset in (0..SIZE).step_by(1 << 20) {
            found.extend(bytes_of(self.volume.read(offset, 1 << 20).await.expect("a read")));
        }
        assert!(found == self.image);
        self.rig.store.calls() - before
    }
}

fn bytes_of(pieces: Vec<Piece>) -> Vec<u8> {
    let data = |piece| match piece {
        Piece::Data(data) => data.to_vec(),
        Piece::Hole(_) => panic!("a hole"),
    };
    pieces.into_iter().flat_map(data).collect()
}

const NEVER: Duration = Duration::from_secs(3600);

#[test]
fn a_scan_reads_through_overwritten_blocks_and_finds_the_new_ones_sorted() {
    in_jumping_time(async |env| {
        let mut guest = Guest::new(&env, 16 << 20, NEVER).await;
        guest.scatter(BLOCKS / 3).await;
        let calls = guest.scan().await;
        assert!(calls < 40, "{calls} calls for {} runs", BLOCKS / 3 * 2);
    });
}

#[test]
fn damage_matters_only_in_the_blocks_that_are_wanted() {
    in_jumping_time(async |env| {
        let mut guest = Guest::new(&env, 16 << 20, NEVER).await;
        let store = guest.rig.store.clone();
        let is_first = |name: &_| store.body(*name).unwrap().starts_with(&guest.image[..8 * BLOCK]);
        let first = store.segments(VOLUME).into_iter().find(is_first).expect("the first segment");
        guest.scatter(BLOCKS / 3).await;
        store.damage(first, 3 * BLOCK_BYTES);
        guest.scan().await;
        store.damage(first, 4 * BLOCK_BYTES);
        assert!(guest.volume.read(0, 1 << 20).await.is_err());
    });
}

#[test]
fn regions_that_are_scanned_twice_are_rewritten_in_order_while_guests_write() {
    in_jumping_time(async |env| {
        let mut guest = Guest::new(&env, 4 << 20, Duration::from_secs(1)).await;
        guest.scatter(16).await;
        let copied = |guest: &Guest| guest.volume.status().counters.copied_blocks;
        let before = copied(&guest);
        assert!(guest.scan().await > 180);
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(copied(&guest), before, "one scan rewrites nothing");
        guest.scan().await;
        for block in 0..20 {
            guest.overwrite(block * 70).await;
        }
        env.sleep(Duration::from_secs(60)).await;
        let calls = guest.scan().await;
        assert!(calls < 60, "{calls} calls");
        guest.volume.abandon();
        guest.volume = guest.rig.open().await;
        guest.scan().await;
    });
}

#[test]
fn blocks_that_a_snapshot_shares_are_rewritten_only_if_space_is_ample() {
    in_jumping_time(async |env| {
        let mut guest = Guest::new(&env, 4 << 20, Duration::from_secs(1)).await;
        guest.scatter(16).await;
        let (pinned, pinned_image) = (guest.volume.pin().await.expect("a snapshot"), guest.image.clone());
        let is_ample = Arc::new(AtomicBool::new(false));
        let answer = Arc::clone(&is_ample);
        guest.volume.ask_for_space_with(Box::new(move || Box::pin(std::future::ready(answer.load(Relaxed)))));
        let third_scan = async |guest: &Guest| {
            for _ in 0..2 {
                guest.scan().await;
                env.sleep(Duration::from_secs(60)).await;
            }
            guest.scan().await
        };
        assert!(third_scan(&guest).await > 180);
        assert_eq!(guest.volume.status().counters.copied_blocks, 0);
        is_ample.store(true, Relaxed);
        assert!(third_scan(&guest).await < 60);

        // Snapshots then need more than the volume does.
        for _ in 0..2 {
            guest.scatter(16).await;
            guest.volume.pin().await.expect("a snapshot");
        }
        assert!(third_scan(&guest).await > 180);
        let snapshot = Snapshot::open(guest.rig.config(Rig::tuning()), pinned, SIZE, true).await.expect("it opens");
        assert!(bytes_of(snapshot.read(0, SIZE).await.expect("a read")) == pinned_image);
    });
}
