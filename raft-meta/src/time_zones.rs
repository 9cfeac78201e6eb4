//! The time zones of schedules (docs/format/clocks.md). A schedule without one uses UTC.

use crate::records::{Record, Table, Transaction};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// Identifies a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduleId {
    /// The snapshot schedule of a volume.
    Snapshots(VolumeId),
    /// The backup schedule with this ID.
    Backups(u32),
}

impl ScheduleId {
    fn key(self) -> (Option<VolumeId>, String) {
        match self {
            Self::Snapshots(volume) => (Some(volume), String::new()),
            Self::Backups(id) => (None, format!("{id:08x}")),
        }
    }
}

/// A name of the IANA time zone database.
#[derive(Serialize, Deserialize)]
struct ZoneName(String);

impl Record for ZoneName {
    const TABLE: Table = Table::TimeZones;
}

impl MetaState {
    /// The name of a schedule's time zone.
    pub fn time_zone(&self, schedule: ScheduleId) -> Option<String> {
        let (volume, key) = schedule.key();
        self.record::<ZoneName>(volume, &key).ok().flatten().map(|name| name.0)
    }

    pub(crate) fn remove_time_zone(&mut self, schedule: ScheduleId) {
        let (volume, key) = schedule.key();
        self.remove_record::<ZoneName>(volume, &key);
    }
}

impl Transaction {
    /// Sets the time zone of a schedule. If it is unchanged, nothing is added.
    pub fn set_time_zone(&mut self, view: &MetaState, schedule: ScheduleId, name: Option<&str>) {
        let (volume, key) = schedule.key();
        match name {
            _ if view.time_zone(schedule).as_deref() == name => {}
            Some(name) => self.put(view, volume, &key, &ZoneName(name.to_owned())),
            None => self.delete::<ZoneName>(view, volume, &key),
        }
    }
}
