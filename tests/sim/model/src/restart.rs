//! The restart of a guest on another host (docs/design/restarts.md): no two copies run, a guest whose host has kept its lease is
//! not restarted, and the guest runs in the end.
//!
//! There are three hosts, of which one at a time may be isolated or dead, and any may lack its daemon. Time appears only as the order of events: the lease of an
//! isolated host expires, the host pauses its guest, and the others then find it silent. Disks are left to the model `ownership`.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of a restart.
    RestartRule {
        OnlySilent = "only-silent", "the leader takes a guest only from a host that it has found silent";
        PausesFirst = "pauses-first", "a host pauses its guests before it can be found silent";
        ResumesInformed = "resumes-informed", "a host resumes only the guests that the newest metadata leaves to it";
        AsksAgain = "asks-again", "a successor waits until each former host has ended its copy or is silent";
        SuccessorsFormer = "successors-former", "a silent successor becomes a former host";
        ChecksAssignment = "checks-assignment", "a successor starts the guest only under an unbroken lease";
        IgnoresFormer = "ignores-former", "what a former host reports of the guest is ignored";
        NoticesBoot = "notices-boot", "a guest that has ended with a boot of its host is due";
        DeputyRenews = "deputy-renews", "a deputy continues the lease of a daemon that is absent";
        DeputyPauses = "deputy-pauses", "a deputy pauses the guests when that lease expires";
        DeputyKeepsPaused = "deputy-keeps-paused", "only a daemon regains a lease";
    }
}

use RestartRule as R;

const HOSTS: usize = 3;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Process {
    #[default]
    None,
    Running,
    Paused,
}

/// How long the others have not heard of a host.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Contact {
    #[default]
    Heard,
    Lost,
    Silent,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    process: Process,
    contact: Contact,
    has_expired: bool,
    /// It has booted since the record showed its guest running.
    has_booted: bool,
    /// As a successor, it has found every former host silent or gone.
    may_start: bool,
    /// Only its deputy runs.
    lacks_daemon: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Record {
    home: usize,
    is_due: bool,
    successor: Option<usize>,
    former: [bool; HOSTS],
    /// Stands for the attempts, which tell otherwise equal records apart.
    attempts: u8,
}

impl Record {
    /// The host that runs the guest, or is about to.
    fn runner(self) -> Option<usize> {
        self.successor.or((!self.is_due).then_some(self.home))
    }
}

/// Everything.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: [Host; HOSTS],
    record: Record,
    /// A leader's proposal, which may arrive at any later time: the record that it has read, and the new one.
    proposal: Option<(Record, Record)>,
    faults: u8,
    /// A host was isolated or has died.
    has_failed: bool,
    has_been_silent: bool,
    broken: Option<&'static str>,
}

/// The model with its bounds.
#[derive(Clone, Copy)]
pub struct Restart {
    rules: Rules<RestartRule>,
    faults: u8,
}

impl Ruled for Restart {
    type Rule = RestartRule;
    const NAME: &'static str = "restart";
    const WORDS: &'static str = "faults (isolations and deaths of hosts, crashes of daemons, and failed starts)";
    const NEEDED: &'static [(RestartRule, &'static str)] = &[
        (R::OnlySilent, "faults=1"),
        (R::PausesFirst, "faults=1"),
        (R::ResumesInformed, "faults=1"),
        (R::AsksAgain, "faults=1"),
        (R::SuccessorsFormer, "faults=2"),
        (R::ChecksAssignment, "faults=2"),
        (R::IgnoresFormer, "faults=1"),
        (R::NoticesBoot, "faults=1"),
        (R::DeputyRenews, "faults=1"),
        (R::DeputyPauses, "faults=2"),
        (R::DeputyKeepsPaused, "faults=2"),
    ];

    fn build(words: &[&str], rules: Rules<RestartRule>) -> Result<Self, String> {
        let mut model = Self { rules, faults: 1 };
        read_words(words, |name, number| (name == "faults").then(|| model.faults = number))?;
        Ok(model)
    }
}

type Step<'a> = &'a mut dyn FnMut(&dyn Fn() -> String, &dyn Fn(&mut State));

impl Restart {
    fn leader(self, state: &State, step: Step<'_>) {
        if let Some((read, new)) = state.proposal {
            step(&|| "the leader's proposal arrives".to_owned(), &|state| {
                if state.proposal.take().is_some() && state.record == read {
                    state.record = new;
                    state.broken = (!(state.has_failed && state.has_been_silent || read.is_due))
                        .then_some("a guest is restarted without need");
                }
            });
            return;
        }
        let (record, needed) =
            (state.record, if self.rules.hold(R::OnlySilent) { Contact::Silent } else { Contact::Lost });
        if record.runner().is_some_and(|at| state.hosts[at].contact < needed) {
            return;
        }
        let responds = |host: Host| host.contact == Contact::Heard && !host.lacks_daemon;
        for successor in (0..HOSTS).filter(|at| responds(state.hosts[*at]) && !record.former[*at]) {
            let mut new = Record { is_due: true, successor: Some(successor), attempts: record.attempts + 1, ..record };
            new.former[record.home] |= successor != record.home;
            if let Some(previous) = record.successor {
                new.former[previous] |= self.rules.hold(R::SuccessorsFormer);
            }
            step(&|| format!("the leader chooses host {successor}"), &|state| state.proposal = Some((record, new)));
        }
    }

    /// What happens to a host that is out of contact.
    fn outage(self, state: &State, at: usize, step: Step<'_>) {
        let host = state.hosts[at];
        if host.contact == Contact::Lost && (host.has_expired || !self.rules.hold(R::PausesFirst)) {
            step(&|| format!("host {at} is silent"), &|state| {
                (state.hosts[at].contact, state.has_been_silent) = (Contact::Silent, true);
            });
        }
        if !host.has_expired {
            step(&|| format!("the lease of host {at} expires"), &|state| {
                let pauses =
                    host.process == Process::Running && (!host.lacks_daemon || self.rules.hold(R::DeputyPauses));
                let process = if pauses { Process::Paused } else { host.process };
                let may_start = host.may_start && !self.rules.hold(R::ChecksAssignment);
                state.hosts[at] = Host { process, has_expired: true, may_start, ..host };
            });
        }
        if !(host.lacks_daemon && host.has_expired) {
            step(&|| format!("host {at} returns"), &|state| state.hosts[at].contact = Contact::Heard);
        } else if !self.rules.hold(R::DeputyKeepsPaused) && host.process == Process::Paused {
            step(&|| format!("the deputy of host {at} regains the lease"), &|state| {
                state.hosts[at] =
                    Host { process: Process::Running, contact: Contact::Heard, has_expired: false, ..host };
            });
        }
    }

    /// What a host does with the newest metadata.
    fn informed(self, state: &State, at: usize, step: Step<'_>) {
        let (host, record) = (state.hosts[at], state.record);
        if host.has_expired {
            return step(&|| format!("host {at} regains its lease"), &|state| {
                let resumes =
                    host.process == Process::Paused && !(record.former[at] && self.rules.hold(R::ResumesInformed));
                state.hosts[at] =
                    Host { process: if resumes { Process::Running } else { host.process }, has_expired: false, ..host };
            });
        }
        if record.former[at] {
            step(&|| format!("host {at} ends its copy"), &|state| {
                (state.hosts[at], state.record.former[at]) = (Host::default(), false);
            });
        }
        let is_heeded = !record.former[at] || !self.rules.hold(R::IgnoresFormer);
        if host.process == Process::Running && is_heeded && record.is_due {
            step(&|| format!("host {at} reports that the guest runs"), &|state| {
                state.record = Record { home: at, is_due: false, successor: None, ..record };
                state.hosts[at].has_booted = false;
            });
        }
        if host.has_booted && record.home == at && !record.is_due {
            step(&|| format!("host {at} reports that the guest has stopped"), &|state| {
                state.hosts[at].has_booted = false;
                state.record.is_due = self.rules.hold(R::NoticesBoot);
            });
        }
        let has_left = |other: usize| !record.former[other] || state.hosts[other].contact == Contact::Silent;
        let is_clear = (0..HOSTS).all(has_left) || !self.rules.hold(R::AsksAgain);
        if record.successor == Some(at) && host.process == Process::None && !host.may_start && is_clear {
            step(&|| format!("host {at} finds that no former host runs the guest"), &|state| {
                state.hosts[at].may_start = true
            });
        }
    }

    /// Everything but faults.
    fn progress(self, state: &State, step: Step<'_>) {
        self.leader(state, step);
        for (at, host) in state.hosts.iter().enumerate() {
            if host.may_start {
                step(&|| format!("host {at} starts the guest"), &|state| {
                    state.hosts[at] = Host { process: Process::Running, may_start: false, ..*host };
                });
            }
            if host.lacks_daemon {
                step(&|| format!("the daemon of host {at} starts"), &|state| state.hosts[at].lacks_daemon = false);
            }
            match host.contact {
                Contact::Heard if host.lacks_daemon => {}
                Contact::Heard => self.informed(state, at, step),
                Contact::Lost | Contact::Silent => self.outage(state, at, step),
            }
        }
    }

    fn faults(self, state: &State, step: Step<'_>) {
        for (at, host) in state.hosts.iter().enumerate() {
            if state.hosts.iter().all(|it| it.contact == Contact::Heard) {
                step(&|| format!("host {at} is isolated"), &|state| {
                    (state.hosts[at].contact, state.has_failed) = (Contact::Lost, true)
                });
                step(&|| format!("host {at} dies"), &|state| {
                    state.hosts[at] =
                        Host { contact: Contact::Lost, has_expired: true, has_booted: true, ..Host::default() };
                    state.has_failed = true;
                });
            }
            if !host.lacks_daemon {
                step(&|| format!("the daemon of host {at} crashes"), &|state| {
                    let is_heard = self.rules.hold(R::DeputyRenews) && !host.has_expired;
                    let contact = if is_heard { host.contact } else { host.contact.max(Contact::Lost) };
                    state.hosts[at] = Host { contact, may_start: false, lacks_daemon: true, ..*host };
                });
            }
            if host.may_start && host.contact == Contact::Heard && state.record.successor == Some(at) {
                step(&|| format!("host {at} fails to start the guest"), &|state| {
                    (state.hosts[at].may_start, state.record.successor, state.record.former[at]) = (false, None, true);
                });
            }
        }
    }

    /// Whether the guest runs for good if no further fault happens, whichever step is always taken first.
    fn settles(self, state: &State, from_last: bool) -> bool {
        let mut state = state.clone();
        for _ in 0..64 {
            let mut next = None;
            self.progress(&state, &mut |_, change| {
                if from_last || next.is_none() {
                    change(next.insert(state.clone()));
                }
            });
            match next {
                Some(next) => state = next,
                None => return state.hosts[state.record.home].process == Process::Running,
            }
        }
        false
    }
}

impl Model for Restart {
    type State = State;

    fn initial(&self) -> State {
        let mut state = State::default();
        state.hosts[0].process = Process::Running;
        state
    }

    fn successors(&self, state: &State, steps: &mut Steps<State>) {
        self.progress(state, &mut |words, change| {
            let mut next = state.clone();
            change(&mut next);
            steps.add(next, words);
        });
        if state.faults < self.faults {
            self.faults(state, &mut |words, change| {
                let mut next = State { faults: state.faults + 1, ..state.clone() };
                change(&mut next);
                steps.add_failure(next, words);
            });
        }
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.hosts.iter().filter(|host| host.process == Process::Running).count() > 1 {
            Some("two copies run")
        } else if !self.settles(state, false) || !self.settles(state, true) {
            Some("the guest does not run in the end")
        } else {
            state.broken
        }
    }
}
