//! The staleness rule: whether a volume's register still describes what is on the disks. Model: `tests/sim/model/src/recovery.rs`.
//!
//! A journal set or a checkpoint is flushed to the disks before it is registered, and the newest registered one is never freed. So
//! a register that has moved on has left traces. Traces alone prove nothing, because an owner may have died before it registered them.

use super::survey::{Metadata, Survey, Traces};
use crate::format::SAFEGUARDS_SINCE;
use crate::state::{MetaState, Volume};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use xsan_placement::FailureDomain;
use xsan_types::{DeviceId, Generation, JournalSet, NodeId, PoolId, SetId, SetMember, VolumeId};

/// What recovery knows about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The register is current.
    Current,
    /// Nothing on the disks contradicts the register, but newer changes cannot be ruled out. The volume is served.
    Suspect,
    /// The disks may hold a newer state. The volume is suspect and closed, and nothing of it is freed.
    Held,
}

/// All surveys, seen against the newest metadata.
pub(super) struct Evidence<'a> {
    state: &'a MetaState,
    surveys: &'a [Survey],
    /// Devices that may hold data and were not surveyed, or only as an older copy.
    pub missing: BTreeSet<DeviceId>,
    /// Nodes with such a device, or without any metadata.
    pub unseen: BTreeSet<NodeId>,
}

/// What the disks show beyond a register.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Newer {
    Nothing,
    /// This set is the registered one, or one that was never used.
    Set(JournalSet),
    /// A checkpoint or a set that may or may not have been registered.
    Ambiguous,
}

impl<'a> Evidence<'a> {
    pub fn new(state: &'a MetaState, surveys: &'a [Survey]) -> Self {
        // An older copy of a disk says nothing about what the disk held last.
        let is_surveyed = |device: &DeviceId| {
            let mut stamps = surveys.iter().filter_map(|survey| survey.stamps.get(device));
            stamps.any(|stamp| *stamp >= state.witnessed_stamp(*device))
        };
        let missing = state.devices.keys().filter(|device| !state.is_given_up(**device) && !is_surveyed(device));
        let missing: BTreeSet<DeviceId> = missing.copied().collect();
        let is_seen = |node: NodeId| {
            surveys.iter().any(|survey| survey.node == node && survey.metadata.is_some())
                && !state.devices_of(node).any(|device| missing.contains(&device.id))
        };
        let unseen = state.nodes.keys().copied().filter(|node| state.node(*node).is_some() && !is_seen(*node));
        Self { state, surveys, unseen: unseen.collect(), missing }
    }

    /// Every volume on every surveyed disk.
    pub fn all(&self) -> impl Iterator<Item = (VolumeId, &'a Traces)> {
        let disks = self.surveys.iter().flat_map(|survey| survey.disks.values());
        disks.flatten().map(|(volume, traces)| (*volume, traces))
    }

    fn of(&self, volume: VolumeId) -> impl Iterator<Item = (DeviceId, &'a Traces)> {
        let disks = self.surveys.iter().flat_map(|survey| &survey.disks);
        disks.filter_map(move |(device, disk)| Some((*device, disk.get(&volume)?)))
    }

    /// The newest generation of a volume on the disks.
    pub fn generation(&self, volume: VolumeId) -> Generation {
        let newest = |(_, traces): (DeviceId, &Traces)| {
            let set = traces.sets.keys().next_back().map(|set| set.generation);
            set.max(traces.segments.keys().next_back().map(|(generation, _)| *generation))
        };
        self.of(volume).filter_map(newest).max().unwrap_or_default()
    }

    /// Whether the disks prove that the metadata lacks changes.
    pub fn is_outdated(&self) -> bool {
        let state = self.state;
        let is_ahead = |volume: &Volume| self.generation(volume.id) > volume.register().generation;
        self.surveys.iter().any(|survey| !state.nodes.contains_key(&survey.node))
            || self.all().any(|(volume, _)| !state.is_known(volume))
            || state.volumes.values().any(is_ahead)
    }

    /// Whether every change of the volume would have shown on a surveyed host. One host may be unseen if a quorum, a journal set
    /// and a sealed segment each need two.
    pub fn covers(&self, volume: &Volume) -> bool {
        let hosts = self.state.hosts.nodes.len();
        let needs_two = self.state.pools.get(&volume.pool).is_some_and(|pool| {
            pool.scheme.k() > 1 && pool.scheme.tolerates() > 0 && pool.failure_domain != FailureDomain::Device
        });
        self.unseen.is_empty() || (self.unseen.len() == 1 && hosts > 2 && needs_two)
    }

    pub fn newer(&self, volume: &Volume) -> Newer {
        // Older generations were fenced before the metadata ends, so all that they registered is in it.
        let mut first = volume.register_view().generation;
        if self.has_log_of_owner(volume) || self.has_all_copies(volume) {
            first = first.max(Generation(volume.register().generation.0.saturating_add(1)));
        }
        if self.has_checkpoint(volume, first) {
            return Newer::Ambiguous;
        }
        let mut sets: BTreeMap<SetId, Vec<SetMember>> = BTreeMap::new();
        for (device, traces) in self.of(volume.id) {
            for (&set, &incarnation) in &traces.sets {
                sets.entry(set).or_default().push(SetMember { device, incarnation });
            }
        }
        let registered = volume.register().set.as_ref().map(|set| set.id);
        let is_freed = registered.is_none_or(|set| !sets.contains_key(&set));
        // One member is enough: the disk of another one may have been restored from an image.
        sets.retain(|set, _| set.generation >= first && Some(*set) > registered);
        match sets.pop_first() {
            None => Newer::Nothing,
            // The old set is freed only after a newer one was registered, and no other one exists.
            Some((id, members)) if is_freed && sets.is_empty() && self.missing.is_empty() => {
                Newer::Set(JournalSet { id, members })
            }
            Some(_) => Newer::Ambiguous,
        }
    }

    /// An owner acts on a change only when its own replica has it. With that log, what it left unregistered is known.
    fn has_log_of_owner(&self, volume: &Volume) -> bool {
        let served = self.state.hosts.served.get(&volume.id);
        let owner = served.filter(|served| served.generation == volume.register().generation).map(|served| served.node);
        let replica = owner.and_then(|node| self.state.hosts.nodes.get(&node)).map(|record| record.replica);
        let mut intact = self.surveys.iter().filter_map(|survey| survey.metadata.as_ref().and_then(Metadata::replica));
        intact.any(|intact| Some(intact) == replica)
    }

    /// An owner also waits until disk copies have a change (docs/design/metadata.md#the-copy-on-the-data-disks), so all copies together are
    /// as good as its log. That wait has a timeout. Therefore this holds only if no disk shows that a change was acted on: a freed member,
    /// or a trimmed manifest.
    fn has_all_copies(&self, volume: &Volume) -> bool {
        let register = volume.register();
        let border = register.checkpoint.map_or(0, |checkpoint| checkpoint.border);
        let is_intact = |set: &JournalSet| {
            let holders = self.of(volume.id).filter(|(_, traces)| traces.sets.contains_key(&set.id));
            holders.count() >= set.members.len()
        };
        self.state.version() >= SAFEGUARDS_SINCE
            && self.unseen.is_empty()
            && register.set.as_ref().is_some_and(is_intact)
            && self.of(volume.id).all(|(_, traces)| traces.trimmed <= border)
    }

    /// Whether a segment from generation `first` on may hold the root of a newer checkpoint.
    fn has_checkpoint(&self, volume: &Volume, first: Generation) -> bool {
        let root = volume.register().checkpoint.map(|at| (at.segment.generation, at.segment.number));
        let mut found: BTreeMap<(Generation, u64), (PoolId, usize, bool)> = BTreeMap::new();
        for (_, traces) in self.of(volume.id) {
            for (name, trace) in traces.segments.range((first, 0)..).filter(|(name, _)| Some(**name) > root) {
                let (_, disks, is_data) = found.entry(*name).or_insert((trace.pool, 0, false));
                *disks += 1;
                *is_data |= trace.is_data;
            }
        }
        let k = |pool: &PoolId| self.state.pools.get(pool).map_or(1, |pool| pool.scheme.k());
        found.values().any(|(pool, disks, is_data)| !is_data && self.may_be_complete(*disks, k(pool)))
    }

    /// Whether something that needs `wanted` disks, and is accepted with two, may have been written completely.
    fn may_be_complete(&self, found: usize, wanted: usize) -> bool {
        found + self.missing.len() >= wanted.min(2)
    }
}

/// Whether a volume has no journal member, or too few positions in a placement group, without the lost and the `missing` devices.
pub(super) fn is_at_risk(state: &MetaState, volume: &Volume, missing: &BTreeSet<DeviceId>) -> bool {
    let (register, is_gone) =
        (volume.register(), |device: &DeviceId| state.is_given_up(*device) || missing.contains(device));
    let lacks_journal =
        register.set.as_ref().is_some_and(|set| set.members.iter().all(|member| is_gone(&member.device)));
    let mut pools = state.pools_of(volume).chain(state.pools_read_by(volume)).filter_map(|pool| state.pools.get(&pool));
    let lacks_witness = missing.iter().any(|device| state.is_on_witness(*device));
    let lacks_shards = pools.any(|pool| {
        // The last replica may have missed what only the others and the witness had.
        let tolerates = pool.scheme.tolerates().saturating_sub(usize::from(lacks_witness && pool.scheme.k() == 1));
        let gone = |group: &Vec<Option<DeviceId>>| group.iter().flatten().filter(|device| is_gone(device)).count();
        state.tables_of(pool).flat_map(|table| &table.positions).any(|group| gone(group) > tolerates)
    });
    (register.set.is_some() || register.checkpoint.is_some()) && (lacks_journal || lacks_shards)
}
