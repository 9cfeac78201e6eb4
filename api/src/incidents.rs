//! Groups problems into incidents, so that one failure is shown and reported once (docs/design/notifications.md#incidents).

use crate::health::{DISKS, OUTAGE, Role, SPACE};
use crate::text::{counted, names};
use crate::{HealthCode, ObjectKind, Problem, Severity, VolumeInfo};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Problems with a common origin. It has at least one.
#[derive(Debug)]
pub struct Incident<'a> {
    /// Identifies it over time. Notifications store it.
    pub key: &'a str,
    /// The worst first. There are none while only the repair after an outage continues.
    pub causes: Vec<&'a Problem>,
    /// The worst first.
    pub consequences: Vec<&'a Problem>,
}

/// The incident of a problem, and whether the problem is a cause. `causes` are the problems that can explain it, by incident.
fn classify<'a>(problem: &'a Problem, causes: &BTreeMap<&str, Vec<&Problem>>) -> (&'a str, bool) {
    let causes_of = |key| causes.get(key).into_iter().flatten();
    let is_offline = |device: &String| causes_of(OUTAGE).any(|cause| cause.concerns(ObjectKind::Device, device));
    let has_full_pool = || causes_of(SPACE).any(|cause| cause.code == HealthCode::POOL_FULL);
    let alone = (problem.code.as_str(), true);
    match problem.code.description().role {
        _ if problem.code == HealthCode::VOLUME_WAITS && has_full_pool() => (SPACE, false),
        Role::CauseOf(DISKS) if problem.objects.devices.iter().any(is_offline) => (OUTAGE, false),
        Role::CauseOf(key) => (key, true),
        Role::ConsequenceOf(key) => (key, false),
        Role::MayFollow(keys) => keys.iter().find(|key| causes.contains_key(**key)).map_or(alone, |key| (key, false)),
        Role::Alone => alone,
    }
}

/// What a cause is about. It stays the same when its code changes, as from `NODE_SILENT` to `NODE_DOWN`.
pub fn object_of(cause: &Problem) -> (&str, Option<&str>) {
    let device = cause.objects.devices.first().filter(|_| cause.code.as_str().starts_with("DEVICE_"));
    (&cause.subject, device.map(String::as_str))
}

/// The incidents of these problems, the worst first.
pub fn incidents<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Vec<Incident<'a>> {
    let mut problems: Vec<&Problem> = problems.into_iter().collect();
    problems.sort_by_cached_key(|problem| Reverse(problem.rank()));
    let (mut causes, mut places, mut objects) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new(), BTreeSet::new());
    for &problem in problems.iter().filter(|problem| problem.affects_health()) {
        if let Role::CauseOf(key) = problem.code.description().role {
            causes.entry(key).or_default().push(problem);
        }
    }
    let mut all: Vec<Incident<'a>> = Vec::new();
    for problem in problems {
        let (key, is_cause) = classify(problem, &causes);
        let place = *places.entry(key).or_insert(all.len());
        if place == all.len() {
            all.push(Incident { key, causes: Vec::new(), consequences: Vec::new() });
        }
        match is_cause && objects.insert((key, object_of(problem))) {
            true => all[place].causes.push(problem),
            false => all[place].consequences.push(problem),
        }
    }
    all
}

impl<'a> Incident<'a> {
    /// Its causes, and then its consequences.
    pub fn problems(&self) -> impl Iterator<Item = &'a Problem> + '_ {
        self.causes.iter().chain(&self.consequences).copied()
    }

    /// The problem whose advice comes first.
    pub fn head(&self) -> &'a Problem {
        self.problems().next().expect("an incident has a problem")
    }

    /// The problem that gives it its severity.
    pub fn worst(&self) -> &'a Problem {
        self.consequences.first().copied().filter(|it| it.rank() > self.head().rank()).unwrap_or(self.head())
    }

    /// `node h2: down (and 1 more); no quorum`.
    pub fn title(&self) -> String {
        let (head, worst) = (self.head(), self.worst());
        let more = if self.causes.len() > 1 { format!(" (and {} more)", self.causes.len() - 1) } else { String::new() };
        let error = Some(worst).filter(|it| it.severity == Severity::Error && head.severity != Severity::Error);
        format!("{}{more}{}", head.title(), error.map(|it| format!("; {}", it.label())).unwrap_or_default())
    }

    /// What it means for guests.
    pub fn effect(&self, volumes: &[VolumeInfo]) -> String {
        let concerned = |test: &dyn Fn(&Problem) -> bool| {
            let problems: Vec<&Problem> = self.problems().filter(|problem| test(problem)).collect();
            let all = problems.iter().flat_map(|problem| problem.objects.of(ObjectKind::Volume));
            (!problems.is_empty()).then(|| these(&all.map(String::as_str).collect()))
        };
        let with = |codes: &[HealthCode]| concerned(&|problem| codes.contains(&problem.code));
        let is_blocking = |it: &Problem| it.stalls() && !it.is_data_loss() && it.code != HealthCode::METADATA_SILENT;
        let has_lost_clients = |volume: &&VolumeInfo| self.key == OUTAGE && !volume.disconnected_clients.is_empty();
        let disconnected: BTreeSet<&str> = volumes.iter().filter(has_lost_clients).map(|it| it.name.as_str()).collect();
        let effects = [
            concerned(&Problem::is_data_loss).map(|these| format!("reads of {these} can fail")),
            concerned(&is_blocking).map(|these| format!("I/O to {these} is blocked or fails")),
            with(&[HealthCode::METADATA_SILENT])
                .map(|_| "on hosts without a quorum, no guest can start, and running ones may be blocked".to_owned()),
            with(&[HealthCode::VOLUME_FETCH_WAITS])
                .map(|these| format!("reads of {these} wait or fail if they need an unreadable source")),
            with(&[HealthCode::POOL_FULL]).map(|_| "writes of new data fail or wait".to_owned()),
            (!disconnected.is_empty()).then(|| format!("the guests of {} are disconnected", these(&disconnected))),
            with(&[HealthCode::VOLUME_UNSERVED])
                .filter(|_| disconnected.is_empty())
                .map(|these| format!("no host is serving {these} yet")),
            concerned(&|it| it.code.description().may_block)
                .filter(|_| !self.worst().stalls())
                .map(|_| "some guests may be affected".to_owned()),
        ];
        let mut effects: Vec<String> = effects.into_iter().flatten().collect();
        if effects.is_empty() {
            let when_full =
                with(&[HealthCode::NEARFULL]).map(|_| "when no space is free, writes of new data fail or wait");
            effects.push(when_full.unwrap_or("this blocks no I/O").to_owned());
        }
        let degraded = with(&[
            HealthCode::POSITIONS_MISSING,
            HealthCode::JOURNAL_SHORT,
            HealthCode::SINGLE_COPY,
            HealthCode::WRITES_UNPROTECTED,
        ]);
        effects.extend(degraded.map(|these| format!("the redundancy of {these} is reduced")));
        let exposed = with(&[HealthCode::WRITES_UNPROTECTED]);
        effects.extend(exposed.map(|these| format!("another failure can destroy recent writes to {these}")));
        effects.join("; ")
    }
}

fn these(volumes: &BTreeSet<&str>) -> String {
    match Vec::from_iter(volumes.iter().copied())[..] {
        [] => "some volumes".to_owned(),
        [only] => format!("volume {only}"),
        ref all => format!("{} ({})", counted(all.len(), "volume"), names(all)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(all: &[(HealthCode, Severity, &str)]) -> Vec<Problem> {
        all.iter()
            .map(|(code, severity, subject)| Problem::new(code.clone(), *severity, subject, String::new(), ""))
            .collect()
    }

    fn summaries(problems: &[Problem]) -> Vec<String> {
        incidents(problems).iter().map(|it| format!("{} | {}", it.title(), it.effect(&[]))).collect()
    }

    #[test]
    fn a_failure_is_one_incident_whatever_follows_from_it() {
        let mut all = problems(&[
            (HealthCode::POSITIONS_MISSING, Severity::Warning, "p"),
            (HealthCode::MOVE_WAITS, Severity::Warning, "d"),
            (HealthCode::NODE_DOWN, Severity::Warning, "h3"),
            (HealthCode::BACKUP_LATE, Severity::Warning, "daily"),
            (HealthCode::BACKUP_FAILED, Severity::Warning, "daily"),
        ]);
        let degraded = "the redundancy of some volumes is reduced";
        assert_eq!(
            summaries(&all),
            [format!("node h3: down | this blocks no I/O; {degraded}"), "backup late | this blocks no I/O".to_owned()]
        );
        all.extend(problems(&[
            (HealthCode::NODE_SILENT, Severity::Warning, "h2"),
            (HealthCode::VOLUME_WAITS, Severity::Error, "vm1"),
        ]));
        assert_eq!(
            summaries(&all)[0],
            format!("node h3: down (and 1 more); I/O blocked | I/O to volume vm1 is blocked or fails; {degraded}")
        );
    }

    #[test]
    fn a_full_pool_explains_blocked_writes_also_during_an_outage() {
        let all = problems(&[
            (HealthCode::NODE_DOWN, Severity::Warning, "h3"),
            (HealthCode::NEARFULL, Severity::Warning, "p"),
            (HealthCode::DEVICE_FULL, Severity::Warning, "devices"),
            (HealthCode::VOLUME_WAITS, Severity::Error, "vm1"),
            (HealthCode::POOL_FULL, Severity::Error, "p"),
        ]);
        let found = incidents(&all);
        assert_eq!(Vec::from_iter(found.iter().map(|it| (it.key, it.causes.len()))), [(SPACE, 1), (OUTAGE, 1)]);
        assert_eq!(found[0].head().code, HealthCode::POOL_FULL);
    }
}
