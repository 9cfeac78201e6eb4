//! The operations on schedules that the admin API offers.

use crate::runner::Destination;
use crate::scheduler::Scheduler;
use raft_meta::format::GUESTS_SINCE;
use raft_meta::{BackupCommand, BackupSchedule, BackupSettings, MetaState, Name, NewSchedule, ScheduleId, Transaction};
use std::collections::BTreeSet;
use xsan_api::{ApiError, BackupRequested, BackupScheduleSet, SetBackupSchedule, SetSnapshotSchedule, command};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, AllowPlain, GuestRun, ScheduledLabel, Verification};
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId, labeled};
use xsan_cluster::points::Point;
use xsan_cluster::schedule::Rule;
use xsan_cluster::zone::Zone;
use xsan_control::backups::{plain, rule, settings, status, subjects, verification};
use xsan_types::{ErrorKind, VolumeId};

/// What selects the volumes of a schedule besides its list. At most one field is set.
#[derive(Default)]
struct Selector {
    all_guests: Option<AllGuests>,
    label: Option<ScheduledLabel>,
    guest: Option<ScheduledGuest>,
    /// That guest, if the request names it.
    found: Option<(GuestId, GuestRecord)>,
}

fn find<'a>(view: &'a MetaState, name: &str) -> Result<(&'a Name, &'a BackupSchedule), ClusterError> {
    let unknown = || format!("backup schedule {name:?} does not exist");
    let found = view.backup_schedules.get_key_value(name).filter(|(_, it)| !it.settings.is_local());
    found.ok_or_else(|| ApiError::new(ErrorKind::NotFound, unknown(), "see `xsan backup schedule list`").into())
}

fn invalid<T>(text: &str) -> Result<T, ClusterError> {
    Err(ClusterError::Invalid(text.to_owned()))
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
    selector: &Selector,
    requested: Option<bool>,
) -> Result<Option<AllowPlain>, ClusterError> {
    if new.key_file.is_some() || new.is_local() {
        return Ok(None);
    }
    let had_consent = old.is_some_and(|old| old.settings.place == new.place && plain::is_allowed(view, old));
    let (is_allowed, guest) = (requested.unwrap_or(had_consent), selector.found.as_ref().map(|(_, guest)| guest));
    let (mut volumes, with_tpm) = (new.volumes.clone(), guest.filter(|it| it.parts.has_tpm).map(|it| it.name.clone()));
    volumes.extend(guest.iter().flat_map(|guest| guest.parts.volumes(view)));
    volumes.extend(selector.label.iter().flat_map(|label| labeled(view, &label.0)));
    if !is_allowed && let Some(secrets) = plain::secrets(view, volumes, with_tpm.as_slice()) {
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
        let (name, view): (Name, _) = (name.parse()?, self.member.newest_view().await?);
        if view.backup_schedules.get(&name).is_some_and(|it| it.settings.is_local()) {
            return invalid("a snapshot schedule has that name");
        }
        request.place = request.place.as_deref().map(|place| crate::system::normalize(place, None)).transpose()?;
        let unchecked_nodes = self.apply(&view, &name, request, condition).await?;
        let view = self.member.view();
        let schedule = status::info(&view, &name, find(&view, name.as_str())?.1, self.member.time().millis);
        Ok(BackupScheduleSet { schedule, unchecked_nodes })
    }

    /// Creates, changes or removes the snapshot schedule that has the selection of a request.
    ///
    /// # Errors
    /// The request is invalid, or `condition` does not hold.
    pub async fn set_snapshots(
        &self,
        request: SetSnapshotSchedule,
        condition: Transaction,
    ) -> Result<(), ClusterError> {
        let SetSnapshotSchedule { volumes, volume_label, guest, all_guests, excluded_guests, freeze, rule: change } =
            request;
        if [volumes.is_some(), volume_label.is_some(), guest.is_some(), all_guests].iter().filter(|it| **it).count()
            != 1
        {
            return invalid("a snapshot schedule has either volumes, a label, a guest or all guests");
        }
        let id = match &guest {
            Some(name) => Some(self.guest_named(name).await?.0),
            None => None,
        };
        let view = self.member.newest_view().await?;
        // A deleted volume stays listed under its last name.
        let names = |it: &BTreeSet<VolumeId>| {
            BTreeSet::from_iter(it.iter().filter_map(|id| Some(view.volumes.get(id)?.name.as_str())))
        };
        let is_meant = |it: &BackupSchedule| match AllGuests::of(&view, it.id) {
            Some(_) => all_guests,
            None => {
                !all_guests
                    && ScheduledLabel::of(&view, it.id).map(|label| label.0) == volume_label
                    && subjects::of(&view, it).first().and_then(subjects::Subject::id) == id
                    && names(&it.settings.volumes) == volumes.iter().flatten().map(String::as_str).collect()
            }
        };
        let old = view.backup_schedules.iter().find(|(_, it)| it.settings.is_local() && is_meant(it));
        let new = match (change.applied_to(old.map(|(_, it)| rule(&view, it))), old) {
            (Some(new), Some((name, _))) if new == Rule::default() => {
                return self.member.propose(BackupCommand::Remove { name: name.clone() }.into()).await.map(drop);
            }
            (Some(new), _) if new != Rule::default() => new,
            _ => return invalid("no snapshot schedule has this selection, and a new one needs an interval (--every)"),
        };
        settings::check_snapshot_rule(&new)?;
        let name = match old {
            Some((name, _)) => name.clone(),
            None => format!("snapshots-{:08x}", self.member.env.random() >> 32).parse()?,
        };
        let [keep, daily, weekly, monthly, yearly] = new.counts().map(Some);
        let request = SetBackupSchedule {
            place: old.is_none().then(String::new),
            every_seconds: Some(new.every_seconds),
            time_zone: change.time_zone,
            all_guests: all_guests.then_some(true),
            verify_every_seconds: Some(0),
            ..SetBackupSchedule::default()
        };
        let request = SetBackupSchedule { keep, daily, weekly, monthly, yearly, ..request };
        let request = SetBackupSchedule { volumes, volume_label, guest, excluded_guests, freeze, ..request };
        self.apply(&view, &name, request, condition).await.map(drop)
    }

    /// Applies a request to a schedule of either kind. Returns the nodes that could not check its repository.
    async fn apply(
        &self,
        view: &MetaState,
        name: &Name,
        mut request: SetBackupSchedule,
        condition: Transaction,
    ) -> Result<Vec<String>, ClusterError> {
        let old = view.backup_schedules.get(name);
        let id = old.map_or_else(|| u32::try_from(self.member.env.random() >> 32).unwrap_or(0), |old| old.id);
        // Otherwise an unmounted share would be replaced by an empty repository.
        let may_create = request.place.is_some();
        let selector = Box::pin(self.merge_selector(view, old, &mut request)).await?;
        let now_millis = self.member.time().millis;
        let (mut verify_every, verify_depth) = (request.verify_every_seconds, request.verify_depth);
        if verification::merge(None, verify_every, verify_depth, now_millis)?.is_none() && old.is_none() {
            verify_every.get_or_insert(verification::DEFAULT_EVERY_SECONDS);
        }
        let zone =
            request.time_zone.as_deref().map(Zone::parse).transpose()?.unwrap_or_else(|| Zone::of_backups(view, id));
        let (allow_plain, mut periods) = (request.allow_plain, view.periods(ScheduleId::Backups(id)));
        let has_selector = selector.all_guests.is_some() || selector.label.is_some() || selector.guest.is_some();
        let mut settings = settings::merge(
            view,
            old.map(|old| &old.settings),
            request,
            (&mut periods, has_selector),
            zone.local(now_millis),
        )?;
        // Release 0.3.0 backs up only the listed volumes of a guest.
        if view.version() < GUESTS_SINCE && !settings.is_local() {
            settings.volumes.extend(selector.found.iter().flat_map(|(_, guest)| guest.parts.volumes(view)));
        }
        let (allow_plain, mut unchecked) =
            (merge_allow_plain(view, old, &settings, &selector, allow_plain)?, Vec::new());
        if !settings.is_local() {
            let checked = self.check(view, Destination::of(&settings), Some(&settings.nodes), may_create).await?;
            (settings.repository, unchecked) = checked;
        }
        let is_moved = old.is_some_and(|old| old.settings.repository != settings.repository);
        if is_moved && !may_create {
            let message = format!("{} contains a different repository than this schedule has used", settings.place);
            return Err(unavailable(&message, "check the mount; to use this repository, specify it with --to"));
        }
        // Running attempts change these records, and the check may have taken long.
        let (current, mut records) = (&*self.member.newest_view().await?, Transaction::default());
        records.set_time_zone(current, ScheduleId::Backups(id), zone.name());
        records.set_periods(current, ScheduleId::Backups(id), periods);
        let verification = verification::merge(Verification::of(current, id), verify_every, verify_depth, now_millis)?;
        let verification = verification.map(|it| if is_moved { verification::restarted(&it, now_millis) } else { it });
        Verification::set(current, &mut records, id, verification.as_ref());
        AllowPlain::set(current, &mut records, id, allow_plain);
        let Selector { all_guests, label, guest, found } = selector;
        if is_moved {
            // The new repository has no backup of any subject.
            let is_kept = |run: &GuestRun| all_guests.as_ref().is_some_and(|all| !all.excluded.contains(&run.name));
            for run in GuestRun::all(current, id).into_iter().filter(is_kept) {
                GuestRun { success: None, ..run }.put(current, &mut records, id);
            }
            Point::backups(current, id).iter().for_each(|(key, _)| key.set(current, &mut records, None));
        }
        let retry = AllGuests::of(current, id).and_then(|all| all.retry);
        AllGuests::set(current, &mut records, id, all_guests.map(|all| AllGuests { retry, ..all }).as_ref());
        ScheduledLabel::set(current, &mut records, id, label.as_ref());
        ScheduledGuest::set(current, &mut records, id, guest.as_ref());
        if found.is_some() || guest.is_none() {
            PlanId::Schedule(id).bind(current, &mut records, found.as_ref().map(|(id, it)| (it.name.as_str(), *id)));
        }
        // A command that changes nothing must not cancel a running attempt.
        if !records.is_empty() || old.is_none_or(|old| old.settings != settings || old.running.is_none()) {
            let least = if settings.is_local() { GUESTS_SINCE } else { 0 };
            let schedule = NewSchedule::Backups { name: name.clone(), id, settings, now_millis };
            let command =
                raft_meta::Command::from(raft_meta::Batch::from_iter([condition.into(), schedule.with(records)]));
            // The version is raised first, because a refused command stays in the log without raising it.
            for command in view.raise_command(command.version().max(least)).into_iter().chain([command]) {
                self.member.propose(command).await?;
            }
        }
        if is_moved {
            self.request_run(name.as_str()).await?;
        }
        Ok(unchecked)
    }

    /// The selector of a schedule after a request. The request then lists the volumes that remain.
    async fn merge_selector(
        &self,
        view: &MetaState,
        old: Option<&BackupSchedule>,
        request: &mut SetBackupSchedule,
    ) -> Result<Selector, ClusterError> {
        let (id, mut new) = (old.map(|old| old.id), Selector::default());
        let (all, guest) = (id.and_then(|id| AllGuests::of(view, id)), id.map(|id| ScheduledGuest::of(view, id)));
        let guest = guest.transpose()?.flatten();
        let has_own = request.volumes.is_some() || request.guest.as_ref().is_some_and(|guest| !guest.is_empty());
        let named = [has_own, request.volume_label.is_some(), request.all_guests == Some(true)];
        let is_kept = match named.iter().filter(|it| **it).count() {
            2.. => return invalid("a schedule has either volumes and a guest, a label, or all guests"),
            count => count == 0,
        };
        request.volume_label.as_deref().map_or(Ok(()), xsan_cluster::labels::check_selector)?;
        new.label = request
            .volume_label
            .clone()
            .map(ScheduledLabel)
            .or(id.and_then(|id| ScheduledLabel::of(view, id)).filter(|_| is_kept));
        if request.all_guests.unwrap_or(all.is_some() && is_kept) {
            if all.is_none() {
                self.refresh_guests().await?;
            }
            let mut all = all.unwrap_or_default();
            all.freeze = request.freeze.take().unwrap_or(all.freeze);
            all.excluded = request.excluded_guests.take().map_or(all.excluded, BTreeSet::from_iter);
            (new.all_guests, request.volumes) = (Some(all), Some(Vec::new()));
        } else if new.label.is_some() {
            request.volumes = Some(Vec::new());
        } else {
            let freeze = request.freeze.or(guest.as_ref().map(|known| known.freeze)).unwrap_or_default();
            let domain = match request.guest.as_deref() {
                None => guest.map(|known| known.domain),
                // The volumes of the guest stay.
                Some("") => {
                    let name = |id: VolumeId| Some(view.volume(id).filter(|_| !view.is_trashed(id))?.name.to_string());
                    let former = old.filter(|_| guest.is_some()).and_then(|old| subjects::of(view, old).pop());
                    request.volumes = request
                        .volumes
                        .take()
                        .or(former.map(|it| it.volumes(view).into_iter().filter_map(name).collect()));
                    None
                }
                Some(name) => Some(new.found.insert(self.guest_with_volumes(name).await?).1.name.clone()),
            };
            new.guest = domain.map(|domain| ScheduledGuest { domain, freeze });
        }
        let mut texts =
            new.all_guests.iter().flat_map(|all| &all.excluded).chain(new.label.iter().map(|label| &label.0));
        if texts.any(|text| text.is_empty() || text.len() > 255 || text.contains(char::is_control)) {
            return invalid("a label and the name of an excluded guest need 1 to 255 printable characters");
        }
        if request.excluded_guests.is_some() {
            return invalid("--exclude applies only to a schedule that has all guests (--all-guests)");
        }
        if request.freeze.is_some() && new.guest.is_none() {
            return invalid("--freeze applies only to a schedule that has guests (--guest or --all-guests)");
        }
        Ok(new)
    }

    /// As [`Scheduler::guest_named`], for a new plan.
    ///
    /// # Errors
    /// Also if the guest is not defined, or has no volume.
    pub async fn guest_with_volumes(&self, name: &str) -> Result<(GuestId, GuestRecord), ApiError> {
        let (id, guest) = self.guest_named(name).await?;
        let (kind, fault) = match guest.is_defined() {
            false => (ErrorKind::NotFound, "no host defines it".to_owned()),
            true if guest.parts.disks.is_empty() => (ErrorKind::Invalid, guest.parts.omissions.join(", ")),
            true => return Ok((id, guest)),
        };
        Err(ApiError::new(kind, format!("guest {name} cannot be protected: {fault}"), "see `xsan virt list`"))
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
