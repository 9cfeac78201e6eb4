//! How a process reaches the storage of nodes: over the network, by a direct call, or through a simulated link.

use std::sync::Arc;
use xsan_env::Moment;
use xsan_pool::Helper;
use xsan_types::NodeId;
use xsan_wire::NodeApi;

/// The storage of all nodes, as one process reaches it.
pub trait Peers: Send + Sync + 'static {
    /// The storage of a node; always the same handle, until [`Peers::renew`]. Pools compare handles.
    fn storage_of(&self, node: NodeId) -> Arc<dyn NodeApi>;

    /// The node was started anew: a new handle makes owners look at their sets and holes.
    fn renew(&self, node: NodeId);

    /// Whether the link to a node is known to carry no data. Its devices are then offline for this process.
    fn is_cut_off(&self, _node: NodeId) -> bool {
        false
    }

    /// The wall clocks of the other hosts at `now`, as far as they are known.
    fn clocks(&self, _now: Moment) -> Vec<u64> {
        Vec::new()
    }

    /// The connection to a node; `None` if nodes are called directly.
    fn connection(&self, _node: NodeId) -> Option<Arc<xsan_wire::Peer>> {
        None
    }

    /// A node as a helper. `None`: it is in this process.
    fn helper_at(&self, _node: NodeId) -> Option<Arc<dyn Helper>> {
        None
    }

    /// The node that this process is. `None`: it is none of them, or all.
    fn own(&self) -> Option<NodeId> {
        None
    }
}
