//! Delayed requests (docs/design/ownership.md#commands): a rollback, shrink, deletion or attach disturbs no guest that starts after its caller
//! has left, and a rollback disturbs no connected guest.
//!
//! The coordinator can freeze or be cut off between any two steps, and the caller leaves only then, or while it waits for another
//! host. A step that it has sent can arrive at any later time. The guest runs on another host, which can restart. The last step of a
//! rollback is atomic. A rename has the steps of a deletion, and the *take* from a silent owner has those of a release.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of delayed requests.
    DelayRule {
        CheckCaller = "check-caller", "the effect begins only if the caller still waits after its guard is in place";
        PauseAfterStall = "pause-after-stall", "a coordinator that resumes first learns whether the caller has left";
        AwaitRetransmission = "await-retransmission", "after a partition, it waits until a lost close has been sent again";
        StopAfterStall = "stop-after-stall", "it then stops if the caller has left";
        Cancel = "cancel", "a shrink stops whenever its caller has left";
        Lease = "lease", "it stops before its exclusion expires";
        WatchClients = "watch-clients", "it stops when a client is recorded";
        ConditionalTake = "conditional-take", "a take names the generation that it saw";
        Intent = "intent", "a release, shrink or deletion needs an intent, which a new client revokes";
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Step {
    #[default]
    Guard,
    Check,
    Declare,
    Effect,
    Done,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Coordinator {
    #[default]
    Punctual,
    Frozen,
    CutOff,
    Late,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Caller {
    #[default]
    Waits,
    /// The network has lost the packet that closes the connection.
    CloseLost,
    LeftUnnoticed,
    Left,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Guest {
    #[default]
    NotStarted,
    Connected,
    Finished,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Exclusion {
    #[default]
    None,
    Held,
    Forgotten,
    Expired,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Rollback,
    Attach,
    Shrink,
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum InFlight {
    /// A release, shrink or deletion.
    Guarded,
    /// The guest's host has released the volume.
    Take,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    step: Step,
    coordinator: Coordinator,
    caller: Caller,
    guest: Guest,
    exclusion: Exclusion,
    generation: u8,
    seen: u8,
    in_flight: Option<InFlight>,
    has_intent: bool,
    /// The guest has started after the caller had left.
    is_guest_later: bool,
    is_disturbed: bool,
}

/// The model with its bounds.
pub struct Delays {
    rules: Rules<DelayRule>,
    request: Request,
    is_unrecorded: bool,
    restarts: bool,
}

impl Ruled for Delays {
    type Rule = DelayRule;
    const NAME: &'static str = "delays";
    const WORDS: &'static str = "attach, shrink, delete (1: instead of a rollback), unrecorded (1: the guest has no record), restart (1: of the guest's host)";
    const NEEDED: &'static [(DelayRule, &'static str)] = &[
        (DelayRule::CheckCaller, "attach=0"),
        (DelayRule::PauseAfterStall, "attach=0"),
        (DelayRule::StopAfterStall, "restart=1"),
        (DelayRule::AwaitRetransmission, "shrink=1"),
        (DelayRule::Cancel, "shrink=1"),
        (DelayRule::Lease, "unrecorded=1"),
        (DelayRule::WatchClients, "restart=1"),
        (DelayRule::ConditionalTake, "attach=1"),
        (DelayRule::Intent, "delete=1"),
        (DelayRule::Intent, "shrink=1"),
        (DelayRule::Intent, "attach=1"),
    ];

    fn build(words: &[&str], rules: Rules<DelayRule>) -> Result<Self, String> {
        let mut model = Self { rules, request: Request::Rollback, is_unrecorded: false, restarts: false };
        read_words(words, |name, number| {
            match (name, number) {
                ("attach" | "shrink" | "delete", 0) => {}
                ("delete", 1) => model.request = Request::Delete,
                ("attach", 1) => model.request = Request::Attach,
                ("shrink", 1) => model.request = Request::Shrink,
                ("unrecorded", 0..=1) => model.is_unrecorded = number == 1,
                ("restart", 0..=1) => model.restarts = number == 1,
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl Delays {
    fn coordinator_step(&self, state: State) -> Option<(State, &'static str)> {
        let hold = |rule| self.rules.hold(rule);
        let (has_left, is_used) = (state.caller == Caller::Left, state.guest == Guest::Connected);
        let is_paused = hold(DelayRule::PauseAfterStall) && state.caller == Caller::LeftUnnoticed
            || hold(DelayRule::AwaitRetransmission) && state.caller == Caller::CloseLost;
        let (attaches, shrinks) = (self.request == Request::Attach, self.request == Request::Shrink);
        let stops = hold(DelayRule::StopAfterStall) && state.coordinator == Coordinator::Late && has_left
            || hold(DelayRule::Cancel) && shrinks && has_left
            || hold(DelayRule::Lease) && state.exclusion == Exclusion::Expired
            || hold(DelayRule::WatchClients) && state.exclusion != Exclusion::None && is_used && !self.is_unrecorded;
        let done = State { step: Step::Done, exclusion: Exclusion::None, ..state };
        Some(match state.step {
            Step::Done => return None,
            _ if is_paused || matches!(state.coordinator, Coordinator::Frozen | Coordinator::CutOff) => return None,
            _ if stops => (done, "stops"),
            Step::Guard if attaches || shrinks => {
                (State { step: Step::Check, seen: state.generation, has_intent: attaches, ..state }, "prepares")
            }
            Step::Guard if is_used => (done, "finds the volume in use"),
            Step::Guard => (State { step: Step::Check, exclusion: Exclusion::Held, ..state }, "excludes clients"),
            Step::Check if hold(DelayRule::CheckCaller) && has_left => (done, "refuses the request"),
            Step::Check => {
                (State { step: if attaches { Step::Effect } else { Step::Declare }, ..state }, "begins the effect")
            }
            Step::Declare => (State { step: Step::Effect, has_intent: true, ..state }, "declares its intent"),
            Step::Effect if self.request != Request::Rollback => {
                (State { in_flight: Some(InFlight::Guarded), ..done }, "sends its step")
            }
            Step::Effect => (State { is_disturbed: is_used || state.is_guest_later, ..done }, "rolls back"),
        })
    }
}

impl Model for Delays {
    type State = State;

    fn initial(&self) -> State {
        State::default()
    }

    fn successors(&self, &state: &State, steps: &mut Steps<State>) {
        if let Some((next, what)) = self.coordinator_step(state) {
            steps.add(next, || format!("the coordinator {what}"));
        }
        let State { step, caller, guest, exclusion, generation, in_flight, .. } = state;
        let is_taking = in_flight == Some(InFlight::Take);
        let (is_frozen, is_cut_off) =
            (state.coordinator == Coordinator::Frozen, state.coordinator == Coordinator::CutOff);
        let is_offline = is_frozen || is_cut_off;
        let mut add = |is_possible: bool, next: State, what: &str| {
            if is_possible {
                steps.add(next, || what.to_owned());
            }
        };
        add(!is_frozen, State { coordinator: Coordinator::Frozen, ..state }, "the coordinator freezes");
        add(!is_cut_off, State { coordinator: Coordinator::CutOff, ..state }, "the coordinator is cut off");
        add(is_offline, State { coordinator: Coordinator::Late, ..state }, "the coordinator resumes");
        add(
            is_frozen && caller == Caller::Waits,
            State { caller: Caller::LeftUnnoticed, ..state },
            "the caller leaves",
        );
        add(is_cut_off && caller == Caller::Waits, State { caller: Caller::CloseLost, ..state }, "the caller leaves");
        let is_retransmitted = !is_cut_off && caller == Caller::CloseLost;
        add(is_retransmitted, State { caller: Caller::LeftUnnoticed, ..state }, "the close is retransmitted");
        let waits_for_host = step == Step::Guard || self.request == Request::Shrink;
        let is_noticed = !is_offline && (waits_for_host || caller == Caller::LeftUnnoticed);
        add(is_noticed, State { caller: Caller::Left, ..state }, "the coordinator sees the connection close");
        let is_held = exclusion == Exclusion::Held;
        add(
            is_held && (is_offline || caller == Caller::CloseLost),
            State { exclusion: Exclusion::Expired, ..state },
            "the exclusion expires",
        );
        add(is_held && self.restarts, State { exclusion: Exclusion::Forgotten, ..state }, "the guest's host restarts");
        let (generation, is_guest_later) = (generation + u8::from(is_taking), caller != Caller::Waits);
        let started = State { guest: Guest::Connected, generation, is_guest_later, has_intent: false, ..state };
        add(guest == Guest::NotStarted && !is_held, started, "the guest starts and writes");
        add(guest == Guest::Connected, State { guest: Guest::Finished, ..state }, "the guest ends");
        let (is_used, is_later) = (guest == Guest::Connected, state.is_guest_later);
        let applies = state.has_intent || !self.rules.hold(DelayRule::Intent);
        let (next, is_disturbed) = match self.request {
            _ if !applies => (None, false),
            Request::Attach => (Some(InFlight::Take), is_used && is_later),
            Request::Shrink => (None, is_later),
            Request::Delete | Request::Rollback => (None, is_used || is_later),
        };
        add(in_flight == Some(InFlight::Guarded), State { in_flight: next, is_disturbed, ..state }, "the step arrives");
        let takes = state.generation == state.seen || !self.rules.hold(DelayRule::ConditionalTake);
        add(
            is_taking,
            State { in_flight: None, is_disturbed: takes && is_used && is_later, ..state },
            "the take arrives",
        );
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.is_disturbed.then_some("a delayed request reverts the writes of a guest, or disconnects it")
    }
}
