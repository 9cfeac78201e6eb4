//! Turns each check of the problems into signs, and tracks how long these have lasted (docs/design/notifications.md#when-a-message-is-due).

use crate::message::Description;
use crate::records::Sign;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::health::{BACKUPS, OUTAGE};
use xsan_api::incidents::{Incident, incidents, object_of};
use xsan_api::{HealthCode, MuteInfo, Problem, Severity, VolumeInfo};
use xsan_env::Moment;

/// The least age of a sign that is expected after planned work.
const PATIENCE: Duration = Duration::from_secs(3600);
/// More causes are one sign, which bounds the record of what was sent.
const CAUSES_MAX: usize = 32;
/// After a longer pause between two checks, nothing is known about the time between them.
const PAUSE_MAX: Duration = Duration::from_secs(90);
/// No delay is longer, so an older absence need not be remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(2 * 3600);

/// One check of the cluster.
#[derive(Clone, Default)]
pub(crate) struct Check {
    pub problems: Vec<Problem>,
    /// Those with disconnected clients.
    pub volumes: Vec<VolumeInfo>,
    pub mutes: Vec<MuteInfo>,
    /// The nodes that may be offline, because they are within their maintenance time.
    pub planned: BTreeSet<String>,
    /// All hosts are in maintenance mode.
    pub is_shut_down: bool,
    /// A paragraph for every message, or empty.
    pub caveat: String,
}

/// An incident with a warning or an error, as of the last check.
pub(crate) struct Finding {
    pub description: Description,
    /// The signs that are neither muted nor planned, with their ages. Those that need patience are missing until it has run out.
    pub signs: BTreeMap<Sign, Duration>,
    pub has_causes: bool,
}

/// Only the metadata decides about these incidents. Others can vanish because the host or disk that reports them is offline.
const INDEPENDENT_OF_HOSTS: [&str; 5] = [
    OUTAGE,
    BACKUPS,
    HealthCode::GRANT_CROSSES_TENANTS.as_str(),
    HealthCode::JOB_FAILED.as_str(),
    HealthCode::NOTIFICATION_FAILED.as_str(),
];
/// A sign that has returned more often than this takes four times as long to end with each further return.
const RETURNS_MAX: u32 = 2;

/// `None` stands for the incident as a whole.
type Key = (String, Option<Sign>);

#[derive(Clone, Copy)]
struct State {
    /// The first check in which it was present. A shorter absence than the delay does not interrupt it.
    since: Moment,
    /// The first check of its absence.
    gone_at: Option<Moment>,
    /// How often it has lasted for the delay, ended, and returned.
    returns: u32,
    /// It was muted or planned when it was last present.
    was_quiet: bool,
}

/// The history of the checks, for one target.
pub(crate) struct Watch {
    delay: Duration,
    /// The first and the last check.
    span: Option<(Moment, Moment)>,
    /// The last check in which a host or a disk was offline.
    offline_at: Option<Moment>,
    states: BTreeMap<Key, State>,
    pub findings: BTreeMap<String, Finding>,
}

impl Check {
    fn is_muted(&self, problem: &Problem) -> bool {
        self.mutes.iter().any(|mute| mute.covers(problem))
    }

    /// The signs of an incident, each with the least age at which it is reported; `None` if it is muted or planned.
    fn signs(&self, incident: &Incident<'_>) -> BTreeMap<Sign, Option<Duration>> {
        let causes: Vec<&Problem> = incident.causes.iter().copied().filter(|cause| is_serious(cause)).collect();
        let mut signs = BTreeMap::<Sign, Option<Duration>>::new();
        let mut add = |sign, problem, age: Option<Duration>| {
            let known = signs.entry(sign).or_default();
            *known = known.or(age.filter(|_| !self.is_muted(problem)));
        };
        for &cause in &causes {
            let age = match incident.key == OUTAGE && self.planned.contains(&cause.subject) {
                false => Some(Duration::ZERO),
                true if cause.code.as_str().starts_with("NODE_") => None,
                // The disk may be being exchanged, or nobody has ended the maintenance.
                true => Some(PATIENCE),
            };
            let ((subject, device), is_link) = (object_of(cause), cause.code == HealthCode::LINK_BROKEN);
            let name = format!("cause/{subject}/{}", device.unwrap_or(if is_link { "link" } else { "" }));
            if causes.len() > CAUSES_MAX {
                add(Sign::many(), cause, age);
                continue;
            }
            add(Sign::named(&name), cause, age);
            if cause.severity == Severity::Error {
                add(Sign::named(&format!("{name}/error")), cause, age);
            }
        }
        let error_age = if incident.key == OUTAGE && self.is_shut_down { PATIENCE } else { Duration::ZERO };
        for problem in incident.problems().filter(|problem| is_serious(problem)) {
            if problem.stalls() {
                add(Sign::stall(), problem, Some(error_age));
            }
            if problem.severity == Severity::Error {
                add(Sign::error(), problem, Some(error_age));
            } else if causes.is_empty() {
                add(Sign::aftermath(), problem, Some(PATIENCE));
            }
        }
        signs
    }
}

fn is_serious(problem: &Problem) -> bool {
    problem.severity >= Severity::Warning
}

impl Watch {
    pub fn new(delay: Duration) -> Self {
        Self { delay, span: None, offline_at: None, states: BTreeMap::new(), findings: BTreeMap::new() }
    }

    /// Adds a check. Problems for which `is_ignored` holds do not exist for it.
    pub fn add(&mut self, now: Moment, check: &Check, is_ignored: impl Fn(&Problem) -> bool) {
        let first = self.span.filter(|(_, last)| now.since(*last) <= PAUSE_MAX).map(|(first, _)| first);
        if first.is_none() {
            self.states.clear();
        }
        self.span = Some((first.unwrap_or(now), now));
        self.findings.clear();
        let (mut present, all) = (BTreeSet::new(), incidents(check.problems.iter().filter(|it| !is_ignored(it))));
        for incident in all.iter().filter(|incident| is_serious(incident.worst())) {
            let mut age_of = |sign, is_quiet| {
                let key = (incident.key.to_owned(), sign);
                present.insert(key.clone());
                self.note_present(key, now, is_quiet)
            };
            age_of(None, false);
            let signs = check
                .signs(incident)
                .into_iter()
                .map(|(sign, least)| (sign, age_of(Some(sign), least.is_none()), least));
            let signs = signs.filter(|(_, age, least)| least.is_some_and(|least| *age >= least));
            let finding = Finding {
                signs: signs.map(|(sign, age, _)| (sign, age)).collect(),
                description: Description::of(incident, &check.volumes, &check.caveat),
                has_causes: !incident.causes.is_empty(),
            };
            if incident.key == OUTAGE && finding.has_causes {
                self.offline_at = Some(now);
            }
            self.findings.insert(incident.key.to_owned(), finding);
        }
        for (_, state) in self.states.iter_mut().filter(|(key, _)| !present.contains(*key)) {
            state.gone_at.get_or_insert(now);
        }
        self.states.retain(|_, state| state.gone_at.is_none_or(|at| now.since(at) < REMEMBERED_FOR));
    }

    /// Returns its age. A muted or planned sign does not age, because a host leaves maintenance mode just before it is up.
    fn note_present(&mut self, key: Key, now: Moment, is_quiet: bool) -> Duration {
        let is_sign = key.1.is_some();
        let state = self.states.entry(key).or_insert(State { since: now, gone_at: None, returns: 0, was_quiet: false });
        if let Some(gone_at) = state.gone_at.take().filter(|at| now.since(*at) >= self.delay) {
            state.returns += u32::from(is_sign && gone_at.since(state.since) > self.delay);
            state.since = now;
        }
        // The mute or the maintenance may have ended just before this check.
        if is_quiet || state.was_quiet {
            state.since = now;
        }
        state.was_quiet = is_quiet;
        now.since(state.since)
    }

    /// Whether a sign, or with `None` the incident with all its signs, was absent in all checks over this time.
    pub fn is_absent_for(&self, incident: &str, sign: Option<Sign>, time: Duration) -> bool {
        let Some((first, last)) = self.span else { return false };
        let offline_at = self.offline_at.filter(|_| !INDEPENDENT_OF_HOSTS.contains(&incident));
        let has_ended = |state: &State| {
            let longer = time.saturating_mul(4_u32.saturating_pow(state.returns.saturating_sub(RETURNS_MAX)));
            state.gone_at.is_some_and(|at| last.since(at) >= longer.min(PATIENCE).max(time))
        };
        let mut states =
            self.states.iter().filter(|((key, own), _)| key == incident && (sign.is_none() || *own == sign));
        last.since(first) >= time
            && offline_at.is_none_or(|at| last.since(at) > time)
            && states.all(|(_, state)| has_ended(state))
    }
}
