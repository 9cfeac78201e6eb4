//! The guests that backup schedules freeze and describe (RFC 0069). The format is in docs/format/backup.md.

use crate::{ClusterError, Member};
use raft_meta::{MetaError, MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use xsan_api::FreezeMode;

/// The guest of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledGuest {
    /// Its name in libvirt.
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

    /// Sets or removes it. Nothing is proposed if it is unchanged, so schedules without a guest need no newer feature version.
    ///
    /// # Errors
    /// Those of [`Member::transact`].
    pub async fn set(member: &Member, schedule: u32, guest: Option<&Self>) -> Result<(), ClusterError> {
        let change = member.transact(|view, transaction| {
            match guest {
                _ if Self::of(view, schedule).is_ok_and(|known| known.as_ref() == guest) => {}
                Some(guest) => transaction.put(view, None, &key(schedule), guest),
                None => transaction.delete::<Self>(view, None, &key(schedule)),
            }
            Ok(())
        });
        change.await
    }
}
