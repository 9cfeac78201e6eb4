//! The status of nodes and their devices.

use crate::absence;
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::{DeviceInfo, NodeStatus};
use xsan_cluster::report::{DeviceReport, Facts, NodeFacts};
use xsan_placement::DeviceState;
use xsan_types::DeviceId;

pub(super) fn node_status(facts: &Facts, node: &NodeFacts) -> NodeStatus {
    let record = facts.view.nodes.get(&node.id);
    let reported: &[DeviceReport] = node.report.as_ref().map_or(&[], |report| &report.devices);
    let info = |device: &DeviceReport| DeviceInfo {
        id: device.id.to_string(),
        path: node.report.as_ref().and_then(|report| report.paths.get(&device.id).cloned()),
        capacity: device.capacity,
        weight: facts.view.devices.get(&device.id).map_or(0, |record| record.capacity),
        used: device.used,
        class: facts
            .view
            .class_of(device.id)
            .map(String::from)
            .or_else(|| node.detected_class(device.id).map(String::from)),
        failed: device.failed,
        lacks_room: device.lacks_room,
        write_through: device.write_through,
        missing: false,
        given_up: facts.view.is_given_up(device.id),
        state: device_state(facts, device.id),
        condition: None,
        io: device.io,
    };
    let mut devices: Vec<DeviceInfo> = reported.iter().map(info).collect();
    for device in facts.view.devices_of(node.id).filter(|device| !reported.iter().any(|known| known.id == device.id)) {
        let unreported = info(&DeviceReport { id: device.id, capacity: device.capacity, ..DeviceReport::default() });
        devices.push(DeviceInfo { missing: facts.is_missing(device.id), ..unreported });
    }
    let sum = |field: fn(&DeviceReport) -> u64| node.report.iter().flat_map(|report| &report.devices).map(field).sum();
    NodeStatus {
        name: record.map_or_else(|| node.id.to_string(), |record| record.name.to_string()),
        id: node.id.0,
        witness: facts.view.is_witness(node.id),
        state: node.state.to_string(),
        since_millis: node.since_millis,
        reason: node.reason.clone(),
        condition: None,
        answers: node.report.is_some(),
        host: record.map_or_else(String::new, |record| record.host.to_string()),
        address: node.address.clone(),
        metadata: node.metadata,
        device: devices.first().map_or_else(String::new, |device| device.id.clone()),
        capacity: sum(|device| device.capacity),
        used: sum(|device| device.used),
        shards: sum(|device| device.shards),
        members: sum(|device| device.members),
        failed: devices.iter().any(|device| device.failed),
        unopened: node.report.as_ref().map_or_else(Vec::new, |report| report.unopened.clone()),
        rebuild: None,
        scrub: node.report.as_ref().and_then(|report| report.scrub.clone()),
        maintenance_seconds: facts.view.maintenance(node.id).map(|time| time.as_secs()),
        memory: node.reported().and_then(|report| report.memory),
        workers: node.reported().and_then(|report| report.workers),
        version: node.reported().and_then(|report| report.version.clone()),
        devices,
    }
}

/// What becomes of data that is offline.
pub(super) fn add_rebuilds(facts: &Facts, nodes: &mut [NodeStatus]) {
    let mut offline: BTreeMap<DeviceId, Duration> = BTreeMap::new();
    for (&device, &seconds) in facts.reports().flat_map(|report| &report.away) {
        let reported = offline.entry(device).or_default();
        *reported = Duration::from_secs(seconds).max(*reported);
    }
    let prospect = absence::prospect(&facts.view, &facts.reports().collect::<Vec<_>>(), &offline);
    for (node, reported) in facts.nodes.iter().zip(nodes) {
        let devices: Vec<DeviceId> = facts.view.devices_of(node.id).map(|device| device.id).collect();
        reported.rebuild = absence::rebuild(&facts.view, &offline, &prospect, &devices);
    }
}

fn device_state(facts: &Facts, id: DeviceId) -> String {
    match facts.view.devices.get(&id).map(|device| device.state) {
        Some(DeviceState::In) => "in",
        Some(DeviceState::Out) if facts.view.is_in_use(id) => "leaving",
        Some(DeviceState::Out) | None => "empty",
    }
    .to_owned()
}
