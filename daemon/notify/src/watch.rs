//! Turns each check of the problems into signs, and tracks how long these have lasted (docs/design/notifications.md#when-a-message-is-due).

use crate::message::Description;
use crate::records::Sign;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::incidents::{Incident, OUTAGE, incidents, object_of};
use xsan_api::{MuteInfo, Problem, VolumeInfo};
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
}

/// An incident with a warning or an error, as of the last check.
pub(crate) struct Finding {
    pub description: Description,
    /// The signs that are neither muted nor planned, with their ages. Those that need patience are missing until it has run out.
    pub signs: BTreeMap<Sign, Duration>,
    pub has_causes: bool,
}

/// `None` stands for the incident as a whole.
type Key = (String, Option<Sign>);

/// The history of the checks.
#[derive(Default)]
pub(crate) struct Watch {
    /// The first and the last check.
    span: Option<(Moment, Moment)>,
    /// Whether each sign is present, and since which check.
    states: BTreeMap<Key, (bool, Moment)>,
    pub findings: BTreeMap<String, Finding>,
}

impl Check {
    fn is_muted(&self, problem: &Problem) -> bool {
        let covers = |mute: &MuteInfo| mute.subject.as_ref().is_none_or(|subject| *subject == problem.subject);
        self.mutes.iter().any(|mute| mute.code == problem.code && covers(mute))
    }

    /// The signs of an incident, each with the least age at which it is reported; `None` if it is muted or planned.
    fn signs(&self, incident: &Incident<'_>) -> BTreeMap<Sign, Option<Duration>> {
        let is_planned = |cause: &Problem| incident.key == OUTAGE && self.planned.contains(&cause.subject);
        let causes: Vec<&Problem> = incident.causes.iter().copied().filter(|cause| is_serious(cause)).collect();
        let mut signs = BTreeMap::<Sign, Option<Duration>>::new();
        let mut add = |sign, problem, age: Option<Duration>| {
            let known = signs.entry(sign).or_default();
            *known = known.or(age.filter(|_| !self.is_muted(problem)));
        };
        for &cause in &causes {
            let (subject, device) = object_of(cause);
            let name = format!("cause/{subject}/{}", device.unwrap_or_default());
            let sign = Sign::named(if causes.len() > CAUSES_MAX { "many" } else { &name });
            // A host in maintenance mode may lack disks too.
            add(sign, cause, (!is_planned(cause)).then_some(Duration::ZERO));
        }
        let error_age = if incident.key == OUTAGE && self.is_shut_down { PATIENCE } else { Duration::ZERO };
        for problem in incident.problems().filter(|problem| is_serious(problem)) {
            if problem.severity == "error" {
                add(Sign::error(), problem, Some(error_age));
            } else if causes.is_empty() {
                add(aftermath(), problem, Some(PATIENCE));
            }
        }
        signs
    }
}

/// Only consequences are left.
pub(crate) fn aftermath() -> Sign {
    Sign::named("aftermath")
}

fn is_serious(problem: &Problem) -> bool {
    !matches!(problem.severity.as_str(), "info" | "notice")
}

impl Watch {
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
            let mut age_of = |sign| {
                let key = (incident.key.to_owned(), sign);
                present.insert(key.clone());
                let state = self.states.entry(key).or_insert((true, now));
                if !state.0 {
                    *state = (true, now);
                }
                now.since(state.1)
            };
            age_of(None);
            let signs = check.signs(incident).into_iter().map(|(sign, least)| (sign, age_of(Some(sign)), least));
            let signs = signs.filter(|(_, age, least)| least.is_some_and(|least| *age >= least));
            let finding = Finding {
                signs: signs.map(|(sign, age, _)| (sign, age)).collect(),
                description: Description::of(incident, &check.volumes),
                has_causes: !incident.causes.is_empty(),
            };
            self.findings.insert(incident.key.to_owned(), finding);
        }
        for (_, state) in self.states.iter_mut().filter(|(key, state)| state.0 && !present.contains(*key)) {
            *state = (false, now);
        }
        self.states.retain(|_, (is_present, since)| *is_present || now.since(*since) < REMEMBERED_FOR);
    }

    /// Whether a sign, or with `None` the incident, was absent in all checks over this time.
    pub fn is_absent_for(&self, incident: &str, sign: Option<Sign>, time: Duration) -> bool {
        let Some((first, last)) = self.span else { return false };
        let (is_present, since) = self.states.get(&(incident.to_owned(), sign)).copied().unwrap_or((false, first));
        !is_present && last.since(since) >= time
    }
}
