//! The volumes that a group has now (docs/design/replication.md#members).

use crate::protocol::sanitized;
use crate::records::{
    DEFINITION_BYTES_MAX, Group, Guest, Key, Member, Named, Point, Selection, Unfound, VOLUMES_MAX, volume_name,
};
use crate::site::Site;
use crate::{Result, definitions, invalid};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{Batch, MetaState, Transaction};
use std::collections::BTreeSet;
use xsan_api::Labels;
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId};
use xsan_env::Env;
use xsan_scheduler::Found;
use xsan_types::{ErrorKind, VolumeId};

/// The members of a group.
#[derive(Clone, Debug, Default)]
pub struct Selected {
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// The definition of their guest, and its disks.
    guest: Option<(String, Vec<(String, VolumeId)>)>,
    /// The disks of that guest that are no volumes of this cluster.
    pub skipped: Vec<String>,
    /// The present name of that guest, and its record.
    bound: Option<(String, GuestId)>,
    /// Why they are only the volumes that the group had before.
    unfound: Option<Unfound>,
}

/// Evaluates the selection of a primary.
pub(crate) async fn select(site: &Site, name: &str, group: &Group) -> Result<Selected> {
    let known = Selected::members(&site.member().view(), group);
    match &group.settings.selection {
        Selection::Volumes => Ok(known),
        Selection::Label(label) => Ok(Selected::labeled(&site.member().view(), name, label)),
        Selection::Guest(guest) => {
            match Selected::of_guest(site, guest, |view| PlanId::Group(group.id).guest(view, guest)).await {
                // It was renamed, it is not defined at this site yet, or its host is down.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    Ok(Selected { unfound: Some(Unfound(sanitized(&error.to_string()))), ..known })
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    Ok(Selected { unfound: Unfound::get(&site.member().view(), name)?, ..known })
                }
                found => found,
            }
        }
    }
}

impl Selected {
    fn of(volumes: impl IntoIterator<Item = VolumeId>) -> Self {
        Self { volumes: volumes.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn members(view: &MetaState, group: &Group) -> Self {
        Self::of(group.selected().map(|(_, volume)| volume).filter(|volume| volume_name(view, *volume).is_some()))
    }

    pub(super) fn named<'a>(view: &MetaState, names: impl Iterator<Item = &'a String>) -> Result<Self> {
        let find =
            |name: &String| view.volume_named(name).map(|it| it.id).ok_or_else(|| ClusterError::NoVolume(name.clone()));
        names.map(find).collect::<Result<Vec<_>>>().map(Self::of)
    }

    pub(super) fn labeled(view: &MetaState, group: &str, label: &str) -> Self {
        let matching =
            view.volume_names.values().copied().filter(|it| Labels::from(view.labels(*it, None)).matches(label));
        Self::of(
            matching
                .filter(|it| view.incomplete(*it).is_none() && view.replicated(*it).is_none_or(|it| it.group == group)),
        )
    }

    pub(super) async fn of_guest(
        site: &Site,
        name: &str,
        resolve: impl Fn(&MetaState) -> Option<(GuestId, GuestRecord)> + Sync,
    ) -> Result<Self> {
        let Found { id, guest, .. } = Box::pin(site.scheduler.observe(name, resolve)).await?;
        if guest.definition.len() > DEFINITION_BYTES_MAX {
            return invalid(
                format!("the definition of guest {name} exceeds {DEFINITION_BYTES_MAX} bytes"),
                "replicate its volumes instead",
            );
        }
        let disks: Vec<_> = guest.volumes.into_iter().map(|disk| (disk.target, disk.id)).collect();
        let volumes = disks.iter().map(|(_, volume)| *volume).collect();
        Ok(Self {
            volumes,
            guest: Some((guest.definition, disks)),
            skipped: guest.skipped,
            unfound: None,
            bound: Some((guest.name, id)),
        })
    }

    /// Whether a point has the definition that the next one would get.
    pub(crate) fn has_definition_of(&self, view: &MetaState, name: &str, point: &Point) -> Result<bool> {
        let guest = definitions::of_point(view, name, point.id)?;
        if self.guest.is_none() {
            return Ok(guest == Guest::get(view, name)?);
        }
        let disk = |(target, key)| Some((target, point.pins.get(&key)?.volume));
        Ok(self.guest == guest.map(|it| (it.definition, it.disks.into_iter().filter_map(disk).collect())))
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
            return invalid(
                format!("a group can have {VOLUMES_MAX} volumes, but {name} has {}", self.volumes.len()),
                "split it",
            );
        }
        group.members.values_mut().for_each(|member| member.is_selected = self.volumes.contains(&member.volume));
        for &volume in &self.volumes {
            let volume_name = volume_name(view, volume).ok_or_else(crate::overtaken)?;
            if let Some(other) = view.replicated(volume).filter(|other| other.group != name) {
                return invalid(
                    format!("volume {volume_name} is in replication group {}", other.group),
                    "a volume can be in only one",
                );
            }
            if view.incomplete(volume).is_some() {
                return invalid(
                    format!("volume {volume_name} is incomplete"),
                    "wait until its import or restore has finished",
                );
            }
            while group.members.values().all(|member| member.volume != volume) {
                // A volume that returns keeps its key, and with it its base.
                let mut pins = group.points.iter().flat_map(|point| &point.pins);
                let former = pins.find(|(key, pin)| pin.volume == volume && !group.members.contains_key(key));
                let key = former.map_or_else(|| env.random() as Key, |(key, _)| *key);
                group.members.entry(key).or_insert(Member { volume, is_selected: true, is_torn: false });
            }
        }
        let mut records = Transaction::default();
        if let Some((definition, disks)) = &self.guest {
            let key_of = |volume| group.selected().find(|(_, other)| *other == volume).map(|(key, _)| key);
            let disks = disks.iter().filter_map(|(target, volume)| Some((target.clone(), key_of(*volume)?))).collect();
            let guest = Guest { definition: definition.clone(), disks };
            definitions::replace(view, &mut records, (name, group), Some(&guest), None)?;
        }
        if let Some((guest, id)) = &self.bound {
            group.settings.selection = Selection::Guest(guest.clone());
            PlanId::Group(group.id).bind(view, &mut records, Some((guest, *id)));
        }
        match &self.unfound {
            _ if view.version() < DEFAULTS_SINCE || Unfound::get(view, name)? == self.unfound => {}
            Some(unfound) => unfound.put(view, &mut records, name),
            None => Unfound::delete(view, &mut records, name),
        }
        batch.push(records);
        Ok(())
    }
}
