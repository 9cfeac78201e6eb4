//! Who a node is: cluster, id, certificate and key, in `identity.json` of its directory. A node without it is no member.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use xsan_cluster::error::ClusterError;
use xsan_env::{Env, input};
use xsan_types::{ClusterId, NodeId};
use xsan_wire::Tls;

/// Name of the file in a node's directory.
pub const FILE: &str = xsan_api::node_dir::IDENTITY_FILE;
/// The mode of a file with a key.
pub(super) const SECRET_MODE: u32 = 0o600;

/// A member's identity. The key never leaves the host.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// PEM of the cluster's CA certificate.
    pub authority: String,
    /// PEM of the node's certificate.
    pub certificate: String,
    /// PEM of the node's private key.
    pub key: String,
    /// Where nodes were when this one joined; the metadata knows better as soon as it is there.
    pub peers: BTreeMap<NodeId, String>,
}

impl Identity {
    /// The identity in `dir`; `None`: it is of no member.
    pub fn read(dir: &Path) -> Result<Option<Self>, ClusterError> {
        let path = dir.join(FILE);
        let text = match input::read(&path, input::SMALL_FILE_BYTES_MAX) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(ClusterError::io(format!("cannot read {}", path.display()))(error)),
        };
        // The parser's message could quote the key, or a huge value.
        Self::parse(&text).map(Some).map_err(|error| {
            let (line, column) = (error.line(), error.column());
            ClusterError::Invalid(format!(
                "{} is not a valid identity file: see line {line}, column {column}",
                path.display()
            ))
        })
    }

    /// Parses the content of the file.
    pub fn parse(text: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(text)
    }

    /// The content of the file, including the key.
    pub fn text(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).unwrap_or_default()
    }

    /// Makes the node of `dir` a member, durably.
    pub fn write(&self, dir: &Path) -> Result<(), ClusterError> {
        xsan_storage::files::replace(&dir.join(FILE), &self.text(), SECRET_MODE)
    }

    /// Its TLS.
    ///
    /// # Errors
    /// The certificates do not belong together.
    pub fn tls(&self, env: &Env) -> Result<Arc<Tls>, ClusterError> {
        Tls::new(env, self.cluster, &self.authority, &self.certificate, &self.key)
            .map_err(|error| ClusterError::Invalid(format!("{FILE}: {error}")))
    }
}
