//! The cold tier (RFC 0018): gives each pool the bucket that the metadata names.

use crate::lock;
use lsm_block::Cooling;
use raft_meta::{MetaState, Tier as Setting};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_cluster::report::{TierReport, Trouble};
use xsan_env::{Buf, Env, Registry};
use xsan_objects::{Objects, Place, S3Settings};
use xsan_pool::{Answer, Bucket, Pool};
use xsan_tier::{Requests, Tier};
use xsan_types::{ClusterId, PoolId, SegmentName, VolumeId};

/// Opens the bucket at a location, or returns the reason why it cannot.
pub type BucketOpener = Arc<dyn Fn(&str) -> Result<Arc<dyn Objects>, String> + Send + Sync>;

/// Opens real buckets, with the credentials in the environment of the process.
#[must_use]
pub fn system_opener(env: &Env) -> BucketOpener {
    let env = env.clone();
    Arc::new(move |place| {
        let place: Place = place.parse().map_err(|error: xsan_objects::PlaceError| error.to_string())?;
        if matches!(&place, Place::Directory(path) if path.is_relative()) {
            return Err("a bucket directory must be an absolute path that is the same on all hosts".to_owned());
        }
        let variable = |name: &str| std::env::var(name).ok();
        place.objects_at_once(&env, || S3Settings::from_variables(variable)).map_err(|error| error.to_string())
    })
}

/// A pool's bucket, opened on first use: its directory may be mounted later.
struct LazyBucket {
    opener: BucketOpener,
    place: String,
    make: Box<dyn Fn(Arc<dyn Objects>) -> Tier + Send + Sync>,
    tier: Mutex<Option<Tier>>,
}

impl LazyBucket {
    fn ask<T: Send + 'static>(&self, ask: impl FnOnce(&Tier) -> Answer<T>) -> Answer<T> {
        let mut tier = lock(&self.tier);
        if tier.is_none() {
            match (self.opener)(&self.place) {
                Ok(objects) => *tier = Some((self.make)(objects)),
                Err(reason) => return Box::pin(async move { Err(reason) }),
            }
        }
        ask(tier.as_ref().expect("just opened"))
    }

    fn requests(&self) -> Requests {
        lock(&self.tier).as_ref().map_or_else(Requests::default, Tier::requests)
    }
}

impl Bucket for LazyBucket {
    fn put(&self, segment: SegmentName, body: Vec<Buf>) -> Answer<()> {
        self.ask(|tier| tier.put(segment, body))
    }

    fn get(&self, segment: SegmentName, range: Range<u64>, is_fresh: bool) -> Answer<Option<Buf>> {
        self.ask(|tier| tier.get(segment, range, is_fresh))
    }

    fn delete(&self, segments: Vec<SegmentName>) -> Answer<()> {
        self.ask(|tier| tier.delete(segments))
    }

    fn list(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        self.ask(|tier| tier.list(volume))
    }
}

/// The buckets of this process's pools.
pub struct ColdTiers {
    env: Env,
    registry: Registry,
    opener: BucketOpener,
    /// The setting that was last applied to each pool, and its bucket.
    known: Mutex<BTreeMap<PoolId, (Setting, Arc<LazyBucket>)>>,
}

impl ColdTiers {
    /// Has no buckets yet.
    #[must_use]
    pub fn new(env: &Env, registry: &Registry, opener: BucketOpener) -> Self {
        Self { env: env.clone(), registry: registry.clone(), opener, known: Mutex::default() }
    }

    /// Checks that a location is the bucket of a cluster, or marks it as such if `is_new`.
    pub(crate) async fn mark(&self, place: &str, cluster: ClusterId, is_new: bool) -> Result<(), String> {
        let objects = (self.opener)(place)?;
        match is_new {
            true => xsan_tier::mark(&*objects, cluster).await,
            false => xsan_tier::has_mark(&*objects, cluster).await,
        }
    }

    /// Applies a pool's bucket setting from the metadata.
    pub fn follow(&self, view: &MetaState, id: PoolId, pool: &Pool) {
        let mut known = lock(&self.known);
        let wanted = view.tiers.get(&id);
        if known.get(&id).map(|(setting, _)| setting) == wanted {
            return;
        }
        let Some(wanted) = wanted else {
            known.remove(&id);
            return pool.set_cooling(Cooling::Never, None);
        };
        let (env, cluster) = (self.env.clone(), view.cluster);
        let (registry, name) = (self.registry.clone(), pool.name().to_owned());
        let bucket = Arc::new(LazyBucket {
            opener: Arc::clone(&self.opener),
            place: wanted.place.clone(),
            make: Box::new(move |objects| Tier::new(&env, objects, cluster, &registry, &name)),
            tier: Mutex::default(),
        });
        let cooling = match wanted.cold_after_seconds {
            0 => Cooling::Back,
            seconds => Cooling::After(Duration::from_secs(seconds.into())),
        };
        known.insert(id, (wanted.clone(), Arc::clone(&bucket)));
        pool.set_cooling(cooling, Some(bucket));
    }

    /// The state of each bucket.
    #[must_use]
    pub fn reports(&self, pools: &BTreeMap<PoolId, Arc<Pool>>) -> BTreeMap<PoolId, TierReport> {
        let (known, now) = (lock(&self.known), self.env.now());
        let report = |(id, (setting, bucket)): (&PoolId, &(Setting, Arc<LazyBucket>))| {
            let troubles = pools.get(id)?.bucket_troubles();
            let trouble = |(since, reason)| Trouble { seconds: now.since(since).as_secs(), reason };
            let (reads_fail, writes_fail) = (troubles.reads.map(trouble), troubles.writes.map(trouble));
            let cold_after_seconds = Some(setting.cold_after_seconds);
            Some((*id, TierReport { cold_after_seconds, requests: bucket.requests(), reads_fail, writes_fail }))
        };
        known.iter().filter_map(report).collect()
    }
}
