//! Damaged volumes: lost ranges, the suspect mark, and salvage (docs/design/index.md#salvage).

use super::handler::{Admin, Answer, Routes, find_volume, invalid, unavailable};
use crate::cluster::Cluster;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use lsm_block::VolumeError;
use lsm_block::volume::salvage::{DoubtfulRanges, Salvage, SalvageProgress};
use raft_meta::{Command, MetaState, PinId, SafeguardCommand, Volume};
use tokio::sync::watch;
use xsan_api::op;
use xsan_api::{ClearQuery, UnreadableQuery};
use xsan_api::{Done, LostData, LostRange, Unreadable};
use xsan_api::{Doubtful, SalvageStatus, SalvageVolume, Salvaged};
use xsan_cluster::error::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_control::health::suspects::{doubt, salvage_first};
use xsan_serving::data_loss::KnownLoss;
use xsan_types::{CheckpointRef, VolumeId};

/// Block versions that a salvage keeps in memory: 16 GiB of data in about 160 MiB.
const VERSIONS_MAX: u64 = 4 << 20;
/// Salvages that one process runs at a time. More are refused.
const RUNNING_MAX: usize = 4;

fn begin(cluster: &dyn Cluster, target: &Volume) -> Result<watch::Sender<SalvageProgress>, ClusterError> {
    let mut running = cluster.daemon()?.salvages.lock();
    running.retain(|_, progress| progress.has_changed().is_ok());
    if running.contains_key(&target.id) {
        return invalid(format!("another salvage is already writing to volume {}", target.name));
    }
    if running.len() >= RUNNING_MAX {
        let text = format!("{RUNNING_MAX} salvages are already running on this host");
        return unavailable(text, "wait for one to finish, or use another host");
    }
    let (sender, receiver) = watch::channel(SalvageProgress::default());
    running.insert(target.id, receiver);
    Ok(sender)
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::lost_data(), lost_data)
        .serve(op::unreadable(), unreadable)
        .serve(op::clear_suspect(), clear_suspect)
        .serve(op::salvage_status(), status)
        .serve(op::salvage_volume(), salvage)
}

/// What of a volume is lost. If it does not open, that is all of it, and the reason is returned too.
async fn lost(cluster: &dyn Cluster, name: &str) -> Result<(KnownLoss, Option<String>), ClusterError> {
    match cluster.daemon()?.serving.lost(name).await {
        Err(ClusterError::Lost { why, .. }) => {
            let ranges = std::iter::once(0..find_volume(&cluster.view(), name)?.register().size).collect();
            let why = format!("volume {name} cannot be opened: {why}");
            Ok((KnownLoss { ranges, unsure: 0, is_index_lost: true }, Some(why)))
        }
        known => Ok((known.map_err(|error| name_nodes(&cluster.view(), error))?, None)),
    }
}

/// Adds their nodes to the devices that the engine names, because it knows only their IDs.
fn name_nodes(view: &MetaState, error: ClusterError) -> ClusterError {
    let ClusterError::Unread { name, mut why } = error else { return error };
    for device in view.devices.values() {
        let id = format!("device {}", device.id);
        why = why.replace(&id, &format!("{id} of node {}", node_name(view, device.node)));
    }
    ClusterError::Unread { name, why }
}

async fn lost_data(admin: Admin, Path(name): Path<String>) -> Answer<LostData> {
    let (KnownLoss { ranges, unsure, is_index_lost }, unopened) = lost(&*admin.cluster, &name).await?;
    let facts = admin.cluster.facts().await;
    let mut doubts = xsan_control::status::doubts(&facts, &name);
    doubts.extend(doubt(&facts.view, &name));
    let cannot_open = unopened.is_some();
    doubts.extend(unopened);
    let ranges = ranges.into_iter().map(LostRange::from);
    Ok(Json(LostData { ranges: ranges.collect(), unsure_segments: unsure, doubts, is_index_lost, cannot_open }))
}

/// Reads a volume for a moment. If it does not open, all the rest of it is unreadable.
async fn unreadable(admin: Admin, Path(name): Path<String>, query: Query<UnreadableQuery>) -> Answer<Unreadable> {
    match admin.serving()?.unreadable(&name, query.from).await {
        Err(ClusterError::Lost { .. }) => {
            let size = find_volume(&admin.cluster.view(), &name)?.register().size;
            let ranges = (query.from < size).then(|| LostRange::from(query.from..size));
            Ok(Json(Unreadable { ranges: ranges.into_iter().collect(), end: size, size }))
        }
        found => Ok(Json(found.map_err(|error| name_nodes(&admin.cluster.view(), error))?)),
    }
}

async fn clear_suspect(admin: Admin, Path(name): Path<String>, Query(query): Query<ClearQuery>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?.id;
    if view.is_held(volume) && !query.accept_data_loss {
        let text = format!("this would discard the newer data of volume {name}: {}", salvage_first(&name));
        return invalid(text);
    }
    admin.apply(Command::Safeguard(SafeguardCommand::ClearSuspect { volume })).await
}

async fn status(admin: Admin, Path(name): Path<String>) -> Answer<SalvageStatus> {
    let (target, running) = (find_volume(&admin.cluster.view(), &name)?.id, &admin.cluster.daemon()?.salvages);
    let progress = running.lock().get(&target).filter(|it| it.has_changed().is_ok()).map(|it| *it.borrow());
    let SalvageProgress { is_copying, done_bytes, total_bytes } = progress
        .ok_or_else(|| ClusterError::Invalid(format!("no salvage is writing to volume {name} on this host")))?;
    let phase = if is_copying { "copying" } else { "scanning" };
    Ok(Json(SalvageStatus { phase: phase.into(), done_bytes, total_bytes }))
}

/// Answers when the salvage is complete. It stops when the client hangs up.
async fn salvage(admin: Admin, Path(name): Path<String>, Json(request): Json<SalvageVolume>) -> Answer<Salvaged> {
    let (cluster, view) = (&*admin.cluster, admin.cluster.view());
    let (source, target) = (find_volume(&view, &request.source)?, find_volume(&view, &name)?);
    if source.id == target.id {
        return invalid("a volume cannot be salvaged into itself");
    }
    let progress = begin(cluster, target)?;
    let salvage = prepare(cluster, &view, source, target).await?;
    crate::lease::leased(cluster, admin.serving()?.attach(&name)).await?;
    let attached = admin.serving()?.volumes().serving(target.id).ok_or(VolumeError::Closed)?;
    if attached.volume.live_bytes() > 0 {
        return invalid(format!("volume {name} is not empty"));
    }
    crate::keys::prepare_copy(cluster, &view, source, target).await?;
    crate::access::restrict_copy(cluster, source.id, target.id).await?;
    attached.prepare_key().await?;
    let report = salvage.run(&attached.volume, &progress).await.map_err(|error| match error {
        VolumeError::TimedOut => ClusterError::Unread { name: request.source.clone(), why: error.to_string() },
        error => error.into(),
    })?;
    // A client on any host may have it at once.
    attached.keep_until(cluster.env().now());
    let is_exact = report.is_exact();
    if !is_exact {
        let reason = format!("it was salvaged from volume {}, and has doubtful ranges", request.source);
        cluster.propose(Command::Safeguard(SafeguardCommand::MarkSuspect { volume: target.id, reason })).await?;
    }
    Ok(Json(Salvaged {
        is_exact,
        copied_bytes: report.copied_bytes,
        lost: doubtful(report.lost),
        unconfirmed: doubtful(report.unconfirmed),
        empty: doubtful(report.empty),
        notes: report.notes,
    }))
}

async fn prepare(
    cluster: &dyn Cluster,
    view: &MetaState,
    source: &Volume,
    target: &Volume,
) -> Result<Salvage, ClusterError> {
    let (serving, facts) = (&cluster.daemon()?.serving, cluster.facts().await);
    // A client that reconnects could change the source, unless that cannot be opened.
    let mut findings = facts.reports().flat_map(|report| &report.findings).filter(|found| found.volume == source.id);
    let is_lost = findings.any(|found| found.fault.as_ref().is_some_and(|fault| fault.is_lost));
    let is_closed = view.is_held(source.id) || is_lost && facts.volume(source.id).is_none();
    // The only client of an incomplete target is the command that requested the salvage.
    for volume in std::iter::once(source).chain(view.incomplete(target.id).is_none().then_some(target)) {
        if volume.id != source.id || !is_closed {
            serving.refuse_disconnected(volume).await?;
        }
        if let clients @ 1.. = facts.connections(volume.id) {
            let text = format!(
                "volume {} is in use by {}: disconnect all clients before the salvage",
                volume.name,
                xsan_api::text::counted(clients, "client")
            );
            return Err(ClusterError::Invalid(text).with_code(xsan_api::ErrorCode::InUse));
        }
    }
    // The journal of an owner cannot be read without fencing it. A source without one is not opened: that would free data.
    let is_served = facts.volume(source.id).is_some_and(|report| report.state == "serving");
    let checkpoint = || async {
        match serving.volumes().serving(source.id) {
            Some(attached) => attached.volume.prepare_close().await.is_ok(),
            None => serving.checkpoint_elsewhere(source.id).await,
        }
    };
    // The first answer may be that of a checkpoint that was already under way.
    let is_checkpointed = is_served && checkpoint().await && checkpoint().await;
    Ok(Salvage {
        source: serving.volumes().config_of(source)?,
        origin: origin_of(view, source.id),
        is_checkpointed,
        is_suspect: view.suspicion(source.id).is_some(),
        versions_max: VERSIONS_MAX,
    })
}

/// The checkpoint that a clone began with: of the pins that it needs, the one with the highest number.
fn origin_of(view: &MetaState, clone: VolumeId) -> Option<CheckpointRef> {
    let is_needed = |root: &CheckpointRef, volume| {
        view.clones_of(PinId { volume, root: root.segment.number }).any(|id| id == clone)
    };
    let pins = view.volumes.values().flat_map(|volume| volume.register().pins.iter().map(|root| (root, volume.id)));
    pins.filter(|(root, volume)| is_needed(root, *volume)).map(|(root, _)| *root).max_by_key(|root| root.segment.number)
}

fn doubtful(found: DoubtfulRanges) -> Doubtful {
    Doubtful { bytes: found.bytes, ranges: found.ranges.into_iter().map(LostRange::from).collect() }
}
