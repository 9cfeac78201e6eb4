//! The operations on schedules that the admin API offers.

use crate::runner::Destination;
use crate::scheduler::Scheduler;
use raft_meta::{BackupCommand, BackupSchedule, BackupSettings, MetaState, Name, NewSchedule, ScheduleId, Transaction};
use xsan_api::{ApiError, BackupRequested, BackupScheduleSet, SetBackupSchedule, command};
use xsan_backup_client::Guest;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, AllowPlain, GuestRun, Verification};
use xsan_cluster::zone::Zone;
use xsan_control::backups::{plain, settings, status, verification};
use xsan_types::ErrorKind;

fn find<'a>(view: &'a MetaState, name: &str) -> Result<(&'a Name, &'a BackupSchedule), ClusterError> {
    let unknown = || format!("backup schedule {name:?} does not exist");
    let found = view.backup_schedules.get_key_value(name);
    found.ok_or_else(|| ApiError::new(ErrorKind::NotFound, unknown(), "see `xsan backup schedule list`").into())
}

fn unavailable(message: &str, next_step: &str) -> ClusterError {
    ApiError::new(ErrorKind::Unavailable, message, next_step).into()
}

fn check_has_node(view: &MetaState, name: &str, schedule: &BackupSchedule) -> Result<(), ClusterError> {
    let removed = || unavailable("all nodes of the schedule were removed", &status::node_advice(name));
    (!status::has_no_node(view, schedule)).ok_or_else(removed)
}

/// The consent to plain text after a request. It holds for one place.
fn merge_allow_plain(
    view: &MetaState,
    old: Option<&BackupSchedule>,
    new: &BackupSettings,
    guest: Option<Guest>,
    requested: Option<bool>,
) -> Result<Option<AllowPlain>, ClusterError> {
    if new.key_file.is_some() {
        return Ok(None);
    }
    let had_consent = old.is_some_and(|old| old.settings.place == new.place && plain::is_allowed(view, old));
    let (is_allowed, with_tpm) = (requested.unwrap_or(had_consent), guest.filter(|it| it.has_tpm).map(|it| it.name));
    if !is_allowed && let Some(secrets) = plain::secrets(view, new.volumes.iter().copied(), with_tpm.as_slice()) {
        return Err(xsan_api::plain_text_refusal(&new.place, &secrets).into());
    }
    Ok(Some(AllowPlain(is_allowed)))
}

impl Scheduler {
    /// Creates or changes a schedule, after checking its repository on every online node that may run it.
    ///
    /// # Errors
    /// The request is invalid, a node cannot use the repository, or `condition` does not hold.
    pub async fn set(
        &self,
        name: &str,
        mut request: SetBackupSchedule,
        condition: Transaction,
    ) -> Result<BackupScheduleSet, ClusterError> {
        let (name, env): (Name, _) = (name.parse()?, &self.member.env);
        let view = self.member.newest_view().await?;
        let old = view.backup_schedules.get(&name);
        // Otherwise an unmounted share would be replaced by an empty repository.
        let may_create = request.place.is_some();
        request.place = request.place.as_deref().map(|place| crate::system::normalize(place, None)).transpose()?;
        let all_guests = self.merge_all_guests(&view, old, &mut request).await?;
        let (guest, found) = self.merge_guest(&view, old, &mut request).await?;
        let now_millis = self.member.time().millis;
        let (mut verify_every, verify_depth) = (request.verify_every_seconds, request.verify_depth);
        if verification::merge(None, verify_every, verify_depth, now_millis)?.is_none() && old.is_none() {
            verify_every.get_or_insert(verification::DEFAULT_EVERY_SECONDS);
        }
        let new_zone = request.time_zone.as_deref().map(Zone::parse).transpose()?;
        let zone = new_zone.clone().or_else(|| old.map(|old| Zone::of_backups(&view, old.id))).unwrap_or_default();
        let allow_plain = request.allow_plain;
        let mut settings = settings::merge(&view, old.map(|old| &old.settings), request, zone.local(now_millis))?;
        settings.volumes.extend(found.iter().flat_map(|guest| &guest.volumes).map(|volume| volume.id));
        let allow_plain = merge_allow_plain(&view, old, &settings, found, allow_plain)?;
        let (repository, unchecked_nodes) =
            self.check(&view, Destination::of(&settings), Some(&settings.nodes), may_create).await?;
        let is_moved = old.is_some_and(|old| old.settings.repository != repository);
        if is_moved && !may_create {
            let message = format!("{} contains a different repository than this schedule has used", settings.place);
            return Err(unavailable(&message, "check the mount; to use this repository, specify it with --to"));
        }
        settings.repository = repository;
        let id = old.map_or_else(|| u32::try_from(env.random() >> 32).unwrap_or(0), |old| old.id);
        let mut records = Transaction::default();
        if let Some(zone) = new_zone {
            records.set_time_zone(&view, ScheduleId::Backups(id), zone.name());
        }
        // Running attempts change these records, and the check may have taken long.
        let current = self.member.newest_view().await?;
        let verification = verification::merge(Verification::of(&current, id), verify_every, verify_depth, now_millis)?;
        let verification = verification.map(|it| if is_moved { verification::restarted(&it, now_millis) } else { it });
        Verification::set(&current, &mut records, id, verification.as_ref());
        AllowPlain::set(&current, &mut records, id, allow_plain);
        let retry = AllGuests::of(&current, id).and_then(|all| all.retry);
        let is_kept = |run: &GuestRun| all_guests.as_ref().is_some_and(|all| !all.excluded.contains(&run.name));
        // The new repository has no backup of any guest.
        for run in GuestRun::all(&current, id).into_iter().filter(|run| is_moved && is_kept(run)) {
            GuestRun { success: None, ..run }.put(&current, &mut records, id);
        }
        AllGuests::set(&current, &mut records, id, all_guests.map(|all| AllGuests { retry, ..all }).as_ref());
        // A command that changes nothing must not cancel a running attempt.
        let is_unchanged = records.is_empty()
            && ScheduledGuest::of(&view, id).is_ok_and(|known| known == guest)
            && old.is_some_and(|old| old.settings == settings && old.running.is_some());
        if !is_unchanged {
            ScheduledGuest::set(&view, &mut records, id, guest.as_ref());
            let schedule = NewSchedule::Backups { name: name.clone(), id, settings, now_millis };
            let command =
                raft_meta::Command::from(raft_meta::Batch::from_iter([condition.into(), schedule.with(records)]));
            // The version is raised first, because a refused command stays in the log without raising it.
            for command in view.raise_command(command.version()).into_iter().chain([command]) {
                self.member.propose(command).await?;
            }
        }
        if is_moved {
            self.request_run(name.as_str()).await?;
        }
        let view = self.member.view();
        let schedule = status::info(&view, &name, find(&view, name.as_str())?.1, self.member.time().millis);
        Ok(BackupScheduleSet { schedule, unchecked_nodes })
    }

    /// Whether a schedule has all guests after a request. If so, the request is changed to remove its volumes and its guest.
    async fn merge_all_guests(
        &self,
        view: &MetaState,
        old: Option<&BackupSchedule>,
        request: &mut SetBackupSchedule,
    ) -> Result<Option<AllGuests>, ClusterError> {
        let invalid = |text: &str| Err(ClusterError::Invalid(text.to_owned()));
        let known = old.and_then(|old| AllGuests::of(view, old.id));
        let has_own = request.volumes.is_some() || request.guest.as_ref().is_some_and(|guest| !guest.is_empty());
        if !request.all_guests.unwrap_or(known.is_some() && !has_own) {
            return match &request.excluded_guests {
                Some(_) => invalid("--exclude applies only to a schedule that has all guests (--all-guests)"),
                None => Ok(None),
            };
        }
        if has_own {
            return invalid("a schedule that has all guests cannot have volumes or a guest of its own");
        }
        if known.is_none() {
            self.survey_guests().await?;
        }
        let mut all = known.unwrap_or_default();
        all.freeze = request.freeze.take().unwrap_or(all.freeze);
        if let Some(excluded) = request.excluded_guests.take() {
            if excluded.iter().any(|name| name.is_empty() || name.contains(char::is_control)) {
                return invalid("the name of an excluded guest is empty, or has a control character");
            }
            all.excluded = excluded.into_iter().collect();
        }
        (request.all_guests, request.volumes, request.guest) = (Some(true), Some(Vec::new()), Some(String::new()));
        Ok(Some(all))
    }

    /// The guest of a schedule after a request, and its description if the request names it. A new schedule needs no other volumes.
    async fn merge_guest(
        &self,
        view: &MetaState,
        old: Option<&BackupSchedule>,
        request: &mut SetBackupSchedule,
    ) -> Result<(Option<ScheduledGuest>, Option<Guest>), ClusterError> {
        let known = old.map(|old| ScheduledGuest::of(view, old.id)).transpose()?.flatten();
        let freeze = request.freeze.or(known.as_ref().map(|known| known.freeze)).unwrap_or_default();
        let (domain, found) = match request.guest.take() {
            None => (known.map(|known| known.domain), None),
            Some(domain) if domain.is_empty() => (None, None),
            Some(domain) => {
                let guest = self.locate_guest(&domain, &[]).await?.guest;
                (Some(guest.name.clone()), Some(guest))
            }
        };
        if domain.is_none() && request.freeze.is_some() {
            return Err(ClusterError::Invalid(
                "--freeze applies only to a schedule that has guests (--guest or --all-guests)".into(),
            ));
        }
        if old.is_none_or(|old| old.settings.volumes.is_empty()) {
            let volumes = found.iter().flat_map(|guest| &guest.volumes);
            request.volumes.get_or_insert_default().extend(volumes.map(|volume| volume.name.clone()));
        }
        Ok((domain.map(|domain| ScheduledGuest { domain, freeze }), found))
    }

    /// Requests a run, unless one is in progress: a second backup right after it would only displace an older one.
    ///
    /// # Errors
    /// The schedule does not exist or has no usable volume or node.
    pub async fn request_run(&self, name: &str) -> Result<BackupRequested, ClusterError> {
        let view = self.member.newest_view().await?;
        let (known, schedule) = find(&view, name)?;
        if let Some(running) = xsan_control::backups::live_attempt(&view, schedule) {
            return Ok(BackupRequested { attempt: running.number, already_running: true });
        }
        if !xsan_control::backups::has_work(&view, schedule) {
            return Err(unavailable(
                "all volumes of the schedule are deleted, incomplete or replicas",
                "see `xsan health`",
            ));
        }
        check_has_node(&view, name, schedule)?;
        self.member.propose(BackupCommand::Request { name: known.clone() }.into()).await?;
        Ok(BackupRequested { attempt: find(&self.member.view(), name)?.1.requested, already_running: false })
    }

    /// Requests a verification of a schedule's backups, unless one is in progress.
    ///
    /// # Errors
    /// The schedule does not exist, has no backup or no node, or is not verified.
    pub async fn request_verification(&self, name: &str) -> Result<BackupRequested, ClusterError> {
        let invalid = |message, advice: String| ApiError::new(ErrorKind::Invalid, message, &advice).into();
        let requested = self.member.transact(|view, records| {
            let schedule = find(view, name)?.1;
            let Some(mut verification) = Verification::of(view, schedule.id) else {
                let advice = format!("run `{}` first", command!("backup schedule set {} --verify-every 1w", name));
                return Err(invalid(format!("the verification of schedule {name} is off"), advice));
            };
            if schedule.success.is_none() {
                let advice = format!("run `{}` first", command!("backup schedule run {} --wait", name));
                return Err(invalid(format!("schedule {name} has no backup yet"), advice));
            }
            check_has_node(view, name, schedule)?;
            if let Some(running) = verification.running {
                return Ok(BackupRequested { attempt: running.number, already_running: true });
            }
            verification.is_requested = true;
            Verification::set(view, records, schedule.id, Some(&verification));
            Ok(BackupRequested { attempt: verification.attempts.saturating_add(1), already_running: false })
        });
        requested.await
    }

    /// Removes a schedule. The leader deletes its snapshots; its backups stay.
    ///
    /// # Errors
    /// The schedule does not exist.
    pub async fn remove(&self, name: &str) -> Result<(), ClusterError> {
        let view = self.member.view();
        let name = find(&view, name)?.0.clone();
        self.member.propose(BackupCommand::Remove { name }.into()).await.map(drop)
    }
}
