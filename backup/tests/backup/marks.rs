//! What a look has found is known to those who come later.

use crate::store::{Faulty, memory, names};
use crate::support::{Snapshot, Volume, assert_restores, back_up, env, new_backup, quiet, repository};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_backup::{Backup, BackupId, Depth, Repository};
use xsan_types::{BLOCK_BYTES, Random};

async fn look(repository: &Repository, depth: Depth) -> BTreeMap<BackupId, Depth> {
    let report = repository.verify(depth, None, quiet()).await.unwrap();
    repository.remember(depth, &report).await.unwrap();
    repository.list().await.unwrap().marked
}

#[tokio::test]
async fn a_damaged_backup_is_marked_until_as_deep_a_look_finds_it_sound() {
    let objects = memory();
    let repository = repository(objects.clone(), 100).await;
    let first = back_up(&repository, &Volume((1..300).collect()), 0, None).await.unwrap().backup.id;
    let second = back_up(&repository, &Volume((2..300).collect()), 1, None).await.unwrap().backup.id;
    let pack = names(&objects).await.into_iter().find(|name| name.starts_with(&format!("packs/{second}"))).unwrap();
    let sound = objects.get(pack.clone(), None, u64::MAX).await.unwrap().unwrap();
    let mut altered = sound.clone();
    altered[sound.len() / 2] ^= 1;

    objects.put(pack.clone(), altered).await.unwrap();
    assert_eq!(look(&repository, Depth::Quick).await, [].into());
    assert_eq!(look(&repository, Depth::Full).await, [(second, Depth::Full)].into());
    assert_eq!(look(&repository, Depth::Quick).await, [(second, Depth::Full)].into(), "it has read no content");
    objects.put(pack.clone(), sound.clone()).await.unwrap();
    assert_eq!(look(&repository, Depth::Full).await, [].into());

    objects.delete(vec![pack.clone()]).await.unwrap();
    assert_eq!(repository.lacking().await.unwrap(), [second].into());
    assert_eq!(look(&repository, Depth::Quick).await, [(second, Depth::Quick)].into());
    repository.prune(&[first], &[], Duration::MAX).await.unwrap();
    assert_eq!(repository.list().await.unwrap().marked, [(second, Depth::Quick)].into(), "a prune leaves the mark");
    objects.put(pack.clone(), sound).await.unwrap();
    assert_eq!((repository.lacking().await.unwrap(), look(&repository, Depth::Quick).await), ([].into(), [].into()));

    objects.delete(vec![pack]).await.unwrap();
    look(&repository, Depth::Quick).await;
    repository.prune(&[second], &[], Duration::MAX).await.unwrap();
    assert_eq!(names(&objects).await, [""; 0], "the mark goes with its backup");
}

#[tokio::test]
async fn a_try_that_a_newer_backup_has_overtaken_goes_soon_and_is_not_reported() {
    let objects = memory();
    let sound = repository(objects.clone(), 16).await;
    let volume = Volume((1..100).collect());
    let killed = || async { Repository::open(env(), Faulty::killed_at_root(&objects), None).await.unwrap() };
    back_up(&killed().await, &volume, 0, None).await.unwrap_err();
    let pruned = sound.prune(&[], &[], Duration::MAX).await.unwrap();
    assert_eq!((pruned.unfinished, pruned.given_up), (1, 0), "it can be gone on with");

    tokio::time::sleep(Duration::from_millis(20)).await;
    let kept = back_up(&sound, &volume, 1, None).await.unwrap();
    let pruned = sound.prune(&[], &[], Duration::MAX).await.unwrap();
    assert_eq!((pruned.unfinished, pruned.given_up), (0, 0), "it may be at work");
    tokio::time::sleep(Duration::from_millis(20)).await;
    back_up(&killed().await, &volume, 2, None).await.unwrap_err();
    // A week is to an hour as this is to some milliseconds.
    let pruned = sound.prune(&[], &[], Duration::from_secs(3)).await.unwrap();
    assert_eq!((pruned.unfinished, pruned.given_up), (1, 1), "the younger one stays");
    assert_restores(&sound, &kept, "after it was given up").await;
}

#[tokio::test]
async fn how_much_data_a_backup_has_is_known_before_it_is_restored() {
    let repository = repository(memory(), 16).await;
    let (mut random, mut volume) = (Random::new(4), Volume(vec![0; 1000]));
    (0..20).for_each(|_| volume.write(&mut random, 30));
    let first = back_up(&repository, &volume, 0, None).await.unwrap();
    (0..20).for_each(|_| volume.trim(&mut random, 10));
    volume.0.truncate(900);
    let second = back_up(&repository, &volume, 1, Some(&first)).await.unwrap();
    for kept in [first, second] {
        let blocks = kept.volume.0.iter().filter(|&&block| block != 0).count() as u64;
        assert_eq!(repository.data_bytes(kept.backup.id).await.unwrap(), blocks * BLOCK_BYTES);
    }
}

#[tokio::test]
async fn backups_are_listed_in_the_order_of_their_snapshots_whatever_their_dates() {
    let repository = repository(memory(), 16).await;
    for (snapshot, made_at) in [("v1@10", 5), ("v1@9", 900), ("v1@100", 1)] {
        let new = Backup { snapshot: snapshot.into(), made_at, ..new_backup(0, None) };
        repository.back_up(Snapshot::new(&Volume(vec![1]), None), new, quiet()).await.unwrap();
    }
    let listed: Vec<_> = repository.list().await.unwrap().backups.into_iter().map(|backup| backup.snapshot).collect();
    assert_eq!(listed, ["v1@9", "v1@10", "v1@100"]);
}
