//! Decides which links to probe, and which are broken. Pure: results of probes and the time come in.
//!
//! A verdict needs evidence, and elapsed time alone is none: a process that was stalled must not blame its links.

use crate::clock::{ClusterTime, Reading};
use crate::report::{FaultReport, LinkFault, LinkReport};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::NodeId;

/// One link is probed this often without cause, whatever the size of the cluster.
const ROUTINE_EVERY: Duration = Duration::from_secs(1);
/// Large messages are lost when this many pings were answered during probes that failed. One probe sends at most 12
/// before its connection counts as lost, so a single stalled connection is no verdict.
const PINGS_MIN: u32 = 16;
/// A peer is unreachable when it has answered nothing for this long, in at least [`SILENT_PROBES_MIN`] probes.
const SILENT_FOR: Duration = Duration::from_secs(4);
const SILENT_PROBES_MIN: u32 = 3;
/// How long a sign of life counts. Less than [`SILENT_FOR`], so that a dead peer is not both unreachable and running.
const RUNNING_FOR: Duration = Duration::from_secs(3);
/// This process was stalled if it has not looked for due probes for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// How long all peers of a host that was stalled may need to reach it again.
const RETURN_TAKES: Duration = Duration::from_secs(5);

/// The result of one probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probed {
    /// The large message was answered.
    Passed,
    /// It waited behind other requests on a connection that works.
    Busy,
    /// Its connection was lost, or could not be made.
    Failed {
        /// Small messages that were answered meanwhile.
        pings: u32,
    },
}

/// The probes that have failed since the last one that passed.
#[derive(Clone, Copy, Debug, Default)]
struct Failures {
    pings: u32,
    /// When the probes without any answer began, and how many there were.
    silent: Option<(Moment, u32)>,
    verdict: Option<(LinkFault, Moment)>,
    /// The peer has ended a silence, and the probes still fail.
    has_returned: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    /// When the last probe began; `None`: the next one is due now.
    probed_at: Option<Moment>,
    is_probing: bool,
    heard_at: Option<Moment>,
    /// The process of the peer that last sent a probe.
    instance: Option<u64>,
    failures: Option<Failures>,
    /// The fault of the direct link, while a relay replaces it. All other fields describe the route in use.
    bypassed: Option<FaultReport>,
    /// When the peer last ended a silence.
    returned_at: Option<Moment>,
    /// The peer's wall clock. It still counts while the peer is offline, unless most clocks contradict it.
    clock: Option<Reading>,
}

impl Link {
    /// Records a sign of life. Only the first return counts while probes fail, so that a link that works in one direction is reported.
    fn hear(&mut self, now: Moment) {
        let was_silent = self.heard_at.replace(now).is_none_or(|at| now.since(at) >= SILENT_FOR);
        if let Some(failures) = self.failures.as_mut().filter(|failures| was_silent && !failures.has_returned) {
            (failures.has_returned, self.returned_at) = (true, Some(now));
        }
    }
}

/// The links of one host.
#[derive(Debug, Default)]
pub struct Monitor {
    links: BTreeMap<NodeId, Link>,
    routine_at: Moment,
    /// The last call of [`Monitor::due`].
    ticked_at: Option<Moment>,
    /// Since when this process has run without a stall.
    resumed_at: Moment,
    /// See [`LinkReport::slow_witness_rate`].
    pub(super) slow_witness_rate: Option<u64>,
}

impl Monitor {
    /// The peers to probe now: new ones, those whose connections or probes fail, and one more in turn.
    /// Each gets one probe at a time. Links to nodes that are not among `peers` are forgotten.
    pub(super) fn due(&mut self, peers: &[NodeId], failing: &[NodeId], now: Moment) -> Vec<NodeId> {
        self.links = peers.iter().map(|peer| (*peer, self.links.get(peer).copied().unwrap_or_default())).collect();
        if self.is_stalled(now) {
            self.resumed_at = now;
            self.links
                .values_mut()
                .filter_map(|link| link.failures.as_mut())
                .for_each(|failures| failures.silent = None);
        }
        self.ticked_at = Some(now);
        let mut routine = None;
        if now >= self.routine_at {
            self.routine_at = now.after(ROUTINE_EVERY);
            let healthy = self.links.iter().filter(|(_, link)| !link.is_probing && link.failures.is_none());
            routine = healthy.min_by_key(|(_, link)| link.probed_at).map(|(peer, _)| *peer);
        }
        let mut due = Vec::new();
        for (&peer, link) in self.links.iter_mut().filter(|(_, link)| !link.is_probing) {
            if link.probed_at.is_none() || link.failures.is_some() || failing.contains(&peer) || routine == Some(peer) {
                (link.probed_at, link.is_probing) = (Some(now), true);
                due.push(peer);
            }
        }
        due
    }

    /// The last peer has been removed, so its clock must not count any longer.
    pub(super) fn forget_peers(&mut self) {
        self.links.clear();
    }

    fn is_stalled(&self, now: Moment) -> bool {
        self.ticked_at.is_none_or(|at| now.since(at) >= STALLED_AFTER)
    }

    /// A probe has ended.
    pub(super) fn record(&mut self, peer: NodeId, probed: Probed, now: Moment) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.is_probing = false;
        let pings = match probed {
            Probed::Busy => return,
            Probed::Passed => {
                link.hear(now);
                link.failures = None;
                return;
            }
            Probed::Failed { pings } => pings,
        };
        if pings > 0 {
            link.hear(now);
        }
        let failures = link.failures.get_or_insert_default();
        let fault = if pings > 0 {
            (failures.pings, failures.silent) = (failures.pings.saturating_add(pings), None);
            (failures.pings >= PINGS_MIN).then_some(LinkFault::LargeMessagesLost)
        } else {
            let began = link.probed_at.unwrap_or(now).max(self.resumed_at);
            let (since, probes) = failures.silent.get_or_insert((began, 0));
            *probes = probes.saturating_add(1);
            (*probes >= SILENT_PROBES_MIN && now.since(*since) >= SILENT_FOR).then_some(LinkFault::Unreachable)
        };
        let Some(fault) = fault.filter(|fault| failures.verdict.is_none_or(|(known, _)| known != *fault)) else {
            return;
        };
        failures.verdict = Some((fault, now));
        match fault {
            LinkFault::Unreachable => failures.pings = 0,
            // The cause may be this host's own port, and then all its links are affected.
            LinkFault::LargeMessagesLost => self.links.values_mut().for_each(|link| link.probed_at = None),
        }
    }

    /// A probe of the process `instance` of a peer has arrived. Answers whether this host's probes of that peer fail.
    pub(super) fn heard(&mut self, peer: NodeId, instance: u64, now: Moment) -> bool {
        let was_unreachable = self.fault(peer) == Some(LinkFault::Unreachable);
        let Some(link) = self.links.get_mut(&peer) else { return false };
        let fails = link.failures.is_some();
        link.hear(now);
        if link.instance.replace(instance) != Some(instance) && was_unreachable {
            // It was not running, which says nothing about the link.
            link.failures = Some(Failures::default());
        }
        fails
    }

    /// A peer has answered a probe with its wall clock.
    pub(super) fn set_clock(&mut self, peer: NodeId, reading: Reading) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.clock = Some(reading);
        }
    }

    pub(super) fn set_bypassed(&mut self, peer: NodeId, fault: Option<FaultReport>) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.bypassed = fault;
        }
    }

    /// The known wall clocks of the peers.
    pub(super) fn clocks(&self, now: Moment) -> Vec<u64> {
        self.links.values().filter_map(|link| Some(link.clock?.millis_at(now))).collect()
    }

    /// Forgets the wrong clocks of peers that do not answer. Those cannot report them, and a second wrong clock would win unseen.
    pub(super) fn forget_wrong_clocks(&mut self, own_millis: u64, now: Moment) {
        let time = ClusterTime::of_clocks(own_millis, self.clocks(now));
        for link in self.links.values_mut().filter(|link| link.failures.is_some()) {
            link.clock.take_if(|clock| time.outvotes(clock.millis_at(now)));
        }
    }

    /// What is wrong with the link to a peer.
    pub(crate) fn fault(&self, peer: NodeId) -> Option<LinkFault> {
        Some(self.links.get(&peer)?.failures?.verdict?.0)
    }

    /// The state of all links.
    pub fn report(&self, now: Moment) -> LinkReport {
        let faults = self.links.iter().filter_map(|(&peer, link)| {
            let (fault, since) = link.failures?.verdict?;
            Some((peer, FaultReport { fault, seconds: now.since(since).as_secs() }))
        });
        let recent = |event: fn(&Link) -> Option<Moment>, within: Duration| {
            let links = self.links.iter().filter(|(_, link)| event(link).is_some_and(|at| now.since(at) < within));
            links.map(|(&peer, _)| peer).collect()
        };
        LinkReport {
            faults: faults.collect(),
            bypassed: self.links.iter().filter_map(|(&peer, link)| Some((peer, link.bypassed?))).collect(),
            running: recent(|link| link.heard_at, RUNNING_FOR),
            returned: recent(|link| link.returned_at, RETURN_TAKES),
            has_resumed: self.is_stalled(now) || now.since(self.resumed_at) < RETURN_TAKES,
            slow_witness_rate: self.slow_witness_rate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn at(seconds: u64) -> Moment {
        Moment::default().after(Duration::from_secs(seconds))
    }

    /// Probes of one peer, each with the second at which it ends.
    fn after(probes: &[(u64, Probed)]) -> Monitor {
        let (mut monitor, mut now) = (Monitor::default(), at(0));
        for &(end, probed) in probes {
            assert_eq!(monitor.due(&[PEER], &[PEER], now), [PEER]);
            now = at(end);
            monitor.record(PEER, probed, now);
        }
        monitor
    }

    #[test]
    fn a_healthy_host_sends_one_probe_a_second_and_reaches_every_peer_in_turn() {
        let (mut monitor, peers) = (Monitor::default(), (2..=100).map(NodeId).collect::<Vec<_>>());
        let mut probed = Vec::new();
        for second in 0..100 {
            let due = monitor.due(&peers, &[], at(second));
            assert_eq!(due.len(), if second == 0 { peers.len() } else { 1 });
            due.iter().for_each(|peer| monitor.record(*peer, Probed::Passed, at(second)));
            probed.extend(due);
        }
        assert_eq!(probed[peers.len()..], peers);
    }

    #[test]
    fn stalls_and_busy_connections_break_no_link() {
        let (stalled, frozen) = (Probed::Failed { pings: 12 }, Probed::Failed { pings: 0 });
        assert_eq!(after(&[(3, stalled), (13, Probed::Busy), (23, Probed::Busy)]).fault(PEER), None);
        assert_eq!(after(&[(3, stalled), (4, Probed::Passed), (7, stalled)]).fault(PEER), None);
        assert_eq!(after(&[(60, frozen), (120, frozen)]).fault(PEER), None);
    }

    #[test]
    fn a_link_that_loses_large_messages_is_broken_until_one_passes() {
        let failed = Probed::Failed { pings: 12 };
        let mut monitor = after(&[(3, failed), (6, failed)]);
        monitor.heard(PEER, 1, at(6));
        assert_eq!(monitor.fault(PEER), Some(LinkFault::LargeMessagesLost));
        assert_eq!(after(&[(3, failed), (6, failed), (7, Probed::Passed)]).fault(PEER), None);
    }

    #[test]
    fn a_host_that_was_frozen_does_not_blame_its_links() {
        let silent = Probed::Failed { pings: 0 };
        let mut monitor = after(&[(30, silent), (31, silent), (32, silent)]);
        assert!(monitor.fault(PEER).is_none() && monitor.report(at(32)).has_resumed);
        for second in 32..36 {
            monitor.due(&[PEER], &[], at(second));
            monitor.record(PEER, silent, at(second));
        }
        assert!(monitor.fault(PEER).is_some() && !monitor.report(at(35)).has_resumed);
    }

    #[test]
    fn a_silent_peer_returns_only_once_while_its_link_stays_broken() {
        let silent = Probed::Failed { pings: 0 };
        let mut monitor = after(&[(1, silent), (2, silent), (4, silent)]);
        monitor.links.get_mut(&PEER).expect("a link").instance = Some(1);
        let returns = [5, 15].map(|second| {
            monitor.heard(PEER, 1, at(second));
            monitor.report(at(second)).returned.contains(&PEER)
        });
        assert_eq!((returns, monitor.fault(PEER)), ([true, false], Some(LinkFault::Unreachable)));
    }

    #[test]
    fn the_clock_of_an_offline_peer_counts_unless_most_clocks_contradict_it() {
        let (right, wrong) = (1_000_000, 9_000_000);
        let left = |clocks: &[u64]| {
            let (mut monitor, peers) = (Monitor::default(), Vec::from_iter((1..).map(NodeId).take(clocks.len())));
            monitor.due(&peers, &[], at(1));
            for (&peer, &millis) in peers.iter().zip(clocks) {
                monitor.set_clock(peer, Reading { millis, at: at(1) });
            }
            monitor.record(peers[0], Probed::Failed { pings: 0 }, at(1));
            monitor.forget_wrong_clocks(right, at(1));
            monitor.clocks(at(1))
        };
        assert_eq!(left(&[wrong, right]), [right]);
        assert_eq!(left(&[right, wrong]), [right, wrong]);
        assert_eq!(left(&[wrong]), [wrong], "this host's clock may be the wrong one");
    }

    #[test]
    fn a_restarted_peer_is_not_unreachable() {
        let silent = Probed::Failed { pings: 0 };
        let mut monitor = after(&[(1, silent), (2, silent), (4, silent)]);
        assert_eq!(monitor.fault(PEER), Some(LinkFault::Unreachable));
        assert!(monitor.report(at(4)).running.is_empty());
        assert!(monitor.heard(PEER, 1, at(5)));
        assert_eq!(monitor.fault(PEER), None);
    }
}
