//! Keeps the objects of a bucket while another history of the metadata may need them (docs/design/history.md).

use crate::bucket;
use crate::pool::Shared;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use xsan_types::SegmentName;

/// How often kept objects are checked for their release.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What another history of the metadata keeps a pool from doing in its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketGuard {
    /// Nothing.
    Off,
    /// It deletes nothing, and uploads only if space is short.
    Yielding,
    /// It neither deletes nor uploads.
    Strict,
}

#[derive(Default)]
pub(crate) struct Garbage {
    pub(crate) guard: OnceLock<Box<dyn Fn() -> BucketGuard + Send + Sync>>,
    /// The names of stored objects, which bounds the set. A task runs while it is not empty.
    objects: Mutex<BTreeSet<SegmentName>>,
}

impl Garbage {
    fn guard(&self) -> BucketGuard {
        self.guard.get().map_or(BucketGuard::Off, |guard| guard())
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.guard() != BucketGuard::Off
    }

    fn objects(&self) -> MutexGuard<'_, BTreeSet<SegmentName>> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether uploads wait, because another history may have an object of the same name.
pub(crate) fn holds_uploads(shared: &Shared) -> bool {
    match shared.garbage.guard() {
        BucketGuard::Off => false,
        BucketGuard::Yielding => !shared.full.is_under_pressure() && shared.full.devices().is_empty(),
        BucketGuard::Strict => true,
    }
}

/// Deletes objects now or later. All histories share the bucket, so even a new name may be another one's.
pub(crate) fn delete_objects(shared: &Arc<Shared>, segments: Vec<SegmentName>) {
    if segments.is_empty() || !shared.garbage.is_kept() || shared.cold.bucket().is_none() {
        return bucket::delete(shared, segments);
    }
    let mut objects = shared.garbage.objects();
    if objects.is_empty() {
        drop(shared.env.spawn("kept objects", release(Arc::clone(shared))));
    }
    objects.extend(segments);
}

async fn release(shared: Arc<Shared>) {
    while shared.garbage.is_kept() {
        shared.env.sleep(CHECK_EVERY).await;
    }
    let objects = std::mem::take(&mut *shared.garbage.objects());
    bucket::delete(&shared, objects.into_iter().collect());
}
