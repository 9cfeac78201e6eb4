//! What a node makes known of itself when it starts: where it is reached, and its devices.

use crate::host::Host;
use crate::membership::{NewAddress, Reply};
use crate::parts::CLONE_ANSWERS_WITHIN;
use raft_meta::{Command, Consensus, MetaState};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::NodeId;
use xsan_wire::NodeApi;

/// Until what was not answered is said again.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long another node has to pass an address on.
const PASS_ON_FOR: Duration = Duration::from_secs(2);

/// As often as it takes.
pub(crate) async fn introduce(host: Arc<Host>) {
    let mut applied = host.group().subscribe();
    loop {
        let view = host.view();
        let mut done = false;
        if let Some(record) = view.hosts.nodes.get(&host.node_id()) {
            let has_moved = record.address != host.settings().address;
            let is_reached = !has_moved || tell_address(&host, &view).await;
            done = is_reached && tell_devices(&host, &view).await && end_maintenance(&host).await;
        }
        if done {
            return;
        }
        let again = async {
            applied.changed().await.ok();
        };
        let _ = host.env().timeout(RETRY_AFTER, again).await;
    }
}

/// The others look for this node where it was: whatever it says to the metadata, the answer does not arrive. So it tells each of them,
/// over a connection that it makes itself.
async fn tell_address(host: &Host, view: &MetaState) -> bool {
    let told = NewAddress { address: host.settings().address.clone() };
    let others = view.hosts.nodes.keys().filter(|&&node| node != host.node_id() && view.node(node).is_some());
    let asked = others.map(|&node| host.ask_pass_on(node, &told, PASS_ON_FOR));
    if futures::future::join_all(asked).await.contains(&Some(Reply::Done)) {
        return true;
    }
    // There are no others, or they are of a release that does not know the question.
    propose(host, Command::SetNodeAddress { node: host.node_id(), address: told.address }).await
}

async fn tell_devices(host: &Host, view: &MetaState) -> bool {
    for status in host.node().devices().await.unwrap_or_default() {
        if view.devices.contains_key(&status.device) || view.removed_devices.contains(&status.device) {
            continue;
        }
        let (device, capacity) = (status.device, status.capacity);
        if !propose(host, Command::AddDevice { device, node: host.node_id(), capacity }).await {
            return false;
        }
    }
    true
}

/// It was to be away, and is back. If it was quick nobody has missed it.
async fn end_maintenance(host: &Host) -> bool {
    if host.group().read_barrier().await.is_err() {
        return false;
    }
    let node = host.node_id();
    let ends = host.view().maintenance(node).is_some();
    !ends || propose(host, Command::SetMaintenance { node, seconds: 0 }).await
}

async fn propose(host: &Host, command: Command) -> bool {
    let proposed = host.propose(command).await;
    if let Err(error) = &proposed {
        tracing::info!(%error, "cannot register this node with the cluster yet; retrying");
    }
    proposed.is_ok()
}

impl Host {
    /// Another node is reached elsewhere from now on, and says so itself.
    pub(crate) async fn pass_on(&self, node: NodeId, moved: NewAddress) -> Reply {
        let known = self.view().hosts.nodes.get(&node).map(|record| record.address.clone());
        if let Some(known) = known.filter(|known| *known != moved.address) {
            self.links().learn_address(node, &known);
            if self.links().is_there(self.env(), node, CLONE_ANSWERS_WITHIN).await {
                let message = format!(
                    "the node also responds at {known}; one of the two daemons runs from a copy of its directory"
                );
                tracing::warn!(%node, address = moved.address, "{message}");
                return Reply::Failed { message };
            }
        }
        // First of all: what it is answered by the metadata, if it has a vote there, goes there as well.
        self.links().learn_address(node, &moved.address);
        tracing::info!(%node, address = moved.address, "a node changed its address");
        match self.propose(Command::SetNodeAddress { node, address: moved.address }).await {
            Ok(_) => Reply::Done,
            Err(error) => Reply::Failed { message: error.to_string() },
        }
    }
}
