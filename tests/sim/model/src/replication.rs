//! Roles, epochs and holds of a replication group (docs/design/replication.md).
//!
//! Two sites exchange requests and replies that can be late or lost. Content is a version, which each write replaces, and a point
//! is named by its version. Operators demote and promote at any time; one site can be recovered with its first role. Progress: from
//! every state, the sites and the advice of health lead to one primary whose replica has its content, without force unless
//! there was force or a recovery before.
//!
//! With faults, a transfer skips blocks or omits a volume, a replica finds damage, an offer cannot complete, or points are released.
//! A point that its site does not mark as flawed must equal the primary's, and the replica must get such a point once faults stop.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of replication.
    ReplicationRule {
        CutAfterDemotion = "cut-after-demotion", "a point is the last one only if it was cut after the demotion";
        NameLastPoint = "name-last-point", "a handover is refused unless it names the last point";
        FreshRoles = "fresh-roles", "the peer's role counts only if this site has not changed since it asked";
        AnnounceHandover = "announce-handover", "a site announces its handover until the peer has taken over";
        ResetToBase = "reset-to-base", "a transfer begins from the content of its base";
        KeepDiverged = "keep-diverged", "a former primary snapshots its content before it changes it";
        HoldCommon = "hold-common", "a primary holds the confirmed point until a newer one is confirmed";
        CompareEpochs = "compare-epochs", "a replica does not follow a lower epoch";
        CompareFlaws = "compare-flaws", "what is flawed in the replica's base is compared";
        NoFlawedBase = "no-flawed-base", "a point that the primary has received with flaws is no base";
        CutOnRequest = "cut-on-request", "a flawed point is followed by a new one, even if nothing has changed";
        WaitForWhole = "wait-for-whole", "a planned promotion waits for a point without damage or omission";
        DropOffer = "drop-offer", "an offer that cannot complete is dropped";
        KeepNewest = "keep-newest", "a replica releases neither its newest point nor its base";
    }
}

type Version = u8;
/// The content of a volume that is between two points.
const TORN: Version = 15;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Primary,
    Demoted { last: Option<Version> },
    Replica { handed_over: Option<Version> },
}

const REPLICA: Role = Role::Replica { handed_over: None };

impl Role {
    fn kind(self) -> std::mem::Discriminant<Self> {
        std::mem::discriminant(&self)
    }

    fn is_replica(self) -> bool {
        matches!(self, Self::Replica { .. })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Offer {
    point: Version,
    base: Option<Version>,
    is_last: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Site {
    role: Role,
    epoch: u8,
    content: Version,
    /// Guests may have written the content.
    is_dirty: bool,
    /// A set of versions. History does not expire.
    received: u16,
    /// The set of the points that differ from the primary's or cannot be read, and the set of those that are marked so.
    wrong: u16,
    flawed: u16,
    /// The newest point is damaged, or lacks a volume.
    wants_point: bool,
    /// An offer that cannot be sent.
    stuck: Option<Version>,
    common: Option<Version>,
    offered: Option<Version>,
    is_promoting: bool,
    /// It last saw its peer as something else than a replica.
    has_rival: bool,
    /// A point that is not recorded yet, and the state in which it was cut.
    cut: Option<(Version, Role, u8)>,
    /// The peer's role and epoch on their way here, and this site's own when it asked.
    roles: Option<[(Role, u8); 2]>,
    transfer: Option<Offer>,
    /// Its request on the way to the peer.
    handover: Option<Version>,
}

/// Everything.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct State {
    sites: [Site; 2],
    newest: Version,
    /// The version of the last write. Later ones are other names of its content.
    written: Version,
    writes: u8,
    /// The operators' demotions and promotions.
    commands: u8,
    faults: u8,
    /// A base was given up, so that a comparison is expected.
    has_lost_base: bool,
    is_forced: bool,
    is_recovered: bool,
    /// Roles that a frozen host of A has read.
    late: Option<[(Role, u8); 2]>,
    broken: Option<&'static str>,
}

/// The model, and its bounds.
pub struct Replication {
    rules: Rules<ReplicationRule>,
    writes: u8,
    commands: u8,
    faults: u8,
    may_force: bool,
    may_recover: bool,
    may_be_late: bool,
}

impl Ruled for Replication {
    type Rule = ReplicationRule;
    const NAME: &'static str = "replication";
    const WORDS: &'static str = "w=WRITES c=COMMANDS f=FAULTS force recover late";
    const NEEDED: &'static [(ReplicationRule, &'static str)] = &[
        (ReplicationRule::CutAfterDemotion, "w=1 c=2"),
        (ReplicationRule::NameLastPoint, "w=1 c=4"),
        (ReplicationRule::FreshRoles, "w=0 c=5 late"),
        (ReplicationRule::AnnounceHandover, "w=0 c=2"),
        (ReplicationRule::ResetToBase, "w=2 c=2 force"),
        (ReplicationRule::KeepDiverged, "w=2 c=2 force"),
        (ReplicationRule::HoldCommon, "w=2 c=0"),
        (ReplicationRule::CompareEpochs, "w=0 c=2 recover"),
        (ReplicationRule::CompareFlaws, "w=1 c=0 f=2"),
        (ReplicationRule::NoFlawedBase, "w=1 c=2 f=1"),
        (ReplicationRule::CutOnRequest, "w=1 c=0 f=2"),
        (ReplicationRule::WaitForWhole, "w=1 c=2 f=1"),
        (ReplicationRule::DropOffer, "w=1 c=0 f=2"),
        (ReplicationRule::KeepNewest, "w=1 c=0 f=2"),
    ];

    fn build(words: &[&str], rules: Rules<ReplicationRule>) -> Result<Self, String> {
        let mut model =
            Self { rules, writes: 1, commands: 2, faults: 0, may_force: false, may_recover: false, may_be_late: false };
        read_words(words, |name, number| {
            match name {
                "w" if number < 4 => model.writes = number,
                "c" => model.commands = number,
                "f" if number < 4 => model.faults = number,
                "force" => model.may_force = true,
                "late" => model.may_be_late = true,
                "recover" => model.may_recover = true,
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl Site {
    fn has(&self, version: Version) -> bool {
        self.received >> version & 1 == 1 || self.common == Some(version) || self.offered == Some(version)
    }

    fn become_primary(&mut self, epoch: u8) {
        (self.role, self.epoch, self.is_dirty, self.is_promoting) = (Role::Primary, epoch, true, false);
        (self.transfer, self.wants_point) = (None, false);
    }

    fn is_flawed(&self, point: Option<Version>) -> bool {
        is_in(self.flawed, point)
    }

    fn add_flaw(&mut self, point: Version) {
        (self.wrong, self.flawed) = (self.wrong | 1 << point, self.flawed | 1 << point);
    }
}

/// A step of one site, given its peer. `None`: it is not possible.
type Action = fn(&Replication, &mut State, usize) -> Option<()>;

const SYSTEM: [(&str, Action); 8] = [
    ("asks for the roles", Replication::ask),
    ("learns the roles", Replication::observe),
    ("cuts a point", Replication::cut),
    ("records its point", Replication::record),
    ("gets an offer", Replication::round),
    ("begins to write", Replication::tear),
    ("completes the point", Replication::complete),
    ("delivers its request for the handover", Replication::hand_over),
];

const FAULTS: [(&str, Action); 5] = [
    ("completes the point, without blocks that the primary cannot read", Replication::skip),
    ("completes the point, without a volume that does not fit", Replication::omit),
    ("finds damage", Replication::damage),
    ("cannot send its offer", Replication::block),
    ("releases points", Replication::release),
];

fn is_in(set: u16, point: Option<Version>) -> bool {
    point.is_some_and(|point| set >> point & 1 == 1)
}

fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

fn both(state: &mut State, at: usize) -> (&mut Site, &mut Site) {
    let [first, second] = &mut state.sites;
    if at == 0 { (first, second) } else { (second, first) }
}

#[allow(clippy::unused_self, clippy::unnecessary_wraps, reason = "all actions have one signature")]
impl Replication {
    fn ask(&self, state: &mut State, at: usize) -> Option<()> {
        let (own, peer) = both(state, at);
        let role = if peer.role.is_replica() && !self.rules.hold(ReplicationRule::AnnounceHandover) {
            REPLICA
        } else {
            peer.role
        };
        own.roles = Some([(role, peer.epoch), (own.role, own.epoch)]);
        Some(())
    }

    fn observe(&self, state: &mut State, at: usize) -> Option<()> {
        let own = &mut state.sites[at];
        let [(role, epoch), before] = own.roles.take()?;
        if (before.0.kind(), before.1) != (own.role.kind(), own.epoch) && self.rules.hold(ReplicationRule::FreshRoles) {
            return Some(());
        }
        own.has_rival = !role.is_replica();
        match (own.role, role) {
            (Role::Demoted { .. }, Role::Primary) => (own.role, own.epoch) = (REPLICA, epoch),
            (Role::Replica { .. }, Role::Replica { handed_over: Some(point) })
                if own.is_promoting && epoch > own.epoch && own.has(point) =>
            {
                self.overwrite(state, at, point, Some(point));
                state.sites[at].become_primary(epoch);
                if point < state.written && !state.is_forced && !state.is_recovered {
                    state.broken = Some("a planned failover has lost a write");
                }
                return Some(());
            }
            (Role::Replica { .. }, Role::Primary) => own.is_promoting = false,
            _ => {}
        }
        if own.role.is_replica() && !role.is_replica() && epoch >= own.epoch {
            (own.role, own.epoch) = (REPLICA, epoch);
        }
        Some(())
    }

    fn cut(&self, state: &mut State, at: usize) -> Option<()> {
        let (newest, (own, peer)) = (state.newest, both(state, at));
        require(!own.role.is_replica() && own.offered.is_none() && newest + 1 < TORN)?;
        let is_requested = peer.wants_point && peer.common == Some(own.content);
        let is_flawed = own.is_flawed(Some(own.content)) && self.rules.hold(ReplicationRule::NoFlawedBase);
        // A new point with the same content needs another name.
        let renames = is_requested && self.rules.hold(ReplicationRule::CutOnRequest)
            || is_flawed
            || own.stuck == Some(own.content);
        own.content = if renames { newest + 1 } else { own.content };
        own.cut = Some((own.content, own.role, own.epoch));
        state.newest += u8::from(renames);
        Some(())
    }

    fn record(&self, state: &mut State, at: usize) -> Option<()> {
        let own = &mut state.sites[at];
        let (point, role, epoch) = own.cut.take()?;
        let is_same =
            (role.kind(), epoch) == (own.role.kind(), own.epoch) || !self.rules.hold(ReplicationRule::CutAfterDemotion);
        if is_same && !own.role.is_replica() && own.offered.is_none() {
            own.offered = Some(point).filter(|point| own.common != Some(*point));
            own.common.take_if(|_| own.offered.is_some() && !self.rules.hold(ReplicationRule::HoldCommon));
            if let Role::Demoted { last } = &mut own.role {
                *last = Some(point);
            }
        }
        Some(())
    }

    fn round(&self, state: &mut State, at: usize) -> Option<()> {
        let is_excused = state.is_recovered || state.has_lost_base;
        let (own, peer) = both(state, at);
        let is_outdated = peer.epoch < own.epoch;
        require(
            own.role.is_replica()
                && !peer.role.is_replica()
                && !(is_outdated && self.rules.hold(ReplicationRule::CompareEpochs)),
        )?;
        if let Some(confirmed) = peer.offered.take_if(|point| own.has(*point)) {
            peer.common = Some(confirmed);
        }
        if peer.offered.is_some() && peer.offered == peer.stuck {
            peer.offered.take_if(|_| self.rules.hold(ReplicationRule::DropOffer));
            return Some(());
        }
        let base = peer.common.filter(|point| own.has(*point));
        let Some(point) = peer.offered.or(peer.common) else { return Some(()) };
        own.transfer = Some(Offer { point, base, is_last: peer.role == Role::Demoted { last: Some(point) } });
        if is_outdated {
            state.broken = Some("a replica follows an outdated primary");
        } else if base.is_none() && own.common.is_some() && !is_excused {
            state.broken = Some("everything is sent again");
        }
        Some(())
    }

    /// Replaces the content of a replica. Writes of its guests must survive in `base`, or in a snapshot.
    fn overwrite(&self, state: &mut State, at: usize, content: Version, base: Option<Version>) {
        let own = &mut state.sites[at];
        if own.is_dirty && Some(own.content) != base && !self.rules.hold(ReplicationRule::KeepDiverged) {
            state.broken = Some("a write that only one site has is lost");
        }
        (own.content, own.is_dirty) = (content, false);
    }

    fn tear(&self, state: &mut State, at: usize) -> Option<()> {
        let own = state.sites[at];
        let Offer { base, .. } = own.transfer.filter(|offer| offer.base != Some(offer.point) && own.content != TORN)?;
        if base.is_some_and(|base| base != own.content) && !self.rules.hold(ReplicationRule::ResetToBase) {
            state.broken = Some("a recovery point is a state that the group never had");
        }
        self.overwrite(state, at, TORN, base);
        Some(())
    }

    fn complete(&self, state: &mut State, at: usize) -> Option<()> {
        let (own, peer) = both(state, at);
        let Offer { point, base, is_last } = own.transfer.take()?;
        if base != Some(point) {
            require(own.content == TORN)?;
            // Only the difference is sent, so what is wrong in either base stays, unless it is compared.
            let stays = |site: &Site, rule| is_in(site.wrong, base) && !(site.is_flawed(base) && self.rules.hold(rule));
            let is_wrong = stays(own, ReplicationRule::CompareFlaws) || stays(peer, ReplicationRule::NoFlawedBase);
            own.wrong |= u16::from(is_wrong) << point;
            (own.content, own.wants_point) = (point, false);
        }
        (own.received, own.common, own.offered) = (own.received | 1 << point, Some(point), None);
        if is_last && own.is_promoting && !(own.wants_point && self.rules.hold(ReplicationRule::WaitForWhole)) {
            own.handover = Some(point);
            if own.wants_point {
                state.broken = Some("a planned failover adopts a point that is known to be damaged or incomplete");
            }
        }
        Some(())
    }

    fn skip(&self, state: &mut State, at: usize) -> Option<()> {
        let Offer { point, .. } = state.sites[at].transfer.filter(|offer| offer.base != Some(offer.point))?;
        self.complete(state, at)?;
        state.sites[at].add_flaw(point);
        Some(())
    }

    fn omit(&self, state: &mut State, at: usize) -> Option<()> {
        let handover = state.sites[at].handover;
        self.skip(state, at)?;
        (state.sites[at].wants_point, state.sites[at].handover) = (true, handover);
        Some(())
    }

    fn damage(&self, state: &mut State, at: usize) -> Option<()> {
        let own = &mut state.sites[at];
        own.add_flaw(own.common.filter(|_| own.role.is_replica())?);
        own.wants_point = true;
        Some(())
    }

    fn block(&self, state: &mut State, at: usize) -> Option<()> {
        let own = &mut state.sites[at];
        own.stuck = Some(own.offered.filter(|_| !own.role.is_replica())?);
        state.has_lost_base = true;
        Some(())
    }

    fn release(&self, state: &mut State, at: usize) -> Option<()> {
        let own = &mut state.sites[at];
        match own.role {
            Role::Primary => (own.received, own.common, own.offered, state.has_lost_base) = (0, None, None, true),
            Role::Demoted { .. } => return None,
            Role::Replica { .. } if self.rules.hold(ReplicationRule::KeepNewest) => {
                let needed = [own.common, own.transfer.and_then(|offer| offer.base)];
                own.received &= needed.into_iter().flatten().fold(0, |set, point| set | 1 << point);
                // The primary may have dropped the offer that is now the only point.
                state.has_lost_base = true;
            }
            Role::Replica { .. } => {
                state.broken = own.common.map(|_| "a replica has given up its last point").or(state.broken);
            }
        }
        Some(())
    }

    fn hand_over(&self, state: &mut State, at: usize) -> Option<()> {
        let (own, peer) = both(state, at);
        let point = Some(own.handover.take()?);
        if matches!(peer.role, Role::Demoted { last } if last == point || !self.rules.hold(ReplicationRule::NameLastPoint))
        {
            (peer.role, peer.epoch) = (Role::Replica { handed_over: point }, peer.epoch + 1);
        }
        Some(())
    }

    fn demote(&self, state: &mut State, at: usize) -> Option<()> {
        let (own, peer) = both(state, at);
        match own.role {
            Role::Primary => own.role = Role::Demoted { last: None },
            Role::Replica { .. } if !peer.role.is_replica() && peer.epoch < own.epoch => own.epoch = peer.epoch,
            _ => return None,
        }
        Some(())
    }

    fn promote(&self, state: &mut State, at: usize) -> Option<()> {
        let (own, peer) = both(state, at);
        match (own.role, peer.role) {
            (Role::Demoted { .. }, _) if !own.has_rival => own.become_primary(own.epoch + 1),
            (Role::Replica { .. }, Role::Demoted { .. } | Role::Replica { handed_over: Some(_) })
                if !own.is_promoting =>
            {
                own.is_promoting = true;
            }
            _ => return None,
        }
        Some(())
    }

    fn force(&self, state: &mut State, at: usize) -> Option<()> {
        let own = state.sites[at];
        require(own.role != Role::Primary)?;
        if own.role.is_replica() {
            let point = own.offered.or(own.common)?;
            self.overwrite(state, at, point, Some(point));
        }
        state.sites[at].become_primary(own.epoch + 1);
        state.is_forced = true;
        Some(())
    }

    /// Whether the sites, and operators who follow their advice, reach a protected primary.
    fn settles(&self, mut state: State) -> bool {
        let attempt = |state: &mut State, action: Action, at| {
            let mut next = *state;
            action(self, &mut next, at).map(|()| *state = next).is_some()
        };
        for _ in 0..6 {
            for (_, action) in [SYSTEM; 4].iter().flatten() {
                (0..2).for_each(|at| _ = attempt(&mut state, *action, at));
            }
            let [one, other] = state.sites;
            let primary = state.sites.iter().position(|site| site.role == Role::Primary);
            let is_excused = state.is_forced || state.is_recovered;
            match primary.map(|at| (at, if at == 0 { (one, other) } else { (other, one) })) {
                Some((_, (primary, replica)))
                    if replica.role.is_replica() && replica.common == Some(primary.content) && !replica.wants_point =>
                {
                    return true;
                }
                Some((at, _)) => _ = attempt(&mut state, Self::demote, 1 - at),
                None if (0..2).any(|at| attempt(&mut state, Self::promote, at)) => {}
                None => _ = is_excused && (0..2).any(|at| attempt(&mut state, Self::force, at)),
            }
        }
        false
    }
}

const FIRST: Site = Site {
    role: Role::Primary,
    epoch: 1,
    content: 0,
    is_dirty: true,
    received: 0,
    wrong: 0,
    flawed: 0,
    wants_point: false,
    stuck: None,
    common: None,
    offered: None,
    is_promoting: false,
    has_rival: false,
    cut: None,
    roles: None,
    transfer: None,
    handover: None,
};

impl Model for Replication {
    type State = State;

    fn initial(&self) -> State {
        let sites = [FIRST, Site { role: REPLICA, is_dirty: false, ..FIRST }];
        State {
            sites,
            newest: 0,
            written: 0,
            writes: 0,
            commands: 0,
            faults: 0,
            has_lost_base: false,
            is_forced: false,
            is_recovered: false,
            late: None,
            broken: None,
        }
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        let commands: [(&str, Action); 3] =
            [("is demoted", Self::demote), ("is promoted", Self::promote), ("is promoted by force", Self::force)];
        let commands = &commands[..if state.commands == self.commands { 0 } else { 2 + usize::from(self.may_force) }];
        for (at, name) in ["A", "B"].into_iter().enumerate() {
            for (number, (what, action)) in SYSTEM.iter().chain(commands).enumerate() {
                let mut next = State { commands: state.commands + u8::from(number >= SYSTEM.len()), ..*state };
                if action(self, &mut next, at).is_some() {
                    steps.add(next, || format!("{name} {what}"));
                }
            }
            for (what, action) in FAULTS.iter().filter(|_| state.faults < self.faults) {
                let mut next = State { faults: state.faults + 1, ..*state };
                if action(self, &mut next, at).is_some() {
                    steps.add_failure(next, || format!("{name} {what}"));
                }
            }
            if state.sites[at].role == Role::Primary && state.writes < self.writes {
                let mut next = State { newest: state.newest + 1, writes: state.writes + 1, ..*state };
                (next.sites[at].content, next.written) = (next.newest, next.newest);
                steps.add(next, || format!("a guest of {name} writes"));
            }
        }
        let mut next = *state;
        match (state.late, state.sites[0].roles) {
            (None, Some([(Role::Primary, _), _])) if self.may_be_late => next.late = next.sites[0].roles.take(),
            (Some(_), None) => next.sites[0].roles = next.late.take(),
            _ => {}
        }
        if next != *state {
            steps.add(next, || "a host of A freezes or resumes with the roles that it has read".to_owned());
        }
        if self.may_recover && !state.is_recovered {
            let next = State { sites: [FIRST, state.sites[1]], is_recovered: true, ..*state };
            steps.add_failure(next, || "A is recovered with its first role".to_owned());
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let has_two =
            state.sites.iter().all(|site| site.role == Role::Primary) && !state.is_forced && !state.is_recovered;
        let broken = state.broken.or(has_two.then_some("there are two primaries without force"));
        let has_wrong = state.sites.iter().any(|site| site.wrong & !site.flawed != 0);
        let broken = broken.or(has_wrong.then_some("a point without a flaw differs from the primary's"));
        broken.or_else(|| (!self.settles(*state)).then_some("the group is stuck"))
    }
}
