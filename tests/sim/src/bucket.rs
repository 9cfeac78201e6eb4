//! The bucket of the pools: a server that takes its time, is down or denies its objects for a while, and does not always store what it says it did.

use crate::canary::Canary;
use crate::executor::Dice;
use crate::world::{CLUSTER, World};
use raft_meta::{Command, Consensus, Tier};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_objects::{Listed, Objects, StoreError};
use xsan_serving::cold_tier::BucketOpener as Reach;
use xsan_types::{ErrorKind, PoolId};

/// Longest time that a request takes.
const ANSWERED_WITHIN: Duration = Duration::from_millis(40);
/// Every segment is longer than the mark of the place, without which nothing is believed to be missing.
const MARK_BYTES_MAX: usize = 1000;

/// The server.
pub struct Bucket {
    env: Env,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    dice: Mutex<Dice>,
    is_offline: AtomicBool,
    /// It answers, but finds no segment.
    denies: AtomicBool,
    /// Nothing goes wrong any more.
    is_kind: AtomicBool,
    /// It loses what it had.
    forgets: bool,
}

impl Bucket {
    /// An empty one.
    #[must_use]
    pub fn new(env: &Env, dice: Dice, canary: Canary) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            objects: Mutex::default(),
            dice: Mutex::new(dice),
            is_offline: AtomicBool::new(false),
            denies: AtomicBool::new(false),
            is_kind: AtomicBool::new(false),
            forgets: canary == Canary::BucketForgets,
        })
    }

    /// The way to it, wherever somebody says that it is.
    pub fn reach(self: &Arc<Self>) -> Reach {
        let bucket = Arc::clone(self);
        Arc::new(move |_| Ok(Arc::clone(&bucket) as Arc<dyn Objects>))
    }

    /// Whether it is offline or denies its objects, so that reads of cold data wait.
    pub fn is_failing(&self) -> bool {
        self.is_offline.load(Ordering::Relaxed) || self.denies.load(Ordering::Relaxed)
    }

    fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn chance(&self, per_mille: u64) -> bool {
        let is_kind = self.is_kind.load(Ordering::Relaxed);
        !is_kind && self.dice.lock().unwrap_or_else(PoisonError::into_inner).chance(per_mille)
    }

    fn call<T: Send + 'static>(
        &self,
        name: String,
        act: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> BoxFuture<'_, Result<T, StoreError>> {
        let micros = {
            let mut dice = self.dice.lock().unwrap_or_else(PoisonError::into_inner);
            dice.skewed(ANSWERED_WITHIN.as_micros() as u64)
        };
        Box::pin(async move {
            self.env.sleep(Duration::from_micros(micros)).await;
            let fails = self.is_offline.load(Ordering::Relaxed) || self.chance(20);
            // An error says nothing about whether it was done.
            let done = (!fails || self.chance(500)).then(|| act(self));
            match done {
                Some(done) if !fails => Ok(done),
                _ => Err(StoreError {
                    action: "ask",
                    name,
                    kind: ErrorKind::Unavailable,
                    source: "503 Slow Down".into(),
                }),
            }
        })
    }
}

impl Objects for Bucket {
    fn put(&self, name: String, mut bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.call(name.clone(), move |bucket| {
            if bucket.chance(50) {
                bytes.truncate(bytes.len() / 2);
            }
            bucket.objects().insert(name, bytes);
        })
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.call(name.clone(), move |bucket| bucket.objects().insert(name, bytes).is_none())
    }

    fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
        _: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.call(name.clone(), move |bucket| {
            let mut objects = bucket.objects();
            let denies = bucket.denies.load(Ordering::Relaxed);
            let bytes = objects.get(&name).filter(|bytes| !denies || bytes.len() <= MARK_BYTES_MAX)?;
            let range = range.unwrap_or(0..bytes.len() as u64);
            let part = |at: u64| bytes.len().min(at as usize);
            let found = bytes[part(range.start)..part(range.end)].to_vec();
            if bucket.forgets && bytes.len() > MARK_BYTES_MAX {
                // Whoever stored it has seen it.
                objects.remove(&name);
            }
            Some(found)
        })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        self.call(prefix.clone(), move |bucket| {
            let objects = bucket.objects();
            let denies = bucket.denies.load(Ordering::Relaxed);
            let listed = objects.iter().filter(|(name, _)| !denies && name.starts_with(&prefix));
            listed
                .map(|(name, bytes)| Listed { name: name.clone(), bytes: bytes.len() as u64, written_at: 0 })
                .collect()
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        let first = names.first().cloned().unwrap_or_default();
        self.call(first, move |bucket| names.iter().for_each(|name| drop(bucket.objects().remove(name))))
    }
}

/// Pools get a bucket, give it up and have it again, and its server comes and goes, until the guests end.
pub async fn run(world: Arc<World>, mut dice: Dice) {
    while xsan_tier::mark(&*world.bucket, CLUSTER).await.is_err() {}
    while !world.quiet.load(Ordering::Relaxed) {
        let pool = world.pools[dice.below(world.pools.len() as u64) as usize];
        set(&world, pool, dice.below(4) as u32).await;
        world.env.sleep(Duration::from_micros(dice.skewed(10_000_000))).await;
        if dice.chance(300) {
            let micros = dice.skewed(8_000_000);
            let fault = if micros.is_multiple_of(2) { &world.bucket.is_offline } else { &world.bucket.denies };
            fault.store(true, Ordering::Relaxed);
            world.env.sleep(Duration::from_micros(micros)).await;
            fault.store(false, Ordering::Relaxed);
        }
    }
    world.bucket.is_kind.store(true, Ordering::Relaxed);
    for &pool in &world.pools {
        while !set(&world, pool, 0).await {}
    }
}

/// Has what nobody touches for so long go to the bucket; 0: all of it comes back.
async fn set(world: &World, pool: PoolId, cold_after_seconds: u32) -> bool {
    let tier = Some(Tier { place: "s3://bucket".to_owned(), cold_after_seconds });
    let set = world.meta.link().propose(Command::SetTier { pool, tier }).await;
    world.executor.note(|| format!("what nobody touches for {cold_after_seconds} s leaves pool {pool}: {set:?}"));
    set.is_ok()
}
