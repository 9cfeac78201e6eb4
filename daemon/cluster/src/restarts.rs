//! The records and the reports that restarts of guests need (docs/design/restarts.md). The format is in docs/format/guests.md.

pub use crate::attempts::{Attempt, Due, Outcome, Restart};
use crate::guests::{GuestId, GuestRecord, Packed};
use raft_meta::records::RECORD_BYTES_MAX;
use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::NodeId;

/// The records that the files of a guest may take.
const PIECES: usize = 4;
const PIECE_BYTES: usize = RECORD_BYTES_MAX - 8;

/// What a rule selects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Selector {
    /// Every guest.
    All,
    /// The guests that have a volume with this label.
    Label(String),
    /// One guest.
    Guest(GuestId),
}

/// What applies to a guest. Among the rules of its labels, the least one does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rule {
    /// It is restarted.
    pub is_on: bool,
    /// Its order in a restart, a failover and a drill.
    pub order: u16,
}

/// The rules of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules(pub BTreeMap<Selector, Rule>);

impl Record for Rules {
    const TABLE: Table = Table::Plans;
}

impl Selector {
    /// Whether it selects a guest.
    pub fn has(&self, view: &MetaState, id: GuestId, guest: &GuestRecord) -> bool {
        match self {
            Self::All => true,
            Self::Label(label) => {
                guest.parts.volumes(view).any(|it| xsan_api::Labels::from(view.labels(it, None)).matches(label))
            }
            Self::Guest(other) => *other == id,
        }
    }
}

impl Rules {
    /// Those of the cluster.
    pub fn of(view: &MetaState) -> Self {
        view.record(None, "restarts").ok().flatten().unwrap_or_default()
    }

    /// Stores them.
    pub fn set(&self, view: &MetaState, records: &mut Transaction) {
        records.set(view, None, "restarts", (!self.0.is_empty()).then_some(self));
    }

    /// Whether any of them turns restarts on.
    pub fn are_used(&self) -> bool {
        self.0.values().any(|rule| rule.is_on)
    }

    /// The most specific one that selects a guest.
    pub fn of_guest(&self, view: &MetaState, id: GuestId, guest: &GuestRecord) -> Option<Rule> {
        let of_labels = || {
            let labels = self.0.iter().take_while(|(it, _)| !matches!(it, Selector::Guest(_)));
            labels.filter(|(it, _)| **it != Selector::All && it.has(view, id, guest)).map(|(_, rule)| rule).min()
        };
        self.0.get(&Selector::Guest(id)).or_else(of_labels).or_else(|| self.0.get(&Selector::All)).copied()
    }

    /// The order of a guest, unless its restarts are off.
    pub fn order(&self, view: &MetaState, id: GuestId, guest: &GuestRecord) -> Option<u16> {
        self.of_guest(view, id, guest).filter(|rule| rule.is_on && !guest.restart.is_drill).map(|rule| rule.order)
    }
}

/// The encoded UEFI variables and TPM state that a guest has now. They are secrets.
pub struct Files(pub Vec<u8>);

fn piece_name(id: GuestId, number: usize) -> String {
    format!("guest/~{id}/{number}")
}

impl Files {
    /// Those of a guest, if they are stored.
    pub fn of(view: &MetaState, id: GuestId) -> Option<Self> {
        let pieces = (0..PIECES).map_while(|number| view.record::<Packed>(None, &piece_name(id, number)).ok()?);
        Packed(pieces.flat_map(|piece| piece.0).collect()).unpack().map(Self)
    }

    /// Sets or removes them. Returns the bytes that they take, or `None` if they are too large and were removed.
    pub fn set(view: &MetaState, records: &mut Transaction, id: GuestId, files: Option<&Self>) -> Option<usize> {
        let packed = files.map_or_default(|files| Packed::of(&files.0).0);
        let fitting = (packed.len() <= PIECES * PIECE_BYTES).then_some(&packed[..]);
        let mut pieces = fitting.unwrap_or_default().chunks(PIECE_BYTES).map(|piece| Packed(piece.to_vec()));
        (0..PIECES).for_each(|number| records.set(view, None, &piece_name(id, number), pieces.next().as_ref()));
        fitting.map(<[u8]>::len)
    }
}

/// What a node reports while restarts are in use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// The nodes whose lease it has not renewed for so long that it must have expired.
    pub silent: BTreeSet<NodeId>,
    /// The voters that it knows.
    pub voters: BTreeSet<NodeId>,
    /// The memory that guests may have; 0 unless it has libvirt and a lease.
    pub memory_bytes: u64,
    /// For each set of needs that it has checked, what it lacks.
    pub lacks: BTreeMap<u64, Option<String>>,
    /// The service `xsan-guests` runs.
    pub has_deputy: bool,
}

/// The nodes that decide on leases.
#[derive(Clone, Debug, Default)]
pub struct Jury {
    /// All nodes.
    pub nodes: BTreeSet<NodeId>,
    /// Those that vote in the metadata.
    pub voters: BTreeSet<NodeId>,
}

impl Jury {
    /// That of a cluster with these voters.
    pub fn of(view: &MetaState, voters: BTreeSet<NodeId>) -> Self {
        Self { nodes: view.nodes.keys().copied().filter(|node| view.node(*node).is_some()).collect(), voters }
    }

    /// Whether these nodes suffice to find a host silent.
    pub fn convicts(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        [&self.nodes, &self.voters].iter().all(|all| 2 * all.iter().filter(|node| agrees(**node)).count() > all.len())
    }

    /// Whether the answers of these nodes renew a lease: the others could not find its host silent.
    pub fn renews(&self, answered: &BTreeSet<NodeId>) -> bool {
        !self.convicts(|node| !answered.contains(&node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_quorum_ends_no_lease_while_half_of_the_nodes_answer() {
        let nodes = |numbers: &[u32]| BTreeSet::from_iter(numbers.iter().copied().map(NodeId));
        let jury = Jury { nodes: nodes(&[1, 2, 3, 4, 5, 6]), voters: nodes(&[1, 2, 3]) };
        let renews = [&[4, 5, 6][..], &[1, 2], &[1, 4], &[4, 5]].map(|answered| jury.renews(&nodes(answered)));
        assert_eq!(renews, [true, true, false, false]);
    }

    #[test]
    fn the_records_have_the_documented_bytes() {
        let attempt = Attempt { node: NodeId(3), millis: 9, outcome: Some(Outcome::Postponed("p".into())) };
        let (due, former) =
            (Some(Due { order: 7, since_millis: 8, is_imported: true, stays_off: false }), [NodeId(2)].into());
        let restart = Restart { guard: Some(Err("e".into())), due, former, attempts: vec![attempt], is_drill: true };
        assert_eq!(
            postcard::to_vec(&restart).unwrap(),
            b"\x01\x01\x01e\x01\x07\x08\x01\x00\x01\x02\x01\x03\x09\x01\x02\x01p\x01"
        );
        let rules = [(Selector::All, 1), (Selector::Label("l".into()), 2), (Selector::Guest(GuestId(5)), 3)];
        let rules = Rules(rules.map(|(selector, order)| (selector, Rule { is_on: order != 2, order })).into());
        assert_eq!(postcard::to_vec(&rules).unwrap(), b"\x03\x00\x01\x01\x01\x01l\x00\x02\x02\x05\x01\x03");
    }
}
