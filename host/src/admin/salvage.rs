//! Volumes with lost data in the admin API: what is lost, and salvage (RFC 0036).

use super::api::LostRange;
use super::server::{Admin, Answer};
use crate::Cluster;
use crate::error::ClusterError;
use crate::serving::losses::{LostParts, Unreadable};
use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use lsm_block::VolumeError;
use lsm_block::volume::salvage::{DoubtfulRanges, Salvage, SalvageProgress};
use raft_meta::format::SAFEGUARDS_SINCE;
use raft_meta::{Command, MetaState, PinId, SafeguardCommand, Volume};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
pub use xsan_api::{Doubtful, SalvageStatus, SalvageVolume, Salvaged};
use xsan_types::{CheckpointRef, VolumeId};

/// Block versions that a salvage keeps in memory: 16 GiB of data in about 160 MiB.
const VERSIONS_MAX: u64 = 4 << 20;
/// Salvages that one process runs at a time. More are refused.
const RUNNING_MAX: usize = 4;

/// The salvages of this process, by target. One has ended when its sender is dropped.
#[derive(Clone, Default)]
struct Running(Arc<Mutex<BTreeMap<VolumeId, watch::Receiver<SalvageProgress>>>>);

impl Running {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, watch::Receiver<SalvageProgress>>> {
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, progress| progress.has_changed().is_ok());
        running
    }

    fn begin(&self, target: &Volume) -> Result<watch::Sender<SalvageProgress>, ClusterError> {
        let mut running = self.lock();
        if running.contains_key(&target.id) {
            return Err(ClusterError::Invalid(format!("another salvage is already writing to volume {}", target.name)));
        }
        if running.len() >= RUNNING_MAX {
            let text = format!(
                "{RUNNING_MAX} salvages are already running on this host; wait for one to finish, or use another host"
            );
            return Err(ClusterError::Invalid(text));
        }
        let (sender, receiver) = watch::channel(SalvageProgress::default());
        running.insert(target.id, receiver);
        Ok(sender)
    }
}

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/v1/volumes/{name}/salvage", get(status).post(salvage)).layer(Extension(Running::default()))
}

fn find<'a>(view: &'a MetaState, name: &str) -> Result<&'a Volume, ClusterError> {
    view.volume_named(name).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
}

/// What of a volume is lost. If it does not open, that is all of it, and the reason is returned too.
pub(super) async fn lost(cluster: &dyn Cluster, name: &str) -> Result<(LostParts, Option<String>), ClusterError> {
    match cluster.lost(name.to_owned()).await {
        Err(ClusterError::Lost { why, .. }) => {
            let ranges = std::iter::once(0..find(&cluster.view(), name)?.register().size).collect();
            let why = format!("volume {name} cannot be opened: {why}");
            Ok((LostParts { ranges, unsure: 0, is_index_lost: true }, Some(why)))
        }
        known => Ok((known?, None)),
    }
}

/// Reads a volume for a moment. If it does not open, all the rest of it is unreadable.
pub(super) async fn unreadable(cluster: &dyn Cluster, name: &str, from: u64) -> Result<Unreadable, ClusterError> {
    match cluster.unreadable(name.to_owned(), from).await {
        Err(ClusterError::Lost { .. }) => {
            let size = find(&cluster.view(), name)?.register().size;
            let ranges = (from < size).then(|| LostRange::from(from..size));
            Ok(Unreadable { ranges: ranges.into_iter().collect(), end: size, size })
        }
        found => found,
    }
}

async fn status(
    State(admin): State<Admin>,
    Extension(running): Extension<Running>,
    Path(name): Path<String>,
) -> Answer<SalvageStatus> {
    let target = find(&admin.cluster.view(), &name)?.id;
    let progress = running.lock().get(&target).map(|progress| *progress.borrow());
    let SalvageProgress { is_copying, done_bytes, total_bytes } = progress
        .ok_or_else(|| ClusterError::Invalid(format!("no salvage is writing to volume {name} on this host")))?;
    let phase = if is_copying { "copying" } else { "scanning" };
    Ok(Json(SalvageStatus { phase: phase.into(), done_bytes, total_bytes }))
}

/// Answers when the salvage is complete. It stops when the client hangs up.
async fn salvage(
    State(admin): State<Admin>,
    Extension(running): Extension<Running>,
    Path(name): Path<String>,
    Json(request): Json<SalvageVolume>,
) -> Answer<Salvaged> {
    let (cluster, view) = (&*admin.cluster, admin.cluster.view());
    let (source, target) = (find(&view, &request.source)?, find(&view, &name)?);
    if source.id == target.id {
        return Err(ClusterError::Invalid("a volume cannot be salvaged into itself".into()).into());
    }
    let progress = running.begin(target)?;
    let salvage = prepare(cluster, &view, source, target).await?;
    cluster.attach(name.clone()).await?;
    let attached = cluster.volume_manager().and_then(|volumes| volumes.serving(target.id));
    let attached = attached.ok_or(VolumeError::Closed)?;
    if attached.volume.live_bytes() > 0 {
        return Err(ClusterError::Invalid(format!("volume {name} is not empty")).into());
    }
    let report = salvage.run(&attached.volume, &progress).await.map_err(|error| match error {
        VolumeError::TimedOut => ClusterError::Unread { name: request.source.clone(), why: error.to_string() },
        error => error.into(),
    })?;
    // A client on any host may have it at once.
    attached.keep_until(cluster.env().now());
    let is_exact = report.is_exact();
    if !is_exact && cluster.view().version() >= SAFEGUARDS_SINCE {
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
    let facts = cluster.facts().await;
    for volume in [source, target] {
        if let Some(clients @ 1..) = facts.volume(volume.id).map(|report| report.clients) {
            let text = format!(
                "volume {} is in use by {}: disconnect all clients before the salvage",
                volume.name,
                xsan_api::text::counted(clients, "client")
            );
            return Err(ClusterError::Invalid(text));
        }
    }
    let volumes =
        cluster.volume_manager().ok_or_else(|| ClusterError::Invalid("this process does not serve volumes".into()))?;
    // The journal of an owner cannot be read without fencing it. A source without one is not opened: that would free data.
    let is_served = facts.volume(source.id).is_some_and(|report| report.state == "serving");
    let checkpoint = || async {
        match volumes.serving(source.id) {
            Some(attached) => attached.volume.prepare_close().await.is_ok(),
            None => cluster.checkpoint_elsewhere(source.id).await,
        }
    };
    // The first answer may be that of a checkpoint that was already under way.
    let is_checkpointed = is_served && checkpoint().await && checkpoint().await;
    Ok(Salvage {
        source: volumes.config_of(source)?,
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
