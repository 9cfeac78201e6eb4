//! What the loss of nodes would mean. Nothing is done: it is worked out from what is known now.

use crate::Facts;
use crate::admin::api::Outlook;
use crate::moves::{maps::answers, room::check_without};
use crate::repair::condition::{Condition, Known};
use crate::report::{MetadataRole, NodeFacts};
use raft_meta::{MetaState, Pool, Volume};
use std::collections::BTreeSet;
use xsan_placement::PgTable;
use xsan_types::{DeviceId, NodeId};

/// Most positions of one placement group that these devices have.
#[must_use]
pub fn most_of_a_group(pool: &Pool, devices: &BTreeSet<DeviceId>) -> usize {
    most_in(&pool.table, &pool.table, devices)
}

/// The same where a position counts if either table gives it to them.
fn most_in(one: &PgTable, other: &PgTable, devices: &BTreeSet<DeviceId>) -> usize {
    let is_theirs = |place: &Option<DeviceId>| place.is_some_and(|device| devices.contains(&device));
    let groups = one.positions.iter().zip(&other.positions).map(|(one, other)| one.iter().zip(other));
    groups.map(|group| group.filter(|(one, other)| is_theirs(one) || is_theirs(other)).count()).max().unwrap_or(0)
}

/// How many parts of one segment of a pool are missing at worst without these devices: surely, and possibly. A device that lacks
/// anything counts as lost until it has it.
#[must_use]
pub fn parts_missing(view: &MetaState, known: &Known<'_>, pool: &Pool, lost: &BTreeSet<DeviceId>) -> (usize, usize) {
    let (mut lacking, mut gone) = (BTreeSet::new(), lost.clone());
    for volume in view.volumes_in(pool.id) {
        if let Condition::Lacks(devices) = known.condition(volume) {
            lacking.extend(devices);
        }
        gone.extend(known.damaged(volume));
    }
    // Devices that a rebuild fills lack those parts. It is not known whether they lack others, too.
    let filled: BTreeSet<DeviceId> = lost.iter().flat_map(|device| view.new_places_of(pool, *device)).collect();
    let surely = &gone | &(&lacking - &filled);
    // While data moves, older segments lie at the old places and newer ones at the new places.
    let (old, new) = (&pool.table, pool.places());
    (most_in(old, old, &surely).max(most_in(new, new, &surely)), most_in(old, new, &(&gone | &lacking)))
}

/// How many more losses an idle volume is likely to survive.
/// This only orders work, so an outdated finding counts, too.
#[must_use]
pub fn likely_survives(view: &MetaState, known: &Known<'_>, volume: &Volume) -> usize {
    let Some(pool) = view.pools.get(&volume.pool) else { return 0 };
    let away = view.devices.keys().copied().filter(|device| !known.is_present(*device));
    let without = away.chain(known.last_lacked(volume)).collect();
    pool.scheme.tolerates().saturating_sub(most_in(&pool.table, pool.places(), &without))
}

fn is_there(node: &NodeFacts) -> bool {
    node.report.is_some() && answers(node.state)
}

/// What would be if all of these nodes were lost at once. Nodes in maintenance may go at any moment, so they count as well.
#[must_use]
pub fn outlook(facts: &Facts, asked: &BTreeSet<NodeId>) -> Outlook {
    let view = &facts.view;
    let leaves = |node: &&NodeFacts| view.maintenance(node.id).is_some() && is_there(node) && !asked.contains(&node.id);
    let leaving: Vec<_> = facts.nodes.iter().filter(leaves).filter_map(|node| view.node(node.id)).collect();
    let lost = &asked.iter().copied().chain(leaving.iter().map(|node| node.id)).collect::<BTreeSet<_>>();
    let gone = facts.nodes.iter().filter(|node| lost.contains(&node.id) || !is_there(node));
    let missing = view.devices.keys().copied().filter(|device| facts.is_missing(*device) || facts.has_failed(*device));
    let devices: BTreeSet<DeviceId> =
        gone.flat_map(|node| view.devices_of(node.id)).map(|device| device.id).chain(missing).collect();
    let known = Known::new(view, facts.reports());
    let (mut fatal, mut unknown): (Vec<String>, Vec<String>) =
        (metadata_ends(facts, lost).into_iter().collect(), Vec::new());
    let mut costs: Vec<String> =
        leaving.iter().map(|node| format!("node {} is in maintenance, and counts as away", node.name)).collect();
    for pool in view.pools.values() {
        let volumes: Vec<&Volume> = view.volumes_in(pool.id).collect();
        // While data moves more may be missing: that is told below.
        let (missing, _) = parts_missing(view, &known, pool, &devices);
        fatal.extend(pool_ends(pool, &volumes, missing, &devices));
        if pool.scheme.tolerates() < 2 && devices.iter().any(|device| pool.table.holds(*device)) && !volumes.is_empty()
        {
            // RFC 0013: no copy may take the place of what has more redundancy.
            costs.push(format!(
                "pool {}: what is overwritten or trimmed meanwhile takes room until all are back",
                pool.name
            ));
        }
        if volumes.iter().any(|volume| known.is_lost(volume) && !view.is_trashed(volume.id)) {
            fatal.push(format!("pool {}: data is lost already: see `xsan health`", pool.name));
        }
        unknown.extend(doubt(&known, pool, &volumes));
    }
    Outlook {
        survives: if fatal.is_empty() { unknown.is_empty().then_some(true) } else { Some(false) },
        reasons: fatal.into_iter().chain(unknown).chain(costs).collect(),
        moves: served_by(facts, asked),
        no_rebuild: check_without(facts, &devices).err().map(|error| error.to_string()),
    }
}

/// Why it is not known what a pool survives.
fn doubt(known: &Known<'_>, pool: &Pool, volumes: &[&Volume]) -> Option<String> {
    let mut conditions = volumes.iter().map(|volume| (volume, known.condition(volume)));
    let what = match conditions.find(|(_, condition)| !condition.is_known()) {
        Some((volume, Condition::Closed(fault))) => {
            return Some(format!("volume {} cannot be checked: {}", volume.name, fault.why));
        }
        Some(_) => "its volumes are being checked",
        None if pool.next.is_some() => "its data moves",
        None => return None,
    };
    Some(format!("pool {}: {what}: ask again when that is done", pool.name))
}

/// Why not everything of a pool would be served.
fn pool_ends(pool: &Pool, volumes: &[&Volume], missing: usize, devices: &BTreeSet<DeviceId>) -> Vec<String> {
    let (name, tolerates, count) = (&pool.name, pool.scheme.tolerates(), volumes.len());
    if count > 0 && missing > tolerates {
        return vec![format!(
            "pool {name}: up to {missing} parts of some data would be missing, and it does without {tolerates}: guests of {count} volume(s) would \
             wait, and lose data if the nodes never return"
        )];
    }
    let is_cut_off = |volume: &&&Volume| {
        let set = volume.register().set.as_ref().filter(|set| !set.members.is_empty());
        set.is_some_and(|set| set.members.iter().all(|member| devices.contains(&member.device)))
    };
    let cut_off = volumes.iter().filter(is_cut_off);
    cut_off.map(|volume| format!("volume {}: its newest writes are on no other node", volume.name)).collect()
}

/// Volumes that other hosts would have to serve. (Nodes that share a process have no address, and its volumes stay.)
fn served_by(facts: &Facts, lost: &BTreeSet<NodeId>) -> Vec<String> {
    let hosts = facts.nodes.iter().filter(|node| lost.contains(&node.id) && !node.address.is_empty());
    let volumes = hosts.filter_map(NodeFacts::told).flat_map(|report| report.volumes.keys());
    volumes.filter_map(|volume| Some(facts.view.volume(*volume)?.name.to_string())).collect()
}

/// Why nothing could be decided any more.
fn metadata_ends(facts: &Facts, lost: &BTreeSet<NodeId>) -> Option<String> {
    let votes = |node: &&NodeFacts| matches!(node.metadata, Some(MetadataRole::Leader | MetadataRole::Voter));
    let voters: Vec<&NodeFacts> = facts.nodes.iter().filter(votes).collect();
    let left = voters.iter().filter(|node| is_there(node) && !lost.contains(&node.id)).count();
    (left * 2 <= voters.len() && !voters.is_empty()).then(|| {
        format!(
            "{left} of {} voters of the metadata would be left: served volumes would stop if their journal is on one of the lost nodes, and nothing could be moved or made",
            voters.len()
        )
    })
}
