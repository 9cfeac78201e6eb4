//! Buckets of pools (RFC 0018), as the metadata has them and this host reaches them.

use lsm_block::Cooling;
use raft_meta::{MetaState, Tier as Setting};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
pub use xsan_cluster::report::{TierReport, Trouble};
use xsan_env::{Buf, Env, Registry};
use xsan_objects::{Objects, Place, S3Settings};
use xsan_pool::{Answer, Bucket, Pool};
use xsan_tier::{Requests, Tier};
use xsan_types::{ClusterId, PoolId, SegmentName, VolumeId};

/// How a process reaches a place, or why it does not.
pub type Reach = Arc<dyn Fn(&str) -> Result<Arc<dyn Objects>, String> + Send + Sync>;

/// As the machine does: with the credentials in the environment of the process.
#[must_use]
pub fn of_machine(env: &Env) -> Reach {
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

/// A pool's bucket, reached when it is needed: a directory may be mounted later.
struct Reached {
    reach: Reach,
    place: String,
    make: Box<dyn Fn(Arc<dyn Objects>) -> Tier + Send + Sync>,
    tier: Mutex<Option<Tier>>,
}

impl Reached {
    fn ask<T: Send + 'static>(&self, ask: impl FnOnce(&Tier) -> Answer<T>) -> Answer<T> {
        let mut tier = self.tier.lock().unwrap_or_else(PoisonError::into_inner);
        if tier.is_none() {
            match (self.reach)(&self.place) {
                Ok(objects) => *tier = Some((self.make)(objects)),
                Err(reason) => return Box::pin(async move { Err(reason) }),
            }
        }
        ask(tier.as_ref().expect("just reached"))
    }

    fn requests(&self) -> Requests {
        self.tier.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map_or_else(Requests::default, Tier::requests)
    }
}

impl Bucket for Reached {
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

/// Those of a process.
pub struct Tiers {
    env: Env,
    registry: Registry,
    reach: Reach,
    /// By pool, what was set last.
    known: Mutex<BTreeMap<PoolId, (Setting, Arc<Reached>)>>,
}

impl Tiers {
    /// None yet.
    #[must_use]
    pub fn new(env: &Env, registry: &Registry, reach: Reach) -> Self {
        Self { env: env.clone(), registry: registry.clone(), reach, known: Mutex::default() }
    }

    /// Looks whether a place is the bucket of a cluster, and makes it that if it is new; else says what is wrong with it.
    pub(super) async fn mark(&self, place: &str, cluster: ClusterId, is_new: bool) -> Result<(), String> {
        let objects = (self.reach)(place)?;
        match is_new {
            true => xsan_tier::mark(&*objects, cluster).await,
            false => xsan_tier::has_mark(&*objects, cluster).await,
        }
    }

    /// Gives a pool the bucket that the metadata says.
    pub fn follow(&self, view: &MetaState, id: PoolId, pool: &Pool) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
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
        let bucket = Arc::new(Reached {
            reach: Arc::clone(&self.reach),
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

    /// What is told of them.
    #[must_use]
    pub fn told(&self, pools: &BTreeMap<PoolId, Arc<Pool>>) -> BTreeMap<PoolId, TierReport> {
        let (known, now) = (self.known.lock().unwrap_or_else(PoisonError::into_inner), self.env.now());
        let told = |(id, (setting, bucket)): (&PoolId, &(Setting, Arc<Reached>))| {
            let troubles = pools.get(id)?.bucket_troubles();
            let told = |(since, reason)| Trouble { seconds: now.since(since).as_secs(), reason };
            let (reads_fail, writes_fail) = (troubles.reads.map(told), troubles.writes.map(told));
            let cold_after_seconds = Some(setting.cold_after_seconds);
            Some((*id, TierReport { cold_after_seconds, requests: bucket.requests(), reads_fail, writes_fail }))
        };
        known.iter().filter_map(told).collect()
    }
}
