//! Sets a schedule together with the records that belong to it: its time zone and its guest (docs/design/guest-backups.md#guests).

use crate::backups::{BackupCommand, BackupSettings};
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::name::Name;
use crate::records::Transaction;
use crate::snapshots::{Schedule, SnapshotCommand};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// A schedule to create or change. Stored in the log like [`Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewSchedule {
    /// As [`SnapshotCommand::SetSchedule`].
    Snapshots {
        /// The volume.
        volume: VolumeId,
        /// Its schedule.
        schedule: Schedule,
    },
    /// As [`BackupCommand::Set`].
    Backups {
        /// The schedule.
        name: Name,
        /// Its ID, which its records name. It is refused if the schedule exists with another one.
        id: u32,
        /// All of its settings.
        settings: BackupSettings,
        /// The proposer's wall clock.
        now_millis: u64,
    },
}

impl NewSchedule {
    /// The command that sets it and changes `records`, both or neither.
    pub fn with(self, records: Transaction) -> Command {
        Command::SetSchedule { schedule: self, records }
    }

    fn alone(self) -> Command {
        match self {
            Self::Snapshots { volume, schedule } => {
                Command::Snapshot(SnapshotCommand::SetSchedule { volume, schedule: Some(schedule) })
            }
            Self::Backups { name, id, settings, now_millis } => {
                BackupCommand::Set { name, id, settings, now_millis }.into()
            }
        }
    }
}

impl MetaState {
    pub(crate) fn apply_schedule(&mut self, new: &NewSchedule, records: &Transaction) -> Result<Outcome, MetaError> {
        if let NewSchedule::Backups { name, id, .. } = new
            && self.backup_schedules.get(name).is_some_and(|old| old.id != *id)
        {
            return Err(MetaError::RecordChanged);
        }
        let mut after = self.clone();
        after.apply_records(records)?;
        after.apply(&new.clone().alone())?;
        *self = after;
        Ok(Outcome::Done)
    }
}
