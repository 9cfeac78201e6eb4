//! Decides which node serves a volume that has a service address. No I/O.

use raft_meta::{MetaState, Node, NodeState, Served};
use xsan_cluster::maps::answers;
use xsan_types::{NodeId, VolumeId};

/// Whether a volume has no online owner other than `but`.
pub(super) fn needs_server(view: &MetaState, id: VolumeId, but: Option<NodeId>) -> bool {
    let Some(Served { node, .. }) = view.hosts.served.get(&id) else { return true };
    Some(*node) == but || !view.node(*node).is_some_and(|node| answers(node.state))
}

/// Whether a volume's owner is draining or in maintenance, and another node could take over.
pub(super) fn leaves_its_server(view: &MetaState, id: VolumeId) -> bool {
    let server = view.hosts.served.get(&id).and_then(|served| view.node(served.node));
    server.is_some_and(|server| is_leaving(view, server)) && view.data_nodes().any(|node| is_staying(view, node))
}

/// Whether an online node is draining or in maintenance.
fn is_leaving(view: &MetaState, node: &Node) -> bool {
    node.state == NodeState::Draining || (node.state == NodeState::Up && view.maintenance(node.id).is_some())
}

fn is_staying(view: &MetaState, node: &Node) -> bool {
    node.state == NodeState::Up && !is_leaving(view, node)
}

/// The online node that serves the fewest volumes, among those that have the key of an encrypted volume. One that was asked
/// recently is chosen only if there is no other.
pub(super) fn choose_server(view: &MetaState, id: VolumeId, was_asked: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let serves = |node: NodeId| view.hosts.served.values().filter(|served| served.node == node).count();
    let up = view.data_nodes().filter(|node| matches!(node.state, NodeState::Up | NodeState::Draining));
    let up = up.filter(|node| !view.encrypts(id) || view.missing_key(Some(node.id)).is_none());
    up.map(|node| (was_asked(node.id), !is_staying(view, node), serves(node.id), node.id)).min().map(|best| best.3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Command;

    fn choose_server(view: &MetaState, was_asked: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        super::choose_server(view, VolumeId(1), was_asked)
    }

    #[test]
    fn a_node_without_the_key_is_not_chosen_for_an_encrypted_volume() {
        let (mut view, node) = (crate::testing::cluster(1, "replica(1)"), NodeId(1));
        let mut missing = raft_meta::Transaction::default();
        missing.put(&view, None, &raft_meta::MissingKey::name(Some(node)), &raft_meta::MissingKey(String::new()));
        view.apply(&missing.into()).expect("applied");
        assert_eq!(choose_server(&view, |_| false), Some(node));
        let target = raft_meta::options::Target::Volume(VolumeId(1));
        let changes = [(raft_meta::options::ENCRYPT, Some(1))].into();
        view.apply(&Command::SetOptions { target, changes }).expect("applied");
        assert_eq!(choose_server(&view, |_| false), None);
    }

    #[test]
    fn the_node_that_serves_least_and_was_not_asked_is_chosen() {
        let mut view = MetaState::new(xsan_types::ClusterId(1), true);
        assert_eq!(choose_server(&view, |_| false), None);
        for number in 1..=3 {
            let name: raft_meta::Name = format!("n{number}").parse().expect("a name");
            view.apply(&Command::AddNode { name: name.clone(), host: name, rack: None, zone: None }).expect("added");
            view.apply(&Command::SetNodeState { node: NodeId(number), state: NodeState::Up }).expect("up");
        }
        assert_eq!(choose_server(&view, |_| false), Some(NodeId(1)));
        view.hosts.served.insert(VolumeId(1), Served { node: NodeId(1), generation: Default::default() });
        assert_eq!(choose_server(&view, |_| false), Some(NodeId(2)));
        assert_eq!(choose_server(&view, |node| node == NodeId(2)), Some(NodeId(3)));
        assert!(!needs_server(&view, VolumeId(1), None));
        view.apply(&Command::SetNodeState { node: NodeId(1), state: NodeState::Down }).expect("down");
        assert!(needs_server(&view, VolumeId(1), None), "its server is down");
        assert!(needs_server(&view, VolumeId(2), None), "it never had one");
        assert_eq!(choose_server(&view, |_| true), Some(NodeId(2)), "better one that was asked than none");
        view.hosts.served.insert(VolumeId(1), Served { node: NodeId(2), generation: Default::default() });
        assert!(!leaves_its_server(&view, VolumeId(1)));
        view.nodes.get_mut(&NodeId(2)).expect("known").state = NodeState::Draining;
        assert!(leaves_its_server(&view, VolumeId(1)), "its server is being emptied");
        view.nodes.get_mut(&NodeId(3)).expect("known").state = NodeState::Down;
        assert!(!leaves_its_server(&view, VolumeId(1)), "nobody else is up");
    }
}
