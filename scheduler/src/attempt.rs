//! One attempt to run a schedule. An older attempt may still be running on a partitioned host (RFC 0048).

use crate::runner::{Damage, Destination, Repository, Runner, Snapshots};
use raft_meta::{BackupSchedule, Command, Name, Snapshot, SnapshotCommand, Volume};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_api::text::{counted, in_words};
use xsan_api::{ApiError, kind_name};
use xsan_cluster::report::BackupProgress;
use xsan_cluster::zone::Zone;
use xsan_cluster::{ClusterError, Member};
use xsan_control::backups::retention::{Retention, label, series};
use xsan_control::backups::{snapshots, volumes};
use xsan_env::{Env, Moment};
use xsan_serving::Serving;
use xsan_types::ErrorKind;

const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// An attempt fails if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// A prune reports no progress.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// Tries while another prune runs, and the longest pause between them.
const PRUNE_TRIES: usize = 12;
const PRUNE_PAUSE_MILLIS: u64 = 10_000;

/// The progress of the transfer that an attempt is performing.
pub(crate) struct Meter {
    env: Env,
    reading: Mutex<Reading>,
}

#[derive(Clone, Copy)]
struct Reading {
    began: Moment,
    changed: Moment,
    done_bytes: u64,
    total_bytes: u64,
}

impl Reading {
    fn new(now: Moment) -> Self {
        Self { began: now, changed: now, done_bytes: 0, total_bytes: 0 }
    }
}

impl Meter {
    pub(crate) fn new(env: &Env) -> Self {
        Self { env: env.clone(), reading: Mutex::new(Reading::new(env.now())) }
    }

    fn with<T>(&self, access: impl FnOnce(&mut Reading) -> T) -> T {
        access(&mut self.reading.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn report(&self, schedule: u32, attempt: u64) -> BackupProgress {
        let Reading { began, done_bytes, total_bytes, .. } = self.with(|reading| *reading);
        let millis = u64::try_from(self.env.now().since(began).as_millis()).unwrap_or(u64::MAX);
        BackupProgress { schedule, attempt, done_bytes, total_bytes, millis }
    }
}

/// What an attempt records.
pub(crate) struct Outcome {
    pub sent_bytes: Option<u64>,
    pub error: Option<String>,
}

impl Outcome {
    pub(crate) fn failed(error: String) -> Self {
        Self { sent_bytes: None, error: Some(error) }
    }
}

pub(crate) struct Attempt {
    pub serving: Arc<Serving>,
    pub runner: Arc<dyn Runner>,
    pub name: Name,
    pub schedule: BackupSchedule,
    pub number: u64,
    pub meter: Arc<Meter>,
}

fn describe(error: &ApiError) -> String {
    error.next_step.as_ref().map_or_else(|| error.message.clone(), |advice| format!("{} ({advice})", error.message))
}

fn of_cluster(error: impl Into<ClusterError>) -> ApiError {
    let error = error.into();
    ApiError::new(error.kind(), error.to_string(), &error.next_step().unwrap_or_default())
}

fn names(volumes: &[&Volume]) -> Vec<String> {
    volumes.iter().map(|volume| volume.name.to_string()).collect()
}

impl Attempt {
    fn member(&self) -> &Member {
        self.serving.member()
    }

    pub(crate) async fn run(&self) -> Outcome {
        // First, so that an unreachable repository leaves no snapshot.
        let repository = match self.open().await {
            Ok(repository) => repository,
            Err(error) => return Outcome::failed(describe(&error)),
        };
        match self.back_up(&*repository).await {
            Ok(sent_bytes) => {
                let error = self.prune(&*repository, true).await.err().map(|error| describe(&error));
                let error = error.map(|text| format!("the backup is complete, but old ones were not deleted: {text}"));
                let error = self.damage(&*repository).await.or(error);
                Outcome { sent_bytes: Some(sent_bytes), error }
            }
            Err(error) => {
                // Otherwise a shorter retention could not free a full repository.
                if error.kind != kind_name(ErrorKind::Unavailable)
                    && let Err(error) = self.prune(&*repository, false).await
                {
                    tracing::info!(schedule = %self.name, error = error.message, "cannot delete old backups");
                }
                Outcome::failed(describe(&error))
            }
        }
    }

    /// Describes the schedule's backups that a verification has found damaged.
    async fn damage(&self, repository: &dyn Repository) -> Option<String> {
        let series = series(&self.name, &self.schedule);
        let found = self.member().env.timeout(STALL_TIMEOUT, repository.damage(&series)).await;
        Some(match found.unwrap_or_else(|| Err(self.timed_out(STALL_TIMEOUT))) {
            Ok(damage) => {
                let Damage { backups, verify } = damage?;
                let backups = counted(backups, "earlier backup");
                format!("the backup is complete, but a verification has found damage in {backups} (see `{verify}`)")
            }
            Err(error) => format!("the backup is complete, but earlier ones cannot be listed: {}", describe(&error)),
        })
    }

    /// Returns the bytes sent.
    async fn back_up(&self, repository: &dyn Repository) -> Result<u64, ApiError> {
        let mut sent_bytes = 0;
        let view = self.member().newest_view().await.map_err(of_cluster)?;
        if let Some(earlier) = snapshots::interrupted(&view, &self.schedule, self.number) {
            match self.store(repository, earlier).await {
                Ok(bytes) => sent_bytes = bytes,
                // A snapshot that is unreadable or gone must not block newer backups, or accumulate.
                Err(error) if [ErrorKind::Corrupt, ErrorKind::NotFound].map(kind_name).contains(&&*error.kind) => {
                    tracing::warn!(schedule = %self.name, error = error.message, "cannot complete an interrupted backup");
                    self.delete(snapshots::of_attempt(&view, &self.schedule, earlier, self.now_millis())).await;
                }
                Err(error) => return Err(error),
            }
        }
        self.create_snapshots().await.map_err(of_cluster)?;
        Ok(sent_bytes + self.store(repository, self.number).await?)
    }

    /// The time by which locks have expired.
    fn now_millis(&self) -> u64 {
        self.member().time().confirmed_millis
    }

    fn timed_out(&self, limit: Duration) -> ApiError {
        let text = format!("no progress with {} for {}", self.schedule.settings.place, in_words(limit.as_secs()));
        ApiError::new(
            ErrorKind::Unavailable,
            text,
            "check that the repository is reachable and the volumes are available",
        )
    }

    async fn open(&self) -> Result<Box<dyn Repository>, ApiError> {
        let settings = &self.schedule.settings;
        let destination = Destination::of(settings);
        let opened = self.member().env.timeout(OPEN_TIMEOUT, self.runner.open(&destination, false)).await;
        let repository = opened.ok_or_else(|| self.timed_out(OPEN_TIMEOUT))??;
        if repository.id() != settings.repository {
            let text = format!("{} contains a different repository than when the schedule was set", settings.place);
            let place = xsan_env::quote::shell(&settings.place);
            let advice =
                format!("check the mount, or accept it with `xsan backup schedule set {} --to {place}`", self.name);
            return Err(ApiError::new(ErrorKind::Invalid, text, &advice));
        }
        Ok(repository)
    }

    async fn create_snapshots(&self) -> Result<(), ClusterError> {
        let view = self.member().view();
        // A restarted daemon whose replica was behind repeats its attempt.
        if !snapshots::volumes_with(&view, &self.schedule, self.number).is_empty() {
            return Ok(());
        }
        let names = names(&volumes(&view, &self.schedule));
        xsan_serving::snapshots::until_named(|| self.pin_and_name(&names)).await
    }

    async fn pin_and_name(&self, names: &[String]) -> Result<(), ClusterError> {
        let pins = match names {
            [] => return Err(ClusterError::Invalid("all volumes of the schedule are deleted or incomplete".into())),
            [name] => vec![self.serving.pin(name).await?],
            names => self.serving.pin_group(names).await?,
        };
        let name = snapshots::name(self.schedule.id, self.number).parse()?;
        let snapshot =
            Snapshot { name, created_millis: self.member().time().millis, locked_until_millis: 0, is_scheduled: false };
        self.member().propose(Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).await.map(drop)
    }

    /// Stores the snapshots of an attempt, and deletes those that they supersede.
    async fn store(&self, repository: &dyn Repository, number: u64) -> Result<u64, ApiError> {
        let (env, meter) = (&self.member().env, Arc::clone(&self.meter));
        let volumes = names(&snapshots::volumes_with(&self.member().view(), &self.schedule, number));
        if volumes.is_empty() {
            return Err(ApiError::new(ErrorKind::NotFound, "the snapshots were deleted during the backup", ""));
        }
        let label = label(&series(&self.name, &self.schedule), number);
        let group = Snapshots { name: snapshots::name(self.schedule.id, number), volumes, label };
        meter.with(|reading| *reading = Reading::new(env.now()));
        let on_progress = Arc::new(move |done_bytes, total_bytes| {
            meter.with(|reading| *reading = Reading { changed: meter.env.now(), done_bytes, total_bytes, ..*reading });
        });
        let mut storing = repository.store(&group, on_progress);
        let sent_bytes = loop {
            let stalled = env.now().since(self.meter.with(|reading| reading.changed));
            let left = STALL_TIMEOUT.checked_sub(stalled).filter(|left| !left.is_zero());
            if let Some(stored) = env.timeout(left.ok_or_else(|| self.timed_out(STALL_TIMEOUT))?, &mut storing).await {
                break stored?;
            }
        };
        self.delete(snapshots::superseded(&self.member().view(), &self.schedule, number, self.now_millis())).await;
        Ok(sent_bytes)
    }

    async fn delete(&self, commands: Vec<Command>) {
        for command in commands {
            if let Err(error) = self.member().propose(command).await {
                tracing::info!(schedule = %self.name, %error, "cannot delete a snapshot; the next backup will retry");
            }
        }
    }

    async fn prune(&self, repository: &dyn Repository, is_complete: bool) -> Result<(), ApiError> {
        let (env, rule) = (&self.member().env, self.schedule.settings.rule);
        if rule.keep == 0 {
            return Ok(());
        }
        for _ in 0..PRUNE_TRIES {
            // The retention may have been extended while this host was cut off.
            let view = self.member().newest_view().await.map_err(of_cluster)?;
            let current = view.backup_schedules.get(&self.name).filter(|it| it.id == self.schedule.id);
            if current.and_then(|it| it.running).is_none_or(|it| it.number != self.number) {
                return Ok(());
            }
            let retention = Retention {
                series: series(&self.name, &self.schedule),
                rule,
                zone: Zone::of_backups(&view, self.schedule.id),
                volumes: volumes(&view, &self.schedule).iter().map(|volume| volume.id).collect(),
                previous: self.schedule.success.map(|success| success.attempt.number),
                current: self.number,
                is_complete,
            };
            if env
                .timeout(PRUNE_TIMEOUT, repository.prune(&retention))
                .await
                .ok_or_else(|| self.timed_out(PRUNE_TIMEOUT))??
            {
                return Ok(());
            }
            env.sleep(Duration::from_millis(env.random() % PRUNE_PAUSE_MILLIS)).await;
        }
        Err(ApiError::new(ErrorKind::Unavailable, "another prune is running", "the next backup applies the retention"))
    }
}
