//! One attempt to run a schedule. An older attempt may still be running on a partitioned host (docs/design/guest-backups.md#schedules).

use crate::cut::Selected;
use crate::meter::Meter;
use crate::retention::{Retention, label};
use crate::runner::{Destination, Pending, Repository, Snapshots};
use crate::scheduler::{Scheduler, Task, describe};
use crate::snapshots::Group;
use raft_meta::{BackupSchedule, MetaError, MetaState, Name, Transaction, Volume};
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::text::in_words;
use xsan_api::{ApiError, command};
use xsan_backup::OnProgress;
use xsan_backup_client::Guest;
use xsan_cluster::Member;
use xsan_cluster::backup_tasks::{AllGuests, scheduled_volumes};
use xsan_cluster::points::{Point, PointKey};
use xsan_cluster::zone::Zone;
use xsan_control::backups::{plain, rule, series, snapshots, volumes};
use xsan_types::ErrorKind;

const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// An attempt fails if it makes no progress for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_mins(15);
/// A prune reports no progress.
const PRUNE_TIMEOUT: Duration = Duration::from_hours(2);
/// Tries while another prune runs, and the longest pause between them.
const PRUNE_TRIES: usize = 12;
const PRUNE_PAUSE_MILLIS: u64 = 10_000;

/// The bytes that an attempt has sent, and what has failed nevertheless.
pub(crate) type Outcome = (u64, Option<String>);

#[derive(Clone)]
pub(crate) struct Attempt<'a> {
    pub scheduler: &'a Scheduler,
    pub member: &'a Member,
    pub task: Task,
    pub name: &'a Name,
    pub schedule: BackupSchedule,
    /// A snapshot schedule has none.
    pub repository: Option<Arc<dyn Repository>>,
    pub meter: Arc<Meter>,
}

fn timed_out(schedule: &BackupSchedule, limit: Duration) -> ApiError {
    let text = format!("no progress with {} for {}", schedule.settings.place, in_words(limit.as_secs()));
    ApiError::new(ErrorKind::Unavailable, text, "check that the repository is reachable and the volumes are available")
}

/// Opens the repository of a schedule.
pub(crate) async fn open(
    scheduler: &Scheduler,
    name: &Name,
    schedule: &BackupSchedule,
) -> Result<Box<dyn Repository>, ApiError> {
    let (settings, destination) = (&schedule.settings, Destination::of(&schedule.settings));
    let opened = scheduler.member.env.timeout(OPEN_TIMEOUT, scheduler.runner()?.open(&destination, false)).await;
    let repository = opened.ok_or_else(|| timed_out(schedule, OPEN_TIMEOUT))??;
    if repository.id() != settings.repository {
        let text = format!("{} contains a different repository than when the schedule was set", settings.place);
        let accept = command!("backup schedule set {} --to {}", name, settings.place);
        return Err(ApiError::new(ErrorKind::Invalid, text, &format!("check the mount, or accept it with `{accept}`")));
    }
    Ok(repository)
}

impl<'a> Attempt<'a> {
    /// Opens the repository first, so that an unreachable one leaves no snapshot.
    pub(crate) async fn begin(
        scheduler: &'a Scheduler,
        task: Task,
        name: &'a Name,
        schedule: &BackupSchedule,
        meter: Arc<Meter>,
    ) -> Result<Self, ApiError> {
        let (member, mut consent) = (&scheduler.member, Transaction::default());
        plain::record_inherited(&member.view(), &mut consent, name);
        if !consent.is_empty() {
            let recorded = member.transact(|view, records| {
                plain::record_inherited(view, records, name);
                Ok(())
            });
            // The next attempt tries again.
            drop(recorded.await);
        }
        let mut repository = None;
        if !schedule.settings.is_local() {
            let opened = open(scheduler, name, schedule).await;
            if let Err(error) = &opened {
                scheduler.check_points(schedule, Err(error.clone())).await;
            }
            repository = Some(opened?.into());
        }
        Ok(Self { scheduler, member, task, name, schedule: schedule.clone(), repository, meter })
    }

    pub(crate) fn repository(&self) -> Result<&dyn Repository, ApiError> {
        self.repository
            .as_deref()
            .ok_or_else(|| ApiError::new(ErrorKind::Invalid, "the schedule has no repository", ""))
    }

    /// Changes records, unless the attempt was replaced.
    pub(crate) async fn change(
        &self,
        change: impl Fn(&MetaState, &mut Transaction) + Send + Sync,
    ) -> Result<(), ApiError> {
        let changed = self.member.transact(|view, records| {
            self.is_current(view).ok_or(MetaError::Outdated)?;
            change(view, records);
            Ok(())
        });
        Ok(changed.await?)
    }

    /// Applies the retention, and adds its errors to the outcome of the backups.
    pub(crate) async fn conclude(&self, stored: Result<Outcome, ApiError>) -> Result<Outcome, ApiError> {
        let Ok(repository) = self.repository() else { return stored };
        // Without a prune after a failure, a shorter retention could not free a full repository.
        if stored.as_ref().is_err_and(|error| error.error_kind() != ErrorKind::Unavailable)
            && let Err(error) = self.prune(false).await
        {
            tracing::info!(schedule = %self.name, error = error.message, "cannot delete old backups");
        }
        let (sent_bytes, of_guests) = stored?;
        let unpruned = self.prune(true).await.err().map(|it| format!("old ones were not deleted: {}", describe(&it)));
        self.scheduler.check_points(&self.schedule, Ok(repository)).await;
        let damage = self.within(STALL_TIMEOUT, repository.damage(self.series())).await;
        let damage =
            damage.unwrap_or_else(|error| Some(format!("earlier ones cannot be listed: {}", describe(&error))));
        let [damage, unpruned] =
            [damage, unpruned].map(|it| it.map(|text| format!("the backup is complete, but {text}")));
        let errors = [damage, of_guests, unpruned].into_iter().flatten();
        Ok((sent_bytes, errors.reduce(|all, next| format!("{all}; {next}"))))
    }

    /// Stores one subject, whose volumes are those of the schedule, and adds to `sent_bytes`. Returns its point, and what is wrong with that.
    pub(crate) async fn back_up(
        &self,
        selected: &Selected,
        sent_bytes: &mut u64,
    ) -> Result<(Point, Option<ApiError>), ApiError> {
        *sent_bytes += self.complete_interrupted().await?;
        let view = self.member.view();
        let (group, withheld) =
            (self.own_group(&view)?, plain::secrets(&view, plain::withheld(&view, &self.schedule), &[]));
        let withheld = withheld.map(|secrets| plain::refusal(self.name, &secrets));
        withheld.clone().filter(|_| group.volumes.is_empty()).map_or(Ok(()), Err)?;
        self.check_plain(&view, &group, selected.found.as_ref().map(|found| &found.guest))?;
        drop(view);
        let cut = self.scheduler.cut(selected, &group).await?;
        let mut point = selected.point(&*self.member.newest_view().await?, &group, Some(&cut));
        (point.name, point.schedule) = (label(&self.series(), self.task.attempt), Some(self.schedule.id));
        *sent_bytes += self.store(self.task.attempt, &group).await?;
        if let Some(guest) = cut.guest {
            self.check_plain(&self.member.view(), &group, Some(&guest))?;
            let added = self.repository()?.add_guest(point.name.clone(), guest, cut.consistency);
            point.backup = Some(self.within(STALL_TIMEOUT, added).await?.to_string());
        }
        let key = PointKey::of_backup(self.schedule.id, selected.record.as_ref().map(|(id, _)| *id));
        // A guest is restored from the last backup that has its definition.
        let is_newest = |view: &MetaState| point.has_definition || key.get(view).is_none_or(|old| !old.has_definition);
        let recorded = self.change(|view, records| {
            if is_newest(view) {
                key.set(view, records, Some(&point));
            }
        });
        recorded.await?;
        Ok((point, cut.fault.or(withheld)))
    }

    /// Stores the snapshots that an earlier attempt has left, and returns the bytes sent.
    async fn complete_interrupted(&self) -> Result<u64, ApiError> {
        let view = self.member.newest_view().await?;
        let Some(earlier) = snapshots::interrupted(&view, &self.schedule, self.task.attempt) else { return Ok(0) };
        match self.store(earlier, &self.group(earlier, &snapshots::volumes_with(&view, &self.schedule, earlier))).await
        {
            // A snapshot that is unreadable or gone must not block newer backups, or accumulate.
            Err(error) if matches!(error.error_kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                tracing::warn!(schedule = %self.name, error = error.message, "cannot complete an interrupted backup");
                self.delete(&view, earlier, earlier..=earlier).await;
                Ok(0)
            }
            stored => stored,
        }
    }

    /// Refuses to store secrets without a key, unless the schedule allows that.
    fn check_plain(&self, view: &MetaState, group: &Group, guest: Option<&Guest>) -> Result<(), ApiError> {
        if self.schedule.settings.key_file.is_some() || plain::is_allowed(view, &self.schedule) {
            return Ok(());
        }
        let with_tpm = guest.filter(|guest| guest.has_tpm).map(|guest| guest.name.clone());
        let secrets = plain::secrets(view, group.volumes.iter().copied(), with_tpm.as_slice());
        secrets.map_or(Ok(()), |secrets| Err(plain::refusal(self.name, &secrets)))
    }

    fn group(&self, number: u64, volumes: &[&Volume]) -> Group {
        Group { name: snapshots::name(self.schedule.id, number), volumes: volumes.iter().map(|it| it.id).collect() }
    }

    /// The snapshots to create. One that exists has data of an unknown time, and must not displace an older backup.
    fn own_group(&self, view: &MetaState) -> Result<Group, ApiError> {
        let group = self.group(self.task.attempt, &volumes(view, &self.schedule));
        self.check_plain(view, &group, None)?;
        let Some(volume) = snapshots::volumes_with(view, &self.schedule, self.task.attempt).pop() else {
            return Ok(group);
        };
        let text = format!("snapshot {}@{} existed before this attempt", volume.name, group.name);
        let advice = format!(
            "if this recurs, delete the snapshots with higher numbers; see `{}`",
            command!("snapshot list {}", volume.name)
        );
        Err(ApiError::new(ErrorKind::Exists, text, &advice))
    }

    /// Whether it has neither ended nor been replaced.
    pub(crate) fn is_current(&self, view: &MetaState) -> bool {
        let current = view.backup_schedules.get(self.name).filter(|it| it.id == self.schedule.id);
        current.and_then(|it| it.running).is_some_and(|it| it.number == self.task.attempt)
    }

    pub(crate) fn series(&self) -> String {
        series(self.name, &self.schedule)
    }

    async fn within<T>(&self, limit: Duration, work: Pending<'_, T>) -> Result<T, ApiError> {
        self.member.env.timeout(limit, work).await.ok_or_else(|| timed_out(&self.schedule, limit))?
    }

    /// Runs a transfer, which fails if it makes no progress for `limit`.
    pub(crate) async fn measure<'b, T>(
        &self,
        limit: Duration,
        start: impl FnOnce(OnProgress) -> Pending<'b, T>,
    ) -> Result<T, ApiError> {
        self.meter.watch(limit, start(self.meter.begin())).await.ok_or_else(|| timed_out(&self.schedule, limit))?
    }

    /// Stores the snapshots of an attempt, and deletes those that they supersede.
    async fn store(&self, number: u64, group: &Group) -> Result<u64, ApiError> {
        // Another host may have created them.
        let view = self.member.newest_view().await?;
        let volumes = group.volume_names(&view)?;
        // A volume may have been encrypted since the attempt began.
        self.check_plain(&view, group, None)?;
        drop(view);
        let snapshots = Snapshots { name: group.name.clone(), volumes, label: label(&self.series(), number) };
        let repository = self.repository()?;
        let sent_bytes = self.measure(STALL_TIMEOUT, |it| repository.store(snapshots, it)).await?;
        // These snapshots are the next base.
        self.delete(&self.member.view(), number, ..number).await;
        Ok(sent_bytes)
    }

    /// See [`snapshots::deletions`].
    async fn delete(&self, view: &MetaState, number: u64, deleted: impl RangeBounds<u64> + Send) {
        for command in snapshots::deletions(view, &self.schedule, number, deleted, self.member.time().confirmed_millis)
        {
            if let Err(error) = self.member.propose(command).await {
                tracing::info!(schedule = %self.name, %error, "cannot delete a snapshot; the next backup will retry");
            }
        }
    }

    async fn prune(&self, is_complete: bool) -> Result<(), ApiError> {
        let (env, rule) = (&self.member.env, rule(&self.member.view(), &self.schedule));
        if rule.keep == 0 {
            return Ok(());
        }
        for _ in 0..PRUNE_TRIES {
            // The retention may have been extended while this host was cut off.
            let view = self.member.newest_view().await?;
            if !self.is_current(&view) {
                return Ok(());
            }
            // Guests succeed in different attempts, and their records show in which.
            let has_all_guests = AllGuests::of(&view, self.schedule.id).is_some();
            let mut schedule = self.schedule.clone();
            schedule.settings.volumes = scheduled_volumes(&view, &self.schedule);
            let retention = Retention {
                cluster: view.cluster,
                series: self.series(),
                rule,
                zone: Zone::of_backups(&view, self.schedule.id),
                time: self.member.time(),
                volumes: volumes(&view, &schedule).iter().map(|volume| volume.id).collect(),
                previous: schedule.success.filter(|_| !has_all_guests).map(|success| success.attempt.number),
                current: self.task.attempt,
                is_complete,
            };
            if self.within(PRUNE_TIMEOUT, self.repository()?.prune(retention)).await? {
                return Ok(());
            }
            env.sleep(Duration::from_millis(env.random() % PRUNE_PAUSE_MILLIS)).await;
        }
        Err(ApiError::new(ErrorKind::Unavailable, "another prune is running", "the next backup applies the retention"))
    }
}
