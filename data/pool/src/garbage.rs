//! Keeps the objects of a bucket while another history of the metadata may need them (docs/design/history.md).

use crate::bucket;
use crate::pool::Pool;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use xsan_env::Mutex;
use xsan_types::SegmentName;

/// How often kept objects are checked for their release.
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Garbage {
    pub(crate) may_be_needed: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The names of stored objects, which bounds the set. A task runs while it is not empty.
    objects: Mutex<BTreeSet<SegmentName>>,
}

impl Garbage {
    pub(crate) fn is_kept(&self) -> bool {
        self.may_be_needed.get().is_some_and(|may_be_needed| may_be_needed())
    }
}

/// Deletes objects now or later. All histories share the bucket, so even a new name may be another one's.
pub(crate) fn delete_objects(pool: &Arc<Pool>, segments: Vec<SegmentName>) {
    if segments.is_empty() || pool.cold.bucket().is_none() || !pool.garbage.is_kept() {
        return bucket::delete(pool, segments);
    }
    let mut objects = pool.garbage.objects.lock();
    if objects.is_empty() {
        drop(pool.env.spawn("kept objects", release(Arc::clone(pool))));
    }
    objects.extend(segments);
}

async fn release(pool: Arc<Pool>) {
    while pool.garbage.is_kept() {
        pool.env.sleep(CHECK_EVERY).await;
    }
    let objects = std::mem::take(&mut *pool.garbage.objects.lock());
    bucket::delete(&pool, objects.into_iter().collect());
}
