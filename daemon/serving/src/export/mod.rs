//! A volume as the gateway sees it.

pub(crate) mod cold;
pub mod snapshot;

use self::snapshot::snapshot_info;
use crate::volumes::Attached;
use futures::TryFutureExt;
use lsm_block::index::StatusRun;
use lsm_block::{Piece, VolumeError};
use raft_meta::MetaState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};
use xsan_gateway::{Export, ExportError, ExportInfo, Outcome, ReadPiece, StatusExtent, Transport};
use xsan_types::{BLOCK_BYTES, ErrorKind, VolumeId};

/// Largest payload of one request: what every NBD client may send (32 MiB).
const PAYLOAD_BYTES_MAX: u32 = 32 << 20;

/// How often a request checks whether the waiting writes of its volume still take too much memory.
const BACKLOG_CHECK_EVERY: Duration = Duration::from_millis(100);

/// One client's session on a volume.
pub struct VolumeExport {
    attached: Arc<Attached>,
    transport: Transport,
    client_left: Arc<AtomicBool>,
    may_write: bool,
}

impl VolumeExport {
    /// A session on a served volume, which it keeps on this node.
    pub fn new(attached: Arc<Attached>, transport: Transport) -> Self {
        attached.writers.fetch_add(1, Ordering::Relaxed);
        attached.is_requested.store(true, Ordering::Relaxed);
        Self { attached, transport, client_left: Arc::default(), may_write: true }
    }

    /// A session of a client that may not write. It does not keep the volume.
    pub(crate) fn for_reader(attached: Arc<Attached>, transport: Transport) -> Self {
        Self { attached, transport, client_left: Arc::default(), may_write: false }
    }
}

impl Drop for VolumeExport {
    fn drop(&mut self) {
        self.attached.writers.fetch_sub(self.may_write.into(), Ordering::Relaxed);
    }
}

/// The gateway's key for a volume, which a rename does not change.
pub fn export_key(volume: VolumeId) -> String {
    volume.to_string()
}

/// The volume of an export's key, and the root if that is the key of a snapshot.
pub(crate) fn parse_key(key: &str) -> Option<(VolumeId, Option<u64>)> {
    let (volume, root) = key.split_once('@').map_or((key, None), |(volume, root)| (volume, root.parse().ok()));
    Some((VolumeId(volume.strip_prefix('v')?.parse().ok()?), root))
}

/// The names of all volumes, as the gateway lists them.
pub fn list(view: &MetaState) -> Vec<(String, String)> {
    view.volume_names.keys().map(|name| (name.to_string(), String::new())).collect()
}

/// What a client may know of a volume or a snapshot before it opens it.
pub fn export_info(view: &MetaState, name: &str, transport: Transport) -> Option<ExportInfo> {
    volume_info(view, name, transport).or_else(|| snapshot_info(view, name, transport))
}

/// The same, only of a volume.
pub(crate) fn volume_info(view: &MetaState, name: &str, transport: Transport) -> Option<ExportInfo> {
    view.volume_named(name).map(|volume| info(view, &export_key(volume.id), name, volume.register().size, transport))
}

/// `key` is that of [`Export::key`].
fn info(view: &MetaState, key: &str, name: &str, size: u64, transport: Transport) -> ExportInfo {
    ExportInfo {
        name: name.to_owned(),
        // Mapped devices compare it when they reconnect, because names are reused (docs/protocol/nbd.md).
        description: format!("XSAN {}/{key}", view.cluster),
        size,
        // The protocol's default, so that clients need not ask for it: the engine merges parts of blocks.
        block_min: 1,
        block_preferred: BLOCK_BYTES as u32,
        payload_max: PAYLOAD_BYTES_MAX,
        read_only: false,
        multi_conn: transport.multi_conn(),
        others: Arc::default(),
    }
}

/// Translates a volume's error for the client (docs/errors.md).
fn export_error(attached: &Attached, error: &VolumeError) -> ExportError {
    attached.note_failure();
    if attached.has_moved.load(Ordering::Relaxed) { ExportError::Moved } else { error_of(error) }
}

pub(crate) fn error_of(error: &VolumeError) -> ExportError {
    match (error, error.kind()) {
        (_, ErrorKind::Invalid) => ExportError::Invalid,
        (_, ErrorKind::NoSpace) => ExportError::NoSpace,
        // A client that reconnects finds the new owner, or learns that the volume is gone.
        (_, ErrorKind::Fenced | ErrorKind::Closed) | (VolumeError::Register(_), ErrorKind::NotFound) => {
            ExportError::Moved
        }
        (_, ErrorKind::Unavailable) => ExportError::Unavailable,
        // This includes lost data, for which a client would reconnect forever.
        _ => ExportError::Io,
    }
}

impl VolumeExport {
    fn logged<T, F>(&self, operation: &'static str, outcome: F) -> Outcome<T>
    where
        F: Future<Output = Result<T, VolumeError>> + Send + 'static,
    {
        let attached = Arc::clone(&self.attached);
        Box::pin(outcome.map_err(move |error| {
            match error.kind() {
                // A full pool is logged once elsewhere: a guest may retry thousands of times.
                ErrorKind::NoSpace => tracing::debug!(operation, %error, "request failed"),
                _ => tracing::warn!(operation, %error, "request failed"),
            }
            export_error(&attached, &error)
        }))
    }
}

impl Export for VolumeExport {
    fn key(&self) -> String {
        export_key(self.attached.id)
    }

    fn worker(&self) -> Option<Env> {
        Some(self.attached.env.clone())
    }

    fn is_shared(&self) -> bool {
        self.attached.meta.view().is_shared(self.attached.id)
    }

    fn client_left(&self) {
        self.client_left.store(true, Ordering::Relaxed);
    }

    fn reads_may_stall(&self) -> bool {
        self.attached.may_read_external_data()
    }

    fn writes_may_stall(&self) -> bool {
        self.attached.waits_for_space()
    }

    fn throttle(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        if !self.attached.is_backlogged() {
            return self.attached.admit(bytes);
        }
        let attached = Arc::clone(&self.attached);
        Some(Box::pin(async move {
            while attached.is_backlogged() {
                attached.env.sleep(BACKLOG_CHECK_EVERY).await;
            }
            if let Some(turn) = attached.admit(bytes) {
                turn.await;
            }
        }))
    }

    fn info(&self) -> ExportInfo {
        let attached = &self.attached;
        info(&attached.meta.view(), &self.key(), &attached.name(), attached.volume.size(), self.transport)
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        let pieces = self.attached.volume.read(offset, u64::from(length));
        let (attached, in_flight) = (Arc::clone(&self.attached), self.attached.qos.begin(length.into()));
        Box::pin(async move {
            let began = attached.env.now();
            let pieces = cold::read(&attached, pieces, in_flight).await.map_err(|error| {
                tracing::warn!(offset, length, %error, "read failed");
                export_error(&attached, &error)
            })?;
            attached.latency.reads.record(attached.env.now().since(began), length.into());
            Ok(read_pieces(pieces))
        })
    }

    fn write(&self, offset: u64, data: Buf, fua: bool) -> Outcome<()> {
        let (attached, client_left) = (Arc::clone(&self.attached), Arc::clone(&self.client_left));
        self.after_partial_blocks("write", offset, data.len() as u64, move || {
            let bytes = data.len() as u64;
            let mut in_flight = attached.qos.begin(bytes);
            async move {
                let (began, stalls) = (attached.env.now(), attached.stalls());
                let mut write = std::pin::pin!(attached.write(offset, data, fua, &client_left));
                let written = std::future::poll_fn(|context| {
                    let outcome = write.as_mut().poll(context);
                    // A full pool must not affect the tenants of others.
                    if matches!(outcome, Poll::Ready(Err(_))) || attached.stalls() != stalls {
                        in_flight.leave_isolation();
                    }
                    outcome
                });
                written.await.inspect(|()| attached.latency.writes.record(attached.env.now().since(began), bytes))
            }
        })
    }

    fn flush(&self) -> Outcome<()> {
        self.logged("flush", self.attached.volume.flush())
    }

    fn trim(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        let (attached, client_left) = (Arc::clone(&self.attached), Arc::clone(&self.client_left));
        self.logged("trim", async move { attached.trim(offset, length, fua, &client_left).await })
    }

    fn zero(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        let (attached, client_left) = (Arc::clone(&self.attached), Arc::clone(&self.client_left));
        self.after_partial_blocks("zero", offset, length, move || async move {
            attached.zero(offset, length, fua, &client_left).await
        })
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        let runs = self.logged("block status", self.attached.volume.allocation(offset, length, extents_max));
        Box::pin(async move { Ok(extents(runs.await?, offset % BLOCK_BYTES, length)) })
    }
}

fn read_pieces(pieces: Vec<Piece>) -> Vec<ReadPiece> {
    let piece = |piece| match piece {
        Piece::Data(data) => ReadPiece::Data(data),
        Piece::Hole(bytes) => ReadPiece::Hole(bytes),
    };
    pieces.into_iter().map(piece).collect()
}

/// Converts runs of blocks to the extents of `length` bytes that follow the first `skip`.
fn extents(runs: Vec<StatusRun>, skip: u64, length: u64) -> Vec<StatusExtent> {
    let runs = runs.into_iter().map(|run| (run.blocks, run.hole));
    let extent = |(length, hole)| StatusExtent { length, hole, zero: hole };
    cut(runs, skip, length).into_iter().map(extent).collect()
}

/// The same for runs with any state.
fn cut<T>(runs: impl Iterator<Item = (u64, T)>, mut skip: u64, mut left: u64) -> Vec<(u64, T)> {
    let mut extents = Vec::new();
    for (blocks, state) in runs {
        let bytes = (blocks * BLOCK_BYTES).saturating_sub(skip).min(left);
        skip = 0;
        left -= bytes;
        if bytes > 0 {
            extents.push((bytes, state));
        }
    }
    extents
}

#[cfg(test)]
mod tests {
    use super::*;
    use lsm_block::StoreError;
    use xsan_types::RegisterError;

    #[test]
    fn a_guest_that_reads_lost_data_gets_an_error_and_keeps_its_disk() {
        assert_eq!(error_of(&VolumeError::Store(StoreError::NotFound)), ExportError::Io);
        assert_eq!(error_of(&VolumeError::TimedOut), ExportError::Unavailable, "it may return");
        assert_eq!(error_of(&VolumeError::Register(RegisterError::NotFound)), ExportError::Moved, "it was deleted");
    }
}
