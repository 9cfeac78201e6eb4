//! A repository in a versioned bucket as it was at an earlier time, before delete markers or tombstones hid its objects.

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
    /// The versions that listings have shown, by name.
    known: Cache<String, Version>,
}

/// The objects of a repository as of `millis` since 1970, read-only.
#[must_use]
pub fn as_of(versions: Arc<dyn Versions>, millis: u64) -> Arc<dyn Objects> {
    let known = cache::new(8, 16 << 10, |version: &Version| 2 * version.name.len() + version.id.len());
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

/// Of the versions of a pack or a part, newest first, the one that its backup wrote. Nothing of XSAN replaces it.
pub(super) fn original(versions: &[Version]) -> Option<&Version> {
    versions.iter().rfind(|version| version.bytes.is_some())
}

impl AsOf {
    async fn starting_with(&self, start: String) -> Result<Vec<Version>, StoreError> {
        let mut listed = self.versions.list(start).await?;
        listed.retain(|version| version.written_at / 1000 <= self.seconds);
        let existing = listed.chunk_by(|one, next| one.name == next.name).filter(|it| it[0].bytes.is_some());
        let is_data = |name: &str| name.starts_with(name::PACKS) || name.starts_with(name::INDEX);
        let chosen = existing
            .filter_map(|versions| if is_data(&versions[0].name) { original(versions) } else { versions.first() });
        Ok(chosen
            .cloned()
            .inspect(|version| self.known.insert(version.name.clone(), Arc::new(version.clone())))
            .collect())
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
        Box::pin(async move {
            let version = match self.known.get(&name) {
                Some(version) => Some(Version::clone(&version)),
                None => self.starting_with(name.clone()).await?.into_iter().find(|version| version.name == name),
            };
            match version {
                Some(version) => self.versions.get(version, range, bytes_max).await,
                None => Ok(None),
            }
        })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.list_starting_with(prefix.clone(), prefix)
    }

    fn list_starting_with(&self, _: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        let listed = |it: Version| Listed { name: it.name, bytes: it.bytes.unwrap_or(0), written_at: it.written_at };
        Box::pin(async move { Ok(self.starting_with(start).await?.into_iter().map(listed).collect()) })
    }
}
