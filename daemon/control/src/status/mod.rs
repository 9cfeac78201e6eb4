//! The status of a cluster, computed from the facts on every request. Nothing is repeated from an earlier answer.

mod conditions;
mod jobs;
mod moves;
mod nodes;
mod overview;
mod parents;
mod pools;
mod rewrites;
#[cfg(test)]
mod tests;
pub mod tiers;
mod trash;
mod volumes;

pub use conditions::apply_problems;
pub use overview::overview;
pub use trash::trash_condition;
pub use volumes::doubts;

use crate::backups;
use crate::health::{self, Filling, Scope, Seen};
use crate::survival::assess_for_status;
use moves::move_statuses;
use nodes::{add_rebuilds, node_status};
use pools::{filling, pool_statuses};
use std::path::Path;
use volumes::volume_infos;
use xsan_api::{ClusterStatus, Event, NodeStatus, ProcessCounters, VolumeDetails};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_cluster::reserve::Usage;

/// What a status is computed from.
pub struct Observation<'a> {
    /// The metadata and the reports of the nodes.
    pub facts: &'a Facts,
    /// The event log of the process that was asked.
    pub events: &'a [Event],
    /// The cluster's time, in milliseconds since 1970.
    pub now_millis: u64,
    /// The NBD addresses of that process.
    pub nbd: &'a [String],
    /// Its NBD socket, as URIs name it.
    pub nbd_socket: &'a Path,
}

/// Computes the status.
pub fn cluster_status(observed: &Observation<'_>) -> ClusterStatus {
    compute(observed, Scope::Cluster)
}

/// The status of one volume. `facts` must cover the volume and its origins. Returns `None` if no volume has this name.
///
/// The condition `POOL_FULL` needs the facts of all volumes for a confirmation, because their garbage counts as free space.
pub fn volume_details(facts: &Facts, name: &str, now_millis: u64, nbd_socket: &Path) -> Option<VolumeDetails> {
    let view = &facts.view;
    let pool = view.pools.get(&view.volume_named(name)?.pool)?;
    let status = compute(&Observation { facts, events: &[], now_millis, nbd: &[], nbd_socket }, Scope::Volumes);
    let redundant = view.pools.values().find(|pool| pool.scheme.tolerates() > 0);
    Some(VolumeDetails {
        pool_usable_bytes: status.pool(pool.name.as_str()).ok()?.space.usable_bytes,
        volume: status.volumes.into_iter().find(|volume| volume.name == name)?,
        pool_tolerates: pool.scheme.tolerates(),
        redundant_pool: redundant.map(|pool| pool.name.to_string()),
        nodes: facts.nodes.len(),
    })
}

fn compute(observed: &Observation<'_>, scope: Scope) -> ClusterStatus {
    let &Observation { facts, events, now_millis, nbd, nbd_socket } = observed;
    let view = &facts.view;
    let known = Known::new(view, facts.reports());
    let mut nodes: Vec<NodeStatus> = facts.nodes.iter().map(|node| node_status(facts, node)).collect();
    if scope == Scope::Cluster {
        add_rebuilds(facts, &mut nodes);
    }
    let survival = assess_for_status(facts, &known);
    let (with_trash, named) = volume_infos(facts, &known, &survival, now_millis, nbd_socket);
    let (volumes, trash) = with_trash.split_at(named);
    let spaces: Vec<PoolCapacity> = view.pools.values().map(|pool| PoolCapacity::of(view, &known, pool)).collect();
    let usage = Usage::of(view, &known);
    let pools = pool_statuses(facts, &known, &survival, volumes, trash, &spaces, &usage);
    let filling: Vec<Filling<'_>> =
        view.pools.values().zip(&spaces).map(|(pool, space)| filling(facts, pool, space, &usage)).collect();
    let moves = move_statuses(facts, &known, &survival);
    let tiers = tiers::infos(facts);
    let problems = health::diagnose(&Seen {
        scope,
        facts,
        view,
        survival: &survival,
        events,
        nodes: &nodes,
        pools: &pools,
        filling: &filling,
        volumes,
        trash,
        moves: &moves,
        tiers: &tiers,
        now_millis,
    });
    let backup_schedules = backups::status::infos(view, now_millis);
    let mut jobs = jobs::list(facts, &moves, &nodes, &with_trash, &tiers);
    jobs.extend(backups::status::jobs(facts, &backup_schedules, now_millis));
    let snapshot_schedules = backups::status::local_infos(view, now_millis);
    jobs.extend(backups::status::jobs(facts, &snapshot_schedules, now_millis));
    let mut volumes = with_trash;
    volumes.truncate(named);
    if scope == Scope::Cluster {
        volumes.retain(|volume| !xsan_cluster::points::is_state_volume(view, xsan_types::VolumeId(volume.id)));
    }
    let mut status = ClusterStatus {
        health: String::new(),
        reasons: Vec::new(),
        problems,
        cluster: view.cluster.to_string(),
        single_host: view.single_host,
        epoch: view.epoch.0,
        io_backend: facts.io_backend.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_version: Some(view.version()),
        nbd: nbd.to_vec(),
        classes: Some(crate::classes::statuses(view, &known)),
        counters: counters(facts),
        jobs,
        backup_schedules,
        snapshot_schedules,
        guests: Vec::new(),
        replication: Vec::new(),
        moves,
        nodes,
        pools,
        volumes,
    };
    apply_problems(&mut status);
    status
}

fn counters(facts: &Facts) -> ProcessCounters {
    let mut sums = ProcessCounters::default();
    for reported in facts.reports().map(|report| report.counters) {
        sums.guest_read_bytes += reported.guest_read_bytes;
        sums.guest_write_bytes += reported.guest_write_bytes;
        sums.device_read_bytes += reported.device_read_bytes;
        sums.device_reads += reported.device_reads;
        sums.device_write_bytes += reported.device_write_bytes;
        sums.device_writes += reported.device_writes;
        sums.device_flushes += reported.device_flushes;
        sums.corrupt_found += reported.corrupt_found;
    }
    sums
}
