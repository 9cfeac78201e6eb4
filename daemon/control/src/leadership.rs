//! Which voter should lead a cluster with a witness (docs/design/hosts.md#the-witness).
//! Only the leader's neighbors can use the metadata, so it is the voter with the most working links, and a host before the witness.

use std::collections::BTreeMap;
use std::time::Duration;
use xsan_cluster::witness::Contacts;
use xsan_env::Moment;
use xsan_types::NodeId;

/// A link without a message for so long is broken: two have been lost.
const HEARD_WITHIN: Duration = Duration::from_millis(600);
/// How long another voter must have more links. Voters notice the death of a node at slightly different times.
const MORE_LINKS_FOR: Duration = Duration::from_millis(450);
/// How long the witness keeps the lead without need. A new leader restarts the timeouts of a running failover.
const SAME_LINKS_FOR: Duration = Duration::from_secs(5);
/// The leader accepts no proposals during a transfer, so one that has failed is not repeated at once.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What one voter knows of the links of the others.
#[derive(Debug, Default)]
pub struct Leadership {
    received: BTreeMap<NodeId, (Moment, Contacts)>,
    /// A better leader, whether it has more links, and when the lead is due to be transferred.
    successor: Option<(NodeId, bool, Moment)>,
}

impl Leadership {
    /// Records a message.
    pub fn receive(&mut self, from: NodeId, contacts: Contacts, now: Moment) {
        self.received.insert(from, (now, contacts));
    }

    fn heard(&self, now: Moment) -> impl Iterator<Item = (NodeId, &Contacts)> {
        let recent = self.received.iter().filter(move |(_, (at, _))| now.since(*at) < HEARD_WITHIN);
        recent.map(|(node, (_, contacts))| (*node, contacts))
    }

    fn linked(&self, own: NodeId, now: Moment) -> impl Iterator<Item = (NodeId, &Contacts)> {
        self.heard(now).filter(move |(_, contacts)| contacts.hears.contains(&own))
    }

    /// The next message of `own`.
    pub fn contacts(&self, own: NodeId, now: Moment) -> Contacts {
        Contacts { hears: self.heard(now).map(|(node, _)| node).collect(), links: self.linked(own, now).count() }
    }

    /// The voter to which `own` should transfer the lead now.
    pub fn decide(&mut self, own: NodeId, leads: bool, witness: NodeId, now: Moment) -> Option<NodeId> {
        let present = (self.linked(own, now).count(), own != witness);
        let best = self.linked(own, now).map(|(node, contacts)| ((contacts.links, node != witness), node)).max();
        let known = self.successor.take();
        let ((links, _), node) = best.filter(|(rank, _)| leads && *rank > present)?;
        let is_urgent = links > present.0;
        let delay = if is_urgent { MORE_LINKS_FOR } else { SAME_LINKS_FOR };
        let due = known.filter(|it| (it.0, it.1) == (node, is_urgent)).map_or(now.after(delay), |it| it.2);
        self.successor = Some((node, is_urgent, if now < due { due } else { now.after(RETRY_AFTER) }));
        (now >= due).then_some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [u32; 3] = [0, 1, 2];
    const WITNESS: u32 = 2;

    /// The leaders of half a minute, after the messages `lost` have stopped arriving.
    fn leaders(first: u32, lost: &[(u32, u32)]) -> Vec<u32> {
        let (mut voters, mut leaders) = (NODES.map(|_| Leadership::default()), vec![first]);
        for (beat, own) in (0..120).flat_map(|beat| NODES.map(|own| (beat, own))) {
            let now = Moment(0).after(Duration::from_millis(250 * beat + 80 * u64::from(own)));
            let contacts = voters[own as usize].contacts(NodeId(own), now);
            for to in NODES.into_iter().filter(|to| *to != own && (beat < 8 || !lost.contains(&(own, *to)))) {
                voters[to as usize].receive(NodeId(own), contacts.clone(), now);
            }
            let leads = beat >= 8 && leaders.last() == Some(&own);
            leaders.extend(voters[own as usize].decide(NodeId(own), leads, NodeId(WITNESS), now).map(|node| node.0));
        }
        leaders
    }

    #[test]
    fn the_lead_goes_to_the_voter_that_a_broken_link_does_not_touch() {
        for (one, other) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            for first in NODES {
                let mut expected = vec![first, 3 - one - other];
                expected.dedup();
                assert_eq!(leaders(first, &[(one, other)]), expected);
                assert_eq!(leaders(first, &[(one, other), (other, one)]), expected);
            }
        }
    }

    #[test]
    fn a_host_leads_unless_a_link_is_broken() {
        let dead = [(1, 0), (0, 1), (1, 2), (2, 1)];
        assert_eq!([leaders(0, &[]), leaders(0, &dead)], [[0], [0]]);
        assert_eq!([leaders(WITNESS, &[]), leaders(WITNESS, &dead)], [[WITNESS, 1], [WITNESS, 0]]);
    }
}
