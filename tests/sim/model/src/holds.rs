//! The hold that keeps a backup while it is the source of a volume (P14): a backup on which a volume relies is not deleted.
//!
//! One backup, which retention has selected, and one prune. The cluster writes a hold, waits until no prune has a mark, and reads the
//! backup's root. The prune writes its mark, lists the holds, and replaces the root with a tombstone. Listings are complete.
//! The mark of a slow prune may be taken for dead.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of holds.
    HoldRule {
        HoldFirst = "hold-first", "P14: the cluster writes its hold before it looks for the marks of prunes";
        AwaitsMarks = "awaits-marks", "P14: it waits until no prune has a mark";
        RootLast = "root-last", "P14: only then does it read the backup's root";
        MarkFirst = "mark-first", "P14: a prune writes its mark before it lists the holds";
    }
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    has_hold: bool,
    has_mark: bool,
    has_tombstone: bool,
    has_seen_no_mark: bool,
    has_seen_root: bool,
    has_prune_begun: bool,
    /// Whether the prune's listing has the hold, once it has made one.
    listed: Option<bool>,
    has_prune_ended: bool,
}

/// The model with its bounds.
pub struct Holds {
    rules: Rules<HoldRule>,
    is_slow: bool,
}

impl Ruled for Holds {
    type Rule = HoldRule;
    const NAME: &'static str = "holds";
    const WORDS: &'static str = "slow (the prune's mark may be taken for dead)";
    const NEEDED: &'static [(HoldRule, &'static str)] =
        &[(HoldRule::HoldFirst, ""), (HoldRule::AwaitsMarks, ""), (HoldRule::RootLast, ""), (HoldRule::MarkFirst, "")];

    fn build(words: &[&str], rules: Rules<HoldRule>) -> Result<Self, String> {
        let mut is_slow = false;
        read_words(words, |name, number| (name == "slow").then(|| is_slow = number > 0))?;
        Ok(Self { rules, is_slow })
    }
}

impl Model for Holds {
    type State = State;

    fn initial(&self) -> State {
        State::default()
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        let keeps = |rule, condition: bool| condition || !self.rules.hold(rule);
        let mut step = |is_possible: bool, next: State, words: &str| {
            if is_possible {
                steps.add(next, || words.to_owned());
            }
        };
        step(!state.has_hold, State { has_hold: true, ..*state }, "the cluster writes its hold");
        step(
            keeps(HoldRule::HoldFirst, state.has_hold) && keeps(HoldRule::AwaitsMarks, !state.has_mark),
            State { has_seen_no_mark: true, ..*state },
            "the cluster stops waiting for prunes",
        );
        step(
            keeps(HoldRule::RootLast, state.has_seen_no_mark) && !state.has_tombstone,
            State { has_seen_root: true, ..*state },
            "the cluster reads the root",
        );
        step(
            !state.has_prune_begun,
            State { has_prune_begun: true, has_mark: true, ..*state },
            "the prune writes its mark",
        );
        step(
            state.listed.is_none() && keeps(HoldRule::MarkFirst, state.has_prune_begun),
            State { listed: Some(state.has_hold), ..*state },
            "the prune lists the holds",
        );
        step(
            state.has_prune_begun && state.listed.is_some() && !state.has_prune_ended,
            State { has_tombstone: state.listed == Some(false), has_mark: false, has_prune_ended: true, ..*state },
            "the prune deletes the backup unless it has seen a hold, and removes its mark",
        );
        step(self.is_slow && state.has_mark, State { has_mark: false, ..*state }, "the mark is taken for dead");
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        (state.has_hold && state.has_seen_no_mark && state.has_seen_root && state.has_tombstone)
            .then_some("the source of a volume is deleted")
    }
}
