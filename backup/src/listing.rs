//! Finds all objects of one kind, in a store that may omit or deny some (docs/design/object-storage.md#incomplete-listings).

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::repository::{Repository, SMALL_AT_ONCE};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_objects::Listed;

/// An end mark of this age was left by a process that was killed.
const STALE_AFTER_MILLIS: u64 = 3600 * 1000;

/// Objects by their IDs, or why they cannot be read.
pub(crate) type Contents<T> = BTreeMap<BackupId, Result<T, Fault>>;

impl Repository {
    /// The same repository, for decisions about deleting: a listing fails unless it is shown to reach its end. That takes the
    /// right to write.
    #[must_use]
    pub fn with_checked_listings(&self) -> Self {
        self.with_end_marks(self.env.random())
    }

    /// `first` must be random.
    pub(crate) fn with_end_marks(&self, first: u64) -> Self {
        Self { next_end_mark: Some(Arc::new(AtomicU64::new(first))), ..self.clone() }
    }

    /// The objects below one of [`name::PREFIXES`].
    pub(crate) async fn listing(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let Some(next) = &self.next_end_mark else { return Ok(self.objects.list(prefix.into()).await?) };
        let own = name::end_mark(prefix, next.fetch_add(1, Ordering::Relaxed));
        self.objects.put(own.clone(), Vec::new()).await?;
        let mut listed = self.objects.list(prefix.into()).await?;
        let marks: Vec<Listed> = listed.extract_if(.., |object| name::is_end_mark(&object.name)).collect();
        let now = marks.iter().find(|mark| mark.name == own).map(|mark| mark.written_at);
        let is_stale = |mark: &Listed| now.is_some_and(|now| now.abs_diff(mark.written_at) > STALE_AFTER_MILLIS);
        let done = marks.into_iter().filter(is_stale).map(|mark| mark.name).chain([own]).collect();
        // Credentials that may only add objects suffice to create a repository.
        if let Err(error) = self.delete(done).await {
            tracing::info!(%error, "cannot remove the end mark of a listing");
        }
        now.map(|_| listed).ok_or_else(|| Error::ListingIncomplete(prefix.to_owned()))
    }

    /// The IDs of the roots, drafts or guest records.
    pub(crate) async fn ids(&self, prefix: &str) -> Result<BTreeSet<BackupId>, Error> {
        Ok(self.listing(prefix).await?.iter().filter_map(|object| name::parse_id(&object.name, prefix)).collect())
    }

    /// Reads the wanted ones. One that is not found was deleted only if a later listing lacks it too. Otherwise it is
    /// [`Fault::Missing`].
    pub(crate) async fn read_listed<T, F: Future<Output = Result<Result<T, Fault>, Error>>>(
        &self,
        prefix: &str,
        is_wanted: impl Fn(&BackupId) -> bool,
        read: impl Fn(BackupId) -> F,
    ) -> Result<Contents<T>, Error> {
        let mut ids = self.ids(prefix).await?;
        ids.retain(is_wanted);
        let mut contents = read_each(ids, &read).await?;
        let is_missing = |content: &Result<T, Fault>| matches!(content, Err(Fault::Missing));
        if contents.values().any(is_missing) {
            let mut ids = self.ids(prefix).await?;
            ids.retain(|id| contents.get(id).is_some_and(is_missing));
            contents.retain(|_, content| !is_missing(content));
            contents.extend(read_each(ids, &read).await?);
        }
        Ok(contents)
    }
}

/// Reads objects that no listing has named, and omits those that are not found.
pub(crate) async fn read_unlisted<T, F: Future<Output = Result<Result<T, Fault>, Error>>>(
    ids: BTreeSet<BackupId>,
    read: impl Fn(BackupId) -> F,
) -> Result<Contents<T>, Error> {
    let mut contents = read_each(ids, &read).await?;
    contents.retain(|_, content| !matches!(content, Err(Fault::Missing)));
    Ok(contents)
}

async fn read_each<T, F: Future<Output = Result<Result<T, Fault>, Error>>>(
    ids: BTreeSet<BackupId>,
    read: &impl Fn(BackupId) -> F,
) -> Result<Contents<T>, Error> {
    let reads = stream::iter(ids).map(|id| {
        let content = read(id);
        async move { content.await.map(|content| (id, content)) }
    });
    reads.buffer_unordered(SMALL_AT_ONCE).try_collect().await
}
