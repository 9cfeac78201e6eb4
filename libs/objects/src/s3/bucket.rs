//! A bucket whose requests run on other threads: signatures, checksums and TLS process every byte of an object.

use super::versions::Api;
use crate::{Background, Inspected, Listed, Lock, Objects, StoreError, Version, Versions};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;

pub(crate) struct Bucket(pub Arc<Api>);

impl Bucket {
    fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<Api>) -> F,
    ) -> BoxFuture<'_, T> {
        Box::pin(Background::run(&self.0.env, work(Arc::clone(&self.0))))
    }
}

impl Objects for Bucket {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run(|api| async move { api.remote.put(name, bytes).await })
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.run(|api| async move { api.remote.create(name, bytes).await })
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.run(|api| async move { api.remote.get(name, range, bytes_max).await })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.run(|api| async move { api.remote.list(prefix).await })
    }

    fn list_starting_with(&self, prefix: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.run(|api| async move { api.remote.list_starting_with(prefix, start).await })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run(|api| async move { api.remote.delete(names).await })
    }

    fn versions(&self) -> Option<Arc<dyn Versions>> {
        Some(Arc::new(Self(Arc::clone(&self.0))))
    }

    fn keeps_deleted(&self) -> bool {
        self.0.remote.keeps_deleted()
    }
}

impl Versions for Bucket {
    fn list(&self, start: String) -> BoxFuture<'_, Result<Vec<Version>, StoreError>> {
        self.run(|api| async move { api.remote.attempt("list the versions of", &start, || api.list(&start)).await })
    }

    fn get(
        &self,
        version: Version,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.run(|api| async move { api.remote.get_version(&version.name, Some(&version.id), range, bytes_max).await })
    }

    fn inspect(&self, name: String, id: Option<String>) -> BoxFuture<'_, Result<Inspected, StoreError>> {
        self.run(|api| async move { api.remote.attempt("inspect", &name, || api.inspect(&name, id.clone())).await })
    }

    fn lock(&self, version: Version, lock: Lock, bypass: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run(
            |api| async move { api.remote.attempt("lock", &version.name, || api.lock(&version, lock, bypass)).await },
        )
    }

    fn delete(&self, version: Version) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run(|api| async move { api.remote.attempt("delete", &version.name, || api.delete(&version)).await })
    }

    fn locks_by_default(&self) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.run(|api| async move {
            api.remote.attempt("read", "the bucket's Object Lock settings", || api.locks_by_default()).await
        })
    }
}
