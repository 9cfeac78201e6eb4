//! Power cuts (docs/design/writes.md#power-cuts): how hosts prove that they lost power together, and what a guest that kept running is told.

use super::state::{BLOCKS_MAX, Member, NODES_MAX, State};
use super::{Volume, VolumeRule as Rule};
use crate::bits::Bits;
use crate::check::Steps;

/// The host of the guest. It has a member of the first set, as the host of an owner does.
const GUEST_HOST: u8 = 0;

/// What hosts and the guest remember.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Outage {
    /// Nodes whose process is, or will be, the first since a power loss.
    witnesses: Bits,
    /// Those of them that have reopened their device since.
    reopened: Bits,
    /// For each of them, the incarnation under which it first saw each node.
    first_seen: [[Option<u8>; NODES_MAX]; NODES_MAX],
    /// By block, the newest write that the running guest was promised before R7 withdrew that promise.
    promised: [u8; BLOCKS_MAX],
    has_guest_died: bool,
    is_suspect: bool,
}

impl Outage {
    /// Whether a volume in which `block` has `record` misleads the guest.
    pub(super) fn is_unnoticed(&self, state: &State, block: usize, record: u8) -> bool {
        !self.has_guest_died && !self.is_suspect && state.rank(record) < state.rank(self.promised[block])
    }
}

impl Volume {
    /// A process has ended, and forgets what it saw.
    pub(super) fn note_stop(&self, state: &mut State, node: u8, has_lost_power: bool) {
        if !self.bounds.outage {
            return;
        }
        let outage = &mut state.outage;
        outage.first_seen[usize::from(node)] = [None; NODES_MAX];
        outage.reopened.remove(node);
        if has_lost_power {
            outage.witnesses.add(node);
        } else {
            outage.witnesses.remove(node);
        }
        outage.has_guest_died |= has_lost_power && node == GUEST_HOST;
        // R7: a node that is down counts among the f if fewer than f + 1 others are online.
        let running = self.running(state);
        if running.count() <= self.bounds.f.into() {
            self.count_failure(state, Bits::below(self.bounds.hosts()) - running);
        }
    }

    /// A host has reopened its device. It remembers what it saw, and its guest keeps running.
    pub(super) fn note_reopening(&self, state: &mut State, node: u8) {
        if state.outage.witnesses.has(node) {
            state.outage.reopened.add(node);
        } else if self.bounds.outage && !self.hold(Rule::ReopeningIsNoOutage) {
            state.outage.witnesses.add(node);
        }
    }

    /// More than f nodes have failed. The guest does not know that.
    pub(super) fn note_promises(&self, state: &mut State) {
        for block in (0..BLOCKS_MAX).filter(|_| self.bounds.outage) {
            if state.rank(state.reported[block].newest) > state.rank(state.outage.promised[block]) {
                state.outage.promised[block] = state.reported[block].newest;
            }
        }
    }

    /// A witness asks the running nodes for their devices. Once it has seen all, it has recovered, unless a set still names it.
    pub(super) fn observe_steps(&self, state: &State, steps: &mut Steps<State>) {
        let nodes = || 0..self.bounds.hosts();
        for witness in state.outage.witnesses.iter().filter(|node| state.node(*node).is_up) {
            let mut next = *state;
            let seen = &mut next.outage.first_seen[usize::from(witness)];
            for node in nodes().filter(|node| state.node(*node).is_up) {
                seen[usize::from(node)].get_or_insert(state.node(node).incarnation);
            }
            let is_member = (0..state.set_count).any(|set| state.set(set).members().any(|(_, it)| it.node == witness));
            if nodes().all(|node| seen[usize::from(node)].is_some()) && !is_member {
                next.failed.remove(witness);
            }
            if next.outage != state.outage {
                steps.add(next, || format!("n{witness} sees the nodes that are running"));
            }
        }
    }

    /// P10.3: whether more than f nodes have lost power together with this member.
    pub(super) fn is_outage_proven(&self, state: &State, member: &Member) -> bool {
        if !self.bounds.outage || state.outage.reopened.has(member.node) {
            return false;
        }
        let first_seen = |witness: u8| state.outage.first_seen[usize::from(witness)][usize::from(member.node)];
        let Some(restarted) = first_seen(member.node).filter(|first| *first != member.incarnation) else {
            return false;
        };
        let overlaps = |witness: &u8| match self.hold(Rule::OutageOverlaps) {
            true => first_seen(*witness) == Some(restarted),
            false => first_seen(*witness).is_some(),
        };
        let witnesses: Bits = state.outage.witnesses.iter().filter(overlaps).collect();
        let are_alone = witnesses.count() > 1 && self.running(state) == witnesses;
        !self.hold(Rule::OutageProven) || witnesses.count() > self.bounds.f.into() || are_alone
    }

    fn running(&self, state: &State) -> Bits {
        (0..self.bounds.hosts()).filter(|node| state.node(*node).is_up).collect()
    }

    /// P10.4: the guest counts as running unless its host is a witness.
    pub(super) fn mark_for_survivor(&self, state: &mut State, is_partial: bool) {
        let may_run = !(state.outage.witnesses.has(GUEST_HOST) && state.node(GUEST_HOST).is_up);
        state.outage.is_suspect |= self.bounds.outage && is_partial && may_run && self.hold(Rule::SurvivorIsReported);
    }
}
