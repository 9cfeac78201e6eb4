//! Says what a backup needs of others, then looks whether that is still there (docs/design/object-storage.md#creating-a-backup).

use crate::error::Error;
use crate::format::Fault;
use crate::format::guard::Kind;
use crate::format::name::{self, BackupId};
use crate::format::record::{self, Backup, Record, Root, Run};
use crate::inventory::Inventory;
use crate::listing::read_unlisted;
use crate::packs::Listing;
use crate::repository::Repository;
use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};

/// A backup that has its draft.
pub struct Begun {
    /// The draft; its runs are those of the base.
    pub draft: Record,
    /// Size of the base's volume.
    pub base_bytes: u64,
    /// Earlier tries whose packs may be used.
    pub tries: Vec<BackupId>,
    /// What they have sent.
    pub sent: Listing,
}

/// It breaks with the backup if an earlier try had done everything but tell so.
pub async fn begin(repository: &Repository, bytes: u64, new: Backup) -> Result<ControlFlow<Backup, Begun>, Error> {
    let base = match new.base {
        Some(base) => Some(read_base(repository, base, &new).await?),
        None => None,
    };
    let backup = Backup { id: BackupId(repository.env.random_u128()), bytes, sent_bytes: 0, ..new };
    let tries = match earlier_tries(repository, &backup).await? {
        Break(complete) => return Ok(Break(complete)),
        Continue(tries) => tries,
    };
    let base_bytes = base.as_ref().map_or(0, |base| base.backup.bytes);
    let runs = base.map(|base| base.runs).unwrap_or_default();
    let draft = Record { backup, runs, drafts: tries };
    let object = record::encode(&repository.key, Kind::Draft, &draft, repository.salt());
    repository.objects.put(name::draft(draft.backup.id), object).await?;
    look_again(repository, draft, base_bytes).await.map(Continue)
}

async fn read_base(repository: &Repository, id: BackupId, new: &Backup) -> Result<Record, Error> {
    let base = match repository.backup(id).await {
        Err(Error::Unknown(id)) => return Err(Error::BaseGone(id)),
        result => result?,
    };
    if base.backup.has_volume_of(new) { Ok(base) } else { Err(Error::BaseOther(id)) }
}

async fn earlier_tries(repository: &Repository, new: &Backup) -> Result<ControlFlow<Backup, Vec<BackupId>>, Error> {
    // Nothing is lost by not knowing what an unreadable one has sent.
    let drafts = read_unlisted(repository.ids(name::DRAFTS).await?, |id| repository.draft(id)).await?;
    let key = |backup: &Backup| (backup.cluster, backup.volume, backup.snapshot.clone(), backup.base, backup.bytes);
    let mut tries = Vec::new();
    for draft in drafts.into_values().flatten().filter(|draft| key(&draft.backup) == key(new)) {
        let id = draft.backup.id;
        match repository.summary(id).await? {
            Ok(Root::Backup(backup)) => {
                repository.objects.put(name::completed(id), Vec::new()).await?;
                repository.objects.delete(vec![name::draft(id)]).await?;
                return Ok(Break(backup));
            }
            Err(Fault::Missing) => tries.push(id),
            // Given up, or damaged.
            _ => {}
        }
    }
    Ok(Continue(tries))
}

/// The draft is written: what is there now stays there for this backup.
async fn look_again(repository: &Repository, draft: Record, base_bytes: u64) -> Result<Begun, Error> {
    if let Some(base) = draft.backup.base {
        if !matches!(repository.summary(base).await?, Ok(Root::Backup(_))) {
            repository.objects.delete(vec![name::draft(draft.backup.id)]).await?;
            return Err(Error::BaseGone(base));
        }
        look_for_needs(repository, base, &draft).await?;
    }
    let there = if draft.drafts.is_empty() { BTreeSet::new() } else { repository.ids(name::DRAFTS).await? };
    let tries: Vec<BackupId> = draft.drafts.iter().copied().filter(|id| there.contains(id)).collect();
    let sent = Listing::of(repository, tries.iter().copied().collect()).await?;
    Ok(Begun { draft, base_bytes, tries, sent })
}

/// Nothing is built upon a backup that lacks something: all later ones would lack it, too.
async fn look_for_needs(repository: &Repository, base: BackupId, draft: &Record) -> Result<(), Error> {
    let runs: Vec<&Run> = draft.runs.iter().collect();
    let there = Inventory::of(repository, &runs).await?;
    let missing: u64 = runs.iter().map(|run| there.lacking(run)).sum();
    if missing == 0 {
        return Ok(());
    }
    let error = repository.or_given_up(draft.backup.id, Error::BaseDamaged { base, objects: missing }).await;
    repository.objects.delete(vec![name::draft(draft.backup.id)]).await?;
    Err(error)
}
