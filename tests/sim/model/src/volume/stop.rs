//! Clean stops (docs/design/hosts.md#a-clean-stop): a daemon closes its members, flushes, and writes a stop record. Its host then reboots.
//!
//! That counts as no failure, so every acknowledged write must survive any number of clean stops.

use super::failure::{Kept, Stop, stop};
use super::state::{Condition, InFlight, Member, Owner, Phase, State};
use super::{Volume, VolumeRule as Rule};
use crate::check::Steps;

fn members_on(state: &mut State, node: u8) -> impl Iterator<Item = &mut Member> {
    let members = state.sets.iter_mut().flat_map(|set| set.members.iter_mut().take(usize::from(set.size)));
    members.filter(move |member| member.node == node)
}

impl Volume {
    pub(super) fn stop_steps(&self, state: &State, steps: &mut Steps<State>) {
        for node in (0..self.bounds.hosts()).filter(|node| state.node(*node).is_up) {
            if state.stopping.has(node) {
                steps.add(self.rebooted(state, node), || format!("n{node} writes its stop record, and powers off"));
            } else if state.left.stops > 0 && state.node(node).in_flight == InFlight::Nothing {
                steps.add_failure(self.flushed(state, node), || format!("n{node} closes its members, and flushes"));
            }
        }
    }

    /// Progress: while nothing has failed, any one running member is enough for the newest successor.
    pub(super) fn waits_after_clean_stops(&self, state: &State) -> bool {
        let has_answer = |owner: &&Owner| {
            let Some(set) = owner.set.map(|set| state.set(set)) else { return false };
            owner.closed.iter().any(|place| state.node(set.members[usize::from(place)].node).is_up)
        };
        let successors =
            state.owners.iter().filter(|it| it.phase == Phase::Closing && it.generation == state.register.generation);
        // With `outage`, a node that has recovered no longer counts as failed.
        self.bounds.budget.stops > 0
            && !self.bounds.outage
            && state.failed.is_empty()
            && successors.filter(has_answer).any(|owner| !self.has_whole_source(state, owner))
    }

    fn flushed(&self, state: &State, node: u8) -> State {
        let mut next = *state;
        next.left.stops -= 1;
        next.stopping.add(node);
        if self.hold(Rule::StopCloses) {
            next.nodes[usize::from(node)].closed = u8::MAX;
        }
        if self.hold(Rule::StopFlushes) {
            members_on(&mut next, node).for_each(|member| member.durable = member.stored);
        }
        next
    }

    fn rebooted(&self, state: &State, node: u8) -> State {
        let mut next = *state;
        let before: Vec<Condition> = members_on(&mut next, node).map(|member| member.condition).collect();
        stop(&mut next, node, Stop::PowerLoss(Kept::Nothing));
        for (member, before) in members_on(&mut next, node).zip(before) {
            let is_listed =
                before == Condition::Whole || before == Condition::Flushed && !self.hold(Rule::StopKeepsState);
            if is_listed && self.hold(Rule::StopIsRecorded) {
                member.condition = Condition::Whole;
                if before == Condition::Flushed {
                    // Its marks went with the power, so the record describes only what was left.
                    member.answered = member.answered & member.stored;
                }
            }
        }
        self.note_stop(&mut next, node, true);
        next
    }
}
