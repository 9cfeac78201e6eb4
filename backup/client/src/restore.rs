//! Restores a backup to a new volume.

use crate::{Error, Observer, Store, error};
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;
use xsan_api::client::Client;
use xsan_api::{Original, VolumeInfo};
use xsan_backup::{Backup, BackupId};
use xsan_env::runtime::BoxFuture;
use xsan_types::{BLOCK_BYTES, ErrorKind, Lba, format_bytes};
use xsan_virt::image::{Destination, NewVolume, Piece, spare_bytes};

/// Pieces that wait to be written. Reading pauses when there are that many.
const PIECES: usize = 32;

/// A new volume for a backup. Call [`Restore::undo`] if a later step fails or is cancelled.
pub struct Restore {
    client: Client,
    backup: BackupId,
    destination: Destination,
}

/// Passes the repository's blocks to the task that writes them.
struct Pieces(mpsc::Sender<Piece>);

impl xsan_backup::Target for Pieces {
    fn write(&self, first: Lba, blocks: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let piece = Piece { offset: first.0 * BLOCK_BYTES, bytes: blocks };
            // The writer has failed, and reports why.
            self.0.send(piece).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
        })
    }
}

impl Restore {
    /// Creates the volume.
    pub async fn create(client: &Client, backup: &Backup, name: &str, new: NewVolume) -> Result<Self, Error> {
        let was_restricted = backup.provenance.was_restricted == Some(true);
        let original = Original { cluster: backup.cluster.to_string(), volume_id: backup.volume.0, was_restricted };
        let (size, if_taken) = (backup.bytes, "choose another name");
        let destination = Destination::create(client, name, size, new, Some(original), "restore", if_taken).await?;
        Ok(Self { client: client.clone(), backup: backup.id, destination })
    }

    /// Writes a backup to a volume that has the mark `token`, and is empty or has a part of that backup. The mark stays.
    pub async fn into_marked(
        client: &Client,
        store: &Store,
        backup: BackupId,
        (name, token): (&str, u64),
        observer: &Observer,
    ) -> Result<(), Error> {
        let destination = Destination::marked(client, name, token).await?;
        let mut this = Self { client: client.clone(), backup, destination };
        this.fill(store, false, observer).await?;
        this.destination.close().await;
        Ok(())
    }

    /// Writes the data. With `skip_damaged`, damaged ranges read as zeroes.
    pub async fn fill(&mut self, store: &Store, skip_damaged: bool, observer: &Observer) -> Result<(), Error> {
        self.check_free_space(store).await?;
        let (sender, pieces) = mpsc::channel(PIECES);
        let reading =
            store.repository.restore(self.backup, Arc::new(Pieces(sender)), skip_damaged, observer.progress());
        let (read, written) = tokio::join!(reading, self.destination.write(pieces));
        written?;
        let lost = read.map_err(|cause| store.error(&cause))?;
        let lost: u64 = lost.iter().map(|range| range.count * BLOCK_BYTES).sum();
        if lost > 0 {
            let (lost, name) = (format_bytes(lost), &self.destination.volume().name);
            observer.notice(&format!("warning: {lost} of damaged data was skipped and reads as zeroes in {name}"));
        }
        Ok(())
    }

    /// Makes volumes that have all been filled available to guests.
    pub async fn finish(all: &mut [Self]) -> Result<(), Error> {
        all.iter_mut().for_each(|restore| restore.destination.keep());
        for restore in all {
            restore.destination.finish().await?;
        }
        Ok(())
    }

    /// Deletes the volume, and describes the outcome.
    pub async fn undo(mut self) -> String {
        self.destination.undo().await
    }

    /// Refuses at once what the writer would refuse later. Only writing shows how well data compresses.
    async fn check_free_space(&self, store: &Store) -> Result<(), Error> {
        let VolumeInfo { pool, compress, live_bytes, .. } = self.destination.volume();
        let data = store.repository.data_bytes(self.backup).await.map_err(|cause| store.error(&cause))?;
        // What an interrupted attempt has written is overwritten.
        let is_too_little = |free: &u64| !compress && free.saturating_add(live_bytes.unwrap_or(0)) < data;
        let Some(free) = spare_bytes(&self.client, pool).await.filter(is_too_little) else { return Ok(()) };
        let (data, free) = (format_bytes(data), format_bytes(free));
        let text =
            format!("the backup has {data} of data, but pool {pool} has only {free} of free space for a restore");
        let next = "free some space (see `xsan pool list` and `xsan volume list`), or choose another pool (--pool NAME) or a policy with compression (--policy NAME)";
        Err(error(ErrorKind::NoSpace, text, next))
    }
}
