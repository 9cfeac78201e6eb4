//! Runs one attempt, and records its outcome. The job runner decides when (docs/design/management.md#jobs).

use crate::attempt::{Attempt, Outcome};
use crate::meter::Meter;
use crate::runner::Runner;
use crate::scheduler::{Scheduler, Task, describe};
use crate::{leader, run, sources, verifier};
use futures::FutureExt;
use raft_meta::{BackupCommand, BackupSchedule, Name};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::Verification;
use xsan_cluster::report::BackupProgress;
use xsan_env::runtime::TaskHandle;

const RETRY_AFTER: Duration = Duration::from_secs(1);

async fn back_up_and_prune(attempt: Attempt<'_>) -> Result<Outcome, ApiError> {
    let stored = Box::pin(run::run(&attempt)).await;
    attempt.conclude(stored).await
}

impl Scheduler {
    /// Starts to assign the attempts that are due, to watch and thaw guests, and to check repositories.
    pub fn start_schedules(self: &Arc<Self>, runner: Arc<dyn Runner>) -> TaskHandle {
        let (member, runner) = (self.member.clone(), self.runner.get_or_init(|| runner));
        self.serving.sources().open_with(sources::opener(&member.env, runner));
        let thaws = runner.node_dir().map(|dir| Arc::clone(&self.thawer).run(dir.to_owned()));
        let (this, thaws) = (Arc::clone(self), futures::future::OptionFuture::from(thaws));
        self.member.env.spawn("schedules", async move {
            futures::future::join5(
                leader::run(member),
                Box::pin(Arc::clone(&this).restart_guests()),
                thaws,
                Box::pin(this.watch()),
                Box::pin(this.check_repositories()),
            )
            .await;
        })
    }

    /// The progress of the attempts that this process runs.
    pub fn progress(&self) -> Vec<BackupProgress> {
        let report = |&Task { schedule, attempt, is_verification }, meter: Arc<Meter>| {
            let (progress, elapsed) = meter.read();
            let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            let (done_bytes, total_bytes) = (progress.done, progress.total);
            BackupProgress { schedule, attempt, done_bytes, total_bytes, millis, is_verification }
        };
        self.meters.lock().iter().filter_map(|(task, meter)| Some(report(task, meter.upgrade()?))).collect()
    }

    /// The attempts that this process has to run.
    pub fn tasks(&self) -> Vec<Task> {
        Task::assigned(&self.member)
    }

    /// Runs one of them. The caller drops the future once it is no longer among the [`Self::tasks`].
    pub async fn run(&self, task: Task) {
        let schedules = self.member.view().backup_schedules.clone();
        let Some((name, schedule)) = schedules.iter().find(|(_, it)| it.id == task.schedule) else { return };
        match task.is_verification {
            true => self.verify(task, name, schedule).await,
            false if schedule.running.is_some_and(|it| it.number == task.attempt) => {
                self.back_up(task, name, schedule).await;
            }
            false => {}
        }
    }

    async fn back_up(&self, task: Task, name: &Name, schedule: &BackupSchedule) {
        let began = self.member.env.now();
        let (sent_bytes, error) = match self.attempt(task, name, schedule, back_up_and_prune).await {
            Ok((sent_bytes, fault)) => (Some(sent_bytes), fault),
            Err(error) => (None, Some(error)),
        };
        match &error {
            Some(error) => tracing::warn!(schedule = %name, error, "a run of a schedule failed"),
            None if schedule.settings.is_local() => {}
            None => tracing::info!(schedule = %name, sent_bytes, "stored a scheduled backup"),
        }
        let seconds = u32::try_from(self.member.env.now().since(began).as_secs()).unwrap_or(u32::MAX);
        let finish = BackupCommand::Finish { id: task.schedule, number: task.attempt, seconds, sent_bytes, error };
        self.record(|| self.member.propose(finish.clone().into())).await;
    }

    async fn verify(&self, task: Task, name: &Name, schedule: &BackupSchedule) {
        let result = self.attempt(task, name, schedule, verifier::run).await;
        match &result {
            Ok(it) => tracing::info!(schedule = %name, backups = it.backups, damaged = it.damaged, "verified backups"),
            Err(error) => tracing::warn!(schedule = %name, error, "a scheduled verification failed"),
        }
        let now_millis = self.member.time().millis;
        let finish = |it: &mut Verification| match &result {
            Ok(verdict) => (it.result, it.running, it.pass, it.failure) = (Some(*verdict), None, None, None),
            Err(error) => it.fail(now_millis, error),
        };
        self.record(|| verifier::update(&self.member, task, finish)).await;
    }

    /// Opens the repository, and does the work of an attempt. An error has the form in which it is recorded.
    async fn attempt<'a, T, F: Future<Output = Result<T, ApiError>>>(
        &'a self,
        task: Task,
        name: &'a Name,
        schedule: &BackupSchedule,
        work: impl FnOnce(Attempt<'a>) -> F,
    ) -> Result<T, String> {
        // The attempt may have caused the restart, so it is not repeated without the backoff.
        if self.inherited.contains(&task) {
            let noun = if task.is_verification {
                "verification"
            } else if schedule.settings.is_local() {
                "run"
            } else {
                "backup"
            };
            return Err(format!("the daemon restarted during the {noun}"));
        }
        let meter = Meter::new(&self.member.env);
        self.meters.lock().retain(|_, meter| meter.strong_count() > 0);
        self.meters.lock().insert(task, Arc::downgrade(&meter));
        let working = async { work(Attempt::begin(self, task, name, schedule, meter).await?).await };
        match AssertUnwindSafe(Box::pin(working)).catch_unwind().await {
            Ok(result) => result.map_err(|error| describe(&error)),
            Err(_) => Err("an internal error occurred; see the daemon's log".into()),
        }
    }

    /// Repeats the change that ends an attempt. If it is refused for good, the attempt has ended, and its task is dropped.
    async fn record<T, F: Future<Output = Result<T, ClusterError>>>(&self, change: impl Fn() -> F) {
        while change().await.is_err() {
            self.member.env.sleep(RETRY_AFTER).await;
        }
    }
}
