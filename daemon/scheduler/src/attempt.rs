//! One attempt to run a schedule. An older attempt may still be running on a partitioned host (docs/design/guest-backups.md#schedules).

use crate::guests::{self, Found};
use crate::meter::Meter;
use crate::pins::{Group, of_cluster};
use crate::runner::{Damage, Destination, Repository, Runner, Snapshots};
use raft_meta::{BackupSchedule, Command, MetaState, Name, Volume};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::text::{counted, in_words};
use xsan_api::{ApiError, FreezeMode, command, kind_name};
use xsan_backup::Consistency;
use xsan_backup_client::Guest;
use xsan_cluster::Member;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, scheduled_volumes};
use xsan_cluster::zone::Zone;
use xsan_control::backups::retention::{Retention, label, series};
use xsan_control::backups::{plain, snapshots, volumes};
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

/// The result of storing the volumes of a guest.
pub(crate) struct StoredGuest {
    pub sent_bytes: u64,
    /// The guest, if its record was stored too.
    pub guest: Option<Guest>,
    /// What is missing from its backup.
    pub fault: Option<ApiError>,
}

#[derive(Clone)]
pub(crate) struct Attempt {
    pub serving: Arc<Serving>,
    pub runner: Arc<dyn Runner>,
    pub name: Name,
    pub schedule: BackupSchedule,
    pub number: u64,
    pub meter: Arc<Meter>,
}

pub(crate) fn describe(error: &ApiError) -> String {
    error.next_step.as_ref().map_or_else(|| error.message.clone(), |advice| format!("{} ({advice})", error.message))
}

pub(crate) fn timed_out(schedule: &BackupSchedule, limit: Duration) -> ApiError {
    let text = format!("no progress with {} for {}", schedule.settings.place, in_words(limit.as_secs()));
    ApiError::new(ErrorKind::Unavailable, text, "check that the repository is reachable and the volumes are available")
}

/// Opens the repository of a schedule.
pub(crate) async fn open(
    member: &Member,
    runner: &dyn Runner,
    name: &Name,
    schedule: &BackupSchedule,
) -> Result<Box<dyn Repository>, ApiError> {
    let settings = &schedule.settings;
    let destination = Destination::of(settings);
    let opened = member.env.timeout(OPEN_TIMEOUT, runner.open(&destination, false)).await;
    let repository = opened.ok_or_else(|| timed_out(schedule, OPEN_TIMEOUT))??;
    if repository.id() != settings.repository {
        let text = format!("{} contains a different repository than when the schedule was set", settings.place);
        let accept = command!("backup schedule set {} --to {}", name, settings.place);
        return Err(ApiError::new(ErrorKind::Invalid, text, &format!("check the mount, or accept it with `{accept}`")));
    }
    Ok(repository)
}

impl Attempt {
    pub(crate) fn member(&self) -> &Member {
        self.serving.member()
    }

    pub(crate) async fn run(&self) -> Outcome {
        // First, so that an unreachable repository leaves no snapshot.
        let repository = match self.open().await {
            Ok(repository) => repository,
            Err(error) => return Outcome::failed(describe(&error)),
        };
        self.conclude(&*repository, self.back_up(&*repository).await).await
    }

    /// Applies the retention. `stored` has the bytes sent, and what is missing from the backups of guests.
    pub(crate) async fn conclude(
        &self,
        repository: &dyn Repository,
        stored: Result<(u64, Option<String>), ApiError>,
    ) -> Outcome {
        match stored {
            Ok((sent_bytes, of_guests)) => {
                let error = self.prune(repository, true).await.err().map(|error| describe(&error));
                let error = error.map(|text| format!("the backup is complete, but old ones were not deleted: {text}"));
                let errors = self.damage(repository).await.into_iter().chain(of_guests).chain(error);
                Outcome { sent_bytes: Some(sent_bytes), error: errors.reduce(|all, next| format!("{all}; {next}")) }
            }
            Err(error) => {
                // Otherwise a shorter retention could not free a full repository.
                if error.kind != kind_name(ErrorKind::Unavailable)
                    && let Err(error) = self.prune(repository, false).await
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

    /// Returns the bytes sent, and what is missing from the backup.
    async fn back_up(&self, repository: &dyn Repository) -> Result<(u64, Option<String>), ApiError> {
        let sent_bytes = self.complete_interrupted(repository).await?;
        let view = self.member().view();
        let group = self.own_group(&view)?;
        let withheld = plain::secrets(&view, plain::withheld(&view, &self.schedule), &[]);
        let withheld = withheld.map(|secrets| plain::refusal(&self.name, &secrets));
        if let Some(refusal) = withheld.clone().filter(|_| group.volumes.is_empty()) {
            return Err(refusal);
        }
        let stored = if withheld.is_some() { "the other volumes" } else { "the volumes" };
        let (bytes, fault) = match ScheduledGuest::of(&view, self.schedule.id).map_err(of_cluster)? {
            Some(guest) => self.back_up_guest(repository, &guest, &group).await?,
            None => (self.back_up_volumes(repository, &group).await?, withheld),
        };
        Ok((sent_bytes + bytes, fault.map(|error| format!("{stored} were backed up, but {}", describe(&error)))))
    }

    /// Stores the snapshots that an earlier attempt has left, and returns the bytes sent.
    pub(crate) async fn complete_interrupted(&self, repository: &dyn Repository) -> Result<u64, ApiError> {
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
        Ok(sent_bytes)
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
        let found = guests::find(self.member(), &*self.runner, &scheduled.domain, &group.volumes).await;
        let found = match found.and_then(|found| found.guest.check_unlocked().map(|()| found)) {
            Ok(found) => found,
            Err(error) if scheduled.freeze == FreezeMode::Required => return Err(error),
            Err(error) => return Ok((self.back_up_volumes(repository, group).await?, Some(error))),
        };
        let StoredGuest { sent_bytes, fault, .. } = self.store_guest(repository, scheduled, &found, group).await?;
        // The schedule does not follow the guest's disks by itself: they are found by names, which an operator can change.
        let omitted = found.guest.volumes.iter().find(|volume| !group.volumes.contains(&volume.id)).map(|volume| {
            let text = format!("volume {} of guest {} is not in the schedule", volume.name, scheduled.domain);
            let command = command!("backup schedule set {} --guest {}", self.name, scheduled.domain);
            ApiError::new(ErrorKind::Invalid, text, &format!("add it with `{command}`"))
        });
        Ok((sent_bytes, fault.or(omitted)))
    }

    /// Has the guest's host create the snapshots, and stores them together with the guest's record.
    pub(crate) async fn store_guest(
        &self,
        repository: &dyn Repository,
        scheduled: &ScheduledGuest,
        found: &Found,
        group: &Group,
    ) -> Result<StoredGuest, ApiError> {
        self.check_plain(&self.member().view(), group, Some(&found.guest))?;
        let is_required = scheduled.freeze == FreezeMode::Required;
        let (consistency, not_frozen) = match found.snapshot(&self.serving, &*self.runner, scheduled, group).await {
            Ok(consistency) => (consistency.ok_or_else(|| guests::runs_elsewhere(&scheduled.domain)), None),
            Err(error) if is_required => return Err(error),
            // A guest whose agent hangs must not stop the backups of its volumes.
            Err(error) => {
                if group.volume_names(&*self.member().newest_view().await.map_err(of_cluster)?).is_err() {
                    group.create(&self.serving).await?;
                }
                (Ok(Consistency::Crash), Some(error))
            }
        };
        let (guest, unread) = match found.read_again(self.member(), &*self.runner).await {
            Ok(guest) => (guest, None),
            Err(error) => (found.guest.clone(), Some(error)),
        };
        let consistency = match consistency.and_then(|it| guest.check_unchanged(&found.guest).map(|()| it)) {
            Ok(consistency) => consistency,
            Err(error) if is_required => return Err(error),
            Err(error) => {
                let sent_bytes = self.store(repository, self.number, group).await?;
                return Ok(StoredGuest { sent_bytes, guest: None, fault: Some(error) });
            }
        };
        let sent_bytes = self.store(repository, self.number, group).await?;
        self.check_plain(&self.member().view(), group, Some(&guest))?;
        let label = label(&series(&self.name, &self.schedule), self.number);
        let adding = self.member().env.timeout(STALL_TIMEOUT, repository.add_guest(&label, &guest, consistency));
        adding.await.ok_or_else(|| self.timed_out(STALL_TIMEOUT))??;
        let fault = not_frozen.or(unread).or_else(|| guest.naming_fault(&group.volumes)).or_else(|| guest.file_fault());
        Ok(StoredGuest { sent_bytes, guest: Some(guest), fault })
    }

    /// Refuses to store secrets without a key, unless the schedule allows that.
    fn check_plain(&self, view: &MetaState, group: &Group, guest: Option<&Guest>) -> Result<(), ApiError> {
        if self.schedule.settings.key_file.is_some() || plain::is_allowed(view, &self.schedule) {
            return Ok(());
        }
        let with_tpm = guest.filter(|guest| guest.has_tpm).map(|guest| guest.name.clone());
        let secrets = plain::secrets(view, group.volumes.iter().copied(), with_tpm.as_slice());
        secrets.map_or(Ok(()), |secrets| Err(plain::refusal(&self.name, &secrets)))
    }

    fn group(&self, number: u64, volumes: &[&Volume]) -> Group {
        Group { name: snapshots::name(self.schedule.id, number), volumes: volumes.iter().map(|it| it.id).collect() }
    }

    /// The snapshots to create. One that exists has data of an unknown time, and must not displace an older backup.
    pub(crate) fn own_group(&self, view: &MetaState) -> Result<Group, ApiError> {
        let group = self.group(self.number, &volumes(view, &self.schedule));
        self.check_plain(view, &group, None)?;
        let Some(volume) = snapshots::volumes_with(view, &self.schedule, self.number).pop() else { return Ok(group) };
        let text = format!("snapshot {}@{} existed before this attempt", volume.name, group.name);
        let advice = format!(
            "if this recurs, delete the snapshots with higher numbers; see `{}`",
            command!("snapshot list {}", volume.name)
        );
        Err(ApiError::new(ErrorKind::Exists, text, &advice))
    }

    /// Whether it has neither ended nor been replaced.
    pub(crate) fn is_current(&self, view: &MetaState) -> bool {
        let current = view.backup_schedules.get(&self.name).filter(|it| it.id == self.schedule.id);
        current.and_then(|it| it.running).is_some_and(|it| it.number == self.number)
    }

    /// The time by which locks have expired.
    fn now_millis(&self) -> u64 {
        self.member().time().confirmed_millis
    }

    fn timed_out(&self, limit: Duration) -> ApiError {
        timed_out(&self.schedule, limit)
    }

    pub(crate) async fn open(&self) -> Result<Box<dyn Repository>, ApiError> {
        open(self.member(), &*self.runner, &self.name, &self.schedule).await
    }

    /// Stores the snapshots of an attempt, and deletes those that they supersede.
    async fn store(&self, repository: &dyn Repository, number: u64, group: &Group) -> Result<u64, ApiError> {
        // Another host may have created them.
        let view = self.member().newest_view().await.map_err(of_cluster)?;
        let volumes = group.volume_names(&view)?;
        // A volume may have been encrypted since the attempt began.
        self.check_plain(&view, group, None)?;
        drop(view);
        let label = label(&series(&self.name, &self.schedule), number);
        let group = Snapshots { name: group.name.clone(), volumes, label };
        let stored = self.meter.measure(STALL_TIMEOUT, |on_progress| repository.store(&group, on_progress)).await;
        let sent_bytes = stored.ok_or_else(|| self.timed_out(STALL_TIMEOUT))??;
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
            if !self.is_current(&view) {
                return Ok(());
            }
            // Guests succeed in different attempts, and their records show in which.
            let is_per_guest = AllGuests::of(&view, self.schedule.id).is_some();
            let mut schedule = self.schedule.clone();
            schedule.settings.volumes = scheduled_volumes(&view, &self.schedule);
            let retention = Retention {
                series: series(&self.name, &self.schedule),
                rule,
                zone: Zone::of_backups(&view, self.schedule.id),
                time: self.member().time(),
                volumes: volumes(&view, &schedule).iter().map(|volume| volume.id).collect(),
                previous: schedule.success.filter(|_| !is_per_guest).map(|success| success.attempt.number),
                current: self.number,
                is_complete,
                is_per_guest,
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
