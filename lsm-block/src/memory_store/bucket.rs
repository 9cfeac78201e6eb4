//! The bucket of a [`super::MemoryStore`]: whole segments, and a server that may be offline (docs/design/object-storage.md#cold-tier).

use super::MemoryStore;
use super::devices::State;
use crate::store::{Check, Cooling, SegmentRead, StoreError};
use std::collections::BTreeMap;
use xsan_env::Buf;
use xsan_types::SegmentName;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) cooling: Cooling,
    objects: BTreeMap<SegmentName, Buf>,
    is_offline: bool,
    is_hung: bool,
}

impl Bucket {
    pub(super) fn hangs(&self, read: &SegmentRead) -> bool {
        self.is_hung && matches!(read.check, Check::Blocks(_)) && self.objects.contains_key(&read.segment)
    }

    fn answers(&self) -> Result<(), StoreError> {
        if self.is_offline { Err(StoreError::Bucket { reason: "nobody answers".to_owned() }) } else { Ok(()) }
    }

    pub(super) fn read(&self, read: &SegmentRead) -> Result<Option<Buf>, StoreError> {
        if self.cooling == Cooling::Never {
            return Ok(None);
        }
        self.answers()?;
        let range = read.offset as usize..read.offset as usize + read.length as usize;
        Ok(self.objects.get(&read.segment).map(|body| body.slice(range)))
    }

    pub(super) fn names(&self) -> Result<Vec<SegmentName>, StoreError> {
        self.answers().map(|()| self.objects.keys().copied().collect())
    }

    /// Other bytes for an object, if there is one.
    pub(super) fn replace(&mut self, name: SegmentName, body: &[u8]) {
        self.objects.entry(name).and_modify(|object| *object = Buf::copied(body));
    }

    pub(super) fn delete(&mut self, name: SegmentName) {
        // Else it is found when the volume is opened the next time.
        if !self.is_offline {
            self.objects.remove(&name);
        }
    }
}

impl State {
    pub(super) fn store_cold(&mut self, segment: SegmentName, body: Buf) -> Result<(), StoreError> {
        self.bucket.answers()?;
        if let Some(sealed) = self.segments.get(&segment) {
            assert!(*sealed.body == *body, "{segment} goes to the bucket with other bytes");
        }
        self.bucket.objects.insert(segment, body);
        Ok(())
    }

    /// P13: nobody frees shards of what the bucket does not have.
    pub(super) fn free_shards(&mut self, segment: SegmentName) {
        assert!(self.bucket.objects.contains_key(&segment), "{segment} is freed and in no bucket");
        if let Some(sealed) = self.segments.get_mut(&segment) {
            sealed.shards.clear();
        }
    }
}

impl MemoryStore {
    /// From now on the store has a bucket, or is to give it up.
    pub fn set_cooling(&self, cooling: Cooling) {
        self.state().bucket.cooling = cooling;
        self.0.coolings.send_modify(|count| *count += 1);
    }

    /// The bucket's server does not answer, or does so again.
    pub fn set_bucket_offline(&self, is_offline: bool) {
        self.state().bucket.is_offline = is_offline;
    }

    /// From now on, reads of blocks that the bucket has never end. Footers are still read, as if from a cache.
    pub fn hang_bucket(&self) {
        self.state().bucket.is_hung = true;
    }

    /// Segments that the bucket has.
    pub fn objects(&self) -> Vec<SegmentName> {
        self.state().bucket.objects.keys().copied().collect()
    }
}
