//! Compares what each guest uses now with what its newest recovery points contain (docs/design/guests.md#protection).

use crate::backups::skip_reason;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::{counted, in_words, names};
use xsan_api::{
    ClusterStatus, Coverage, GuestDiskInfo, GuestInfo, GuestState, HealthCode, ObjectKind, PointKind, Problem,
    Protection, Severity, command,
};
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::maps::node_name;
use xsan_cluster::points::{Doubt, Evidence, Point};
use xsan_cluster::report::{Facts, NodeReport};
use xsan_types::VolumeId;

/// Something that a guest uses and a point lacks.
pub(super) struct Gap {
    pub text: String,
    /// The guest has got it since, so the next point can have it.
    pub is_new: bool,
}

pub(super) fn gaps(view: &MetaState, guest: &GuestRecord, point: &Point) -> Vec<Gap> {
    let (mut gaps, parts) = (Vec::new(), &guest.parts);
    let mut add = |is_new: bool, text: String| gaps.push(Gap { text, is_new: is_new && point.omissions.is_empty() });
    // A restored definition has only the disks of its time.
    let has =
        |id| point.volumes.contains_key(&id) && (!point.has_definition || point.disks.iter().any(|it| it.1 == id));
    for (target, name) in &parts.disks {
        match view.volume_named(name).map(|volume| volume.id) {
            None => add(false, format!("disk {target} needs volume {name}, which was renamed or deleted")),
            Some(id) if !has(id) => match skip_reason(view, id) {
                Some(reason) => add(false, format!("disk {target} is missing, because volume {name} is {reason}")),
                None => add(true, format!("disk {target} (volume {name}) is missing")),
            },
            Some(id) if point.suspect.contains(&id) => {
                add(view.suspicion(id).is_none(), format!("disk {target} (volume {name}) is suspect"));
            }
            Some(_) => {}
        }
    }
    let lacking = [
        (!point.has_definition, "its definition is missing or may be outdated"),
        (parts.has_firmware && !point.has_firmware, "its UEFI variables are missing"),
        (parts.has_tpm && !point.has_tpm && !guest.is_proxmox, "the state of its TPM is missing"),
    ];
    lacking.into_iter().filter(|(lacks, _)| *lacks).for_each(|(_, text)| add(true, text.to_owned()));
    for (node, volumes) in &guest.others {
        let is_own = |name: &String| parts.disks.iter().any(|(_, own)| own == name);
        let is_lacking = |name: &&String| view.volume_named(name).is_some_and(|it| !point.volumes.contains_key(&it.id));
        for name in volumes.iter().filter(|name| !is_own(name)).filter(is_lacking) {
            add(
                false,
                format!("volume {name} is missing, which only its definition on {} uses", node_name(view, *node)),
            );
        }
    }
    // What kept a part out of the point matters only while the guest still has that part.
    let causes = if gaps.is_empty() { &[][..] } else { &point.omissions };
    let others = BTreeSet::from_iter(parts.omissions.iter().chain(causes));
    gaps.extend(others.into_iter().map(|text| Gap { text: text.clone(), is_new: false }));
    gaps
}

/// What a plan has of a guest, and how severe its gaps are: `Info` if its next run will close them all.
pub(super) fn coverage(
    view: &MetaState,
    id: GuestId,
    guest: &GuestRecord,
    evidence: &Evidence,
) -> (Coverage, Option<Severity>) {
    let Evidence { kind, plan, place, mut point, late_seconds, is_working, .. } = evidence.clone();
    if let Some(of_other) = point.as_mut().filter(|_| evidence.guest != Some(id)) {
        (of_other.has_definition, of_other.has_firmware, of_other.has_tpm) = (false, false, false);
    }
    let gap = |text: &str, is_new| vec![Gap { text: text.to_owned(), is_new }];
    let (protection, gaps) = match point.as_ref().map(|point| (point, &point.doubt)) {
        None => (Protection::Unprotected, gap("there is no recovery point yet", true)),
        Some((_, Some(Doubt::Unreadable(text)))) => (Protection::Unprotected, gap(text, false)),
        Some((_, Some(Doubt::Unchecked(text)))) => (Protection::Unknown, gap(text, false)),
        Some((point, None)) => match gaps(view, guest, point) {
            gaps if kind == PointKind::Snapshot => (Protection::Local, gaps),
            gaps if !gaps.is_empty() || !guest.parts.exclusions.is_empty() => (Protection::Partial, gaps),
            gaps => (if late_seconds.is_some() { Protection::Late } else { Protection::Protected }, gaps),
        },
    };
    // A plan that fails has a problem of its own, which need not be repeated for each of its new guests.
    let is_passing = (is_working || point.is_none()) && gaps.iter().all(|gap| gap.is_new);
    let severity = (!gaps.is_empty()).then_some(if is_passing { Severity::Info } else { Severity::Warning });
    // What the administrator has excluded is missing too, but is no problem.
    let gaps = gaps.into_iter().map(|gap| gap.text).chain(guest.parts.exclusions.iter().cloned()).collect();
    // A plan that can never have the guest gives only its reason.
    let point_millis = point.map(|it| it.created_millis).filter(|millis| *millis > 0);
    (Coverage { kind, plan, place, protection, point_millis, gaps }, severity)
}

fn title(coverage: &Coverage) -> String {
    match coverage.kind {
        PointKind::Snapshot => "its snapshots".to_owned(),
        PointKind::Backup => format!("backup schedule {}", coverage.plan),
        PointKind::Replica => format!("replication group {}", coverage.plan),
    }
}

fn describe(coverage: &Coverage) -> String {
    format!("in {}, {}", title(coverage), coverage.gaps.join(", and "))
}

fn report_of<'a>(facts: &'a Facts, guest: &GuestRecord) -> Option<&'a NodeReport> {
    facts.nodes.iter().find(|it| it.id == guest.node).and_then(|it| it.reported()).or(facts.unplaced.as_ref())
}

/// Why the record of a guest may be out of date.
fn staleness(facts: &Facts, guest: &GuestRecord) -> Option<String> {
    let node = node_name(&facts.view, guest.node);
    match report_of(facts, guest).map(|report| report.unread_guests.as_ref()) {
        _ if !facts.metadata_answers => Some("the metadata has no quorum".to_owned()),
        _ if !guest.is_defined() => None,
        _ if guest.state == GuestState::Undefined => Some("it has just left its host".to_owned()),
        None => Some(format!("its host {node} does not respond")),
        Some(None) => Some(format!("its host {node} has not read its guests recently")),
        Some(Some(unread)) => unread.get(&guest.name).map(|cause| format!("its host {node} cannot read it: {cause}")),
    }
}

fn summary(plans: &[(Coverage, &Evidence)], staleness: Option<String>) -> (Protection, Option<String>) {
    let best = plans.iter().max_by_key(|(it, _)| (it.protection, std::cmp::Reverse(it.gaps.len())));
    let Some((best, evidence)) = best else {
        return (Protection::Unprotected, Some("no schedule or replication group has it".to_owned()));
    };
    let reason = match best.protection {
        Protection::Protected | Protection::Late if staleness.is_some() => return (Protection::Unknown, staleness),
        Protection::Protected => None,
        Protection::Late => Some(format!("{} is {} late", title(best), in_words(evidence.late_seconds.unwrap_or(0)))),
        Protection::Local => Some("it has only snapshots, which are lost with the cluster".to_owned()),
        _ => Some(describe(best)),
    };
    (best.protection, reason)
}

/// Why a guest with this volume cannot start, and gets no recovery points.
fn obstacle(view: &MetaState, volume: VolumeId) -> Option<String> {
    let replica = view.replicated(volume).filter(|it| it.is_replica);
    let standby = replica.map(|it| format!("it cannot start: this site is not the primary of group {}", it.group));
    standby.or_else(|| {
        let mark = view.incomplete(volume).filter(|mark| mark.operation == xsan_api::GUEST_ROLLBACK);
        mark.map(|_| "it cannot start: a rollback has not finished; see `xsan health`".to_owned())
    })
}

/// Adds the guests to a status, and returns their problems. `evidence` is that of all plans.
pub fn add_to(status: &mut ClusterStatus, facts: &Facts, evidence: &[Evidence]) -> Vec<Problem> {
    let (view, mut problems, mut waiting) = (&*facts.view, Vec::new(), Vec::new());
    let (mut by_guest, mut by_volume) = (BTreeMap::<GuestId, Vec<usize>>::new(), BTreeMap::<_, Vec<usize>>::new());
    for (at, one) in evidence.iter().enumerate() {
        one.guest.iter().for_each(|id| by_guest.entry(*id).or_default().push(at));
        one.volumes.iter().for_each(|id| by_volume.entry(*id).or_default().push(at));
    }
    let volumes = BTreeMap::from_iter(status.volumes.iter().map(|volume| (volume.name.as_str(), volume)));
    for (id, guest) in GuestRecord::all(view) {
        let of_volumes = guest.parts.volumes(view).filter(|_| guest.is_defined()).filter_map(|it| by_volume.get(&it));
        let found = BTreeSet::from_iter(of_volumes.chain(by_guest.get(&id)).flatten());
        if found.is_empty() && !guest.is_defined() && guest.restart.due.is_none() {
            continue;
        }
        let (mut plans, mut lasting, mut is_waiting) = (Vec::new(), Vec::new(), false);
        for one in found.into_iter().map(|at| &evidence[*at]) {
            let (coverage, severity) = coverage(view, id, &guest, one);
            // A plan of volumes and a manual snapshot promise nothing about the rest of a guest.
            if one.guest == Some(id) && !one.plan.is_empty() && guest.is_defined() {
                is_waiting |= severity == Some(Severity::Info);
                lasting.extend((severity == Some(Severity::Warning)).then(|| describe(&coverage)));
            }
            plans.push((coverage, one));
        }
        let own = BTreeSet::from_iter(guest.parts.disks.iter().map(|(_, name)| name.as_str()));
        let obstacle = guest.parts.volumes(view).find_map(|volume| obstacle(view, volume));
        if obstacle.is_some() {
            // Replication and the incomplete volumes have problems of their own.
        } else if !lasting.is_empty() {
            let message = format!("guest {} is not fully protected: {}", guest.name, lasting.join("; "));
            let advice =
                format!("correct that, or protect it by other means; see `{}`", command!("virt show {}", guest.name));
            let problem = Problem::new(HealthCode::PROTECTION_GAP, Severity::Warning, &guest.name, message, advice);
            problems.push(problem.about(ObjectKind::Volume, own.iter().filter(|name| volumes.contains_key(*name))));
        } else if is_waiting {
            waiting.push(guest.name.clone());
        }
        let ((protection, reason), own) =
            (summary(&plans, staleness(facts, &guest)), || own.iter().filter_map(|name| volumes.get(name)));
        let disk = |(target, volume): &(String, String)| GuestDiskInfo {
            target: target.clone(),
            volume: volume.clone(),
            is_missing: view.volume_named(volume).is_none(),
        };
        status.guests.push(GuestInfo {
            id: id.to_string(),
            name: guest.name.clone(),
            hypervisor: guest.hypervisor().to_owned(),
            node: (guest.state != GuestState::Undefined).then(|| node_name(view, guest.node)),
            other_nodes: guest.others.keys().map(|node| node_name(view, *node)).collect(),
            state: guest.state,
            is_unreachable: guest.state != GuestState::Undefined && report_of(facts, &guest).is_none(),
            disks: guest.parts.disks.iter().map(disk).collect(),
            has_firmware: guest.parts.has_firmware,
            has_tpm: guest.parts.has_tpm,
            omissions: [&guest.parts.omissions[..], &guest.parts.exclusions].concat(),
            size: own().map(|volume| volume.size).sum(),
            live_bytes: own().map(|volume| volume.live_bytes).sum(),
            protection,
            reason: obstacle.or(reason),
            plans: plans.into_iter().map(|(coverage, _)| coverage).collect(),
            restart: None,
        });
    }
    status.guests.sort_by(|one, other| one.name.cmp(&other.name));
    waiting.sort();
    if !waiting.is_empty() {
        let (count, listed) =
            (counted(waiting.len(), "guest"), names(&Vec::from_iter(waiting.iter().map(String::as_str))));
        let message = format!("the next run will cover what is new in {count}: {listed}");
        let advice = "wait for it; `xsan virt show GUEST` lists what is missing, and in which plan";
        problems.push(Problem::new(HealthCode::PROTECTION_GAP, Severity::Info, "cluster", message, advice));
    }
    problems
}
