//! The work of a scheduled job: one attempt, its progress, and the record of its outcome. The job runner decides when it runs.

use crate::all_guests;
use crate::attempt::{Attempt, Outcome};
use crate::meter::Meter;
use crate::runner::Runner;
use futures::FutureExt;
use raft_meta::{BackupCommand, Consensus, MetaState, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use xsan_cluster::Member;
use xsan_cluster::backup_tasks::AllGuests;
use xsan_cluster::report::BackupProgress;
use xsan_control::backups::plain::record_inherited;
use xsan_serving::Serving;
use xsan_types::ErrorKind;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A schedule's ID and an attempt's number.
type Key = (u32, u64);

pub(crate) struct Worker {
    serving: Arc<Serving>,
    /// Attempts that an earlier process of this node was running.
    inherited: BTreeSet<Key>,
    /// An attempt owns its meter.
    meters: Mutex<BTreeMap<Key, Weak<Meter>>>,
}

fn assigned<'a>(member: &'a Member, view: &'a MetaState) -> impl Iterator<Item = Key> + 'a {
    let running = view.backup_schedules.values().filter_map(|schedule| Some((schedule.id, schedule.running?)));
    running.filter(|(_, attempt)| member.is(attempt.node)).map(|(schedule, attempt)| (schedule, attempt.number))
}

impl Worker {
    pub(crate) fn new(serving: &Arc<Serving>) -> Arc<Self> {
        let inherited = assigned(serving.member(), &serving.member().view()).collect();
        Arc::new(Self { serving: Arc::clone(serving), inherited, meters: Mutex::default() })
    }

    fn meters(&self) -> MutexGuard<'_, BTreeMap<Key, Weak<Meter>>> {
        let mut meters = self.meters.lock().unwrap_or_else(PoisonError::into_inner);
        meters.retain(|_, meter| meter.strong_count() > 0);
        meters
    }

    pub(crate) fn progress(&self) -> Vec<BackupProgress> {
        self.meters().iter().filter_map(|(key, meter)| Some(meter.upgrade()?.report(key.0, key.1, false))).collect()
    }

    /// Does nothing if the attempt has ended or was replaced.
    pub(crate) async fn run(self: Arc<Self>, runner: Arc<dyn Runner>, key @ (id, number): Key) {
        let view = self.serving.member().view();
        let mut schedules = view.backup_schedules.iter();
        let found = schedules.find(|(_, it)| it.id == id && it.running.is_some_and(|attempt| attempt.number == number));
        let Some((name, schedule)) = found.map(|(name, schedule)| (name.clone(), schedule.clone())) else { return };
        drop(view);
        let meter = Arc::new(Meter::new(&self.serving.member().env));
        self.meters().insert(key, Arc::downgrade(&meter));
        let attempt = Attempt { serving: Arc::clone(&self.serving), runner, name, schedule, number, meter };
        run_and_record(attempt, self.inherited.contains(&key)).await;
    }

    /// For a process without the job runner.
    pub(crate) async fn run_assigned(self: Arc<Self>, runner: Arc<dyn Runner>) {
        let member = self.serving.member();
        let run = |key| (key, Arc::clone(&self).run(Arc::clone(&runner), key).boxed());
        let duties = || assigned(member, &member.view()).map(run).collect();
        xsan_cluster::duties::follow(&member.env, member.group.subscribe(), duties).await;
    }
}

async fn work(attempt: &Attempt) -> Outcome {
    let mut missing = Transaction::default();
    record_inherited(&attempt.member().view(), &mut missing, &attempt.name);
    if !missing.is_empty() {
        let recorded = attempt.member().transact(|view, records| {
            record_inherited(view, records, &attempt.name);
            Ok(())
        });
        // The next attempt tries again.
        drop(recorded.await);
    }
    match AllGuests::of(&attempt.member().view(), attempt.schedule.id) {
        Some(all) => Box::pin(all_guests::run(attempt, all)).await,
        None => attempt.run().await,
    }
}

async fn run_and_record(attempt: Attempt, is_inherited: bool) {
    let member = attempt.serving.member();
    let began = member.env.now();
    let Outcome { sent_bytes, error } = match is_inherited {
        // The backup may have caused the restart, so it is not repeated without the backoff.
        true => Outcome::failed("the daemon restarted during the backup".into()),
        false => AssertUnwindSafe(work(&attempt))
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Outcome::failed("an internal error occurred; see the daemon's log".into())),
    };
    match &error {
        Some(error) => tracing::warn!(schedule = %attempt.name, error, "a scheduled backup failed"),
        None => tracing::info!(schedule = %attempt.name, sent_bytes, "stored a scheduled backup"),
    }
    let seconds = u32::try_from(member.env.now().since(began).as_secs()).unwrap_or(u32::MAX);
    let finish = BackupCommand::Finish { id: attempt.schedule.id, number: attempt.number, seconds, sent_bytes, error };
    // Any other refusal means that the attempt was replaced, or that an earlier try took effect.
    while member.propose(finish.clone().into()).await.is_err_and(|error| error.kind() == ErrorKind::Unavailable) {
        member.env.sleep(RETRY_AFTER).await;
    }
}
