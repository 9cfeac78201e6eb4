//! Whatever happens to an object: never wrong data, and the damage is told with its ranges.

use crate::store::{memory, names};
use crate::support::{BLOCK, Empty, Kept, Volume, back_up, quiet, repository};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_backup::{Depth, Error, Objects, Repository};
use xsan_types::Random;

/// A few backups with runs and packs that they share.
async fn history(objects: &Arc<dyn Objects>) -> (Repository, Vec<Kept>) {
    let repository = repository(objects.clone(), 100).await;
    let mut random = Random::new(5);
    let mut volume = Volume(vec![0; 1000]);
    (0..30).for_each(|_| volume.write(&mut random, 60));
    let mut kept = vec![back_up(&repository, &volume, 0, None).await.unwrap()];
    for (snapshot, writes) in [(1, 30), (2, 3)] {
        (0..writes).for_each(|_| volume.write(&mut random, 2));
        kept.push(back_up(&repository, &volume, snapshot, kept.last()).await.unwrap());
    }
    (repository, kept)
}

async fn read(objects: &Arc<dyn Objects>, name: &str) -> Vec<u8> {
    objects.get(name.into(), None, u64::MAX).await.unwrap().unwrap()
}

/// Restores every backup as far as it goes, and compares what is lost with what `verify` has told.
async fn assert_reported(repository: &Repository, kept: &[Kept], context: &str) -> usize {
    let report = repository.verify(Depth::Full, None, quiet()).await.unwrap();
    for kept in kept {
        let id = kept.backup.id;
        let reported = report.damaged.iter().find(|damaged| damaged.id == id);
        let target = Empty::new(kept.backup.bytes);
        let is_gone = match repository.restore(id, target.clone(), true, quiet()).await {
            Ok(restored) => {
                assert_eq!(reported.map_or(&[][..], |reported| &reported.ranges), restored, "{context}");
                let lost: BTreeSet<u64> = restored.iter().flat_map(|range| range.start.0..range.end().0).collect();
                assert_eq!(reported.map_or(0, |reported| reported.blocks), lost.len() as u64, "{context}");
                let differences = target.differences(&kept.volume);
                assert!(differences.iter().all(|lba| lost.contains(lba)), "{context}: wrong data, and nobody is told");
                false
            }
            Err(Error::Unknown(_)) => true,
            Err(error) => {
                assert!(matches!(error, Error::Damaged { .. }) && reported.is_some(), "{context}: {error}");
                false
            }
        };
        let target = Empty::new(kept.backup.bytes);
        match repository.restore(id, target.clone(), false, quiet()).await {
            Ok(_) => assert!(reported.is_none() && target.differences(&kept.volume).is_empty(), "{context}"),
            Err(error) => assert!(is_gone || reported.is_some(), "{context}: {error}"),
        }
    }
    assert_eq!(report.objects.is_empty(), report.damaged.is_empty(), "{context}: {report:?}");
    report.damaged.len()
}

#[tokio::test]
async fn every_damaged_missing_or_swapped_object_is_told_with_its_ranges() {
    let objects = memory();
    let (repository, kept) = history(&objects).await;
    assert_eq!(assert_reported(&repository, &kept, "sound").await, 0);
    let names = names(&objects).await;
    let mut random = Random::new(9);
    for (number, name) in names.iter().enumerate() {
        let sound = read(&objects, name).await;
        let mut flipped = sound.clone();
        let at = random.below(sound.len() as u64) as usize;
        flipped[at] ^= 1 << random.below(8);
        let other = read(&objects, &names[(number + 1) % names.len()]).await;
        let forms = [
            ("a flipped bit", Some(flipped)),
            ("cut short", Some(sound[..random.below(sound.len() as u64) as usize].to_vec())),
            ("empty", Some(Vec::new())),
            ("longer", Some([&sound[..], &[0; 7]].concat())),
            ("another object", Some(other)),
            ("missing", None),
        ];
        for (what, bytes) in forms {
            match bytes {
                Some(bytes) => objects.put(name.clone(), bytes).await.unwrap(),
                None => objects.delete(vec![name.clone()]).await.unwrap(),
            }
            let damaged = assert_reported(&repository, &kept, &format!("{name}: {what}")).await;
            let may_be_fine = what == "missing" && name.starts_with("backups/") || what == "longer";
            assert!(damaged > 0 || may_be_fine, "{name}: {what}");
        }
        objects.put(name.clone(), sound).await.unwrap();
    }
    assert_eq!(assert_reported(&repository, &kept, "sound again").await, 0);
}

#[tokio::test]
async fn a_quick_look_finds_what_is_missing_or_cut_short() {
    let objects = memory();
    let (repository, kept) = history(&objects).await;
    let quick = || repository.verify(Depth::Quick, None, quiet());
    assert_eq!(quick().await.unwrap().objects, []);
    let pack = names(&objects).await.into_iter().find(|name| name.starts_with("packs/")).unwrap();
    let sound = read(&objects, &pack).await;
    objects.put(pack.clone(), sound[..sound.len() - 1].to_vec()).await.unwrap();
    let report = quick().await.unwrap();
    assert!(pack.starts_with(&report.objects[0].name) && !report.damaged.is_empty(), "{report:?}");
    // Nothing is built upon it.
    let error = back_up(&repository, &kept[2].volume, 9, Some(&kept[2])).await.unwrap_err();
    assert!(matches!(error, Error::BaseDamaged { objects: 1, .. }), "{error}");
    objects.put(pack, sound).await.unwrap();
    let index = objects.list("index/".into()).await.unwrap().into_iter().map(|object| object.name);
    objects.delete(index.collect()).await.unwrap();
    let error = back_up(&repository, &kept[2].volume, 9, Some(&kept[2])).await.unwrap_err();
    assert!(matches!(error, Error::BaseDamaged { .. }), "{error}");
    let whole = back_up(&repository, &kept[2].volume, 9, None).await.unwrap();
    let only = repository.verify(Depth::Full, Some([whole.backup.id].into()), quiet()).await.unwrap();
    assert_eq!((only.backups, only.objects.len()), (1, 0));
}

#[tokio::test]
async fn a_prune_deletes_nothing_while_a_root_is_damaged() {
    let objects = memory();
    let (repository, kept) = history(&objects).await;
    let damaged = kept[1].backup.id;
    let name = format!("backups/{damaged}");
    objects.put(name, vec![1; 600]).await.unwrap();
    assert_eq!(repository.list().await.unwrap().damaged.len(), 1);
    let before = names(&objects).await.len();
    let error = repository.prune(&[], &[], Duration::MAX).await.unwrap_err();
    assert!(matches!(error, Error::Damaged { .. }), "{error}");
    assert_eq!(names(&objects).await.len(), before);
    repository.prune(&[damaged], &[], Duration::MAX).await.unwrap();
    assert_eq!(assert_reported(&repository, &[kept[0].clone(), kept[2].clone()], "pruned").await, 0);
}

#[tokio::test]
async fn random_bytes_in_place_of_any_object_end_no_process() {
    let objects = memory();
    let (repository, kept) = history(&objects).await;
    let mut random = Random::new(11);
    for name in names(&objects).await {
        let sound = read(&objects, &name).await;
        for _ in 0..3 {
            let length = random.below(2 * BLOCK as u64);
            let mut bytes: Vec<u8> = (0..length).map(|_| random.word() as u8).collect();
            let known = bytes.len().min(sound.len()).min(random.below(64) as usize);
            bytes[..known].copy_from_slice(&sound[..known]);
            objects.put(name.clone(), bytes).await.unwrap();
            repository.verify(Depth::Full, None, quiet()).await.unwrap();
            for kept in &kept {
                let _ = repository.restore(kept.backup.id, Empty::new(kept.backup.bytes), true, quiet()).await;
            }
        }
        objects.put(name, sound).await.unwrap();
    }
}
