//! The list of segments that cannot be read, whichever hosts return.
//! Operators restore from backups when a segment is on it, so it must stay there until its data is back, and no longer.

use crate::store::{StoreError, StoreResult};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xsan_env::Buf;

/// What shows that a segment is back.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Loss {
    /// Too few shards are left. Repair finds that out, and finds it repaired.
    Shards,
    /// The bucket does not give these blocks. An empty range stands for the footer.
    /// Only reads find that out: nothing else checks objects.
    Blocks(Range<u32>),
}

/// Those of one volume, by number. Copies of this value share one list.
#[derive(Clone, Default)]
pub struct Losses(Arc<Mutex<BTreeMap<u64, Loss>>>);

impl Losses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Loss>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// In order. Some may have been freed since.
    pub fn numbers(&self) -> Vec<u64> {
        self.lock().keys().copied().collect()
    }

    pub fn has(&self, number: u64) -> bool {
        self.lock().contains_key(&number)
    }

    /// What a segment misses cannot be computed. Answers whether that is news.
    pub fn lacks_shards(&self, number: u64) -> bool {
        self.lock().insert(number, Loss::Shards).is_none()
    }

    /// A segment was repaired, its shards were found, or it needs none any more.
    pub fn has_shards(&self, number: u64) {
        let mut losses = self.lock();
        if losses.get(&number) == Some(&Loss::Shards) {
            losses.remove(&number);
        }
    }

    /// The footer of a cold segment cannot be read.
    pub fn lacks_footer(&self, number: u64) {
        self.lock().entry(number).or_insert(Loss::Blocks(0..0));
    }

    /// Notes how a read of blocks of a cold segment ends.
    pub fn watch(&self, number: u64, blocks: Range<u32>, read: StoreResult<Buf>) -> StoreResult<Buf> {
        let losses = self.clone();
        Box::pin(async move {
            let bytes = read.await;
            match &bytes {
                Ok(_) => losses.were_read(number, &blocks),
                Err(StoreError::Corrupt { .. }) => drop(losses.lock().insert(number, Loss::Blocks(blocks))),
                Err(_) => {}
            }
            bytes
        })
    }

    /// Good blocks say nothing of their neighbours.
    fn were_read(&self, number: u64, read: &Range<u32>) {
        let mut losses = self.lock();
        let Some(Loss::Blocks(failed)) = losses.get_mut(&number) else { return };
        if read.contains(&failed.start) {
            failed.start = read.end;
        } else if read.start < failed.end && failed.end <= read.end {
            failed.end = read.start;
        }
        if failed.start >= failed.end {
            losses.remove(&number);
        }
    }
}
