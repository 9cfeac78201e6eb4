//! The hosts that may have a newer history of the metadata (docs/design/history.md#keeping-garbage).

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::NodeId;

/// The hosts that a start has missed. It spreads with greetings. Bytes: docs/format/history.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmet {
    /// Those that this host has not asked since.
    pub hosts: BTreeSet<NodeId>,
    /// The time of the latest such start, in milliseconds since 1970.
    pub missed_at: u64,
    /// The operator has confirmed that no start until this time followed a restore.
    confirmed_until: u64,
}

impl Unmet {
    /// What a start at `now` adds. A confirmation that is known does not cover it, whatever the clocks say.
    pub(super) fn of_start(&self, hosts: BTreeSet<NodeId>, now: u64) -> Self {
        Self { hosts, missed_at: now.max(self.confirmed_until.saturating_add(1)), confirmed_until: 0 }
    }

    pub(super) fn of_confirmation(until: u64) -> Self {
        Self { confirmed_until: until, ..Self::default() }
    }

    /// Without the hosts.
    pub(super) fn confirmation(&self) -> Self {
        Self::of_confirmation(self.confirmed_until)
    }

    /// Returns whether there was anything to learn.
    pub(super) fn merge(&mut self, other: Self) -> bool {
        let before = self.clone();
        self.confirmed_until = self.confirmed_until.max(other.confirmed_until);
        if self.missed_at <= self.confirmed_until {
            self.hosts.clear();
        }
        if other.missed_at > self.confirmed_until && !other.hosts.is_empty() {
            self.hosts.extend(other.hosts);
            self.missed_at = self.missed_at.max(other.missed_at);
        }
        *self != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(host: u32, now: u64) -> Unmet {
        Unmet::default().of_start([NodeId(host)].into(), now)
    }

    #[test]
    fn a_confirmation_ends_earlier_doubts_for_good_and_no_later_one() {
        let mut unmet = start(1, 100);
        assert!(unmet.merge(Unmet::of_confirmation(100)) && unmet.hosts.is_empty());
        assert!(!unmet.merge(start(1, 100)), "a host that has not heard of it brings the doubt back");
        assert!(unmet.merge(unmet.of_start([NodeId(2)].into(), 50)), "a clock that went back hides a start");
        assert!(!unmet.merge(Unmet::of_confirmation(100)));
        assert_eq!(unmet.hosts, [NodeId(2)].into());
    }

    #[test]
    fn version_1_keeps_its_bytes() {
        let unmet = Unmet { confirmed_until: 5, ..start(3, 300) };
        assert_eq!(postcard::to_vec(&unmet).expect("only numbers"), [1, 3, 0xac, 2, 5]);
    }
}
