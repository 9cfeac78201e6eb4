//! One attempt to run a schedule. An older attempt may still be running on a partitioned host (docs/design/object-storage.md#schedules).

use crate::guests;
use crate::pins::{Group, of_cluster};
use crate::runner::{Damage, Destination, Repository, Runner, Snapshots};
use raft_meta::{BackupSchedule, Command, MetaState, Name, Volume};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_api::text::{counted, in_words};
use xsan_api::{ApiError, FreezeMode, command, kind_name};
use xsan_backup::Consistency;
use xsan_cluster::Member;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::report::BackupProgress;
use xsan_cluster::zone::Zone;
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
            Ok((sent_bytes, of_guest)) => {
                let error = self.prune(&*repository, true).await.err().map(|error| describe(&error));
                let error = error.map(|text| format!("the backup is complete, but old ones were not deleted: {text}"));
                let of_guest = of_guest.map(|error| format!("the volumes were backed up, but {}", describe(&error)));
                let error = self.damage(&*repository).await.or(of_guest).or(error);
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

    /// Returns the bytes sent, and what is missing from the backup of the guest.
    async fn back_up(&self, repository: &dyn Repository) -> Result<(u64, Option<ApiError>), ApiError> {
        let mut sent_bytes = 0;
        let view = self.member().newest_view().await.map_err(of_cluster)?;
        if let Some(earlier) = snapshots::interrupted(&view, &self.schedule, self.number) {
            let group = self.group(earlier, &snapshots::volumes_with(&view, &self.schedule, earlier));
            match self.store(repository, earlier, &group).await {
                Ok(bytes) => sent_bytes = bytes,
                // A snapshot that is unreadable or gone must not block newer backups, or accumulate.
                Err(error) if [ErrorKind::Corrupt, ErrorKind::NotFound].map(kind_name).contains(&&*error.kind) => {
                    tracing::warn!(schedule = %self.name, error = error.message, "cannot complete an interrupted backup");
                    self.delete(snapshots::of_attempt(&view, &self.schedule, earlier, self.now_millis())).await;
                }
                Err(error) => return Err(error),
            }
        }
        let view = self.member().view();
        let group = self.own_group(&view)?;
        let (bytes, of_guest) = match ScheduledGuest::of(&view, self.schedule.id).map_err(of_cluster)? {
            Some(guest) => self.back_up_guest(repository, &guest, &group).await?,
            None => (self.back_up_volumes(repository, &group).await?, None),
        };
        Ok((sent_bytes + bytes, of_guest))
    }

    async fn back_up_volumes(&self, repository: &dyn Repository, group: &Group) -> Result<u64, ApiError> {
        group.create(&self.serving).await?;
        self.store(repository, self.number, group).await
    }

    async fn back_up_guest(
        &self,
        repository: &dyn Repository,
        scheduled: &ScheduledGuest,
        group: &Group,
    ) -> Result<(u64, Option<ApiError>), ApiError> {
        let found = match guests::find(self.member(), &*self.runner, &scheduled.domain, &group.volumes).await {
            Ok(found) => found,
            Err(error) if scheduled.freeze == FreezeMode::Required => return Err(error),
            Err(error) => return Ok((self.back_up_volumes(repository, group).await?, Some(error))),
        };
        let (consistency, not_frozen) = match found.snapshot(&self.serving, &*self.runner, scheduled, group).await {
            Ok(Some(consistency)) => (consistency, None),
            Ok(None) => {
                let error = guests::runs_elsewhere(&scheduled.domain);
                if scheduled.freeze == FreezeMode::Required {
                    return Err(error);
                }
                return Ok((self.store(repository, self.number, group).await?, Some(error)));
            }
            Err(error) if scheduled.freeze == FreezeMode::Required => return Err(error),
            // A guest whose agent hangs must not stop the backups of its volumes.
            Err(error) => {
                if group.volume_names(&*self.member().newest_view().await.map_err(of_cluster)?).is_err() {
                    group.create(&self.serving).await?;
                }
                (Consistency::Crash, Some(error))
            }
        };
        let sent_bytes = self.store(repository, self.number, group).await?;
        let label = label(&series(&self.name, &self.schedule), self.number);
        let adding = self.member().env.timeout(STALL_TIMEOUT, repository.add_guest(&label, &found.guest, consistency));
        adding.await.ok_or_else(|| self.timed_out(STALL_TIMEOUT))??;
        // The schedule does not follow the guest's disks by itself: they are found by names, which an operator can change.
        let omitted = found.guest.volumes.iter().find(|volume| !group.volumes.contains(&volume.id)).map(|volume| {
            let text = format!("volume {} of guest {} is not in the schedule", volume.name, scheduled.domain);
            let command = command!("backup schedule set {} --guest {}", self.name, scheduled.domain);
            ApiError::new(ErrorKind::Invalid, text, &format!("add it with `{command}`"))
        });
        Ok((sent_bytes, not_frozen.or_else(|| found.guest.naming_fault(&group.volumes)).or(omitted)))
    }

    fn group(&self, number: u64, volumes: &[&Volume]) -> Group {
        Group { name: snapshots::name(self.schedule.id, number), volumes: volumes.iter().map(|it| it.id).collect() }
    }

    /// The snapshots to create. One that exists has data of an unknown time, and must not displace an older backup.
    fn own_group(&self, view: &MetaState) -> Result<Group, ApiError> {
        let group = self.group(self.number, &volumes(view, &self.schedule));
        let Some(volume) = snapshots::volumes_with(view, &self.schedule, self.number).pop() else { return Ok(group) };
        let text = format!("snapshot {}@{} existed before this attempt", volume.name, group.name);
        let advice = format!(
            "if this recurs, delete the snapshots with higher numbers; see `{}`",
            command!("snapshot list {}", volume.name)
        );
        Err(ApiError::new(ErrorKind::Exists, text, &advice))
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
            let advice = format!(
                "check the mount, or accept it with `{}`",
                command!("backup schedule set {} --to {}", self.name, settings.place)
            );
            return Err(ApiError::new(ErrorKind::Invalid, text, &advice));
        }
        Ok(repository)
    }

    /// Stores the snapshots of an attempt, and deletes those that they supersede.
    async fn store(&self, repository: &dyn Repository, number: u64, group: &Group) -> Result<u64, ApiError> {
        let (env, meter) = (&self.member().env, Arc::clone(&self.meter));
        // Another host may have created them.
        let volumes = group.volume_names(&*self.member().newest_view().await.map_err(of_cluster)?)?;
        let label = label(&series(&self.name, &self.schedule), number);
        let group = Snapshots { name: group.name.clone(), volumes, label };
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
                time: self.member().time(),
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
