//! A bucket whose requests run on other threads: signatures, checksums and TLS process every byte of an object.

use crate::{Background, Listed, Objects, Remote, StoreError, Versions};
use std::ops::Range;
use std::sync::Arc;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

pub(crate) struct Bucket {
    /// Where the requests run.
    pub env: Env,
    pub remote: Arc<Remote>,
    pub versions: Arc<dyn Versions>,
}

impl Objects for Bucket {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.put(name, bytes).await }))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.create(name, bytes).await }))
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.get(name, range, bytes_max).await }))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.list(prefix).await }))
    }

    fn list_starting_with(&self, prefix: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.list_starting_with(prefix, start).await }))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        let remote = Arc::clone(&self.remote);
        Box::pin(Background::run(&self.env, async move { remote.delete(names).await }))
    }

    fn versions(&self) -> Option<Arc<dyn Versions>> {
        Some(Arc::clone(&self.versions))
    }

    fn keeps_deleted(&self) -> bool {
        self.remote.keeps_deleted()
    }
}
