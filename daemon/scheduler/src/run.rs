//! One run of a schedule (docs/design/guests.md#plans). It serves one subject after the other, and records each result in that
//! subject's series, so a later attempt continues where it has ended.

use crate::attempt::{self, Attempt, Outcome};
use crate::cut::Selected;
use crate::points::Author;
use crate::scheduler::describe;
use crate::watcher::OMISSIONS_MAX;
use raft_meta::{BackupAttempt, MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, GuestRun, message};
use xsan_cluster::guests::{GuestId, PlanId};
use xsan_cluster::points::Point;
use xsan_control::backups::guests as rules;
use xsan_control::backups::subjects::{self, Subject};
use xsan_types::{ErrorKind, VolumeId};

/// The hosts are asked again after the others were served, because a guest that migrates can be missing from both of their lists.
const SURVEYS: usize = 2;

struct Run<'a> {
    attempt: &'a Attempt<'a>,
    running: BackupAttempt,
    has_all_guests: bool,
    /// The series that this attempt has seen.
    seen: BTreeSet<String>,
    /// The volumes whose snapshot for a backup belongs to one of them.
    taken: BTreeSet<VolumeId>,
    sent_bytes: u64,
    /// Whether any subject has its current point.
    has_point: bool,
}

/// Returns the bytes sent, and the errors of subjects and hosts.
pub(crate) async fn run(attempt: &Attempt<'_>) -> Result<Outcome, ApiError> {
    let running = attempt.schedule.running.ok_or(ClusterError::from(MetaError::Outdated))?;
    let has_all_guests = AllGuests::of(&attempt.member.view(), attempt.schedule.id).is_some();
    let (seen, taken) = (BTreeSet::new(), BTreeSet::new());
    let mut run = Run { attempt, running, has_all_guests, seen, taken, sent_bytes: 0, has_point: false };
    let error = if has_all_guests { Box::pin(run.serve_all_guests()).await? } else { run.serve_subjects().await? };
    Ok((run.sent_bytes, error))
}

impl Run<'_> {
    async fn serve_all_guests(&mut self) -> Result<Option<String>, ApiError> {
        let (id, mut unread) = (self.attempt.schedule.id, Vec::new());
        for _ in 0..SURVEYS {
            unread = self.attempt.scheduler.refresh_guests().await?;
            self.serve_subjects().await?;
        }
        let view = self.attempt.member.newest_view().await?;
        let (guests, excluded) = (GuestRun::all(&view, id), AllGuests::of(&view, id).unwrap_or_default().excluded);
        unread
            .retain(|(name, _)| name.as_ref().is_none_or(|name| !self.seen.contains(name) && !excluded.contains(name)));
        // What cannot be read may be a new guest. It is looked for at the slowest rate of retries.
        let retry = rules::retry(&guests).or((!unread.is_empty()).then_some(u32::MAX));
        let recorded = self.attempt.change(|view, records| {
            AllGuests::set(view, records, id, AllGuests::of(view, id).map(|all| AllGuests { retry, ..all }).as_ref());
        });
        recorded.await?;
        let unread =
            unread.into_iter().map(|(name, cause)| name.map_or(cause.clone(), |name| format!("guest {name}: {cause}")));
        match rules::error(&guests).into_iter().chain(unread).reduce(|all, next| format!("{all}; {next}")) {
            Some(error) if !self.has_point => Err(ApiError::new(ErrorKind::Invalid, error, "")),
            error => Ok(error),
        }
    }

    /// Serves those that it has not seen yet. If the schedule has only one, its error is that of the run.
    async fn serve_subjects(&mut self) -> Result<Option<String>, ApiError> {
        let Attempt { member, schedule, name, scheduler, .. } = self.attempt;
        let view = member.newest_view().await?;
        let mut known: BTreeMap<_, _> =
            GuestRun::all(&view, schedule.id).into_iter().map(|it| (it.name.clone(), it)).collect();
        let mut subjects = subjects::of(&view, schedule);
        drop(view);
        subjects.retain(|subject| self.seen.insert(subject.name.clone()));
        let with_series = |subject: Subject| {
            let mut series =
                known.remove(&subject.name).unwrap_or_else(|| GuestRun::new(&subject.name, self.running.node));
            if !self.has_all_guests {
                series.success = schedule.success.map(|it| it.attempt);
            }
            (subject, series)
        };
        let (mut subjects, mut last_error) = (Vec::from_iter(subjects.into_iter().map(with_series)), None);
        // A guest that keeps failing must not keep a volume that it shares from the others.
        subjects.sort_by_key(|(_, it)| (!it.is_deferred, it.failures, it.success.map(|attempt| attempt.number)));
        for (subject, mut series) in subjects {
            if self.has_all_guests && !rules::is_due(&member.view(), schedule, &series, self.running.started_millis) {
                self.has_point = true;
                continue;
            }
            series.is_deferred = false;
            let result = Box::pin(self.serve(&subject, &mut series)).await;
            match &result {
                Err(error) if !self.has_all_guests => return Err(error.clone()),
                Err(error) => {
                    tracing::warn!(schedule = %name, guest = series.name, error = error.message, "a guest gets no recovery point");
                    (series.failures, series.error) =
                        (series.failures.saturating_add(1), Some(message(&describe(error))));
                }
                Ok(()) => last_error.clone_from(&series.error),
            }
            self.record(&series).await?;
            // If the repository is gone, the other guests would be frozen in vain.
            if result.is_err() && !schedule.settings.is_local() {
                attempt::open(scheduler, name, schedule).await?;
            }
        }
        self.attempt.change(|view, records| self.forget_others(view, records)).await?;
        Ok(last_error)
    }

    /// Removes the series of former subjects. Their backups and points stay.
    fn forget_others(&self, view: &MetaState, records: &mut raft_meta::Transaction) {
        let (schedule, id) = (&self.attempt.schedule, self.attempt.schedule.id);
        let subjects = subjects::of(view, schedule);
        // A guest that was renamed during this run has its volumes only in its former series.
        let is_complete = subjects.iter().all(|subject| self.seen.contains(&subject.name));
        for series in GuestRun::all(view, id).into_iter().filter(|_| is_complete) {
            if subjects.iter().all(|subject| subject.name != series.name) {
                series.remove(view, records, id);
            }
        }
        for (key, _) in Point::backups(view, id) {
            if subjects.iter().all(|subject| subject.id() != key.subject()) {
                key.set(view, records, None);
            }
        }
    }

    /// Reads a subject, and binds the schedule to the guest that its name means.
    async fn select(&self, subject: &Subject) -> Result<Selected, ApiError> {
        let Attempt { member, schedule, scheduler, .. } = self.attempt;
        let named = ScheduledGuest::of(&member.view(), schedule.id).map_err(ClusterError::from)?;
        let plan = named.as_ref().map(|it| (PlanId::Schedule(schedule.id), it.domain.as_str()));
        let selected = scheduler.select(subject, plan).await?;
        if let Some(((plan, name), (id, _))) = plan.zip(selected.record.as_ref()) {
            self.attempt.change(|view, records| plan.bind(view, records, Some((name, *id)))).await?;
        }
        Ok(selected)
    }

    /// Creates the point of one subject, and notes in `series` what it has found.
    async fn serve(&mut self, subject: &Subject, series: &mut GuestRun) -> Result<(), ApiError> {
        let Attempt { member, schedule, scheduler, .. } = self.attempt;
        // Reading a guest is slow, and its record usually shows whether it must wait.
        series.is_deferred = !self.taken.is_disjoint(&subject.volumes(&member.view()));
        if series.is_deferred {
            return Ok(());
        }
        let selected = self.select(subject).await?;
        let record = selected.record.as_ref().map(|(_, record)| record);
        series.node = record.map_or(series.node, |record| record.node);
        let omissions = record.iter().flat_map(|record| &record.parts.omissions).chain(&selected.unusable);
        series.omissions = omissions.take(OMISSIONS_MAX).map(|text| message(text)).collect();
        if selected.volumes.is_empty() {
            // Volumes that were only renamed stay recorded, so they keep their snapshots as the next base.
            let renamed = selected.found.as_ref().and_then(|found| found.guest.naming_fault());
            let unread =
                selected.fault.filter(|_| !self.has_all_guests || record.is_some_and(|it| !it.parts.disks.is_empty()));
            let empty = (!self.has_all_guests).then(|| {
                let text = "the schedule has no volume, or all are deleted, incomplete or replicas";
                ApiError::new(ErrorKind::Invalid, text, "see `xsan volume list`")
            });
            renamed.or(unread).or(empty).map_or(Ok(()), Err)?;
            // Its volumes are replicas or incomplete for now, so excluding it would be wrong.
            series.omissions.retain(|_| selected.unusable.is_empty());
            (series.volumes, series.failures, series.error, series.has_tpm) = (selected.volumes, 0, None, false);
            return Ok(());
        }
        (series.volumes, series.has_tpm) = (selected.volumes.clone(), record.is_some_and(|it| it.parts.has_tpm));
        let (point, fault, stored) = if schedule.settings.is_local() {
            let owner = selected.record.as_ref().map_or(GuestId(schedule.id.into()), |(id, _)| *id);
            let (point, fault) = scheduler.create_point(owner, &selected, Author::Schedule(schedule.id)).await?;
            // The retention may have been extended while this host was cut off.
            let view = member.newest_view().await?;
            if self.attempt.is_current(&view) {
                scheduler.expire_points(&view, owner, schedule).await;
            }
            (point, fault, "the snapshots were created")
        } else {
            // A volume has one snapshot in each attempt, and this guest needs one of its own instant.
            series.is_deferred = !self.taken.is_disjoint(&series.volumes);
            if series.is_deferred {
                return Ok(());
            }
            self.taken.extend(&series.volumes);
            self.record(series).await?;
            let alone = Attempt { schedule: rules::alone(schedule, series), ..self.attempt.clone() };
            let (point, fault) = alone.back_up(&selected, &mut self.sent_bytes).await?;
            let is_partial = point.volumes.len() < selected.volumes.len();
            (point, fault, if is_partial { "the other volumes were backed up" } else { "the volumes were backed up" })
        };
        self.has_point = true;
        let fault = fault.map(|it| ApiError { message: format!("{stored}, but {}", it.message), ..it });
        // Among all guests, this one is retried by itself.
        if let Some(fault) = fault.clone().filter(|_| self.has_all_guests && !point.has_definition) {
            return Err(fault);
        }
        (series.success, series.failures) = (Some(self.running), 0);
        series.error = fault.map(|fault| message(&describe(&fault)));
        Ok(())
    }

    /// Records a series, unless the schedule itself says as much.
    async fn record(&self, series: &GuestRun) -> Result<(), ApiError> {
        let schedule = &self.attempt.schedule;
        let is_needed = self.has_all_guests || series.has_tpm || !series.volumes.is_subset(&schedule.settings.volumes);
        let recorded = self.attempt.change(|view, records| match is_needed {
            true => series.put(view, records, schedule.id),
            false => series.remove(view, records, schedule.id),
        });
        recorded.await
    }
}
