//! A directory as a store. Each operation runs on one of the directory's own threads.

use super::{Threads, files};
use crate::progress::STALLED_AFTER;
use crate::{Listed, Objects, StoreError, Unfinished};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::ErrorKind;

pub(crate) struct Directory {
    env: Env,
    root: Arc<Path>,
    threads: Arc<Threads>,
    /// An operation fails after this time without progress.
    limit: Duration,
}

impl Directory {
    /// Does not access the path.
    pub fn new(env: &Env, root: &Path, limit: Duration) -> Self {
        Self { env: env.clone(), root: root.into(), threads: Threads::of(root), limit }
    }

    /// Checks that the directory exists.
    pub async fn check(&self) -> io::Result<()> {
        let root = Arc::clone(&self.root);
        self.threads.run(&self.env, STALLED_AFTER, move |_| files::check_root(&root)).await?
    }

    fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        name: String,
        work: impl FnOnce(&Path, &str, &dyn Fn()) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, StoreError>> {
        let (root, object) = (Arc::clone(&self.root), name.clone());
        Box::pin(async move {
            let done = self.threads.run(&self.env, self.limit, move |progress| work(&root, &object, progress)).await;
            done.and_then(|done| done).map_err(|error| {
                let kind = match xsan_env::error::kind(&error) {
                    kind @ (ErrorKind::NoSpace | ErrorKind::Invalid | ErrorKind::Corrupt) => kind,
                    _ => ErrorKind::Unavailable,
                };
                StoreError { action, name, kind, source: error.into() }
            })
        })
    }
}

impl Objects for Directory {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run("write", name, move |root, name, progress| files::write(root, name, &bytes, true, progress).map(drop))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.run("write", name, move |root, name, progress| files::write(root, name, &bytes, false, progress))
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.run("read", name, move |root, name, progress| files::read(root, name, range, bytes_max, progress))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.run("list", prefix, files::list)
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        let first = names.first().cloned().unwrap_or_default();
        self.run("delete", first, move |root, _, progress| files::delete(root, &names, progress))
    }

    fn list_unfinished(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Unfinished>, StoreError>> {
        self.run("list", prefix, files::list_unfinished)
    }

    fn make_private(&self, prefix: String) -> BoxFuture<'_, Result<(), StoreError>> {
        self.run("restrict access to", prefix, |root, prefix, _| files::make_private(root, prefix))
    }
}
