//! Creates the snapshots of a subject at one instant, for backups and snapshots alike (docs/design/guests.md#recovery-points).

use crate::guests::Detail;
use crate::scheduler::Scheduler;
use crate::snapshots::Group;
use crate::watcher::{Found, OMISSIONS_MAX};
use raft_meta::MetaState;
use std::collections::BTreeSet;
use xsan_api::{ApiError, FreezeMode, PointConsistency};
use xsan_backup::Consistency;
use xsan_backup_client::Guest;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId};
use xsan_cluster::points::Point;
use xsan_control::backups::skip_reason;
use xsan_control::backups::subjects::Subject;
use xsan_types::{ErrorKind, VolumeId};

/// What a subject has now.
#[derive(Default)]
pub struct Selected {
    /// The record of its guest.
    pub(crate) record: Option<(GuestId, GuestRecord)>,
    /// That guest, unless it could not be read.
    pub found: Option<Found>,
    /// Why not.
    pub(crate) fault: Option<ApiError>,
    pub(crate) freeze: FreezeMode,
    pub(crate) disks: Vec<(String, VolumeId)>,
    /// The volumes that can get a snapshot.
    pub volumes: BTreeSet<VolumeId>,
    /// Describes the guest's other volumes.
    pub(crate) unusable: Vec<String>,
}

/// Snapshots that exist.
pub(crate) struct Cut {
    /// The guest as it was at their instant, if that is certain.
    pub guest: Option<Guest>,
    pub consistency: Consistency,
    /// What is wrong with them.
    pub fault: Option<ApiError>,
}

/// The error for a guest whose volumes are in use, although no host that has responded runs it.
fn runs_elsewhere(domain: &str) -> ApiError {
    let text = format!("guest {domain} was neither frozen nor stored: its volumes are in use, but no node runs it");
    let advice = "check the hypervisor on the guest's host; `xsan volume stat VOLUME` shows the clients of a volume";
    ApiError::new(ErrorKind::Unavailable, text, advice)
}

impl Selected {
    /// The description of a point with the snapshots of `group`, which need not exist yet.
    pub(crate) fn point(&self, view: &MetaState, group: &Group, cut: Option<&Cut>) -> Point {
        let pin = |volume| view.snapshot_named(volume, &group.name);
        let created = group.volumes.iter().find_map(|volume| Some(pin(*volume)?.1.snapshot.as_ref()?.created_millis));
        let guest = cut.and_then(|cut| cut.guest.as_ref());
        let faults = match guest {
            Some(guest) => {
                let unread = guest.unread.iter().map(|text| format!("XSAN could not read {text}"));
                unread.chain(guest.naming_fault().map(|fault| fault.message)).collect()
            }
            None => Vec::from_iter(cut.and_then(|cut| Some(cut.fault.as_ref()?.message.clone()))),
        };
        let with_files = guest.filter(|guest| guest.unread.is_empty());
        Point {
            name: group.name.clone(),
            created_millis: created.unwrap_or(0),
            consistency: match cut.map_or_default(|cut| cut.consistency) {
                Consistency::Crash => PointConsistency::Crash,
                Consistency::Frozen => PointConsistency::Frozen,
                Consistency::ShutOff => PointConsistency::ShutOff,
            },
            volumes: group.volumes.iter().map(|it| (*it, pin(*it).map_or(0, |(pin, _)| pin.segment.number))).collect(),
            disks: self.disks.iter().filter(|(_, volume)| group.volumes.contains(volume)).cloned().collect(),
            suspect: group.volumes.iter().copied().filter(|it| view.suspicion(*it).is_some()).collect(),
            has_definition: guest.is_some(),
            has_firmware: with_files.is_some_and(Guest::has_firmware),
            has_tpm: with_files.is_some_and(|guest| guest.has_tpm),
            omissions: self.unusable.iter().chain(&faults).take(OMISSIONS_MAX).map(|text| message(text)).collect(),
            ..Point::default()
        }
    }
}

impl Scheduler {
    /// Reads the guest of a subject. If that fails, its record supplies its volumes. `plan` names the guest, if it has only one.
    ///
    /// # Errors
    /// There is no quorum.
    pub async fn select(&self, subject: &Subject, plan: Option<(PlanId, &str)>) -> Result<Selected, ApiError> {
        let resolve = |view: &MetaState| match plan {
            Some((plan, name)) => plan.guest(view, name, &subject.listed),
            None => subject.id().and_then(|id| Some((id, GuestRecord::of(view, id)?))),
        };
        let mut selected = Selected { freeze: subject.freeze, ..Selected::default() };
        if plan.is_some() || subject.guest.is_some() {
            let found = Box::pin(self.observe(&subject.name, resolve)).await;
            match found.and_then(|found| found.guest.check_unlocked().map(|()| found)) {
                Ok(found) => selected.found = Some(found),
                Err(error) => selected.fault = Some(error),
            }
        }
        let view = self.member.newest_view().await?;
        selected.record = resolve(&view);
        let recorded = selected.record.iter().flat_map(|(_, record)| &record.parts.disks);
        selected.disks = match &selected.found {
            Some(found) => found.guest.volumes.iter().map(|disk| (disk.target.clone(), disk.id)).collect(),
            None => recorded.filter_map(|(target, name)| Some((target.clone(), view.volume_named(name)?.id))).collect(),
        };
        let unusable =
            |(target, id): &(String, _)| Some(format!("the volume of disk {target} is {}", skip_reason(&view, *id)?));
        selected.unusable = selected.disks.iter().filter_map(unusable).collect();
        let all = selected.disks.iter().map(|(_, id)| id).chain(&subject.listed);
        selected.volumes = all.copied().filter(|id| skip_reason(&view, *id).is_none()).collect();
        Ok(selected)
    }

    /// Has the guest's host create the snapshots. Unless the freeze is required, no fault of the guest prevents them.
    pub(crate) async fn cut(&self, selected: &Selected, group: &Group) -> Result<Cut, ApiError> {
        let is_required = selected.freeze == FreezeMode::Required;
        let without_guest = |fault| Cut { guest: None, consistency: Consistency::Crash, fault };
        let Some(found) = &selected.found else {
            selected.fault.clone().filter(|_| is_required).map_or(Ok(()), Err)?;
            group.create(&self.serving).await?;
            return Ok(without_guest(selected.fault.clone()));
        };
        let scheduled = ScheduledGuest { domain: found.guest.name.clone(), freeze: selected.freeze };
        let (consistency, not_frozen) = match self.snapshot_on(found.node, scheduled, group.clone()).await {
            Ok(consistency) => (consistency, None),
            Err(error) if is_required => return Err(error),
            // A guest whose agent hangs must not stop the snapshots of its volumes.
            Err(error) => {
                if group.volume_names(&*self.member.newest_view().await?).is_err()
                    && let Err(failed) = group.create(&self.serving).await
                {
                    // A host that has only lost its connection may have created them meanwhile.
                    group.volume_names(&*self.member.newest_view().await?).map_err(|_| failed)?;
                }
                (Consistency::Crash, Some(error))
            }
        };
        match self.confirm(found, consistency, is_required).await {
            Ok((guest, consistency)) => {
                let fault = not_frozen.or_else(|| guest.naming_fault()).or_else(|| guest.file_fault());
                Ok(Cut { guest: Some(guest), consistency, fault })
            }
            Err(error) if is_required => Err(error),
            Err(error) => Ok(without_guest(not_frozen.or(Some(error)))),
        }
    }

    /// Reads a guest again after its snapshots. Returns it with the files of that time, and what is certain of its consistency.
    ///
    /// # Errors
    /// It has changed since it was found, cannot be read, or runs on another host, whose definition may differ.
    pub async fn confirm(
        &self,
        found: &Found,
        mut consistency: Consistency,
        is_strict: bool,
    ) -> Result<(Guest, Consistency), ApiError> {
        let name = &found.guest.name;
        if consistency == Consistency::ShutOff || !found.guest.is_active && consistency == Consistency::Crash {
            let (in_use, view) = (self.in_use(found).await?, self.member.view());
            // A shared volume, a backing volume or a medium may be in use by another guest.
            let is_of_other =
                |it: &VolumeId| view.is_shared(*it) || GuestRecord::other_user(&view, found.id, *it).is_some();
            if in_use.iter().any(|volume| is_strict && view.is_shared(*volume) || !is_of_other(volume)) {
                return Err(runs_elsewhere(name));
            }
            consistency = if in_use.is_empty() { consistency } else { Consistency::Crash };
        }
        let guest = self.read_guest(found.node, name, Detail::WithFiles).await?;
        guest.check_unchanged(&found.guest)?;
        let changed = || {
            ApiError::new(ErrorKind::Unavailable, format!("guest {name} was edited during its snapshots"), "try again")
        };
        // A rollback may have changed only the files. A guest that keeps running changes them at any time.
        let has_same_files = guest.files == found.guest.files || guest.is_active && found.guest.is_active;
        (guest.definition == found.guest.definition && has_same_files).ok_or_else(changed)?;
        Ok((guest, consistency))
    }
}
