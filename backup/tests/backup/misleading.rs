//! A store that denies or omits objects, for each request in turn and for runs of requests, makes no command destroy a backup.

use crate::store::{Fate, Faulty, Sloppy, all_names, is_mark, memory, names};
use crate::support::{Empty, Kept, Volume, assert_restores, back_up, env, quiet, repository};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use xsan_backup::{BackupId, Depth, Error, Objects, Place, Repository};
use xsan_backup_client::{Location, Prune, PruneOptions};

const HEAD: &str = "xsan-backups";

/// A repository with an outdated backup, one that builds on it, a complete one that still has its draft, and a killed one.
struct History {
    objects: Vec<(String, Vec<u8>)>,
    outdated: BackupId,
    kept: Vec<Kept>,
    /// The snapshot 9, whose backup was killed.
    next: Volume,
}

impl History {
    async fn new() -> Self {
        let store = memory();
        let sound = repository(store.clone(), 2).await;
        let mut volume = Volume(vec![1, 2, 4, 5, 7, 8]);
        let first = back_up(&sound, &volume, 0, None).await.unwrap();
        // It has no pack and no index of its own.
        let unchanged = back_up(&sound, &volume, 1, Some(&first)).await.unwrap();
        let killed = async |volume: &Volume, snapshot| {
            let repository = Repository::open(env(), Faulty::killed_at_root(&store), None).await.unwrap();
            back_up(&repository.with_pack_blocks(2), volume, snapshot, None).await.unwrap_err();
        };
        let other = back_up(&sound, &Volume(vec![10, 11]), 2, None).await.unwrap();
        volume.0[0] = 13;
        killed(&volume, 9).await;
        let mut objects = Vec::new();
        for name in all_names(&store).await.into_iter().chain([HEAD.to_owned()]) {
            objects.push((name.clone(), store.get(name, None, u64::MAX).await.unwrap().unwrap()));
        }
        // Nothing reads the draft of a backup that has its root.
        objects.push((format!("drafts/{}", other.backup.id), Vec::new()));
        Self { objects, outdated: first.backup.id, kept: vec![unchanged, other], next: volume }
    }

    async fn store(&self) -> Arc<dyn Objects> {
        let store = memory();
        for (name, bytes) in &self.objects {
            store.put(name.clone(), bytes.clone()).await.unwrap();
        }
        store
    }

    /// Returns the backup that the command has made, if any.
    async fn run(
        &self,
        command: Command,
        objects: Arc<dyn Objects>,
    ) -> Result<Option<Kept>, Box<dyn std::error::Error>> {
        let repository = Repository::create(env(), objects.clone(), None).await?.with_pack_blocks(2);
        let ids: Vec<BackupId> = self.kept.iter().map(|kept| kept.backup.id).collect();
        match command {
            Command::Prune(give_up_after) => {
                repository.prune(&[self.outdated], &ids, give_up_after).await?;
            }
            Command::BackUp => return Ok(Some(back_up(&repository, &self.next, 10, Some(&self.kept[0])).await?)),
            Command::Resume => return Ok(Some(back_up(&repository, &self.next, 9, None).await?)),
            Command::Retain => {
                let location = Location::with_objects(env(), Place::Directory("/memory".into()), objects, None);
                let store = location.open().await?;
                // Backups of one millisecond have no order of their own here.
                let newest_two = |mut made: Vec<(u64, BackupId)>| {
                    made.sort_by_key(|(_, id)| *id == self.outdated);
                    made.into_iter().take(2).map(|(_, id)| id).collect()
                };
                let options = PruneOptions { retain: Some(&newest_two), ..PruneOptions::default() };
                Prune::plan(&store, &options).await?.run(&store).await?;
            }
            Command::Restore => {
                let target = Empty::new(self.kept[0].backup.bytes);
                repository.restore(ids[0], target.clone(), false, quiet()).await?;
                assert_eq!(target.differences(&self.kept[0].volume), [0; 0]);
            }
            Command::Verify => {
                let report = repository.verify(Depth::Quick, None, quiet()).await?;
                repository.remember(Depth::Quick, &report).await?;
            }
        }
        Ok(None)
    }

    async fn assert_intact(&self, store: &Arc<dyn Objects>, command: Command, made: Option<Kept>, context: &str) {
        let sound = Repository::open(env(), store.clone(), None).await.unwrap();
        for kept in self.kept.iter().chain(&made) {
            assert_restores(&sound, kept, context).await;
        }
        assert_eq!(sound.missing().await.unwrap(), [].into(), "{context}: the next prune would be refused");
        if matches!(command, Command::Prune(Duration::MAX) | Command::Retain) {
            let resumed = back_up(&sound.with_pack_blocks(2), &self.next, 9, None).await.unwrap();
            assert!(resumed.backup.sent_bytes < 1000, "{context}: the packs of a running backup were deleted");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Command {
    Prune(Duration),
    /// Plans a retention, and applies it.
    Retain,
    BackUp,
    Resume,
    Restore,
    Verify,
}

const PRUNES: [Command; 3] = [Command::Prune(Duration::ZERO), Command::Prune(Duration::MAX), Command::Retain];

/// Returns the requests that the fault has affected.
async fn try_run(history: &History, command: Command, fate: Fate, requests: RangeInclusive<u64>) -> Vec<u64> {
    let (store, context) = (history.store().await, format!("{command:?}, {fate:?} for the requests {requests:?}"));
    let faulty = Faulty::new(&store, move |it| if requests.contains(&it) { fate } else { Fate::Fine });
    let outcome = history.run(command, Arc::new(Sloppy { inner: faulty.clone(), omitted: String::new() })).await;
    let affected = faulty.affected.lock().unwrap().clone();
    assert!(!affected.is_empty() || outcome.is_ok(), "{context}: {outcome:?}");
    history.assert_intact(&store, command, outcome.ok().flatten(), &context).await;
    affected
}

/// From each request on, tries the endless run and up to `short_runs` of the shortest. Runs that affect the same requests count
/// as one.
async fn sweep(fates: &[Fate], short_runs: usize) {
    let history = History::new().await;
    for command in PRUNES.into_iter().chain([Command::BackUp, Command::Resume, Command::Restore, Command::Verify]) {
        for &fate in fates {
            let mut from = 0;
            loop {
                let affected = try_run(&history, command, fate, from..=u64::MAX).await;
                let Some(&first) = affected.iter().min() else { break };
                for &last in affected.iter().take(short_runs.min(affected.len() - 1)) {
                    try_run(&history, command, fate, first..=last).await;
                }
                from = first + 1;
            }
        }
    }
}

#[tokio::test]
async fn no_run_of_wrong_answers_destroys_a_backup() {
    sweep(&[Fate::Refused, Fate::Denied, Fate::Hidden, Fate::Cut], 2).await;
}

#[tokio::test]
async fn a_prune_keeps_the_data_of_a_backup_that_no_listing_names() {
    let history = History::new().await;
    for (omitted, _) in &history.objects {
        for command in PRUNES {
            let store = history.store().await;
            let sloppy = Arc::new(Sloppy { inner: store.clone(), omitted: omitted.clone() });
            let outcome = history.run(command, sloppy).await;
            history.assert_intact(&store, command, None, &format!("without {omitted}: {outcome:?}")).await;
        }
    }
}

#[tokio::test]
async fn a_prune_keeps_the_data_of_a_backup_whose_root_vanishes_for_a_while() {
    let history = History::new().await;
    for kept in &history.kept {
        let (store, root) = (history.store().await, format!("backups/{}", kept.backup.id));
        let bytes = store.get(root.clone(), None, u64::MAX).await.unwrap().unwrap();
        store.delete(vec![root.clone()]).await.unwrap();
        for command in PRUNES {
            assert!(history.run(command, store.clone()).await.is_err(), "{command:?}");
        }
        let unaware = repository(store.clone(), 2).await;
        unaware.prune(&[history.outdated], &[], Duration::ZERO).await.unwrap_err();
        assert_eq!(unaware.verify(Depth::Quick, None, quiet()).await.unwrap().damaged[0].id, kept.backup.id);
        assert!(store.create(root, bytes).await.unwrap());
        history.assert_intact(&store, PRUNES[0], None, "its root is back").await;
    }
}

#[tokio::test]
async fn what_an_older_release_has_left_is_freed_with_the_last_backup_that_needs_it_or_by_name() {
    let store = memory();
    let sound = repository(store.clone(), 2).await;
    let base = back_up(&sound, &Volume(vec![1, 2, 4, 5]), 0, None).await.unwrap();
    let later = back_up(&sound, &Volume(vec![1, 2, 4, 7]), 1, Some(&base)).await.unwrap();
    let lost = back_up(&sound, &Volume(vec![8]), 2, None).await.unwrap().backup.id;
    sound.prune(&[base.backup.id], &[], Duration::MAX).await.unwrap();
    let marks = all_names(&store).await.into_iter().filter(|name| is_mark(name));
    store.delete(marks.chain([format!("backups/{lost}")]).collect()).await.unwrap();

    let before = names(&store).await;
    assert_eq!(sound.missing().await.unwrap(), [lost].into());
    sound.prune(&[later.backup.id], &[], Duration::MAX).await.unwrap_err();
    assert_eq!(all_names(&store).await, before);
    sound.prune(&[lost], &[], Duration::MAX).await.unwrap();
    assert_restores(&sound, &later, "its base was deleted").await;
    assert!(all_names(&store).await.contains(&format!("packs/{}/ffffffff-0", later.backup.id)));
    sound.prune(&[later.backup.id], &[], Duration::MAX).await.unwrap();
    assert_eq!(names(&store).await, [""; 0]);
    sound.prune(&[], &[], Duration::MAX).await.unwrap();
    assert_eq!(all_names(&store).await, [""; 0]);
}

#[tokio::test]
async fn a_verification_checks_a_backup_whose_root_is_not_listed() {
    let history = History::new().await;
    let omitted = format!("backups/{}", history.kept[1].backup.id);
    let repository = Repository::open(env(), Arc::new(Sloppy { inner: history.store().await, omitted }), None).await;
    assert_eq!(repository.unwrap().verify(Depth::Quick, None, quiet()).await.unwrap().sound.len(), 3);
}

#[tokio::test]
async fn no_repository_is_created_over_any_part_of_a_backup() {
    let history = History::new().await;
    for (name, bytes) in history.objects.iter().filter(|(name, _)| name != HEAD) {
        let store = memory();
        store.put(name.clone(), bytes.clone()).await.unwrap();
        let created = Repository::create(env(), store.clone(), None).await;
        assert!(matches!(created, Err(Error::HeadMissing)), "{name}");
        assert_eq!(store.get(HEAD.into(), None, u64::MAX).await.unwrap(), None);
    }
}

mod soak {
    #[tokio::test]
    async fn no_run_of_any_length_destroys_a_backup() {
        use crate::store::Fate::{AnswerLost, Cut, Denied, Hidden, Refused, Unlisted};
        super::sweep(&[Refused, AnswerLost, Denied, Unlisted, Hidden, Cut], usize::MAX).await;
    }
}
