//! The records of jobs (docs/design/management.md#jobs, docs/format/automation.md). `worker` runs them, and `job_routes` shows them.

use crate::cluster::Cluster;
use crate::commit::transact_batch;
use raft_meta::{
    BackupAttempt, Batch, Command, MetaState, PoolCommand, Record, SnapshotCommand, Table, Transaction, Volume,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_api::{ApiError, Caller, ErrorCode, JobInfo, JobKind, JobState, RecoveryKind, Started, command};
use xsan_cluster::ClusterError;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, ErrorKind, NodeId, PoolId, VolumeId};

/// The starts of the records' names. Hosts find the running jobs without reading the others.
const RUNNING: &str = "running/";
const ENDED: &str = "ended/";
const DISMISSED: &str = "dismissed/";
/// The ended jobs that are kept of each tenant, and of all other callers together.
const KEPT_MAX: usize = 500;
/// The backups and restores that may be running or queued, counted in the same way.
const TRANSFERS_MAX: usize = 100;
/// How long an ended job is kept.
const KEPT_MILLIS: u64 = 7 * 24 * 3_600_000;

/// What a job does. New variants go to the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Work {
    /// `root` identifies an existing snapshot. Without it, the job takes the snapshot.
    Backup {
        volume: VolumeId,
        repository: String,
        snapshot: String,
        root: Option<u64>,
    },
    /// Fills the incomplete volume that has this token.
    Restore {
        repository: String,
        backup: String,
        token: u64,
    },
    Flatten {
        volume: VolumeId,
    },
    Move {
        volume: VolumeId,
        from: PoolId,
        to: PoolId,
    },
    Drain {
        node: NodeId,
    },
    RemoveDevice {
        device: DeviceId,
    },
    /// A node has finished when the end of its last scrub differs, whatever its clock does.
    Scrub {
        previous_ends: BTreeMap<NodeId, Option<u64>>,
    },
    /// Copies the source whose record has the ID of this job. `hold` tells it from other such work.
    Fetch {
        hold: u128,
    },
    /// Defines a guest on `node`, so no other one can continue it. It has its warnings when it has succeeded.
    RestoreGuest {
        repository: String,
        backup: String,
        node: Option<NodeId>,
        /// A [`xsan_api::RestoreGuest`] in JSON, which can gain fields.
        request: String,
        warnings: Vec<String>,
    },
    /// A failover, a handover or a drill. Its items have records of their own.
    Recover(xsan_api::StartRecovery),
    /// An attempt of a backup schedule. Its record is the schedule itself.
    #[default]
    #[serde(skip)]
    Scheduled,
    /// A run of a snapshot schedule. It is not stored either.
    #[serde(skip)]
    Snapshots,
}

impl Work {
    pub(crate) fn kind(&self) -> JobKind {
        match self {
            Self::Snapshots => JobKind::Snapshot,
            Self::Recover(request) => match request.kind {
                RecoveryKind::Failover => JobKind::Failover,
                RecoveryKind::Handover => JobKind::Handover,
                RecoveryKind::Drill => JobKind::Drill,
            },
            Self::Backup { .. } | Self::Scheduled => JobKind::Backup,
            Self::Restore { .. } | Self::RestoreGuest { .. } | Self::Fetch { .. } => JobKind::Restore,
            Self::Flatten { .. } => JobKind::Flatten,
            Self::Move { .. } => JobKind::Move,
            Self::Drain { .. } => JobKind::Drain,
            Self::RemoveDevice { .. } => JobKind::RemoveDevice,
            Self::Scrub { .. } => JobKind::Scrub,
        }
    }

    /// The named repository of a backup or a restore that a caller has requested.
    pub fn repository(&self) -> Option<&str> {
        match self {
            Self::Backup { repository, .. }
            | Self::Restore { repository, .. }
            | Self::RestoreGuest { repository, .. } => Some(repository),
            _ => None,
        }
    }

    /// Whether the job records its own progress.
    pub fn has_progress(&self) -> bool {
        self.repository().is_some() || matches!(self, Self::Fetch { .. })
    }

    pub fn backs_up(&self, id: VolumeId) -> bool {
        matches!(self, Self::Backup { volume, .. } if *volume == id)
    }

    /// The command that cancels the work of the cluster.
    pub fn reversal(&self, view: &MetaState) -> Command {
        let devices = match *self {
            Self::Flatten { volume } => return Command::Snapshot(SnapshotCommand::StopFlattening { volume }),
            Self::Move { volume, from, .. } => return PoolCommand::Change { volume, pool: from }.into(),
            Self::Drain { node } => view.devices_of(node).map(|device| device.id).collect(),
            Self::RemoveDevice { device } => vec![device],
            Self::Backup { .. } | Self::Restore { .. } | Self::RestoreGuest { .. } | Self::Fetch { .. } => Vec::new(),
            Self::Scrub { .. } | Self::Recover(_) | Self::Scheduled | Self::Snapshots => Vec::new(),
        };
        let usable = devices.into_iter().filter(|device| !view.is_given_up(*device));
        usable.map(|device| Command::SetDeviceState { device, state: DeviceState::In }).collect::<Batch>().into()
    }

    /// Why it cannot be canceled.
    pub fn irreversible(&self, view: &MetaState) -> Option<&'static str> {
        match self {
            Self::Scrub { .. } => Some("a scrub cannot be canceled; `xsan job pause scrub` pauses it"),
            Self::Scheduled | Self::Snapshots => {
                Some("a scheduled run ends early only if its schedule is changed or removed")
            }
            Self::Fetch { .. } => Some(
                "the volume needs this job: it ends when the volume is purged or its source is given up; `xsan job pause fetch` pauses it",
            ),
            Self::RemoveDevice { device } if view.is_given_up(*device) => Some("the device is marked as lost"),
            _ => None,
        }
    }
}

/// How a job ends. It is decided before the job has cleaned up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Succeeded(Option<String>),
    /// An [`ApiError`] in JSON, which can gain fields.
    Failed(String),
    Canceled,
}

impl Verdict {
    pub fn failed(mut error: ApiError) -> Self {
        error.message = error.message.chars().take(1000).collect();
        Self::Failed(serde_json::to_string(&error).unwrap_or_default())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub done_bytes: u64,
    pub total_bytes: u64,
    pub eta_seconds: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub work: Work,
    pub subject: String,
    pub tenant: Option<String>,
    /// Tells that tenant from a later one of the same name.
    pub tenant_id: u64,
    pub created_by: String,
    pub created_millis: u64,
    /// The node that runs it. Any other one takes it if that is down.
    pub node: Option<NodeId>,
    /// How often a backup or restore has started.
    pub attempts: u32,
    pub progress: Option<Progress>,
    /// Why its last attempt has failed.
    pub waits_for: Option<String>,
    pub verdict: Option<Verdict>,
    pub ended_millis: Option<u64>,
}

impl Record for Job {
    const TABLE: Table = Table::Jobs;
}

/// The ID of the newest backup or restore of a volume. Concurrent requests conflict on it, and a restore writes to no other volume.
#[derive(Serialize, Deserialize)]
pub(crate) struct LastTransfer(pub String);

impl Record for LastTransfer {
    const TABLE: Table = Table::Jobs;
}

/// Marks a failed job that health no longer reports.
#[derive(Serialize, Deserialize)]
struct Dismissed;

impl Record for Dismissed {
    const TABLE: Table = Table::Jobs;
}

impl Job {
    pub fn has_failed(&self) -> bool {
        self.ended_millis.is_some() && matches!(self.verdict, Some(Verdict::Failed(_)))
    }

    pub fn info(&self, view: &MetaState, id: &str) -> JobInfo {
        let (state, result, error) = match &self.verdict {
            None => (JobState::Running, None, None),
            Some(Verdict::Succeeded(result)) => (JobState::Succeeded, result.clone(), None),
            Some(Verdict::Failed(error)) => (JobState::Failed, None, serde_json::from_str(error).ok()),
            Some(Verdict::Canceled) => (JobState::Canceled, None, None),
        };
        let is_running = self.verdict.is_none();
        JobInfo {
            id: id.to_owned(),
            kind: self.work.kind(),
            subject: self.subject.clone(),
            state: if !is_running && self.ended_millis.is_none() { JobState::Stopping } else { state },
            cancelable: is_running && self.work.irreversible(view).is_none(),
            created_by: self.created_by.clone(),
            created_millis: self.created_millis,
            ended_millis: self.ended_millis,
            done_bytes: self.progress.map(|it| it.done_bytes),
            total_bytes: self.progress.map(|it| it.total_bytes),
            eta_seconds: self.progress.and_then(|it| it.eta_seconds).filter(|_| is_running && self.waits_for.is_none()),
            waits_for: self.waits_for.clone().filter(|_| is_running),
            result,
            warnings: if let Work::RestoreGuest { warnings, .. } = &self.work { warnings.clone() } else { Vec::new() },
            error,
        }
    }

    /// Stores it. An ended job replaces the oldest one of its tenant if there are too many.
    pub fn put(&self, view: &MetaState, records: &mut Transaction, id: &str) {
        if self.ended_millis.is_none() {
            return records.put(view, None, &format!("{RUNNING}{id}"), self);
        }
        records.delete::<Self>(view, None, &format!("{RUNNING}{id}"));
        records.put(view, None, &format!("{ENDED}{id}"), self);
        let others: Vec<_> = ended(view).filter(|(_, job)| job.tenant == self.tenant).collect();
        if others.len() >= KEPT_MAX {
            // A failure stays until it is noticed, but never displaces the newest results.
            let failures: Vec<&str> = unresolved(view).into_keys().rev().take(KEPT_MAX / 2).collect();
            let oldest = others.iter().min_by_key(|(id, job)| (failures.contains(id), job.ended_millis));
            oldest.inspect(|(oldest, _)| forget(view, records, oldest));
        }
    }
}

fn named<'a>(view: &'a MetaState, start: &'static str) -> impl Iterator<Item = (&'a str, Job)> {
    let records =
        view.records_from::<Job>(None, start).map_while(move |(name, job)| Some((name.strip_prefix(start)?, job)));
    records.filter_map(|(id, job)| Some((id, job.ok()?)))
}

/// The jobs that have not ended, by ID.
pub(crate) fn running(view: &MetaState) -> impl Iterator<Item = (&str, Job)> {
    named(view, RUNNING)
}

pub(crate) fn ended(view: &MetaState) -> impl Iterator<Item = (&str, Job)> {
    named(view, ENDED)
}

/// The jobs of schedules: of each, the running attempt, the last success and the last failure.
pub(crate) fn scheduled(view: &MetaState) -> impl Iterator<Item = (String, Job)> {
    view.backup_schedules.iter().flat_map(|(name, schedule)| {
        let job = |attempt: BackupAttempt, end: Option<(u32, Verdict)>| {
            let BackupAttempt { number, started_millis, .. } = attempt;
            let id = format!("{started_millis:011x}{:05x}{:04x}", schedule.id & 0xf_ffff, number & 0xffff);
            let (seconds, verdict) = end.unzip();
            let job = Job {
                work: if schedule.settings.is_local() { Work::Snapshots } else { Work::Scheduled },
                subject: name.to_string(),
                created_by: format!("schedule {name}"),
                created_millis: started_millis,
                ended_millis: seconds.map(|seconds| started_millis.saturating_add(u64::from(seconds) * 1000)),
                verdict,
                ..Job::default()
            };
            (id, job)
        };
        let failure = schedule.failure.as_ref().map(|it| {
            let error = ApiError::new(ErrorKind::Unavailable, it.message.clone(), "see `xsan health`");
            job(it.attempt, Some((it.seconds, Verdict::failed(error))))
        });
        // An attempt can store its backup, and then fail to delete older ones.
        let success =
            schedule.success.filter(|it| schedule.failure.as_ref().is_none_or(|other| other.attempt != it.attempt));
        let success = success.map(|it| job(it.attempt, Some((it.seconds, Verdict::Succeeded(None)))));
        [schedule.running.map(|attempt| job(attempt, None)), failure, success].into_iter().flatten()
    })
}

pub(crate) fn find(view: &MetaState, id: &str) -> Option<Job> {
    let stored = [RUNNING, ENDED].into_iter().find_map(|start| view.record(None, &format!("{start}{id}")).ok()?);
    stored.or_else(|| scheduled(view).find(|(other, _)| other == id).map(|(_, job)| job))
}

/// The requested jobs that have failed, and that nobody has repeated or dismissed.
pub(crate) fn unresolved(view: &MetaState) -> BTreeMap<&str, Job> {
    // IDs sort by time, so the newest job with the same purpose remains.
    let all: BTreeMap<&str, Job> = ended(view).chain(running(view)).collect();
    let purpose = |job: &Job| {
        (job.tenant_id, job.work.kind().in_text(), job.subject.clone(), job.work.repository().map(str::to_owned))
    };
    let counted = all.into_iter().filter(|(_, job)| job.verdict != Some(Verdict::Canceled));
    let newest: BTreeMap<_, _> = counted.map(|(id, job)| (purpose(&job), (id, job))).collect();
    newest.into_values().filter(|(id, job)| job.has_failed() && !is_dismissed(view, id)).collect()
}

fn is_dismissed(view: &MetaState, id: &str) -> bool {
    matches!(view.record(None, &format!("{DISMISSED}{id}")), Ok(Some(Dismissed)))
}

pub(crate) fn dismiss(view: &MetaState, records: &mut Transaction, id: &str) {
    records.put(view, None, &format!("{DISMISSED}{id}"), &Dismissed);
}

/// Deletes the records of an ended job.
fn forget(view: &MetaState, records: &mut Transaction, id: &str) {
    records.delete::<Job>(view, None, &format!("{ENDED}{id}"));
    if is_dismissed(view, id) {
        records.delete::<Dismissed>(view, None, &format!("{DISMISSED}{id}"));
    }
}

/// The volume that a restore is writing. The token alone does not identify it, because an admin can give it to another volume.
pub(crate) fn restore_target<'a>(view: &'a MetaState, job: &str, token: u64) -> Option<&'a Volume> {
    let is_own = |id| matches!(view.record(Some(id), ""), Ok(Some(LastTransfer(last))) if last == job);
    view.incomplete.iter().find(|(id, mark)| mark.token == token && is_own(**id)).and_then(|(id, _)| view.volume(*id))
}

/// The backup that a volume is or was restored from, while that job is its last one and is still kept.
pub(crate) fn restored_backup(view: &MetaState, volume: VolumeId) -> Option<String> {
    let LastTransfer(id) = view.record(Some(volume), "").ok()??;
    match find(view, &id)? {
        Job { work: Work::Restore { backup, .. }, verdict: None | Some(Verdict::Succeeded(_)), .. } => Some(backup),
        _ => None,
    }
}

/// Refuses to delete a volume that a job is backing up or restoring.
pub(crate) fn refuse_transfer(view: &MetaState, volume: &Volume) -> Result<(), ClusterError> {
    let Some(LastTransfer(id)) = view.record(Some(volume.id), "")? else { return Ok(()) };
    let Some(job) = find(view, &id).filter(|job| job.verdict.is_none()) else { return Ok(()) };
    let message = format!("volume {} is in use by {} job {id}", volume.name, job.work.kind().in_text());
    let effect = if job.work.backs_up(volume.id) { "" } else { ", which deletes the volume" };
    let next_step = format!("wait for the job, or run `{}`{effect}", command!("job cancel {}", id));
    Err(ApiError::new(ErrorKind::Invalid, message, &next_step).with_code(ErrorCode::InUse).into())
}

/// Ended restores count too, because a host that was frozen may still run one.
pub(crate) fn has_token(view: &MetaState, wanted: u64) -> bool {
    running(view).chain(ended(view)).any(|(_, job)| matches!(job.work, Work::Restore { token, .. } if token == wanted))
}

/// Deletes some of the jobs that have expired.
pub(crate) fn expire(view: &MetaState, records: &mut Transaction, now_millis: u64) {
    let is_old = |job: &Job| job.ended_millis.is_some_and(|end| now_millis.saturating_sub(end) > KEPT_MILLIS);
    for (id, _) in ended(view).filter(|(_, job)| is_old(job)).take(32) {
        forget(view, records, id);
    }
}

/// Adds a job to `records`, unless the same work is already running.
pub(crate) fn add(
    cluster: &dyn Cluster,
    view: &MetaState,
    records: &mut Transaction,
    caller: &Caller,
    work: Work,
    subject: &str,
) -> Result<JobInfo, ClusterError> {
    let own: Vec<_> = running(view).filter(|(_, job)| job.tenant == caller.tenant).collect();
    match own.iter().find(|(_, job)| job.work == work) {
        Some((id, job)) if job.verdict.is_none() => return Ok(job.info(view, id)),
        // Its cleanup would undo this request.
        Some((id, _)) => return Err(busy(format!("job {id} is still stopping"))),
        None => {}
    }
    if work.repository().is_some()
        && own.iter().filter(|(_, job)| job.work.repository().is_some()).count() >= TRANSFERS_MAX
    {
        return Err(busy(format!("{TRANSFERS_MAX} backups and restores are already running or queued")));
    }
    let created_millis = cluster.time().millis;
    let id = format!("{created_millis:011x}{:09x}", cluster.env().random() >> 28);
    let (subject, tenant, created_by) = (subject.to_owned(), caller.tenant.clone(), caller.to_string());
    let tenant_id = crate::tenants::of(view, caller)?.map_or(0, |tenant| tenant.id);
    let node = match work {
        Work::RestoreGuest { node, .. } => node,
        _ => cluster.own_node().filter(|node| !view.is_witness(*node)),
    };
    let job = Job { work, subject, tenant, tenant_id, created_by, created_millis, node, ..Job::default() };
    job.put(view, records, &id);
    Ok(job.info(view, &id))
}

pub(crate) fn busy(message: String) -> ClusterError {
    ApiError::new(ErrorKind::Unavailable, message, "see `xsan job history`, and try again later")
        .with_code(ErrorCode::Busy)
        .into()
}

/// Commits `commands` with the job that follows their work.
pub(crate) async fn track(
    cluster: &dyn Cluster,
    caller: &Caller,
    work: Work,
    subject: &str,
    commands: Vec<Command>,
) -> Result<Started, ClusterError> {
    let started = transact_batch(cluster, |view, records, batch| {
        commands.iter().for_each(|command| batch.push(command.clone()));
        Ok(Started { job: Some(add(cluster, view, records, caller, work.clone(), subject)?) })
    });
    started.await
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Quota, Usage};
    use xsan_access::tenants::Tenant;

    #[test]
    fn jobs_tenants_and_repositories_keep_their_format() {
        let (view, mut records) = (MetaState::new(xsan_types::ClusterId(1), false), Transaction::default());
        let (volume, text) = (VolumeId(1), str::to_owned);
        let all = [
            (
                Work::Backup { volume, repository: text("r"), snapshot: text("s"), root: Some(3) },
                Some(Verdict::Succeeded(Some(text("b")))),
            ),
            (Work::Restore { repository: text("r"), backup: text("b"), token: 2 }, Some(Verdict::Failed(text("{}")))),
            (Work::Flatten { volume }, Some(Verdict::Canceled)),
            (Work::Move { volume, from: PoolId(2), to: PoolId(3) }, None),
            (Work::Drain { node: NodeId(4) }, None),
            (Work::RemoveDevice { device: DeviceId(5) }, None),
            (Work::Scrub { previous_ends: [(NodeId(4), Some(6))].into() }, None),
        ];
        for (work, verdict) in all {
            let (subject, tenant, created_by, waits_for) = (text("v"), Some(text("t")), text("c"), Some(text("w")));
            let (progress, ended_millis) =
                (Some(Progress { done_bytes: 1, total_bytes: 2, eta_seconds: Some(3) }), verdict.as_ref().map(|_| 9));
            let (tenant_id, created_millis, node, attempts) = (7, 8, Some(NodeId(4)), 1);
            Job {
                work,
                subject,
                tenant,
                tenant_id,
                created_by,
                created_millis,
                node,
                attempts,
                progress,
                waits_for,
                verdict,
                ended_millis,
            }
            .put(&view, &mut records, "1");
        }
        records.put(&view, Some(volume), "", &LastTransfer(text("1")));
        let quota = Quota { prefix: "t_".parse().expect("a name"), limit: Usage { bytes: 5, volumes: 6 } };
        let (pools, policy, repositories) = (vec![PoolId(2)], "p".parse().ok(), vec![text("r")]);
        records.put(
            &view,
            None,
            "t",
            &Tenant { quota, id: 7, first_volume: volume, pools, policy, repositories, may_purge: true, revision: 3 },
        );
        records.put(
            &view,
            None,
            "r",
            &xsan_scheduler::NamedRepository { place: text("/p"), key_file: Some(text("/k")), identity: text("i") },
        );
        let hex: String =
            raft_meta::format::encode_command(&records.into()).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("records-v24.hex").replace('\n', ""));
    }
}
