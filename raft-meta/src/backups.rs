//! Backup schedules (docs/design/management.md#scheduled-backups): their settings, and the state of their runs. Secrets are never stored here.
//!
//! Every attempt to run a schedule has a number. Only the newest attempt can record a result.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::hosts::truncated;
use crate::name::Name;
use crate::records::{RecordKey, Table};
use crate::snapshots::Schedule;
use crate::state::MetaState;
use crate::tiers::is_place;
use crate::time_zones::ScheduleId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::{NodeId, RegisterError, VolumeId};

/// Longest stored error message, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// What a schedule backs up, where, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    /// Volumes that are backed up from one instant. A deleted volume stays listed.
    pub volumes: BTreeSet<VolumeId>,
    /// Location of the repository; empty if the schedule only creates snapshots.
    pub place: String,
    /// Identity of the repository. A host that finds another one at `place` does not use it.
    pub repository: String,
    /// Path of the key file on each host.
    pub key_file: Option<String>,
    /// Interval and retention.
    pub rule: Schedule,
    /// Runs are due at this many seconds after 1970 in the schedule's time zone, plus any multiple of the interval.
    pub offset_seconds: u32,
    /// Nodes that may run it; empty means all.
    pub nodes: BTreeSet<NodeId>,
}

impl BackupSettings {
    /// Whether the schedule keeps its recovery points as snapshots, and has no repository.
    pub fn is_local(&self) -> bool {
        self.place.is_empty() && self.repository.is_empty()
    }
}

/// One attempt to run a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAttempt {
    /// Counts from 1 for each schedule.
    pub number: u64,
    /// The node that runs it.
    pub node: NodeId,
    /// The cluster's time at the start, in milliseconds since 1970.
    pub started_millis: u64,
}

/// An attempt that stored a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSuccess {
    /// The attempt.
    pub attempt: BackupAttempt,
    /// How long it took.
    pub seconds: u32,
    /// Bytes sent to the repository.
    pub sent_bytes: u64,
}

/// An attempt that reported an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    /// The attempt.
    pub attempt: BackupAttempt,
    /// How long it took.
    pub seconds: u32,
    /// Consecutive failures, including this one.
    pub count: u32,
    /// The error, for the operator.
    pub message: String,
}

/// A schedule and the state of its runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// Random. It marks the snapshots and backups of this schedule.
    pub id: u32,
    /// What the operator has set.
    pub settings: BackupSettings,
    /// When it first used its repository, in milliseconds since 1970.
    pub since_millis: u64,
    /// Number of the newest attempt.
    pub attempts: u64,
    /// A run is wanted until an attempt with at least this number succeeds.
    pub requested: u64,
    /// The attempt in progress.
    pub running: Option<BackupAttempt>,
    /// The newest attempt that stored a backup in the repository.
    pub success: Option<BackupSuccess>,
    /// The newest attempt that ended, if it reported an error.
    pub failure: Option<BackupFailure>,
}

/// A change of a backup schedule. Stored in the log like [`Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCommand {
    /// Creates or changes a schedule. A running attempt is cancelled; after that or a failure, a new one is requested.
    Set {
        /// The schedule.
        name: Name,
        /// Its ID, if it is new.
        id: u32,
        /// All of its settings.
        settings: BackupSettings,
        /// The proposer's wall clock.
        now_millis: u64,
    },
    /// Removes a schedule. Its backups stay in the repository.
    Remove {
        /// The schedule.
        name: Name,
    },
    /// Requests a run that starts after this command.
    Request {
        /// The schedule.
        name: Name,
    },
    /// Starts an attempt, which replaces a running one. Refused unless it has the next number.
    Start {
        /// The schedule's ID.
        id: u32,
        /// The attempt.
        attempt: BackupAttempt,
    },
    /// Records the result of an attempt. Refused unless that attempt is running.
    Finish {
        /// The schedule's ID.
        id: u32,
        /// The attempt's number.
        number: u64,
        /// How long it took.
        seconds: u32,
        /// Bytes sent, if it stored a backup.
        sent_bytes: Option<u64>,
        /// What failed. With `sent_bytes`, the backup exists but a later step failed.
        error: Option<String>,
    },
}

impl From<BackupCommand> for Command {
    fn from(command: BackupCommand) -> Self {
        Self::Backup(command)
    }
}

impl BackupSchedule {
    fn request(&mut self) {
        self.requested = self.attempts.saturating_add(1);
    }

    fn finish(&mut self, attempt: BackupAttempt, seconds: u32, sent_bytes: Option<u64>, error: Option<&str>) {
        self.running = None;
        self.success = sent_bytes.map(|sent_bytes| BackupSuccess { attempt, seconds, sent_bytes }).or(self.success);
        let earlier = self.failure.take().filter(|_| sent_bytes.is_none()).map_or(0, |failure| failure.count);
        self.failure = error.map(|text| {
            // A long message is cut, not refused: the result matters more than its text.
            let message = truncated(text, MESSAGE_BYTES_MAX).replace(char::is_control, " ");
            BackupFailure { attempt, seconds, count: earlier.saturating_add(1), message }
        });
    }
}

impl MetaState {
    pub(crate) fn apply_backup(&mut self, command: &BackupCommand) -> Result<Outcome, MetaError> {
        match command {
            BackupCommand::Set { name, id, settings, now_millis } => {
                let listed = self.backup_schedules.get(name).map(|old| &old.settings.volumes - &settings.volumes);
                self.set_backup_schedule(name, *id, settings, *now_millis)?;
                self.requeue_tombstones(listed.unwrap_or_default());
            }
            BackupCommand::Remove { name } => {
                let removed = self.backup_schedules.remove(name).ok_or(MetaError::NoBackupSchedule)?;
                self.remove_calendar(ScheduleId::Backups(removed.id));
                let name = format!("{:08x}", removed.id);
                self.remove_prefixed(Table::BackupTasks, &name);
                self.remove_prefixed(Table::Plans, &name);
                self.records.remove(&RecordKey { volume: None, table: Table::BackupGuests, name });
                self.requeue_tombstones(removed.settings.volumes);
            }
            BackupCommand::Request { name } => {
                self.backup_schedules.get_mut(name).ok_or(MetaError::NoBackupSchedule)?.request();
            }
            BackupCommand::Start { id, attempt } => {
                self.node(attempt.node).ok_or(MetaError::NoNode(attempt.node))?;
                let schedule = self.backup_schedule_mut(*id)?;
                if schedule.attempts.checked_add(1) != Some(attempt.number) {
                    return Err(MetaError::Outdated);
                }
                (schedule.attempts, schedule.running) = (attempt.number, Some(*attempt));
            }
            BackupCommand::Finish { id, number, seconds, sent_bytes, error } => {
                let schedule = self.backup_schedule_mut(*id)?;
                let attempt =
                    schedule.running.filter(|attempt| attempt.number == *number).ok_or(MetaError::Outdated)?;
                schedule.finish(attempt, *seconds, *sent_bytes, error.as_deref());
            }
        }
        Ok(Outcome::Done)
    }

    fn backup_schedule_mut(&mut self, id: u32) -> Result<&mut BackupSchedule, MetaError> {
        self.backup_schedules.values_mut().find(|schedule| schedule.id == id).ok_or(MetaError::NoBackupSchedule)
    }

    fn set_backup_schedule(
        &mut self,
        name: &Name,
        id: u32,
        settings: &BackupSettings,
        now_millis: u64,
    ) -> Result<(), MetaError> {
        if !self.are_valid(settings) {
            return Err(RegisterError::Invalid.into());
        }
        if self.backup_schedules.iter().any(|(other, schedule)| schedule.id == id && other != name) {
            return Err(MetaError::Outdated);
        }
        let schedule = self.backup_schedules.entry(name.clone()).or_insert_with(|| BackupSchedule {
            id,
            settings: settings.clone(),
            since_millis: now_millis,
            attempts: 0,
            requested: 0,
            running: None,
            success: None,
            failure: None,
        });
        if schedule.settings.repository != settings.repository {
            (schedule.since_millis, schedule.success) = (now_millis, None);
        }
        schedule.settings.clone_from(settings);
        if schedule.running.take().is_some() || schedule.failure.is_some() {
            schedule.request();
        }
        Ok(())
    }

    /// Whether settings may be stored.
    pub(crate) fn are_valid(&self, settings: &BackupSettings) -> bool {
        let mut texts = [&settings.place, &settings.repository].into_iter().chain(&settings.key_file);
        settings.rule.every_seconds > 0
            && (texts.all(|text| is_place(text)) || settings.is_local() && self.version >= crate::format::GUESTS_SINCE)
            && settings.volumes.iter().all(|volume| self.is_known(*volume))
            && settings.nodes.iter().all(|node| self.nodes.contains_key(node))
    }
}
