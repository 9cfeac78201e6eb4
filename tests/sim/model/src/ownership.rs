//! Who may use a volume (docs/design/ownership.md): claims, handovers, clients, fences, a migration, deletions and power cuts.
//!
//! Two hosts learn of the metadata at arbitrary times, restart, and take each other for dead. Clients 0 and 2 run on the first,
//! and client 1 on the second. Every step of a claim or of the deletion can be late by any time. A write takes effect only in the
//! newest generation (P2). Progress: from every state, the system's own steps answer each waiting client.
//!
//! A client stands for an identity.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of ownership.
    OwnershipRule {
        AskOwner = "ask-owner", "a host asks the recorded owner before it claims";
        ExpectOwner = "expect-owner", "a claim names the owner that its host saw, besides the generation";
        ExpectCounter = "expect-counter", "it names the admission counter";
        NameSuccessor = "name-successor", "an owner records its successor before it accepts clients again";
        SuccessorYields = "successor-yields", "a recorded owner that neither serves nor claims the volume releases it";
        AwaitRecord = "await-record", "a client is served only when it is recorded";
        Fence = "fence", "a first write fences the processes that are not connected to the owner";
        SpareStandby = "spare-standby", "it spares a client on standby that was admitted later";
        ConfirmOwner = "confirm-owner", "a fence names the generation of its owner";
        CheckFence = "check-fence", "a connection checks its own fence before its first write";
        FenceReleased = "fence-released", "a process that is released is fenced";
        KeepDevice = "keep-device", "a mapped device stays attached while it has no mapper";
        SpareLater = "spare-later", "a first write spares a TCP client that was admitted later";
        KeepNumber = "keep-number", "a TCP client that is recorded again keeps its admission number";
        FenceOvertaken = "fence-overtaken", "a first write also fences an earlier TCP client that is still connected";
        Expel = "expel", "the command fence waits until the client's host has closed its connection";
        FenceName = "fence-name", "a forced deletion fences the volume's clients from its name";
        InheritFences = "inherit-fences", "the name also gets the fences of the volume";
        FenceSurvivors = "fence-survivors", "the takeover after a power cut fences the recorded clients";
        GuardCounter = "guard-counter", "the step of a command names the admission counter";
        GuardUnused = "guard-unused", "it fails if there is an attachment";
    }
}

const CLIENTS: usize = 3;
/// The client that migrates, if one does.
const DESTINATION: usize = 1;
/// Far more steps than the system needs to answer all clients.
const SETTLED_WITHIN: usize = 60;

const fn home(client: usize) -> usize {
    client % 2
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Metadata {
    generation: u8,
    /// A host, and the generation of its record.
    owner: Option<(usize, u8)>,
    counter: u8,
    /// The admission number of each client; 0 if it has no attachment.
    numbers: [u8; CLIENTS],
    fenced: [bool; CLIENTS],
    is_deleted: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    None,
    Asking {
        is_forced: bool,
    },
    /// `may_displace`: the owner was silent, or the move is forced.
    Claiming {
        may_displace: bool,
    },
    Releasing {
        generation: u8,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    /// It stays as it is while the host asks and claims.
    view: Metadata,
    phase: Phase,
    /// The generation that it has open.
    open: Option<u8>,
    is_for_repair: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Client {
    #[default]
    New,
    /// It connects or reconnects, with a write that waits.
    Waiting,
    Standby,
    Served {
        is_prepared: bool,
    },
    /// It has exited, or has got its final answer.
    Ended,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    metadata: Metadata,
    hosts: [Host; 2],
    clients: [Client; CLIENTS],
    /// It has completed a handshake, so it can have a write that waits.
    has_opened: [bool; CLIENTS],
    /// Another client has written since this one lost the volume.
    is_stale: [bool; CLIENTS],
    /// A later TCP client has fenced this one, which keeps its connection. Only its host knows that.
    is_overtaken: [bool; CLIENTS],
    /// The first admission number of each TCP client.
    arrivals: [u8; CLIENTS],
    /// The command has recorded the fence of client 0.
    is_fencing: bool,
    /// A power cut has lost acknowledged writes, and no takeover has followed.
    has_lost_writes: bool,
    /// The counter that the deletion has read.
    deletion: Option<u8>,
    /// The host to which the volume was released.
    successor: Option<usize>,
    failures: u8,
    broken: Option<Promise>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Promise {
    LateWrite,
    Taken,
    TakenBack,
    WronglyFenced,
    Deleted,
}

/// The model with its bounds.
pub struct Ownership {
    rules: Rules<OwnershipRule>,
    clients: usize,
    generations: u8,
    failures: u8,
    migrates: bool,
    repairs: bool,
    deletes: bool,
    abandons: bool,
    over_tcp: bool,
    fences: bool,
    reuses_name: bool,
    cuts_power: bool,
}

impl Ruled for Ownership {
    type Rule = OwnershipRule;
    const NAME: &'static str = "ownership";
    const WORDS: &'static str = "clients (2; at most 3), generations (3), failures (0: restarts and silent owners), migrate, repair, delete, abandon (1: they happen; the last adds releases and killed mappers to the failures), tcp (1: no client is a process), fence, reuse, power (1: the failures include a fence of a client that responds, a forced deletion whose name is reused, and a power cut)";
    const NEEDED: &'static [(OwnershipRule, &'static str)] = &[
        (OwnershipRule::AskOwner, ""),
        (OwnershipRule::ExpectOwner, "failures=1 repair"),
        (OwnershipRule::ExpectCounter, "failures=1"),
        (OwnershipRule::NameSuccessor, "migrate"),
        (OwnershipRule::SuccessorYields, "failures=1"),
        (OwnershipRule::AwaitRecord, "delete"),
        (OwnershipRule::Fence, "migrate"),
        (OwnershipRule::SpareStandby, "migrate failures=1"),
        (OwnershipRule::ConfirmOwner, "failures=2"),
        (OwnershipRule::CheckFence, "migrate"),
        (OwnershipRule::FenceReleased, "failures=2 abandon"),
        (OwnershipRule::KeepDevice, "failures=1 abandon"),
        (OwnershipRule::SpareLater, "tcp failures=1"),
        (OwnershipRule::KeepNumber, "tcp failures=2"),
        (OwnershipRule::FenceOvertaken, "tcp clients=3 generations=1"),
        (OwnershipRule::Expel, "fence failures=1"),
        (OwnershipRule::FenceName, "reuse failures=1"),
        (OwnershipRule::InheritFences, "reuse failures=3 abandon clients=1"),
        (OwnershipRule::FenceSurvivors, "power failures=1 repair"),
        (OwnershipRule::GuardCounter, "delete"),
        (OwnershipRule::GuardUnused, "delete"),
    ];

    fn build(words: &[&str], rules: Rules<OwnershipRule>) -> Result<Self, String> {
        let (migrates, repairs, deletes, abandons) = Default::default();
        let (over_tcp, fences, reuses_name, cuts_power) = Default::default();
        let (clients, generations, failures) = (2, 3, 0);
        let mut model = Self {
            rules,
            clients,
            generations,
            failures,
            migrates,
            repairs,
            deletes,
            abandons,
            over_tcp,
            fences,
            reuses_name,
            cuts_power,
        };
        read_words(words, |name, number| {
            match (name, number) {
                ("clients", 1..=3) => model.clients = number.into(),
                ("generations", 1..) => model.generations = number,
                ("failures", _) => model.failures = number,
                ("migrate", 0..=1) => model.migrates = number == 1,
                ("repair", 0..=1) => model.repairs = number == 1,
                ("abandon", 0..=1) => model.abandons = number == 1,
                ("delete", 0..=1) => model.deletes = number == 1,
                ("tcp", 0..=1) => model.over_tcp = number == 1,
                ("fence", 0..=1) => model.fences = number == 1,
                ("reuse", 0..=1) => model.reuses_name = number == 1,
                ("power", 0..=1) => model.cuts_power = number == 1,
                _ => return None,
            }
            Some(())
        })?;
        Ok(model)
    }
}

impl State {
    fn served(&self, host: usize) -> impl Iterator<Item = usize> + use<> {
        let clients = self.clients;
        (0..CLIENTS).filter(move |client| home(*client) == host && matches!(clients[*client], Client::Served { .. }))
    }

    fn is_current(&self, host: usize) -> bool {
        self.hosts[host].open == Some(self.metadata.generation)
    }

    fn close(&mut self, host: usize) {
        (self.hosts[host].open, self.hosts[host].is_for_repair) = (None, false);
        self.served(host).for_each(|client| self.interrupt(client));
    }

    fn interrupt(&mut self, client: usize) {
        self.clients[client] = Client::Waiting;
        self.is_overtaken[client] = false;
    }

    fn fence_recorded(&mut self) {
        (0..CLIENTS).for_each(|client| self.metadata.fenced[client] |= self.metadata.numbers[client] > 0);
    }

    /// Whatever the clients have cached no longer matches the volume.
    fn outdate_clients(&mut self) {
        (0..CLIENTS).for_each(|client| self.is_stale[client] |= self.has_opened[client]);
        self.failures += 1;
    }

    fn catch_up(&mut self, host: usize) {
        self.hosts[host].view = self.metadata;
        if !self.is_current(host) {
            self.close(host);
        }
    }

    fn record(&mut self, client: usize) {
        self.metadata.counter += 1;
        self.metadata.numbers[client] = self.metadata.counter;
        self.catch_up(home(client));
    }

    fn breaks(&mut self, is_broken: bool, promise: Promise) {
        self.broken = self.broken.or(is_broken.then_some(promise));
    }
}

type Step = (State, &'static str);

impl Ownership {
    fn hold(&self, rule: OwnershipRule) -> bool {
        self.rules.hold(rule)
    }

    fn is_destination(&self, client: usize) -> bool {
        self.migrates && client == DESTINATION
    }

    fn recover(&self, next: &mut State) {
        if std::mem::take(&mut next.has_lost_writes) && self.hold(OwnershipRule::FenceSurvivors) {
            next.fence_recorded();
        }
    }

    /// The events other than a write with which clients lose their volume.
    fn losses(&self, state: State) -> impl Iterator<Item = Step> {
        let when = move |is_possible: bool, what, change: &dyn Fn(&mut State)| {
            let mut next = state;
            is_possible.then(|| change(&mut next)).map(|()| (next, what))
        };
        let may_fail = state.failures < self.failures;
        let records = |next: &mut State| {
            (next.metadata.fenced[0], next.is_fencing, next.failures) = (true, true, next.failures + 1)
        };
        let succeeds = |next: &mut State| (next.is_stale[0], next.is_fencing) = (next.has_opened[0], false);
        let expels = |next: &mut State| {
            if self.hold(OwnershipRule::Expel) {
                next.catch_up(0);
                next.served(0).filter(|client| *client == 0).for_each(|client| next.interrupt(client));
            }
            succeeds(next);
        };
        let takes = |next: &mut State| {
            (next.metadata.generation, next.metadata.owner, next.successor) =
                (next.metadata.generation + 1, None, None);
        };
        let replaces = |next: &mut State| {
            if !self.hold(OwnershipRule::InheritFences) {
                next.metadata.fenced = [false; CLIENTS];
            }
            if self.hold(OwnershipRule::FenceName) {
                next.fence_recorded();
            }
            next.metadata.numbers = [0; CLIENTS];
            takes(next);
            next.outdate_clients();
        };
        let loses_power = |next: &mut State| {
            for host in [0, 1] {
                next.close(host);
                next.hosts[host].phase = Phase::None;
            }
            (next.successor, next.has_lost_writes) = (None, true);
            next.outdate_clients();
        };
        let steps = [
            when(self.fences && may_fail && state.metadata.numbers[0] > 0, "records the fence of client 0", &records),
            when(state.is_fencing && state.hosts[0].phase == Phase::None, "completes the fence at host 0", &expels),
            when(state.is_fencing, "completes the fence by taking the volume", &|next| {
                takes(next);
                succeeds(next);
            }),
            when(self.reuses_name && may_fail, "deletes the volume by force, and reuses its name", &replaces),
            when(self.cuts_power && may_fail, "loses power, and acknowledged writes", &loses_power),
        ];
        steps.into_iter().flatten()
    }

    /// The next step of a host that asks, claims or releases.
    fn transition(&self, mut next: State, host: usize) -> Option<Step> {
        let (Host { view, phase, is_for_repair, open }, other) = (next.hosts[host], 1 - host);
        next.hosts[host].phase = Phase::None;
        let what = match phase {
            Phase::None => return None,
            Phase::Asking { is_forced } => {
                let owner = next.hosts[other];
                let is_busy =
                    owner.phase != Phase::None || owner.open.is_none() && !self.hold(OwnershipRule::SuccessorYields);
                if !is_forced && (is_busy || next.served(other).next().is_some()) {
                    return Some((next, "finds the owner busy, or the volume in use"));
                }
                next.hosts[host].phase = Phase::Claiming { may_displace: is_forced };
                if let Some(generation) = owner.open.filter(|_| !is_busy) {
                    next.close(other);
                    next.hosts[other].phase = Phase::Releasing { generation };
                    next.successor = (generation == view.generation).then_some(host);
                }
                "may have the volume"
            }
            Phase::Releasing { generation } => {
                let successor = self.hold(OwnershipRule::NameSuccessor).then_some((other, generation));
                if next.metadata.owner.is_none_or(|(_, recorded)| recorded <= generation) {
                    next.metadata.owner = successor;
                }
                next.catch_up(host);
                "ends its handover"
            }
            Phase::Claiming { may_displace } => {
                let now = next.metadata;
                let is_free = now.owner.is_none_or(|(owner, _)| owner == host) || now.owner == view.owner;
                let seen = open.filter(|_| is_for_repair).unwrap_or(view.generation);
                let applies = now.generation == seen
                    && (is_free || !self.hold(OwnershipRule::ExpectOwner))
                    && (now.counter == view.counter || !self.hold(OwnershipRule::ExpectCounter))
                    && !now.is_deleted;
                let is_wanted_there = matches!(next.hosts[other].phase, Phase::Claiming { .. });
                next.breaks(
                    applies && next.successor == Some(other) && is_wanted_there && !may_displace,
                    Promise::TakenBack,
                );
                if applies || next.successor == Some(host) {
                    next.successor = None;
                }
                if applies {
                    // A client may lose the volume only if the claimant knew of it, and of its generation.
                    let is_known = |client| view.numbers[client] > 0 && view.generation == now.generation;
                    let is_taken = next.served(other).any(|it| !(may_displace && is_known(it) || now.fenced[it]));
                    next.breaks(is_taken && next.is_current(other), Promise::Taken);
                    next.metadata.generation += u8::from(!is_for_repair);
                    self.recover(&mut next);
                    next.metadata.owner = Some((host, next.metadata.generation));
                    (next.hosts[host].open, next.hosts[host].is_for_repair) = (Some(next.metadata.generation), false);
                }
                next.catch_up(host);
                if applies { "claims the volume" } else { "loses its claim" }
            }
        };
        Some((next, what))
    }

    /// The next step that a host takes for a client.
    fn serve(&self, mut next: State, client: usize) -> Option<Step> {
        let (host, state) = (home(client), next.clients[client]);
        let Host { view, phase, open, is_for_repair } = next.hosts[host];
        let is_fenced = view.fenced[client] && self.hold(OwnershipRule::CheckFence);
        if phase != Phase::None || matches!(state, Client::New | Client::Ended) {
            return None;
        }
        let what = match state {
            _ if next.is_overtaken[client] => {
                next.interrupt(client);
                "writes after a later client, and is disconnected"
            }
            Client::Served { is_prepared: true } => return self.write(next, client),
            _ if is_fenced || view.is_deleted => {
                next.clients[client] = Client::Ended;
                "gets its final answer"
            }
            Client::Served { .. } => return Some(self.prepare(next, client)),
            _ if open.is_none() || is_for_repair => {
                let must_ask = view.owner.is_some_and(|(owner, _)| owner != host) && self.hold(OwnershipRule::AskOwner);
                let is_forced = state == Client::Standby;
                next.hosts[host].phase =
                    if must_ask { Phase::Asking { is_forced } } else { Phase::Claiming { may_displace: false } };
                "needs the volume"
            }
            _ if view.numbers[client] == 0 && self.hold(OwnershipRule::AwaitRecord) => {
                next.record(client);
                next.arrivals[client] = if self.over_tcp { next.metadata.counter } else { 0 };
                "is recorded"
            }
            _ => {
                next.clients[client] = Client::Served { is_prepared: false };
                next.has_opened[client] = true;
                next.breaks(next.metadata.is_deleted, Promise::Deleted);
                "is served"
            }
        };
        Some((next, what))
    }

    fn is_spared(&self, metadata: &Metadata, client: usize, writer: usize) -> bool {
        (self.over_tcp || self.is_destination(client)) && metadata.numbers[client] > metadata.numbers[writer]
    }

    fn prepare(&self, mut next: State, writer: usize) -> Step {
        let (host, before) = (home(writer), next);
        let view = next.hosts[host].view;
        let is_former = |client: &usize| {
            let rule = if self.over_tcp { OwnershipRule::SpareLater } else { OwnershipRule::SpareStandby };
            let is_spared = self.is_spared(&view, *client, writer) && self.hold(rule);
            let is_earlier = self.over_tcp && view.numbers[*client] < view.numbers[writer];
            let is_overtaken = is_earlier && self.hold(OwnershipRule::FenceOvertaken);
            view.numbers[*client] > 0
                && !view.fenced[*client]
                && !is_spared
                && (is_overtaken || before.served(host).all(|it| it != *client))
        };
        let former: Vec<usize> = (0..CLIENTS).filter(is_former).filter(|_| self.hold(OwnershipRule::Fence)).collect();
        if former.is_empty() {
            next.clients[writer] = Client::Served { is_prepared: true };
            return (next, "may write");
        }
        for client in before.served(host).filter(|client| former.contains(client)) {
            next.is_overtaken[client] = true;
        }
        if next.is_current(host) || !self.hold(OwnershipRule::ConfirmOwner) {
            for client in former {
                let has_volume = before.is_current(1 - host) && before.served(1 - host).any(|it| it == client);
                let is_later = before.arrivals[client] > before.arrivals[writer];
                next.breaks(has_volume || is_later || self.is_spared(&view, client, writer), Promise::WronglyFenced);
                next.metadata.fenced[client] = true;
            }
        }
        next.catch_up(host);
        (next, "fences the former clients")
    }

    fn write(&self, mut next: State, writer: usize) -> Option<Step> {
        let before = next;
        next.breaks(next.is_stale[writer], Promise::LateWrite);
        for client in (0..CLIENTS).filter(|client| before.has_opened[*client]) {
            // P12 orders the processes that are connected to the owner. A TCP connection may have died unnoticed.
            let is_connected = before.served(home(writer)).any(|it| it == client && (!self.over_tcp || it == writer));
            next.is_stale[client] |= !is_connected && !self.is_spared(&before.metadata, client, writer);
        }
        (before.is_current(home(writer)) && next != before).then_some((next, "writes"))
    }

    /// Whether a client waits although no other one has the volume.
    fn is_waiting(state: &State, client: usize) -> bool {
        let is_refused = state.clients[client] == Client::Waiting && state.served(1 - home(client)).next().is_some();
        matches!(state.clients[client], Client::Waiting | Client::Standby | Client::Served { is_prepared: false })
            && !is_refused
    }

    /// Lets the hosts complete their transitions, and then serves one client after the other.
    fn settles(&self, mut state: State) -> bool {
        for _ in 0..SETTLED_WITHIN {
            if let Some((next, _)) = [0, 1].into_iter().find_map(|host| self.transition(state, host)) {
                state = next;
                continue;
            }
            [0, 1].into_iter().for_each(|host| state.catch_up(host));
            // A client whose host has the volume comes first, as it does within a transition.
            let waiting = (0..CLIENTS).filter(|client| Self::is_waiting(&state, *client));
            let Some(client) = waiting.max_by_key(|client| state.is_current(home(*client))) else { return true };
            state = self.serve(state, client).map_or(state, |(next, _)| next);
        }
        false
    }
}

impl Model for Ownership {
    type State = State;

    fn initial(&self) -> State {
        State::default()
    }

    fn successors(&self, &state: &State, steps: &mut Steps<State>) {
        let mut add = |who: &str, number: usize, step: Option<Step>| {
            if let Some((next, what)) = step.filter(|it| it.0 != state && it.0.metadata.generation <= self.generations)
            {
                steps.add(next, || format!("{who} {number} {what}"));
            }
        };
        let when = |is_possible: bool, what, change: &dyn Fn(&mut State)| {
            let mut next = state;
            is_possible.then(|| change(&mut next)).map(|()| (next, what))
        };
        let may_fail = state.failures < self.failures;
        for (host, Host { phase, open, .. }) in state.hosts.into_iter().enumerate() {
            add("host", host, self.transition(state, host));
            add("host", host, when(phase == Phase::None, "catches up", &|next| next.catch_up(host)));
            let is_asking = may_fail && matches!(phase, Phase::Asking { .. });
            let gives_up = |next: &mut State| {
                (next.hosts[host].phase, next.failures) = (Phase::Claiming { may_displace: true }, next.failures + 1);
            };
            add("host", host, when(is_asking, "finds the owner down and silent", &gives_up));
            let restarts = |next: &mut State| {
                next.close(host);
                next.catch_up(host);
                (next.hosts[host].phase, next.successor, next.failures) = (Phase::None, None, next.failures + 1);
                if home(DESTINATION) == host && next.clients[DESTINATION] == Client::Standby {
                    next.clients[DESTINATION] = Client::Waiting;
                }
            };
            add("host", host, when(may_fail, "restarts", &restarts));
            let is_idle = state.hosts.iter().all(|it| it.phase == Phase::None && it.open.is_none());
            let repairs = |next: &mut State| {
                next.metadata.generation += 1;
                self.recover(next);
                (next.hosts[host].open, next.hosts[host].is_for_repair) = (Some(next.metadata.generation), true);
                next.catch_up(host);
            };
            add("host", host, when(self.repairs && is_idle && open.is_none(), "opens the volume for repair", &repairs));
        }
        for (client, it) in state.clients.into_iter().enumerate().take(self.clients) {
            let host = state.hosts[home(client)];
            add("client", client, self.serve(state, client));
            add("client", client, when(it == Client::New, "starts", &|next| next.clients[client] = Client::Waiting));
            let is_admitted = self.is_destination(client) && it == Client::Waiting && host.view.numbers[client] == 0;
            let stands_by = |next: &mut State| {
                next.record(client);
                (next.clients[client], next.has_opened[client]) = (Client::Standby, true);
            };
            add("client", client, when(is_admitted && host.phase == Phase::None, "is on standby", &stands_by));
            let is_alone = (0..CLIENTS).all(|other| home(other) == home(client) || host.view.numbers[other] == 0);
            let follows = |next: &mut State| next.clients[client] = Client::Waiting;
            add("client", client, when(it == Client::Standby && is_alone, "finds its source gone", &follows));
            let released = |next: &mut State| {
                (next.metadata.numbers[client], next.failures) = (0, next.failures + 1);
                next.metadata.fenced[client] |= self.hold(OwnershipRule::FenceReleased);
            };
            let is_disconnected = it == Client::Waiting && state.metadata.numbers[client] > 0;
            add("client", client, when(self.abandons && may_fail && is_disconnected, "is released", &released));
            let fails_over = |next: &mut State| {
                (next.metadata.counter, next.failures) = (next.metadata.counter + 1, next.failures + 1);
                if !self.hold(OwnershipRule::KeepNumber) {
                    next.metadata.numbers[client] = next.metadata.counter;
                }
            };
            add("client", client, when(self.over_tcp && may_fail && is_disconnected, "is recorded again", &fails_over));
            let loses_mapper = |next: &mut State| {
                (next.clients[client], next.failures) = (Client::Waiting, next.failures + 1);
                if !self.hold(OwnershipRule::KeepDevice) {
                    next.metadata.numbers[client] = 0;
                    next.catch_up(home(client));
                }
            };
            let is_served = matches!(it, Client::Served { .. }) && host.phase == Phase::None;
            add("client", client, when(self.abandons && may_fail && is_served, "loses its mapper", &loses_mapper));
            let exits = |next: &mut State| {
                (next.clients[client], next.metadata.numbers[client]) = (Client::Ended, 0);
                (next.has_opened[client], next.is_stale[client], next.metadata.fenced[client]) = Default::default();
                (next.is_overtaken[client], next.arrivals[client]) = Default::default();
            };
            add("client", client, when(it != Client::New, "exits", &exits));
        }
        self.losses(state).for_each(|step| add("cluster", 0, Some(step)));
        let Metadata { counter, numbers, is_deleted, .. } = state.metadata;
        let begins = self.deletes && state.deletion.is_none();
        add("deletion", 0, when(begins, "reads the counter", &|next| next.deletion = Some(counter)));
        let applies = state.deletion.is_some_and(|read| read == counter || !self.hold(OwnershipRule::GuardCounter))
            && (numbers == [0; CLIENTS] || !self.hold(OwnershipRule::GuardUnused));
        let deletes = |next: &mut State| {
            let is_used = state.clients.iter().any(|it| matches!(it, Client::Served { .. } | Client::Standby));
            next.breaks(is_used || state.deletion != Some(counter), Promise::Deleted);
            next.metadata.is_deleted = true;
        };
        add("deletion", 0, when(applies && !is_deleted, "is applied", &deletes));
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        Some(match state.broken {
            Some(Promise::LateWrite) => "the write of a displaced client overwrites newer data",
            Some(Promise::Taken) => "a claim takes the volume from a client",
            Some(Promise::TakenBack) => "a former owner takes the volume back during its handover",
            Some(Promise::WronglyFenced) => "the client of the owner, or the destination of a migration, is fenced",
            Some(Promise::Deleted) => "a deletion harms a client",
            None if self.settles(*state) => return None,
            None => "a client waits forever",
        })
    }
}
