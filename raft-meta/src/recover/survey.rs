//! What a surviving host reports: its newest metadata, and what its data disks show of each volume.

use crate::error::FormatError;
use crate::raft::format::{
    HardState, LogHeader, RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE, RaftLog, decode_raft_log, decode_raft_snapshot,
    encode_log, encode_raft_snapshot,
};
use crate::raft::{Core, GroupOptions, LogEntry, Machine, ReplicaId, Stored};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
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
    /// Their stamps (RFC 0037).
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
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct IntactReplica {
    id: u64,
    voters: Vec<u64>,
}

impl Metadata {
    /// A state without a log: it may lack entries that its host has acted on.
    #[must_use]
    pub fn of_copy(state: MetaState, term: u64, index: u64) -> Self {
        Self { term, index, state, replica: None }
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
        if machine.index < index {
            return Ok(Some(copy(machine)));
        }
        let voters = machine.configuration.voters.iter().map(|voter| voter.0).collect();
        // A single voter has elected itself and appended an empty entry, which must not raise its rank.
        Ok(Some(Self { term, index, replica: Some(IntactReplica { id: replica.0, voters }), ..copy(machine) }))
    }

    /// The greater is the newer. Of two at the same position, the intact replica is preferred.
    #[must_use]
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

/// Names and contents of the files of a replica that starts from `machine`, in the order in which they must be written.
#[must_use]
pub fn new_replica_files(machine: &Machine, replica: ReplicaId) -> [(&'static str, Vec<u8>); 2] {
    let (cluster, index, term) = (machine.state.cluster, machine.index, machine.term);
    let header = LogHeader { cluster, replica, start: 0, base_index: index, base_term: term };
    let log = encode_log(&header, &HardState { term, vote: 0, commit: index }, &[]);
    [(RAFT_LOG_FILE, log), (RAFT_SNAPSHOT_FILE, encode_raft_snapshot(machine))]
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
