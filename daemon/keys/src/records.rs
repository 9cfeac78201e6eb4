//! What the metadata stores about keys. Bytes: docs/format/keys.md.

pub use crate::key::WrappedKey;

use crate::key::KeyId;
use raft_meta::{MetaError, MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::VolumeId;

/// The name of the only record of the cluster, and of each volume.
pub(crate) const NAME: &str = "";

impl Record for WrappedKey {
    const TABLE: Table = Table::VolumeKeys;
}

/// The cluster keys that are in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysInUse {
    /// Wraps all new volume keys.
    pub current: KeyId,
    /// Former keys that a volume key, or a metadata copy on a disk, may still need.
    pub retiring: BTreeSet<KeyId>,
}

impl Record for KeysInUse {
    const TABLE: Table = Table::ClusterKeys;
}

impl KeysInUse {
    /// `None` until encryption is first turned on.
    pub(crate) fn of(view: &MetaState) -> Result<Option<Self>, MetaError> {
        view.record(None, NAME)
    }

    /// The keys that a host needs to serve all volumes.
    pub(crate) fn needed(&self, view: &MetaState) -> BTreeSet<KeyId> {
        let former = (!self.retiring.is_empty()).then(|| wrapping_keys(view).map(|(_, key)| key));
        former.into_iter().flatten().chain([self.current]).collect()
    }
}

/// The cluster key that wraps the key of a volume. A record that cannot be decoded is useless with any key.
pub fn wrapping_key(view: &MetaState, volume: VolumeId) -> Option<KeyId> {
    Some(view.record::<WrappedKey>(Some(volume), NAME).ok()??.cluster_key)
}

/// The volumes that have a key, each with the cluster key that wraps it.
pub(crate) fn wrapping_keys(view: &MetaState) -> impl Iterator<Item = (VolumeId, KeyId)> {
    view.live_volumes().filter_map(|volume| Some((volume.id, wrapping_key(view, volume.id)?)))
}

/// The cluster keys that a host needs to read a volume and to write to it.
pub(crate) fn needed_by(view: &MetaState, volume: VolumeId) -> Result<BTreeSet<KeyId>, MetaError> {
    if !view.encrypts(volume) {
        return Ok(BTreeSet::new());
    }
    let own = wrapping_key(view, volume).or(KeysInUse::of(view)?.map(|keys| keys.current));
    Ok(view.parents_of(volume).filter_map(|parent| wrapping_key(view, parent)).chain(own).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Conversion, MissingKey};

    #[test]
    fn the_records_have_their_documented_bytes() {
        let id = |text: &str| text.parse::<KeyId>().unwrap();
        let keys = KeysInUse { current: id("0102030405060708"), retiring: [id("0909090909090909")].into() };
        assert_eq!(postcard::to_vec(&keys).unwrap(), [1, 2, 3, 4, 5, 6, 7, 8, 1, 9, 9, 9, 9, 9, 9, 9, 9]);
        assert_eq!(postcard::to_vec(&MissingKey("no".into())).unwrap(), b"\x02no");
        assert_eq!(postcard::to_vec(&[Conversion::Running, Conversion::Complete]).unwrap(), [0, 1]);
        let tables = [KeysInUse::TABLE, WrappedKey::TABLE, Conversion::TABLE, MissingKey::TABLE];
        assert_eq!(postcard::to_vec(&tables).unwrap(), [5, 6, 7, 8]);
    }
}
