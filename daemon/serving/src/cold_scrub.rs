//! The leader scrubs the cold tiers, and records what they have lost (docs/design/object-storage.md#lost-cold-objects).
//! It reads checkpoints, and opens no volume.

use crate::volumes::VolumeManager;
use lsm_block::volume::ColdSegments;
use lsm_block::{StoreError, VolumeError};
use raft_meta::{Consensus, Job, MetaState, Transaction, Volume};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use xsan_cluster::changes::Cursor;
use xsan_cluster::cold::{COLD_LOSSES_MAX, ColdLosses, ColdPass, ColdScrub};
use xsan_cluster::{ClusterError, Member};
use xsan_env::Moment;
use xsan_objects::Place;
use xsan_types::{SealedSegment, VolumeId};

/// The time from the start of one pass to that of the next.
const EVERY: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often the progress is recorded.
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// The read rate of a pass that was not requested.
const BYTES_PER_SECOND: f64 = (32 << 20) as f64;
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Enough to confirm that an object is lost.
const BUCKET_TRIES: u64 = xsan_tier::LOST_AFTER.as_secs() / RETRY_AFTER.as_secs() + 2;
/// How often an incomplete pass that reads every object is repeated as such. Reading a bucket can cost money.
const FULL_REPEATS: u32 = 2;

fn is_enabled(view: &MetaState) -> bool {
    !view.tiers.is_empty()
}

/// A pass that could not check a volume is repeated after ten times its duration. The delay doubles with each of `repeats`.
fn interval(scrub: &ColdScrub, repeats: u32) -> Duration {
    let Some((_, ended_millis)) = scrub.last.filter(|(pass, _)| pass.unchecked > 0) else { return EVERY };
    let first = Duration::from_millis(ended_millis.saturating_sub(scrub.began_millis).saturating_mul(10));
    first.max(SAVE_EVERY).saturating_mul(2u32.saturating_pow(repeats)).min(EVERY)
}

/// Starts a pass, unless a similar one is running. With `reads_all`, it reads every object, without pauses.
///
/// # Errors
/// There is no quorum.
pub async fn request(member: &Member, reads_all: bool) -> Result<(), ClusterError> {
    if !is_enabled(&member.view()) {
        return Ok(());
    }
    let change = member.transact(|view, transaction| {
        let scrub = ColdScrub::of(view).unwrap_or_default();
        if scrub.running.is_none_or(|pass| reads_all && !pass.is_requested) {
            scrub.begin(member.time().millis, reads_all).put(view, transaction);
        }
        Ok(())
    });
    change.await
}

/// Runs until it is aborted or the metadata shuts down.
pub(crate) async fn run(member: Member, volumes: VolumeManager) {
    let scrubber = Scrubber { member, volumes, repeats: AtomicU32::new(0) };
    futures::future::join(scrubber.scrub(), scrubber.forget_freed()).await;
}

struct Scrubber {
    member: Member,
    volumes: VolumeManager,
    /// The repeats that this process has begun since the last complete pass.
    repeats: AtomicU32,
}

impl Scrubber {
    /// The future completes when the metadata or its leader has changed since this call; with false if it has shut down.
    fn next_change(&self) -> impl Future<Output = bool> + use<> {
        let (mut status, mut applied) = (self.member.group.status(), self.member.group.subscribe());
        status.borrow_and_update();
        applied.borrow_and_update();
        async move {
            tokio::select! {
                biased;
                changed = status.changed() => changed.is_ok(),
                changed = applied.changed() => changed.is_ok(),
            }
        }
    }

    async fn scrub(&self) {
        let env = &self.member.env;
        loop {
            let (changed, view) = (self.next_change(), self.member.view());
            let wait = match self.advance(&view).await {
                Ok(next) => {
                    let mut transaction = Transaction::default();
                    next.put(&view, &mut transaction);
                    // A request may have replaced the pass meanwhile.
                    if self.member.propose(transaction.into()).await.is_ok() {
                        continue;
                    }
                    Some(RETRY_AFTER)
                }
                Err(wait) => wait,
            };
            drop(view);
            let is_running = match wait {
                Some(wait) => env.timeout(wait, changed).await.unwrap_or(true),
                None => changed.await,
            };
            if !is_running {
                return;
            }
        }
    }

    /// The next state of the scrub, or how long to wait for a change of the metadata.
    async fn advance(&self, view: &MetaState) -> Result<ColdScrub, Option<Duration>> {
        if !is_enabled(view) || !self.member.leads() || self.member.is_witness() || view.is_paused(Job::Scrub) {
            return Err(None);
        }
        let now_millis = self.member.time().millis;
        let Some(scrub) = ColdScrub::of(view) else {
            // A recovery deletes the record, because another history may have deleted objects.
            let first = ColdScrub { began_millis: now_millis, ..ColdScrub::default() };
            return Ok(if view.recoveries() > 0 { first.begin(now_millis, false) } else { first });
        };
        let Some(mut pass) = scrub.running else {
            let incomplete = scrub.last.map(|(pass, _)| pass).filter(|pass| pass.unchecked > 0);
            let repeats = incomplete.map_or(0, |_| self.repeats.load(Ordering::Relaxed));
            // A start that is dated in the future does not prevent passes.
            let left = interval(&scrub, repeats)
                .saturating_sub(Duration::from_millis(now_millis.abs_diff(scrub.began_millis)));
            self.repeats.store(repeats + u32::from(incomplete.is_some() && left.is_zero()), Ordering::Relaxed);
            let reads_all = incomplete.is_some_and(|pass| pass.is_requested) && repeats < FULL_REPEATS;
            return if left.is_zero() { Ok(scrub.begin(now_millis, reads_all)) } else { Err(Some(left)) };
        };
        let until = self.member.env.now().after(SAVE_EVERY);
        let mut ids: Vec<VolumeId> = view.live_volumes().map(|it| it.id).filter(|id| id.0 >= pass.volume).collect();
        ids.sort_unstable();
        for id in ids {
            if id.0 != pass.volume {
                (pass.volume, pass.segment) = (id.0, 0);
                if self.member.env.now() >= until {
                    return Ok(ColdScrub { running: Some(pass), ..scrub });
                }
            }
            match self.scrub_volume(id, &mut pass, until).await {
                Ok(true) => {}
                Ok(false) => return Ok(ColdScrub { running: Some(pass), ..scrub }),
                Err(error) => {
                    tracing::warn!(volume = %id, %error, "cannot scrub the cold data of a volume");
                    pass.unchecked = pass.unchecked.saturating_add(1);
                }
            }
        }
        Ok(ColdScrub { running: None, last: Some((pass, self.member.time().millis)), ..scrub })
    }

    /// The cold segments of a volume's newest checkpoint; `None` if it has no checkpoint, or was deleted.
    async fn open(&self, id: VolumeId) -> Result<Option<ColdSegments>, ClusterError> {
        let checkpoint = |view: &MetaState| view.volume(id).and_then(|volume| volume.register().checkpoint);
        let mut view = self.member.newest_view().await?;
        while let Some((volume, root)) = view.volume(id).zip(checkpoint(&view)) {
            let config = self.volumes.config_of(volume)?;
            let error = match ColdSegments::open(&config, root).await {
                Ok(cold) => return Ok(Some(cold)),
                Err(error) => error,
            };
            // The owner deletes a checkpoint that it has replaced.
            view = self.member.newest_view().await?;
            if checkpoint(&view) == Some(root) {
                return Err(error.into());
            }
        }
        Ok(None)
    }

    /// Returns whether the volume is complete. Otherwise `pass` says where to continue.
    async fn scrub_volume(&self, id: VolumeId, pass: &mut ColdPass, until: Moment) -> Result<bool, ClusterError> {
        let (env, view) = (&self.member.env, self.member.view());
        let Some(volume) = view.volume(id).filter(|_| crate::volumes::may_read_cold_data(&view, id)) else {
            return Ok(true);
        };
        let Some(cold) = self.open(id).await?.filter(|cold| !cold.all().is_empty()) else { return Ok(true) };
        // An S3 server checks its own disks and charges for reads, so an object that it lists is read only on request, or
        // if a sample fails.
        let trusted = match pass.is_requested || has_only_directories(&view, volume) {
            true => BTreeSet::new(),
            false => {
                let listed = self.with_retries(|| cold.stored()).await?;
                &listed - &BTreeSet::from_iter(cold.unreadable_samples(|| env.random()).await)
            }
        };
        let (ColdLosses(known), first, state) = (ColdLosses::of(&view, id), pass.segment, ColdScrub::of(&view));
        let parents: BTreeSet<VolumeId> = cold.all().iter().map(|it| it.name.volume).filter(|it| *it != id).collect();
        let inherited: BTreeSet<u64> =
            parents.into_iter().flat_map(|it| ColdLosses::of(&view, it).0.into_keys()).collect();
        let mut failure = None;
        for sealed in cold.all() {
            let (name, was_lost) = (sealed.name, known.contains_key(&sealed.name.number));
            // The data that a clone shares is read again only if its parent has lost it.
            let is_due = if name.volume == id { !trusted.contains(&name) } else { inherited.contains(&name.number) };
            if name.number < first || !(was_lost || is_due) {
                continue;
            }
            let now = self.member.view();
            let is_due_to_save = failure.is_none() && pass.segment > first && env.now() >= until;
            if is_due_to_save || !self.member.leads() || now.is_paused(Job::Scrub) || ColdScrub::of(&now) != state {
                return Ok(false);
            }
            let lost = match self.with_retries(|| self.check(id, &cold, sealed)).await {
                Ok(lost) => lost,
                Err(error) => {
                    // The other objects are still checked if the bucket responds.
                    cold.stored().await?;
                    failure = Some(error);
                    continue;
                }
            };
            if lost.as_ref() != known.get(&name.number) {
                self.record(id, name.number, lost).await?;
            }
            pass.read_bytes = pass.read_bytes.saturating_add(sealed.bytes);
            // An interrupted pass must meet the failure again.
            if failure.is_none() {
                pass.segment = name.number + 1;
            }
            if !pass.is_requested {
                env.sleep(Duration::from_secs_f64(sealed.bytes as f64 / BYTES_PER_SECOND)).await;
            }
        }
        failure.map_or(Ok(true), |error| Err(error.into()))
    }

    /// The lost blocks of a segment. It has none if its owner has freed it since `cold` was opened, and deleted its object.
    async fn check(
        &self,
        id: VolumeId,
        cold: &ColdSegments,
        sealed: &SealedSegment,
    ) -> Result<Option<Range<u32>>, VolumeError> {
        let checked = cold.check(sealed).await;
        let is_freed = |newest: Option<ColdSegments>| newest.is_none_or(|newest| !newest.contains(sealed.name.number));
        // A clone goes on listing what its parent has recalled.
        let is_doubtful = checked.as_ref().map_or(true, |lost| lost.is_some() && sealed.name.volume != id);
        if is_doubtful && self.open(sealed.name.volume).await.is_ok_and(is_freed) { Ok(None) } else { checked }
    }

    /// Repeats a request that the bucket has failed. The tries are limited, so that one object cannot stop the pass.
    async fn with_retries<T, F>(&self, request: impl Fn() -> F) -> Result<T, VolumeError>
    where
        F: Future<Output = Result<T, VolumeError>>,
    {
        for _ in 1..BUCKET_TRIES {
            match request().await {
                Err(VolumeError::Store(StoreError::Bucket { .. })) => {}
                result => return result,
            }
            self.member.env.sleep(RETRY_AFTER).await;
        }
        request().await
    }

    async fn record(&self, id: VolumeId, number: u64, lost: Option<Range<u32>>) -> Result<(), ClusterError> {
        if lost.is_some() {
            // The owner deletes the object of a segment that it has freed.
            let ColdLosses(known) = ColdLosses::of(&self.member.view(), id);
            let is_full = known.len() >= COLD_LOSSES_MAX && !known.contains_key(&number);
            if is_full || !self.open(id).await?.is_some_and(|cold| cold.contains(number)) {
                return Ok(());
            }
            tracing::warn!(volume = %id, number, "an object of the cold tier is missing or damaged");
        }
        let change = self.member.transact(|view, transaction| {
            let change = ColdLosses::change(view, id, |losses| match lost.clone() {
                Some(blocks) => ColdLosses::widen(losses, number, blocks),
                None => _ = losses.remove(&number),
            });
            *transaction = change.unwrap_or_default();
            Ok(())
        });
        change.await
    }

    /// Removes the losses of segments that nothing needs any more, for example because their data was overwritten.
    async fn forget_freed(&self) {
        let (mut cursor, mut pending) = (Cursor::default(), BTreeSet::new());
        loop {
            let (changed, view) = (self.next_change(), self.member.view());
            if is_enabled(&view) && self.member.leads() && !self.member.is_witness() {
                let ids = cursor.advance(&view);
                pending.extend(ids.unwrap_or_else(|| view.live_volumes().map(|volume| volume.id).collect()));
                pending.retain(|id| !ColdLosses::of(&view, *id).0.is_empty());
            } else {
                (cursor, pending) = Default::default();
            }
            drop(view);
            if pending.is_empty() {
                if !changed.await {
                    return;
                }
                continue;
            }
            for id in std::mem::take(&mut pending) {
                pending.extend(self.forget_freed_of(id).await.is_err().then_some(id));
            }
            self.member.env.sleep(RETRY_AFTER).await;
        }
    }

    async fn forget_freed_of(&self, id: VolumeId) -> Result<(), ClusterError> {
        // First, because a loss that is recorded later may be of a segment that only a later checkpoint calls cold.
        let view = self.member.view();
        let Some(cold) = self.open(id).await? else { return Ok(()) };
        match ColdLosses::change(&view, id, |losses| losses.retain(|number, _| cold.contains(*number))) {
            Some(transaction) => self.member.propose(transaction.into()).await.map(drop),
            None => Ok(()),
        }
    }
}

fn has_only_directories(view: &MetaState, volume: &Volume) -> bool {
    let mut tiers = view.pools_of(volume).filter_map(|pool| view.tiers.get(&pool));
    tiers.all(|tier| matches!(tier.place.parse(), Ok(Place::Directory(_))))
}
