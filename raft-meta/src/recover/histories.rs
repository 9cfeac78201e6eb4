//! Chooses one of several histories of the metadata, and discards the others (docs/design/history.md#recovery).

use super::node_name;
use super::survey::{Metadata, Survey};
use super::verdict::is_at_risk;
use crate::disks::superseding_stamp;
use crate::format::HISTORY_SINCE;
use crate::records::{Record, Table};
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{CheckpointRef, DeviceId, Generation, NodeId, VolumeId};

/// A disk of the device that has a lower stamp may have been written by a discarded history.
#[derive(Serialize, Deserialize)]
pub(super) struct DiscardedDisk {
    pub stamp: u64,
    /// The number of recoveries in that history.
    recoveries: u64,
}

impl Record for DiscardedDisk {
    const TABLE: Table = Table::Discarded;
}

/// The first generation of a volume that both the kept history and a discarded one have used. Named by their number of recoveries.
#[derive(Serialize, Deserialize)]
struct ReusedGeneration(Generation);

impl Record for ReusedGeneration {
    const TABLE: Table = Table::Discarded;
}

impl MetaState {
    pub(super) fn discarded_disk(&self, device: DeviceId) -> Option<DiscardedDisk> {
        self.record(None, &format!("{:032x}", device.0)).ok().flatten()
    }

    /// For a disk with this stamp, the generation of each volume from which its contents belong to a discarded history.
    pub fn discarded_generations(&self, device: DeviceId, stamp: u64) -> BTreeMap<VolumeId, Generation> {
        let Some(disk) = self.discarded_disk(device).filter(|disk| stamp < disk.stamp) else { return BTreeMap::new() };
        let reused = |id| self.record::<ReusedGeneration>(Some(id), &disk.recoveries.to_string()).ok().flatten();
        self.volumes.keys().filter_map(|id| Some((*id, reused(*id)?.0))).collect()
    }
}

/// One of the histories among which the operator chooses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct History {
    /// The nodes that have it, the most recent first. A device stands for the disks that differ from their node's replica.
    pub nodes: Vec<String>,
    /// The index of its last entry.
    pub last_index: u64,
    /// The time of the last dated event that another history has too, in milliseconds since 1970.
    pub last_shared_millis: Option<u64>,
    /// That of the last one that only it has, if that is later.
    pub last_event_millis: Option<u64>,
    /// The shared volumes of which it has a checkpoint that another history lacks.
    pub volumes: Vec<String>,
    /// The other shared volumes that are open in it, and may therefore have writes in their journals.
    pub open_volumes: Vec<String>,
    /// The volumes that no other history has.
    pub unique_volumes: Vec<String>,
    /// The volumes that may lose data if it is kept, because another history may have freed that.
    pub volumes_at_risk: Vec<String>,
}

impl History {
    /// Its description for the operator. `time_of` formats milliseconds since 1970.
    pub fn in_words(&self, time_of: fn(u64) -> String) -> String {
        let mut lines = vec![format!("the history of {}, up to log entry {}", self.nodes.join(", "), self.last_index)];
        lines.extend(self.last_shared_millis.map(|at| format!("last dated event that it shares: {}", time_of(at))));
        lines.extend(self.last_event_millis.map(|at| format!("last dated event of its own: {}", time_of(at))));
        let lists = [
            ("only it has", &self.unique_volumes),
            ("it has changed", &self.volumes),
            ("were open, so it may have written them", &self.open_volumes),
            ("may LOSE DATA if it is kept", &self.volumes_at_risk),
        ];
        let lists = lists.into_iter().filter(|(_, volumes)| !volumes.is_empty());
        lines.extend(lists.map(|(which, volumes)| format!("volumes that {which}: {}", volumes.join(", "))));
        lines.join("\n  ")
    }
}

/// When hosts have changed their state, clients have attached, snapshots were taken and volumes were deleted. Writes have no dates.
fn dates(state: &MetaState) -> BTreeSet<u64> {
    let hosts = state.hosts.nodes.values().map(|host| host.since_millis);
    let clients = state.attachments.values().flat_map(BTreeMap::values).map(|client| client.since_millis);
    let snapshots = state.volumes.keys().flat_map(|id| state.snapshots_of(*id)).map(|(.., it)| it.created_millis);
    let deletions = state.trash.values().map(|trashed| trashed.deleted_millis);
    hosts.chain(clients).chain(snapshots).chain(deletions).filter(|millis| *millis > 0).collect()
}

/// A host, or those of its disks that conflict with its replica.
#[derive(Clone, Copy)]
struct Source<'a> {
    survey: &'a Survey,
    metadata: &'a Metadata,
    disks: Option<&'a BTreeSet<DeviceId>>,
}

impl<'a> Source<'a> {
    fn of(survey: &'a Survey) -> impl Iterator<Item = Self> {
        let conflicting = survey.metadata.iter().filter_map(|host| host.conflicting.as_deref());
        let disks = conflicting.map(move |(disks, metadata)| Self { survey, metadata, disks: Some(disks) });
        survey.metadata.iter().map(move |metadata| Self { survey, metadata, disks: None }).chain(disks)
    }

    fn is_in(&self, group: &[Self]) -> bool {
        group.iter().any(|other| (other.survey.node, other.disks) == (self.survey.node, self.disks))
    }

    fn name(&self) -> String {
        let device = self.disks.and_then(BTreeSet::first);
        device.map_or_else(|| node_name(&self.metadata.state, self.survey.node), ToString::to_string)
    }

    fn devices(&self) -> BTreeSet<DeviceId> {
        let assigned = self.metadata.state.devices_of(self.survey.node).map(|device| device.id);
        let agrees = |device: &DeviceId| self.metadata.conflicting.as_ref().is_none_or(|it| !it.0.contains(device));
        self.disks
            .cloned()
            .unwrap_or_else(|| assigned.chain(self.survey.stamps.keys().copied()).filter(agrees).collect())
    }
}

/// The surveyed metadata since the last recovery, grouped by history. Each group begins with its most recent member.
pub(super) struct Histories<'a>(Vec<Vec<Source<'a>>>);

impl<'a> Histories<'a> {
    /// `None` unless the metadata has diverged.
    pub fn of(surveys: &'a [Survey]) -> Option<Self> {
        let mut sources = Vec::from_iter(surveys.iter().flat_map(Source::of));
        let recoveries = sources.iter().map(|source| source.metadata.state.recoveries()).max()?;
        sources.retain(|source| source.metadata.state.recoveries() == recoveries);
        sources.sort_by_key(|source| Reverse(source.metadata.committed.end().1));
        let by_terms = Self::group(&sources, |one, other| one.committed.conflict(&other.committed).is_none());
        if by_terms.0.len() > 1 {
            return Some(by_terms);
        }
        // The terms do not show which hosts differ, so a host that is only behind counts as another history.
        let is_halted = sources.iter().any(|source| source.metadata.is_halted);
        is_halted.then(|| Self::group(&sources, |one, other| one.state.volumes == other.state.volumes))
    }

    /// A host from before the divergence is in several groups.
    fn group(sources: &[Source<'a>], agree: fn(&Metadata, &Metadata) -> bool) -> Self {
        let mut groups: Vec<Vec<Source<'a>>> = Vec::new();
        for source in sources {
            let matching = groups.iter_mut().filter(|group| agree(group[0].metadata, source.metadata));
            matching.for_each(|group| group.push(*source));
            if !groups.iter().any(|group| source.is_in(group)) {
                groups.push(vec![*source]);
            }
        }
        Self(groups)
    }

    pub fn describe(&self) -> Vec<History> {
        let describe = |group: &Vec<Source<'a>>| {
            let (own, others) = (group[0].metadata, || self.0.iter().filter(|other| !other[0].is_in(group)));
            let states = || others().map(|other| &other[0].metadata.state);
            let names = |is_meant: &dyn Fn(&&Volume) -> bool| {
                own.state.live_volumes().filter(is_meant).map(|volume| volume.name.to_string()).collect()
            };
            let lost = others().flatten().filter(|other| !other.is_in(group)).flat_map(Source::devices).collect();
            let freed = own.state.live_volumes().filter(|volume| states().any(|other| may_have_freed(other, volume)));
            let freed: BTreeSet<VolumeId> =
                freed.flat_map(|it| own.state.readers_of(it.id).into_iter().chain([it.id])).collect();
            let is_exposed = |volume: &Volume| {
                let mut pools = own.state.pools_of(volume).chain(own.state.pools_read_by(volume));
                pools.any(|pool| own.state.tiers.contains_key(&pool)) || is_at_risk(&own.state, volume, &lost)
            };
            let theirs: BTreeSet<u64> = states().flat_map(dates).collect();
            let (shared, events): (BTreeSet<u64>, _) =
                dates(&own.state).into_iter().partition(|at| theirs.contains(at));
            let is_unique = |volume: &Volume| self.0.len() > 1 && states().all(|it| twin(volume, it).is_none());
            let is_changed = |volume: &Volume| others().any(|other| has_own_checkpoint(own, other[0].metadata, volume));
            History {
                last_shared_millis: shared.last().copied(),
                // An earlier one is from before the divergence, and the other history has replaced it.
                last_event_millis: events.last().copied().filter(|at| Some(at) > shared.last()),
                volumes_at_risk: names(&|volume| freed.contains(&volume.id) && is_exposed(volume)),
                nodes: group.iter().filter(|it| !others().any(|other| it.is_in(other))).map(Source::name).collect(),
                last_index: own.index,
                volumes: names(&|volume| !is_unique(volume) && is_changed(volume)),
                open_volumes: names(&|it| it.register().set.is_some() && !is_unique(it) && !is_changed(it)),
                unique_volumes: names(&|volume| is_unique(volume)),
            }
        };
        self.0.iter().map(describe).collect()
    }

    /// Keeps the history of a node; `None` if it has none, or is from before the divergence.
    pub fn keep(&self, node: &str) -> Option<Choice<'a>> {
        let mut discarded = self.describe();
        let at = discarded.iter().position(|history| history.nodes.iter().any(|name| name == node))?;
        let volumes_at_risk = discarded.remove(at).volumes_at_risk;
        let kept = self.0[at].clone();
        let others = self.0.iter().flatten().filter(|source| !source.is_in(&kept)).copied().collect();
        Some(Choice { kept, others, discarded, volumes_at_risk })
    }
}

/// The same volume in another history. Both may have given its id to a new one.
fn twin<'a>(volume: &Volume, other: &'a MetaState) -> Option<&'a Volume> {
    other.volume(volume.id).filter(|theirs| theirs.name == volume.name)
}

/// Whether `volume` of `own` has a checkpoint that `other` neither has nor is known to have continued from.
fn has_own_checkpoint(own: &Metadata, other: &Metadata, volume: &Volume) -> bool {
    let Some(twin) = twin(volume, &other.state) else { return true };
    let (Some(ours), theirs) = (volume.register().checkpoint, twin.register().checkpoint) else { return false };
    // A generation from before the divergence had one owner, whose checkpoints follow each other.
    let is_shared =
        |it: &CheckpointRef| first_diverged(own, other, volume.id).is_some_and(|first| it.segment.generation < first);
    let is_earlier =
        theirs.is_some_and(|it| it == ours || is_shared(&it) && is_shared(&ours) && ours.border < it.border);
    !is_earlier && !other.state.was_taken_at(volume.id, Some(ours))
}

/// Writes to the journal of an open volume do not change its register.
fn may_differ(volume: &Volume, other: &MetaState) -> bool {
    volume.register().set.is_some() || twin(volume, other).map(Volume::register) != Some(volume.register())
}

/// Whether another history may have deleted segments or cold objects that this volume needs, or has never had them.
fn may_have_freed(other: &MetaState, volume: &Volume) -> bool {
    let (ours, Some(theirs)) = (volume.register(), other.volume(volume.id).map(Volume::register)) else { return true };
    // An owner that has only opened a closed volume has freed nothing.
    ours != theirs && (ours.set.is_some() || (ours.checkpoint, &ours.pins) != (theirs.checkpoint, &theirs.pins))
}

/// The generation with which both histories have continued a volume after they have diverged, if that is known.
fn first_diverged(one: &Metadata, other: &Metadata, volume: VolumeId) -> Option<Generation> {
    let conflict = one.committed.conflict(&other.committed)?;
    // The other history may have continued a term in which the volume was also taken before.
    let state = if one.committed.has_term(conflict.term) { &one.state } else { &other.state };
    state.first_generation_since(volume, conflict.term)
}

/// The operator's choice.
pub(super) struct Choice<'a> {
    kept: Vec<Source<'a>>,
    others: Vec<Source<'a>>,
    pub discarded: Vec<History>,
    pub volumes_at_risk: Vec<String>,
}

impl Choice<'_> {
    /// The surveys without what belongs to the other histories.
    pub fn filter(&self, surveys: &[Survey]) -> Vec<Survey> {
        let mut surveys = surveys.to_vec();
        for survey in &mut surveys {
            for other in self.others.iter().filter(|other| other.survey.node == survey.node) {
                let kept = self.kept.iter().find(|kept| kept.survey.node == other.survey.node);
                survey.metadata = kept.map(|kept| kept.metadata.clone());
                for device in other.devices() {
                    survey.disks.remove(&device);
                    survey.stamps.remove(&device);
                }
            }
        }
        surveys
    }

    /// Makes the disks of the other histories and of the left-out nodes older copies.
    pub fn discard_disks(&self, state: &mut MetaState, left_out: &[NodeId]) {
        let unseen = left_out.iter().flat_map(|node| state.devices_of(*node)).map(|device| device.id);
        let devices = self.others.iter().flat_map(Source::devices).chain(unseen);
        for device in BTreeSet::from_iter(devices.filter(|device| state.devices.contains_key(device))) {
            let found = self.others.iter().filter_map(|other| other.survey.stamps.get(&device).copied());
            let recorded = self.others.iter().map(|other| other.metadata.state.witnessed_stamp(device));
            let stamp = superseding_stamp(found.chain(recorded).fold(state.witnessed_stamp(device), u64::max));
            state.safeguards.stamps.insert(device, stamp);
            if state.version >= HISTORY_SINCE {
                let disk = DiscardedDisk { stamp, recoveries: state.recoveries() };
                state.insert_record(None, &format!("{:032x}", device.0), &disk);
            }
        }
    }

    /// Marks the volumes that the other histories may have written, and records which of their names are ambiguous.
    pub fn discard_writes(&self, state: &mut MetaState) {
        let kept = self.kept[0].metadata;
        for volume in kept.state.live_volumes() {
            let (id, generation) = (volume.id, volume.register().generation);
            let has_written =
                |other: &&Source<'_>| other.metadata.state.volume(id).is_some_and(|it| may_differ(it, &kept.state));
            let Some(first) =
                self.others.iter().filter(has_written).map(|it| first_diverged(kept, it.metadata, id)).min()
            else {
                continue;
            };
            let first = first.filter(|_| state.version >= HISTORY_SINCE);
            state.fence_writers(id);
            state.mark_suspect(id, match first {
                Some(_) => "a recovery has discarded another history, which may have written to it",
                None => "the disks of a discarded history may have other data in its place; if you accept one of them, copy the volume and delete it",
            });
            let is_used = |first| {
                self.others
                    .iter()
                    .filter_map(|it| it.metadata.state.volume(id))
                    .any(|it| it.register().generation >= first)
            };
            if let Some(first) = first.filter(|first| generation >= *first && is_used(*first)) {
                state.insert_record(Some(id), &state.recoveries().to_string(), &ReusedGeneration(first));
            }
        }
    }
}
