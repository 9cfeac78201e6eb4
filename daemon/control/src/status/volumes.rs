//! The status of volumes: their redundancy, who serves them, and why one is not served.

use super::parents::{in_trash, inherit_redundancy};
use super::rewrites::{encryption, pool_move};
use crate::headroom::is_undersized;
use crate::survival::offline::{
    damaged_devices, name_of_removed, names_of_nodes, names_of_offline, offline_devices, opening_waits_for,
};
use crate::survival::{Scenario, Survival, assess_with};
use raft_meta::fences::{client_name, is_lasting};
use raft_meta::{ClientId, MetaState, Volume};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{AddressInfo, ClientState, EngineStatus, IncompleteInfo, NBD_PORT, RepairWait, VolumeInfo, command};
use xsan_cluster::maps::answers;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::report::{Facts, Fault, Finding, NodeFacts, NodeReport};
use xsan_cluster::schedule::{late_by, rule_of_volume};
use xsan_gateway::uri;
use xsan_types::{DeviceId, NodeId, VolumeId};

/// A volume's redundancy in a word, and the devices that lack parts of it. It waits for the devices `needed`, if there are any.
fn redundancy(
    condition: &Condition,
    needed: Option<BTreeSet<DeviceId>>,
    offline: BTreeSet<DeviceId>,
    damaged: BTreeSet<DeviceId>,
    intake: impl Fn(DeviceId) -> Intake,
) -> (&'static str, BTreeSet<DeviceId>) {
    match condition {
        Condition::Blank => ("empty", BTreeSet::new()),
        Condition::Closed(fault) if fault.is_lost => ("lost", BTreeSet::new()),
        _ if let Some(needed) = needed => ("waiting", needed),
        Condition::Closed(_) => ("waiting", BTreeSet::new()),
        _ if !damaged.is_empty() => ("damaged", damaged),
        Condition::Unchecked => ("unchecked", BTreeSet::new()),
        Condition::Whole if offline.is_empty() => ("whole", BTreeSet::new()),
        Condition::Whole => ("lacking", offline),
        Condition::Lacks(lacks) => {
            let those =
                |wanted| lacks.iter().copied().filter(|device| intake(*device) == wanted).collect::<BTreeSet<_>>();
            let (filled, gone) = (those(Intake::Open), &those(Intake::Gone) | &offline);
            // Until its owner has asked who lacks the parts, they are taken for those of the devices that are offline.
            if !filled.is_empty() || lacks.is_empty() && gone.is_empty() {
                return ("mending", filled);
            }
            // A rebuild that lacks space leaves parts missing on all hosts. Naming them would read like a loss.
            ("lacking", if gone.is_empty() { those(Intake::Full) } else { gone })
        }
    }
}

/// Whether what a device lacks can be filled in now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    Open,
    Full,
    Gone,
}

fn intake(known: &Known<'_>, device: DeviceId) -> Intake {
    match known.device(device).filter(|_| known.is_present(device)) {
        Some(reported) if reported.is_full() => Intake::Full,
        Some(_) => Intake::Open,
        None => Intake::Gone,
    }
}

/// Whether a placement group of its pools has a position without a device.
fn lacks_target(view: &MetaState, volume: &Volume) -> bool {
    let mut pools = view.pools_of(volume).filter_map(|pool| view.pools.get(&pool));
    pools.any(|pool| is_undersized(view, pool) || pool.places().positions.iter().flatten().any(Option::is_none))
}

/// What the repair of a volume waits for; `None` only if its owner has measured progress. An online device is no proof: reads of
/// the other shards may fail, and the device may reject the writes.
fn repair_wait(
    engine: Option<&EngineStatus>,
    lacks_target: bool,
    is_held: bool,
    has_quorum: bool,
) -> Option<RepairWait> {
    Some(match engine {
        Some(engine) if engine.repair_rate > 0 && engine.segments_with_holes > 0 => return None,
        Some(engine) if engine.unchecked || engine.segments_with_holes == 0 => RepairWait::Checking,
        Some(_) if lacks_target => RepairWait::NoTarget,
        Some(_) => RepairWait::NoProgress,
        None if is_held => RepairWait::Held,
        None if !has_quorum => RepairWait::NoQuorum,
        None => RepairWait::Queued,
    })
}

/// What a clone shares with a volume that has lost data.
pub(super) fn origin_fault(known: &Known<'_>, volume: &Volume) -> Option<Fault> {
    let origin = known.lost_origin(volume).filter(|_| !known.is_lost(volume))?;
    Some(Fault { is_lost: true, is_unconfirmed: true, why: shares_a_loss(volume, origin) })
}

fn shares_a_loss(clone: &Volume, origin: &Volume) -> String {
    let (clone, origin) = (&clone.name, &origin.name);
    format!("volume {clone} is a clone of {origin}, which has damaged segments: the blocks that they share may be lost")
}

/// Why more of a volume may be lost than its owner knows, one sentence each.
pub fn doubts(facts: &Facts, name: &str) -> Vec<String> {
    let Some(volume) = facts.view.volume_named(name) else { return Vec::new() };
    let known = Known::new(&facts.view, facts.reports());
    let damaged = names_of_nodes(facts, &known.damaged(volume)).join(", ");
    let damage = (!damaged.is_empty()).then(|| format!("shards on {damaged} are damaged and could not be repaired"));
    let survival = assess_with(facts, &known, &Scenario::default());
    let needed = survival.needed_by(volume.id).map(|devices| names_of_offline(facts, devices).join(", "));
    let silent = needed.map(|names| format!("some of its data is unavailable without {names}"));
    let shared = known.lost_origin(volume).map(|origin| shares_a_loss(volume, origin));
    let is_pinned = known.is_lost(volume) && !volume.register().pins.is_empty();
    let pinned = is_pinned.then(|| {
        format!("its snapshots or clones may need the lost data: see `{}`", command!("snapshot list {}", name))
    });
    [shared, pinned, damage, silent].into_iter().flatten().collect()
}

/// Why an idle volume is not as its guests left it.
fn idle_because(facts: &Facts, known: &Known<'_>, volume: &Volume) -> Option<String> {
    let server = facts.view.hosts.served.get(&volume.id).and_then(|served| facts.view.node(served.node));
    let responds = |id: NodeId| facts.nodes.iter().any(|node| node.id == id && node.reported().is_some());
    let is_reached = |id: NodeId| facts.reports().any(|report| report.links.reaches(id));
    match server {
        _ if !known.lost_its_server(volume) => None,
        Some(server) if !responds(server.id) && is_reached(server.id) => None,
        Some(server) if !responds(server.id) => Some(format!("the serving host {} is not responding", server.name)),
        _ if facts.reports().any(|report| is_changing_hands(report, volume)) => None,
        Some(server) => Some(format!("{} stopped serving without a handover", server.name)),
        None => Some("the serving process stopped without a handover".to_owned()),
    }
}

/// Whether a process is opening or closing a volume, or has closed it cleanly since the metadata was read.
fn is_changing_hands(report: &NodeReport, volume: &Volume) -> bool {
    let is_newer = |finding: &Finding| {
        finding.volume == volume.id && finding.is_last && finding.generation >= volume.register().generation
    };
    report.taking.contains(&volume.id)
        || report.in_transition.contains(&volume.id)
        || report.findings.iter().any(is_newer)
}

/// The volumes by name, followed by those of the trash whose redundancy counts, and the number of the former.
pub(super) fn volume_infos(
    facts: &Facts,
    known: &Known<'_>,
    survival: &Survival,
    now_millis: u64,
    socket: &std::path::Path,
) -> (Vec<VolumeInfo>, usize) {
    let view = &facts.view;
    let offline: BTreeMap<_, _> = view.pools.values().map(|pool| (pool.id, offline_devices(facts, pool))).collect();
    // Owners do not record what such a position lacks.
    let has_lost_position = |volume: &Volume| {
        view.pools_of(volume).filter_map(|pool| offline.get(&pool)).flatten().any(|device| view.is_given_up(*device))
    };
    let info = |volume: &Volume| {
        let name = volume.name.as_str().to_owned();
        // What is only looked after is nobody's.
        let reported = facts.volume(volume.id).filter(|reported| !reported.is_idle_repair);
        let delay = || opening_waits_for(facts, volume.id).filter(|_| !known.is_served(volume));
        let delay = || Some(Fault { why: format!("opening it is delayed: {}", delay()?), ..Fault::default() });
        let fault = origin_fault(known, volume).or_else(delay);
        let condition = fault.map_or_else(|| known.condition(volume), Condition::Closed);
        let space = known.space(volume);
        let offline = view.pools_of(volume).filter_map(|pool| offline.get(&pool)).flatten().copied();
        let closed_because = if let Condition::Closed(fault) = &condition { Some(fault.why.clone()) } else { None };
        let owners = || facts.nodes.iter().filter_map(|node| Some((node, node.reported()?.volumes.get(&volume.id)?)));
        let owner = owners().next().map(|(node, _)| node);
        let is_cut_off = |device: DeviceId| {
            let ends = owner.zip(view.devices.get(&device)).map(|(owner, device)| [owner.id, device.node]);
            ends.is_some_and(|[one, other]| survival.broken_links.contains(&[one.min(other), one.max(other)]))
        };
        let intake = |device| if is_cut_off(device) { Intake::Gone } else { intake(known, device) };
        let (needed, damaged) = (survival.needed_by(volume.id).cloned(), damaged_devices(view, known, volume));
        let (redundancy, lacks) = redundancy(&condition, needed, offline.collect(), damaged, intake);
        let engine = facts.volume(volume.id).filter(|report| report.state != "closed").map(|report| &report.engine);
        let repair_waits = match redundancy {
            "mending" => {
                repair_wait(engine, lacks_target(view, volume), view.is_held(volume.id), facts.metadata_answers)
            }
            "lacking" if lacks.iter().any(|id| view.is_given_up(*id)) && lacks_target(view, volume) => {
                Some(RepairWait::NoTarget)
            }
            "lacking" if lacks.iter().all(|device| intake(*device) == Intake::Full) => Some(RepairWait::NoSpace),
            "lacking" => Some(RepairWait::Offline),
            _ => None,
        };
        let server = owners().find(|(_, it)| it.state != "closed" && !it.is_idle_repair).map(|(node, _)| node);
        // The engine also lacks the key for the moment in which it is created.
        let lacks_key = reported.and(space).and_then(|space| space.plain).is_some_and(|plain| plain.lacks_key)
            && view.missing_key(server.map(|node| node.id)).or_else(|| view.missing_key(None)).is_some();
        let served_at = server.and_then(|node| node.reported()?.nbd_socket.as_deref());
        VolumeInfo {
            id: volume.id.0,
            labels: view.labels(volume.id, None).into(),
            pool: view.pools.get(&volume.pool).map_or_else(String::new, |pool| pool.name.as_str().to_owned()),
            pool_move: pool_move(facts, known, volume),
            size: reported.map_or(volume.register().size, |reported| reported.size),
            live_bytes: space.map(|space| space.live_bytes),
            stored_bytes: space.map(|space| space.stored_bytes),
            saved_bytes: space.map(|space| space.saved_bytes),
            snapshot_bytes: space.map(|space| space.held_bytes),
            cold_bytes: space.map(|space| space.cold_live_bytes),
            borrowed_bytes: space.filter(|_| view.is_clone(volume.id)).map(|space| space.borrowed_bytes),
            borrowed_from: {
                let pools = view.pools_read_by(volume).into_iter().filter_map(|pool| view.pools.get(&pool));
                pools.map(|pool| pool.name.to_string()).collect()
            },
            flattens: view.flattening.contains(&volume.id),
            snapshots: view.snapshots_of(volume.id).count(),
            schedule: rule_of_volume(view, volume.id),
            schedule_time_zone: view.time_zone(raft_meta::ScheduleId::Snapshots(volume.id)),
            snapshot_late_seconds: reported
                .filter(|_| view.incomplete(volume.id).is_none() && !view.is_replica(volume.id))
                .filter(|_| xsan_cluster::sources::job_of(view, volume.id).is_none())
                .and_then(|_| {
                    let snapshots = Vec::from_iter(view.snapshots_of(volume.id).map(|(.., it)| it.clone()));
                    late_by(&rule_of_volume(view, volume.id)?, &snapshots, now_millis)
                }),
            suspect: view.suspicion(volume.id).map(str::to_owned),
            held: view.is_held(volume.id),
            incomplete: incomplete_info(facts, volume.id),
            is_replica: view.is_replica(volume.id),
            // The jobs add it.
            source: None,
            quota_bytes: view.quota(volume.id),
            space_reservation_percent: view.space_reservation(volume.id),
            space_reservation_bytes: view.reserved_bytes(volume.id),
            policy: view.policy_of(volume.id).map(|(name, _)| name.to_string()),
            ack: volume.ack.to_string(),
            state: reported
                .map_or("idle", |reported| if lacks_key { "waiting" } else { reported.state.as_str() })
                .to_owned(),
            reason: match reported {
                Some(_) if lacks_key => Some("its host lacks the cluster key".to_owned()),
                Some(reported) if redundancy != "lost" => reported.reason.clone(),
                Some(_) => closed_because,
                None => closed_because.or_else(|| idle_because(facts, known, volume)),
            },
            condition: None,
            redundancy: redundancy.to_owned(),
            loss_unconfirmed: matches!(&condition, Condition::Closed(fault) if fault.is_unconfirmed),
            repair_waits,
            single_copy_bytes: known
                .finding(volume)
                .filter(|_| condition.is_known() && !has_lost_position(volume))
                .and_then(|finding| finding.protection.single_copy_bytes),
            lacks: names_of_nodes(facts, &lacks),
            lacks_removed_disk: name_of_removed(facts, &lacks).is_some(),
            node: server
                .filter(|node| !node.address.is_empty())
                .and_then(|node| view.node(node.id))
                .map(|node| node.name.to_string()),
            clients: facts.connections(volume.id),
            index_pools: view
                .pools_of(volume)
                .filter_map(|pool| Some(view.pools.get(&view.index_pool(pool)?)?.name.to_string()))
                .collect(),
            mapped_devices: xsan_cluster::mapped::devices(&facts.view, volume.id),
            disconnected_clients: facts.disconnected_clients(volume.id),
            fenced_certificates: fenced(view, volume.id, true),
            fenced_addresses: fenced(view, volume.id, false),
            shared: view.is_shared(volume.id),
            generation: volume.register().generation.0,
            uri: uri::unix(&name, served_at.unwrap_or(socket)),
            address: address_info(facts, volume),
            engine: reported.map(|reported| reported.engine.clone()),
            latency_us: reported.map(|reported| reported.latency_us.clone()),
            compress: view.compresses(volume.id),
            encryption: encryption(facts, known, volume),
            reserved_iops: view.reservation(volume.id),
            reservation_missed: reported.is_some_and(|reported| reported.reservation_missed),
            name,
        }
    };
    let mut all: Vec<VolumeInfo> = view.volume_names.values().filter_map(|&id| view.volume(id)).map(info).collect();
    let named = all.len();
    all.extend(view.trashed().filter_map(|(volume, _)| in_trash(facts, known, info(volume))));
    inherit_redundancy(facts, &mut all);
    (all, named)
}

/// Where a volume is reached on the network, and by whom it is held there.
fn address_info(facts: &Facts, volume: &Volume) -> Option<AddressInfo> {
    let view = &facts.view;
    let record = view.addresses.get(&volume.id)?;
    let place = &record.place;
    let reported = facts.nodes.iter().filter_map(|node| Some((node, node.reported()?.addresses.get(&volume.id)?)));
    let reported: Vec<_> = reported.collect();
    let name = |node: &NodeFacts| view.node(node.id).map_or_else(String::new, |node| node.name.to_string());
    let holder = reported.iter().find(|(_, report)| report.interface.is_some());
    let fault = match holder {
        Some((_, report)) => report.fault.clone(),
        None => {
            let faults = reported
                .iter()
                .filter_map(|(node, report)| Some(format!("{}: {}", name(node), report.fault.as_ref()?)));
            let faults: Vec<String> = faults.collect();
            Some(if faults.is_empty() { "no node has configured it yet".to_owned() } else { faults.join("; ") })
        }
    };
    let port = holder.map_or(NBD_PORT, |(_, report)| report.port);
    Some(AddressInfo {
        address: place.to_string(),
        interface: place.interface.clone(),
        node: holder.map(|(node, _)| name(node)),
        uri: uri::tcp(volume.name.as_str(), std::net::SocketAddr::new(place.address, port)),
        fault,
        clients: record.clients.iter().map(ToString::to_string).collect(),
    })
}

/// Fenced processes are omitted, because nothing has to be done about them.
fn fenced(view: &MetaState, volume: xsan_types::VolumeId, with_certificate: bool) -> Vec<String> {
    let fences = view.fences(volume).unwrap_or_default();
    let selected =
        fences.iter().filter(|it| is_lasting(it) && it.contains(ClientId::CERTIFICATE_PREFIX) == with_certificate);
    BTreeSet::from_iter(selected.map(|fence| client_name(fence).to_owned())).into_iter().collect()
}

/// Whether the writer of an incomplete volume is still running (docs/design/ownership.md#incomplete-volumes).
fn incomplete_info(facts: &Facts, volume: VolumeId) -> Option<IncompleteInfo> {
    let (view, mark) = (&facts.view, facts.view.incomplete(volume)?);
    // The writer may run on any host.
    let is_online = |node| view.node(node).is_some_and(|node| answers(node.state));
    let is_silent = facts.nodes.iter().any(|node| is_online(node.id) && node.reported().is_none());
    // Only the writer can connect.
    let is_connected = facts.volume(volume).is_some_and(|report| report.clients > 0);
    // A writer that has lost its connection stays attached until its process is known to have exited (docs/design/ownership.md#clients).
    let disconnected = facts.disconnected_clients(volume);
    // It also has no connection before its first one, during a resize, and after its last one.
    let has_process = facts.reports().any(|report| report.writers.contains(&mark.token));
    let is_running =
        is_connected || has_process || disconnected.iter().any(|client| client.state == ClientState::Running);
    let running = (is_running || (!is_silent && disconnected.is_empty())).then_some(is_running);
    Some(IncompleteInfo { token: mark.token, operation: mark.operation.clone(), running })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: u128 = 9;

    fn reported(condition: &Condition, offline: &[u128], needed: usize) -> (&'static str, Vec<u128>) {
        let devices: BTreeSet<DeviceId> = offline.iter().copied().map(DeviceId).collect();
        let intake = |device: DeviceId| match device.0 {
            FULL => Intake::Full,
            device if offline.contains(&device) => Intake::Gone,
            _ => Intake::Open,
        };
        let (word, lacks) =
            redundancy(condition, (needed > 0).then(|| devices.clone()), devices, BTreeSet::new(), intake);
        (word, lacks.into_iter().map(|device| device.0).collect())
    }

    #[test]
    fn parts_are_not_said_to_be_filled_in_when_their_device_may_be_offline() {
        let not_asked = Condition::Lacks(BTreeSet::new());
        assert_eq!(reported(&not_asked, &[3], 0), ("lacking", vec![3]));
        assert_eq!(reported(&not_asked, &[], 0), ("mending", vec![]));
        assert_eq!(reported(&Condition::Lacks([DeviceId(2)].into()), &[3], 0), ("mending", vec![2]));
    }

    #[test]
    fn only_those_are_named_that_a_word_is_true_of() {
        let lacks = |devices: &[u128]| Condition::Lacks(devices.iter().copied().map(DeviceId).collect());
        assert_eq!(reported(&lacks(&[2, 3, FULL]), &[3], 0), ("mending", vec![2]));
        assert_eq!(reported(&lacks(&[FULL]), &[3], 0), ("lacking", vec![3]));
        assert_eq!(reported(&lacks(&[FULL]), &[], 0), ("lacking", vec![FULL]));
    }

    #[test]
    fn every_volume_with_data_waits_when_more_is_offline_than_its_pool_survives() {
        for condition in [Condition::Whole, Condition::Unchecked, Condition::Lacks([DeviceId(4)].into())] {
            assert_eq!(reported(&condition, &[1, 2], 1), ("waiting", vec![1, 2]), "{condition:?}");
        }
        assert_eq!(reported(&Condition::Blank, &[1, 2], 1).0, "empty");
        let lost = Condition::Closed(Fault { is_lost: true, ..Fault::default() });
        assert_eq!(reported(&lost, &[1, 2], 1).0, "lost");
    }

    #[test]
    fn repair_is_in_progress_only_if_the_owner_has_measured_progress() {
        let wait = |repair_rate, unchecked, lacks_target| {
            let engine = EngineStatus { segments_with_holes: 3, repair_rate, unchecked, ..EngineStatus::default() };
            repair_wait(Some(&engine), lacks_target, false, true)
        };
        assert_eq!(wait(1 << 20, false, false), None);
        assert_eq!(wait(0, false, false), Some(RepairWait::NoProgress));
        assert_eq!(wait(0, false, true), Some(RepairWait::NoTarget));
        assert_eq!(wait(0, true, false), Some(RepairWait::Checking));
    }

    #[test]
    fn an_idle_volume_is_never_reported_as_being_repaired() {
        let wait = |is_held, has_quorum| repair_wait(None, false, is_held, has_quorum);
        assert_eq!(wait(false, true), Some(RepairWait::Queued));
        assert_eq!(wait(true, true), Some(RepairWait::Held));
        assert_eq!(wait(false, false), Some(RepairWait::NoQuorum));
    }
}
