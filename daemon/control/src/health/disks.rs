//! Disks that are much slower than their peers, whose errors grow, or whose SMART data predicts a failure
//! (docs/design/management.md#telemetry).

use super::Seen;
use std::collections::BTreeMap;
use xsan_api::text::{counted, names};
use xsan_api::{DiskHealth, DiskKind, HealthCode, ObjectKind, Problem, Smart, SmartState, command, latency_in_words};
use xsan_cluster::maps::node_name;
use xsan_cluster::report::{BusyMinute, DiskErrors, DiskReport, Facts};
use xsan_types::DeviceId;

/// A disk becomes slow after this many slow minutes in a row...
const SLOW_MINUTES: usize = 5;
/// ...in which its latency is above the floor of its kind, and this many times that of its peers.
const SLOW_TIMES: u64 = 5;
/// It recovers after this many minutes in a row...
const NORMAL_MINUTES: usize = 3;
/// ...in which its latency is below half the floor, or below this many times that of its peers.
const NORMAL_TIMES: u64 = 2;
/// With fewer peers, an unusually fast one would make a normal disk look slow.
const PEERS_MIN: usize = 2;
/// A disk's errors are growing if it has failed this many reads in a day. One bad sector causes a few until it is rewritten...
const READ_ERRORS_MIN: u64 = 20;
/// ...or if it had errors of any kind in this many different hours.
const ERROR_HOURS_MIN: u32 = 3;

/// A mean latency that a working disk of this kind stays below, unless it is overloaded.
fn floor_micros(kind: DiskKind) -> u64 {
    if kind == DiskKind::Hdd { 50_000 } else { 10_000 }
}

type Disks<'a> = BTreeMap<DeviceId, &'a DiskReport>;

/// The median latency of the disks of the same kind that had at least 3/4 of this load in that minute.
fn peer_latency(disks: &Disks<'_>, id: DeviceId, kind: DiskKind, own: &BusyMinute) -> Option<u64> {
    let load = |minute: &BusyMinute| [minute.requests, minute.bytes, minute.flushes];
    let is_as_busy = |peer: &&BusyMinute| load(peer).into_iter().zip(load(own)).all(|(peer, own)| peer >= own / 4 * 3);
    let peers = disks.iter().filter(|(other, disk)| **other != id && disk.kind == kind);
    let minutes = peers.filter_map(|(_, disk)| disk.minutes.iter().find(|peer| peer.minute == own.minute));
    let mut latencies: Vec<u64> = minutes.filter(is_as_busy).map(|peer| peer.latency_us).collect();
    latencies.sort_unstable();
    (latencies.len() >= PEERS_MIN).then(|| latencies[latencies.len() / 2])
}

/// Why a disk counts as slow. Minutes that cannot be compared change nothing.
fn slowness(disks: &Disks<'_>, id: DeviceId) -> Option<String> {
    let disk = disks.get(&id)?;
    let floor = floor_micros(disk.kind);
    let (mut slow_minutes, mut normal_minutes, mut evidence) = (0, 0, None);
    for minute in &disk.minutes {
        let own = minute.latency_us;
        let usual = if own < floor / 2 { Some(own) } else { peer_latency(disks, id, disk.kind, minute) };
        let Some(usual) = usual else { continue };
        slow_minutes = if own >= floor.max(usual.saturating_mul(SLOW_TIMES)) { slow_minutes + 1 } else { 0 };
        normal_minutes = if own <= usual.saturating_mul(NORMAL_TIMES) { normal_minutes + 1 } else { 0 };
        if slow_minutes >= SLOW_MINUTES {
            evidence = Some((own, usual));
        } else if normal_minutes >= NORMAL_MINUTES {
            evidence = None;
        }
    }
    evidence.map(|(own, usual)| {
        let (own, usual, kind) = (latency_in_words(own), latency_in_words(usual.max(1)), disk.kind.in_text());
        format!("its requests take {own} on average, against {usual} on other {kind} disks with a similar load")
    })
}

/// The health of every device, in the order of the nodes.
pub fn health(facts: &Facts) -> Vec<DiskHealth> {
    let reports = facts.nodes.iter().filter_map(|node| node.report.as_ref());
    let disks: Disks<'_> = reports.flat_map(|report| &report.disks).map(|(id, disk)| (*id, disk)).collect();
    let mut all = Vec::new();
    for node in &facts.nodes {
        for device in facts.view.devices_of(node.id) {
            let unknown = || match &node.report {
                None => Smart::not_checked("its node does not respond"),
                Some(_) if facts.is_missing(device.id) => Smart::not_checked("the disk is offline"),
                Some(_) => Smart::not_checked("its node runs an older release"),
            };
            let disk = disks.get(&device.id);
            let errors = node.report.as_ref().and_then(|report| report.disk_errors.get(&device.id));
            all.push(DiskHealth {
                device: device.id.to_string(),
                node: node_name(&facts.view, node.id),
                kind: disk.map(|disk| disk.kind).unwrap_or_default(),
                read_latency_us: disk.and_then(|disk| disk.read_latency_us),
                write_latency_us: disk.and_then(|disk| disk.write_latency_us),
                read_errors: errors.map(|errors| errors.read_errors),
                damage_found: errors.map(|errors| errors.damage_found),
                slow: slowness(&disks, device.id),
                smart: disk.map_or_else(unknown, |disk| disk.smart.clone()),
            });
        }
    }
    all
}

fn are_growing(errors: &DiskErrors) -> bool {
    errors.read_errors >= READ_ERRORS_MIN || errors.hours >= ERROR_HOURS_MIN
}

/// Adds `DEVICE_SLOW`, `DEVICE_ERRORS`, `DEVICE_FAILING` and the notes about SMART data and io_uring.
pub(super) fn add_to(problems: &mut Vec<Problem>, seen: &Seen<'_>) {
    let disks = health(seen.facts);
    let devices = seen.nodes.iter().flat_map(|node| &node.devices);
    // A device that has failed is reported as such.
    let states: BTreeMap<&str, &str> =
        devices.filter(|device| !device.failed).map(|device| (device.id.as_str(), device.state.as_str())).collect();
    let errors = seen.facts.reports().flat_map(|report| &report.disk_errors);
    let growing: Vec<String> = errors.filter(|(_, errors)| are_growing(errors)).map(|(id, _)| id.to_string()).collect();
    let mut unchecked: Vec<&DiskHealth> = Vec::new();
    for disk in &disks {
        let DiskHealth { device, node, smart, .. } = disk;
        let Some(state) = states.get(device.as_str()) else { continue };
        let replace = || match *state {
            "in" => format!(
                "on {node}, run `{}` with a blank disk{}",
                command!("device replace {} PATH", device),
                seen.or_remove(device)
            ),
            _ => format!("run `{}` to finish removing it", command!("device remove {}", device)),
        };
        let is_slow = |it: &Problem| it.code == HealthCode::DEVICE_SLOW && it.concerns(ObjectKind::Device, device);
        let is_reported = problems.iter().any(is_slow);
        let mut add = |code: HealthCode, text: String, advice: String| {
            problems.push(code.problem(node, text, advice).about(ObjectKind::Device, [device]));
        };
        if let Some(why) = disk.slow.as_ref().filter(|_| !is_reported) {
            let text = format!("device {device} of node {node} is much slower than its peers: {why}");
            let advice =
                format!("check the disk, its cable and other programs that use it; to replace it: {}", replace());
            add(HealthCode::DEVICE_SLOW, text, advice);
        }
        if let Some(errors) = disk.errors_in_words().filter(|_| growing.contains(device)) {
            let text = format!("the errors of device {device} of node {node} are growing: {errors}");
            let advice = format!("check the disk and its cable with `dmesg`; to replace it: {}", replace());
            add(HealthCode::DEVICE_ERRORS, text, advice);
        }
        let reason = smart.reason.as_deref().unwrap_or_default();
        match smart.state {
            SmartState::Failing => {
                let text = format!("the SMART data of device {device} of node {node} predicts a failure: {reason}");
                add(HealthCode::DEVICE_FAILING, text, replace());
            }
            SmartState::Warning => {
                let text = format!("the SMART data of device {device} of node {node} has a warning: {reason}");
                let advice = format!("check the cooling of a hot disk; to replace a worn one: {}", replace());
                add(HealthCode::SMART_WARNING, text, advice);
            }
            SmartState::NotChecked if smart.checked_millis.is_some() => unchecked.push(disk),
            SmartState::NotChecked | SmartState::Passed => {}
        }
    }
    problems.extend(not_checked(&unchecked));
    problems.extend(without_io_uring(seen));
}

fn without_io_uring(seen: &Seen<'_>) -> Option<Problem> {
    let nodes = Vec::from_iter(seen.reports().filter(|(_, report)| report.lacks_io_uring).map(|(name, _)| name));
    let subject = match nodes[..] {
        [] => return None,
        [node] => node,
        _ => "nodes",
    };
    let text = format!(
        "io_uring is not used on {}: disk I/O runs on threads, which need more CPU time and keep fewer requests in flight",
        names(&nodes)
    );
    let advice = "allow io_uring (`sysctl kernel.io_uring_disabled=0`; in a container, also its seccomp profile), leave \
         XSAN_IO_BACKEND unset, and restart the daemon";
    Some(HealthCode::IO_URING_UNAVAILABLE.problem(subject, text, advice).about(ObjectKind::Node, &nodes))
}

/// One problem for all disks on which `smartctl` was tried in vain, because they usually share the cause.
fn not_checked(disks: &[&DiskHealth]) -> Option<Problem> {
    let reason = disks.first()?.smart.reason.as_deref().unwrap_or_default();
    let mut nodes: Vec<&str> = disks.iter().map(|disk| disk.node.as_str()).collect();
    nodes.dedup();
    let (count, subject) = (counted(disks.len(), "disk"), if nodes.len() == 1 { nodes[0] } else { "devices" });
    let text = format!("the SMART data of {count} on {} was not checked: {reason}", names(&nodes));
    let advice = "`xsan device health` shows the reason for each disk; the daemon needs the package smartmontools and the \
         rights of root, and tries again every 5 min";
    Some(HealthCode::SMART_NOT_CHECKED.problem(subject, text, advice))
}

#[cfg(test)]
mod tests {
    use super::*;
    use DiskKind::{Hdd, Ssd};

    /// A disk with these mean latencies in milliseconds in successive minutes.
    fn disk(kind: DiskKind, requests: u64, millis: &[u64]) -> DiskReport {
        let minute = |(minute, millis): (u64, &u64)| BusyMinute {
            minute,
            requests,
            bytes: requests * 4096,
            flushes: 0,
            latency_us: millis * 1000,
        };
        DiskReport { kind, minutes: (0..).zip(millis).map(minute).collect(), ..DiskReport::default() }
    }

    fn is_slow(own: &DiskReport, peers: &[&DiskReport]) -> bool {
        let disks = (0..).map(DeviceId).zip([own].into_iter().chain(peers.iter().copied())).collect();
        slowness(&disks, DeviceId(0)).is_some()
    }

    #[test]
    fn a_disk_is_slow_only_against_several_peers_of_its_kind_and_load() {
        let (slow, fast) = (disk(Ssd, 1000, &[20; 5]), disk(Ssd, 1000, &[1; 12]));
        assert!(is_slow(&slow, &[&fast, &fast]));
        assert!(!is_slow(&slow, &[&fast]), "one peer");
        assert!(!is_slow(&slow, &[&slow, &slow]), "all are overloaded");
        assert!(!is_slow(&disk(Ssd, 2000, &[20; 5]), &[&fast, &fast]), "it has more load");
        assert!(!is_slow(&disk(Hdd, 1000, &[90; 5]), &[&fast, &fast]), "another kind");
        assert!(!is_slow(&disk(Ssd, 1000, &[9; 5]), &[&fast, &fast]), "below the floor");
    }

    #[test]
    fn one_bad_sector_or_one_burst_of_damage_is_no_growth() {
        let grow = |read_errors, damage_found, hours| are_growing(&DiskErrors { read_errors, damage_found, hours });
        assert_eq!([grow(4, 3, 2), grow(0, 500, 1), grow(20, 0, 1), grow(0, 3, 3)], [false, false, true, true]);
    }

    #[test]
    fn a_disk_becomes_slow_and_recovers_only_after_several_minutes() {
        let fast = disk(Ssd, 1000, &[1; 12]);
        let after = |millis: &[u64]| is_slow(&disk(Ssd, 1000, millis), &[&fast, &fast]);
        assert!(!after(&[900, 900, 900, 900, 1, 900, 900]));
        assert!(after(&[20, 20, 20, 20, 20, 1, 1, 20, 1, 1]));
        assert!(after(&[20, 20, 20, 20, 20, 8, 8, 8, 8]), "between the thresholds");
        assert!(!after(&[20, 20, 20, 20, 20, 1, 1, 1]));
    }
}
