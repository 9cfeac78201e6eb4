//! Deletes garbage, or keeps it while another history of the metadata may need it (docs/design/history.md).

use crate::pool::Shared;
use crate::{bucket, members};
use lsm_block::store::StoreResult;
use lsm_block::store::stand_ins::original;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use xsan_types::SegmentName;

/// How often kept garbage is checked for its release.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Names in one request.
const BATCH_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Garbage {
    pub(crate) may_be_needed: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    kept: Mutex<Kept>,
}

/// Every name is that of a stored segment, which bounds the sets.
#[derive(Default)]
struct Kept {
    /// The segments that this process has written meanwhile. No other history has their shards.
    written: BTreeSet<SegmentName>,
    shards: BTreeSet<SegmentName>,
    objects: BTreeSet<SegmentName>,
    has_task: bool,
}

impl Garbage {
    pub(crate) fn is_kept(&self) -> bool {
        self.may_be_needed.get().is_some_and(|may_be_needed| may_be_needed())
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the devices have space to spare for another history. Guests come first.
pub(crate) fn is_protecting(shared: &Shared) -> bool {
    shared.garbage.is_kept() && !shared.full.is_under_pressure() && shared.full.devices().is_empty()
}

/// Changes what is kept, and sees to its release.
fn keep<T>(shared: &Arc<Shared>, change: impl FnOnce(&mut Kept) -> T) -> T {
    let mut kept = shared.garbage.kept();
    if !std::mem::replace(&mut kept.has_task, true) {
        drop(shared.env.spawn("kept garbage", release(Arc::clone(shared))));
    }
    change(&mut kept)
}

pub(crate) fn note_written(shared: &Arc<Shared>, segment: SegmentName) {
    if shared.garbage.is_kept() {
        keep(shared, |kept| kept.written.insert(segment));
    }
}

/// Deletes shards now or later. A late delete is harmless (P7), and reconciliation repeats a lost one.
pub(crate) fn delete_shards(shared: &Arc<Shared>, segments: &[SegmentName]) -> StoreResult<()> {
    if !is_protecting(shared) {
        return members::delete(shared, segments);
    }
    let now = keep(shared, |kept| {
        // A stand-in is only an extra copy.
        let is_spare = |name: &SegmentName| kept.written.remove(name) || original(*name).is_some();
        let (now, later): (Vec<_>, Vec<_>) = segments.iter().copied().partition(is_spare);
        kept.shards.extend(later);
        now
    });
    if now.is_empty() { Box::pin(async { Ok(()) }) } else { members::delete(shared, &now) }
}

/// Deletes objects now or later. All histories share the bucket, so even a new name may be another one's.
pub(crate) fn delete_objects(shared: &Arc<Shared>, segments: Vec<SegmentName>) {
    match shared.garbage.is_kept() && shared.cold.bucket().is_some() {
        true => keep(shared, |kept| kept.objects.extend(segments)),
        false => bucket::delete(shared, segments),
    }
}

async fn release(shared: Arc<Shared>) {
    let take = |names: &mut BTreeSet<SegmentName>| Vec::from_iter(std::mem::take(names));
    loop {
        shared.env.sleep(CHECK_EVERY).await;
        if shared.garbage.is_kept() && !shared.garbage.kept().shards.is_empty() {
            // Measures the pressure on space, which an idle host would not notice.
            shared.env.timeout(CHECK_EVERY, shared.need()).await;
        }
        let is_over = !shared.garbage.is_kept();
        let (shards, objects) = if is_over {
            let mut kept = std::mem::take(&mut *shared.garbage.kept());
            (take(&mut kept.shards), take(&mut kept.objects))
        } else if is_protecting(&shared) {
            continue;
        } else {
            (take(&mut shared.garbage.kept().shards), Vec::new())
        };
        bucket::delete(&shared, objects);
        for names in shards.chunks(BATCH_MAX) {
            let _ = members::delete(&shared, names).await;
        }
        if is_over {
            return;
        }
    }
}
