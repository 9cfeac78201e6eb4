//! What a pool is and how much it may use.

use crate::load::Loads;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::Registry;
use xsan_types::{PoolId, Scheme};

/// What owners of volumes are told. The pools of a process share it: a volume may have data in several.
#[derive(Clone, Debug, Default)]
pub struct News {
    /// Counts up whenever a node or device comes or goes, or data has another place.
    pub(crate) changes: watch::Sender<u64>,
    /// The same whenever the pressure on space becomes high, or new data finds no place any more.
    pub(crate) shortages: watch::Sender<u64>,
    /// The same whenever a pool is told anew what becomes of cold segments.
    pub(crate) coolings: watch::Sender<u64>,
}

/// What a host can spend on work beside its guests' requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkLimits {
    /// The host's workers; at least 1.
    pub workers: usize,
    /// The memory that each kind of work may hold: seals, cleaning, repair, and moves.
    pub bytes: u64,
}

impl WorkLimits {
    /// Every host can work on a few segments at once.
    const BYTES_MIN: u64 = 128 << 20;
    /// Each kind of work gets this fraction of the memory budget.
    const BUDGET_DIVISOR: u64 = 16;

    /// The limits of a host with this memory budget and so many workers.
    pub fn new(budget_bytes: u64, workers: usize) -> Self {
        Self { workers: workers.max(1), bytes: (budget_bytes / Self::BUDGET_DIVISOR).max(Self::BYTES_MIN) }
    }
}

impl Default for WorkLimits {
    /// Those of the smallest host.
    fn default() -> Self {
        Self::new(0, 1)
    }
}

/// What a pool is and how much it may use.
#[derive(Clone)]
pub struct PoolConfig {
    /// Which pool; segments of other pools are refused.
    pub id: PoolId,
    /// Its name, for logs and metric labels.
    pub name: String,
    /// Its redundancy.
    pub scheme: Scheme,
    /// What the host can spend on seals and on background work.
    pub limits: WorkLimits,
    /// How long a shard write waits for a newer map after a node said that it has one.
    pub map_wait: Duration,
    /// Where the counters are listed.
    pub registry: Registry,
    /// Where owners hear of changes.
    pub news: News,
    /// How busy devices are.
    pub loads: Arc<Loads>,
}

impl PoolConfig {
    /// With the limits of the smallest host.
    pub fn new(id: PoolId, name: impl Into<String>, scheme: Scheme) -> Self {
        Self {
            id,
            name: name.into(),
            scheme,
            limits: WorkLimits::default(),
            map_wait: Duration::from_secs(2),
            registry: Registry::default(),
            news: News::default(),
            loads: Arc::default(),
        }
    }
}
