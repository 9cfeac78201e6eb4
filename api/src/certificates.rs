//! The certificates of nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of a node's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeCertificateInfo {
    /// The node.
    pub node: String,
    /// The number of completed rotations. The certificates of earlier generations are refused.
    pub generation: u64,
    /// When the last rotation was completed, in milliseconds since 1970.
    pub rotated_millis: Option<u64>,
    /// A rotation was requested and is not complete. The old certificate is still accepted.
    pub pending: bool,
    /// Whether the node is online. An offline node rotates when it returns.
    pub online: bool,
}

/// Requests new keys and certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotateCertificates {
    /// The names of the nodes.
    pub nodes: Vec<String>,
    /// All nodes instead.
    pub all: bool,
}
