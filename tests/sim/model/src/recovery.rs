//! Cluster recovery (docs/design/metadata.md#recovering-a-lost-quorum): a volume that is called current has lost nothing, no newer state on
//! a surveyed disk is freed, and no generation is used twice.
//!
//! Three hosts with one disk each, and one volume. Its state is one *object*: a journal set or a checkpoint, which the rule treats
//! alike. An owner writes a new object to some disks, registers it, and then frees the older ones. Every host's metadata may lag
//! by any amount, except that the owner's replica and one disk copy have what the owner acts on. Recovery may start at any moment, with any
//! hosts missing, and with or without the owner's replica.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of cluster recovery.
    RecoveryRule {
        HoldNewer = "hold-newer", "a volume is held if a disk has an object that may be newer than the register's";
        OwnersLogOnly = "owners-log-only", "such an object is ignored only with the intact replica of its owner, or with all copies";
        CopyFirst = "copy-first", "an owner acts on a change only when a disk copy has it";
        OwnGenerationOnly = "own-generation-only", "those say nothing about later generations";
        CountMissing = "count-missing", "a missing disk counts as one that may have the object";
        SuspectUnseen = "suspect-unseen", "a volume is suspect if an object fits on the missing disks alone";
        SkipGenerations = "skip-generations", "generations are skipped when a host is missing";
    }
}

const HOSTS: usize = 3;
const ALL: u8 = (1 << HOSTS) - 1;
const OBJECTS_MAX: usize = 4;
/// More generations than the bounds allow.
const SKIPPED: u8 = 100;

/// The register; a greater one is newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Register {
    generation: u8,
    object: usize,
    owner: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Object {
    generation: u8,
    /// The disks that have it, as bits.
    disks: u8,
}

/// Everything.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct State {
    register: Register,
    /// The copy on each host's disk.
    copies: [Register; HOSTS],
    /// Each host's replica. It is at least as new as the copy.
    replicas: [Register; HOSTS],
    objects: [Object; OBJECTS_MAX],
    /// The object that was begun last.
    newest: usize,
}

/// The model with its bounds.
pub struct Recovery {
    rules: Rules<RecoveryRule>,
    writes: usize,
    takes: u8,
    /// Disks that an object needs before it may be registered.
    least: u32,
}

impl Ruled for Recovery {
    type Rule = RecoveryRule;
    const NAME: &'static str = "recovery";
    const WORDS: &'static str = "w (objects written, at most 3), take, least (disks that an object needs, 1 or 2)";
    const NEEDED: &'static [(RecoveryRule, &'static str)] = &[
        (RecoveryRule::HoldNewer, "w=2"),
        (RecoveryRule::OwnersLogOnly, "w=1"),
        (RecoveryRule::CopyFirst, "w=1"),
        (RecoveryRule::OwnGenerationOnly, "w=1 take=1"),
        (RecoveryRule::CountMissing, "w=1"),
        (RecoveryRule::SuspectUnseen, "w=1 least=1"),
        (RecoveryRule::SkipGenerations, "w=1 take=1 least=1"),
    ];

    fn build(words: &[&str], rules: Rules<RecoveryRule>) -> Result<Self, String> {
        let mut model = Self { rules, writes: 0, takes: 0, least: 2 };
        read_words(words, |name, number| {
            match (name, number) {
                ("w", 0..=3) => model.writes = number.into(),
                ("take", 0..SKIPPED) => model.takes = number,
                ("least", 1..=2) => model.least = number.into(),
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

fn has(hosts: u8, host: usize) -> bool {
    hosts >> host & 1 == 1
}

impl Recovery {
    fn owner_steps(&self, state: &State, steps: &mut Steps<State>) {
        let Register { generation, object, owner } = state.register;
        if state.newest < self.writes {
            let mut next = *state;
            next.newest += 1;
            next.objects[next.newest].generation = generation;
            steps.add(next, || format!("object {} is begun", next.newest));
        }
        let newest = state.objects[state.newest];
        if state.newest == object || newest.generation != generation {
            return;
        }
        for disk in (0..HOSTS).filter(|disk| !has(newest.disks, *disk)) {
            let mut next = *state;
            next.objects[state.newest].disks |= 1 << disk;
            steps.add(next, || format!("object {} reaches disk {disk}", state.newest));
        }
        for copy in (0..HOSTS).filter(|_| newest.disks.count_ones() >= self.least) {
            let mut next = *state;
            next.register.object = state.newest;
            next.replicas[owner] = next.register;
            if self.rules.hold(RecoveryRule::CopyFirst) {
                (next.replicas[copy], next.copies[copy]) = (next.register, next.register);
            }
            next.objects[..state.newest].fill(Object::default());
            steps.add(next, || format!("object {} is registered, and the older ones are freed", state.newest));
        }
    }

    /// The promise that a recovery breaks in which the hosts `surveyed` take part, of which `intact` still have their replicas.
    fn recover(&self, state: &State, surveyed: u8, intact: u8) -> Option<&'static str> {
        let hold = |rule| self.rules.hold(rule);
        let metadata = |host: usize| if has(intact, host) { state.replicas[host] } else { state.copies[host] };
        let source = (0..HOSTS).filter(|host| has(surveyed, *host)).map(metadata).max()?;
        let missing = (ALL & !surveyed).count_ones();
        let seen = || state.objects.iter().enumerate().filter(|(_, object)| object.disks & surveyed != 0);
        let has_log =
            missing == 0 || has(if hold(RecoveryRule::OwnersLogOnly) { intact } else { surveyed }, source.owner);
        let is_newer = |(id, object): (usize, &Object)| {
            let is_known =
                has_log && (object.generation == source.generation || !hold(RecoveryRule::OwnGenerationOnly));
            let disks =
                (object.disks & surveyed).count_ones() + if hold(RecoveryRule::CountMissing) { missing } else { 0 };
            id > source.object && object.generation >= source.generation && !is_known && disks >= self.least
        };
        let is_held = hold(RecoveryRule::HoldNewer) && seen().any(is_newer);
        let is_suspect = hold(RecoveryRule::SuspectUnseen) && missing >= self.least;
        let is_stale = source.object != state.register.object;
        if is_stale && !is_held && state.objects[state.register.object].disks & surveyed != 0 {
            return Some("recovery serves an older state, and frees the newest one on a surveyed disk");
        }
        if is_stale && !is_held && !is_suspect {
            return Some("recovery calls a volume current that has lost changes");
        }
        let skipped = if missing > 0 && hold(RecoveryRule::SkipGenerations) { SKIPPED } else { 0 };
        let generation = seen().map(|(_, object)| object.generation).fold(source.generation, u8::max) + skipped;
        // The next owner takes `generation + 1`.
        let is_reused = state.objects.iter().any(|object| object.disks != 0 && object.generation > generation);
        is_reused.then_some("a generation that is on a disk is used again (P1)")
    }
}

impl Model for Recovery {
    type State = State;

    fn initial(&self) -> State {
        let register = Register { generation: 1, object: 0, owner: 0 };
        let mut objects = [Object::default(); OBJECTS_MAX];
        objects[0] = Object { generation: 1, disks: ALL };
        State { register, copies: [register; HOSTS], replicas: [register; HOSTS], objects, newest: 0 }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.owner_steps(state, steps);
        for host in 0..HOSTS {
            let mut next = *state;
            next.replicas[host] = state.register;
            steps.add(next, || format!("the replica of host {host} catches up"));
            let mut next = *state;
            next.copies[host] = state.replicas[host];
            steps.add(next, || format!("host {host} writes its copy"));
            if state.register.generation <= self.takes {
                let mut next = *state;
                next.register = Register { generation: state.register.generation + 1, owner: host, ..state.register };
                next.replicas[host] = next.register;
                steps.add(next, || format!("host {host} takes the volume"));
            }
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let cases = (1..=ALL).flat_map(|surveyed| (0..=ALL).map(move |intact| (surveyed, intact)));
        cases
            .filter(|(surveyed, intact)| intact & !surveyed == 0)
            .find_map(|(surveyed, intact)| self.recover(state, surveyed, intact))
    }
}
