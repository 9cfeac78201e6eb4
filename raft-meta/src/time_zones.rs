//! The calendars of schedules (docs/format/clocks.md): their time zones, by default UTC, and the months and years that they keep.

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

/// For how many months and years a schedule keeps the last run of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Periods {
    /// The months.
    pub monthly: u32,
    /// The years.
    pub yearly: u32,
}

impl Record for Periods {
    const TABLE: Table = Table::Plans;
}

impl MetaState {
    /// The months and years that a schedule keeps.
    pub fn periods(&self, schedule: ScheduleId) -> Periods {
        let (volume, key) = schedule.key();
        self.record(volume, &key).ok().flatten().unwrap_or_default()
    }

    /// The name of a schedule's time zone.
    pub fn time_zone(&self, schedule: ScheduleId) -> Option<String> {
        let (volume, key) = schedule.key();
        self.record::<ZoneName>(volume, &key).ok().flatten().map(|name| name.0)
    }

    pub(crate) fn remove_calendar(&mut self, schedule: ScheduleId) {
        let (volume, key) = schedule.key();
        self.remove_record::<ZoneName>(volume, &key);
        self.remove_record::<Periods>(volume, &key);
    }
}

impl Transaction {
    /// Sets the months and years that a schedule keeps. If they are unchanged, nothing is added.
    pub fn set_periods(&mut self, view: &MetaState, schedule: ScheduleId, periods: Periods) {
        let (volume, key) = schedule.key();
        if view.periods(schedule) != periods {
            self.put(view, volume, &key, &periods);
        }
    }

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
