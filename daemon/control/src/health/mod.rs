//! The problems that `xsan health` reports: what happened, what it means for guests, and what to do.

mod clients;
pub mod clocks;
pub(crate) mod cold;
mod devices;
pub(crate) mod disks;
mod give_up;
mod history;
mod incomplete;
mod keys;
mod links;
mod nodes;
mod outage;
mod placement;
mod redundancy;
mod space;
mod start;
pub mod suspects;
mod system_disk;
mod unprotected;
mod volumes;
mod waiting;
mod witness;

pub(crate) use space::Filling;

use crate::survival::Survival;
use raft_meta::{Job, MetaState};
use xsan_api::text::names;
use xsan_api::{
    Advice, Event, HealthCode, MoveStatus, NodeStatus, ObjectKind, PoolStatus, Problem, TierInfo, VolumeInfo, command,
};
use xsan_cluster::report::{Facts, NodeReport};

/// Which problems are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All.
    Cluster,
    /// At least those that concern volumes. The advice for nodes and devices is expensive.
    Volumes,
}

/// What health is computed from.
pub(crate) struct Seen<'a> {
    pub scope: Scope,
    pub facts: &'a Facts,
    pub view: &'a MetaState,
    /// What can be read at present.
    pub survival: &'a Survival,
    /// The event log of this process.
    pub events: &'a [Event],
    pub nodes: &'a [NodeStatus],
    pub pools: &'a [PoolStatus],
    /// In the order of `pools`.
    pub filling: &'a [Filling<'a>],
    pub volumes: &'a [VolumeInfo],
    /// The volumes of the trash whose redundancy counts.
    pub trash: &'a [VolumeInfo],
    pub moves: &'a [MoveStatus],
    pub tiers: &'a [TierInfo],
    /// The cluster's time, since 1970.
    pub now_millis: u64,
}

impl Seen<'_> {
    /// The reports of the nodes, each with the name of its node.
    fn reports(&self) -> impl Iterator<Item = (&str, &NodeReport)> {
        self.facts
            .nodes
            .iter()
            .filter_map(|node| Some((self.view.nodes.get(&node.id)?.name.as_str(), node.reported()?)))
    }
}

/// All problems, the worst last.
pub(crate) fn diagnose(seen: &Seen<'_>) -> Vec<Problem> {
    if let Some(divergence) = history::divergence(seen) {
        return vec![divergence];
    }
    let mut found = nodes::removed(seen).map_or_else(|| symptoms(seen), |removed| vec![removed]);
    // These find causes, and correct the advice for their symptoms.
    links::add_to(&mut found, seen.facts);
    if seen.scope == Scope::Cluster {
        disks::add_to(&mut found, seen);
    }
    found.extend(seen.reports().flat_map(|(name, report)| devices::stale_copies(name, report)));
    system_disk::check(seen, &mut found);
    unprotected::check(seen, &mut found);
    history::add_rollback(seen, &mut found);
    history::add_unconfirmed(seen, &mut found);
    found
}

fn symptoms(seen: &Seen<'_>) -> Vec<Problem> {
    let (view, mut found) = (seen.view, Vec::new());
    outage::single_voter(seen, &mut found);
    found.extend(crate::upgrade::problem(view));
    for node in seen.nodes {
        if seen.scope == Scope::Cluster {
            found.extend(nodes::offline(seen, node));
            devices::check(seen, node, &mut found);
            found.extend(nodes::maintenance(node, seen.facts.metadata_answers));
        }
        redundancy::damage(seen, node, &mut found);
    }
    space::low(seen, &mut found);
    found.extend(placement::classes(view));
    found.extend(seen.pools.iter().filter_map(|pool| space::rebuild_space(view, pool)));
    found.extend(seen.pools.iter().filter_map(|pool| space::overbooked(view, pool)));
    found.extend(seen.volumes.iter().filter_map(|volume| space::quota(seen.facts, volume)));
    volumes::reservations(seen, &mut found);
    cold::unreachable_tiers(seen, &mut found);
    found.extend(clocks::skews(seen));
    volumes::late_snapshots(seen, &mut found);
    found.extend(crate::backups::status::problems(view, seen.now_millis));
    found.extend(keys::problems(view));
    for (node, report) in seen.reports() {
        found.extend(report.frozen_guests.iter().map(|guest| clients::frozen(node, guest)));
    }
    start::check(seen, &mut found);
    volumes::addresses(seen, &mut found);
    redundancy::check(seen, &mut found);
    witness::check(seen, &mut found);
    found.extend(placement::shared_domains(view));
    give_up::undersized_pools(seen, &mut found);
    placement::moves(seen, &mut found);
    paused(seen, &mut found);
    clients::second_writers(seen, &mut found);
    found.extend(clients::write_conflicts(seen));
    found.extend(clients::locked_out(seen.facts));
    volumes::unserved(seen, &mut found);
    space::full_pools(seen, &mut found);
    outage::stalled_pools(seen, &mut found);
    outage::unavailable_volumes(seen, &mut found);
    waiting::check(seen, &mut found);
    outage::silent_metadata(seen, &mut found);
    found.extend(suspects::problems(seen.volumes));
    incomplete::check(seen, &mut found);
    found.extend(cold::problems(view));
    volumes::lost(seen, &mut found);
    found
}

/// Whether a node does what it is for.
fn serves(node: &NodeStatus) -> bool {
    node.answers && node.state != "down" && node.state != "joining"
}

fn volume_names(volumes: &[&VolumeInfo]) -> String {
    names(&volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>())
}

/// `volume v1`, `3 volumes (v1, v2, v3)`.
fn these(volumes: &[&VolumeInfo]) -> String {
    match volumes {
        [only] => format!("volume {}", only.name),
        _ => format!("{} volumes ({})", volumes.len(), volume_names(volumes)),
    }
}

/// The one that it is about, or its pool.
fn subject<'a>(volumes: &[&'a VolumeInfo]) -> &'a str {
    match volumes {
        [only] => &only.name,
        _ => volumes.first().map_or("", |first| &first.pool),
    }
}

/// One problem for volumes that have the same trouble.
fn of_volumes(code: HealthCode, group: &[&VolumeInfo], message: String, advice: impl Into<Advice>) -> Problem {
    code.problem(subject(group), message, advice).about(ObjectKind::Volume, group.iter().map(|volume| &volume.name))
}

/// Whether more is offline than a pool survives. One without volumes keeps nobody waiting.
fn is_stalled(pool: &PoolStatus, volumes: &[VolumeInfo]) -> bool {
    pool.needed_back > 0
        && pool.worst_down > pool.tolerates
        && volumes.iter().any(|volume| volume.has_data_in(&pool.name))
}

fn is_drained(node: &NodeStatus) -> bool {
    !node.devices.is_empty() && node.devices.iter().all(|device| device.state == "empty")
}

fn paused(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for job in [Job::Moves, Job::Scrub, Job::Fetch].into_iter().filter(|job| seen.view.is_paused(*job)) {
        let text = match job {
            Job::Moves => "rebalancing is paused: no new data move or rebuild starts; a running rebuild continues",
            Job::Scrub => "scrubbing is paused: damage is found only when the data is read",
            Job::Fetch => "instant restores and imports are paused: their volumes keep depending on their sources",
        };
        found.push(HealthCode::JOB_PAUSED.problem(job, text, format!("run `{}`", command!("job resume {}", job))));
    }
}
