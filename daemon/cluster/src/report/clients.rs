//! Clients that use a volume although they are not connected (docs/design/ownership.md#clients).

use super::Facts;
use raft_meta::{Attachment, ClientId, MetaState};
use xsan_api::{ClientState, DisconnectedClient};
use xsan_types::{NodeId, VolumeId, crc32c};

/// A client has written to a volume while another client's process was disconnected from it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WriteConflict {
    /// The volume.
    pub volume: VolumeId,
    /// The client that was disconnected.
    pub client: DisconnectedClient,
    /// The node that it was connected to.
    pub node: Option<NodeId>,
    /// The description of the writer.
    pub writer: String,
}

/// A client that is fenced, or was refused because the volume is in use on another node (docs/design/ownership.md).
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LockedOut {
    /// The volume.
    pub volume: VolumeId,
    /// The description of the client.
    pub client: String,
    /// Its fence, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<String>,
    /// The time since the last attempt of a fenced client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tried_millis_ago: Option<u64>,
}

/// An attachment as the admin API shows it.
pub fn disconnected_client(
    view: &MetaState,
    client: &ClientId,
    attachment: &Attachment,
    state: ClientState,
) -> DisconnectedClient {
    let identity = format!("{}/{}", client.node.map_or(0, |node| node.0), client.key);
    DisconnectedClient {
        id: format!("{:08x}", crc32c(identity.as_bytes()).0),
        description: attachment.description.clone(),
        node: client.node.and_then(|node| view.nodes.get(&node)).map(|node| node.name.to_string()),
        since_millis: attachment.since_millis,
        state,
    }
}

/// The recorded clients of the nodes that did not respond. They may or may not be connected.
pub fn unreported_clients(
    view: &MetaState,
    volume: VolumeId,
    has_responded: impl Fn(NodeId) -> bool,
) -> impl Iterator<Item = (&ClientId, DisconnectedClient)> {
    let recorded = view.attachments.get(&volume).into_iter().flatten();
    let unreported = recorded.filter(move |(client, _)| client.node.is_some_and(|node| !has_responded(node)));
    unreported
        .map(|(client, attachment)| (client, disconnected_client(view, client, attachment, ClientState::NodeOffline)))
}

impl Facts {
    /// The number of connections to a volume: those at its owner, and read-only ones at other nodes.
    pub fn connections(&self, volume: VolumeId) -> usize {
        let others = self.reports().filter(|report| !report.volumes.contains_key(&volume));
        let readers: usize = others.filter_map(|report| report.readers.get(&volume)).sum();
        readers + self.volume(volume).map_or(0, |served| served.clients)
    }

    /// The clients that use a volume without a known connection.
    pub fn disconnected_clients(&self, volume: VolumeId) -> Vec<DisconnectedClient> {
        let reported = self.reports().filter_map(|report| report.disconnected.get(&volume)).flatten().cloned();
        let has_responded = |id| self.nodes.iter().any(|node| node.id == id && node.reported().is_some());
        reported.chain(unreported_clients(&self.view, volume, has_responded).map(|(_, client)| client)).collect()
    }
}
