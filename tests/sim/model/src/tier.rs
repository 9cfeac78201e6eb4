//! Cold segments in a bucket (docs/design/object-storage.md#cold-tier): whatever a checkpoint or a snapshot lists can be read, from shards
//! or from an object.
//!
//! One segment that is old. Its owner stores it in the bucket and frees its shards; what is alive in it comes back as a copy.
//! A second owner may take the volume at any moment; the first one goes on with what it knows. The server may lie about
//! what it has stored, and people remove the bucket when nothing seems to need it. The bucket may be a directory that only the
//! first owner's host has, until somebody mounts the share; that host may die, which the shards survive.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of cold segments.
    TierRule {
        VerifiedFirst = "verified-first", "P13: a segment is called cold when its object was read back whole";
        ReadElsewhere = "read-elsewhere", "P13: a segment is called cold when other hosts have read its object";
        ListedBeforeFree = "listed-before-free", "P13: shards go when the registered checkpoint calls the segment cold";
        ObjectGoesWithName = "object-goes-with-name", "P13, P7: an object goes when nothing lists its segment";
        ColdForGood = "cold-for-good", "P13: a cold segment never has shards again under its name";
        ColdAfterRollback = "cold-after-rollback", "P13: what is cold stays so when a volume goes back to a snapshot";
                PinnedReturns = "pinned-returns", "P13: what only a pin needs comes back in a pack";
        BucketWhileNeeded =  "bucket-while-needed", "P13: a bucket is given up when no list calls anything cold";
    }
}

/// What the bucket has under the segment's name.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Object {
    Missing,
    Wrong,
    Whole,
    /// Whole, but only on the first owner's host.
    Local,
}

/// What somebody who owns the volume, or did, goes by.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Owner {
    /// It has seen the object whole.
    has_verified: bool,
    /// It knows a registered checkpoint that calls the segment cold…
    knows_cold: bool,
    /// …or one that does not list it, and no pin needs it.
    knows_dead: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    lies: u8,
    pins: u8,
    rollbacks: u8,
    takes: u8,
    returns: u8,
    leaves: u8,
    /// The first owner's host lacks the share.
    locals: u8,
}

/// Everything.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct State {
    /// Something in it is alive.
    is_alive: bool,
    is_pinned: bool,
    /// The registered checkpoint lists it, for one of these reasons, as cold.
    is_cold: bool,
    /// Enough of them.
    has_shards: bool,
    object: Object,
    has_bucket: bool,
    owner: Owner,
    /// The owner before, which has not heard of the next one.
    before: Option<Owner>,
    left: Budget,
}

impl State {
    fn is_needed(&self) -> bool {
        self.is_alive || self.is_pinned
    }

    fn may_return(&self) -> bool {
        self.is_cold && self.object == Object::Whole && self.left.returns > 0
    }
}

/// The model with its bounds.
pub struct Tier {
    rules: Rules<TierRule>,
    budget: Budget,
}

impl Ruled for Tier {
    type Rule = TierRule;
    const NAME: &'static str = "tier";
    const WORDS: &'static str = "lie (of the server), snap, back (to the snapshot), take, \
                                 again (it is read), leave (people remove the bucket), \
                                 local (the first owner's host lacks the share)";
    const NEEDED: &'static [(TierRule, &'static str)] = &[
        (TierRule::VerifiedFirst, "lie=1"),
        (TierRule::ReadElsewhere, "local=1"),
        (TierRule::ListedBeforeFree, "take=1 leave=1"),
        (TierRule::ObjectGoesWithName, "snap=1 again=1"),
        (TierRule::ColdForGood, "take=1 again=1 leave=1"),
        (TierRule::ColdAfterRollback, "snap=1 back=1 leave=1"),
        (TierRule::PinnedReturns, "snap=1 again=1"),
        (TierRule::BucketWhileNeeded, "leave=1"),
    ];

    fn build(words: &[&str], rules: Rules<TierRule>) -> Result<Self, String> {
        let mut budget = Budget::default();
        read_words(words, |name, number| {
            let place = match name {
                "lie" => &mut budget.lies,
                "snap" => &mut budget.pins,
                "back" => &mut budget.rollbacks,
                "take" => &mut budget.takes,
                "again" => &mut budget.returns,
                "leave" => &mut budget.leaves,
                "local" => &mut budget.locals,
                _ => return None,
            };
            *place = number;
            Some(())
        })?;
        Ok(Self { rules, budget })
    }
}

impl Tier {
    fn hold(&self, rule: TierRule) -> bool {
        self.rules.hold(rule)
    }

    /// What an owner may still do when another one has the volume.
    fn late_steps(&self, state: &State, who: Owner, steps: &mut Steps<State>) {
        let may_free = who.knows_cold || (who.has_verified && !self.hold(TierRule::ListedBeforeFree));
        if state.has_shards && may_free {
            let mut next = *state;
            next.has_shards = false;
            steps.add(next, || "the shards are freed".to_owned());
        }
        if who.knows_dead && (state.has_shards || state.object != Object::Missing) {
            let mut next = *state;
            (next.has_shards, next.object) = (false, Object::Missing);
            steps.add(next, || "shards and object are deleted".to_owned());
        }
    }

    /// Into the bucket, a look whether it is there, and the checkpoint that says so.
    fn store_steps(&self, state: &State, steps: &mut Steps<State>) {
        if state.has_bucket && state.has_shards && matches!(state.object, Object::Missing | Object::Wrong) {
            let mut next = *state;
            next.object = if state.left.locals > 0 { Object::Local } else { Object::Whole };
            steps.add(next, || "the segment is stored in the bucket".to_owned());
        }
        if state.has_bucket && state.object == Object::Missing && state.left.lies > 0 {
            let mut next = *state;
            next.left.lies -= 1;
            next.object = Object::Wrong;
            steps.add(next, || "the server stores something else, and says that all is well".to_owned());
        }
        if state.left.locals > 0 {
            let mut next = *state;
            next.left.locals = 0;
            if state.object == Object::Local {
                next.object = Object::Missing;
            }
            steps.add(next, || "the owner's host dies and is replaced, or mounts the share".to_owned());
        }
        let is_intact =
            state.object == Object::Whole || (state.object == Object::Local && !self.hold(TierRule::ReadElsewhere));
        if !state.owner.has_verified
            && (is_intact || (state.object == Object::Wrong && !self.hold(TierRule::VerifiedFirst)))
        {
            let mut next = *state;
            next.owner.has_verified = true;
            steps.add(next, || "the owner believes the object".to_owned());
        }
        if state.owner.has_verified && state.is_needed() && !state.is_cold {
            let mut next = *state;
            next.is_cold = true;
            next.owner.knows_cold = true;
            steps.add(next, || "a checkpoint calls the segment cold".to_owned());
        }
    }

    /// Progress: a segment does not wait for other hosts forever once the share is mounted.
    fn can_become_cold(&self, state: &State) -> bool {
        state.is_cold || Steps::of(|steps| self.store_steps(state, steps)).any(|next| self.can_become_cold(&next))
    }

    /// Somebody has read it, or the bucket is given up.
    fn return_steps(&self, state: &State, steps: &mut Steps<State>) {
        if !state.may_return() {
            return;
        }
        if state.is_pinned && self.hold(TierRule::PinnedReturns) {
            // From here on the state is that of the pack, of whose name no former owner knows. The model `packs` has the forwarding.
            let left = Budget { returns: state.left.returns - 1, ..state.left };
            let next = State { is_alive: state.is_alive, is_pinned: true, left, ..self.initial() };
            steps.add(next, || "what is needed is packed, and a checkpoint says so".to_owned());
        }
        if !state.is_alive {
            return;
        }

        let mut next = *state;
        next.left.returns -= 1;
        if !self.hold(TierRule::ColdForGood) {
            (next.has_shards, next.is_cold, next.owner) = (true, false, Owner::default());
            return steps.add(next, || "its shards are written again".to_owned());
        }
        next.is_alive = false;
        next.is_cold = state.is_pinned;
        next.owner.knows_dead = !state.is_pinned;
        if !self.hold(TierRule::ObjectGoesWithName) {
            next.object = Object::Missing;
        }
        steps.add(next, || "what is alive is copied to another segment, and a checkpoint says so".to_owned());
    }

    fn pin_steps(&self, state: &State, steps: &mut Steps<State>) {
        let mut next = *state;
        if !state.is_pinned && state.is_alive && state.left.pins > 0 {
            next.left.pins -= 1;
            next.is_pinned = true;
            return steps.add(next, || "a snapshot is made".to_owned());
        }
        if !state.is_pinned {
            return;
        }
        next.is_pinned = false;
        next.is_cold &= state.is_alive;
        next.owner.knows_dead = !state.is_alive;
        steps.add(next, || "the snapshot is deleted".to_owned());
        if state.left.rollbacks > 0 {
            let mut next = *state;
            next.left.rollbacks -= 1;
            next.is_alive = true;
            if !self.hold(TierRule::ColdAfterRollback) {
                // The snapshot was made when the segment had shards.
                next.is_cold = false;
            }
            steps.add(next, || "the volume goes back to the snapshot".to_owned());
        }
    }

    fn take(&self, state: &State, steps: &mut Steps<State>) {
        if state.left.takes == 0 {
            return;
        }
        let mut next = *state;
        next.left.takes -= 1;
        next.before = Some(state.owner);
        next.owner = Owner { knows_cold: state.is_cold, knows_dead: !state.is_needed(), has_verified: false };
        steps.add(next, || "another owner takes the volume".to_owned());
    }

    fn leave(&self, state: &State, steps: &mut Steps<State>) {
        if !state.has_bucket || state.left.leaves == 0 || (state.is_cold && self.hold(TierRule::BucketWhileNeeded)) {
            return;
        }
        let mut next = *state;
        next.left.leaves -= 1;
        (next.has_bucket, next.object) = (false, Object::Missing);
        // Its owner moves nothing there any more.
        next.owner.has_verified = false;
        steps.add(next, || "the bucket is removed".to_owned());
    }
}

impl Model for Tier {
    type State = State;

    fn initial(&self) -> State {
        State {
            is_alive: true,
            is_pinned: false,
            is_cold: false,
            has_shards: true,
            object: Object::Missing,
            has_bucket: true,
            owner: Owner::default(),
            before: None,
            left: self.budget,
        }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.store_steps(state, steps);
        self.return_steps(state, steps);
        self.pin_steps(state, steps);
        self.late_steps(state, state.owner, steps);
        if let Some(before) = state.before {
            self.late_steps(state, before, steps);
        }
        self.take(state, steps);
        self.leave(state, steps);
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.is_needed() && !state.has_shards && !matches!(state.object, Object::Whole | Object::Local) {
            return Some("a segment is in no place that a checkpoint or a snapshot needs (R5)");
        }
        if state.may_return() && Steps::of(|steps| self.return_steps(state, steps)).all(|next| next.is_cold) {
            return Some("a segment cannot leave the bucket");
        }
        (state.is_needed() && state.has_bucket && !self.can_become_cold(state))
            .then_some("a segment never becomes cold")
    }
}
