//! The condition of a volume in the trash. Health omits its losses, because deleting a lost volume must end its problem.

use super::volumes::origin_fault;
use crate::health::{cold, suspects};
use crate::survival::offline::damaged_devices;
use raft_meta::{MetaState, Volume};
use xsan_api::{HealthCode, ObjectCondition, ObjectKind, Problem};
use xsan_cluster::redundancy::{Condition, Known};

/// The worst that is known of the data of a volume, apart from missing redundancy.
pub fn trash_condition(view: &MetaState, known: &Known<'_>, volume: &Volume) -> Option<ObjectCondition> {
    let name = volume.name.as_str();
    let problem = |code: HealthCode, message: String| code.problem(name, message, "");
    let checked = match origin_fault(known, volume).map_or_else(|| known.condition(volume), Condition::Closed) {
        Condition::Closed(fault) if fault.is_lost => {
            Some(Problem { unconfirmed: fault.is_unconfirmed, ..problem(HealthCode::VOLUME_LOST, fault.why) })
        }
        Condition::Closed(fault) => Some(problem(HealthCode::VOLUME_UNAVAILABLE, fault.why)),
        Condition::Unchecked => {
            let message = format!("volume {name} has not been checked for missing shards");
            Some(problem(HealthCode::POSITIONS_UNCHECKED, message))
        }
        Condition::Blank | Condition::Whole | Condition::Lacks(_) => None,
    };
    let damage = format!("volume {name} has damaged shards that could not be repaired");
    let damaged = (!damaged_devices(view, known, volume).is_empty()).then(|| problem(HealthCode::DATA_DAMAGED, damage));
    let suspect =
        view.suspicion(volume.id).map(|why| problem(HealthCode::VOLUME_SUSPECT, suspects::describe(name, why)));
    let problems = [checked, damaged, suspect, cold::lost(view, volume)].into_iter().flatten();
    problems.max_by_key(|problem| problem.rank()).map(|worst| worst.condition(ObjectKind::Volume))
}
