//! Restores a backup to a new volume.

use crate::{Error, Observer, Store, error, short_id};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;
use xsan_api::client::Client;
use xsan_api::{GUEST_RESTORE, Original, VolumeInfo, VolumeTraits};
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
    /// Damaged data was skipped.
    has_gaps: bool,
    /// A job copies its data.
    is_imported: bool,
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
    /// Creates the volume, or continues with the one that an interrupted restore of this backup has left.
    pub async fn create(client: &Client, backup: &Backup, name: &str, new: NewVolume) -> Result<Self, Error> {
        let was_restricted = backup.provenance.was_restricted == Some(true);
        let original = Original { cluster: backup.cluster.to_string(), volume_id: backup.volume.0, was_restricted };
        let destination = Destination::for_backup(client, name, backup.bytes, new, (backup.id.0, original)).await?;
        Ok(Self::of(client, backup.id, destination))
    }

    /// Continues with a volume that was just created with this mark, and has the backup as its source.
    pub async fn of_import(client: &Client, backup: &Backup, name: &str, token: u64) -> Result<Self, Error> {
        Ok(Self {
            is_imported: true,
            ..Self::of(client, backup.id, Destination::of(client, name, token, false).await?)
        })
    }

    pub(crate) fn name(&self) -> String {
        self.destination.volume().name.clone()
    }

    fn of(client: &Client, backup: BackupId, destination: Destination) -> Self {
        let is_imported = destination.volume().source.is_some();
        Self { client: client.clone(), backup, destination, has_gaps: false, is_imported }
    }

    /// Whether an interrupted restore of this backup has left the volume, and if so, whether it has all its data.
    pub fn progress_in(volume: &VolumeInfo, backup: &Backup) -> Option<bool> {
        let mark = volume.incomplete.as_ref().filter(|_| Destination::is_left_by(volume, backup.id.0));
        mark.map(|mark| mark.operation == GUEST_RESTORE)
    }

    /// Adds the policy that the backup's volume had, unless it is gone or contradicts what the user has chosen.
    pub async fn with_policy(
        client: &Client,
        store: &Store,
        backup: BackupId,
        new: NewVolume,
    ) -> Result<NewVolume, Error> {
        let (None, Some(stored)) = (&new.policy, read_traits(store, backup).await?.1.policy) else { return Ok(new) };
        let fits = |pool: &Option<String>| pool.is_none() || new.pool.is_none() || *pool == new.pool;
        let policy = client.show_policy(&stored).await.ok().filter(|policy| fits(&policy.terms.pool));
        Ok(NewVolume { policy: policy.map(|policy| policy.name), ..new })
    }

    /// Gives a volume the settings and marks in its backup, unless it has its own. Unless it `replaces` its original, it must not
    /// join the plans that select the original by a label.
    pub async fn traits(
        client: &Client,
        store: &Store,
        backup: BackupId,
        name: &str,
        replaces: bool,
        observer: &Observer,
    ) -> Result<(), Error> {
        let ((backup, mut traits), mut dropped) = (read_traits(store, backup).await?, Vec::new());
        if !replaces && !traits.notes.labels.is_empty() {
            let status = client.status().await?;
            let has_original = status.cluster == backup.cluster.to_string()
                && status.volumes.iter().any(|it| it.id == backup.volume.0);
            // A process that cannot replicate has no groups.
            let groups = if has_original { client.list_groups().await.unwrap_or_default() } else { Vec::new() };
            let mut plans = Vec::from_iter(
                groups.into_iter().filter_map(|it| Some((format!("replication group {}", it.name), it.label?))),
            );
            if has_original {
                let schedules = [client.list_backup_schedules().await, client.list_snapshot_schedules().await];
                let schedules = schedules.into_iter().flatten().flatten();
                plans.extend(schedules.filter_map(|it| Some((format!("schedule {}", it.name), it.volume_label?))));
            }
            for (plan, selector) in &plans {
                if traits.notes.matches(selector) {
                    let keys = Vec::from_iter(selector.split(',').filter_map(|term| term.split('=').next()));
                    traits.notes.labels.retain(|key, _| !keys.contains(&key.as_str()));
                    dropped.push(format!("label {selector}: it would add the copy to {plan}"));
                }
            }
        }
        if traits != VolumeTraits::default() {
            dropped.extend(client.add_volume_traits(name, &traits).await?.dropped);
        }
        dropped.iter().for_each(|text| observer.notice(&format!("warning: volume {name} was restored without {text}")));
        warn_if_suspect(name, &traits, observer);
        Ok(())
    }

    /// Replaces the content of a volume that has the mark `token`, which stays. Its settings and labels stay too.
    pub async fn in_place(
        client: &Client,
        store: &Store,
        backup: &Backup,
        (name, token): (&str, u64),
        observer: &Observer,
    ) -> Result<(), Error> {
        let traits =
            VolumeTraits { suspect: read_traits(store, backup.id).await?.1.suspect, ..VolumeTraits::default() };
        if traits.suspect.is_some() {
            client.add_volume_traits(name, &traits).await?;
        }
        warn_if_suspect(name, &traits, observer);
        Destination::marked(client, name, token).await?.clear(backup.bytes).await?;
        let mut this = Self::of(client, backup.id, Destination::marked(client, name, token).await?);
        this.write(store, false, observer).await?;
        this.destination.close().await;
        Ok(())
    }

    /// Writes a backup to a volume that has the mark `token`, and is empty or has a part of that backup. The mark stays.
    pub async fn into_marked(
        client: &Client,
        store: &Store,
        backup: BackupId,
        (name, token): (&str, u64),
        observer: &Observer,
    ) -> Result<(), Error> {
        let mut this = Self::of(client, backup, Destination::marked(client, name, token).await?);
        Self::fill(std::slice::from_mut(&mut this), store, false, false, observer).await?;
        this.destination.close().await;
        Ok(())
    }

    /// Writes the data and the [traits](Self::traits) of all volumes, unless that would not fit. With `skip_damaged`, damaged
    /// ranges read as zeroes.
    pub async fn fill(
        all: &mut [Self],
        store: &Store,
        skip_damaged: bool,
        replaces: bool,
        observer: &Observer,
    ) -> Result<(), Error> {
        let mut needed = BTreeMap::new();
        for this in all.iter().filter(|this| !this.destination.is_written() && !this.is_imported) {
            this.check_free_space(store, &mut needed).await?;
        }
        for this in all.iter_mut().filter(|this| !this.destination.is_written()) {
            if !this.is_imported {
                this.write(store, skip_damaged, observer).await?;
            }
            // A volume may have had more data than its quota allows.
            Self::traits(&this.client, store, this.backup, &this.destination.volume().name, replaces, observer).await?;
        }
        all.iter_mut().for_each(|this| this.destination.keep());
        Ok(())
    }

    async fn write(&mut self, store: &Store, skip_damaged: bool, observer: &Observer) -> Result<(), Error> {
        let (sender, pieces) = mpsc::channel(PIECES);
        let reading =
            store.repository.restore(self.backup, Arc::new(Pieces(sender)), skip_damaged, observer.progress());
        let (read, written) = tokio::join!(reading, self.destination.write(pieces));
        written?;
        let lost = read.map_err(|cause| store.error(&cause))?;
        let lost: u64 = lost.iter().map(|range| range.count * BLOCK_BYTES).sum();
        self.has_gaps = lost > 0;
        if self.has_gaps {
            let (lost, name) = (format_bytes(lost), &self.destination.volume().name);
            observer.notice(&format!("warning: {lost} of damaged data was skipped and reads as zeroes in {name}"));
        }
        Ok(())
    }

    /// Records that filled volumes wait only for their guest, so that a repeated restore does not write them again.
    pub async fn await_guest(all: &[Self]) {
        for restore in all.iter().filter(|restore| !restore.has_gaps) {
            restore.destination.await_guest().await;
        }
    }

    /// Makes volumes that have all been filled available to guests.
    pub async fn finish(all: &mut [Self]) -> Result<(), Error> {
        for restore in all {
            restore.destination.finish().await?;
        }
        Ok(())
    }

    /// Deletes the volume, and describes the outcome.
    pub async fn undo(mut self) -> String {
        self.destination.undo().await
    }

    /// Refuses at once what the writer would refuse later. Only writing shows how well data compresses. `needed` has the data of
    /// the earlier volumes in each pool, and how much of it an interrupted attempt has written.
    async fn check_free_space(&self, store: &Store, needed: &mut BTreeMap<String, (u64, u64)>) -> Result<(), Error> {
        let VolumeInfo { pool, compress, live_bytes, .. } = self.destination.volume();
        let own = store.repository.data_bytes(self.backup).await.map_err(|cause| store.error(&cause))?;
        let (data, written) = needed.entry(pool.clone()).or_default();
        if !compress {
            (*data, *written) = (data.saturating_add(own), written.saturating_add(live_bytes.unwrap_or(0)));
        }
        let is_too_little = |free: &u64| free.saturating_add(*written) < *data;
        let Some(free) = spare_bytes(&self.client, pool).await.filter(is_too_little) else { return Ok(()) };
        let (data, free) = (format_bytes(*data), format_bytes(free));
        let text =
            format!("the backup has {data} of data, but pool {pool} has only {free} of free space for a restore");
        let next = "free some space (see `xsan pool list` and `xsan volume list`), or choose another pool (--pool NAME) or a policy with compression (--policy NAME)";
        Err(error(ErrorKind::NoSpace, text, next))
    }
}

fn warn_if_suspect(name: &str, traits: &VolumeTraits, observer: &Observer) {
    if let Some(reason) = &traits.suspect {
        observer.notice(&format!("warning: volume {name} is suspect, as its original was: {}", reason.escape_debug()));
    }
}

async fn read_traits(store: &Store, id: BackupId) -> Result<(Backup, VolumeTraits), Error> {
    let (backup, text) = store.repository.traits(id).await.map_err(|cause| store.error(&cause))?;
    let traits = if text.is_empty() { Ok(VolumeTraits::default()) } else { serde_json::from_slice(&text) };
    let invalid =
        |cause| error(ErrorKind::Corrupt, format!("the settings in backup {} are invalid: {cause}", short_id(id)), "");
    Ok((backup, traits.map_err(invalid)?))
}
