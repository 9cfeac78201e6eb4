//! The volumes that a group has now (docs/design/replication.md#members).

use crate::limits::{is_free, why_taken};
use crate::protocol::sanitized;
use crate::records::Description;
use crate::records::{
    DEFINITION_BYTES_MAX, Group, Guest, Key, Member, Named, Point, Selection, Unfound, VOLUMES_MAX, volume_name,
};
use crate::site::Site;
use crate::{Result, definitions, invalid};
use futures::future::try_join_all;
use raft_meta::format::GUESTS_SINCE;
use raft_meta::{Batch, MetaState, Transaction};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{GuestRecord, PlanId, labeled, successor};
use xsan_cluster::points::{is_state_volume, state_volume};
use xsan_env::Env;
use xsan_scheduler::Found;
use xsan_types::VolumeId;

/// After the cleaner has moved the data of a large volume, a comparison can take longer than any request may. A new point does not.
const COMPARE_FOR: Duration = Duration::from_secs(25);

/// The members of a group.
#[derive(Clone, Debug, Default)]
pub struct Selected {
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// Their guest.
    found: Option<Found>,
    /// Why they are only the volumes that the group had before.
    unfound: Option<Unfound>,
    /// What a point of them would have of the guest.
    pub(crate) description: Description,
    /// A request has named them.
    is_explicit: bool,
    /// The disks of the guest that are no volumes of this cluster.
    pub skipped: Vec<String>,
}

/// Evaluates the selection of a primary. The state of its guest is then in its state volume.
pub(crate) async fn select(site: &Site, name: &str, group: &Group) -> Result<Selected> {
    let view = site.member().view();
    let mut known = Selected::members(&view, group);
    match &group.settings.selection {
        Selection::Volumes => {
            let returned = |(volume, last_name): &(VolumeId, String)| {
                volume_name(&view, *volume).map(|_| *volume).or_else(|| successor(&view, *volume, last_name))
            };
            known.volumes.extend(group.marks.lost.values().filter_map(returned).filter(|it| is_free(&view, name, *it)));
            Ok(known)
        }
        Selection::Label(label) => Ok(Selected::labeled(&view, name, label)),
        Selection::Guest(guest) => {
            let resolve = |view: &MetaState| group.guest(view);
            let why = match Box::pin(site.scheduler.observe(guest, resolve)).await {
                // Its definition and its files here are from before the other site took over.
                Ok(_) if group.awaits_guest(&site.member().view()) => {
                    format!("guest {guest} was not seen to run here since the failover")
                }
                Ok(found) => {
                    return Selected::of_guest(&site.member().view(), name, found)?.with_state(site, group).await;
                }
                Err(error) => error.message,
            };
            known.description.omissions.push(sanitized(&why));
            Ok(Selected { unfound: Some(Unfound(sanitized(&why))), ..known })
        }
    }
}

impl Selected {
    fn of(volumes: impl IntoIterator<Item = VolumeId>) -> Self {
        Self { volumes: volumes.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn explicit(self) -> Self {
        Self { is_explicit: true, ..self }
    }

    /// Makes the last point of a demotion tell the other site what it lacks.
    pub(super) fn for_demotion(self) -> Self {
        Self { unfound: self.description.omissions.first().cloned().map(Unfound), ..self }
    }

    /// The members of a demoted site, which no longer reads its guest.
    pub(crate) fn of_demoted(view: &MetaState, name: &str, group: &Group) -> Result<Self> {
        let unfound = Unfound::get(view, name)?;
        let description =
            Description { omissions: unfound.iter().map(|it| it.0.clone()).collect(), ..Description::default() };
        Ok(Self { unfound, description, ..Self::members(view, group) })
    }

    fn members(view: &MetaState, group: &Group) -> Self {
        Self::of(group.selected().map(|(_, volume)| volume).filter(|volume| volume_name(view, *volume).is_some()))
    }

    pub(super) fn named<'a>(view: &MetaState, names: impl Iterator<Item = &'a String>) -> Result<Self> {
        let id = |name: &String| view.volume_named(name).map(|it| it.id).filter(|it| !is_state_volume(view, *it));
        let find = |name: &String| id(name).ok_or_else(|| ClusterError::NoVolume(name.clone()));
        names.map(find).collect::<Result<Vec<_>>>().map(Self::of)
    }

    pub(super) fn labeled(view: &MetaState, group: &str, label: &str) -> Self {
        Self::of(labeled(view, label).filter(|volume| is_free(view, group, *volume)))
    }

    pub(super) async fn of_named_guest(site: &Site, group: &str, name: &str) -> Result<Self> {
        let (id, _) = site.scheduler.guest_with_volumes(name).await?;
        let found = Box::pin(site.scheduler.observe(name, |view| Some((id, GuestRecord::of(view, id)?)))).await?;
        let view = site.member().view();
        let mut selected = Self::of_guest(&view, group, found)?;
        // It stays a member until the next round decides.
        selected.volumes.extend(Group::get(&view, group)?.and_then(|group| Some(state_volume(&view, group.id)?.id)));
        Ok(selected)
    }

    /// A volume that several guests use stays in the first group that has it.
    fn of_guest(view: &MetaState, group: &str, found: Found) -> Result<Self> {
        let guest = &found.guest;
        if guest.definition.len() > DEFINITION_BYTES_MAX {
            let text = format!("the definition of guest {} exceeds {DEFINITION_BYTES_MAX} bytes", guest.name);
            return invalid(text, "replicate its volumes instead");
        }
        let (free, taken): (Vec<_>, Vec<_>) = guest.volumes.iter().partition(|disk| is_free(view, group, disk.id));
        let omissions = taken.iter().map(|disk| why_taken(view, disk.id, &disk.name)).collect();
        let description = Description { guest: Some(found.id), omissions, ..Description::default() };
        let (volumes, skipped) = (free.iter().map(|disk| disk.id).collect(), guest.skipped.clone());
        Ok(Self { volumes, description, skipped, found: Some(found), ..Self::default() })
    }

    /// Adds the state volume if the guest has files. Without them, the group continues with what that volume has.
    async fn with_state(mut self, site: &Site, group: &Group) -> Result<Self> {
        let (view, Some(Found { guest, .. })) = (site.member().view(), &self.found) else { return Ok(self) };
        let has_files = guest.has_firmware() || guest.has_tpm && !guest.is_proxmox || !guest.files.is_empty();
        if !has_files || self.volumes.is_empty() {
            return Ok(self);
        }
        let previous = group.points.last().map(|point| point.name(&view));
        let is_member = |volume: &VolumeId| group.selected().any(|(_, member)| member == *volume);
        let known = state_volume(&view, group.id).map(|volume| volume.id).filter(is_member);
        let kept = match guest.file_fault() {
            _ if known.is_none() && group.marks.report.is_none() => {
                Err("both sites need release 0.4.0 for the guest's files".to_owned())
            }
            _ if self.volumes.len() >= VOLUMES_MAX => {
                Err("the group has too many volumes for the guest's files".to_owned())
            }
            Some(fault) => Err(fault.message),
            None => {
                site.scheduler.keep_state(group.id, guest, previous.as_deref()).await.map_err(|error| error.message)
            }
        };
        match kept {
            Ok(volume) => {
                (self.description.has_firmware, self.description.has_tpm) = (guest.has_firmware(), guest.has_tpm);
                self.volumes.insert(volume);
            }
            Err(why) => {
                self.description.omissions.push(sanitized(&why));
                self.volumes.extend(known);
            }
        }
        Ok(self)
    }

    /// Checks, after the volumes were pinned, that the guest is still the same.
    pub(crate) async fn confirm(&mut self, site: &Site) {
        let Some(found) = &self.found else { return };
        if let Err(error) = site.scheduler.confirm(found, Default::default(), false).await {
            self.description = Description { omissions: vec![sanitized(&error.message)], ..Description::default() };
        }
    }

    /// The definition of the guest, and those of its disks that are members.
    fn guest(&self) -> Option<(&str, Vec<(String, VolumeId)>)> {
        let guest = &self.found.as_ref()?.guest;
        let disks = guest.volumes.iter().filter(|disk| self.volumes.contains(&disk.id));
        Some((&guest.definition, disks.map(|disk| (disk.target.clone(), disk.id)).collect()))
    }

    /// Whether a point has the definition that the next one would get.
    pub(crate) fn has_definition_of(&self, view: &MetaState, name: &str, point: &Point) -> Result<bool> {
        let stored = definitions::of_point(view, name, point.id)?;
        let Some(present) = self.guest() else { return Ok(stored == Guest::get(view, name)?) };
        let disk = |(target, key): &(String, Key)| Some((target.clone(), point.pins.get(key)?.volume));
        Ok(stored.is_some_and(|it| present == (&it.definition, it.disks.iter().filter_map(disk).collect())))
    }

    /// Whether they are known to have the content of a point.
    pub(crate) async fn equal(&self, site: &Site, view: &MetaState, point: &Point) -> bool {
        if !point.is_intact(view) || self.volumes != point.pins.values().map(|pin| pin.volume).collect() {
            return false;
        }
        let snapshot = point.name(view);
        let names = self.volumes.iter().filter_map(|volume| volume_name(view, *volume));
        let answers = try_join_all(names.map(|name| site.serving.is_unchanged(name, &snapshot)).collect::<Vec<_>>());
        let answers = site.member().env.timeout(COMPARE_FOR, answers).await.and_then(Result::ok);
        answers.is_some_and(|answers| answers.into_iter().all(|is_unchanged| is_unchanged))
    }

    /// Makes them the members of the group `name`.
    pub(crate) fn apply(
        &self,
        env: &Env,
        view: &MetaState,
        name: &str,
        group: &mut Group,
        batch: &mut Batch,
    ) -> Result<()> {
        if self.volumes.len() > VOLUMES_MAX {
            let text = format!("a group can have {VOLUMES_MAX} volumes, but {name} has {}", self.volumes.len());
            return invalid(text, "split it");
        }
        group.note_lost(view);
        group.members.values_mut().for_each(|member| member.is_selected = self.volumes.contains(&member.volume));
        for &volume in &self.volumes {
            let volume_name = volume_name(view, volume).ok_or_else(crate::overtaken)?;
            if let Some(other) = view.replicated(volume).filter(|other| other.group != name) {
                let text = format!("volume {volume_name} is in replication group {}", other.group);
                return invalid(text, "a volume can be in only one");
            }
            if view.incomplete(volume).is_some() {
                let advice = "wait until its import, restore or rollback has finished";
                return invalid(format!("volume {volume_name} is incomplete"), advice);
            }
            // A volume that returns or succeeds another keeps that key, so the replica has a base or something to compare.
            let is_former =
                |_: &Key, (other, last_name): &mut (VolumeId, String)| *other == volume || last_name == volume_name;
            let lost = group.marks.lost.extract_if(.., is_former).map(|(key, _)| key).last();
            while group.members.values().all(|member| member.volume != volume) {
                let pins = group.points.iter().flat_map(|point| &point.pins);
                let mut former = pins.filter(|(_, pin)| pin.volume == volume).map(|(key, _)| *key).chain(lost);
                let key = former.find(|key| !group.members.contains_key(key)).unwrap_or_else(|| env.random() as Key);
                group.members.entry(key).or_insert(Member { volume, is_selected: true, is_torn: false });
            }
        }
        if self.is_explicit {
            group.marks.lost.clear();
        }
        let mut records = Transaction::default();
        if let Some(((definition, disks), found)) = self.guest().zip(self.found.as_ref()) {
            let key_of = |volume| group.selected().find(|(_, other)| *other == volume).map(|(key, _)| key);
            let disks = disks.into_iter().filter_map(|(target, volume)| Some((target, key_of(volume)?))).collect();
            let guest = Guest { definition: definition.to_owned(), disks };
            definitions::replace(view, &mut records, (name, group), Some(&guest), None)?;
            (group.settings.selection, group.marks.former_starts) = (Selection::Guest(found.guest.name.clone()), None);
            PlanId::Group(group.id).bind(view, &mut records, Some((&found.guest.name, found.id)));
        }
        match &self.unfound {
            _ if view.version() < GUESTS_SINCE || Unfound::get(view, name)? == self.unfound => {}
            Some(unfound) => unfound.put(view, &mut records, name),
            None => Unfound::delete(view, &mut records, name),
        }
        batch.push(records);
        Ok(())
    }
}
