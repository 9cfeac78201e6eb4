//! Volumes whose shards are missing, damaged or not checked. Those in the trash count: clones read them, and they can be restored.

use super::give_up::{has_disk_to_return, is_given_up, is_needed};
use super::{Seen, serves, subject, these, volume_names};
use crate::headroom::is_undersized;
use crate::survival::offline::check_blocked_by;
use std::collections::BTreeMap;
use xsan_api::text::counted;
use xsan_api::{HealthCode, NodeStatus, ObjectKind, Problem, RepairWait, VolumeInfo, command};
use xsan_types::VolumeId;

/// What to do about shards that are missing on these nodes, if some of them are offline.
fn bring_back(lacks: &[String], nodes: &[NodeStatus]) -> Option<String> {
    let offline = nodes.iter().filter(|node| !serves(node) && !is_given_up(node) && lacks.contains(&node.name));
    let offline: Vec<&str> = offline.map(|node| node.name.as_str()).collect();
    let first = offline.first()?;
    Some(match nodes.iter().all(|node| node.address.is_empty()) {
        true => format!("run `{}`", command!("node start {}", first)),
        false => format!(
            "bring {} back online; the health entry of each node explains how to restart or replace it",
            offline.join(", ")
        ),
    })
}

/// What to do about degraded volumes that lack shards on the same nodes, and whose repair waits for the same thing.
fn repair_advice(seen: &Seen<'_>, volumes: &[&VolumeInfo], lacks: &[String], wait: Option<RepairWait>) -> String {
    let advice = match wait {
        None => "no action is needed; until repair finishes, the pool tolerates fewer failures (see `xsan pool list`)",
        Some(RepairWait::Offline) if seen.lacks_only_given_up(lacks) => {
            "`xsan job list` shows the rebuild, and what it waits for"
        }
        Some(wait @ RepairWait::Offline) => {
            let cause = seen.advice_for_running(lacks).or_else(|| bring_back(lacks, seen.nodes));
            return cause.unwrap_or_else(|| wait.advice().to_owned());
        }
        Some(wait @ RepairWait::NoTarget) if seen.view.pools.values().any(|pool| is_undersized(seen.view, pool)) => {
            &format!("{}; to continue without one, follow the advice for POOL_UNDERSIZED", wait.advice())
        }
        Some(wait) => wait.advice(),
    };
    if volumes.iter().all(|volume| seen.is_readable(volume)) {
        return advice.to_owned();
    }
    let caution = "do not stop any host or remove any disk: XSAN has not yet confirmed that enough shards remain";
    wait.map_or_else(|| caution.to_owned(), |_| format!("{caution}; {advice}"))
}

impl Seen<'_> {
    fn with_trash(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.volumes.iter().chain(self.trash)
    }

    /// The volumes through which guests read the data of this one: itself unless it is in the trash, then its clones.
    fn readers(&self, volume: &VolumeInfo) -> Vec<&VolumeInfo> {
        let clones = self.view.readers_of(VolumeId(volume.id));
        let own = self.volumes.iter().filter(|other| other.id == volume.id);
        own.chain(self.volumes.iter().filter(|other| clones.contains(&VolumeId(other.id)))).collect()
    }
}

/// Many volumes have the same trouble at once, so they share a problem.
pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    unchecked(seen, found);
    let mut groups: BTreeMap<_, Vec<&VolumeInfo>> = BTreeMap::new();
    for volume in seen.with_trash().filter(|volume| matches!(volume.redundancy.as_str(), "mending" | "lacking")) {
        let state = (volume.redundancy.as_str(), volume.lacking_places(), volume.repair_waits);
        groups.entry(state).or_default().push(volume);
    }
    for ((_, lacks, wait), group) in groups {
        let verb = if group.len() == 1 { "is" } else { "are" };
        let (state, repair) = match wait {
            Some(RepairWait::Offline) if seen.lacks_only_given_up(&lacks) => {
                ("missing", "their disks were given up, and redundancy is restored by a rebuild")
            }
            Some(wait @ RepairWait::Offline) => ("unavailable", wait.reason()),
            _ => ("missing", wait.map_or("repair is in progress", RepairWait::reason)),
        };
        let on = if lacks.is_empty() { String::new() } else { format!(" on {}", lacks.join(", ")) };
        let text = format!("{} {verb} degraded: shards are {state}{on}; {repair}", these(&group));
        let advice = &repair_advice(seen, &group, &lacks, wait);
        found.push(of_data(seen, HealthCode::POSITIONS_MISSING, &group, text, advice));
    }
    let is_short =
        |volume: &&VolumeInfo| volume.engine.as_ref().is_some_and(|engine| engine.members < engine.members_wanted);
    let short: Vec<&VolumeInfo> = seen.volumes.iter().filter(is_short).collect();
    if !short.is_empty() {
        let text =
            format!("{}: the journal is degraded, so the newest writes have fewer copies than required", these(&short));
        let has_given_up = seen.nodes.iter().flat_map(|node| &node.devices).any(|device| device.given_up);
        let advice = match has_given_up && !seen.nodes.iter().any(has_disk_to_return) {
            true => "replace the disks that were given up, or add a host; the journal then uses them automatically",
            false => "bring the offline hosts or disks back, or replace them; the journal then uses them automatically",
        };
        found.push(of_data(seen, HealthCode::JOURNAL_SHORT, &short, text, advice));
    }
}

fn unchecked(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let view = seen.view;
    let mut groups: BTreeMap<Option<String>, Vec<&VolumeInfo>> = BTreeMap::new();
    for volume in seen.with_trash() {
        let id = VolumeId(volume.id);
        // A volume outside the trash that cannot be opened has an error of its own.
        if volume.redundancy == "unchecked" || volume.redundancy == "waiting" && view.is_trashed(id) {
            let mut needed = std::iter::once(id).chain(view.parents_of(id));
            let blocked_by = needed.find_map(|id| check_blocked_by(seen.facts, seen.survival, id));
            let closed_by = || volume.reason.clone().filter(|_| volume.redundancy == "waiting");
            groups.entry(blocked_by.or_else(closed_by)).or_default().push(volume);
        }
    }
    for (cause, group) in groups {
        let (text, advice) = match cause {
            Some(cause) => (
                format!("{} cannot be checked for missing shards: {cause}", these(&group)),
                "remove that cause first; for a volume in the trash, `xsan volume restore NAME` makes `xsan health` \
                 show the details",
            ),
            None => {
                let all = counted(seen.with_trash().count(), "volume");
                (
                    format!("checking {} of {all} for missing shards: {}", group.len(), volume_names(&group)),
                    "no action is needed; the check takes a few seconds, or up to two minutes after a host failure",
                )
            }
        };
        found.push(of_data(seen, HealthCode::POSITIONS_UNCHECKED, &group, text, advice));
    }
}

pub(super) fn damage(seen: &Seen<'_>, node: &NodeStatus, found: &mut Vec<Problem>) {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for damage in node.scrub.iter().flat_map(|report| &report.damage) {
        // A device that does not work has its own problem, and all its shards count as missing.
        let mut working = node.devices.iter().filter(|one| is_needed(one) && !one.failed && !one.missing);
        let is_held = working.any(|one| one.id == damage.device.to_string());
        if let Some(left) = damage.left.as_ref().filter(|_| is_held) {
            *counts.entry((damage.volume, damage.device, left)).or_default() += 1;
        }
    }
    for ((id, device, left), count) in counts {
        let Some(volume) = seen.with_trash().find(|volume| volume.id == id.0) else { continue };
        let readers = seen.readers(volume);
        let Some(VolumeInfo { name, .. }) = readers.first() else { continue };
        let text = format!(
            "volume {} has {} on device {device} of {} that could not be repaired: {left}",
            volume.name,
            counted(count, "damaged shard"),
            node.name
        );
        let advice = format!(
            "bring offline hosts and disks back, then run `xsan scrub start`; if the damage remains, run \
             `{}` to see whether you must restore from a backup",
            command!("volume lost {} --read", name)
        );
        let problem = HealthCode::DATA_DAMAGED.problem(name, text, advice).about(ObjectKind::Pool, [&volume.pool]);
        found.push(problem.about(ObjectKind::Volume, readers.iter().map(|reader| &reader.name)));
    }
}

/// A problem of the data of these volumes, which concerns their pools too. Those in the trash are no objects.
fn of_data(seen: &Seen<'_>, code: HealthCode, group: &[&VolumeInfo], text: String, advice: &str) -> Problem {
    let named = Vec::from_iter(group.iter().copied().filter(|volume| !seen.view.is_trashed(VolumeId(volume.id))));
    let subject = if named.is_empty() { group[0].pool.as_str() } else { subject(&named) };
    code.problem(subject, text, advice)
        .about(ObjectKind::Volume, named.iter().map(|volume| &volume.name))
        .about(ObjectKind::Pool, group.iter().map(|volume| &volume.pool))
}
