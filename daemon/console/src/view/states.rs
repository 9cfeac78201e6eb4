//! The API's states in words and tones. An object shows the condition that the daemon has given it. A state that this release does not know is never shown as good.

use super::widgets::Tone;
use super::words::capitalized;
use xsan_api::{
    ComplianceState, DeviceInfo, JobInfo, JobState, NodeStatus, ObjectCondition, Overview, PoolStatus, Severity,
    VolumeInfo,
};

pub(crate) const REPLICA: (Tone, &str) = (Tone::Neutral, "Replica");

pub(crate) fn cluster(overview: &Overview) -> (Tone, &str) {
    let losses = || overview.status.problems.iter().filter(|problem| problem.is_data_loss());
    match overview.status.health.as_str() {
        _ if !overview.has_quorum => (Tone::Bad, "No quorum"),
        _ if losses().any(|loss| !loss.unconfirmed) => (Tone::Bad, "Data lost"),
        _ if losses().next().is_some() => (Tone::Bad, "Data possibly lost"),
        "stalled" => (Tone::Bad, "Stalled"),
        _ if overview.status.data_alarm().is_some() => (Tone::Bad, "Data suspect"),
        "ok" => (Tone::Good, "Healthy"),
        "settling" => (Tone::Busy, "Settling"),
        "degraded" => (Tone::Warning, "Degraded"),
        other => (Tone::Warning, other),
    }
}

pub(crate) fn severity(severity: Severity) -> (Tone, &'static str) {
    match severity {
        Severity::Info => (Tone::Neutral, "Info"),
        Severity::Notice => (Tone::Busy, "Notice"),
        Severity::Warning => (Tone::Warning, "Warning"),
        Severity::Error => (Tone::Bad, "Error"),
    }
}

/// The condition of an object, or `otherwise` if it has no problem.
fn condition_or(condition: Option<&ObjectCondition>, (tone, text): (Tone, &str)) -> (Tone, String) {
    condition.map_or_else(|| (tone, text.to_owned()), self::condition)
}

pub(crate) fn condition(condition: &ObjectCondition) -> (Tone, String) {
    (severity(condition.severity).0, capitalized(&condition.label))
}

pub(crate) fn node(node: &NodeStatus) -> (Tone, String) {
    let state = match node.state.as_str() {
        "draining" if node.devices.iter().all(|device| device.state == "empty") => (Tone::Neutral, "Drained"),
        "draining" => (Tone::Busy, "Draining"),
        "suspect" => (Tone::Busy, "Suspect"),
        "up" => (Tone::Good, "Up"),
        other => (Tone::Warning, other),
    };
    condition_or(node.condition.as_ref(), state)
}

pub(crate) fn device(device: &DeviceInfo) -> (Tone, String) {
    let state = match device.state.as_str() {
        "in" => (Tone::Good, "Online"),
        "leaving" => (Tone::Busy, "Evacuating"),
        "empty" => (Tone::Neutral, "Evacuated"),
        _ => (Tone::Neutral, "Unknown"),
    };
    condition_or(device.condition.as_ref(), state)
}

pub(crate) fn volume(volume: &VolumeInfo) -> (Tone, String) {
    let state = match volume.redundancy.as_str() {
        "whole" => (Tone::Good, "Healthy"),
        "empty" => (Tone::Neutral, "Empty"),
        other => (Tone::Warning, other),
    };
    condition_or(volume.condition.as_ref(), state)
}

pub(crate) fn pool(pool: &PoolStatus) -> (Tone, String) {
    let state = if pool.tolerates == 0 { (Tone::Neutral, "No redundancy") } else { (Tone::Good, "Healthy") };
    condition_or(pool.condition.as_ref(), state)
}

pub(crate) fn job(job: &JobInfo) -> (Tone, String) {
    let tone = match job.state {
        _ if job.waits_for.is_some() => return (Tone::Warning, "Waiting".to_owned()),
        JobState::Succeeded => Tone::Good,
        JobState::Failed => Tone::Bad,
        JobState::Canceled => Tone::Neutral,
        JobState::Running | JobState::Stopping => Tone::Busy,
    };
    (tone, capitalized(job.state.in_text()))
}

pub(crate) fn compliance(state: ComplianceState) -> (Tone, &'static str) {
    match state {
        ComplianceState::Compliant => (Tone::Good, "Compliant"),
        ComplianceState::Changing => (Tone::Busy, "Changing"),
        ComplianceState::NotCompliant => (Tone::Warning, "Not compliant"),
    }
}
