//! Compares each status that the operator sees with the disks, and with earlier ones.

use super::workload::Tracked;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Daemon;
use lsm_block::index::{Index, PageCache, SegmentRecord};
use raft_meta::{MetaState, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ClusterStatus, HealthCode};
use xsan_env::Moment;
use xsan_types::{Scheme, SegmentName, ShardIndex, VolumeId};

/// A job that is shown as running changes its figures within this time.
const PROGRESS_WITHIN: Duration = Duration::from_secs(120);
const PAGE_CACHE_BYTES: usize = 1 << 20;

/// For each segment, its shards on the surviving disks and the numbers of their hosts.
type Shards = BTreeMap<SegmentName, Vec<(ShardIndex, u64)>>;

#[derive(Default)]
pub(super) struct Audit {
    /// Since when each running job has had the same figures.
    running: BTreeMap<String, Moment>,
}

impl Audit {
    /// No guest may be writing.
    pub(super) async fn check(&mut self, fleet: &Fleet, volumes: &[Arc<Tracked>], status: &ClusterStatus) {
        // Such a status says that it may be out of date.
        if status.problems.iter().any(|problem| problem.code == HealthCode::METADATA_SILENT) {
            return self.running.clear();
        }
        self.check_jobs(fleet, status);
        let is_ok = status.health == "ok";
        let mut healthy = BTreeSet::new();
        for volume in volumes {
            let Some(info) = status.volumes.iter().find(|info| info.id == volume.id.0) else { continue };
            if info.redundancy == "lost" {
                volume.note_lost(!info.loss_unconfirmed, has_destroyed_segment(fleet, volume.id));
            }
            // Behind a broken link, a seal may have missed a host since.
            if is_ok || info.redundancy == "whole" && fleet.cables.is_repaired() {
                healthy.insert(volume.id);
            }
        }
        if let Err(why) = check_redundancy(fleet, healthy, is_ok).await {
            fleet.executor.fail(format!("status reports full redundancy (health: {}), but {why}", status.health));
        }
    }

    fn check_jobs(&mut self, fleet: &Fleet, status: &ClusterStatus) {
        let (before, now) = (std::mem::take(&mut self.running), fleet.env.now());
        for job in &status.jobs {
            let figures = format!("{} of {} ({:?} bytes, {:?})", job.job, job.subject, job.done_bytes, job.reason);
            let since = before.get(&figures).copied().unwrap_or(now);
            if job.state != "runs" && job.eta_seconds.is_some() {
                fleet.executor.fail(format!("the {figures} has stopped, and shows a time left"));
            } else if job.state == "runs" && now.since(since) > PROGRESS_WITHIN {
                fleet.executor.fail(format!("the {figures} is shown as running, and makes no progress"));
            } else if job.state == "runs" {
                self.running.insert(figures, since);
            }
        }
    }
}

/// Everything that the guests of these volumes can read must survive the loss of as many hosts as its pool tolerates.
async fn check_redundancy(fleet: &Fleet, volumes: BTreeSet<VolumeId>, with_journals: bool) -> Result<(), String> {
    let daemons: Vec<Daemon> = fleet.machines().iter().filter_map(|machine| machine.daemon()).collect();
    let Some(daemon) = daemons.first().filter(|_| !volumes.is_empty()) else { return Ok(()) };
    let view = daemon.host.view();
    let parents: BTreeSet<VolumeId> = volumes.iter().flat_map(|id| view.parents_of(*id)).collect();
    for id in &volumes | &parents {
        let Some(segments) = own_segments(&daemons, id).await? else { continue };
        let (view, shards) = (newest_view(&daemons, id), shards_on_disks(fleet, id));
        let Some(volume) = view.volume(id) else { continue };
        for name in segments {
            let held = shards.get(&name).map_or(&[][..], Vec::as_slice);
            if view.pools.get(&name.pg.pool).is_some_and(|pool| !survives(pool.scheme, held)) {
                return Err(format!("segment {name} of {} has only these shards and hosts: {held:?}", volume.name));
            }
        }
        if with_journals && volumes.contains(&id) {
            check_journal(fleet, &view, volume)?;
        }
    }
    Ok(())
}

/// Whether the volume is served, and lists a segment of which the surviving disks have too few shards.
fn has_destroyed_segment(fleet: &Fleet, id: VolumeId) -> bool {
    let shards = shards_on_disks(fleet, id);
    fleet.machines().iter().filter_map(|machine| machine.daemon()).any(|daemon| {
        let (view, Some(owner)) = (daemon.host.view(), daemon.host.volumes().serving(id)) else { return false };
        let segments = owner.volume.index().segments();
        let mut own = segments.iter().filter(|it| !it.is_cold).map(|it| it.sealed.name).filter(|it| it.volume == id);
        own.any(|name| {
            let held: BTreeSet<_> = shards.get(&name).into_iter().flatten().map(|(index, _)| index).collect();
            view.pools.get(&name.pg.pool).is_some_and(|pool| held.len() < pool.scheme.k())
        })
    })
}

fn check_journal(fleet: &Fleet, view: &MetaState, volume: &Volume) -> Result<(), String> {
    let Some(set) = &volume.register().set else { return Ok(()) };
    let mut hosts = fleet.machines();
    hosts.retain(|machine| machine.has_disk() && set.members.iter().any(|member| member.device == machine.device()));
    match hosts.len() > view.pools[&volume.pool].scheme.tolerates() {
        true => Ok(()),
        false => Err(format!("the journal of {} is on only {} disks", volume.name, hosts.len())),
    }
}

/// The metadata of the daemon that knows the newest register of a volume.
fn newest_view(daemons: &[Daemon], id: VolumeId) -> Arc<MetaState> {
    let views = daemons.iter().map(|daemon| daemon.host.view());
    views.max_by_key(|view| view.volume(id).map(|volume| volume.register().version)).expect("a daemon runs")
}

/// The segments that a volume lists at the moment of the return, read without opening it. `None`: they have changed meanwhile.
async fn own_segments(daemons: &[Daemon], id: VolumeId) -> Result<Option<Vec<SegmentName>>, String> {
    let own = |all: Vec<SegmentRecord>| all.iter().map(|it| it.sealed.name).filter(|name| name.volume == id).collect();
    let view = newest_view(daemons, id);
    let Some(volume) = view.volume(id) else { return Ok(None) };
    let mut owners = daemons.iter().filter_map(|daemon| daemon.host.volumes().serving(id));
    if let Some(owner) = owners.find(|owner| owner.volume.status().generation == volume.register().generation) {
        return Ok(Some(own(owner.volume.index().segments())));
    }
    let Some(checkpoint) = volume.register().checkpoint.filter(|it| it.segment.volume == id) else { return Ok(None) };
    let mut error = String::new();
    // A host that has just started may not reach the others yet.
    for config in daemons.iter().filter_map(|daemon| daemon.host.volumes().config_of(volume).ok()) {
        let index = Index::open(id, config.store, Arc::new(PageCache::new(PAGE_CACHE_BYTES)), checkpoint).await;
        if newest_view(daemons, id).volume(id).is_none_or(|now| now.register().checkpoint != Some(checkpoint)) {
            return Ok(None);
        }
        match index {
            Ok(index) => return Ok(Some(own(index.segments()))),
            Err(failure) => error = failure.to_string(),
        }
    }
    Err(format!("no host can read the checkpoint of {}: {error}", volume.name))
}

fn shards_on_disks(fleet: &Fleet, id: VolumeId) -> Shards {
    let mut all = Shards::new();
    for machine in fleet.machines().iter().filter(|machine| machine.has_disk()) {
        for shard in machine.storage.shards().into_keys().filter(|shard| shard.segment.volume == id) {
            all.entry(shard.segment).or_default().push((shard.index, machine.number));
        }
    }
    all
}

/// For schemes that tolerate one or two failures.
fn survives(scheme: Scheme, held: &[(ShardIndex, u64)]) -> bool {
    let is_enough_without = |lost: [u64; 2]| {
        let left = held.iter().filter(|(_, host)| !lost[..scheme.tolerates()].contains(host));
        left.map(|(index, _)| index).collect::<BTreeSet<_>>().len() >= scheme.k()
    };
    !held.is_empty() && held.iter().all(|one| held.iter().all(|other| is_enough_without([one.1, other.1])))
}
