//! The cold tier (docs/design/object-storage.md#cold-tier): gives each pool the bucket that the metadata names.

mod check;
mod others;

pub(crate) use self::check::{CheckTier, watch};
use self::others::Others;
pub(crate) use self::others::ReadCold;
use lsm_block::Cooling;
use raft_meta::{MetaState, Tier as Setting};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_cluster::cold_readers::{Unshared, tier_in_force};
use xsan_cluster::peers::Peers;
use xsan_cluster::report::{TierReport, Trouble};
use xsan_env::{Buf, Env, Moment, Mutex, Registry};
use xsan_objects::{Objects, Place};
use xsan_pool::{Answer, Bucket, Pool};
use xsan_tier::{Requests, Tier};
use xsan_types::{ClusterId, PoolId, SegmentName, VolumeId};

/// Delay before the next attempt to make a directory private. It doubles with each failure.
const PRIVACY_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));

/// Returns the bucket at a location, or the reason why the location is invalid. It must not block, so it does not access the
/// location.
pub type BucketOpener = Arc<dyn Fn(&str) -> Result<Arc<dyn Objects>, String> + Send + Sync>;

/// Opens real buckets, with the credentials in the environment of the process.
pub fn system_opener(env: &Env) -> BucketOpener {
    let env = env.clone();
    Arc::new(move |place| {
        let place: Place = place.parse().map_err(|error: xsan_objects::PlaceError| error.to_string())?;
        if matches!(&place, Place::Directory(path) if path.is_relative()) {
            return Err("a bucket directory must be an absolute path that is the same on all hosts".to_owned());
        }
        Ok(place.open_lazily(&env))
    })
}

/// A pool's bucket, created on first use.
struct LazyBucket {
    opener: BucketOpener,
    place: String,
    make: Box<dyn Fn(Arc<dyn Objects>) -> Tier + Send + Sync>,
    tier: Mutex<Option<Tier>>,
    others: Arc<Others>,
}

impl LazyBucket {
    fn ask<T: Send + 'static>(&self, ask: impl FnOnce(&Tier) -> Answer<T>) -> Answer<T> {
        let mut tier = self.tier.lock();
        if tier.is_none() {
            match (self.opener)(&self.place) {
                Ok(objects) => *tier = Some((self.make)(objects)),
                Err(reason) => return Box::pin(async move { Err(reason) }),
            }
        }
        ask(tier.as_ref().expect("just opened"))
    }

    fn requests(&self) -> Requests {
        self.tier.lock().as_ref().map_or_else(Requests::default, Tier::requests)
    }

    fn read_trouble(&self) -> Option<(Moment, String)> {
        self.tier.lock().as_ref()?.read_trouble()
    }
}

/// Makes a directory private even if no volume uses it. Retries while it is not mounted, until the bucket is dropped.
async fn make_private(env: Env, bucket: Weak<LazyBucket>, cluster: ClusterId) {
    let mut delay = PRIVACY_BACKOFF.0;
    while let Some(Ok(objects)) = bucket.upgrade().map(|bucket| (bucket.opener)(&bucket.place)) {
        let Err(error) = xsan_tier::make_private(&*objects, cluster).await else { return };
        tracing::warn!(%error, "cannot make the cold tier's directory private");
        if error.kind != xsan_types::ErrorKind::Unavailable {
            return;
        }
        env.sleep(delay).await;
        delay = (delay * 2).min(PRIVACY_BACKOFF.1);
    }
}

impl Bucket for LazyBucket {
    fn put(&self, segment: SegmentName, body: Vec<Buf>) -> Answer<()> {
        self.ask(|tier| tier.put(segment, body))
    }

    fn get(&self, segment: SegmentName, range: Range<u64>, is_fresh: bool) -> Answer<Option<Buf>> {
        let here = self.ask(|tier| tier.get(segment, range.clone(), is_fresh));
        Box::pin(Arc::clone(&self.others).read(here, segment, range, is_fresh))
    }

    fn confirm_shared(&self, segment: SegmentName, offset: u64, tail: Vec<u8>) -> Answer<()> {
        Box::pin(Arc::clone(&self.others).confirm(segment, offset, tail))
    }

    fn confirm_missing(&self, segment: SegmentName) -> Result<(), String> {
        self.tier.lock().as_ref().map_or(Ok(()), |tier| tier.confirm_missing(segment))
    }

    fn probe(&self) -> Answer<()> {
        self.ask(Tier::probe)
    }

    fn delete(&self, segments: Vec<SegmentName>) -> Answer<()> {
        self.ask(|tier| tier.delete(segments))
    }

    fn list(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        self.ask(|tier| tier.list(volume))
    }

    fn peek(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        self.ask(|tier| tier.peek(volume))
    }
}

/// The buckets of this process's pools.
pub struct ColdTiers {
    env: Env,
    registry: Registry,
    opener: BucketOpener,
    peers: Arc<dyn Peers>,
    known: Mutex<BTreeMap<PoolId, Applied>>,
}

/// What was last applied to a pool.
struct Applied {
    setting: Setting,
    unshared: Option<Unshared>,
    bucket: Arc<LazyBucket>,
}

impl ColdTiers {
    /// Has no buckets yet.
    pub fn new(env: &Env, registry: &Registry, opener: BucketOpener, peers: &Arc<dyn Peers>) -> Self {
        Self { env: env.clone(), registry: registry.clone(), opener, peers: Arc::clone(peers), known: Mutex::default() }
    }

    /// Handles [`ReadCold`].
    pub(crate) async fn read_here(&self, ReadCold { pool, segment, range, is_fresh }: ReadCold) -> Option<Vec<u8>> {
        let length = range.end.checked_sub(range.start).filter(|length| *length <= xsan_tier::PIECE_BYTES);
        let bucket = length.and(self.known.lock().get(&pool).map(|applied| Arc::clone(&applied.bucket)))?;
        let found = bucket.ask(|tier| tier.get(segment, range, is_fresh)).await.ok()?;
        Some(found.map_or_else(Vec::new, |bytes| bytes.to_vec()))
    }

    /// Applies a pool's bucket setting from the metadata.
    pub fn follow(&self, view: &MetaState, id: PoolId, pool: &Pool) {
        let mut known = self.known.lock();
        let Some((wanted, in_force)) = view.tiers.get(&id).zip(tier_in_force(view, id)) else {
            if known.remove(&id).is_some() {
                pool.set_cooling(Cooling::Never, None);
            }
            return;
        };
        let unshared = Unshared::of(view, id);
        if let Some(applied) = known.get(&id).filter(|it| it.setting == *wanted && it.unshared == unshared) {
            return applied.bucket.others.follow(view);
        }
        let (env, cluster) = (self.env.clone(), view.cluster);
        let (registry, name) = (self.registry.clone(), pool.name().to_owned());
        let bucket = Arc::new(LazyBucket {
            opener: Arc::clone(&self.opener),
            place: wanted.place.clone(),
            make: Box::new(move |objects| Tier::new(&env, objects, cluster, &registry, &name)),
            tier: Mutex::default(),
            others: Others::new(&self.peers, view, id),
        });
        if matches!(wanted.place.parse(), Ok(Place::Directory(_))) {
            drop(self.env.spawn("tier-privacy", make_private(self.env.clone(), Arc::downgrade(&bucket), cluster)));
        }
        let cooling = match in_force.cold_after_seconds {
            0 => Cooling::Back,
            seconds => Cooling::After(Duration::from_secs(seconds.into())),
        };
        known.insert(id, Applied { setting: wanted.clone(), unshared, bucket: Arc::clone(&bucket) });
        pool.set_cooling(cooling, Some(bucket));
    }

    /// The state of each bucket.
    pub fn reports(&self, pools: &BTreeMap<PoolId, Arc<Pool>>) -> BTreeMap<PoolId, TierReport> {
        let (known, now) = (self.known.lock(), self.env.now());
        let report = |(id, Applied { setting, bucket, .. }): (&PoolId, &Applied)| {
            let troubles = pools.get(id)?.bucket_troubles();
            let trouble = |(since, reason)| Trouble { seconds: now.since(since).as_secs(), reason };
            // Only the pool knows of missing objects. A clone or a former owner misses one once, and then finds where it has moved.
            let missing = troubles.reads.filter(|(since, _)| now.since(*since) >= xsan_tier::REPORTED_AFTER);
            let reads = bucket.read_trouble().or(missing);
            let (reads_fail, writes_fail) = (reads.map(trouble), troubles.writes.map(trouble));
            let cold_after_seconds = Some(setting.cold_after_seconds);
            Some((*id, TierReport { cold_after_seconds, requests: bucket.requests(), reads_fail, writes_fail }))
        };
        known.iter().filter_map(report).collect()
    }
}
