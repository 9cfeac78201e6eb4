//! What a host reports about its network links, its system disk, its next start and its backups.

use raft_meta::raft::Condition;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use xsan_types::NodeId;

/// Why two hosts exchange no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFault {
    /// No message is answered.
    Unreachable,
    /// Small messages are answered, large ones are not.
    LargeMessagesLost,
}

/// The fault of one link, as one of its ends sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultReport {
    /// What is wrong.
    pub fault: LinkFault,
    /// Time since it was detected.
    pub seconds: u64,
}

/// What a host knows of its links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// Peers with which it exchanges no data, including those that are dead.
    pub faults: BTreeMap<NodeId, FaultReport>,
    /// Peers that it reaches through a relay, with the fault of the direct link.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bypassed: BTreeMap<NodeId, FaultReport>,
    /// Peers that have sent or answered a probe in the last seconds.
    pub running: BTreeSet<NodeId>,
    /// Peers that have just ended a silence. Other hosts may not have noticed yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub returned: BTreeSet<NodeId>,
    /// The host itself has just started, or resumed after a stall.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_resumed: bool,
    /// Bytes a second that it can send to the witness, if that was measured to be too few for its volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_witness_rate: Option<u64>,
}

impl LinkReport {
    /// Whether a peer runs and exchanges data with this host, so that its guests may be running too.
    pub fn reaches(&self, peer: NodeId) -> bool {
        self.running.contains(&peer) && !self.faults.contains_key(&peer)
    }
}

/// What is wrong with a host's system disk. Fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SystemDiskReport {
    /// The host's directory.
    pub dir: PathBuf,
    /// Free and total bytes of its file system, if free space is low.
    pub low_space: Option<(u64, u64)>,
    /// The state of its metadata replica.
    pub replica: Condition,
}

/// What a host has found in the files that its daemon reads when it starts. Fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StartReport {
    /// Why the daemon would not start, or would start without a disk that it has now.
    pub obstacles: Vec<Obstacle>,
    /// The certificate files of the HTTPS listener.
    pub certificates: Vec<CertificateReport>,
    /// The names for which the cluster's CA issues its HTTPS certificate, now or after a restart.
    pub https_names: Vec<String>,
    /// How long ago the check began. A slow one is not awaited, so the result may be that of an earlier report.
    pub age_millis: u64,
}

/// One reason against a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// What is wrong.
    pub cause: String,
    /// What to do on that host.
    pub remedy: String,
}

/// A certificate chain that the administrator has supplied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// Its file.
    pub path: String,
    /// What the file contains.
    pub state: CertificateState,
}

/// Whether a certificate can be served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    /// It cannot be read, or does not match its key.
    Unusable(String),
    /// It matches its key. Each certificate of the chain is valid between these two times, in milliseconds since 1970.
    Loaded(Vec<(u64, u64)>),
}

/// A guest that a backup has frozen, and whose thaw has failed (docs/design/guest-backups.md#guests).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenGuest {
    /// Its name in libvirt, or its number in Proxmox VE.
    pub domain: String,
    /// Why the last thaw has failed.
    pub cause: String,
    /// The file that records the freeze.
    pub record: String,
    /// The command that thaws it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thaw: Option<String>,
}

/// The progress of a scheduled backup that a host runs (docs/design/management.md#scheduled-backups).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// The schedule's ID.
    pub schedule: u32,
    /// The attempt's number.
    pub attempt: u64,
    /// Bytes processed.
    pub done_bytes: u64,
    /// Bytes to process, as far as known.
    pub total_bytes: u64,
    /// The time since the transfer began.
    pub millis: u64,
    /// It is an attempt of the schedule's verification.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_verification: bool,
}
