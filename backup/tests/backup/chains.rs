//! Random chains of backups, and how much one of them moves.

use crate::store::{memory, names};
use crate::support::{Kept, Snapshot, Volume, assert_reads, assert_restores, back_up, new_backup, quiet, repository};
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_backup::{Depth, Progress};
use xsan_types::{BLOCK_BYTES, Random};

/// Writes, trims and resizes between backups of any earlier base; some are pruned; all that are left give back what
/// they were made of.
async fn chain(seed: u64) {
    let mut random = Random::new(seed);
    let objects = memory();
    let pack_blocks = 1 + random.below(60);
    let repository = repository(objects.clone(), pack_blocks).await;
    let mut volume = Volume(vec![0; 1 + random.below(1000) as usize]);
    let mut kept: Vec<Kept> = Vec::new();
    for snapshot in 0..12 {
        for _ in 0..random.below(12) {
            match random.below(8) {
                0 => volume.trim(&mut random, 300),
                1 => volume.0.resize(1 + random.below(1000) as usize, 0),
                2 => volume.write(&mut random, 500),
                _ => volume.write(&mut random, 3),
            }
        }
        let base = if random.one_in(6) { None } else { kept.get(random.below(kept.len() as u64) as usize).cloned() };
        let base = if random.one_in(4) { base } else { base.and(kept.last().cloned()) };
        kept.push(back_up(&repository, &volume, snapshot, base.as_ref()).await.unwrap());
        if random.one_in(3) {
            let gone: Vec<Kept> = kept.extract_if(.., |_| random.one_in(2)).collect();
            let gone: Vec<_> = gone.iter().map(|kept| kept.backup.id).collect();
            repository.prune(&gone, &[], Duration::MAX).await.unwrap();
        }
        if snapshot % 4 == 3 {
            for kept in &kept {
                assert_restores(&repository, kept, &format!("seed {seed}, after {snapshot}")).await;
            }
        }
    }
    for kept in &kept {
        assert_reads(&repository, kept, &mut random, &format!("seed {seed}")).await;
    }
    let report = repository.verify(Depth::Full, None, quiet()).await.unwrap();
    assert_eq!(
        (report.backups, &report.objects[..], &report.damaged[..]),
        (kept.len(), &[][..], &[][..]),
        "seed {seed}"
    );
    let mut listed = repository.list().await.unwrap().backups;
    listed.sort_by_key(|backup| backup.id);
    kept.sort_by_key(|kept| kept.backup.id);
    assert!(listed.iter().eq(kept.iter().map(|kept| &kept.backup)), "seed {seed}");
    let all: Vec<_> = listed.iter().map(|backup| backup.id).collect();
    repository.prune(&all, &[], Duration::MAX).await.unwrap();
    assert_eq!(names(&objects).await, [""; 0], "seed {seed}: nothing stays of nothing");
}

#[tokio::test]
async fn every_point_of_random_chains_is_restored_and_read_at_random() {
    for seed in 0..50 {
        chain(seed).await;
    }
}

#[tokio::test]
async fn a_hundredth_changed_at_random_is_a_hundredth_read_and_sent() {
    const BLOCKS: u64 = 20_000;
    let mut random = Random::new(1);
    // Content that does not compress.
    let mut volume = Volume((0..BLOCKS).map(|_| random.word() / 3 * 3).collect());
    let repository = repository(memory(), 8192).await;
    let first = back_up(&repository, &volume, 0, None).await.unwrap();
    assert!(first.backup.sent_bytes > BLOCKS * BLOCK_BYTES);
    for _ in 0..BLOCKS / 100 {
        volume.0[random.below(BLOCKS) as usize] = random.word() / 3 * 3;
    }
    let source = Snapshot::new(&volume, Some(&first.volume));
    let reported = Arc::new(Mutex::new(Vec::new()));
    let on_progress = Arc::new({
        let reported = reported.clone();
        move |progress: Progress| reported.lock().unwrap().push(progress)
    });
    let new = new_backup(1, Some(first.backup.id));
    let backup = repository.back_up(source.clone(), new, on_progress).await.unwrap();
    let read = source.read_blocks.load(Ordering::Relaxed);
    assert!(read <= BLOCKS / 100, "{read} blocks read");
    assert!(backup.sent_bytes < BLOCKS / 100 * BLOCK_BYTES * 103 / 100, "{} bytes sent", backup.sent_bytes);
    let last = *reported.lock().unwrap().last().unwrap();
    assert_eq!(last, Progress { done: read * BLOCK_BYTES, total: read * BLOCK_BYTES });
    assert_restores(&repository, &Kept { backup, volume }, "after 1 %").await;
}

#[tokio::test]
async fn an_unchanged_volume_sends_nothing_but_a_root() {
    let objects = memory();
    let repository = repository(objects.clone(), 8192).await;
    let volume = Volume((0..500).collect());
    let first = back_up(&repository, &volume, 0, None).await.unwrap();
    let before = names(&objects).await.len();
    let second = back_up(&repository, &volume, 1, Some(&first)).await.unwrap();
    assert_eq!((second.backup.sent_bytes, names(&objects).await.len()), (0, before + 1));
    assert_restores(&repository, &second, "unchanged").await;
}
