//! Runs the verifications that the leader assigns to this process (docs/design/guest-backups.md#verification).

use crate::attempt::{describe, open, timed_out};
use crate::meter::Meter;
use crate::pins::of_cluster;
use crate::runner::{Runner, Verified};
use futures::FutureExt;
use raft_meta::{BackupCommand, BackupSchedule, Consensus, MetaError, MetaState, Name};
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use xsan_api::{ApiError, VerifyDepth};
use xsan_cluster::backup_tasks::{Pass, Verdict, Verification, scheduled_volumes};
use xsan_cluster::report::BackupProgress;
use xsan_cluster::{ClusterError, Member};
use xsan_control::backups::retention::series;
use xsan_control::backups::verification;
use xsan_types::{ErrorKind, VolumeId};

/// Reading the indexes and probing the packs of a volume reports no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A schedule's ID and an attempt's number.
type Key = (u32, u64);

pub(crate) struct Verifier {
    member: Member,
    /// Attempts that an earlier process of this node was running.
    inherited: BTreeSet<Key>,
    /// The newest attempt, which owns its meter. A process runs one at a time.
    meter: Mutex<(Key, Weak<Meter>)>,
}

fn assigned(member: &Member, view: &MetaState) -> Vec<Key> {
    let running = verification::all(view).filter_map(|(schedule, it)| Some((schedule.id, it.running?)));
    running
        .filter(|(_, attempt)| member.is(attempt.node))
        .map(|(schedule, attempt)| (schedule, attempt.number))
        .collect()
}

impl Verifier {
    pub(crate) fn new(member: &Member) -> Arc<Self> {
        let inherited = assigned(member, &member.view()).into_iter().collect();
        Arc::new(Self { member: member.clone(), inherited, meter: Mutex::default() })
    }

    pub(crate) fn progress(&self) -> Option<BackupProgress> {
        let ((schedule, attempt), meter) = &*self.meter.lock().unwrap_or_else(PoisonError::into_inner);
        Some(meter.upgrade()?.report(*schedule, *attempt, true))
    }

    /// Runs until it is dropped.
    pub(crate) async fn run_assigned(self: Arc<Self>, runner: Arc<dyn Runner>) {
        let member = &self.member;
        let run = |key| (key, Arc::clone(&self).run(Arc::clone(&runner), key).boxed());
        let duties = || assigned(member, &member.view()).into_iter().map(run).collect();
        xsan_cluster::duties::follow(&member.env, member.group.subscribe(), duties).await;
    }

    async fn run(self: Arc<Self>, runner: Arc<dyn Runner>, key: Key) {
        let view = self.member.view();
        let found = view.backup_schedules.iter().find(|(_, schedule)| schedule.id == key.0);
        let Some((name, schedule)) = found.map(|(name, schedule)| (name.clone(), schedule.clone())) else { return };
        let Some(Verification { depth, pass: Some(pass), .. }) = Verification::of(&view, key.0) else { return };
        drop(view);
        let result = match self.inherited.contains(&key) {
            // The verification may have caused the restart, so it is not continued without the backoff.
            true => Err("the daemon restarted during the verification".to_owned()),
            false => {
                let verifying = AssertUnwindSafe(self.verify(&*runner, &name, &schedule, key, depth, pass));
                match verifying.catch_unwind().await {
                    Ok(result) => result.map_err(|error| describe(&error)),
                    Err(_) => Err("an internal error occurred; see the daemon's log".to_owned()),
                }
            }
        };
        match &result {
            Ok(Verdict { backups, damaged, .. }) => {
                tracing::info!(schedule = %name, backups, damaged, "verified backups")
            }
            Err(error) => tracing::warn!(schedule = %name, error, "a scheduled verification failed"),
        }
        let now_millis = self.member.time().millis;
        let finish = |verification: &mut Verification| match &result {
            Ok(verdict) => {
                verification.result = Some(*verdict);
                (verification.running, verification.pass, verification.failure) = (None, None, None);
            }
            Err(error) => verification.fail(now_millis, error),
        };
        // The task is aborted once the metadata shows that the attempt has ended or was replaced.
        while self.update(key, finish).await.is_err() {
            self.member.env.sleep(RETRY_AFTER).await;
        }
    }

    async fn verify(
        &self,
        runner: &dyn Runner,
        name: &Name,
        schedule: &BackupSchedule,
        key: Key,
        depth: VerifyDepth,
        mut pass: Pass,
    ) -> Result<Verdict, ApiError> {
        let meter = Arc::new(Meter::new(&self.member.env));
        *self.meter.lock().unwrap_or_else(PoisonError::into_inner) = (key, Arc::downgrade(&meter));
        let (repository, series) = (open(&self.member, runner, name, schedule).await?, series(name, schedule));
        let stalled = || timed_out(schedule, STALL_TIMEOUT);
        loop {
            let next = |on_progress| repository.verify(&series, pass.next_volume, depth, on_progress);
            let verified = meter.measure(STALL_TIMEOUT, next).await.ok_or_else(stalled)??;
            let Some(Verified { volume, backups }) = verified else { break };
            pass.backups += backups;
            let Some(next_volume) = volume.0.checked_add(1) else { break };
            pass.next_volume = VolumeId(next_volume);
            self.update(key, |it| (it.pass, it.failure) = (Some(pass), None)).await.map_err(of_cluster)?;
        }
        let counted = meter.measure(STALL_TIMEOUT, |_| repository.count_damaged(&series)).await;
        let damaged = counted.ok_or_else(stalled)??;
        let view = self.member.view();
        if pass.backups == 0 && damaged == 0 && !scheduled_volumes(&view, schedule).is_empty() {
            let text = format!("{} has no backup of this schedule", schedule.settings.place);
            let advice = format!("create one with `{}`", xsan_api::command!("backup schedule run {} --wait", name));
            return Err(ApiError::new(ErrorKind::NotFound, text, &advice));
        }
        // The next backup does not build on a damaged one. Every run prunes, so known damage does not cause another.
        if damaged > Verification::of(&view, key.0).and_then(|it| it.result).map_or(0, |result| result.damaged) {
            self.member.propose(BackupCommand::Request { name: name.clone() }.into()).await.map_err(of_cluster)?;
        }
        Ok(Verdict { attempt: key.1, started_millis: pass.started_millis, depth, backups: pass.backups, damaged })
    }

    /// Changes the record, unless the attempt was replaced.
    async fn update(
        &self,
        (schedule, number): Key,
        change: impl Fn(&mut Verification) + Send + Sync,
    ) -> Result<(), ClusterError> {
        let is_own = |it: &Verification| it.running.is_some_and(|attempt| attempt.number == number);
        let changed = self.member.transact(|view, records| {
            let mut verification = Verification::of(view, schedule).filter(is_own).ok_or(MetaError::Outdated)?;
            change(&mut verification);
            Verification::set(view, records, schedule, Some(&verification));
            Ok(())
        });
        changed.await
    }
}
