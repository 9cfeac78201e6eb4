//! Reports copies that cannot be written: a recovery would find old metadata on those disks.

use xsan_api::{HealthCode, ObjectKind, Problem, Severity, command};
use xsan_cluster::report::NodeReport;

/// The warnings for the node `name`. A failed device is reported as that.
pub(crate) fn stale_copies(name: &str, report: &NodeReport) -> Vec<Problem> {
    let stale = report.devices.iter().filter(|device| !device.failed && report.stale_copies.contains(&device.id));
    let problem = |device: xsan_types::DeviceId| {
        let message = format!(
            "node {name} cannot update the metadata copy on device {device}; if all system disks are lost, a recovery \
             may miss recent changes"
        );
        let advice = format!(
            "check that the device, and the file system that holds it, have free space and no errors: `{}`",
            command!("node show {}", name)
        );
        let problem = Problem::new(HealthCode::METADATA_COPY_STALE, Severity::Warning, name, message, advice);
        problem.about(ObjectKind::Node, [name]).about(ObjectKind::Device, [device])
    };
    stale.map(|device| problem(device.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_cluster::report::DeviceReport;
    use xsan_types::DeviceId;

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
