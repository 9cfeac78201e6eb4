//! Backups and prunes at the same time, in random order.

use crate::store::{Before, Faulty, Hesitant, copy, memory, names};
use crate::support::{Kept, Snapshot, Volume, assert_restores, back_up, env, new_backup, quiet, repository};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_backup::{BackupId, Change, Error, Objects, Repository, Source};
use xsan_env::runtime::BoxFuture;
use xsan_types::{BlockRange, Lba, Random};

async fn slow(objects: &Arc<dyn Objects>, random: &mut Random) -> Repository {
    let patience = 1 + random.below(30);
    let objects = Hesitant::new(objects, random.word(), patience);
    Repository::open(env(), objects, None).await.unwrap().with_pack_blocks(16)
}

/// Backs up a few times, each upon the one before, and makes a whole backup where that is gone.
async fn keeps_backing_up(repository: &Repository, mut volume: Volume, base: Kept, seed: u64) -> Vec<Kept> {
    let mut random = Random::new(seed);
    let mut kept: Vec<Kept> = Vec::new();
    for number in 0..3 {
        (0..5).for_each(|_| volume.write(&mut random, 10));
        let base = kept.last().unwrap_or(&base);
        let snapshot = seed.wrapping_add(number);
        let mut made = back_up(repository, &volume, snapshot, Some(base)).await;
        if let Err(Error::BaseGone(_)) = made {
            made = back_up(repository, &volume, snapshot, None).await;
        }
        match made {
            Ok(backup) => kept.push(backup),
            // By a prune that has no patience.
            Err(Error::GivenUp(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    kept
}

async fn keeps_pruning(repository: &Repository, victims: &[Kept], give_up_after: Duration, seed: u64) {
    let mut random = Random::new(seed);
    for _ in 0..4 {
        let victims: Vec<_> = victims.iter().filter(|_| random.one_in(2)).map(|kept| kept.backup.id).collect();
        match repository.prune(&victims, &[], give_up_after).await {
            Ok(_) | Err(Error::PruneRuns) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

async fn race(seed: u64, give_up_after: Duration) {
    let mut random = Random::new(seed);
    let objects = memory();
    let sound = repository(objects.clone(), 16).await;
    let mut volume = Volume(vec![0; 300]);
    let mut old: Vec<Kept> = Vec::new();
    for snapshot in 0..3 {
        (0..10).for_each(|_| volume.write(&mut random, 20));
        old.push(back_up(&sound, &volume, snapshot, old.last()).await.unwrap());
    }
    let base = old.last().unwrap().clone();
    let (one, other) = (slow(&objects, &mut random).await, slow(&objects, &mut random).await);
    let (pruner, second) = (slow(&objects, &mut random).await, slow(&objects, &mut random).await);
    let (first_kept, other_kept, (), ()) = tokio::join!(
        keeps_backing_up(&one, volume.clone(), base.clone(), 1000),
        // The same snapshots of the same volume: each may use what the other has sent.
        keeps_backing_up(&other, volume.clone(), base.clone(), if random.one_in(2) { 1000 } else { 2000 }),
        keeps_pruning(&pruner, &old, give_up_after, random.word()),
        keeps_pruning(&second, &old, give_up_after, random.word()),
    );
    let kept: Vec<Kept> = first_kept.into_iter().chain(other_kept).collect();
    for kept in &kept {
        assert_restores(&sound, kept, &format!("seed {seed}")).await;
    }
    let all: Vec<_> = sound.list().await.unwrap().backups.iter().map(|backup| backup.id).collect();
    assert!(kept.iter().all(|kept| all.contains(&kept.backup.id)));
    sound.prune(&all, &[], Duration::ZERO).await.unwrap();
    // Only what says that somebody must not come back.
    let left = names(&objects).await;
    assert!(left.iter().all(|name| name.starts_with("backups/")), "seed {seed}: {left:?}");
}

#[tokio::test]
async fn backups_beside_prunes_and_each_other_are_whole() {
    for seed in 0..rounds() {
        race(seed, Duration::MAX).await;
    }
}

#[tokio::test]
async fn whoever_is_given_up_is_told_and_nobody_else_is_hurt() {
    for seed in 0..rounds() {
        race(seed, Duration::ZERO).await;
    }
}

/// `XSAN_TEST_ROUNDS=N` hunts for longer.
fn rounds() -> u64 {
    std::env::var("XSAN_TEST_ROUNDS").map_or(60, |rounds| rounds.parse().unwrap())
}

/// A source whose first read waits until it is let go.
struct Paused {
    snapshot: Arc<Snapshot>,
    reached: Semaphore,
    go: Semaphore,
}

impl Source for Paused {
    fn bytes(&self) -> u64 {
        self.snapshot.bytes()
    }
    fn changes(&self, from: Lba) -> BoxFuture<'_, io::Result<Vec<Change>>> {
        self.snapshot.changes(from)
    }
    fn read(&self, range: BlockRange) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        self.reached.add_permits(1);
        Box::pin(async move {
            drop(self.go.acquire().await.unwrap());
            self.snapshot.read(range).await
        })
    }
}

/// Has something happen before a prune's second listing of the roots. The first only looks for missing backups.
fn before_roots_are_read(objects: &Arc<dyn Objects>, happens: BoxFuture<'static, ()>) -> Arc<Before> {
    Before::nth(1, objects, "list backups/", happens)
}

/// What a prune writes over a root.
async fn tombstone(objects: &Arc<dyn Objects>, id: BackupId) -> Vec<u8> {
    let (objects, (found, root)) = (copy(objects).await, tokio::sync::oneshot::channel());
    let marks = objects.list("prunes/".into()).await.unwrap();
    objects.delete(marks.into_iter().map(|mark| mark.name).collect()).await.unwrap();
    let store = objects.clone();
    let read = async move { drop(found.send(store.get(format!("backups/{id}"), None, u64::MAX).await)) };
    let watched = Before::nth(1, &objects, "list deleted/", Box::pin(read));
    Repository::open(env(), watched, None).await.unwrap().prune(&[id], &[], Duration::MAX).await.unwrap();
    root.await.unwrap().unwrap().unwrap()
}

/// Two prunes together could miss a draft that is younger than the first one's look at them, and a root that the second
/// one has taken.
#[tokio::test]
async fn only_one_prune_decides_at_a_time() {
    let objects = memory();
    let sound = repository(objects.clone(), 16).await;
    let mut volume = Volume((1..200).collect());
    let base = back_up(&sound, &volume, 0, None).await.unwrap();
    volume.0[7] = 777;
    let snapshot = Snapshot::new(&volume, Some(&base.volume));
    let source = Arc::new(Paused { snapshot, reached: Semaphore::new(0), go: Semaphore::new(0) });

    let (backup, second) = (sound.clone(), sound.clone());
    let (paused, id) = (source.clone(), base.backup.id);
    let (made, making) = tokio::sync::oneshot::channel();
    // The first prune has looked at the drafts, and is about to look at the roots.
    let meanwhile = async move {
        let reading = paused.clone();
        tokio::spawn(async move { made.send(backup.back_up(reading, new_backup(1, Some(id)), quiet()).await) });
        drop(paused.reached.acquire().await.unwrap());
        let refused = second.prune(&[id], &[], Duration::MAX).await;
        assert!(matches!(refused, Err(Error::PruneRuns)), "{refused:?}");
    };
    let first = Repository::open(env(), before_roots_are_read(&objects, Box::pin(meanwhile)), None).await.unwrap();
    first.prune(&[], &[], Duration::MAX).await.unwrap();
    source.go.add_permits(1000);
    let backup = making.await.unwrap().unwrap();
    assert_restores(&sound, &Kept { backup, volume }, "made beside two prunes").await;
}

/// A prune has decided that the packs of a dead backup go, and is slow to delete them.
#[tokio::test]
async fn packs_that_are_about_to_go_are_sent_again() {
    let objects = memory();
    let sound = repository(objects.clone(), 16).await;
    let volume = Volume((1..200).collect());
    let killed = Repository::open(env(), Faulty::killed_at_root(&objects), None).await.unwrap().with_pack_blocks(16);
    back_up(&killed, &volume, 0, None).await.unwrap_err();

    let (decided, go) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let (pruning, waiting) = (objects.clone(), (decided.clone(), go.clone()));
    let (done, pruned) = tokio::sync::oneshot::channel();
    // The next backup of the snapshot knows the draft of the dead one, and has none itself.
    let meanwhile = async move {
        let (has_decided, may_delete) = waiting;
        let pause = async move {
            has_decided.add_permits(1);
            drop(may_delete.acquire().await.unwrap());
        };
        let slow =
            Repository::open(env(), Before::new(&pruning, "delete packs/", Box::pin(pause)), None).await.unwrap();
        tokio::spawn(async move { done.send(slow.prune(&[], &[], Duration::ZERO).await) });
        drop(decided.acquire().await.unwrap());
    };
    let next = Before::new(&objects, "put drafts/", Box::pin(meanwhile));
    let next = Repository::open(env(), next, None).await.unwrap().with_pack_blocks(16);
    let kept = back_up(&next, &volume, 0, None).await.unwrap();
    go.add_permits(1);
    assert_eq!(pruned.await.unwrap().unwrap().given_up, 1);
    assert_restores(&sound, &kept, "made beside a slow prune").await;
}

/// A wrong clock makes a prune take another one for dead, which then deletes its mark and continues.
#[tokio::test]
async fn a_prune_that_was_taken_for_dead_deletes_no_data() {
    let objects = memory();
    let first = back_up(&repository(objects.clone(), 16).await, &Volume((1..50).collect()), 0, None).await.unwrap();
    let other = objects.clone();
    let take_over = async move {
        let marks = other.list("prunes/".into()).await.unwrap();
        other.delete(marks.into_iter().map(|mark| mark.name).collect()).await.unwrap();
    };
    let slow = Repository::open(env(), Before::new(&objects, "list packs/", Box::pin(take_over)), None).await.unwrap();
    assert!(matches!(slow.prune(&[first.backup.id], &[], Duration::MAX).await, Err(Error::PruneRuns)));
    assert!(names(&objects).await.iter().any(|name| name.starts_with("packs/")));
}

#[tokio::test]
async fn a_backup_keeps_the_data_of_a_base_that_a_replaced_prune_removes() {
    let objects = memory();
    let sound = repository(objects.clone(), 16).await;
    let mut volume = Volume((1..50).collect());
    let base = back_up(&sound, &volume, 0, None).await.unwrap();
    volume.0[7] = 777;
    let snapshot = Snapshot::new(&volume, Some(&base.volume));
    let source = Arc::new(Paused { snapshot, reached: Semaphore::new(0), go: Semaphore::new(0) });

    let (backup, store, paused, id) = (sound.clone(), objects.clone(), source.clone(), base.backup.id);
    let (made, making) = tokio::sync::oneshot::channel();
    // The prune has looked at the drafts, and is about to look at the roots.
    let meanwhile = async move {
        let reading = paused.clone();
        tokio::spawn(async move { made.send(backup.back_up(reading, new_backup(1, Some(id)), quiet()).await) });
        drop(paused.reached.acquire().await.unwrap());
        store.put(format!("backups/{id}"), tombstone(&store, id).await).await.unwrap();
    };
    let pruning = before_roots_are_read(&objects, Box::pin(meanwhile));
    Repository::open(env(), pruning, None).await.unwrap().prune(&[], &[], Duration::MAX).await.unwrap();
    source.go.add_permits(1000);
    let backup = making.await.unwrap().unwrap();
    assert_restores(&sound, &Kept { backup, volume }, "made beside a replaced prune").await;
}

/// The heartbeat of a replaced prune must not bring back the mark by which it knows that it still decides.
#[tokio::test(start_paused = true)]
async fn a_replaced_prune_deletes_no_data_however_long_it_continues() {
    let objects = memory();
    let first = back_up(&repository(objects.clone(), 16).await, &Volume((1..50).collect()), 0, None).await.unwrap();
    // The names of the marks are random.
    for _ in 0..20 {
        let (objects, (beaten, beat)) = (copy(&objects).await, tokio::sync::oneshot::channel());
        let other = objects.clone();
        let take_over = async move {
            let marks = other.list("prunes/".into()).await.unwrap();
            other.delete(marks.into_iter().map(|mark| mark.name).collect()).await.unwrap();
            tokio::time::sleep(Duration::from_secs(150)).await;
            beaten.send(other.list("prunes/".into()).await.unwrap().len()).unwrap();
        };
        let slow = Repository::open(env(), Before::new(&objects, "list packs/", Box::pin(take_over)), None).await;
        assert!(matches!(slow.unwrap().prune(&[first.backup.id], &[], Duration::MAX).await, Err(Error::PruneRuns)));
        assert_eq!(beat.await, Ok(1));
        assert!(names(&objects).await.iter().any(|name| name.starts_with("packs/")));
    }
}

/// A directory that loses power may undo the deletion of any file.
#[tokio::test]
async fn packs_that_return_after_a_repeated_prune_are_not_a_lost_backup() {
    let objects = memory();
    let first = back_up(&repository(objects.clone(), 16).await, &Volume((1..50).collect()), 0, None).await.unwrap();
    let (store, (copied, interrupted)) = (objects.clone(), tokio::sync::oneshot::channel());
    let interrupt = async move { drop(copied.send(copy(&store).await)) };
    let request = format!("delete packs/{}", first.backup.id).leak();
    let pruning = Repository::open(env(), Before::new(&objects, request, Box::pin(interrupt)), None).await;
    pruning.unwrap().prune(&[first.backup.id], &[], Duration::MAX).await.unwrap();

    let objects = interrupted.await.unwrap();
    let pack = names(&objects).await.into_iter().find(|name| name.starts_with("packs/")).unwrap();
    let bytes = objects.get(pack.clone(), None, u64::MAX).await.unwrap().unwrap();
    let repository = Repository::open(env(), objects.clone(), None).await.unwrap();
    repository.prune(&[], &[], Duration::MAX).await.unwrap();
    objects.put(pack, bytes).await.unwrap();
    assert_eq!(repository.missing().await.unwrap(), [].into());
    assert_eq!(repository.prune(&[], &[], Duration::MAX).await.unwrap().objects, 1);
}
