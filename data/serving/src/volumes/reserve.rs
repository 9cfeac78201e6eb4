//! Keeps the new data of guests out of a pool's rebuild reserve (RFC 0079). It reads only the local copy of the metadata.

use super::Attached;
use super::capacity::COUNT_EVERY;
use crate::lock;
use lsm_block::{Volume, VolumeError};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use xsan_cluster::reserve::Limit;
use xsan_env::Moment;
use xsan_types::PoolId;

/// The recorded free space can be used again after this time. The leader checks more often, so it has either found the figure
/// still correct, or cannot be reached.
const RENEWED_AFTER: Duration = Duration::from_secs(15);
/// How often a write that is held back looks at the limit again.
const RECHECK_EVERY: Duration = Duration::from_millis(250);
/// A volume that is overwritten at the limit checks after this time whether the reserve seems to be used up.
const VERIFY_AFTER: Duration = Duration::from_secs(30);
/// It then rests for this multiple of the time that its recount took.
const REST_FACTOR: u32 = 20;

#[derive(Clone, Copy)]
struct Allowance {
    free_bytes: u64,
    since: Moment,
    used_bytes: u64,
    /// What was used under the previous record, and is not counted in this one: open segments, and writes since the leader's check.
    carried_bytes: u64,
}

/// How much of each pool's recorded free space this process has used. It keeps fast guests from outrunning the leader's checks.
#[derive(Default)]
pub(super) struct Allowances(Mutex<BTreeMap<PoolId, Allowance>>);

impl Allowances {
    /// Uses `bytes` if `fits` accepts the amount that was used before.
    fn take(&self, pool: PoolId, free_bytes: u64, now: Moment, bytes: u64, fits: impl FnOnce(u64) -> bool) -> bool {
        let (mut all, unused) = (lock(&self.0), Allowance { free_bytes, since: now, used_bytes: 0, carried_bytes: 0 });
        let allowance = all.entry(pool).or_insert(unused);
        if now.since(allowance.since) >= RENEWED_AFTER {
            *allowance = unused;
        } else if free_bytes != allowance.free_bytes {
            let Allowance { used_bytes, carried_bytes, .. } = *allowance;
            let uncounted =
                (carried_bytes + used_bytes).saturating_sub(allowance.free_bytes.saturating_sub(free_bytes));
            // Overwrites are never counted, so nothing is carried twice.
            *allowance = Allowance { carried_bytes: uncounted.min(used_bytes), ..unused };
        }
        let is_taken = fits(allowance.carried_bytes + allowance.used_bytes);
        if is_taken {
            allowance.used_bytes += bytes;
        }
        is_taken
    }
}

/// Changes of one volume that the limit may not reflect: overwritten and trimmed blocks count as live until the index is merged.
#[derive(Default)]
pub(super) struct Uncounted {
    /// No write or trim was admitted since the last recount.
    is_counted: AtomicBool,
    is_counting: AtomicBool,
    is_verifying: AtomicBool,
    /// When it was last trimmed while the pool was at its limit.
    trimmed_at: Mutex<Option<Moment>>,
}

/// Completes when a write may begin. It stops waiting once `must_end` is true.
///
/// # Errors
/// `NoSpace` if the write needs more space and the pool has reached its limit.
pub(super) async fn admit(
    attached: &Attached,
    offset: u64,
    length: u64,
    must_end: impl Fn() -> bool,
) -> Result<(), VolumeError> {
    let (env, allowances, uncounted) = (&attached.env, &attached.allowances, &attached.uncounted);
    let mut held_since = None;
    loop {
        let pool = attached.pool();
        let (free_bytes, allowed) = {
            let view = attached.meta.view();
            let Some(limit) = Limit::of(&view, pool) else { return Ok(()) };
            (limit.free_bytes, limit.allowance(view.hosts.nodes.len()))
        };
        // Far from the limit, the index is not consulted. Overwrites therefore use up to half of the allowance.
        if allowances.take(pool, free_bytes, env.now(), length, |used| used + length <= allowed / 2) {
            break;
        }
        verify_usage(attached);
        let new = added_bytes(attached, offset, length).await;
        if new == 0 || allowances.take(pool, free_bytes, env.now(), new, |used| used < allowed) {
            break;
        }
        if free_bytes == 0 {
            recount(attached);
            let is_recent = |at: Moment| env.now().since(at) < RENEWED_AFTER;
            let trimmed_at = *lock(&uncounted.trimmed_at);
            // A refusal is delayed, because `on-full wait` retries at once. After a trim, it waits for the next count.
            if must_end() || held_since.is_some_and(|since| !(is_recent(since) && trimmed_at.is_some_and(is_recent))) {
                return Err(VolumeError::NoSpace);
            }
        } else if must_end() {
            break;
        }
        held_since.get_or_insert(env.now());
        // A volume that was closed or has another owner answers the write itself.
        if env.timeout(RECHECK_EVERY, attached.volume.stopped()).await.is_some() {
            break;
        }
    }
    uncounted.is_counted.store(false, Ordering::Relaxed);
    Ok(())
}

/// Makes the space that a trim frees count soon, if guests lack it.
pub(crate) fn note_trim(attached: &Attached) {
    let Some(limit) = Limit::of(&attached.meta.view(), attached.pool()) else { return };
    attached.uncounted.is_counted.store(false, Ordering::Relaxed);
    if limit.free_bytes == 0 {
        *lock(&attached.uncounted.trimmed_at) = Some(attached.env.now());
        recount(attached);
    }
}

/// Counts the live data in the background, unless nothing has changed. The leader's next check sees the result.
fn recount(attached: &Attached) {
    let uncounted = &attached.uncounted;
    if uncounted.is_counted.load(Ordering::Relaxed) || uncounted.is_counting.swap(true, Ordering::Relaxed) {
        return;
    }
    let (env, volume, uncounted) = (attached.env.clone(), Arc::downgrade(&attached.volume), Arc::clone(uncounted));
    drop(attached.env.spawn("recount for the rebuild reserve", async move {
        env.sleep(COUNT_EVERY).await;
        count(&volume, &uncounted).await;
        uncounted.is_counting.store(false, Ordering::Relaxed);
    }));
}

/// Uncounted overwrites can make the reserve seem used up. Cleaning then stops counting them, and a rebuild may not start.
fn verify_usage(attached: &Attached) {
    if attached.uncounted.is_verifying.swap(true, Ordering::Relaxed) {
        return;
    }
    let (env, meta, pool) = (attached.env.clone(), Arc::clone(&attached.meta), attached.pool());
    let (volume, uncounted) = (Arc::downgrade(&attached.volume), Arc::clone(&attached.uncounted));
    drop(attached.env.spawn("usage of the rebuild reserve", async move {
        env.sleep(VERIFY_AFTER).await;
        while !uncounted.is_counted.load(Ordering::Relaxed)
            && volume.strong_count() > 0
            && let Some(Limit { free_bytes: 0, fill_percent, .. }) = Limit::of(&meta.view(), pool)
        {
            let began = env.now();
            if fill_percent == 100 {
                count(&volume, &uncounted).await;
            }
            env.sleep(VERIFY_AFTER.max(env.now().since(began) * REST_FACTOR)).await;
        }
        uncounted.is_verifying.store(false, Ordering::Relaxed);
    }));
}

async fn count(volume: &Weak<Volume>, uncounted: &Uncounted) {
    uncounted.is_counted.store(true, Ordering::Relaxed);
    // The first answer may come from a checkpoint that was already running.
    for _ in 0..2 {
        let Some(count) = volume.upgrade().map(|volume| volume.count_live()) else { return };
        if count.await.is_err() {
            uncounted.is_counted.store(false, Ordering::Relaxed);
        }
    }
}

/// How much a write may add to the data on the devices.
async fn added_bytes(attached: &Attached, offset: u64, length: u64) -> u64 {
    let is_shared = {
        let view = attached.meta.view();
        view.is_clone(attached.id) || view.volume(attached.id).is_some_and(|volume| !volume.register().pins.is_empty())
    };
    // An overwrite frees nothing there if a snapshot, a parent or the cold tier has the old data.
    if is_shared || attached.volume.index().cold().live_bytes > 0 {
        return length;
    }
    // A write does not need the index, so it must not fail with it.
    attached.unallocated_bytes(offset, length).await.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowance_is_renewed_by_the_leader_or_by_time() {
        let allowances = Allowances::default();
        let take = |free: u64, seconds: u64| {
            let now = Moment(0).after(Duration::from_secs(seconds));
            allowances.take(PoolId(1), free, now, 60, |used| used < free)
        };
        assert_eq!([take(100, 0), take(100, 1), take(100, 2)], [true, true, false]);
        assert!(!take(60, 2), "the leader has not counted all writes yet");
        assert_eq!([take(50, 3), take(50, 17)], [true, false]);
        assert!(take(50, 18), "guests continue without a leader");
        assert_eq!([take(0, 19), take(0, 100)], [false, false]);
    }
}
