//! Predicts the effect of losing nodes from the present state, without changing anything.

pub(crate) mod space;

use crate::headroom::check_without;
use crate::survival;
use crate::survival::offline::{names_of_nodes, names_of_offline};
use crate::survival::{Scenario, Survival, Verdict};
use raft_meta::{Pool, Volume};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::{counted, names};
use xsan_api::{Fate, Outlook, VolumeOutlook};
use xsan_cluster::maps::answers;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::report::{Facts, NodeFacts};
use xsan_cluster::reserve::Usage;
use xsan_types::{DeviceId, NodeId};

fn is_there(node: &NodeFacts) -> bool {
    node.report.is_some() && answers(node.state)
}

/// What would be if all of these nodes were lost at once. Nodes in maintenance may go at any moment, so they count as well.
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
    let usage = Usage::of(view, &known);
    let survival = survival::assess_with(facts, &known, &Scenario { stopped: lost.clone(), ..Scenario::default() });
    let (mut fatal, mut unknown): (Vec<String>, Vec<String>) =
        (metadata_ends(facts, &survival).into_iter().collect(), Vec::new());
    let mut costs: Vec<String> =
        leaving.iter().map(|node| format!("node {} is in maintenance mode and counts as offline", node.name)).collect();
    for ends in &survival.broken_links {
        let [one, other] = ends.map(|end| view.node(end).map_or_else(|| end.to_string(), |node| node.name.to_string()));
        costs.push(format!("{one} and {other} cannot exchange data: see `xsan health`"));
    }
    let mut filling_pools = BTreeMap::new();
    for (pool, verdict) in view.pools.values().filter_map(|pool| Some((pool, survival.pools.get(&pool.id)?))) {
        let volumes: Vec<&Volume> = view.volumes_in(pool.id).collect();
        if volumes.is_empty() {
            continue;
        }
        let ends = pool_ends(pool, verdict, &volumes, &survival);
        if ends.is_empty() && verdict.spare == Some(0) && pool.scheme.tolerates() > 0 {
            costs.push(format!("pool {}: would tolerate no further failure during the outage", pool.name));
        }
        let is_served = ends.is_empty();
        fatal.extend(ends);
        if !verdict.damaged.is_empty() {
            let nodes = names_of_nodes(facts, &verdict.damaged).join(", ");
            costs.push(format!("pool {}: disks of {nodes} have damaged shards and count as offline", pool.name));
        }
        let has_data = view.data_pool(pool.id).is_none();
        let has_witness = view.witness().is_some_and(|node| survival.quorum.running.contains(&node.id));
        let relies_on_witness = has_witness && pool.scheme.k() == 1 && verdict.spare == Some(0);
        if has_data
            && is_served
            && let Some(prediction) = space::during_outage(view, &known, &usage, pool, &devices, relies_on_witness)
        {
            filling_pools.extend(prediction.filling_bytes.map(|bytes| (pool.name.to_string(), bytes)));
            costs.push(prediction.text);
        }
        let damaged = volumes.iter().filter(|volume| known.is_lost(volume) && !view.is_trashed(volume.id));
        if let Some(is_confirmed) = damaged.map(|volume| known.has_confirmed_loss(volume)).max() {
            let state = if is_confirmed { "is already lost" } else { "may already be lost" };
            fatal.push(format!("pool {}: data {state}: see `xsan health`", pool.name));
        }
        unknown.extend(doubt(&known, pool, &volumes, &survival));
    }
    fatal.extend(keys_end(facts, lost));
    let affected = view.volume_names.iter().filter_map(|(name, id)| {
        let verdict = survival.volumes.get(id).filter(|verdict| verdict.fate != Fate::Readable)?;
        let waits_for = names_of_offline(facts, &verdict.waits_for);
        Some(VolumeOutlook { name: name.to_string(), fate: verdict.fate, waits_for })
    });
    let volumes: Vec<VolumeOutlook> = affected.collect();
    let stopped: Vec<&str> = volumes.iter().filter(|it| it.fate >= Fate::Waits).map(|it| it.name.as_str()).collect();
    if fatal.is_empty() && !stopped.is_empty() {
        fatal.push(format!("some I/O to {} would be blocked: see `xsan health`", names(&stopped)));
    }
    Outlook {
        survives: if fatal.is_empty() { unknown.is_empty().then_some(true) } else { Some(false) },
        reasons: fatal.into_iter().chain(unknown).chain(costs).collect(),
        moves: served_by(facts, asked),
        no_rebuild: check_without(facts, &devices).err().map(|error| error.to_string()),
        quorum: Some(survival.quorum.holds && facts.metadata_answers),
        guests: crate::guests::restart_status::outlook(facts, asked, &volumes),
        volumes,
        filling_pools,
    }
}

/// Why no remaining node could serve the encrypted volumes.
fn keys_end(facts: &Facts, lost: &BTreeSet<NodeId>) -> Option<String> {
    let view = &facts.view;
    let mut left =
        facts.nodes.iter().filter(|node| is_there(node) && !lost.contains(&node.id) && !view.is_witness(node.id));
    if left.any(|node| view.missing_key(Some(node.id)).is_none()) {
        return None;
    }
    let encrypted = view.volume_names.iter().filter(|(_, id)| view.encrypts(**id));
    let encrypted: Vec<&str> = encrypted.map(|(name, _)| name.as_str()).collect();
    (!encrypted.is_empty())
        .then(|| format!("no remaining node has the cluster key to serve {}: see `xsan key status`", names(&encrypted)))
}

/// Why it is not known what a pool survives.
fn doubt(known: &Known<'_>, pool: &Pool, volumes: &[&Volume], survival: &Survival) -> Option<String> {
    let is_unknown = |volume: &&Volume| survival.volumes.get(&volume.id).is_some_and(|it| it.fate == Fate::Unknown);
    let mut conditions = volumes.iter().map(|volume| (volume, known.condition(volume)));
    let what = match conditions.find(|(_, condition)| !condition.is_known()) {
        Some((volume, Condition::Closed(fault))) => {
            return Some(format!("volume {} cannot be checked: {}", volume.name, fault.why));
        }
        Some(_) => "its volumes are being checked",
        None if pool.next.is_some() => "its data is being rebalanced",
        None if volumes.iter().any(is_unknown) => "its volumes are being checked",
        None => return None,
    };
    Some(format!("pool {}: {what}; try again when that has finished", pool.name))
}

/// Why not everything of a pool would be served.
fn pool_ends(pool: &Pool, verdict: &Verdict, volumes: &[&Volume], survival: &Survival) -> Vec<String> {
    let (name, tolerates, missing) = (&pool.name, pool.scheme.tolerates(), verdict.missing);
    let those = |test: fn(&Verdict) -> bool| -> Vec<&str> {
        let matches = |volume: &&&Volume| survival.volumes.get(&volume.id).is_some_and(test);
        volumes.iter().filter(matches).map(|volume| volume.name.as_str()).collect()
    };
    if missing > tolerates {
        // Empty volumes have nothing to lose, but cannot be written to.
        let with_data = those(|verdict| verdict.fate >= Fate::Waits);
        let affected = if with_data.is_empty() { those(|_| true) } else { with_data };
        let (missing, tolerates) =
            (counted(missing, "shard"), if tolerates == 0 { "none".to_owned() } else { format!("only {tolerates}") });
        return vec![format!(
            "pool {name}: some data would be missing up to {missing}, but the pool tolerates \
             {tolerates}: I/O to {} would be blocked, and data would be lost if the nodes never return",
            names(&affected)
        )];
    }
    if verdict.lacks_domains {
        let domain = pool.failure_domain;
        return vec![format!("pool {name}: guest I/O would be blocked, because a journal needs two {domain}s")];
    }
    let cut_off = those(|verdict| verdict.lacks_journal).into_iter();
    cut_off.map(|volume| format!("volume {volume}: no other node has its newest writes")).collect()
}

/// Volumes that other hosts would have to serve. (Nodes that share a process have no address, and its volumes stay.)
fn served_by(facts: &Facts, lost: &BTreeSet<NodeId>) -> Vec<String> {
    let hosts = facts.nodes.iter().filter(|node| lost.contains(&node.id) && !node.address.is_empty());
    let volumes = hosts.filter_map(NodeFacts::reported).flat_map(|report| report.volumes.keys());
    volumes.filter_map(|volume| Some(facts.view.volume(*volume)?.name.to_string())).collect()
}

/// Why nothing could be decided any more.
fn metadata_ends(facts: &Facts, survival: &Survival) -> Option<String> {
    let (left, voters) = (survival.quorum.running.len(), survival.quorum.voters.len());
    if survival.quorum.holds {
        return (!facts.metadata_answers).then(|| "the metadata currently has no quorum: see `xsan health`".to_owned());
    }
    let links = if left * 2 > voters { ", and too few of them can reach each other" } else { "" };
    let voters = counted(voters, "voter");
    Some(format!(
        "the metadata would lose quorum, with {left} of {voters} left{links}: open volumes with a journal \
         on a stopped node would be blocked, and nothing could be moved or created"
    ))
}
