//! Every request fails once, or is the last one of a killed process.

use crate::store::{Fate, Faulty, memory, names};
use crate::support::{Kept, Volume, assert_restores, back_up, repository};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_backup::{Error, Objects, Repository};
use xsan_types::{ErrorKind, Random};

const PACK_BLOCKS: u64 = 16;

/// Three backups, the last of a volume that was changed since.
async fn history(objects: &Arc<dyn Objects>) -> (Vec<Kept>, Volume) {
    let repository = repository(objects.clone(), PACK_BLOCKS).await;
    let mut random = Random::new(3);
    let mut volume = Volume(vec![0; 400]);
    let mut kept: Vec<Kept> = Vec::new();
    for snapshot in 0..3 {
        (0..20).for_each(|_| volume.write(&mut random, 8));
        kept.push(back_up(&repository, &volume, snapshot, kept.last()).await.unwrap());
    }
    (0..20).for_each(|_| volume.write(&mut random, 8));
    (kept, volume)
}

/// Whether the n-th request is the one, or one behind it.
fn from(at: u64, once: bool, fate: Fate, later: Fate) -> impl Fn(u64) -> Fate + Send + Sync + 'static {
    move |request| match request {
        _ if request == at => fate,
        _ if request > at && !once => later,
        _ => Fate::Fine,
    }
}

/// One of a list of faults, from request `at` on.
fn fault(kind: usize, at: u64) -> Box<dyn Fn(u64) -> Fate + Send + Sync> {
    match kind {
        0 => Box::new(from(at, true, Fate::Refused, Fate::Fine)),
        1 => Box::new(from(at, true, Fate::AnswerLost, Fate::Fine)),
        2 => Box::new(from(at, false, Fate::Full, Fate::Full)),
        // The process is killed before the request, or before its answer.
        3 => Box::new(from(at, false, Fate::Refused, Fate::Refused)),
        _ => Box::new(from(at, false, Fate::AnswerLost, Fate::Refused)),
    }
}

async fn open(objects: Arc<dyn Objects>) -> Result<Repository, Error> {
    let repository = Repository::open(crate::support::env(), objects, None).await?;
    Ok(repository.with_pack_blocks(PACK_BLOCKS))
}

/// Packs that were written under two names: the same number by two tries.
fn sent_twice(tries: &[&Faulty]) -> usize {
    let mut numbers: BTreeMap<String, usize> = BTreeMap::new();
    for written in tries.iter().map(|tried| tried.written.lock().unwrap()) {
        for name in written.iter().filter_map(|name| name.strip_prefix("packs/")) {
            *numbers.entry(name[33..41].to_owned()).or_default() += 1;
        }
    }
    numbers.values().filter(|&&count| count > 1).count()
}

#[tokio::test]
async fn a_backup_goes_on_after_any_fault_and_damages_none() {
    for kind in 0..5 {
        let mut failed = 0;
        for at in 0.. {
            let context = format!("fault {kind} at request {at}");
            let objects = memory();
            let (mut kept, volume) = history(&objects).await;
            let first = Faulty::new(&objects, fault(kind, at));
            let tried = match open(first.clone()).await {
                Ok(repository) => back_up(&repository, &volume, 3, kept.last()).await,
                Err(error) => Err(error),
            };
            failed += usize::from(tried.is_err());
            let is_over = first.requests.load(std::sync::atomic::Ordering::SeqCst) <= at;
            if kind == 2
                && let Err(error) = &tried
            {
                assert_eq!(error.kind(), ErrorKind::NoSpace, "{context}");
            }
            let healthy = Faulty::new(&objects, |_| Fate::Fine);
            let repository = open(healthy.clone()).await.unwrap();
            for kept in &kept {
                assert_restores(&repository, kept, &context).await;
            }
            let again = back_up(&repository, &volume, 3, kept.last()).await.unwrap();
            if let Ok(tried) = tried {
                kept.push(tried);
            } else {
                // What was under way when it was killed may be sent again.
                let twice = sent_twice(&[&first, &healthy]);
                assert!(twice <= 4, "{context}: {twice} packs were sent twice");
            }
            kept.push(again);
            for kept in &kept {
                assert_restores(&repository, kept, &context).await;
            }
            repository.prune(&[], &[], Duration::ZERO).await.unwrap();
            assert!(!names(&objects).await.iter().any(|name| name.starts_with("drafts/")), "{context}");
            assert_restores(&repository, kept.last().unwrap(), &context).await;
            if is_over {
                break;
            }
        }
        assert!(failed > 10, "fault {kind} was met {failed} times");
    }
}

#[tokio::test]
async fn a_prune_goes_on_after_any_fault_and_damages_none() {
    for kind in 0..5 {
        for at in 0.. {
            let context = format!("fault {kind} at request {at}");
            let objects = memory();
            let (mut kept, _) = history(&objects).await;
            let gone: Vec<_> = kept.drain(..2).map(|kept| kept.backup.id).collect();
            let faulty = Faulty::new(&objects, fault(kind, at));
            let tried = match open(faulty.clone()).await {
                Ok(repository) => repository.prune(&gone, &[], Duration::ZERO).await.map(drop),
                Err(error) => Err(error),
            };
            let repository = open(objects.clone()).await.unwrap();
            assert_restores(&repository, &kept[0], &context).await;
            // The mark of a killed prune stays for an hour.
            if tried.is_err() {
                let marks = objects.list("prunes/".into()).await.unwrap();
                objects.delete(marks.into_iter().map(|mark| mark.name).collect()).await.unwrap();
            }
            repository.prune(&gone, &[], Duration::ZERO).await.unwrap();
            assert_restores(&repository, &kept[0], &context).await;
            repository.prune(&[kept[0].backup.id], &[], Duration::ZERO).await.unwrap();
            assert_eq!(names(&objects).await, [""; 0], "{context}");
            if faulty.requests.load(std::sync::atomic::Ordering::SeqCst) <= at {
                break;
            }
        }
    }
}

#[tokio::test]
async fn another_snapshot_under_the_same_name_sends_its_own_packs() {
    let objects = memory();
    let (kept, mut volume) = history(&objects).await;
    let killed = Faulty::killed_at_root(&objects);
    let repository = open(killed.clone()).await.unwrap();
    back_up(&repository, &volume, 3, kept.last()).await.unwrap_err();
    assert!(killed.written.lock().unwrap().iter().any(|name| name.starts_with("packs/")));
    // What the caller must not do. The ranges give it away.
    volume.0[0..100].fill(77);
    let repository = open(objects).await.unwrap();
    let again = back_up(&repository, &volume, 3, kept.last()).await.unwrap();
    assert_restores(&repository, &again, "other ranges").await;
}
