//! Random access: what it costs, and what damage does. `chains` and `golden` compare it with restores.

use crate::store::{Fate, Faulty, Hesitant, memory, names};
use crate::support::{Kept, Volume, back_up, env, repository};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_backup::{Error, Objects, Reader, Repository};
use xsan_types::{BlockRange, Lba, Random};

fn range(start: u64, count: u64) -> BlockRange {
    BlockRange { start: Lba(start), count }
}

fn full(blocks: u64) -> Volume {
    Volume((0..blocks).map(|lba| lba * 3 + 1).collect())
}

/// A full backup, and others that each change one block in a hundred.
async fn chain(objects: &Arc<dyn Objects>, mut volume: Volume, backups: u64) -> Kept {
    let (repository, mut random) = (repository(objects.clone(), 8192).await, Random::new(3));
    let mut kept = None;
    for snapshot in 0..backups {
        kept = Some(back_up(&repository, &volume, snapshot, kept.as_ref()).await.unwrap());
        (0..volume.0.len() / 100).for_each(|_| volume.write(&mut random, 1));
    }
    kept.unwrap()
}

/// A reader, and a function that returns the number of requests since it was last called.
async fn counted(objects: &Arc<dyn Objects>, kept: &Kept) -> (Reader, impl Fn() -> u64) {
    let slow: Arc<dyn Objects> = Hesitant::new(objects, 1, 20);
    let counted = Faulty::new(&slow, |_| Fate::Fine);
    let reader = Repository::open(env(), counted.clone(), None).await.unwrap().reader(kept.backup.id).await.unwrap();
    (reader, move || counted.requests.swap(0, Ordering::SeqCst))
}

#[tokio::test]
async fn a_read_takes_few_requests_and_concurrent_reads_share_them() {
    let objects = memory();
    let kept = chain(&objects, full(10_000), 1).await;
    let (reader, requests) = counted(&objects, &kept).await;
    assert_eq!(requests(), 2, "the head and the root");
    let reads = (0..20).map(|lba| {
        let reader = reader.clone();
        tokio::spawn(
            async move { (reader.data(Lba(lba), 1).await.unwrap(), reader.read(range(lba, 1)).await.unwrap()) },
        )
    });
    futures::future::try_join_all(reads).await.unwrap();
    assert_eq!(requests(), 4, "a part, a listing, a table and a piece");
    for (read, expected) in [(range(9000, 1), 2), (range(100, 1), 1), (range(1000, 2048), 1), (range(1500, 99), 0)] {
        assert!(reader.read(read).await.unwrap() == kept.volume.content(read));
        assert_eq!(requests(), expected, "{read:?}");
    }
    for outside in [range(9999, 2), range(0, 2049), range(u64::MAX, 2)] {
        assert!(matches!(reader.read(outside).await, Err(Error::ReadRange(_))));
    }
}

#[tokio::test]
async fn a_long_chain_that_exceeds_the_cache_is_read_in_order_with_about_one_fetch_of_each_piece() {
    const BLOCKS: u64 = 32_000;
    const BACKUPS: u64 = 40;
    let objects = memory();
    let kept = chain(&objects, full(BLOCKS), BACKUPS).await;
    let (reader, requests) = counted(&objects, &kept).await;
    for read in (0..BLOCKS).step_by(16).map(|lba| range(lba, 16)) {
        assert!(reader.read(read).await.unwrap() == kept.volume.content(read));
    }
    let (pieces, requests) = ((BLOCKS + (BACKUPS - 1) * BLOCKS / 100) / 32, requests());
    assert!(requests < (pieces + 2 * BACKUPS) * 105 / 100, "{requests} requests for {pieces} pieces");
}

#[tokio::test]
async fn damage_fails_reads_with_the_name_of_the_object_until_it_is_repaired() {
    let objects = memory();
    // The holes make the first run too large to be merged.
    let mut random = Random::new(4);
    let kept = chain(&objects, Volume((0..500).map(|_| random.below(3)).collect()), 3).await;
    let repository = Repository::open(env(), objects.clone(), None).await.unwrap();
    let mut failed = 0;
    for name in names(&objects).await.into_iter().filter(|name| !name.starts_with("backups/")) {
        let sound = objects.get(name.clone(), None, u64::MAX).await.unwrap().unwrap();
        let mut flipped = sound.clone();
        *flipped.last_mut().unwrap() ^= 1;
        for damaged in [Some(flipped), Some(sound[..sound.len() / 2].to_vec()), None] {
            match damaged {
                Some(bytes) => objects.put(name.clone(), bytes).await.unwrap(),
                None => objects.delete(vec![name.clone()]).await.unwrap(),
            }
            let (reader, mut errors) = (repository.reader(kept.backup.id).await.unwrap(), 0);
            for read in (0..500).step_by(10).map(|lba| range(lba, 10)) {
                match reader.read(read).await {
                    Ok(blocks) => assert!(blocks == kept.volume.content(read), "{name}: {read:?}"),
                    Err(Error::Damaged { name: reported, .. }) if name.starts_with(&reported) => errors += 1,
                    Err(error) => panic!("{name}: {error}"),
                }
                if let Ok((ranges, until)) = reader.data(read.start, 1).await {
                    let with_data =
                        kept.volume.0[read.start.0 as usize..until.0 as usize].iter().filter(|&&it| it != 0);
                    assert_eq!(ranges.iter().map(|it| it.count).sum::<u64>(), with_data.count() as u64, "{name}");
                }
            }
            failed += u32::from(errors > 0);
            objects.put(name.clone(), sound.clone()).await.unwrap();
            assert!(reader.read(range(0, 500)).await.unwrap() == kept.volume.content(range(0, 500)), "{name}");
        }
    }
    assert!(failed >= 5 * 3, "three packs and two runs are needed: {failed}");
}

#[tokio::test]
async fn packs_beyond_the_first_page_of_a_listing_are_found() {
    let repository = repository(memory(), 1).await;
    let kept = back_up(&repository, &Volume((1..=1200).collect()), 0, None).await.unwrap();
    let reader = repository.reader(kept.backup.id).await.unwrap();
    assert!(reader.read(range(490, 700)).await.unwrap() == kept.volume.content(range(490, 700)));
}
