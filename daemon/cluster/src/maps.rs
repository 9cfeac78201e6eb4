//! Builds the device maps that pools use, from the metadata and from the devices that nodes report.

use crate::peers::Peers;
use crate::revisions::{Observation, Tracker};
use lsm_block::store::Revisions;
use raft_meta::{Classes, Pool};
use raft_meta::{MetaState, Name, Node, NodeState, UnprotectedWrites};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_env::Mutex;
use xsan_placement::{DeviceState, FailureDomain};
use xsan_pool::{DeviceView, PoolView, StandIns};
use xsan_types::{DeviceId, Incarnation, NodeId, PoolId, ShardId};
use xsan_wire::node::DeviceStatus;

/// The last known status of every device, and the connections to their nodes.
pub struct Maps {
    peers: Arc<dyn Peers>,
    statuses: Mutex<BTreeMap<DeviceId, DeviceStatus>>,
    /// Devices that are missing or stalled on a node that responds.
    absent: Mutex<BTreeSet<DeviceId>>,
    /// The nodes whose statuses are current, each with its situation when it was asked.
    current: Mutex<BTreeMap<NodeId, Situation>>,
    /// Locked last.
    tracker: Mutex<Tracker>,
    first_seen: Mutex<BTreeMap<DeviceId, Incarnation>>,
}

/// When this changes, a node is asked for its devices again.
#[derive(Clone, PartialEq, Eq)]
struct Situation {
    state: NodeState,
    since_millis: u64,
    is_cut_off: bool,
    devices: Vec<DeviceId>,
}

impl Maps {
    /// Starts without any device status.
    pub fn new(peers: Arc<dyn Peers>) -> Self {
        let (statuses, absent, current, tracker, first_seen) = Default::default();
        Self { peers, statuses, absent, current, tracker, first_seen }
    }

    /// The incarnation under which this process first saw a device.
    pub fn first_seen(&self, device: DeviceId) -> Option<Incarnation> {
        self.first_seen.lock().get(&device).copied()
    }

    /// The incarnation under which this process last saw a device.
    pub fn last_seen(&self, device: DeviceId) -> Option<Incarnation> {
        Some(self.statuses.lock().get(&device)?.incarnation)
    }

    /// Whether all nodes announce the changes of their devices (docs/design/hosts.md#reports). Otherwise they must be polled.
    pub fn nodes_announce(&self) -> bool {
        self.peers.own().is_some()
    }

    fn is_online(&self, node: &Node, device: DeviceId, absent: &BTreeSet<DeviceId>) -> bool {
        answers(node.state) && !absent.contains(&device) && !self.peers.is_cut_off(node.id)
    }

    /// Brings the revisions up to date, for the maps that are built next. `None`: they are newer than `view`.
    pub fn revise(&self, view: &MetaState) -> Option<Arc<Revisions>> {
        let statuses = self.statuses.lock();
        let absent = self.absent.lock();
        let mut tracker = self.tracker.lock();
        if view.epoch < tracker.revisions.epoch {
            return None;
        }
        let is_short =
            |device| statuses.get(device).is_some_and(|status| status.shortage() > 0.0 || !status.has_space());
        let has_free_space = self.nodes_announce() && !view.devices.keys().any(is_short);
        tracker.update(view, self.peers.own(), has_free_space, |device, node| Observation {
            is_online: self.is_online(node, device, &absent),
            has_failed: statuses.get(&device).is_some_and(|status| status.failed),
            incarnation: statuses.get(&device).map(|status| status.incarnation),
        });
        Some(Arc::clone(&tracker.revisions))
    }

    /// The map of one pool.
    pub fn pool_view(&self, view: &MetaState, pool: &raft_meta::Pool) -> Arc<PoolView> {
        let statuses = self.statuses.lock();
        let absent = self.absent.lock();
        let mut devices = BTreeMap::new();
        for device in view.devices.values().filter(|device| !view.is_given_up(device.id)) {
            let Some(node) = view.node(device.node) else { continue };
            let status = statuses.get(&device.id);
            let seen = DeviceView {
                node: self.peers.storage_of(node.id),
                domain: Arc::from(domain(node, device.id, pool.failure_domain)),
                up: self.is_online(node, device.id, &absent),
                leaving: device.state == DeviceState::Out,
                free: status.map_or(0, DeviceStatus::free),
                is_full: status.is_some_and(|status| !status.has_space()),
                is_local: self.peers.own() == Some(node.id),
                helper: self.peers.helper_at(node.id),
            };
            devices.insert(device.id, seen);
        }
        let table = pool.places().positions.clone();
        let revisions = Arc::clone(&self.tracker.lock().revisions);
        let (Classes { data, journal }, ids) = (view.classes_of(pool.id), || view.devices.keys().copied());
        let zone_of = |node| view.node(node).and_then(|node| node.zone.as_ref());
        let own_zone = self.peers.own().and_then(zone_of);
        let shared = view.zones_of(pool.id);
        let zones: BTreeMap<_, _> = ids().filter_map(|id| Some((id, view.zone_among(&shared, id)?))).collect();
        let in_zones = |id: &DeviceId| shared.is_empty() || zones.contains_key(id);
        Arc::new(PoolView {
            other_class: ids().filter(|id| !view.is_in_class(*id, data.as_ref()) || !in_zones(id)).collect(),
            journal_class: journal
                .map(|class| ids().filter(in_zones).filter(|id| view.is_in_class(*id, Some(&class))).collect()),
            witness: ids().filter(|id| view.is_on_witness(*id)).collect(),
            nearby: ids().filter(|id| own_zone.is_some() && zone_of(view.devices[id].node) == own_zone).collect(),
            zones,
            copies_per_zone: pool.scheme.width().checked_div(shared.len()).unwrap_or(0),
            index_pool: view.index_pool(pool.id),
            epoch: view.epoch,
            table,
            before: former_holders(view, pool),
            given_up: lost_positions(view, pool),
            lost: &view.lost_devices | &view.removed_devices,
            devices,
            stand_ins: stand_ins(view, pool.id),
            revisions: Some(revisions).filter(|revisions| revisions.epoch == view.epoch),
        })
    }

    /// Asks every node that should answer for its devices.
    pub async fn ask(&self, view: &MetaState) {
        self.current.lock().clear();
        self.ask_changed(view).await;
    }

    /// The devices of a node have changed; by default those of this process.
    pub fn outdate(&self, node: Option<NodeId>) {
        if let Some(node) = node.or_else(|| self.peers.own()) {
            self.current.lock().remove(&node);
        }
    }

    /// Asks the nodes whose devices may have changed since they last answered. Returns whether all of them did.
    pub async fn ask_changed(&self, view: &MetaState) -> bool {
        let situation = |node: &Node| Situation {
            state: node.state,
            since_millis: view.hosts.nodes.get(&node.id).map_or(0, |record| record.since_millis),
            is_cut_off: self.peers.is_cut_off(node.id),
            devices: Vec::new(),
        };
        let online = view.nodes.values().filter(|node| answers(node.state));
        let mut nodes: BTreeMap<NodeId, Situation> = online.map(|node| (node.id, situation(node))).collect();
        for device in view.devices.values() {
            nodes.entry(device.node).and_modify(|node| node.devices.push(device.id));
        }
        // Recorded before the calls, so that an announcement during one of them is not lost.
        let before = std::mem::replace(&mut *self.current.lock(), nodes.clone());
        nodes.retain(|node, situation| before.get(node) != Some(situation));
        let asked = nodes.into_keys().map(|node| {
            let answer = self.peers.storage_of(node).devices();
            async move { (node, answer.await) }
        });
        let mut have_answered = true;
        for (node, answer) in futures::future::join_all(asked).await {
            match answer {
                Ok(devices) => {
                    self.note_absent(view, node, &devices);
                    self.learn(node, devices);
                }
                Err(error) => {
                    tracing::debug!(%node, %error, "node did not report its devices");
                    self.outdate(Some(node));
                    have_answered = false;
                }
            }
        }
        have_answered
    }

    /// Whether a node that answers does not serve all its devices.
    pub fn lacks_devices(&self) -> bool {
        !self.absent.lock().is_empty()
    }

    fn note_absent(&self, view: &MetaState, node: NodeId, served: &[DeviceStatus]) {
        let mut absent = self.absent.lock();
        absent.retain(|device| view.devices.contains_key(device));
        for device in view.devices_of(node) {
            if served.iter().any(|status| status.device == device.id) {
                absent.remove(&device.id);
            } else if absent.insert(device.id) && view.is_in_use(device.id) {
                // A node closes an emptied device before the metadata forgets it.
                tracing::warn!(node = node_name(view, node), device = %device.id, "device is missing or stalled on its node");
            }
        }
    }

    fn learn(&self, node: NodeId, devices: Vec<DeviceStatus>) {
        let mut statuses = self.statuses.lock();
        for status in devices {
            self.first_seen.lock().entry(status.device).or_insert(status.incarnation);
            let before = statuses.insert(status.device, status);
            if before.is_some_and(|before| before.incarnation != status.incarnation) {
                self.peers.renew(node);
            }
        }
    }
}

/// Whether the writes of a pool wait for space for their stand-ins.
pub fn stand_ins(view: &MetaState, pool: PoolId) -> StandIns {
    match view.unprotected_writes(pool) {
        UnprotectedWrites::Allow => StandIns::IfSpace,
        UnprotectedWrites::Wait => StandIns::Required,
    }
}

/// Where a stand-in for `shard` goes when its holder is drained: with the holder's own position of that group, else to a failure
/// domain that has none, else to any other position. `None`: no such device is online.
pub fn stand_in_successor(view: &MetaState, holder: DeviceId, shard: ShardId) -> Option<DeviceId> {
    let pg = shard.segment.pg;
    let pool = view.pools.get(&pg.pool)?;
    let places = pool.places().group(pg)?;
    let node_of = |device: DeviceId| view.node(view.devices.get(&device)?.node);
    let domain_of = |device: DeviceId| Some(domain(node_of(device)?, device, pool.failure_domain));
    let taken: Vec<Option<String>> = places.iter().map(|place| domain_of((*place)?)).collect();
    let before = view.tables_before(pool).into_iter().filter_map(|table| table.group(pg));
    let followed = before.filter_map(|group| *places.get(group.iter().position(|place| *place == Some(holder))?)?);
    let spare = view.devices.keys().copied().filter(|device| !taken.contains(&domain_of(*device)));
    let hole = places.get(usize::from(shard.index.0)).copied().flatten();
    followed.chain(spare).chain(places.iter().flatten().copied()).find(|&device| {
        view.is_in_for(pool.id, device)
            && Some(device) != hole
            && node_of(device).is_some_and(|node| answers(node.state))
    })
}

/// See [`PoolView::given_up`].
fn lost_positions(view: &MetaState, pool: &raft_meta::Pool) -> BTreeSet<(u32, usize)> {
    let mut positions = BTreeSet::new();
    // The present table, too: a disk is given up some seconds before its move is planned.
    let before = view.tables_before(pool).into_iter().map(|table| &table.positions);
    for (group, places) in before.chain([&pool.places().positions]).flat_map(|groups| (0..).zip(groups)) {
        let is_gone = |index: &usize| places[*index].is_some_and(|device| view.is_given_up(device));
        positions.extend((0..places.len()).filter(is_gone).map(|index| (group, index)));
    }
    positions
}

/// Whether a node in this state is asked anything.
pub fn answers(state: NodeState) -> bool {
    matches!(state, NodeState::Up | NodeState::Suspect | NodeState::Draining)
}

/// What fails together with a device; the same as for placement.
pub fn domain(node: &Node, device: DeviceId, level: FailureDomain) -> String {
    // Where nobody named one, all are in the same.
    let text = |name: &Option<Name>| name.as_ref().map_or_else(String::new, ToString::to_string);
    match level {
        FailureDomain::Device => device.to_string(),
        FailureDomain::Node => node.id.to_string(),
        FailureDomain::Host => node.host.to_string(),
        FailureDomain::Rack => format!("{}/{}", text(&node.zone), text(&node.rack)),
        FailureDomain::Zone => text(&node.zone),
    }
}

/// The holders of a moving pool besides its targets, without devices that are marked lost.
fn former_holders(view: &MetaState, pool: &Pool) -> Vec<Vec<Vec<Option<DeviceId>>>> {
    let still_there = |device: &Option<DeviceId>| device.filter(|device| !view.is_given_up(*device));
    let group = |group: &Vec<Option<DeviceId>>| group.iter().map(still_there).collect();
    view.tables_before(pool).into_iter().map(|table| table.positions.iter().map(group).collect()).collect()
}

/// Whether a device that was marked out keeps its shards of a pool, because the next move returns those positions to it.
/// If the running move sends it other shards, it needs the space.
pub fn awaits_its_positions(view: &MetaState, pool: &Pool, device: DeviceId) -> bool {
    view.has_former_positions(pool.id, device) && !pool.places().holds(device)
}

/// The name of a node, also of one that was removed.
pub fn node_name(view: &MetaState, node: NodeId) -> String {
    view.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Command;
    use xsan_types::ClusterId;

    #[test]
    fn a_disk_counts_as_given_up_before_its_move_is_planned() {
        let mut state = crate::testing::cluster(1, "replica(1)", 4);
        state.apply(&Command::LoseDevice { device: DeviceId(1) }).expect("applied");
        assert_eq!(lost_positions(&state, state.pool_named("p").expect("made")).len(), 4);
    }

    #[test]
    fn journals_and_shards_agree_on_what_fails_together() {
        let mut state = MetaState::new(ClusterId(1), false);
        let places =
            [("a", "", ""), ("b", "", ""), ("c", "r1", "z1"), ("d", "r1", "z1"), ("e", "r1", "z2"), ("f", "r2", "z2")];
        for (number, (host, rack, zone)) in (1..).zip(places) {
            let [host, name] = [host, &format!("n{number}")].map(|text| text.parse().expect("a name"));
            let (rack, zone) = (rack.parse().ok(), zone.parse().ok());
            state.apply(&Command::AddNode { name, host, rack, zone }).expect("added");
            let (device, node) = (DeviceId(u128::from(number)), NodeId(number));
            state.apply(&Command::AddDevice { device, node, capacity: 1 }).expect("added");
        }
        let topology = state.topology().expect("a tree");
        for level in [FailureDomain::Node, FailureDomain::Host, FailureDomain::Rack, FailureDomain::Zone] {
            for (one, other) in
                topology.devices().iter().flat_map(|one| topology.devices().iter().map(move |o| (one, o)))
            {
                let domain = |device: &xsan_placement::Device| domain(&state.nodes[&device.node], device.id, level);
                let together = topology.share_domain(one, other, level);
                assert_eq!(domain(one) == domain(other), together, "{level}: {one:?}, {other:?}");
            }
        }
    }
}
