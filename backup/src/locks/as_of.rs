//! A repository in a versioned bucket with the backups that it had got by an earlier time
//! (docs/design/object-lock.md#reading-as-of-a-time).

use crate::error::Error;
use crate::format::name;
use crate::reader::cache::{self, Cache};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_objects::{Listed, Objects, StoreError, Version, Versions};
use xsan_types::ErrorKind;

struct AsOf {
    versions: Arc<dyn Versions>,
    /// Whole seconds, as servers report them.
    seconds: u64,
    /// The [`candidates`] of the objects that listings have shown, by name.
    known: Cache<String, Vec<Version>>,
}

/// The objects of a repository as of `millis` since 1970, read-only.
pub fn as_of(versions: Arc<dyn Versions>, millis: u64) -> Arc<dyn Objects> {
    let known =
        cache::new(8, 16 << 10, |all: &Vec<Version>| all.iter().map(|it| 2 * it.name.len() + it.id.len()).sum());
    Arc::new(AsOf { versions, seconds: millis / 1000, known })
}

/// When the head of a repository got the delete marker that hides it, if it has one and the bucket still has the head.
pub async fn deleted_at(objects: &dyn Objects) -> Result<Option<u64>, Error> {
    let Some(versions) = objects.versions() else { return Ok(None) };
    let mut listed = super::policy::supported(versions.list(name::HEAD.into()).await)?.unwrap_or_default();
    listed.retain(|version| version.name == name::HEAD);
    let markers = listed.iter().position(|version| version.bytes.is_some()).unwrap_or(0);
    Ok(listed[..markers].last().map(|marker| marker.written_at))
}

/// Whether a version has content, and for a pack also the size in its name.
pub(super) fn may_be_intact(version: &Version) -> bool {
    version.bytes.is_some_and(|bytes| name::parse_pack(&version.name).is_none_or(|(.., named)| named == bytes))
}

/// The version that a plain read would have found at that second, if the dates are right.
fn current(versions: &[Version], seconds: u64) -> Option<&Version> {
    versions.iter().find(|version| version.written_at / 1000 <= seconds).filter(|version| version.bytes.is_some())
}

/// The versions of one object that may have its content as of a second, the likeliest first; none if it is not in that view.
/// `versions` begin with the newest.
fn candidates(versions: &[Version], seconds: u64) -> Vec<Version> {
    let (name, is_early) = (&versions[0].name, |version: &&Version| version.written_at / 1000 <= seconds);
    let is_data = name::parse_pack(name).is_some_and(|(.., bytes)| bytes > 0) || name::parse_part(name).is_some();
    let is_record =
        [name::BACKUPS, name::GUESTS, name::GUEST_FILES].iter().any(|it| name::parse_id(name, it).is_some());
    let intact = versions.iter().filter(|version| may_be_intact(version));
    let found: Vec<&Version> = if name == name::HEAD {
        // A prefix may have had several repositories.
        intact.clone().filter(is_early).chain(intact.rev().filter(|it| !is_early(it))).collect()
    } else if is_data || is_record && intact.clone().any(|it| is_early(&it)) {
        intact.rev().collect()
    } else {
        // Marks and drafts are never locked.
        current(versions, seconds).into_iter().collect()
    };
    found.into_iter().cloned().collect()
}

impl AsOf {
    /// The candidates of each object whose name begins so.
    async fn starting_with(&self, start: String) -> Result<Vec<Arc<Vec<Version>>>, StoreError> {
        // These listings look for backups without a root, and must not find the later ones.
        let is_search = [name::PACKS, name::INDEX].contains(&start.as_str());
        let listed = self.versions.list(start).await?;
        let objects = listed.chunk_by(|one, next| one.name == next.name);
        let all = objects
            .filter(|it| !is_search || current(it, self.seconds).is_some())
            .map(|it| Arc::new(candidates(it, self.seconds)));
        Ok(all
            .filter(|it| !it.is_empty())
            .inspect(|it| self.known.insert(it[0].name.clone(), Arc::clone(it)))
            .collect())
    }

    async fn read(
        &self,
        name: String,
        number: usize,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let all = match self.known.get(&name) {
            Some(all) => all,
            None => {
                self.starting_with(name.clone()).await?.into_iter().find(|it| it[0].name == name).unwrap_or_default()
            }
        };
        let fitting = all.iter().filter(|version| range.is_some() || version.bytes <= Some(bytes_max)).nth(number);
        let Some(version) = fitting.cloned() else { return Ok(None) };
        // A version that has expired since the listing must not hide the next one.
        Ok(Some(self.versions.get(version, range, bytes_max).await?.unwrap_or_default()))
    }

    fn refuse<T: Send + 'static>(action: &'static str, name: String) -> BoxFuture<'static, Result<T, StoreError>> {
        let source = "a repository is read-only as of an earlier time".into();
        Box::pin(std::future::ready(Err(StoreError { action, name, kind: ErrorKind::Invalid, source })))
    }
}

impl Objects for AsOf {
    fn put(&self, name: String, _: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        Self::refuse("write", name)
    }

    fn create(&self, name: String, _: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Self::refuse("write", name)
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        Self::refuse("delete", names.into_iter().next().unwrap_or_default())
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(self.read(name, 0, range, bytes_max))
    }

    fn get_alternative(
        &self,
        name: String,
        number: usize,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(self.read(name, number + 1, range, bytes_max))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.list_starting_with(prefix.clone(), prefix)
    }

    fn list_starting_with(&self, _: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        let listed = |all: Arc<Vec<Version>>| {
            let bytes = all.iter().filter_map(|version| version.bytes).max().unwrap_or(0);
            Listed { name: all[0].name.clone(), bytes, written_at: all[0].written_at }
        };
        Box::pin(async move { Ok(self.starting_with(start).await?.into_iter().map(listed).collect()) })
    }
}
