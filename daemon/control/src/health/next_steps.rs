//! Marks the first step of advice that goes on to remedies for hosts and disks that will not return.

use super::Seen;
use super::outage::{START_HOSTS, restart_step};
use xsan_api::{HealthCode, Problem};

/// Advice that does not begin with the usual step stays whole.
pub(super) fn mark(seen: &Seen<'_>, problems: &mut [Problem]) {
    for problem in problems {
        let steps = match problem.code {
            HealthCode::NODE_DOWN => {
                let restart = restart_step(seen);
                vec![format!("{restart}, and keep its data disks"), restart.to_owned()]
            }
            HealthCode::DEVICE_FAILED | HealthCode::DEVICE_MISSING => {
                let mut disks = seen.nodes.iter().flat_map(|node| node.devices.iter().map(move |disk| (node, disk)));
                let disk = disks.find(|(_, disk)| problem.objects.devices.contains(&disk.id));
                disk.map(|(node, disk)| seen.first_steps_for_disk(node, disk)).unwrap_or_default()
            }
            HealthCode::METADATA_SILENT => vec![START_HOSTS.to_owned()],
            _ => continue,
        };
        problem.next_step = steps.into_iter().find(|step| problem.advice.starts_with(step));
    }
}
