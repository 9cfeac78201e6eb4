//! A store in memory whose requests fail as told, and stores that wait at random before each.

use crate::support::env;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use xsan_backup::{Listed, Objects, Remote, StoreError};
use xsan_env::runtime::BoxFuture;
use xsan_types::{ErrorKind, Random};

pub fn memory() -> Arc<dyn Objects> {
    Arc::new(Remote::new(Arc::new(object_store::memory::InMemory::new()), env(), 0))
}

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is done and answered.
    Fine,
    /// It is not done.
    Refused,
    /// It is done, and the answer is lost.
    AnswerLost,
    /// Writes are not done, since there is no space.
    Full,
    /// A read finds no object.
    Denied,
    /// A listing is empty.
    Unlisted,
    /// Both.
    Hidden,
    /// A listing ends halfway.
    Cut,
}

type Plan = Box<dyn Fn(u64) -> Fate + Send + Sync>;

/// Objects whose n-th request has the fate that a plan gives it.
pub struct Faulty {
    inner: Arc<dyn Objects>,
    plan: Plan,
    /// Whether the process dies when it writes a root.
    dies_with_root: bool,
    is_dead: AtomicBool,
    pub requests: AtomicU64,
    /// The numbers of the requests that have failed or got a wrong answer.
    pub affected: Mutex<Vec<u64>>,
    /// Names that were written.
    pub written: Mutex<Vec<String>>,
}

impl Faulty {
    pub fn new(inner: &Arc<dyn Objects>, plan: impl Fn(u64) -> Fate + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self::with_plan(inner, Box::new(plan)))
    }

    /// Of a process that is killed when everything but the root is written.
    pub fn killed_at_root(inner: &Arc<dyn Objects>) -> Arc<Self> {
        Arc::new(Self { dies_with_root: true, ..Self::with_plan(inner, Box::new(|_| Fate::Fine)) })
    }

    fn with_plan(inner: &Arc<dyn Objects>, plan: Plan) -> Self {
        let (requests, written) = (AtomicU64::new(0), Mutex::new(Vec::new()));
        Self {
            inner: inner.clone(),
            plan,
            dies_with_root: false,
            is_dead: AtomicBool::new(false),
            requests,
            affected: Mutex::default(),
            written,
        }
    }

    async fn meet<T: Clone + PartialEq>(
        &self,
        is_write: bool,
        request: BoxFuture<'_, Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.meet_or_mislead(is_write, request, |_, answer| answer).await
    }

    async fn meet_or_mislead<T: Clone + PartialEq>(
        &self,
        is_write: bool,
        request: BoxFuture<'_, Result<T, StoreError>>,
        mislead: fn(Fate, T) -> T,
    ) -> Result<T, StoreError> {
        let number = self.requests.fetch_add(1, Ordering::SeqCst);
        let failed = |kind, text: &str| {
            self.affected.lock().unwrap().push(number);
            Err(StoreError { action: "meet", name: "a fault".into(), kind, source: text.to_owned().into() })
        };
        let fate = (self.plan)(number);
        match if self.is_dead.load(Ordering::SeqCst) { Fate::Refused } else { fate } {
            Fate::Refused => failed(ErrorKind::Unavailable, "refused"),
            Fate::Full if is_write => failed(ErrorKind::NoSpace, "full"),
            Fate::AnswerLost => {
                request.await?;
                failed(ErrorKind::Unavailable, "no answer")
            }
            Fate::Fine => request.await,
            fate => {
                let right = request.await?;
                let answer = mislead(fate, right.clone());
                self.affected.lock().unwrap().extend((answer != right).then_some(number));
                Ok(answer)
            }
        }
    }
}

impl Objects for Faulty {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.written.lock().unwrap().push(name.clone());
        Box::pin(self.meet(true, self.inner.put(name, bytes)))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.is_dead.fetch_or(self.dies_with_root, Ordering::SeqCst);
        Box::pin(self.meet(true, self.inner.create(name, bytes)))
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(self.meet_or_mislead(false, self.inner.get(name, range, bytes_max), |fate, found| {
            found.filter(|_| !matches!(fate, Fate::Denied | Fate::Hidden))
        }))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(self.meet_or_mislead(false, self.inner.list(prefix), |fate, mut listed| {
            match fate {
                Fate::Unlisted | Fate::Hidden => listed.clear(),
                Fate::Cut => listed.truncate(listed.len() / 2),
                _ => {}
            }
            listed
        }))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.meet(false, self.inner.delete(names)))
    }
}

/// Omits one object from all listings, and ignores the condition of [`Objects::create`] as some servers do.
pub struct Sloppy {
    pub inner: Arc<dyn Objects>,
    pub omitted: String,
}

impl Objects for Sloppy {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.put(name, bytes)
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(async move {
            let is_new = self.inner.get(name.clone(), Some(0..1), 1).await?.is_none();
            if is_new { self.inner.put(name, bytes).await.map(|()| true) } else { Ok(false) }
        })
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.inner.get(name, range, bytes_max)
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(async move {
            Ok(self.inner.list(prefix).await?.into_iter().filter(|object| object.name != self.omitted).collect())
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.delete(names)
    }
}

/// Has something happen before the first request of a kind for names that begin so: `list packs/`.
pub struct Before {
    inner: Arc<dyn Objects>,
    request: &'static str,
    skipped: u64,
    seen: AtomicU64,
    happens: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl Before {
    pub fn new(inner: &Arc<dyn Objects>, request: &'static str, happens: BoxFuture<'static, ()>) -> Arc<Self> {
        Self::nth(0, inner, request, happens)
    }

    /// The same after so many such requests.
    pub fn nth(
        skipped: u64,
        inner: &Arc<dyn Objects>,
        request: &'static str,
        happens: BoxFuture<'static, ()>,
    ) -> Arc<Self> {
        Arc::new(Self {
            inner: inner.clone(),
            request,
            skipped,
            seen: AtomicU64::new(0),
            happens: Mutex::new(Some(happens)),
        })
    }

    async fn meet<T>(&self, kind: &str, name: String, request: BoxFuture<'_, T>) -> T {
        let is_it = format!("{kind} {name}").starts_with(self.request)
            && self.seen.fetch_add(1, Ordering::SeqCst) == self.skipped;
        let happens = if is_it { self.happens.lock().unwrap().take() } else { None };
        if let Some(happens) = happens {
            happens.await;
        }
        request.await
    }
}

impl Objects for Before {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.meet("put", name.clone(), self.inner.put(name, bytes)))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(self.meet("create", name.clone(), self.inner.create(name, bytes)))
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(self.meet("get", name.clone(), self.inner.get(name, range, bytes_max)))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(self.meet("list", prefix.clone(), self.inner.list(prefix)))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        let first = names.first().cloned().unwrap_or_default();
        Box::pin(self.meet("delete", first, self.inner.delete(names)))
    }
}

/// Lets others go first, for a random while before each request.
pub struct Hesitant {
    inner: Arc<dyn Objects>,
    random: Mutex<Random>,
    patience: u64,
}

impl Hesitant {
    pub fn new(inner: &Arc<dyn Objects>, seed: u64, patience: u64) -> Arc<Self> {
        Arc::new(Self { inner: inner.clone(), random: Mutex::new(Random::new(seed)), patience })
    }

    async fn wait<T>(&self, request: BoxFuture<'_, T>) -> T {
        let turns = self.random.lock().unwrap().below(self.patience);
        for _ in 0..turns {
            xsan_env::yield_now().await;
        }
        request.await
    }
}

impl Objects for Hesitant {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.wait(self.inner.put(name, bytes)))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(self.wait(self.inner.create(name, bytes)))
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        Box::pin(self.wait(self.inner.get(name, range, bytes_max)))
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        Box::pin(self.wait(self.inner.list(prefix)))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.wait(self.inner.delete(names)))
    }
}

/// Names of all objects, without the head and the marks of completion and deletion.
pub async fn names(objects: &Arc<dyn Objects>) -> Vec<String> {
    let mut names = all_names(objects).await;
    names.retain(|name| !is_mark(name));
    names
}

/// Whether it is a mark of completion or deletion, which release 0.2.0 does not write.
pub fn is_mark(name: &str) -> bool {
    name.starts_with("deleted/") || name.ends_with("/ffffffff-0")
}

pub async fn copy(objects: &Arc<dyn Objects>) -> Arc<dyn Objects> {
    let copy = memory();
    for Listed { name, .. } in objects.list(String::new()).await.unwrap() {
        copy.put(name.clone(), objects.get(name, None, u64::MAX).await.unwrap().unwrap()).await.unwrap();
    }
    copy
}

/// Names of all objects, without the head and the end marks that killed processes leave for an hour.
pub async fn all_names(objects: &Arc<dyn Objects>) -> Vec<String> {
    let mut names = Vec::new();
    for prefix in ["backups/", "drafts/", "packs/", "index/", "prunes/", "damaged/", "guests/", "deleted/"] {
        names.extend(objects.list(prefix.into()).await.unwrap().into_iter().map(|object| object.name));
    }
    names.retain(|name| !name.contains("/z-"));
    names.sort();
    names
}
