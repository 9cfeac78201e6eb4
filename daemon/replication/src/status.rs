//! What people are told about replication. Pure.

use crate::Result;
use crate::records::{AllGuests, Fault, Flaw, Group, Named, Peer, Point, Role, Selection, Unfound, name_at};
use raft_meta::MetaState;
use xsan_api::text::{counted, in_words, names};
use xsan_api::{
    ClusterStatus, HealthCode, JobStatus, Problem, RecoveryPoint, ReplicationInfo, ReplicationRole,
    ReplicationTransfer, Severity, command,
};
use xsan_cluster::points::is_state_volume;
use xsan_types::format_bytes;

/// The start of the names of the snapshots that keep what only this site has.
pub(crate) const DIVERGED: &str = "diverged-";

fn seconds_since(millis: u64, now_millis: u64) -> u64 {
    now_millis.saturating_sub(millis).div_ceil(1000)
}

pub(crate) fn point(view: &MetaState, group: &Group, point: &Point, now_millis: u64) -> RecoveryPoint {
    let name = point.name(view);
    let snapshot = point.pins.values().find_map(|pin| view.snapshot_named(pin.volume, &name)?.1.snapshot.as_ref());
    let mut volumes: Vec<_> = point
        .pins
        .values()
        .filter(|pin| !is_state_volume(view, pin.volume))
        .filter_map(|pin| name_at(view, *pin))
        .collect();
    volumes.sort();
    let (millis, age_seconds) =
        (snapshot.map_or(0, |it| it.created_millis), seconds_since(point.current_millis, now_millis));
    let with = |test: fn(&Flaw) -> bool| group.names(view, group.marks.keys(point.id, test));
    let (omitted, suspect, damaged) = (with(|it| it.is_omitted), with(|it| it.is_suspect), with(|it| it.is_damaged));
    let omissions = group.marks.omissions(point.id);
    RecoveryPoint { name, millis, age_seconds, volumes, omitted, suspect, damaged, omissions }
}

/// Why a group does not proceed.
fn fault(name: &str, group: &Group, peer: Option<&Peer>) -> Option<Fault> {
    let site = &group.peer;
    let fault = |message, next_step, is_lasting| Some(Fault { message, next_step: Some(next_step), is_lasting });
    let Some(peer) = peer.filter(|peer| peer.key.is_some()) else {
        let next_step = format!("run `{}`, and accept that there", command!("replication invite {}", site));
        return fault(format!("site {site} is not paired with this one"), next_step, false);
    };
    let remote = group.seen.as_ref().and_then(|seen| seen.fault.as_ref());
    match group.role {
        Role::Replica { .. } if peer.is_reached && group.seen.is_none() && group.promotion.is_none() => {
            let (promote, delete) =
                (command!("replication promote {} --force", name), command!("replication delete {}", name));
            let first = if group.points.is_empty() { String::new() } else { format!("`{promote}` and ") };
            fault(
                format!("site {site} no longer has the group"),
                format!("to end it here too, run {first}`{delete}`"),
                true,
            )
        }
        Role::Replica { .. } => group.fault.clone().or_else(|| peer.fault.clone().filter(|_| !peer.is_reached)),
        _ if group.fault.is_some() && peer.is_reached => group.fault.clone(),
        Role::Demoted { .. } if remote.is_none() => {
            let force = if group.may_resume() { "" } else { " --force" };
            let promote = command!("replication promote {}", name);
            let next_step = format!("run `{promote}` at {site}, or `{promote}{force}` here");
            fault("this site is demoted, so its guests cannot run".to_owned(), next_step, false)
        }
        _ if group.is_suspended => fault(
            "the pool is too full to hold a recovery point".to_owned(),
            "free space, or add disks".to_owned(),
            true,
        ),
        // The peer has a problem of its own.
        _ if peer.fault.is_some() && !peer.is_reached => {
            peer.fault.clone().map(|fault| Fault { is_lasting: remote.is_some(), ..fault }.after(group.fault.as_ref()))
        }
        _ if remote.is_some() => {
            fault(format!("at site {site}: {}", remote?), "see `xsan health` there".to_owned(), true)
        }
        _ if group.seen.is_none() => {
            fault(format!("site {site} has no replica"), "see `xsan health` there".to_owned(), false)
        }
        _ => None,
    }
}

/// The advice if the pool of a replica is too full.
pub(crate) fn make_space() -> String {
    let shorten = command!("replication set GROUP --keep-days DAYS");
    format!("at the replica, free space or add disks, or shorten the history with `{shorten}`")
}

/// What is wrong with the newest point of a replica. Both sites show this text.
pub(crate) fn flaw(view: &MetaState, group: &Group) -> Option<Fault> {
    let (marks, newest) = (&group.marks, group.intact_points(view).last().map(|point| point.id));
    let with = |test: fn(&Flaw) -> bool| newest.into_iter().flat_map(move |point| marks.keys(point, test));
    let named = |keys: Vec<_>| Some(group.names(view, keys)).filter(|it| !it.is_empty()).map(|it| names(&it));
    let (message, next_step) = if !group.role.is_replica() {
        return None;
    } else if let Some(names) = named(with(|it| it.is_damaged).chain(marks.searches().map(|it| it.0)).collect()) {
        (
            format!("the replica of {names} is damaged, so the newest recovery point may not be readable"),
            "check the disks of the replica; the primary sends the damaged blocks again by itself".to_owned(),
        )
    } else if let Some(names) = named(marks.omitted.keys().copied().collect()) {
        (format!("the pool of the replica is too full for {names}, which new recovery points lack"), make_space())
    } else if let Some((_, Fault { message, next_step, .. })) = marks.refused.values().next() {
        let names = names(&Vec::from_iter(marks.refused.values().map(|(name, _)| name.as_str())));
        (format!("new recovery points lack {names}: {message}"), next_step.clone().unwrap_or_default())
    } else if let Some(names) = named(with(|it| it.is_omitted).collect()) {
        (format!("the newest recovery point lacks {names}"), "wait for the next one".to_owned())
    } else {
        let names = named(with(|it| it.is_suspect).collect())?;
        (
            format!(
                "the primary reports unreadable or suspect blocks in {names}, which may be outdated at the replica"
            ),
            format!("at the primary, see `xsan health` and `{}`", command!("volume lost NAME --read")),
        )
    };
    Some(Fault { message, next_step: Some(next_step), is_lasting: true })
}

/// Rounds continue meanwhile, so every other fault comes first.
fn missing_member(view: &MetaState, name: &str, group: &Group) -> Option<Fault> {
    let mut now = group.clone();
    now.note_lost(view);
    let deleted = now.marks.lost.values().filter(|(volume, _)| crate::records::volume_name(view, *volume).is_none());
    let deleted = Vec::from_iter(deleted.map(|(_, name)| name.as_str()));
    if group.settings.selection == Selection::Volumes && !deleted.is_empty() {
        let others = group.names(view, group.selected().map(|(key, _)| key));
        let remove = match others.is_empty() {
            true => command!("replication delete {}", name),
            false => command!("replication set {}", name).options("volume", &others),
        };
        return Some(Fault {
            message: format!("{} is no longer replicated, because it was deleted", names(&deleted)),
            next_step: Some(format!("restore it under its name, or run `{remove}`")),
            is_lasting: true,
        });
    }
    let Unfound(why) = Unfound::get(view, name).ok()?.filter(|_| group.role == Role::Primary)?;
    let follow = command!("replication set {} --guest NAME", name);
    Some(Fault {
        message: format!("{why}, so changes of its disks and its definition are not replicated"),
        next_step: Some(format!(
            "check its host and the hypervisor there; after a failover, run `{}`; for another guest, run `{follow}`; if it is gone, delete the group",
            command!("replication define {}", name)
        )),
        is_lasting: true,
    })
}

pub(crate) fn info(view: &MetaState, name: &str, group: &Group, now_millis: u64) -> (ReplicationInfo, Option<Fault>) {
    let peer = Peer::get(view, &group.peer).ok().flatten();
    let flaw = flaw(view, group);
    let fault = fault(name, group, peer.as_ref()).map(|fault| fault.after(flaw.as_ref()));
    let fault = fault.or(flaw).or_else(|| missing_member(view, name, group));
    let is_reached = peer.is_some_and(|peer| peer.is_reached);
    let newest = if group.role.is_replica() { group.intact_points(view).last() } else { group.confirmed() };
    let volumes = group.names(view, group.selected().filter(|(_, it)| !is_state_volume(view, *it)).map(|(key, _)| key));
    let diverged = group.members.values().filter_map(|member| view.volume(member.volume)).flat_map(|volume| {
        let names = view.snapshots_of(volume.id).map(|(_, _, snapshot)| snapshot.name.as_str());
        names.filter(|name| name.starts_with(DIVERGED)).map(move |name| format!("{}@{name}", volume.name))
    });
    let (label, guest) = match group.settings.selection.clone() {
        Selection::Volumes => (None, None),
        Selection::Label(label) => (Some(label), None),
        Selection::Guest(guest) => (None, Some(guest)),
    };
    let info = ReplicationInfo {
        name: name.to_owned(),
        peer: group.peer.clone(),
        role: group.role.shown(),
        is_promoting: group.promotion.is_some(),
        epoch: group.epoch,
        peer_role: group.seen.as_ref().filter(|_| is_reached).map(|seen| seen.role.shown()),
        volumes,
        label,
        guest,
        skipped_disks: Vec::new(),
        awaits_guest: group.awaits_guest(view),
        omissions: Vec::new(),
        every_seconds: group.settings.every_seconds,
        warn_seconds: group.settings.warn_after_seconds(),
        keep_days: group.keep_days,
        keep_months: group.marks.periods.monthly,
        keep_years: group.marks.periods.yearly,
        all_guests: false,
        excluded_guests: Vec::new(),
        groups: Vec::new(),
        age_seconds: newest.map(|point| seconds_since(point.current_millis, now_millis)),
        held_bytes: None,
        points: Vec::new(),
        diverged: diverged.collect(),
        transfer: group.transfer.as_ref().map(|transfer| ReplicationTransfer {
            done_bytes: transfer.cursors.values().fold(0, |sum, bytes| bytes.saturating_add(sum)),
            total_bytes: transfer.total_bytes,
            eta_seconds: transfer.eta_seconds.filter(|_| group.fault.is_none()),
        }),
        error: fault.as_ref().map(|fault| fault.message.clone()),
        next_step: fault.as_ref().and_then(|fault| fault.next_step.clone()),
    };
    (info, fault)
}

/// A group with its recovery points.
///
/// # Errors
/// It does not exist.
pub fn show(view: &MetaState, name: &str, now_millis: u64) -> Result<ReplicationInfo> {
    if let Some(plan) = AllGuests::get(view, name)? {
        return Ok(plan.info(view, name));
    }
    let group = Group::find(view, name)?;
    let points = group.intact_points(view).map(|it| point(view, &group, it, now_millis)).collect();
    Ok(ReplicationInfo { points, ..info(view, name, &group, now_millis).0 })
}

fn peer_problem(view: &MetaState, name: &str, peer: Peer) -> Option<Problem> {
    let Fault { message, next_step, is_lasting } = peer.fault?;
    let check = next_step.unwrap_or_default();
    if is_lasting {
        return Some(HealthCode::REPLICATION_FAILED.problem(name, message, check));
    }
    let roles = Vec::from_iter(Group::all(view).filter(|(_, group)| group.peer == name).map(|(_, group)| group.role));
    let advice = match roles.iter().any(|role| role.is_replica()) {
        _ if peer.is_reached || roles.is_empty() => return None,
        true => format!("{check}; if it is lost, take over with `{}`", command!("replication failover --force")),
        false => format!("{check}; replication then continues by itself"),
    };
    let message = format!("{message}, which stops the replication of {}", counted(roles.len(), "group"));
    Some(HealthCode::REPLICATION_PEER_SILENT.problem(name, message, advice))
}

/// Adds the groups and their transfers to a status, and returns their problems.
pub fn add_to(status: &mut ClusterStatus, view: &MetaState, now_millis: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, peer) in Peer::all(view) {
        problems.extend(peer_problem(view, name, peer));
    }
    for (name, plan) in AllGuests::all(view) {
        let advice =
            format!("correct that, or omit the guest with `{}`", command!("replication set {} --exclude GUEST", name));
        problems.extend(
            plan.fault
                .clone()
                .map(|text| Problem::new(HealthCode::REPLICATION_FAILED, Severity::Warning, name, text, advice)),
        );
        status.replication.push(plan.info(view, name));
    }
    for (name, group) in Group::all(view) {
        let (mut info, fault) = info(view, name, &group, now_millis);
        if !group.role.is_replica() {
            let volumes = status.volumes.iter().filter(|volume| info.volumes.contains(&volume.name));
            info.held_bytes = volumes.map(|volume| volume.snapshot_bytes).sum();
        }
        // A round that ends within seconds records no progress.
        if let Some(transfer) = info.transfer.filter(|transfer| transfer.done_bytes > 0) {
            status.jobs.push(JobStatus {
                job: "replicate".to_owned(),
                subject: format!("group {name} from {}", info.peer),
                state: if group.fault.is_some() { "waits" } else { "runs" }.to_owned(),
                done_bytes: Some(transfer.done_bytes),
                total_bytes: Some(transfer.total_bytes),
                rate: None,
                eta_seconds: transfer.eta_seconds,
                reason: info.error.clone(),
            });
        }
        problems.extend(problem(&group, &info, fault, now_millis));
        status.replication.push(info);
    }
    problems
}

pub(crate) fn problem(group: &Group, info: &ReplicationInfo, fault: Option<Fault>, now_millis: u64) -> Option<Problem> {
    let ReplicationInfo { name, peer, .. } = info;
    let demote = command!("replication demote {}", name);
    let conflict =
        |message, advice| Some(Problem::new(HealthCode::REPLICATION_CONFLICT, Severity::Error, name, message, advice));
    // A peer that stops responding may still run its guests.
    if let Some(seen) = group.seen.as_ref().filter(|seen| group.role == Role::Primary && seen.role == Role::Primary) {
        let later = if seen.epoch > group.epoch { peer } else { "this one" };
        let force = command!("replication promote {} --force", name);
        let if_lost =
            info.peer_role.is_none().then(|| format!("; {peer} does not respond: if it is lost, run `{force}` here"));
        return conflict(
            format!("both this site and {peer} are the primary of group {name}; the later promotion was at {later}"),
            format!(
                "run `{}` at the site that should follow; it shuts the guest down, and keeps that site's writes as snapshots. At the site of the earlier promotion, omit the name to do that for all such groups{}",
                command!("replication handover {}", name),
                if_lost.unwrap_or_default()
            ),
        );
    }
    if group.has_outdated_primary() {
        return conflict(
            format!("site {peer} serves group {name} in a role that it had given up, so its data may be old"),
            format!(
                "to follow it anyway, run `{demote}` here; otherwise run `{}`",
                command!("replication promote {} --force", name)
            ),
        );
    }
    let is_late =
        info.age_seconds.unwrap_or(seconds_since(group.created_millis, now_millis)) > info.warn_seconds.into();
    let (code, severity) = match (&fault, info.age_seconds) {
        (Some(Fault { is_lasting: true, .. }), _) => (HealthCode::REPLICATION_FAILED, Severity::Warning),
        (Some(_), _) | (_, Some(_)) if is_late => (HealthCode::REPLICATION_LATE, Severity::Warning),
        _ if info.role == ReplicationRole::Demoted => (HealthCode::REPLICATION_LATE, Severity::Notice),
        (_, None) => (HealthCode::REPLICATION_LATE, Severity::Info),
        _ => return None,
    };
    let replica = if info.role == ReplicationRole::Replica { "this site" } else { peer };
    let mut message = match info.age_seconds {
        Some(age) => format!("the newest recovery point of group {name} at {replica} is {} old", in_words(age)),
        None if group.role.is_replica() => format!("group {name} has no recovery point at {replica} yet"),
        None if fault.is_some() => format!("group {name} has no recent recovery point at {replica}"),
        None => format!("group {name} is being copied, and {replica} is not known to have a recovery point"),
    };
    if let Some(held) = info.held_bytes.filter(|held| *held > 0) {
        message += &format!(", and its snapshots keep {} here", format_bytes(held));
    }
    message.extend(fault.iter().map(|fault| format!(": {}", fault.message)));
    let advice = fault.and_then(|fault| fault.next_step).unwrap_or_else(|| {
        format!(
            "`{}` at the replica shows the progress; the link may be too slow",
            command!("replication show {}", name)
        )
    });
    Some(Problem::new(code, severity, name, message, advice))
}
