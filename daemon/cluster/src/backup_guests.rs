//! The guests that backup schedules freeze and describe (docs/design/guest-backups.md#guests). The format is in docs/format/backup.md.

use raft_meta::{MetaError, MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_api::FreezeMode;

/// The guest of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledGuest {
    /// Its name in libvirt, or its number in Proxmox VE.
    pub domain: String,
    /// Whether it is frozen for the snapshots.
    pub freeze: FreezeMode,
}

impl Record for ScheduledGuest {
    const TABLE: Table = Table::BackupGuests;
}

fn key(schedule: u32) -> String {
    format!("{schedule:08x}")
}

impl ScheduledGuest {
    /// That of the schedule with this ID.
    ///
    /// # Errors
    /// The record cannot be decoded.
    pub fn of(view: &MetaState, schedule: u32) -> Result<Option<Self>, MetaError> {
        view.record(None, &key(schedule))
    }

    /// Sets or removes it. If it is unchanged, nothing is added.
    pub fn set(view: &MetaState, records: &mut Transaction, schedule: u32, guest: Option<&Self>) {
        records.set(view, None, &key(schedule), guest);
    }
}
