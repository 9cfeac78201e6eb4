//! Making a backup: draft, packs, index, root.

mod begin;
mod index;
mod send;

use crate::error::Error;
use crate::format::guard::Kind;
use crate::format::name;
use crate::format::name::BackupId;
use crate::format::record::{self, Backup, Record, Root, TEXT_BYTES_MAX};
use crate::index::LBA_END;
use crate::repository::Repository;
use crate::volume::{OnProgress, Source};
use std::ops::ControlFlow;
use std::sync::Arc;
use xsan_types::BLOCK_BYTES;

impl Repository {
    /// Makes a backup. What an earlier try of the same snapshot has sent is not sent again; if that was complete, it is answered.
    ///
    /// `new` describes it, except for its ID and its sizes. With a base, the source names the changes since that, and otherwise all data.
    ///
    /// # Errors
    /// When the base is gone or damaged (make a whole backup then), and when the volume or the store fails. To call it
    /// again goes on.
    pub async fn back_up(
        &self,
        source: Arc<dyn Source>,
        new: Backup,
        on_progress: OnProgress,
    ) -> Result<Backup, Error> {
        let backup = self.store(source, new, Arc::clone(&on_progress)).await?;
        self.lock_backup(backup.id, &on_progress).await.map(|()| backup)
    }

    async fn store(&self, source: Arc<dyn Source>, new: Backup, on_progress: OnProgress) -> Result<Backup, Error> {
        let blocks = source.bytes() / BLOCK_BYTES;
        let is_valid_size = source.bytes().is_multiple_of(BLOCK_BYTES) && blocks <= LBA_END;
        let longest = new.name.len().max(new.snapshot.len()).max(new.label.as_ref().map_or(0, String::len));
        if !is_valid_size || longest > TEXT_BYTES_MAX {
            return Err(Error::SourceShape);
        }
        let begun = match begin::begin(self, source.bytes(), new).await? {
            ControlFlow::Break(complete) => return Ok(complete),
            ControlFlow::Continue(begun) => Arc::new(begun),
        };
        let (runs, sent_bytes) = match index::write(self, &begun, Arc::clone(&source), on_progress).await {
            Ok(written) => written,
            Err(error) => return Err(self.or_given_up(begun.draft.backup.id, error).await),
        };
        let backup = Backup { sent_bytes, ..begun.draft.backup.clone() };
        self.commit(Record::root(backup, runs, source.traits())).await
    }

    /// What the draft of a backup had held may go when that is given up: then the backup finds damage that is none.
    async fn or_given_up(&self, id: BackupId, error: Error) -> Error {
        let is_damage = matches!(error, Error::Damaged { .. } | Error::BaseDamaged { .. });
        match self.summary(id).await {
            Ok(Ok(Root::GivenUp)) if is_damage => Error::GivenUp(id),
            _ => error,
        }
    }

    /// Writes the root, with which the backup exists, and its completion mark, and removes the draft.
    async fn commit(&self, record: Record) -> Result<Backup, Error> {
        let id = record.backup.id;
        let root = record::encode(&self.key, Kind::Root, &record, self.salt());
        let created = self.objects.create(name::root(id), root).await;
        if !matches!(created, Ok(true)) {
            // Its answer may have been lost, and the request done or repeated.
            match self.summary(id).await? {
                Ok(Root::Backup(_)) => {}
                Ok(_) => return Err(Error::GivenUp(id)),
                Err(fault) => {
                    created?;
                    return Err(Error::Damaged { name: name::root(id), fault });
                }
            }
        }
        self.objects.put(name::completed(id), Vec::new()).await?;
        // The backup is complete. A draft that stays is removed by the next backup or prune.
        if let Err(error) = self.objects.delete(vec![name::draft(id)]).await {
            tracing::warn!(backup = %id, %error, "cannot remove the draft of a completed backup");
        }
        Ok(record.backup)
    }
}
