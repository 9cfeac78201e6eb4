//! Offloads, scrubs, reads and recalls a volume, while each run of requests to the bucket in turn fails or misleads
//! (docs/design/object-storage.md#weak-evidence).

use super::fleet::{Fleet, POOL};
use super::machine::{Daemon, Role};
use super::reserve::connect;
use crate::executor::{Dice, Executor, Limits};
use crate::model::content;
use crate::run::{Failure, Options, Report, run_one};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_admin::tiers;
use xsan_api::Severity;
use xsan_cluster::cold::{ColdLosses, ColdScrub};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Stream};
use xsan_gateway::client::Client;
use xsan_objects::{Listed, Objects, StoreError};
use xsan_types::{ErrorKind, Scheme, VolumeId};

const LIMITS: Limits = Limits { polls: 200_000_000, time: Duration::from_secs(20_000) };
const NAME: &str = "cold";
/// Two segments.
const BYTES: u64 = 1280 << 10;
/// A run ends by then, so that no object counts as lost.
const RUN_FOR: Duration = Duration::from_secs(50);
const STEP_WITHIN: Duration = Duration::from_secs(600);
const POLL_EVERY: Duration = Duration::from_millis(500);
const DAY_SECONDS: u32 = 86_400;

/// How the bucket answers wrongly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketFault {
    /// A request fails. The S3 client reports conflicts, the pages of proxies and endless listings like this.
    Refused,
    /// It takes effect, and fails.
    AnswerLost,
    /// Segments are listed, but reading them is not allowed.
    Archived,
    /// Segments are listed, but not found.
    Denied,
    /// Segments are neither listed nor found.
    Hidden,
    /// Nor is the marker object.
    Empty,
    /// A listing ends halfway.
    Cut,
}

impl BucketFault {
    /// All of them.
    pub const ALL: [Self; 7] =
        [Self::Refused, Self::AnswerLost, Self::Archived, Self::Denied, Self::Hidden, Self::Empty, Self::Cut];
}

type Stored = BTreeMap<String, Vec<u8>>;
type Answer<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

#[derive(Default)]
struct Plan {
    fault: Option<BucketFault>,
    hit: Range<u64>,
    lasts: Duration,
    began: Option<Moment>,
    requests: u64,
}

struct Bucket {
    env: Env,
    state: Mutex<(Plan, Stored)>,
}

impl Bucket {
    fn state(&self) -> MutexGuard<'_, (Plan, Stored)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call<T: Send + 'static>(
        &self,
        act: impl FnOnce(&mut Stored, Option<BucketFault>) -> Result<T, ErrorKind> + Send + 'static,
    ) -> Answer<'_, T> {
        Box::pin(async move {
            self.env.sleep(Duration::from_millis(5)).await;
            let ((plan, stored), now) = (&mut *self.state(), self.env.now());
            let is_hit = plan.hit.contains(&plan.requests) && now.since(*plan.began.get_or_insert(now)) < plan.lasts;
            plan.requests += 1;
            let answer = match plan.fault.filter(|_| is_hit) {
                Some(BucketFault::Refused) => Err(ErrorKind::Unavailable),
                Some(BucketFault::AnswerLost) => act(stored, None).and(Err(ErrorKind::Unavailable)),
                fault => act(stored, fault),
            };
            answer.map_err(|kind| StoreError { action: "ask", name: "bucket".into(), kind, source: "a fault".into() })
        })
    }
}

impl Objects for Bucket {
    fn put(&self, name: String, bytes: Vec<u8>) -> Answer<'_, ()> {
        self.call(|stored, _| {
            stored.insert(name, bytes);
            Ok(())
        })
    }

    fn create(&self, _: String, _: Vec<u8>) -> Answer<'_, bool> {
        unreachable!("the cold tier makes no conditional write")
    }

    fn get(&self, name: String, range: Option<Range<u64>>, _: u64) -> Answer<'_, Option<Vec<u8>>> {
        let (is_segment, range) = (!name.ends_with("/bucket"), range.unwrap_or(0..u64::MAX));
        self.call(move |stored, fault| match fault {
            Some(BucketFault::Empty) => Ok(None),
            Some(BucketFault::Denied | BucketFault::Hidden) if is_segment => Ok(None),
            Some(BucketFault::Archived) if is_segment => Err(ErrorKind::Invalid),
            _ => Ok(stored.get(&name).map(|bytes| {
                let [start, end] = [range.start, range.end].map(|at| bytes.len().min(at as usize));
                bytes[start..end].to_vec()
            })),
        })
    }

    fn list(&self, prefix: String) -> Answer<'_, Vec<Listed>> {
        self.call(move |stored, fault| {
            let all = stored.iter().filter(|(name, _)| name.starts_with(&prefix));
            let shown = match fault {
                Some(BucketFault::Hidden | BucketFault::Empty) => 0,
                Some(BucketFault::Cut) => all.clone().count() / 2,
                _ => usize::MAX,
            };
            let all = all.map(|(name, bytes)| Listed { name: name.clone(), bytes: bytes.len() as u64, written_at: 0 });
            Ok(all.take(shown).collect())
        })
    }

    fn delete(&self, names: Vec<String>) -> Answer<'_, ()> {
        self.call(move |stored, _| {
            stored.retain(|name, _| !names.contains(name));
            Ok(())
        })
    }
}

struct Site {
    fleet: Arc<Fleet>,
    daemon: Daemon,
    bucket: Arc<Bucket>,
    volume: VolumeId,
    guest: Client<Stream>,
}

impl Site {
    async fn new(executor: &Executor, seed: u64) -> Self {
        let scheme = Scheme::replica(1).expect("a scheme");
        let fleet = Fleet::with_roles(executor, &mut Dice::new(seed), Options::default(), &[Role::Host], scheme).await;
        let bucket = Arc::new(Bucket { env: fleet.env.clone(), state: Mutex::default() });
        fleet.machines().iter().for_each(|machine| drop(machine.bucket.set(bucket.clone())));
        let volume = fleet.make_volume(NAME, 4 << 20).await;
        let mut guest = connect(&fleet, &fleet.machines()[0], NAME).await;
        guest.write(0, &content(0, BYTES, 1), 0).await.expect("a write");
        // Only sealed segments are offloaded.
        fleet.env.sleep(Duration::from_secs(10)).await;
        Self { daemon: fleet.machines()[0].daemon().expect("a daemon runs"), fleet, bucket, volume, guest }
    }

    async fn until<F: Future<Output = bool>>(&self, what: &str, is_so: impl Fn() -> F) {
        let deadline = self.fleet.env.now().after(STEP_WITHIN);
        while !is_so().await {
            assert!(self.fleet.env.now() < deadline, "not within {STEP_WITHIN:?}: {what}");
            self.fleet.env.sleep(POLL_EVERY).await;
        }
    }

    /// Each change also empties the hosts' caches of the bucket.
    async fn set_tier(&self, seconds: u32) {
        let host = &*self.daemon.host;
        let is_set = || async {
            match seconds {
                0 => tiers::leave(host, POOL).await.is_ok(),
                _ => tiers::set(host, POOL, Some("s3://bucket".to_owned()), seconds).await.is_ok(),
            }
        };
        self.until("the tier is set", is_set).await;
    }

    async fn offload(&self) {
        self.set_tier(1).await;
        let is_cold = || async {
            let cold = self.daemon.host.volumes().serving(self.volume).map(|it| it.volume.index().cold().live_bytes);
            let shards = self.fleet.machines().into_iter().flat_map(|machine| machine.storage.shards().into_values());
            cold == Some(BYTES) && shards.map(|it| it.bytes).sum::<u64>() < BYTES / 8
        };
        self.until("the data is only in the bucket", is_cold).await;
        self.set_tier(DAY_SECONDS).await;
    }

    async fn scrub(&self, reads_all: bool) {
        let member = self.daemon.host.serving().member();
        xsan_serving::cold_scrub::request(member, reads_all).await.expect("there is a quorum");
        self.until("the scrub ends", || async { ColdScrub::of(&member.view()).is_some_and(|it| it.running.is_none()) })
            .await;
    }

    async fn recall(&self) {
        let has_left = || async {
            self.set_tier(0).await;
            self.fleet.view().tiers.is_empty()
        };
        self.until("the data is recalled", has_left).await;
    }

    async fn check(&mut self, bytes: u64) {
        assert!(self.guest.read(0, bytes).await.expect("a read") == content(0, bytes, 1), "wrong data");
    }

    fn has_losses(&self) -> bool {
        !ColdLosses::of(&self.fleet.view(), self.volume).0.is_empty()
    }
}

/// Lets `length` requests meet a fault, from each of `starts` in turn, until that is beyond the last request.
///
/// # Errors
/// A step does not end, a read fails or is wrong, or a loss is reported.
pub fn sweep_cold_tier(fault: BucketFault, length: u64, starts: impl Iterator<Item = u64>) -> Result<(), Box<Failure>> {
    for start in starts {
        let (hit, (met, was_met)) = (start..start.saturating_add(length), std::sync::mpsc::sync_channel(1));
        let run = run_one(1, false, LIMITS, |executor| async move {
            let mut site = Site::new(&executor, 1).await;
            site.bucket.state().0 = Plan { fault: Some(fault), hit, lasts: RUN_FOR, ..Plan::default() };
            site.offload().await;
            for reads_all in [false, true] {
                site.scrub(reads_all).await;
                assert!(!site.has_losses(), "a loss is reported");
            }
            site.set_tier(2 * DAY_SECONDS).await;
            site.check(4096).await;
            site.recall().await;
            site.check(BYTES).await;
            met.send(site.bucket.state().0.requests > start).expect("it is awaited");
            Report::default()
        });
        let context = format!("{fault:?} for {length} requests from {start}");
        run.map_err(|failure| Failure { what: format!("{context}: {}", failure.what), ..*failure })?;
        if was_met.try_recv() != Ok(true) {
            break;
        }
    }
    Ok(())
}

/// The bucket hides its segments until a read, a scrub and a recall have all taken them for lost. Then it finds them again.
///
/// # Errors
/// Data is lost, or is still reported as lost.
pub fn simulate_returning_objects(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut site = Site::new(&executor, seed).await;
        site.offload().await;
        site.bucket.state().0 =
            Plan { fault: Some(BucketFault::Hidden), hit: 0..u64::MAX, lasts: Duration::MAX, ..Plan::default() };
        assert!(site.guest.read(0, BYTES).await.is_err(), "the data counts as lost");
        site.scrub(false).await;
        site.set_tier(0).await;
        site.fleet.env.sleep(2 * xsan_tier::LOST_AFTER).await;
        site.set_tier(0).await;
        assert!(site.has_losses() && !site.fleet.view().tiers.is_empty());

        site.bucket.state().0 = Plan::default();
        site.scrub(false).await;
        site.until("the loss ends", || async { !site.has_losses() }).await;
        site.recall().await;
        site.check(BYTES).await;
        site.until("health reports no error", || async {
            site.fleet.status().await.problems.iter().all(|it| it.severity != Severity::Error)
        })
        .await;
        Report::default()
    })
}
