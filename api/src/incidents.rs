//! Groups problems into incidents, so that one failure is shown and reported once (docs/design/notifications.md#incidents).

use crate::text::{counted, names};
use crate::{ObjectKind, Problem, VolumeInfo};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The key of the incident of all hosts, links and disks that have failed.
pub const OUTAGE: &str = "outage";
const SPACE: &str = "space";

const OUTAGE_CAUSES: [&str; 8] = [
    "DEVICE_FAILED",
    "DEVICE_INDEX_FAILED",
    "DEVICE_MISSING",
    "LINK_BROKEN",
    "METADATA_DIVERGED",
    "METADATA_ROLLED_BACK",
    "NODE_DOWN",
    "NODE_SILENT",
];

/// Their problems can block guests without stalling the cluster.
const MAY_BLOCK: [&str; 12] = [
    "ADDRESS_FAULT",
    "CLIENT_FENCED",
    "CLIENT_REFUSED",
    "DEVICE_SLOW",
    "GUEST_FROZEN",
    "KEY_MISSING",
    "QUOTA_REACHED",
    "RESERVATION_MISSED",
    "TIER_SILENT",
    "TWO_WRITERS",
    "VOLUME_LOCKED_OUT",
    "VOLUME_SUSPECT",
];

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

/// What exists besides a problem, and may explain it.
struct Context<'a> {
    codes: BTreeSet<&'a str>,
    has_outage: bool,
    offline_devices: BTreeSet<&'a String>,
}

impl<'a> Context<'a> {
    fn of(problems: &[&'a Problem]) -> Self {
        let outages = || problems.iter().filter(|problem| OUTAGE_CAUSES.contains(&problem.code.as_str()));
        Self {
            codes: problems.iter().filter(|it| it.affects_health()).map(|it| it.code.as_str()).collect(),
            has_outage: outages().next().is_some(),
            offline_devices: outages().flat_map(|problem| &problem.objects.devices).collect(),
        }
    }

    /// The incident of a problem, and whether the problem is a cause.
    fn classify(&self, problem: &'a Problem) -> (&'a str, bool) {
        let has = |code| self.codes.contains(code);
        let is_offline = || problem.objects.devices.iter().any(|device| self.offline_devices.contains(device));
        match problem.code.as_str() {
            code if OUTAGE_CAUSES.contains(&code) => (OUTAGE, true),
            "JOURNAL_SHORT"
            | "METADATA_SILENT"
            | "POOL_STALLED"
            | "POSITIONS_MISSING"
            | "POSITIONS_UNCHECKED"
            | "SINGLE_COPY"
            | "VOLUME_UNAVAILABLE"
            | "VOLUME_UNSERVED"
            | "WRITES_UNPROTECTED"
            | "WRITES_WAIT_FOR_REDUNDANCY" => (OUTAGE, false),
            "NEARFULL" | "POOL_FULL" => (SPACE, true),
            "VOLUME_WAITS" if has("POOL_FULL") => (SPACE, false),
            "ADDRESS_FAULT"
            | "HISTORY_UNCONFIRMED"
            | "JOURNAL_MISPLACED"
            | "METADATA_COPY_STALE"
            | "MOVE_WAITS"
            | "REBUILD_SPACE_LOW"
            | "RETENTION_PAUSED"
            | "VOLUME_WAITS"
            | "WITNESS_IN_USE"
                if self.has_outage =>
            {
                (OUTAGE, false)
            }
            "CAPACITY_UNUSABLE"
            | "DEVICE_FULL"
            | "METADATA_COPY_STALE"
            | "NODE_DRAINED"
            | "REBUILD_SPACE_LOW"
            | "VOLUME_WAITS"
                if has("NEARFULL") || has("POOL_FULL") =>
            {
                (SPACE, false)
            }
            "DEVICE_ERRORS" | "DEVICE_FAILING" | "DEVICE_SLOW" if is_offline() => (OUTAGE, false),
            "DEVICE_ERRORS" | "DEVICE_FAILING" | "DEVICE_SLOW" => ("disks", true),
            "BACKUP_FAILED" | "BACKUP_LATE" | "BACKUP_NO_NODE" => ("backups", true),
            "REPLICATION_FAILED" | "REPLICATION_LATE" => ("replication", true),
            code => (code, true),
        }
    }
}

/// What a cause is about. It stays the same when its code changes, as from `NODE_SILENT` to `NODE_DOWN`.
#[must_use]
pub fn object_of(cause: &Problem) -> (&str, Option<&str>) {
    let device = cause.objects.devices.first().filter(|_| cause.code.starts_with("DEVICE_"));
    (&cause.subject, device.map(String::as_str))
}

/// The incidents of these problems, the worst first.
#[must_use]
pub fn incidents<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Vec<Incident<'a>> {
    let mut problems: Vec<&Problem> = problems.into_iter().collect();
    problems.sort_by_cached_key(|problem| Reverse(problem.rank()));
    let (context, mut places, mut objects) = (Context::of(&problems), BTreeMap::new(), BTreeSet::new());
    let mut all: Vec<Incident<'a>> = Vec::new();
    for problem in problems {
        let (key, is_cause) = context.classify(problem);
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
    #[must_use]
    pub fn head(&self) -> &'a Problem {
        self.problems().next().expect("an incident has a problem")
    }

    /// The problem that gives it its severity.
    #[must_use]
    pub fn worst(&self) -> &'a Problem {
        self.consequences.first().copied().filter(|it| it.rank() > self.head().rank()).unwrap_or(self.head())
    }

    /// `node h2: down (and 1 more); no quorum`.
    #[must_use]
    pub fn title(&self) -> String {
        let (head, worst) = (self.head(), self.worst());
        let more = if self.causes.len() > 1 { format!(" (and {} more)", self.causes.len() - 1) } else { String::new() };
        let error = Some(worst).filter(|it| it.severity == "error" && head.severity != "error");
        format!("{}{more}{}", head.title(), error.map(|it| format!("; {}", it.label())).unwrap_or_default())
    }

    /// What it means for guests.
    #[must_use]
    pub fn effect(&self, volumes: &[VolumeInfo]) -> String {
        let concerned = |test: &dyn Fn(&Problem) -> bool| {
            let problems: Vec<&Problem> = self.problems().filter(|problem| test(problem)).collect();
            let all = problems.iter().flat_map(|problem| problem.objects.of(ObjectKind::Volume));
            (!problems.is_empty()).then(|| these(&all.map(String::as_str).collect()))
        };
        let with = |codes: &[&str]| concerned(&|problem| codes.contains(&problem.code.as_str()));
        let is_blocking = |it: &Problem| it.stalls() && !it.is_data_loss() && it.code != "METADATA_SILENT";
        let has_lost_clients = |volume: &&VolumeInfo| self.key == OUTAGE && !volume.disconnected_clients.is_empty();
        let disconnected: BTreeSet<&str> = volumes.iter().filter(has_lost_clients).map(|it| it.name.as_str()).collect();
        let effects = [
            concerned(&Problem::is_data_loss).map(|these| format!("reads of {these} can fail")),
            concerned(&is_blocking).map(|these| format!("I/O to {these} is blocked or fails")),
            with(&["METADATA_SILENT"])
                .map(|_| "on hosts without a quorum, no guest can start, and running ones may be blocked".to_owned()),
            with(&["POOL_FULL"]).map(|_| "writes of new data fail or wait".to_owned()),
            (!disconnected.is_empty()).then(|| format!("the guests of {} are disconnected", these(&disconnected))),
            with(&["VOLUME_UNSERVED"])
                .filter(|_| disconnected.is_empty())
                .map(|these| format!("no host is serving {these} yet")),
            with(&MAY_BLOCK).filter(|_| !self.worst().stalls()).map(|_| "some guests may be affected".to_owned()),
        ];
        let mut effects: Vec<String> = effects.into_iter().flatten().collect();
        if effects.is_empty() {
            let when_full = with(&["NEARFULL"]).map(|_| "when no space is free, writes of new data fail or wait");
            effects.push(when_full.unwrap_or("this blocks no I/O").to_owned());
        }
        let degraded = with(&["POSITIONS_MISSING", "JOURNAL_SHORT", "SINGLE_COPY", "WRITES_UNPROTECTED"]);
        effects.extend(degraded.map(|these| format!("the redundancy of {these} is reduced")));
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

    fn problems(all: &[(&str, &str, &str)]) -> Vec<Problem> {
        all.iter().map(|(code, severity, subject)| Problem::new(code, severity, subject, String::new(), "")).collect()
    }

    fn summaries(problems: &[Problem]) -> Vec<String> {
        incidents(problems).iter().map(|it| format!("{} | {}", it.title(), it.effect(&[]))).collect()
    }

    #[test]
    fn a_failure_is_one_incident_whatever_follows_from_it() {
        let mut all = problems(&[
            ("POSITIONS_MISSING", "warning", "p"),
            ("MOVE_WAITS", "warning", "d"),
            ("NODE_DOWN", "warning", "h3"),
            ("BACKUP_LATE", "warning", "daily"),
            ("BACKUP_FAILED", "warning", "daily"),
        ]);
        let degraded = "the redundancy of some volumes is reduced";
        assert_eq!(
            summaries(&all),
            [format!("node h3: down | this blocks no I/O; {degraded}"), "backup late | this blocks no I/O".to_owned()]
        );
        all.extend(problems(&[("NODE_SILENT", "warning", "h2"), ("VOLUME_WAITS", "error", "vm1")]));
        assert_eq!(
            summaries(&all)[0],
            format!("node h3: down (and 1 more); I/O blocked | I/O to volume vm1 is blocked or fails; {degraded}")
        );
    }

    #[test]
    fn a_full_pool_explains_blocked_writes_also_during_an_outage() {
        let all = problems(&[
            ("NODE_DOWN", "warning", "h3"),
            ("NEARFULL", "warning", "p"),
            ("DEVICE_FULL", "warning", "devices"),
            ("VOLUME_WAITS", "error", "vm1"),
            ("POOL_FULL", "error", "p"),
        ]);
        let found = incidents(&all);
        assert_eq!(Vec::from_iter(found.iter().map(|it| (it.key, it.causes.len()))), [(SPACE, 1), (OUTAGE, 1)]);
        assert_eq!(found[0].head().code, "POOL_FULL");
    }

    #[test]
    fn every_code_that_is_named_here_exists() {
        let source = include_str!("incidents.rs");
        let is_code = |word: &&str| word.len() > 7 && word.bytes().all(|it| it.is_ascii_uppercase() || it == b'_');
        for code in source.split('"').filter(is_code) {
            assert!(crate::health_codes::HEALTH_CODES.iter().any(|known| known.code == code), "{code}");
        }
    }
}
