//! Derives the state of the cluster and the condition of every object from the problems, and from nothing else
//! (docs/design/management.md#problems-and-conditions).

use std::collections::BTreeMap;
use xsan_api::{ClusterStatus, ObjectKind, Problem, Severity};

/// Sets everything that follows from `status.problems`. Call it again after adding a problem.
pub fn apply_problems(status: &mut ClusterStatus) {
    let ClusterStatus { problems, health, reasons, nodes, pools, volumes, .. } = status;
    let relevant = || problems.iter().filter(|problem| problem.affects_health());
    *reasons = relevant().map(|problem| problem.message.clone()).collect();
    let state = match relevant().max_by_key(|problem| problem.rank()) {
        Some(worst) if worst.stalls() => "stalled",
        Some(worst) if worst.severity == Severity::Notice => "settling",
        Some(_) => "degraded",
        None => "ok",
    };
    state.clone_into(health);

    let mut ranked: Vec<&Problem> = problems.iter().collect();
    ranked.sort_by_cached_key(|problem| problem.rank());
    let mut worst: BTreeMap<(ObjectKind, &str), &Problem> = BTreeMap::new();
    for problem in ranked {
        for kind in ObjectKind::ALL {
            worst.extend(problem.objects.of(kind).iter().map(|name| ((kind, name.as_str()), problem)));
        }
    }
    let condition = |kind, name: &str| worst.get(&(kind, name)).map(|problem| problem.condition(kind));
    for node in nodes {
        node.condition = condition(ObjectKind::Node, &node.name);
        for device in &mut node.devices {
            device.condition = condition(ObjectKind::Device, &device.id);
        }
    }
    for pool in pools {
        pool.condition = condition(ObjectKind::Pool, &pool.name);
    }
    for volume in volumes {
        volume.condition = condition(ObjectKind::Volume, &volume.name);
        let error = volume.condition.as_ref().filter(|condition| condition.severity == Severity::Error);
        volume.reason = volume.reason.take().or_else(|| error.map(|error| error.message.clone()));
    }
}
