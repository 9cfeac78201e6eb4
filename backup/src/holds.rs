//! Holds: drafts that keep the data of a backup while a volume reads it (docs/design/sources.md#holds).

use crate::error::Error;
use crate::format::Fault;
use crate::format::guard::Kind;
use crate::format::name::{self, BackupId};
use crate::format::record::{self, Backup, Record, Root};
use crate::reader::Reader;
use crate::repository::Repository;
use xsan_types::VolumeId;

/// The volume of a hold. No backup has it, so none overtakes or continues a hold.
pub(crate) const HOLDER: VolumeId = VolumeId(u64::MAX);

impl Repository {
    /// The record of a backup, or else its copy in the hold.
    async fn held_record(&self, id: BackupId, hold: BackupId) -> Result<Record, Error> {
        match self.backup(id).await {
            Err(error @ (Error::Unknown(_) | Error::Damaged { .. })) => match self.draft(hold).await? {
                Ok(draft) if draft.backup.base == Some(id) => Ok(draft),
                _ => Err(error),
            },
            other => other,
        }
    }

    /// Keeps all that a backup needs for [`GIVEN_UP_AFTER`](crate::GIVEN_UP_AFTER), even if the backup itself is pruned. `hold` is a
    /// random ID, with which a later call renews the hold.
    ///
    /// # Errors
    /// When the backup no longer exists, or the store fails.
    pub async fn hold(&self, id: BackupId, hold: BackupId) -> Result<(), Error> {
        let was_held = self.draft(hold).await?.is_ok();
        let Record { backup, runs, .. } = self.held_record(id, hold).await?;
        let backup = Backup { id: hold, volume: HOLDER, base: Some(id), label: None, ..backup };
        let draft = record::encode(&self.key, Kind::Draft, &Record { backup, runs, drafts: Vec::new() }, self.salt());
        if !matches!(self.summary(hold).await?, Err(Fault::Missing)) {
            // A prune has given it up, and the next one would remove it again.
            self.objects.delete(vec![name::root(hold)]).await?;
        }
        self.objects.put(name::draft(hold), draft).await?;
        // As for the base of a backup: only what is seen after the draft is written stays.
        if !was_held && !matches!(self.summary(id).await?, Ok(Root::Backup(_))) {
            self.release(hold).await?;
            return Err(Error::Unknown(id));
        }
        Ok(())
    }

    /// Ends a hold.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn release(&self, hold: BackupId) -> Result<(), Error> {
        Ok(self.objects.delete(vec![name::draft(hold)]).await?)
    }

    /// As [`Repository::reader`], also for a backup that was pruned while it had this hold.
    ///
    /// # Errors
    /// When neither exists, or the store fails.
    pub async fn held_reader(&self, id: BackupId, hold: BackupId) -> Result<Reader, Error> {
        Ok(Reader::new(self, self.held_record(id, hold).await?))
    }

    /// Confirms with one small request that the repository is still there.
    ///
    /// # Errors
    /// When it is not, or the store fails.
    pub async fn ping(&self) -> Result<(), Error> {
        self.objects.get(name::HEAD.into(), Some(0..1), 1).await?.map(drop).ok_or(Error::NoRepository)
    }
}
