//! What status, health, `what-if` and the events say about restarts (docs/design/restarts.md).

use super::placement::{Place, Scene, excuse, immobility, runner};
use super::restarts::{STABLE_MILLIS, Step, last_error};
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::names;
use xsan_api::{
    ClusterStatus, GuestOutlook, HealthCode, Problem, RestartAttempt, RestartInfo, RestartState, Severity,
    VolumeOutlook, command,
};
use xsan_cluster::guests::GuestRecord;
use xsan_cluster::maps::node_name;
use xsan_cluster::report::Facts;
use xsan_cluster::restarts::{Attempt, Outcome};
use xsan_types::NodeId;

const UNCHECKED: &str = "the hosts have not checked it yet";

fn scene(facts: &Facts) -> Scene<'_> {
    let standings = facts.nodes.iter().filter_map(|node| Some((node.id, node.reported()?.standing.as_ref()?)));
    Scene::new(&facts.view, standings.collect())
}

/// What would become of the guests of `lost`, given the volumes that would not be readable.
pub fn outlook(facts: &Facts, lost: &BTreeSet<NodeId>, volumes: &[VolumeOutlook]) -> Vec<GuestOutlook> {
    let scene = scene(facts);
    let of_guest = |(_, guest, placed): (_, &GuestRecord, Place)| {
        let is_needed = |it: &&VolumeOutlook| {
            it.fate >= xsan_api::Fate::Waits && guest.parts.disks.iter().any(|disk| disk.1 == it.name)
        };
        let placed = volumes
            .iter()
            .find(is_needed)
            .map_or(placed, |it| Err(Some(format!("its volume {} would be unavailable", it.name))));
        let placed = excuse(&facts.view, guest.node).map_or(placed, |why| Err(Some(why)));
        let successor = placed.as_ref().ok().map(|node| node_name(&facts.view, *node));
        GuestOutlook {
            name: guest.name.clone(),
            successor,
            reason: placed.err().map(|why| why.unwrap_or_else(|| UNCHECKED.into())),
        }
    };
    scene.without(lost).into_iter().map(of_guest).collect()
}

fn shown(view: &MetaState, attempt: &Attempt) -> RestartAttempt {
    let error = match &attempt.outcome {
        Some(Outcome::Failed(cause) | Outcome::Postponed(cause)) => Some(cause.clone()),
        Some(Outcome::Started) | None => None,
    };
    let succeeded = attempt.outcome.as_ref().map(|_| error.is_none());
    RestartAttempt { node: node_name(view, attempt.node), millis: attempt.millis, succeeded, error }
}

/// The problem of a guest that is down, or was just restarted.
fn problem(guest: &GuestRecord, info: &RestartInfo, now_millis: u64) -> Option<Problem> {
    let (name, reason) = (&guest.name, info.reason.as_deref().unwrap_or_default());
    let failed =
        |message, advice: String| Some(Problem::new(HealthCode::GUEST_DOWN, Severity::Error, name, message, advice));
    match info.state {
        RestartState::Failed => failed(
            format!("guest {name} is down, and gets no further attempt: {reason}"),
            format!("correct that, and run `{}`", command!("virt ha enable {}", name)),
        ),
        // Proxmox VE is responsible.
        RestartState::Waiting if guest.is_proxmox => None,
        RestartState::Waiting => failed(
            format!("guest {name} is down, and its start waits: {reason}"),
            format!(
                "it is started once nothing prevents that, and you can start it by hand after `{}` (docs/recover/host.md); `{}` keeps it off",
                command!("virt define {}", name),
                command!("virt ha disable {}", name)
            ),
        ),
        _ => {
            let is_recent =
                |it: &&RestartAttempt| it.succeeded == Some(true) && now_millis.abs_diff(it.millis) < STABLE_MILLIS;
            let message = format!("guest {name} was restarted on {}", info.attempts.last().filter(is_recent)?.node);
            let advice = "check its applications, as after a power cut";
            Some(Problem::new(HealthCode::GUEST_RESTARTED, Severity::Warning, name, message, advice))
        }
    }
}

/// Adds the restarts to the guests of a status, and returns their problems.
pub fn add_to(status: &mut ClusterStatus, facts: &Facts, now_millis: u64) -> Vec<Problem> {
    let (scene, view, mut problems) = (scene(facts), &*facts.view, Vec::new());
    let mut steps = BTreeMap::from_iter(scene.steps(now_millis));
    let places = view.data_nodes().flat_map(|node| scene.without(&[node.id].into()));
    // `what-if` knows which volumes need a host, but asking that for every host would take too long.
    let is_fragile = |pool: &String| status.pools.iter().any(|it| it.name == *pool && it.survives == Some(0));
    let fragile =
        BTreeSet::from_iter(status.volumes.iter().filter(|it| is_fragile(&it.pool)).map(|it| it.name.clone()));
    let of_fragile = |guest: &GuestRecord| {
        // Otherwise the failure of its host is already counted.
        scene.standings.get(&guest.node)?;
        let (_, name) = guest.parts.disks.iter().find(|(_, name)| fragile.contains(name))?;
        Some(format!("the pool of its volume {name} tolerates no further failure"))
    };
    let mut places = BTreeMap::from_iter(places.map(|(id, guest, placed)| {
        (id, placed.and_then(|node| of_fragile(guest).map_or(Ok(node), |why| Err(Some(why)))))
    }));
    let (mut infos, mut blocked, mut guarding) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for (id, guest) in &scene.guests {
        let Some(order) = scene.order(*id, guest) else { continue };
        let (state, reason, successor) = match (steps.remove(id), places.remove(id)) {
            (Some(Step::GivenUp), _) => {
                let reason = last_error(view, guest).unwrap_or_else(|| "its hosts keep failing".into());
                (RestartState::Failed, Some(reason), None)
            }
            (Some(Step::Waits(reason)), _) => (RestartState::Waiting, Some(reason), None),
            (Some(Step::Excused(reason)), _) => (RestartState::Off, Some(reason), None),
            (Some(Step::Change(next)), _) if next.restart.due.is_none() => (RestartState::Off, None, None),
            (Some(Step::Change(next)), _) => (RestartState::Starting, None, runner(&next)),
            (Some(Step::Proceeds), _) => (RestartState::Starting, None, guest.restart.running().map(|it| it.node)),
            (None, Some(Err(Some(reason)))) => (RestartState::Blocked, Some(reason), None),
            (None, Some(_))
                if !facts.metadata_answers
                    || !scene.standings.contains_key(&guest.node) && guest.restart.is_guarded() =>
            {
                (RestartState::Unknown, Some("its host or the metadata does not respond".into()), None)
            }
            (None, Some(Err(None))) => (RestartState::Unknown, Some(UNCHECKED.into()), None),
            (None, Some(Ok(node))) => match excuse(view, guest.node) {
                Some(reason) => (RestartState::Off, Some(reason), None),
                None => (RestartState::Ready, None, Some(node)),
            },
            (None, None) => {
                let obstacle = immobility(view, guest).filter(|_| guest.is_defined());
                (if obstacle.is_some() { RestartState::Blocked } else { RestartState::Off }, obstacle, None)
            }
        };
        let attempts = guest.restart.attempts.iter().map(|attempt| shown(view, attempt)).collect();
        let info =
            RestartInfo { order, state, reason, successor: successor.map(|node| node_name(view, node)), attempts };
        problems.extend(problem(guest, &info, now_millis).filter(|_| !guest.restart.is_drill));
        if guest.is_active() && state == RestartState::Blocked && !guest.is_proxmox {
            blocked.entry(guest.node).or_default().push((&guest.name, info.reason.clone().unwrap_or_default()));
        }
        guarding.extend((guest.is_active() && guest.restart.is_guarded()).then_some(guest.node));
        infos.insert(id.to_string(), info);
    }
    status.guests.iter_mut().for_each(|guest| guest.restart = infos.remove(&guest.id));
    guarding.retain(|node| !blocked.contains_key(node) && scene.standings.get(node).is_some_and(|it| !it.has_deputy));
    let absent =
        Vec::from_iter(facts.nodes.iter().filter(|it| it.reported().is_none()).map(|it| node_name(view, it.id)));
    for (node, guests) in blocked {
        let (node, listed) = (node_name(view, node), names(&Vec::from_iter(guests.iter().map(|it| it.0))));
        let message = format!("if {node} fails, {listed} cannot be restarted; for {}, {}", guests[0].0, guests[0].1);
        let advice = match &absent[..] {
            [] => "see `xsan virt ha status`; correct that, or turn their restarts off".to_owned(),
            absent => format!("bring {} back, and then see `xsan virt ha status`", names(absent)),
        };
        problems.push(Problem::new(HealthCode::HA_BLOCKED, Severity::Warning, &node, message, advice));
    }
    for node in guarding.into_iter().map(|node| node_name(view, node)) {
        let message =
            format!("the guests of {node} would be restarted without need if its daemon were absent for 20 s");
        let advice = "run `systemctl enable --now xsan-guests` there";
        problems.push(Problem::new(HealthCode::HA_BLOCKED, Severity::Warning, &node, message, advice));
    }
    problems
}

/// Adds an event for each attempt that has begun or ended.
pub(crate) fn events(before: &MetaState, now: &MetaState, reported: &mut Vec<(&'static str, String, String)>) {
    for id in GuestRecord::changed(now, before) {
        let (Some(new), old) = (GuestRecord::of(now, id), GuestRecord::of(before, id).unwrap_or_default()) else {
            continue;
        };
        if new.restart.is_drill {
            continue;
        }
        let name = &new.name;
        if new.restart.due.is_some_and(|due| !due.is_imported) && old.restart.due.is_none() {
            let message =
                format!("guest {name} was lost with host {}, and will be restarted", node_name(now, old.node));
            reported.push(("guest_lost", name.clone(), message));
        }
        for attempt in new.restart.attempts.iter().filter(|attempt| !old.restart.attempts.contains(attempt)) {
            let node = node_name(now, attempt.node);
            let is_repeated = |it: &Attempt| matches!(it.outcome, Some(Outcome::Postponed(_)));
            let (kind, message) = match &attempt.outcome {
                None => continue,
                Some(Outcome::Postponed(_)) if old.restart.attempts.iter().any(is_repeated) => continue,
                Some(Outcome::Started) => ("guest_started", format!("guest {name} was started on {node}")),
                Some(Outcome::Failed(cause) | Outcome::Postponed(cause)) => {
                    ("guest_start_failed", format!("guest {name} could not be started on {node}: {cause}"))
                }
            };
            reported.push((kind, name.clone(), message));
        }
    }
}
