//! Any store of the crate `object_store`.

use crate::s3::{BadListing, Client, Refusal};
use crate::{Listed, Objects, StoreError};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, GetOptions, GetRange, ObjectMeta, ObjectStore, PutMode, PutPayload};
use std::collections::BTreeMap;
use std::future::{Future, ready};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_types::ErrorKind;

/// Before the second try; each later one waits twice as long.
const PAUSE: Duration = Duration::from_secs(1);
/// So long after its first failure a request is not tried again: a server that says nothing takes a minute each time.
const PATIENCE: Duration = Duration::from_secs(240);
/// A listing must name another object within this time. In a versioned bucket, many pages in a row can be empty.
const NEXT_NAME_WITHIN: Duration = Duration::from_secs(600);
/// The most names in one listing. So many packs hold 600 TiB.
const NAMES_MAX: usize = 20_000_000;

/// Objects on an [`ObjectStore`].
pub struct Remote {
    store: Arc<dyn ObjectStore>,
    env: Env,
    /// How often a request is tried anew, and signed anew.
    retries: u32,
    /// Whether anybody has answered. Until then the address is wrong, and waiting does not help.
    has_answered: AtomicBool,
    /// `None` if the store is not a bucket.
    client: Option<Client>,
    /// The same bucket without checksum headers and bulk deletion, which some servers reject.
    basic: Arc<dyn ObjectStore>,
    rejects_checksums: AtomicBool,
    rejects_bulk_delete: AtomicBool,
}

impl Remote {
    /// On `store`, which must list in order; what fails though it need not is tried `retries` times more.
    pub fn new(store: Arc<dyn ObjectStore>, env: Env, retries: u32) -> Self {
        let (has_answered, rejects_checksums, rejects_bulk_delete) = Default::default();
        let basic = Arc::clone(&store);
        Self { store, env, retries, has_answered, client: None, basic, rejects_checksums, rejects_bulk_delete }
    }

    pub(crate) fn on_s3(self, client: Client, basic: Arc<dyn ObjectStore>) -> Self {
        Self { client: Some(client), basic, ..self }
    }

    async fn write(&self, path: &Path, payload: &PutPayload, mode: PutMode) -> Result<(), Error> {
        let put = |store| ObjectStore::put_opts(store, path, payload.clone(), mode.clone().into());
        if self.rejects_checksums.load(Ordering::Relaxed) {
            return put(&*self.basic).await.map(drop);
        }
        match put(&*self.store).await {
            Err(error) if refusal(&error).is_some_and(Refusal::may_be_of_checksum_header) => {
                match put(&*self.basic).await {
                    // The header was not the cause.
                    Err(second) if refusal(&second).is_some_and(|second| second.kind() == ErrorKind::Invalid) => {
                        Err(error)
                    }
                    result => result.map(|_| self.rejects_checksums.store(true, Ordering::Relaxed)),
                }
            }
            result => result.map(drop),
        }
    }

    async fn remove(&self, names: &[String]) -> Result<(), Error> {
        if !self.rejects_bulk_delete.load(Ordering::Relaxed) {
            match delete_from(&*self.store, names).await {
                Err(error) if refusal(&error).is_some_and(Refusal::may_be_of_bulk_delete) => {}
                result => return result,
            }
        }
        delete_from(&*self.basic, names).await.map(|()| self.rejects_bulk_delete.store(true, Ordering::Relaxed))
    }

    async fn collect(&self, mut objects: BoxStream<'_, Result<ObjectMeta, Error>>) -> Result<Vec<Listed>, Error> {
        let bad = |cause: BadListing| Error::Generic { store: "S3", source: cause.into() };
        let mut found = BTreeMap::new();
        loop {
            let next = self.env.timeout(NEXT_NAME_WITHIN, objects.next()).await.filter(|_| found.len() < NAMES_MAX);
            let Some(meta) = next.ok_or_else(|| bad(BadListing::Endless))?.transpose()? else { break };
            let written_at = u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0);
            if found.insert(meta.location.to_string(), (meta.size, written_at)).is_some() {
                return Err(bad(BadListing::Repeated));
            }
        }
        Ok(found.into_iter().map(|(name, (bytes, written_at))| Listed { name, bytes, written_at }).collect())
    }

    pub(crate) async fn attempt<T, F: Future<Output = Result<T, Error>>>(
        &self,
        action: &'static str,
        name: &str,
        mut request: impl FnMut() -> F,
    ) -> Result<T, StoreError> {
        let (mut pause, mut failed_at) = (PAUSE, None);
        for tried in 0.. {
            let result = request().await.map_err(|error| failed(action, name, error));
            let is_answer = |error: &StoreError| {
                error.kind != ErrorKind::Unavailable || refusal(&*error.source).is_some_and(|it| !it.is_foreign())
            };
            if result.as_ref().err().is_none_or(is_answer) {
                self.has_answered.store(true, Ordering::Relaxed);
            }
            let now = self.env.now();
            let is_over = tried == self.retries
                || now.since(*failed_at.get_or_insert(now)) >= PATIENCE
                || !self.has_answered.load(Ordering::Relaxed);
            let error = match result {
                Err(error) if error.kind == ErrorKind::Unavailable && !is_over => error,
                result => return result,
            };
            tracing::warn!(%error, "object store request failed; retrying");
            self.env.sleep(pause).await;
            pause *= 2;
        }
        unreachable!("the last try returns")
    }

    /// As [`Objects::get`], for the version with this ID or else the current one.
    pub(crate) async fn get_version(
        &self,
        name: &str,
        id: Option<&str>,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        match self.attempt("read", name, || self.read(name, id, range.clone(), bytes_max)).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    async fn read(
        &self,
        name: &str,
        id: Option<&str>,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> Result<Vec<u8>, Error> {
        let path = Path::from(name);
        let whole = GetOptions { version: id.map(str::to_owned), ..GetOptions::default() };
        let options = GetOptions { range: range.clone().map(GetRange::Bounded), ..whole.clone() };
        let result = match self.store.get_opts(&path, options).await {
            Ok(result) => result,
            Err(error) if may_be_of_range(&error) && range.is_some() => {
                // Asking again does not help then: the object is cut short.
                let is_behind = |bytes| range.is_some_and(|range| range.start >= bytes);
                let size = self.store.get_opts(&path, GetOptions { head: true, ..whole }).await.map(|it| it.meta.size);
                return if size.is_ok_and(is_behind) { Ok(Vec::new()) } else { Err(error) };
            }
            Err(error) => return Err(error),
        };
        let bytes = result.range.end.saturating_sub(result.range.start);
        if bytes > bytes_max {
            let source = format!("the object has {bytes} bytes, more than the limit of {bytes_max}");
            return Err(Error::NotSupported { source: source.into() });
        }
        result.bytes().await.map(Vec::from)
    }
}

impl Objects for Remote {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        let payload = PutPayload::from(bytes);
        Box::pin(async move {
            let path = Path::from(name.as_str());
            self.attempt("write", &name, || self.write(&path, &payload, PutMode::Overwrite)).await
        })
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(async move {
            // Some stores ignore the condition, others do not know it: looking first is nearly as good there.
            if self.get(name.clone(), Some(0..1), 1).await?.is_some() {
                return Ok(false);
            }
            let path = Path::from(name.as_str());
            let payload = PutPayload::from(bytes);
            let request = || async {
                match self.write(&path, &payload, PutMode::Create).await {
                    Err(error) if knows_no_conditions(&error) => self.write(&path, &payload, PutMode::Overwrite).await,
                    result => result,
                }
            };
            match self.attempt("write", &name, request).await {
                Err(error) if error.kind == ErrorKind::Exists => Ok(false),
                result => result.map(|()| true),
            }
        })
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(async move { self.get_version(&name, None, range, bytes_max).await })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(async move {
            let path = Path::from(prefix.as_str());
            self.attempt("list", &prefix, || self.collect(self.store.list(Some(&path)))).await
        })
    }

    fn list_starting_with(&self, prefix: String, start: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(async move {
            let (path, after) = (Path::from(prefix.as_str()), Path::from(start.as_str()));
            let request = || {
                // Some servers ignore the offset.
                let objects =
                    self.store.list_with_offset(Some(&path), &after).try_filter(|it| ready(it.location > after));
                self.collect(objects.try_take_while(|it| ready(Ok(it.location.as_ref().starts_with(&start)))).boxed())
            };
            self.attempt("list", &prefix, request).await
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let first = names.first().cloned().unwrap_or_default();
            self.attempt("delete", &first, || self.remove(&names)).await
        })
    }

    fn keeps_deleted(&self) -> bool {
        self.client.as_ref().is_some_and(Client::saw_delete_marker)
    }
}

async fn delete_from(store: &dyn ObjectStore, names: &[String]) -> Result<(), Error> {
    let paths: Vec<_> = names.iter().map(|name| Ok(Path::from(name.as_str()))).collect();
    let mut deleted = store.delete_stream(stream::iter(paths).boxed());
    while let Some(result) = deleted.next().await {
        match result {
            Ok(_) | Err(Error::NotFound { .. }) => {}
            // Garage's word for one that is gone already. It is hidden in a text.
            Err(error) if error.to_string().contains("NoSuchKey") => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn failed(action: &'static str, name: &str, error: Error) -> StoreError {
    StoreError { action, name: name.to_owned(), kind: kind(&error), source: Box::new(error) }
}

fn kind(error: &Error) -> ErrorKind {
    match error {
        Error::NotFound { .. } => ErrorKind::NotFound,
        Error::AlreadyExists { .. } | Error::Precondition { .. } => ErrorKind::Exists,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::InvalidPath { .. } => {
            ErrorKind::Invalid
        }
        Error::NotSupported { .. } | Error::NotImplemented { .. } => ErrorKind::Corrupt,
        _ => (refusal(error).map(Refusal::kind))
            .or_else(|| bad_listing(error).map(|cause| cause.kind()))
            .or_else(|| io_kind(error))
            .unwrap_or(ErrorKind::Unavailable),
    }
}

type AnyError = dyn std::error::Error + 'static;

/// The first cause of a type, however deep.
fn cause<E: std::error::Error + 'static>(error: &AnyError) -> Option<&E> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|cause| cause.downcast_ref())
}

pub(crate) fn refusal(error: &AnyError) -> Option<&Refusal> {
    cause(error)
}

pub(crate) fn bad_listing(error: &AnyError) -> Option<&BadListing> {
    cause(error)
}

/// What the operating system said: a full file system is not cured by trying again.
fn io_kind(error: &AnyError) -> Option<ErrorKind> {
    let kind = xsan_env::error::kind(cause::<io::Error>(error)?);
    Some(kind).filter(|kind| matches!(kind, ErrorKind::NoSpace | ErrorKind::Invalid))
}

/// What the server or the operating system said, without the story around it; else all of it.
pub(crate) fn said(error: &AnyError) -> &dyn std::fmt::Display {
    match (refusal(error), bad_listing(error), cause::<io::Error>(error)) {
        (Some(refusal), ..) => refusal,
        (_, Some(listing), _) => listing,
        (.., Some(error)) => error,
        _ => error,
    }
}

/// Whether a range behind the end of an object may be why. Directories have no word of their own for that.
fn may_be_of_range(error: &Error) -> bool {
    let has_other_cause = || cause::<io::Error>(error).is_some() || matches!(error, Error::NotFound { .. });
    refusal(error).map_or_else(|| !has_other_cause(), Refusal::is_of_range)
}

/// Some stores ignore conditions on writes, others refuse them.
fn knows_no_conditions(error: &Error) -> bool {
    let is_refused = refusal(error).is_some_and(Refusal::is_of_unknown_feature);
    is_refused || matches!(error, Error::NotImplemented { .. } | Error::NotSupported { .. })
}
