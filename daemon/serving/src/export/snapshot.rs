//! A snapshot as the gateway sees it: a read-only export named `VOLUME@SNAPSHOT`, which every host can serve (docs/design/index.md#snapshots).

use crate::qos::VolumeQos;
use crate::volumes::VolumeManager;
use lsm_block::VolumeError;
use raft_meta::{MetaState, PinId};
use std::sync::Arc;
use tokio::sync::OnceCell;
use xsan_env::runtime::BoxFuture;
use xsan_gateway::export::ready;
use xsan_gateway::{
    Base, ChangedExtent, Export, ExportError, ExportInfo, OpenError, Opened, Outcome, ReadPiece, StatusExtent,
    Transport,
};
use xsan_types::{BLOCK_BYTES, ErrorKind, VolumeId};

/// Volume and snapshot of an export that is called `VOLUME@SNAPSHOT`.
pub fn parts_of(name: &str) -> Option<(&str, &str)> {
    name.split_once('@')
}

/// The snapshot that an export of this name has now.
pub(crate) fn pin_of(view: &MetaState, name: &str) -> Option<PinId> {
    let (volume, snapshot) = parts_of(name)?;
    let volume = view.volume_named(volume)?.id;
    Some(PinId { volume, root: view.snapshot_named(volume, snapshot)?.0.segment.number })
}

fn key(volume: VolumeId, pin: u64) -> String {
    format!("{volume}@{pin}")
}

/// What a client may know of a snapshot before it opens it.
pub fn snapshot_info(view: &MetaState, name: &str, transport: Transport) -> Option<ExportInfo> {
    let (volume, snapshot) = parts_of(name)?;
    let volume = view.volume_named(volume).filter(|it| !xsan_cluster::points::is_state_volume(view, it.id))?.id;
    let (pin, record) = view.snapshot_named(volume, snapshot)?;
    let names = view.snapshots_of(volume).map(|(_, _, known)| known.name.to_string());
    let others = names.filter(|name| name != snapshot).collect();
    Some(ExportInfo {
        read_only: true,
        others,
        ..super::info(view, &key(volume, pin.segment.number), name, record.size, transport)
    })
}

impl VolumeManager {
    /// Opens a session on a snapshot. It needs only the devices that hold the data, not the volume's owner.
    ///
    /// # Errors
    /// The snapshot does not exist or cannot be read.
    pub async fn open_snapshot(&self, name: &str, transport: Transport) -> Opened {
        let view = self.view();
        let info = snapshot_info(&view, name, transport).ok_or(OpenError::NotFound)?;
        let PinId { volume, root } = pin_of(&view, name).ok_or(OpenError::NotFound)?;
        let bases = view.snapshots_of(volume).map(|(other, ..)| other).filter(|other| *other != root).collect();
        let key = key(volume, root);
        let snapshot = self.open_snapshot_with(PinId { volume, root }, true).await.map_err(|error| {
            tracing::warn!(snapshot = name, %error, "cannot open a snapshot");
            OpenError::Unavailable(error.to_string())
        })?;
        let (volumes, other, qos) = (self.clone(), Arc::default(), self.qos().add_volume());
        Ok(Arc::new(SnapshotExport { key, info, snapshot, volumes, volume, bases, other, qos }))
    }
}

/// One client's session on a snapshot.
struct SnapshotExport {
    key: String,
    info: ExportInfo,
    snapshot: Arc<lsm_block::Snapshot>,
    volumes: VolumeManager,
    volume: VolumeId,
    /// The roots of `info.others`.
    bases: Vec<u64>,
    /// The base snapshot of a comparison, and its index in `info.others`.
    other: Arc<OnceCell<(usize, Arc<lsm_block::Snapshot>)>>,
    qos: Arc<VolumeQos>,
}

fn error_of(error: &VolumeError) -> ExportError {
    tracing::warn!(%error, "cannot read a snapshot");
    match error.kind() {
        ErrorKind::Invalid => ExportError::Invalid,
        ErrorKind::Unavailable => ExportError::Unavailable,
        _ => ExportError::Io,
    }
}

impl Export for SnapshotExport {
    fn key(&self) -> String {
        self.key.clone()
    }

    fn info(&self) -> ExportInfo {
        self.info.clone()
    }

    fn reads_may_stall(&self) -> bool {
        crate::volumes::may_read_cold_data(&self.volumes.view(), self.volume)
    }

    fn throttle(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.qos.follow_snapshot(|| self.volumes.view(), self.volume);
        self.qos.admit(bytes)
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        let (pieces, in_flight) = (self.snapshot.read(offset, u64::from(length)), self.qos.begin(length.into()));
        Box::pin(async move {
            let _in_flight = in_flight;
            let pieces = pieces.await.map_err(|error| error_of(&error))?;
            Ok(super::read_pieces(pieces))
        })
    }

    fn flush(&self) -> Outcome<()> {
        ready(Ok(()))
    }

    fn base(&self, other: usize) -> Option<Base> {
        let name = format!("{}@{}", parts_of(&self.info.name)?.0, self.info.others.get(other)?);
        Some(Base { name, key: key(self.volume, *self.bases.get(other)?) })
    }

    fn changes(&self, other: usize, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<ChangedExtent>> {
        let (snapshot, opened) = (Arc::clone(&self.snapshot), Arc::clone(&self.other));
        let (volumes, volume, root) = (self.volumes.clone(), self.volume, self.bases.get(other).copied());
        Box::pin(async move {
            let open = || async {
                let root = root.ok_or(ExportError::Invalid)?;
                let found = volumes.open_snapshot_with(PinId { volume, root }, true).await.map_err(|error| {
                    tracing::warn!(%volume, root, %error, "cannot open the base snapshot for a comparison");
                    if error.kind() == ErrorKind::Unavailable { ExportError::Unavailable } else { ExportError::Io }
                })?;
                Ok::<_, ExportError>((other, found))
            };
            // A connection uses only one base.
            let (number, before) = opened.get_or_try_init(open).await?;
            if *number != other {
                return Err(ExportError::Invalid);
            }
            let skip = offset % BLOCK_BYTES;
            let runs = snapshot.changes(before, offset, length, extents_max).await.map_err(|error| error_of(&error))?;
            let runs = runs.into_iter().map(|run| (run.blocks, run.is_changed));
            let extent = |(length, changed)| ChangedExtent { length, changed };
            Ok(super::cut(runs, skip, length).into_iter().map(extent).collect())
        })
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        let runs = self.snapshot.allocation(offset, length, extents_max);
        Box::pin(async move {
            let runs = runs.await.map_err(|error| error_of(&error))?;
            Ok(super::extents(runs, offset % BLOCK_BYTES, length))
        })
    }
}
