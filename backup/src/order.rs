//! Which backup is newer. Dates come from hosts' clocks, which may be wrong, so they never decide alone
//! (docs/design/object-storage.md#retention).

use crate::format::record::Backup;
use std::collections::BTreeMap;

/// The number at the end of a snapshot's ID, `VOLUME@NUMBER`. A later snapshot of the volume has a higher one.
pub fn snapshot_number(id: &str) -> Option<u64> {
    id.rsplit_once('@')?.1.parse().ok()
}

impl Backup {
    /// Whether both are backups of one volume, whatever its names were.
    pub fn has_volume_of(&self, other: &Self) -> bool {
        (self.cluster, self.volume) == (other.cluster, other.volume)
    }

    /// Whether its data is known to be at least as new as that of `other`, a backup of the same cluster.
    ///
    /// Of two volumes, the one that was backed up later counts as newer. If that was not recorded, the dates must agree with
    /// the order in which the volumes were created.
    pub fn is_as_new_as(&self, other: &Self) -> bool {
        match self.provenance.sequence.zip(other.provenance.sequence) {
            _ if self.has_volume_of(other) => self.position() >= other.position(),
            Some((own, others)) if own != others => own > others,
            _ => self.volume > other.volume && self.made_at >= other.made_at,
        }
    }

    /// Orders the snapshots of one volume. The date matters only for IDs without a number.
    pub(crate) fn position(&self) -> (Option<u64>, u64) {
        (snapshot_number(&self.snapshot), self.made_at)
    }
}

/// Sorts by date, and then puts the backups of each volume into the order of their snapshots.
pub(crate) fn sort(backups: &mut [Backup]) {
    backups.sort_by_key(|backup| (backup.position(), backup.provenance.sequence, backup.id));
    let mut volumes: BTreeMap<_, Vec<Backup>> = BTreeMap::new();
    for backup in backups.iter().rev() {
        volumes.entry((backup.cluster, backup.volume)).or_default().push(backup.clone());
    }
    backups.sort_by_key(|backup| (backup.made_at, backup.id));
    for place in backups {
        if let Some(oldest) = volumes.get_mut(&(place.cluster, place.volume)).and_then(Vec::pop) {
            *place = oldest;
        }
    }
}
