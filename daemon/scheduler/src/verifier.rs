//! One attempt to verify the backups of a schedule (docs/design/guest-backups.md#verification).

use crate::attempt::Attempt;
use crate::runner::Verified;
use crate::scheduler::Task;
use raft_meta::{BackupCommand, MetaError};
use std::time::Duration;
use xsan_api::{ApiError, VerificationResult, command};
use xsan_cluster::backup_tasks::{Verification, scheduled_volumes};
use xsan_cluster::{ClusterError, Member};
use xsan_types::{ErrorKind, VolumeId};

/// Reading the indexes and probing the packs of a volume reports no progress.
const STALL_TIMEOUT: Duration = Duration::from_hours(2);

pub(crate) async fn run(attempt: Attempt<'_>) -> Result<VerificationResult, ApiError> {
    let (Attempt { member, task, name, schedule, .. }, repository) = (&attempt, attempt.repository()?);
    let task = *task;
    let Some(Verification { depth, pass: Some(mut pass), .. }) = Verification::of(&member.view(), schedule.id) else {
        return Err(ClusterError::from(MetaError::Outdated).into());
    };
    loop {
        let next = |on_progress| repository.verify(attempt.series(), pass.next_volume, depth, on_progress);
        let Some(Verified { volume, backups }) = attempt.measure(STALL_TIMEOUT, next).await? else { break };
        pass.backups += backups;
        let Some(next_volume) = volume.0.checked_add(1) else { break };
        pass.next_volume = VolumeId(next_volume);
        update(member, task, |it| (it.pass, it.failure) = (Some(pass), None)).await?;
    }
    let damaged = attempt.measure(STALL_TIMEOUT, |_| repository.count_damaged(attempt.series())).await?;
    attempt.scheduler.check_points(schedule, Ok(repository)).await;
    let (view, started_millis, backups) = (member.view(), pass.started_millis, pass.backups);
    if backups == 0 && damaged == 0 && !scheduled_volumes(&view, schedule).is_empty() {
        let text = format!("{} has no backup of this schedule", schedule.settings.place);
        let advice = format!("create one with `{}`", command!("backup schedule run {} --wait", name));
        return Err(ApiError::new(ErrorKind::NotFound, text, &advice));
    }
    // The next backup does not build on a damaged one. Every run prunes, so known damage does not cause another.
    if damaged > Verification::of(&view, schedule.id).and_then(|it| it.result).map_or(0, |result| result.damaged) {
        member.propose(BackupCommand::Request { name: (*name).clone() }.into()).await?;
    }
    Ok(VerificationResult { attempt: task.attempt, started_millis, depth, backups, damaged })
}

/// Changes the record, unless the attempt was replaced.
pub(crate) async fn update(
    member: &Member,
    task: Task,
    change: impl Fn(&mut Verification) + Send + Sync,
) -> Result<(), ClusterError> {
    let is_own = |it: &Verification| it.running.is_some_and(|attempt| attempt.number == task.attempt);
    let changed = member.transact(|view, records| {
        let mut verification = Verification::of(view, task.schedule).filter(is_own).ok_or(MetaError::Outdated)?;
        change(&mut verification);
        Verification::set(view, records, task.schedule, Some(&verification));
        Ok(())
    });
    changed.await
}
