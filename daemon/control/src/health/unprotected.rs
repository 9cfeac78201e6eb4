//! Writes during an outage that find no space for their redundancy (docs/design/space.md#outages).

use super::Seen;
use crate::survival::offline::offline_devices;
use raft_meta::{MetaState, Pool, UnprotectedWrites, Volume};
use std::collections::BTreeMap;
use xsan_api::text::names;
use xsan_api::{HealthCode, ObjectKind, Problem, command};
use xsan_cluster::report::{Facts, Protection};
use xsan_types::{Generation, VolumeId};

/// What the newest owner of each volume has reported.
fn newest(facts: &Facts) -> BTreeMap<VolumeId, ((Generation, bool), Protection)> {
    let mut newest = BTreeMap::new();
    let findings = facts.reports().flat_map(|report| &report.findings);
    for finding in findings.filter(|finding| !finding.is_outdated(&facts.view)) {
        let reported = ((finding.generation, finding.is_last), finding.protection);
        let known = newest.entry(finding.volume).or_insert(reported);
        if reported.0 > known.0 {
            *known = reported;
        }
    }
    newest
}

fn remedy(view: &MetaState, pool: &Pool) -> String {
    let place = view.witness().filter(|_| pool.scheme.k() == 1).map(|node| format!("the witness {}", node.name));
    format!(
        "bring offline hosts and disks back, delete data, or add space on {} (`xsan device add PATH`)",
        place.as_deref().unwrap_or("every host that is full")
    )
}

/// For writes that wait for space for their stand-ins. Opening a volume writes too.
pub(super) fn advice_for_waiting(view: &MetaState, pool: &Pool) -> String {
    let (remedy, name) = (remedy(view, pool), &pool.name);
    match view.unprotected_writes(pool.id) {
        UnprotectedWrites::Allow => {
            format!("{remedy}; if a host or disk will not return, give it up (docs/recover/give-up.md)")
        }
        UnprotectedWrites::Wait => format!(
            "{remedy}; `{}` lets writes use the remaining space",
            command!("pool set {} --unprotected-writes allow", name)
        ),
    }
}

/// For each pool, an error if data lacks its stand-ins, and one if writes wait for them.
pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let (facts, newest) = (seen.facts, newest(seen.facts));
    for pool in facts.view.pools.values().filter(|pool| facts.view.data_pool(pool.id).is_none()) {
        let name = &pool.name;
        let volumes = |is_affected: fn(&Protection) -> bool| {
            let applies = |volume: &&Volume| newest.get(&volume.id).is_some_and(|(_, known)| is_affected(known));
            let own = facts.view.volumes_in(pool.id).filter(|volume| !facts.view.is_trashed(volume.id));
            let affected: Vec<&str> = own.filter(applies).map(|volume| volume.name.as_str()).collect();
            (!affected.is_empty()).then(|| (names(&affected), affected))
        };
        let remedy = remedy(&facts.view, pool);
        if let Some((volumes, affected)) = volumes(|known| known.unprotected > 0) {
            let message = format!(
                "pool {name} has no space for the extra copies that protect writes during an outage: \
                 recent data of {volumes} has less redundancy, or none"
            );
            let advice = match facts.view.unprotected_writes(pool.id) {
                _ if offline_devices(facts, pool).is_empty() => {
                    "all hosts and disks are back, and repairs restore the redundancy; `xsan status` shows their progress"
                        .to_owned()
                }
                UnprotectedWrites::Allow => {
                    format!(
                        "{remedy}; `{}` prevents further such writes, but then blocks the guests until there is space",
                        command!("pool set {} --unprotected-writes wait", name)
                    )
                }
                UnprotectedWrites::Wait => remedy,
            };
            let problem = HealthCode::WRITES_UNPROTECTED.problem(name, message, advice);
            found.push(problem.about(ObjectKind::Volume, affected));
        }
        if let Some((volumes, affected)) = volumes(|known| known.is_waiting) {
            let message = format!(
                "pool {name} has no space for the extra copies that protect its data during an outage: \
                 writes to {volumes} are stopped"
            );
            let advice = advice_for_waiting(&facts.view, pool);
            let problem = HealthCode::WRITES_WAIT_FOR_REDUNDANCY.problem(name, message, advice);
            found.push(problem.about(ObjectKind::Volume, affected));
        }
    }
}
