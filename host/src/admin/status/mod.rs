//! The truth about a cluster, computed from its parts when asked; nothing here is echoed from what was believed before.

mod away;
mod moves;
mod nodes;
mod pools;
mod repair;
mod volumes;

pub(crate) use away::names_of_away;
pub use repair::RepairWait;
pub(crate) use volumes::doubts;

use super::api::{ClusterStatus, NodeStatus, Problem, ProcessCounters};
use super::jobs;
use super::problems::{self, Filling, Seen};
use crate::repair::condition::Known;
use crate::serving::export::KeptOut;
use crate::storage::room::Room;
use crate::survival::{Scenario, assess_with};
use crate::{Cluster, Facts};
use moves::move_statuses;
use nodes::{node_status, tell_rebuilds};
use pools::{filling, pool_statuses};
use raft_meta::Job;
use std::time::Duration;
use volumes::volume_infos;

/// Looks at everything.
pub async fn cluster_status(cluster: &dyn Cluster, nbd: &[String]) -> ClusterStatus {
    let facts = cluster.facts().await;
    let events = cluster.events().after(cluster.env(), 0, Duration::ZERO).await;
    let view = &facts.view;
    let known = Known::new(view, facts.reports());
    let mut nodes: Vec<NodeStatus> = facts.nodes.iter().map(|node| node_status(&facts, node)).collect();
    tell_rebuilds(&facts, &mut nodes);
    let survival = assess_with(&facts, &known, &Scenario::default());
    let volumes = volume_infos(&facts, &known, &survival, cluster.env().wall_millis());
    let rooms: Vec<Room> = view.pools.values().map(|pool| Room::of(view, &known, pool)).collect();
    let pools = pool_statuses(&facts, &known, &survival, &volumes, &rooms);
    let filling: Vec<Filling<'_>> =
        view.pools.values().zip(&rooms).map(|(pool, room)| filling(&facts, pool, room)).collect();
    let moves = move_statuses(&facts, &known);
    let paused: Vec<Job> = [Job::Moves, Job::Scrub].into_iter().filter(|job| facts.view.is_paused(*job)).collect();
    let kept_out: Vec<(&str, &KeptOut)> = facts
        .reports()
        .flat_map(|report| &report.kept_out)
        .filter_map(|kept_out| Some((view.volume(kept_out.volume)?.name.as_str(), kept_out)))
        .collect();
    let tiers = super::tiers::infos(&facts);
    let mut problems = problems::all(&Seen {
        facts: &facts,
        survival: &survival,
        events: &events,
        nodes: &nodes,
        pools: &pools,
        filling: &filling,
        volumes: &volumes,
        moves: &moves,
        paused: &paused,
        tiers: &tiers,
        kept_out: &kept_out,
        reservable: super::policies::Reservable::of(view),
        metadata_answers: facts.metadata_answers,
        now_millis: cluster.env().wall_millis(),
    });
    crate::connectivity::problems::add_to(&mut problems, &facts);
    for node in &facts.nodes {
        if let Some((report, record)) = node.told().zip(facts.view.nodes.get(&node.id)) {
            problems.extend(crate::metadata_copy::problems::stale_copies(record.name.as_str(), report));
        }
    }
    crate::system_disk::add_problems(&facts, &mut problems);
    problems.extend(super::unprotected::problems(&facts));
    let has = |severity: &str| problems.iter().any(|problem| problem.severity == severity);
    let reasons = problems.iter().filter(|problem| problem.affects_health());
    let reasons: Vec<String> = reasons.map(|problem| problem.message.clone()).collect();
    let health = match (problems.iter().any(Problem::stalls), has("error") || has("warning"), reasons.is_empty()) {
        (true, ..) => "stalled",
        (_, true, _) => "degraded",
        (.., false) => "settling",
        (.., true) => "ok",
    };
    ClusterStatus {
        health: health.to_owned(),
        reasons,
        problems,
        cluster: view.cluster.to_string(),
        single_host: view.single_host,
        epoch: view.epoch.0,
        io_backend: facts.io_backend.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        nbd: nbd.to_vec(),
        counters: counters(&facts),
        jobs: jobs::all(&moves, &nodes, &volumes, &tiers, |job| view.is_paused(job)),
        moves,
        nodes,
        pools,
        volumes,
    }
}

fn counters(facts: &Facts) -> ProcessCounters {
    let mut sums = ProcessCounters::default();
    for told in facts.reports().map(|report| report.counters) {
        sums.guest_read_bytes += told.guest_read_bytes;
        sums.guest_write_bytes += told.guest_write_bytes;
        sums.device_read_bytes += told.device_read_bytes;
        sums.device_reads += told.device_reads;
        sums.device_write_bytes += told.device_write_bytes;
        sums.device_writes += told.device_writes;
        sums.device_flushes += told.device_flushes;
        sums.corrupt_found += told.corrupt_found;
    }
    sums
}
