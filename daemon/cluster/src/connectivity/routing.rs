//! Decides which routes to a peer are tried, and when its direct link is reported or used again (docs/design/hosts.md#relays). Pure.

use crate::report::{FaultReport, LinkFault};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::NodeId;

/// A link that has failed is used again when it has worked for this long.
const STEADY_FOR: Duration = Duration::from_secs(5);
/// A link is reported after this many failures of one kind.
const FAILURES_MIN: u32 = 3;

/// The relay that connections pass through; `None` is the direct link.
pub(super) type Route = Option<NodeId>;

/// The hosts that could relay.
pub(super) struct Relays {
    pub voters: Vec<NodeId>,
    pub others: Vec<NodeId>,
    pub witness: Option<NodeId>,
}

impl Relays {
    /// The routes of one search, in order. Consecutive rounds cover all relays, and the voters soonest.
    pub(super) fn routes(&self, current: Route, round: usize) -> Vec<Route> {
        let pick = |nodes: &[NodeId], count: usize| -> Vec<NodeId> {
            let first = round * count % nodes.len().max(1);
            nodes.iter().cycle().skip(first).take(count.min(nodes.len())).copied().collect()
        };
        let mut relays = [pick(&self.voters, 2), pick(&self.others, 1)].concat();
        relays.sort_by_key(|relay| Some(*relay) == self.witness);
        let alternatives = [None].into_iter().chain(relays.into_iter().map(Some));
        [current].into_iter().chain(alternatives.filter(|route| *route != current)).collect()
    }
}

/// The probes of a direct link while a relay replaces it.
#[derive(Default)]
pub(super) struct DirectLink {
    /// The kind of the latest failures, their number, and the time of the last one.
    failures: Option<(LinkFault, u32, Moment)>,
    verdict: Option<(LinkFault, Moment)>,
}

impl DirectLink {
    /// Records a probe that has failed while the relay worked.
    pub(super) fn failed(&mut self, fault: LinkFault, now: Moment) {
        let count =
            self.failures.filter(|(kind, ..)| *kind == fault).map_or(1, |(_, count, _)| count.saturating_add(1));
        self.failures = Some((fault, count, now));
        if count == FAILURES_MIN {
            self.verdict = Some((fault, self.verdict.map_or(now, |(_, since)| since)));
        }
    }

    /// Whether a probe that passes at `now` ends the use of the relay. The first one does: a relay can win a search by chance,
    /// for example while the peer starts.
    pub(super) fn is_steady(&self, now: Moment) -> bool {
        self.failures.is_none_or(|(.., at)| now.since(at) >= STEADY_FOR)
    }

    pub(super) fn report(&self, now: Moment) -> Option<FaultReport> {
        self.verdict.map(|(fault, since)| FaultReport { fault, seconds: now.since(since).as_secs() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn searches_of_bounded_size_cover_all_relays_and_the_voters_first() {
        let relays =
            Relays { voters: (1..=5).map(NodeId).collect(), others: (6..=98).map(NodeId).collect(), witness: None };
        let tried =
            |rounds| (0..rounds).flat_map(|round| relays.routes(None, round)).flatten().collect::<BTreeSet<_>>();
        assert_eq!((tried(1).len(), tried(93).len()), (3, 98));
        assert!(relays.voters.iter().all(|voter| tried(3).contains(voter)));
        let [witness, current, other] = [1, 2, 6].map(|node| Some(NodeId(node)));
        assert_eq!(Relays { witness, ..relays }.routes(current, 0), [current, None, other, witness]);
    }

    #[test]
    fn a_flapping_link_is_reported_and_stays_unused() {
        let (mut link, at) = (DirectLink::default(), |seconds| Moment(0).after(Duration::from_secs(seconds)));
        assert!(link.is_steady(at(0)));
        for second in [0, 4, 8] {
            assert_eq!(link.report(at(second)), None);
            link.failed(LinkFault::Unreachable, at(second));
            assert!(!link.is_steady(at(second + 3)));
        }
        assert!(link.report(at(11)).is_some() && link.is_steady(at(13)));
    }
}
