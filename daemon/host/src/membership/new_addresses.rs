//! The addresses that `xsan cluster recover` has collected after all hosts have moved
//! (docs/design/hosts.md#restarts-and-new-addresses, docs/format/new-addresses.md).
//!
//! They take precedence over those in the metadata, which cannot change without the quorum that needs them.

use super::Membership;
use raft_meta::{Command, MetaState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::Mutex;
use xsan_env::input;
use xsan_types::NodeId;

/// The name of the file in a node's directory.
pub(crate) const FILE: &str = "new-addresses.json";
const VERSION: u32 = 1;
/// With a quorum, every running host registers its address well within this time. A host that starts later announces its own.
const REGISTER_WITHIN: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) type Addresses = BTreeMap<NodeId, String>;

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    addresses: Addresses,
}

fn encode(addresses: Addresses) -> Vec<u8> {
    serde_json::to_vec(&Stored { version: VERSION, addresses }).unwrap_or_default()
}

fn decode(bytes: &[u8]) -> Option<Addresses> {
    serde_json::from_slice(bytes)
        .ok()
        .filter(|stored: &Stored| stored.version == VERSION)
        .map(|stored| stored.addresses)
}

/// Stores the addresses for the next start of the daemon in `dir`.
pub(crate) fn write(dir: &Path, addresses: Addresses) -> Result<(), ClusterError> {
    xsan_storage::files::replace(&dir.join(FILE), &encode(addresses), 0o644)
}

/// Those of a running daemon; usually none.
#[derive(Default)]
pub(crate) struct NewAddresses {
    file: Option<PathBuf>,
    pub addresses: Mutex<Addresses>,
}

impl NewAddresses {
    /// Reads the file in `dir`. It is outdated if this node has changed its address again.
    pub fn read(dir: &Path, node: NodeId, address: &str) -> Self {
        let file = dir.join(FILE);
        let Ok(bytes) = input::read(&file, input::SMALL_FILE_BYTES_MAX) else { return Self::default() };
        let addresses = decode(&bytes).filter(|addresses| addresses.get(&node).is_some_and(|own| own == address));
        if addresses.is_none() {
            tracing::warn!(file = %file.display(), "ignoring a list of new addresses that is damaged or outdated");
        }
        Self { file: Some(file), addresses: Mutex::new(addresses.unwrap_or_default()) }
    }

    fn are_registered(&self, view: &MetaState) -> bool {
        let addresses = self.addresses.lock();
        addresses.iter().all(|(node, new)| view.hosts.nodes.get(node).is_none_or(|record| record.address == *new))
    }
}

impl Membership {
    /// Discards the new addresses when the metadata has taken over. Kept longer, they would hide a later change.
    pub async fn retire_new_addresses(self: Arc<Self>) {
        let (member, Some(file)) = (&self.member, self.new_addresses.file.clone()) else { return };
        loop {
            if member.newest_view().await.is_ok() {
                let registered = async {
                    while !self.new_addresses.are_registered(&member.view()) {
                        member.env.sleep(RETRY_AFTER).await;
                    }
                };
                member.env.timeout(REGISTER_WITHIN, registered).await;
                // A replica stores its commit index only with a later entry. Without one, a restart would find the old addresses.
                let command = Command::SetNodeAddress { node: self.identity.node, address: self.address.clone() };
                if member.propose(command).await.is_ok() {
                    break;
                }
            }
            member.env.sleep(RETRY_AFTER).await;
        }
        self.new_addresses.addresses.lock().clear();
        self.learn(&member.view());
        if let Err(error) = member.env.blocking(move || std::fs::remove_file(file)).await {
            tracing::warn!(%error, "cannot remove {FILE}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_its_specified_bytes() {
        let specification = include_str!("../../../../docs/format/new-addresses.md");
        let example = specification.lines().find(|line| line.starts_with('{')).expect("an example");
        let addresses = decode(example.as_bytes()).expect("decoded");
        assert_eq!(addresses[&NodeId(2)], "10.1.0.2:7400");
        assert_eq!(encode(addresses), example.as_bytes());
        assert_eq!(decode(example.replace(":1,", ":2,").as_bytes()), None);
    }
}
