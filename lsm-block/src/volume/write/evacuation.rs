//! Seals the journal before a working set is replaced, so that guests wait for no copy
//! (docs/design/hosts.md#journals-leave-before-their-host).

use super::journal::Segment;
use super::set_change::GROW_MAX;
use super::{SetEvent, Writer};
use crate::volume::context::Event;
use crate::volume::shared::{ServingSet, Shared};
use xsan_env::Moment;
use xsan_types::DeviceId;

/// How far the journal is emptied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evacuation {
    None,
    /// The segments below this number are being sealed, while guests continue.
    Sealing(u64),
    /// Since then, writes are held while the rest is sealed.
    Holding(Moment),
}

impl Evacuation {
    pub(super) fn holds_writes(self) -> bool {
        matches!(self, Self::Holding(_))
    }
}

/// Whether `set` has a member on a departing host, and a set of the same size without one is possible.
pub(in crate::volume) fn can_leave_departing(shared: &Shared, set: &ServingSet, excluded: &[DeviceId]) -> bool {
    let store = &shared.store;
    set.members.iter().any(|member| store.is_departing(member.at.device))
        && store.plan_set(shared.id, excluded).is_ok_and(|planned| {
            planned.len() >= set.members.len().min(store.set_size())
                && !planned.iter().any(|device| store.is_departing(*device))
        })
}

impl Writer {
    /// Takes the next step, and returns whether nothing is left to copy.
    pub(super) fn evacuate(&mut self) -> bool {
        if self.evacuation == Evacuation::None {
            self.rotate_all();
            self.evacuation = Evacuation::Sealing(self.shared.next_number());
        }
        if let Evacuation::Sealing(border) = self.evacuation {
            if self.has_replicas_below(border) {
                return false;
            }
            let now = self.shared.env.now();
            self.evacuation = Evacuation::Holding(now);
            self.cx.after(GROW_MAX, Event::Set(SetEvent::HoldEnded(now)));
        }
        if !self.is_drained() {
            return false;
        }
        self.rotate_all();
        !self.has_replicas_below(u64::MAX)
    }

    fn has_replicas_below(&self, border: u64) -> bool {
        let is_on_members = |segment: &Segment| segment.needs_members() && segment.end > 0;
        self.segments.range(..border).any(|(_, segment)| is_on_members(segment))
    }
}
