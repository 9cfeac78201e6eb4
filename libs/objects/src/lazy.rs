//! A store that is opened on first use.

use crate::place::Patience;
use crate::{Listed, Objects, Place, StoreError, Unfinished};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OnceCell;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

pub(crate) struct Lazy {
    env: Env,
    place: Place,
    objects: OnceCell<Arc<dyn Objects>>,
}

impl Lazy {
    pub fn new(env: &Env, place: &Place) -> Self {
        Self { env: env.clone(), place: place.clone(), objects: OnceCell::new() }
    }

    /// After a failure, the next request tries again.
    async fn opened(&self) -> Result<&dyn Objects, StoreError> {
        let opened = self.objects.get_or_try_init(|| self.place.open_as(&self.env, None, Patience::SHORT)).await;
        opened.map(|objects| &**objects).map_err(|error| {
            let kind = error.kind();
            let source = match error {
                crate::PlaceError::Refused { source, .. } => source,
                crate::PlaceError::Setting { problem, advice } => format!("{problem}; {advice}").into(),
                error => error.into(),
            };
            StoreError { action: "open", name: self.place.to_string(), kind, source }
        })
    }
}

impl Objects for Lazy {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move { self.opened().await?.put(name, bytes).await })
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(async move { self.opened().await?.create(name, bytes).await })
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(async move { self.opened().await?.get(name, range, bytes_max).await })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(async move { self.opened().await?.list(prefix).await })
    }

    fn list_starting_with(&self, prefix: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(async move { self.opened().await?.list_starting_with(prefix, start).await })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move { self.opened().await?.delete(names).await })
    }

    fn list_unfinished(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Unfinished>, StoreError>> {
        Box::pin(async move { self.opened().await?.list_unfinished(prefix).await })
    }

    fn make_private(&self, prefix: String) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move { self.opened().await?.make_private(prefix).await })
    }

    fn keeps_deleted(&self) -> bool {
        self.objects.get().is_some_and(|objects| objects.keeps_deleted())
    }
}
