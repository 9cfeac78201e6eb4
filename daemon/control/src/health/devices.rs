//! Devices that are missing, have failed, or cannot store their share.

use super::Seen;
use super::nodes::{about_offline, fate};
use xsan_api::{DeviceInfo, HealthCode, NodeStatus, ObjectKind, Problem, command};
use xsan_cluster::report::NodeReport;
use xsan_types::{DeviceId, format_bytes};

/// A device with less of its weight is reported, in percent. Disks of one nominal size differ by less.
const SMALL_PERCENT: u64 = 90;

pub(super) fn check(seen: &Seen<'_>, node: &NodeStatus, found: &mut Vec<Problem>) {
    let name = node.name.as_str();
    let why: String = node.unopened.iter().map(|disk| format!("; {}", disk.why)).collect();
    if !why.is_empty() && !node.devices.iter().any(|device| device.missing && !seen.is_stalled(device)) {
        let text = format!("node {name} cannot open a configured disk{why}");
        let advice = "run `xsan device add PATH` when the disk is available, or remove it from the node's xsan.toml";
        found.push(HealthCode::DEVICE_MISSING.problem(name, text, advice));
    }
    let offline = |problem, id: &str| about_offline(problem, seen, node, Some(id));
    let are_opening = !why.is_empty() && node.unopened.iter().all(|disk| disk.seconds_left.is_some());
    for missing in node.devices.iter().filter(|device| device.missing) {
        let (id, fate) = (&missing.id, fate(node, seen));
        let why = if seen.is_stalled(missing) { ": its disk has stopped responding" } else { why.as_str() };
        let text = format!("device {id} of node {name} is offline{why}; {fate}");
        let wait = "wait: the node serves the disk as soon as it is open; a restart of the daemon repeats the scan";
        let waits = are_opening && !seen.is_stalled(missing);
        let advice = if waits { wait.into() } else { seen.advice_for_disk(node, missing) };
        found.push(offline(HealthCode::DEVICE_MISSING.problem(name, text, advice), id));
    }
    for DeviceInfo { id, .. } in node.devices.iter().filter(|device| seen.has_failed_index(device)) {
        let text = format!(
            "device {id} of node {name} stores no new shards, because its index on the system disk cannot be used; the \
             data disk is not at fault"
        );
        let advice = format!(
            "free space on the system disk of {name}, or repair it; the device then returns by itself, after repeated \
             faults within 15 minutes"
        );
        found.push(offline(HealthCode::DEVICE_INDEX_FAILED.problem(name, text, advice), id));
    }
    let has_failed = |device: &&DeviceInfo| device.failed && !seen.has_failed_index(device);
    for failed @ DeviceInfo { id, state, path, .. } in node.devices.iter().filter(has_failed) {
        let path = path.as_ref().map_or_else(String::new, |path| format!("; its disk is {path}"));
        let rest = if state == "empty" { "; its data is now on other devices" } else { "" };
        let text = format!("device {id} of node {name} has failed: it rejects writes or cannot be read{rest}{path}");
        let advice = seen.advice_for_disk(node, failed);
        found.push(offline(HealthCode::DEVICE_FAILED.problem(name, text, advice), id));
    }
    for full in node.devices.iter().filter(|device| device.lacks_room) {
        let text = format!(
            "the file system that holds device {} of node {name} is full: the device cannot store new shards",
            full.id
        );
        let advice = "free space on that file system, which must have enough for the device's full size, or run `xsan \
             device remove DEVICE`";
        found.push(HealthCode::DEVICE_FULL.problem(name, text, advice).about(ObjectKind::Device, [&full.id]));
    }
    let gets_data = node.devices.iter().filter(|device| device.state == "in" && !node.witness);
    for small in gets_data.filter(|device| device.capacity < device.weight / 100 * SMALL_PERCENT) {
        let (id, has, had) = (&small.id, format_bytes(small.capacity), format_bytes(small.weight));
        let text = format!(
            "device {id} of node {name} has {has} but receives the data of the {had} device that it \
             replaced: it will fill up before the others, and new data will then be degraded"
        );
        let advice = format!(
            "on {name}, run `{}` with a larger disk, or enlarge the disk and \
                 restart the daemon",
            command!("device replace {} PATH", id)
        );
        found.push(HealthCode::DEVICE_SMALL.problem(name, text, advice).about(ObjectKind::Device, [id]));
    }
}

impl Seen<'_> {
    /// Whether the shard index of a device cannot be used, although its disk works.
    pub(super) fn has_failed_index(&self, device: &DeviceInfo) -> bool {
        self.facts.reports().flat_map(|report| &report.failed_indexes).any(|failed| failed.to_string() == device.id)
    }

    /// Whether a device is offline because its disk has stalled.
    pub(super) fn is_stalled(&self, device: &DeviceInfo) -> bool {
        self.facts.reports().flat_map(|report| &report.stalled_devices).any(|stalled| stalled.to_string() == device.id)
    }
}

/// A recovery would find old metadata on these disks of node `name`. A failed device is reported as that.
pub(super) fn stale_copies(name: &str, report: &NodeReport) -> Vec<Problem> {
    let stale = report.devices.iter().filter(|device| !device.failed && report.stale_copies.contains(&device.id));
    let problem = |device: DeviceId| {
        let message = format!(
            "node {name} cannot update the metadata copy on device {device}; if all system disks are lost, a recovery \
             may miss recent changes"
        );
        let advice = format!(
            "check that the device, and the file system that holds it, have free space and no errors: `{}`",
            command!("node show {}", name)
        );
        HealthCode::METADATA_COPY_STALE.problem(name, message, advice).about(ObjectKind::Device, [device])
    };
    stale.map(|device| problem(device.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_cluster::report::DeviceReport;

    #[test]
    fn a_stale_copy_is_reported_unless_its_device_has_failed() {
        let device = |id, failed| DeviceReport { id: DeviceId(id), failed, ..Default::default() };
        let report = NodeReport {
            devices: vec![device(1, false), device(2, true), device(3, false)],
            stale_copies: vec![DeviceId(1), DeviceId(2)],
            ..NodeReport::default()
        };
        let problems = stale_copies("n1", &report);
        assert!(problems.len() == 1 && problems[0].message.contains(&DeviceId(1).to_string()), "{problems:?}");
    }
}
