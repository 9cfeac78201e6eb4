//! What a surviving host reports: its newest metadata, and what its data disks show of each volume.

use crate::copy::Position;
use crate::error::FormatError;
use crate::lineage::Lineage;
use crate::raft::format::{HardState, RaftLog, decode_raft_log, decode_raft_snapshot};
use crate::raft::{Core, GroupOptions, LogEntry, Machine, ReplicaId, Statement, Stored};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{ClusterId, DeviceId, Generation, Incarnation, NodeId, PoolId, SetId, VolumeId};

/// One host's report.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Survey {
    /// The cluster that its directory or its disks belong to.
    pub cluster: ClusterId,
    /// The node that they belong to.
    pub node: NodeId,
    /// Where it will be reached; `None`: where the metadata says.
    pub address: Option<String>,
    /// The public half of its new key.
    pub public_key: Vec<u8>,
    /// The id of its replica in the new group.
    pub replica: u64,
    /// The newest metadata that it has.
    pub metadata: Option<Metadata>,
    /// Its data disks that could be read.
    pub disks: BTreeMap<DeviceId, DiskSurvey>,
    /// Their stamps (docs/design/disks.md#stamps).
    pub stamps: BTreeMap<DeviceId, u64>,
}

/// What one disk holds, by volume.
pub type DiskSurvey = BTreeMap<VolumeId, Traces>;

/// What one disk holds of one volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Traces {
    /// Its journal members.
    pub sets: BTreeMap<SetId, Incarnation>,
    /// The greatest border to which its log shows a manifest trimmed.
    pub trimmed: u64,
    /// Its newest segments, by generation and number.
    pub segments: BTreeMap<(Generation, u64), SegmentTrace>,
}

/// A segment of which a disk has something.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SegmentTrace {
    /// The pool in its name.
    pub pool: PoolId,
    /// This disk proves that it holds guest data, and therefore no checkpoint.
    pub is_data: bool,
}

/// The metadata as one replica or one disk copy has it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Metadata {
    /// Term of the last entry that was applied to `state`.
    pub term: u64,
    /// Index of that entry.
    pub index: u64,
    /// The state.
    #[serde(with = "as_snapshot")]
    pub state: MetaState,
    /// Set if it comes from a replica whose whole log was applied.
    replica: Option<IntactReplica>,
    /// The entries that its host knows to be committed.
    pub(super) committed: Lineage,
    /// Its host has seen two histories.
    pub(super) is_halted: bool,
    /// The committed entries that other hosts have told it of.
    heard: Lineage,
    /// Its disks that have another history, and their newest copy.
    pub(super) conflicting: Option<Box<(BTreeSet<DeviceId>, Self)>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct IntactReplica {
    id: u64,
    voters: Vec<u64>,
}

impl Metadata {
    /// A state without a log: it may lack entries that its host has acted on.
    pub fn of_copy(state: MetaState, term: u64, index: u64) -> Self {
        let (replica, committed, is_halted, heard, conflicting) = Default::default();
        let copy = Self { term, index, state, replica, committed, is_halted, heard, conflicting };
        Self { committed: copy.lineage(), ..copy }
    }

    /// The same, as of a replica that cannot run.
    #[must_use]
    pub fn without_vote(self) -> Self {
        Self { replica: None, ..self }
    }

    /// The newest metadata of a host, from its replica, the copies on its disks, and its [`HISTORY_FILE`](crate::raft::HISTORY_FILE).
    pub fn of_host(replica: Option<Self>, copies: BTreeMap<DeviceId, Self>, history: Option<&[u8]>) -> Option<Self> {
        let own = replica.as_ref().or(copies.values().max_by_key(|copy| copy.rank()))?.committed.clone();
        let (copies, others): (BTreeMap<_, _>, _) =
            copies.into_iter().partition(|(_, copy)| own.conflict(&copy.committed).is_none());
        let other = others.values().max_by_key(|copy| copy.rank());
        let conflicting = other.map(|copy| Box::new((others.keys().copied().collect(), copy.clone())));
        let (newest, committed) = Self::newest(copies.values().chain(&replica), |metadata| metadata)?;
        let heard = history
            .and_then(Statement::of_file)
            .filter(|it| it.lineage.recoveries == committed.recoveries)
            .unwrap_or_default();
        Some(Self {
            committed: committed.clone(),
            is_halted: heard.has_diverged,
            heard: heard.lineage,
            conflicting,
            ..newest.clone()
        })
    }

    /// Whether it lacks an entry that one of the hosts knows to be committed.
    pub(super) fn is_behind(&self, surveys: &[Survey]) -> bool {
        let own = self.lineage();
        let mut known = surveys.iter().flat_map(|survey| &survey.metadata).flat_map(|it| [&it.committed, &it.heard]);
        known.any(|known| known.recoveries == own.recoveries && known.end() > own.end())
    }

    /// The last item of the highest rank whose log agrees with the longest committed history; and that history.
    pub(super) fn newest<'a, T: Copy>(
        items: impl Iterator<Item = T> + Clone,
        metadata: fn(T) -> &'a Self,
    ) -> Option<(T, &'a Lineage)> {
        let committed =
            items.clone().map(|item| &metadata(item).committed).max_by_key(|it| (it.recoveries, it.end()))?;
        let agreeing = items.filter(|item| metadata(*item).lineage().conflict(committed).is_none());
        Some((agreeing.max_by_key(|item| metadata(*item).rank())?, committed))
    }

    /// With the entries that may not be committed.
    fn lineage(&self) -> Lineage {
        Lineage::of(&self.state, Position { recoveries: self.state.recoveries(), term: self.term, index: self.index })
    }

    /// Applies a replica's whole log to its snapshot. An entry that is not known to be committed here may be committed
    /// elsewhere, so it counts. Without a usable log the snapshot counts as a copy. `None`: the replica is still empty.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn of_replica(snapshot: &[u8], log: Option<&[u8]>) -> Result<Option<Self>, FormatError> {
        let machine = decode_raft_snapshot(snapshot)?;
        if machine.index == 0 {
            return Ok(None);
        }
        let copy = |machine: &Machine| Self::of_copy(MetaState::clone(&machine.state), machine.term, machine.index);
        let log = log.and_then(|log| decode_raft_log(log).ok());
        let commit = log.as_ref().map_or(0, |log| log.state.commit).max(machine.index);
        let Some((replica, entries)) = log.and_then(|log| entries_after(&machine, log)) else {
            return Ok(Some(copy(&machine)));
        };
        let (term, index) = entries.last().map_or((machine.term, machine.index), |last| (last.term, last.index));
        let (base, state) = ((machine.index, machine.term), HardState { term, vote: 0, commit: index });
        let stored = Stored { replica, start: 0, machine, base, state, entries };
        let mut core = Core::new(stored, GroupOptions::default().ticks, 0, false);
        while core.poll().is_some() {
            core.written();
        }
        let machine = core.machine();
        let applied = copy(machine);
        let applied = Self { committed: applied.lineage().until(commit.min(index)), ..applied };
        if machine.index < index {
            return Ok(Some(applied));
        }
        let voters = machine.configuration.voters.iter().map(|voter| voter.0).collect();
        // A single voter has elected itself and appended an empty entry, which must not raise its rank.
        Ok(Some(Self { term, index, replica: Some(IntactReplica { id: replica.0, voters }), ..applied }))
    }

    /// The greater is the newer. Of two at the same position, the intact replica is preferred.
    pub fn rank(&self) -> (u64, u64, u64, bool) {
        (self.state.recoveries(), self.term, self.index, self.replica.is_some())
    }

    /// The replica that it comes from, if that is intact.
    pub(super) fn replica(&self) -> Option<u64> {
        self.replica.as_ref().map(|replica| replica.id)
    }

    /// The voters of its group; empty if they are not known.
    pub(super) fn voters(&self) -> &[u64] {
        self.replica.as_ref().map_or(&[], |replica| &replica.voters)
    }
}

/// The entries behind a snapshot; `None` if the log does not continue it.
fn entries_after(machine: &Machine, log: RaftLog) -> Option<(ReplicaId, Vec<LogEntry>)> {
    let RaftLog { header, mut entries, .. } = log;
    let position = (machine.index, machine.term);
    let continues = (header.base_index, header.base_term) == position
        || entries.iter().any(|entry| (entry.index, entry.term) == position);
    entries.retain(|entry| entry.index > machine.index);
    (continues && header.cluster == machine.state.cluster).then_some((header.replica, entries))
}

/// A state travels as a snapshot: that carries its version, and is checked when it is read.
mod as_snapshot {
    use crate::format::{decode_snapshot, encode_snapshot};
    use crate::state::MetaState;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(state: &MetaState, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&encode_snapshot(state, 0))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MetaState, D::Error> {
        decode_snapshot(&Vec::deserialize(deserializer)?).map(|(state, _)| state).map_err(D::Error::custom)
    }
}
