//! The API's states in words and tones. A state that this release does not know is never shown as good.

use super::widgets::Tone;
use xsan_api::{
    ComplianceState, DeviceInfo, DiskHealth, NodeStatus, Overview, PoolStatus, Problem, SmartState, VolumeInfo,
};

pub(crate) fn cluster(overview: &Overview) -> (Tone, &str) {
    match overview.status.health.as_str() {
        _ if !overview.has_quorum => (Tone::Bad, "No quorum"),
        "ok" => (Tone::Good, "Healthy"),
        "settling" => (Tone::Busy, "Settling"),
        "degraded" => (Tone::Warning, "Degraded"),
        "stalled" => (Tone::Bad, "Stalled"),
        other => (Tone::Warning, other),
    }
}

pub(crate) fn problem(problem: &Problem) -> (Tone, &str) {
    match problem.severity.as_str() {
        "info" => (Tone::Neutral, "Info"),
        "notice" => (Tone::Busy, "Notice"),
        "warning" => (Tone::Warning, "Warning"),
        _ => (Tone::Bad, "Error"),
    }
}

pub(crate) fn node(node: &NodeStatus) -> (Tone, &str) {
    match node.state.as_str() {
        "down" if node.maintenance_seconds.is_some() => (Tone::Warning, "Down for maintenance"),
        "down" => (Tone::Bad, "Down"),
        "joining" => (Tone::Busy, "Joining"),
        _ if !node.answers => (Tone::Bad, "Not responding"),
        "suspect" => (Tone::Warning, "Suspect"),
        "draining" if node.maintenance_seconds.is_some() => (Tone::Busy, "Maintenance, draining"),
        _ if node.maintenance_seconds.is_some() => (Tone::Busy, "Maintenance"),
        "draining" if node.devices.iter().all(|device| device.state == "empty") => (Tone::Neutral, "Drained"),
        "draining" => (Tone::Busy, "Draining"),
        "up" => (Tone::Good, "Up"),
        other => (Tone::Warning, other),
    }
}

pub(crate) fn device(node: &NodeStatus, device: &DeviceInfo, health: Option<&DiskHealth>) -> (Tone, &'static str) {
    let smart = health.map(|health| health.smart.state);
    match device.state.as_str() {
        _ if device.given_up => (Tone::Bad, "Lost"),
        _ if !node.answers => (Tone::Bad, "Offline"),
        _ if device.missing => (Tone::Bad, "Missing"),
        _ if device.failed => (Tone::Bad, "Failed"),
        _ if smart == Some(SmartState::Failing) => (Tone::Bad, "Failing"),
        _ if health.is_some_and(|health| health.slow.is_some()) => (Tone::Warning, "Slow"),
        _ if smart == Some(SmartState::Warning) => (Tone::Warning, "SMART warning"),
        _ if device.lacks_room => (Tone::Warning, "Full"),
        "in" => (Tone::Good, "Online"),
        "leaving" => (Tone::Busy, "Evacuating"),
        "empty" => (Tone::Neutral, "Evacuated"),
        _ => (Tone::Neutral, "Unknown"),
    }
}

pub(crate) fn volume(volume: &VolumeInfo) -> (Tone, &str) {
    match volume.redundancy.as_str() {
        "lost" => (Tone::Bad, "Data lost"),
        "damaged" => (Tone::Bad, "Damaged"),
        "waiting" => (Tone::Bad, "I/O blocked"),
        _ if volume.state == "waiting" => (Tone::Bad, "I/O blocked"),
        _ if volume.suspect.is_some() => (Tone::Warning, "Suspect"),
        _ if volume.state == "closed" => (Tone::Warning, "Closed"),
        _ if volume.incomplete.is_some() => (Tone::Warning, "Incomplete"),
        "lacking" => (Tone::Warning, "Degraded"),
        "mending" if volume.repair_waits.is_some() => (Tone::Warning, "Degraded"),
        "mending" => (Tone::Warning, "Repairing"),
        "unchecked" => (Tone::Busy, "Checking"),
        "whole" => (Tone::Good, "Healthy"),
        "empty" => (Tone::Neutral, "Empty"),
        other => (Tone::Warning, other),
    }
}

pub(crate) fn pool(pool: &PoolStatus) -> (Tone, &'static str) {
    match pool.survives {
        _ if pool.needed_back > 0 => (Tone::Bad, "Stalled"),
        _ if pool.state.ends_with("lost") => (Tone::Bad, "Data lost"),
        Some(count) if count < pool.tolerates => (Tone::Warning, "Degraded"),
        _ if pool.worst_down > 0 => (Tone::Warning, "Degraded"),
        None => (Tone::Busy, "Checking"),
        _ if pool.state.ends_with("being checked") => (Tone::Busy, "Checking"),
        _ if !pool.state.starts_with("whole") => (Tone::Warning, "Degraded"),
        Some(0) => (Tone::Warning, "No redundancy"),
        Some(_) => (Tone::Good, "Healthy"),
    }
}

pub(crate) fn compliance(state: ComplianceState) -> (Tone, &'static str) {
    match state {
        ComplianceState::Compliant => (Tone::Good, "Compliant"),
        ComplianceState::Changing => (Tone::Busy, "Changing"),
        ComplianceState::NotCompliant => (Tone::Warning, "Not compliant"),
    }
}
