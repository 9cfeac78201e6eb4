//! What [`Repository::verify`] has found is remembered at the place, for backups and prunes that come later.

use crate::error::Error;
use crate::format::name::{self, BackupId};
use crate::repository::Repository;
use crate::verify::{Depth, Report};
use std::collections::BTreeSet;

impl Repository {
    /// Marks the backups that a look of this depth has found damaged, and takes the marks of sound ones away.
    ///
    /// # Errors
    /// Those of the store, such as one that may only be read.
    pub async fn remember(&self, depth: Depth, report: &Report) -> Result<(), Error> {
        for damaged in &report.damaged {
            self.objects.put(name::damaged(damaged.id, depth), Vec::new()).await?;
        }
        let sound: BTreeSet<BackupId> = report.sound.iter().copied().collect();
        // Whoever has not read the content cannot know that it is sound again.
        let is_over = |&(id, found_by): &(BackupId, Depth)| sound.contains(&id) && found_by <= depth;
        let over = self.marks().await?.into_iter().filter(is_over);
        self.delete(over.map(|(id, found_by)| name::damaged(id, found_by)).collect()).await
    }

    /// The marks of damage. Of those of one backup, the deepest look is last.
    pub(crate) async fn marks(&self) -> Result<BTreeSet<(BackupId, Depth)>, Error> {
        let listed = self.listing(name::DAMAGED).await?;
        Ok(listed.iter().filter_map(|object| name::parse_damaged(&object.name)).collect())
    }
}
