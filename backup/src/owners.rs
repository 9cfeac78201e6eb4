//! Finds the backups that have objects, but no record of their existence or deletion (docs/design/object-storage.md#incomplete-listings).

use crate::error::Error;
use crate::format::name::{self, BackupId};
use crate::format::record::Root;
use crate::listing::read_unlisted;
use crate::needed::Needed;
use crate::repository::{Repository, read};
use std::collections::BTreeSet;
use xsan_objects::Listed;

/// The owners of objects that have no root, draft, tombstone or deletion mark.
#[derive(Default)]
pub(crate) struct Unrecorded {
    /// They may still exist.
    pub missing: BTreeSet<BackupId>,
    /// An older release has deleted them: only objects that others need are left.
    pub deleted: BTreeSet<BackupId>,
}

pub(crate) fn owners<'a>(objects: impl IntoIterator<Item = &'a Listed>) -> BTreeSet<BackupId> {
    objects.into_iter().filter_map(|object| name::owner(&object.name)).collect()
}

/// The backups that have a completion mark.
pub(crate) fn completed(objects: &[Listed]) -> BTreeSet<BackupId> {
    objects.iter().filter_map(|object| name::parse_completed(&object.name)).collect()
}

impl Repository {
    /// The backups whose root the store neither lists nor finds, although nothing shows that they were deleted.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn missing(&self) -> Result<BTreeSet<BackupId>, Error> {
        Ok(self.unrecorded(&self.data().await?).await?.missing)
    }

    /// All packs, completion marks and parts.
    pub(crate) async fn data(&self) -> Result<Vec<Listed>, Error> {
        let mut listed = self.listing(name::PACKS).await?;
        listed.extend(self.listing(name::INDEX).await?);
        Ok(listed)
    }

    /// Reads the records in the order in which they replace each other.
    pub(crate) async fn unrecorded(&self, data: &[Listed]) -> Result<Unrecorded, Error> {
        let (completed, drafts) = (completed(data), self.ids(name::DRAFTS).await?);
        let (roots, deleted) = (self.ids(name::BACKUPS).await?, self.ids(name::DELETED).await?);
        let mut open = &owners(data) - &(&drafts - &completed);
        open.retain(|id| !roots.contains(id) && !deleted.contains(id));

        let found = read_unlisted(&open - &completed, |id| self.draft(id)).await?;
        open.retain(|id| !found.contains_key(id));
        let found = read_unlisted(open.clone(), |id| self.summary(id)).await?;
        open.retain(|id| !found.contains_key(id));
        let found = read_unlisted(open.clone(), |id| read(&*self.objects, name::deleted(id), None, 0, Ok)).await?;
        open.retain(|id| !found.contains_key(id));
        if open.is_empty() {
            return Ok(Unrecorded::default());
        }

        let mut needed = Needed::default();
        read_unlisted(drafts, |id| self.draft(id)).await?.values().flatten().for_each(|draft| needed.add_draft(draft));
        let roots = self.read_listed(name::BACKUPS, |_| true, |id| self.root(id)).await?;
        roots.into_values().flatten().filter_map(Root::backup).for_each(|root| needed.add_root(&root));
        let missing = &owners(data.iter().filter(|object| !needed.has(&object.name))) & &open;
        Ok(Unrecorded { deleted: &open - &missing, missing })
    }
}
