//! Stops and starts the embedded nodes of `xsan dev`.

use super::{Host, publisher};
use crate::embedded::{EmbeddedNode, EmbeddedNodes};
use raft_meta::{Command, NodeState};
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_node::Node;

const ONLY_DEV: &str = "this command works only with `xsan dev` in a single process. With --processes, kill the process in \
                        DIR/nN/pid, or run `xsan node run --config DIR/nN/xsan.toml`. On a host, run `systemctl stop xsan` or \
                        `systemctl start xsan`; without systemd, see docs/operate/daemon.md";

impl Host {
    fn embedded(&self) -> Result<&EmbeddedNodes, ClusterError> {
        self.embedded.as_deref().ok_or_else(|| ClusterError::Invalid(ONLY_DEV.into()))
    }

    /// After a `crash` nothing is flushed, and the calls in progress fail.
    pub(super) async fn stop_embedded(&self, name: String, crash: bool) -> Result<(), ClusterError> {
        let _changing = self.embedded()?.changing.lock().await;
        let node = self.embedded()?.named(&self.view(), &name)?;
        let running = node.take().ok_or_else(|| ClusterError::Invalid(format!("node {name} is already stopped")))?;
        // First the map, so that nothing new is sent there; then the calls under way fail.
        self.mark(node, NodeState::Down).await?;
        self.pools().follow(&self.view())?;
        node.handle.stop();
        running.end(crash).await;
        Ok(())
    }

    pub(super) async fn start_embedded(&self, name: String) -> Result<(), ClusterError> {
        let _changing = self.embedded()?.changing.lock().await;
        let node = self.embedded()?.named(&self.view(), &name)?;
        if node.running().is_some() {
            return Err(ClusterError::Invalid(format!("node {name} is already running")));
        }
        self.run_embedded(node, node.open(self.daemon.devices.storage(), &self.view()).await?.0);
        self.mark(node, NodeState::Up).await?;
        self.pools().poll().await
    }

    /// Starts the tasks of a node whose storage was opened.
    pub(crate) fn run_embedded(&self, node: &EmbeddedNode, opened: Arc<Node>) {
        node.run(opened, &self.member, self.volumes(), publisher(&self.member, &self.daemon.logs.events));
    }

    pub(crate) async fn mark(&self, node: &EmbeddedNode, state: NodeState) -> Result<(), ClusterError> {
        *node.since_millis.lock() = self.env().wall_millis();
        self.propose(Command::SetNodeState { node: node.id, state }).await.map(drop)
    }
}
