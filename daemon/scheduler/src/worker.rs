//! Runs the attempts that the metadata assigns to this process, and cancels those that it no longer does.

use crate::attempt::{Attempt, Meter, Outcome};
use crate::runner::Runner;
use futures::FutureExt;
use raft_meta::{BackupCommand, BackupSchedule, Consensus, MetaState, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_cluster::Member;
use xsan_cluster::report::BackupProgress;
use xsan_env::runtime::TaskHandle;
use xsan_serving::Serving;
use xsan_types::ErrorKind;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A schedule's ID and an attempt's number.
type Key = (u32, u64);

pub(crate) struct Worker {
    serving: Arc<Serving>,
    /// Attempts that an earlier process of this node was running.
    inherited: BTreeSet<Key>,
    meters: Mutex<BTreeMap<Key, Arc<Meter>>>,
}

/// Aborts a task when it is dropped.
struct Task(TaskHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn assigned<'a>(member: &Member, view: &'a MetaState) -> BTreeMap<Key, (&'a Name, &'a BackupSchedule)> {
    let own = view.backup_schedules.iter().filter_map(|(name, schedule)| {
        let attempt = schedule.running.filter(|attempt| member.is(attempt.node))?;
        Some(((schedule.id, attempt.number), (name, schedule)))
    });
    own.collect()
}

impl Worker {
    pub(crate) fn new(serving: &Arc<Serving>) -> Arc<Self> {
        let inherited = assigned(serving.member(), &serving.member().view()).into_keys().collect();
        Arc::new(Self { serving: Arc::clone(serving), inherited, meters: Mutex::default() })
    }

    fn meters(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<Meter>>> {
        self.meters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn progress(&self) -> Vec<BackupProgress> {
        self.meters().iter().map(|(&(schedule, attempt), meter)| meter.report(schedule, attempt)).collect()
    }

    /// Runs until it is aborted or the metadata shuts down.
    pub(crate) async fn run(self: Arc<Self>, runner: Arc<dyn Runner>) {
        let member = self.serving.member();
        let (mut applied, mut tasks) = (member.group.subscribe(), BTreeMap::new());
        loop {
            applied.borrow_and_update();
            let view = member.view();
            let assigned = assigned(member, &view);
            tasks.retain(|key, _| assigned.contains_key(key));
            self.meters().retain(|key, _| assigned.contains_key(key));
            for (key, (name, schedule)) in assigned {
                tasks.entry(key).or_insert_with(|| {
                    let meter = Arc::new(Meter::new(&member.env));
                    self.meters().insert(key, Arc::clone(&meter));
                    let (serving, runner) = (Arc::clone(&self.serving), Arc::clone(&runner));
                    let (name, schedule) = (name.clone(), schedule.clone());
                    let attempt = Attempt { serving, runner, name, schedule, number: key.1, meter };
                    Task(member.env.spawn("backup", run_and_record(attempt, self.inherited.contains(&key))))
                });
            }
            drop(view);
            if applied.changed().await.is_err() {
                return;
            }
        }
    }
}

async fn run_and_record(attempt: Attempt, is_inherited: bool) {
    let member = attempt.serving.member();
    let began = member.env.now();
    let Outcome { sent_bytes, error } = match is_inherited {
        // The backup may have caused the restart, so it is not repeated without the backoff.
        true => Outcome::failed("the daemon restarted during the backup".into()),
        false => AssertUnwindSafe(attempt.run())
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
