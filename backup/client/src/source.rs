//! The snapshot that is backed up, read over several NBD connections.

use crate::maps::{self, Map};
use crate::{Error, error, snapshots};
use std::io;
use std::ops::Range;
use tokio::sync::Semaphore;
use xsan_api::client::Client;
use xsan_api::{SnapshotInfo, VolumeInfo};
use xsan_backup::{Change, Source};
use xsan_env::Mutex;
use xsan_env::net::Stream;
use xsan_env::runtime::BoxFuture;
use xsan_gateway::client::{ClientError, Negotiation};
use xsan_gateway::nbd::proto::{CONTEXT_CHANGES, Style, handshake_flag, option};
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind, Lba};
use xsan_virt::image::{self, Disk};

/// Concurrent reads.
const READERS: usize = 8;

pub struct Snapshot {
    bytes: u64,
    traits: String,
    /// The connections for the allocation map and, if there is a base, for the map of changes.
    maps: tokio::sync::Mutex<(Disk, Option<Disk>)>,
    /// The connections for reads that are not in use.
    idle: Mutex<Vec<Disk>>,
    permits: Semaphore,
}

impl Snapshot {
    /// Opens a snapshot. With `since`, only the blocks that differ from that snapshot are reported.
    pub async fn open(
        client: &Client,
        volume: &VolumeInfo,
        snapshot: &SnapshotInfo,
        since: Option<&SnapshotInfo>,
    ) -> Result<Self, Error> {
        check_ids(client, snapshot, since).await?;
        let traits = match client.volume_traits(&volume.name).await {
            // The daemon is of an earlier release, or the check below fails.
            Err(Error::Refused(cause)) if cause.error_kind() == ErrorKind::NotFound => String::new(),
            traits => serde_json::to_string(&traits?).unwrap_or_default(),
        };
        let export = format!("{}@{}", volume.name, snapshot.name);
        let (allocation, mut idle) = (image::open(volume, &export).await?, Vec::new());
        for _ in 0..READERS {
            idle.push(image::open(volume, &export).await?);
        }
        let changes = match since {
            Some(since) => Some(compare(volume, &export, &since.name).await),
            None => None,
        };
        check_ids(client, snapshot, since).await?;
        let changes = changes.transpose().map_err(|cause| image::of_volume(&export, &cause))?;
        let (bytes, maps) = (allocation.size(), tokio::sync::Mutex::new((allocation, changes)));
        Ok(Self { bytes, traits, maps, idle: Mutex::new(idle), permits: Semaphore::new(READERS) })
    }
}

/// NBD addresses snapshots by name, and a name can be reused for other content. An ID cannot.
async fn check_ids(client: &Client, snapshot: &SnapshotInfo, since: Option<&SnapshotInfo>) -> Result<(), Error> {
    let existing = snapshots::list(client).await?;
    for SnapshotInfo { volume, name, id, .. } in since.into_iter().chain([snapshot]) {
        if !snapshots::find(&existing, volume, name).is_ok_and(|found| found.id == *id) {
            let text = format!("snapshot {volume}@{name} was deleted during the backup");
            return Err(error(ErrorKind::NotFound, text, "run the command again"));
        }
    }
    Ok(())
}

/// A connection that reports only the changes of `export` since another snapshot.
async fn compare(volume: &VolumeInfo, export: &str, since: &str) -> Result<Disk, ClientError> {
    let socket = xsan_gateway::uri::socket(&volume.uri).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
    let flags = u32::from(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
    let mut negotiation = Negotiation::start(Stream::connect_unix(socket).await?, flags).await?;
    negotiation.set_style(Style::Extended).await?;
    let context = format!("{CONTEXT_CHANGES}{since}");
    negotiation.meta(option::SET_META_CONTEXT, export, &[&context]).await?;
    let mut disk = negotiation.go(export).await?;
    // The server opens the base at the first request.
    disk.maps(0, BLOCK_BYTES).await?;
    Ok(disk)
}

/// Each connection has negotiated one map.
impl Map for Disk {
    async fn query(&mut self, bytes: Range<u64>) -> io::Result<Vec<(u64, u64)>> {
        let reply = self.maps(bytes.start, bytes.end - bytes.start).await.map_err(failed)?;
        Ok(if reply.changes.is_empty() { reply.extents } else { reply.changes })
    }
}

impl Source for Snapshot {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn traits(&self) -> &str {
        &self.traits
    }

    fn changes(&self, from: Lba) -> BoxFuture<'_, io::Result<Vec<Change>>> {
        Box::pin(async move {
            let rest = from.0 * BLOCK_BYTES..self.bytes;
            match &mut *self.maps.lock().await {
                (allocation, Some(changes)) => maps::changed(changes, allocation, rest).await,
                (allocation, None) => maps::allocated(allocation, rest).await,
            }
        })
    }

    fn read(&self, range: BlockRange) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let _permit = self.permits.acquire().await.map_err(io::Error::other)?;
            // Only a read that was cancelled does not return its connection, and that ends the backup.
            let mut disk = self.idle.lock().pop().ok_or(io::ErrorKind::NotConnected)?;
            let read = disk.read(range.start.0 * BLOCK_BYTES, range.count * BLOCK_BYTES).await;
            self.idle.lock().push(disk);
            read.map_err(failed)
        })
    }
}

fn failed(error: ClientError) -> io::Error {
    match (error.errno().and_then(|errno| i32::try_from(errno).ok()), error) {
        (Some(errno), _) => io::Error::from_raw_os_error(errno),
        (None, ClientError::Io(error)) => error,
        (None, error) => io::Error::other(error),
    }
}
