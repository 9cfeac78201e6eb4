//! Proves which hosts have lost power together (docs/design/writes.md#power-cuts), without comparing their clocks.
//!
//! A host's outage overlaps that of a journal member if the host has lost power, and since then has never seen the member's device
//! under an earlier incarnation than its present one.

use raft_meta::options::{BOOT_WAIT, Target};
use raft_meta::{MetaState, Node, Volume};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use xsan_cluster::maps::{Maps, answers, domain};
use xsan_cluster::peers::Peers;
use xsan_env::{Env, Moment};
use xsan_types::{DeviceId, Incarnation, NodeId, SetMember};

/// How long a host may take to respond. The takeover asks again.
const RESPOND_WITHIN: Duration = Duration::from_secs(1);

/// Asks a host what it has seen of these devices since it lost power.
#[derive(Serialize, Deserialize)]
pub struct PowerCut(pub Vec<DeviceId>);
xsan_cluster::request!(PowerCut -> Option<Testimony>);

/// The response of a process that is the first since its host lost power.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// How long it has been running.
    running_millis: u64,
    /// The devices that it has started with, and has not closed since.
    own: Vec<DeviceId>,
    /// The incarnation under which it first saw each device.
    first_seen: Vec<(DeviceId, Incarnation)>,
}

impl Testimony {
    fn first_seen(&self, device: DeviceId) -> Option<Incarnation> {
        self.first_seen.iter().find(|(seen, _)| *seen == device).map(|(_, incarnation)| *incarnation)
    }
}

/// The hosts that have lost power together with some journal members.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// Those that are running again.
    pub nodes: BTreeSet<NodeId>,
    /// More failure domains have failed than the volume tolerates, and these hosts have waited for the others long enough.
    pub is_beyond_tolerance: bool,
}

/// What one process knows about power cuts.
pub struct Witness {
    peers: Arc<dyn Peers>,
    maps: Arc<Maps>,
    /// When this process started, and with which devices, if its host had lost power before.
    started: OnceLock<(Moment, BTreeMap<DeviceId, Incarnation>)>,
    incarnation_of: OnceLock<IncarnationOf>,
}

/// The present incarnation of a device of this host.
pub type IncarnationOf = Box<dyn Fn(DeviceId) -> Option<Incarnation> + Send + Sync>;

/// The devices that still have their first incarnation. Any other may have restarted for another reason than the power loss.
fn unchanged(first: &BTreeMap<DeviceId, Incarnation>, now: Option<&IncarnationOf>) -> Vec<DeviceId> {
    first.iter().filter(|(id, first)| now.is_none_or(|now| now(**id) == Some(**first))).map(|(id, _)| *id).collect()
}

impl Witness {
    /// Knows of no power loss yet.
    pub fn new(peers: Arc<dyn Peers>, maps: Arc<Maps>) -> Self {
        Self { peers, maps, started: OnceLock::new(), incarnation_of: OnceLock::new() }
    }

    /// From now on, it does not vouch for a device that was reopened.
    pub fn watch_devices(&self, incarnation_of: IncarnationOf) {
        self.incarnation_of.get_or_init(|| incarnation_of);
    }

    /// Records the devices, if any, which show that this process is the first since its host lost power. It starts `now`.
    pub fn note_power_loss(&self, now: Moment, devices: Vec<(DeviceId, Incarnation)>) {
        if !devices.is_empty() {
            self.started.get_or_init(|| (now, devices.into_iter().collect()));
        }
    }

    /// Handles [`PowerCut`].
    pub fn testify(&self, now: Moment, PowerCut(devices): &PowerCut) -> Option<Testimony> {
        let (started, own) = self.started.get()?;
        let first_seen =
            |device: &DeviceId| Some((*device, own.get(device).copied().or_else(|| self.maps.first_seen(*device))?));
        Some(Testimony {
            running_millis: u64::try_from(now.since(*started).as_millis()).unwrap_or(u64::MAX),
            own: unchanged(own, self.incarnation_of.get()),
            first_seen: devices.iter().filter_map(first_seen).collect(),
        })
    }

    /// Asks all hosts about the power loss after which these members of a volume's journal set have restarted.
    pub async fn ask_all(&self, env: &Env, view: &MetaState, volume: &Volume, members: &[SetMember]) -> Extent {
        let request = &PowerCut(members.iter().map(|member| member.device).collect());
        let ask = |node: NodeId| async move {
            let testimony = match self.peers.own() == Some(node) {
                true => self.testify(env.now(), request),
                false => xsan_cluster::rpc::call(&*self.peers.connection(node)?, request, RESPOND_WITHIN).await?,
            };
            Some((node, testimony?))
        };
        // A member's host has just answered, even if it is still marked down.
        let has_member = |node: NodeId| view.devices_of(node).any(|device| request.0.contains(&device.id));
        let asked =
            view.nodes.values().filter(|node| answers(node.state) || has_member(node.id)).map(|node| ask(node.id));
        extent(view, volume, members, &futures::future::join_all(asked).await.into_iter().flatten().collect())
    }
}

fn extent(view: &MetaState, volume: &Volume, members: &[SetMember], witnesses: &BTreeMap<NodeId, Testimony>) -> Extent {
    let Some(pool) = view.pools.get(&volume.pool) else { return Extent::default() };
    // A member with its host's first incarnation was created after that power loss, and has restarted for another reason.
    let restart = |member: &SetMember| {
        let host = witnesses.values().find(|testimony| testimony.own.contains(&member.device))?;
        let first = host.first_seen(member.device)?;
        (first != member.incarnation).then_some((member.device, first))
    };
    let restarts: Vec<(DeviceId, Incarnation)> = members.iter().filter_map(restart).collect();
    let overlaps = |testimony: &Testimony| restarts.iter().any(|restart| testimony.first_seen.contains(restart));
    let together = || witnesses.iter().filter(|(_, testimony)| overlaps(testimony));
    let wait_millis = view.option(Target::Pool(pool.id), BOOT_WAIT).unwrap_or(0).saturating_mul(1000);
    let have_waited =
        together().filter(|(_, testimony)| testimony.running_millis >= wait_millis).map(|(node, _)| *node);
    let have_waited: BTreeSet<NodeId> = have_waited.collect();
    let domains = |test: &dyn Fn(&Node) -> bool| {
        let devices = view.devices.values().filter(|device| !view.is_given_up(device.id));
        let placed = devices.filter_map(|device| Some((view.node(device.node).filter(|node| test(node))?, device.id)));
        placed.map(|(node, device)| domain(node, device, pool.failure_domain)).collect::<BTreeSet<_>>().len()
    };
    // If only witnesses are online, the domains that are down have failed too (R7). Three replicas on three hosts need that.
    let witnessed = domains(&|node| have_waited.contains(&node.id));
    let are_alone = witnessed > 1 && domains(&|node| answers(node.state) && !have_waited.contains(&node.id)) == 0;
    let failed = if are_alone { domains(&|_| true) } else { witnessed };
    // While the volume changes its pool, the stronger promise holds.
    let pools = view.pools_of(volume).filter_map(|pool| view.pools.get(&pool));
    let tolerates = pools.map(|pool| pool.scheme.tolerates()).max().unwrap_or(0);
    Extent { nodes: together().map(|(node, _)| *node).collect(), is_beyond_tolerance: failed > tolerates }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Command, NodeState};
    use xsan_types::VolumeId;

    /// The incarnations of device 1 in the journal set, and after its host's power loss.
    const BEFORE: Incarnation = Incarnation(10);
    const AFTER: Incarnation = Incarnation(11);

    /// `witnesses`: each with its running time in seconds, and the incarnation under which it first saw device 1.
    fn is_proven(member: Incarnation, witnesses: &[(u32, u64, Incarnation)]) -> bool {
        is_proven_for("rs(2,1)", 4, member, witnesses)
    }

    /// The same for another scheme, when only the first hosts of four are `online`.
    fn is_proven_for(scheme: &str, online: u32, member: Incarnation, witnesses: &[(u32, u64, Incarnation)]) -> bool {
        let mut view = crate::testing::cluster(4, scheme);
        for node in (online + 1..=4).map(NodeId) {
            view.apply(&Command::SetNodeState { node, state: NodeState::Down }).expect("set");
        }
        let testimony = |&(node, seconds, seen): &(u32, u64, Incarnation)| {
            let (own, first_seen) = (vec![DeviceId(node.into())], vec![(DeviceId(1), seen)]);
            (NodeId(node), Testimony { running_millis: seconds * 1000, own, first_seen })
        };
        let members = [SetMember { device: DeviceId(1), incarnation: member }];
        extent(&view, &view.volumes[&VolumeId(1)], &members, &witnesses.iter().map(testimony).collect())
            .is_beyond_tolerance
    }

    #[test]
    fn only_power_losses_that_overlap_exceed_the_tolerance() {
        assert!(is_proven(BEFORE, &[(1, 20, AFTER), (2, 300, AFTER)]));
        assert!(!is_proven(BEFORE, &[(1, 20, AFTER)]), "one host is tolerated");
        assert!(!is_proven(BEFORE, &[(1, 20, AFTER), (2, 900, BEFORE)]), "h2 had recovered before h1 failed");
        assert!(!is_proven(AFTER, &[(1, 20, AFTER), (2, 20, AFTER)]), "the member is newer than the power cut");
        assert!(!is_proven(BEFORE, &[(2, 20, AFTER), (3, 20, AFTER)]), "the member's host is no witness");
    }

    #[test]
    fn two_witnesses_are_enough_for_three_replicas_only_if_no_other_host_is_online() {
        let (scheme, two) = ("replica(3)", [(1, 20, AFTER), (2, 20, AFTER)]);
        assert_eq!([2, 3].map(|online| is_proven_for(scheme, online, BEFORE, &two)), [true, false]);
        assert!(!is_proven_for(scheme, 1, BEFORE, &two[..1]));
    }

    #[test]
    fn a_reopened_device_does_not_count_as_restarted_by_an_earlier_power_cut() {
        let first = [1, 2, 3].map(|number| (DeviceId(number), AFTER)).into();
        let now: IncarnationOf = Box::new(|device| [Some(AFTER), Some(Incarnation(12)), None][device.0 as usize - 1]);
        assert_eq!(unchanged(&first, Some(&now)), [DeviceId(1)]);
    }

    #[test]
    fn hosts_that_start_slowly_are_waited_for() {
        assert!(!is_proven(BEFORE, &[(1, 20, AFTER), (2, 3, AFTER)]));
    }
}
