//! The quota of the volumes whose names have a common prefix (docs/design/security.md#tenants).

use crate::error::MetaError;
use crate::name::Name;
use crate::records::{Record, Table};
use crate::sharing::SharedMap;
use crate::snapshots::PinId;
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// What a set of volumes can occupy at most, without redundancy. Those in the trash are included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The sizes of the volumes and of their snapshots. A volume counts with at least its space reservation.
    pub bytes: u64,
    /// The number of volumes.
    pub volumes: u64,
}

/// A condition of a [`Batch`](crate::Batch). It never refuses one that adds nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The start of the volumes' names.
    pub prefix: Name,
    /// Their limits.
    pub limit: Usage,
}

/// The size with which a volume counts at least. Its owner changes the size outside any batch, so it is reserved first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedSize(pub u64);

impl Record for ReservedSize {
    const TABLE: Table = Table::ReservedSizes;
}

impl Quota {
    pub(crate) fn check(&self, before: &MetaState, after: &MetaState) -> Result<(), MetaError> {
        let (old, needed, limit) = (before.usage(&self.prefix), after.usage(&self.prefix), self.limit);
        if needed.bytes > limit.bytes.max(old.bytes) {
            return Err(MetaError::QuotaBytes { needed: needed.bytes, limit: limit.bytes });
        }
        if needed.volumes > limit.volumes.max(old.volumes) {
            return Err(MetaError::QuotaVolumes(limit.volumes));
        }
        Ok(())
    }
}

impl MetaState {
    /// The ID that the next volume will get.
    pub fn next_volume_id(&self) -> VolumeId {
        self.next_volume
    }

    /// The volumes in the trash, by name.
    pub fn trash_names(&self) -> &SharedMap<Name, VolumeId> {
        &self.trash_names
    }

    /// The volumes whose names start with `prefix`, including those in the trash.
    pub fn volumes_with_prefix<'a>(&'a self, prefix: &'a Name) -> impl Iterator<Item = &'a Volume> {
        let named = [&self.volume_names, &self.trash_names].into_iter().flat_map(|names| {
            names.range(prefix.clone()..).take_while(|(name, _)| name.as_str().starts_with(prefix.as_str()))
        });
        named.filter_map(|(_, id)| self.volume(*id))
    }

    /// The usage of the volumes whose names start with `prefix`.
    pub fn usage(&self, prefix: &Name) -> Usage {
        self.volumes_with_prefix(prefix).fold(Usage::default(), |sum, volume| Usage {
            bytes: sum.bytes.saturating_add(self.counted_bytes(volume)),
            volumes: sum.volumes + 1,
        })
    }

    /// The size with which a volume counts, without its snapshots.
    #[must_use]
    pub fn reserved_size(&self, volume: &Volume) -> u64 {
        let reserved = self.records(Some(volume.id)).filter_map(|(_, size)| size.ok());
        reserved.map(|ReservedSize(bytes)| bytes).fold(volume.register().size, u64::max)
    }

    /// A deleted snapshot counts while a clone needs it. Recovery points are the admin's, and count only then too.
    fn counted_bytes(&self, volume: &Volume) -> u64 {
        let pins = self.pins.get(&volume.id).into_iter().flatten();
        let points = self.replicated(volume.id).unwrap_or_default().roots;
        let counts = |pin: PinId| match points.contains(&pin.root) {
            true => self.clones_of(pin).next().is_some(),
            false => self.is_needed(pin),
        };
        let needed = pins.filter(|(root, _)| counts(PinId { volume: volume.id, root: **root }));
        let size = self.reserved_size(volume);
        needed.fold(size, |sum, (_, pin)| sum.saturating_add(pin.size)).max(self.reserved_bytes_at(volume.id, size))
    }
}
