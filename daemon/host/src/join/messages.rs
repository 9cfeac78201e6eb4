//! What a host on its way in says to the cluster, and what it is told (docs/protocol/wire.md).

use super::callback::{CallFailure, Nonce};
use raft_meta::Name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::{DeviceId, NodeId};

/// A host's request; `version` 1.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub version: u32,
    pub number: u64,
    pub secret: [u8; 16],
    pub name: Name,
    pub host: Name,
    pub rack: Option<Name>,
    pub zone: Option<Name>,
    pub address: String,
    pub public_key: Vec<u8>,
    pub replica: u64,
    pub replaces: bool,
    /// How many devices it has.
    pub devices: usize,
    /// The newest version of the metadata that it knows (docs/design/metadata.md#feature-versions).
    pub metadata_version: u16,
    /// Those of its disks that hold devices of the cluster.
    pub brought: Vec<BroughtDisk>,
    /// Blank disks may replace devices that volumes still need.
    pub accept_data_loss: bool,
}

/// The request of a witness.
#[derive(Serialize, Deserialize)]
pub(super) struct WitnessRequest<R> {
    pub witness: R,
}

/// A disk with data that a host brings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BroughtDisk {
    /// The device that it holds.
    pub device: DeviceId,
    /// Its stamp.
    pub stamp: u64,
    /// For messages.
    pub path: std::path::PathBuf,
}

/// A question before a join. It changes nothing.
#[derive(Serialize, Deserialize)]
pub(super) struct CheckRequest {
    pub check: Check,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Check {
    pub number: u64,
    pub secret: [u8; 16],
    pub public_key: Vec<u8>,
    /// Without it, the answer lists the members.
    pub call_back: Option<CallBack>,
}

/// Asks a member to connect to the joining host.
#[derive(Serialize, Deserialize)]
pub(super) struct CallBack {
    pub address: String,
    pub nonce: Nonce,
}

#[derive(Serialize, Deserialize)]
pub(super) enum CheckAnswer {
    Members(Vec<Member>),
    /// `None`: it succeeded.
    CalledBack(Option<CallFailure>),
    Denied {
        message: String,
        retry: bool,
    },
}

/// A node of the cluster. Default values are left out, so that several hundred fit into an answer.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub name: String,
    pub host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    pub address: String,
    pub is_up: bool,
    /// An earlier attempt of the asking host created it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_candidate: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
}

/// The answer to a [`JoinRequest`].
#[derive(Serialize, Deserialize)]
pub(super) enum JoinAnswer {
    Admitted(Admitted),
    Refused {
        message: String,
        /// Another host of the cluster may be able to answer.
        retry: bool,
        /// It would be admitted with `accept_data_loss`.
        loses_data: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Admitted {
    pub node: NodeId,
    pub authority: String,
    pub certificate: String,
    pub peers: BTreeMap<NodeId, String>,
    /// Devices that it takes over, the largest first.
    pub devices: Vec<DeviceId>,
    /// The stamp for the blank disks that take devices over.
    pub blank_stamp: u64,
    /// For the operator.
    pub warnings: Vec<String>,
}
