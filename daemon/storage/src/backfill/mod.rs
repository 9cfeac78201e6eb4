//! Backfill: copies the shards of moved positions from this node's devices to their targets, and then frees them
//! (P11, docs/design/placement.md#backfill).
//!
//! Each device has its own task for each pool, which lives as long as the pool's map. After a start, or under a new map, a task
//! asks the targets which shards they already have.
//!
//! | Module | Purpose |
//! |---|---|
//! | `copy`, `free` | the two jobs |
//! | `pass` | runs a job on every shard that must leave a device |
//! | `queue` | which shards of a device are next (pure) |
//! | `slots` | which of the host's shards may be in flight (a pure core) |
//! | `transfer` | the calls for one shard |
//! | `cursors` | how far the targets of a drain have confirmed its shards |
//! | `progress` | bytes, rate and time left (pure) |

mod copy;
mod cursors;
mod free;
mod pass;
mod progress;
mod queue;
mod slots;
#[cfg(test)]
mod tests;
mod transfer;

use crate::map::wait_for_newest;
use cursors::Cursors;
use pass::Pass;
use progress::Progress;
use raft_meta::{Consensus, Job, MetaState, Pool};
use slots::{Limits, Slots};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use transfer::Target;
use xsan_cluster::PoolAccess;
use xsan_cluster::maps::awaits_its_positions;
use xsan_cluster::peers::Peers;
use xsan_cluster::report::BackfillReport;
use xsan_env::file::Directory;
use xsan_env::runtime::AbortOnDrop;
use xsan_env::{Env, Moment, Mutex};
use xsan_node::Node;
use xsan_types::{DeviceId, Epoch, NodeId, PoolId};
use xsan_wire::node::NodeApi;

/// Freeing waits this long after a start, when other work is more urgent.
const FREE_AFTER: Duration = Duration::from_secs(10);

/// What a task does with the shards that belong elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Copy,
    Free,
}

/// Everything that the work of a task depends on. Other changes of the metadata do not interrupt it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Work {
    kind: Kind,
    pool: PoolId,
    map_epoch: Epoch,
    device: DeviceId,
    /// A drained device may be removed next. It also copies its stand-ins (docs/design/writes.md#stand-ins),
    /// and relies on no old copy at a target.
    is_drained: bool,
    /// How many devices are lost. What was copied to one no longer counts, even if no other device can take its positions.
    lost_devices: usize,
}

impl Work {
    fn new(kind: Kind, pool: &Pool, device: DeviceId) -> Self {
        Self { kind, pool: pool.id, map_epoch: pool.map_epoch, device, is_drained: false, lost_devices: 0 }
    }
}

/// The backfill of one node's devices.
pub struct Backfill {
    env: Env,
    node: Arc<Node>,
    meta: Arc<dyn Consensus>,
    peers: Arc<dyn Peers>,
    /// They reconstruct damaged shards.
    pub(crate) pools: OnceLock<Box<dyn PoolAccess>>,
    memory_bytes: u64,
    is_paused: watch::Sender<bool>,
    slots: Slots,
    targets: Mutex<BTreeMap<DeviceId, Arc<Target>>>,
    copies: Mutex<BTreeMap<Work, Arc<Mutex<Progress>>>>,
    cursors: Cursors,
    directory: Option<Arc<dyn Directory>>,
}

/// Copies and frees shards until it is aborted.
pub async fn run(backfill: Arc<Backfill>) {
    let Some(directory) = backfill.directory.as_deref() else { return follow(&backfill).await };
    backfill.cursors.load(directory).await;
    tokio::select! {
        biased;
        () = follow(&backfill) => {}
        () = backfill.cursors.keep_saving(&backfill.env, directory) => {}
    }
}

/// Keeps a task running for each piece of work that the metadata calls for.
async fn follow(backfill: &Arc<Backfill>) {
    let (mut applied, mut added) = (backfill.meta.subscribe(), backfill.node.device_changes());
    wait_for_newest(&backfill.env, &*backfill.meta).await;
    let free_at = backfill.env.now().after(FREE_AFTER);
    // A task that has finished stays here, so that its work is not repeated.
    let mut tasks = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        added.borrow_and_update();
        // A stalled device has no status, but keeps its tasks.
        let statuses = backfill.node.devices().await.unwrap_or_default();
        let has_failed = |device| statuses.iter().any(|status| status.device == device && status.failed);
        let devices: Vec<_> = backfill.node.device_ids().into_iter().map(|id| (id, has_failed(id))).collect();
        let view = backfill.meta.view();
        let is_paused = view.is_paused(Job::Moves);
        backfill.is_paused.send_if_modified(|known| std::mem::replace(known, is_paused) != is_paused);
        let (due, source_hosts) = due_work(&view, backfill.node.id(), &devices);
        backfill.slots.set_limits(Limits::new(backfill.memory_bytes, devices.len(), source_hosts));
        tasks.retain(|work, _| due.contains(work));
        backfill.copies.lock().retain(|work, _| due.contains(work));
        backfill.cursors.retain(|route| view.pools.get(&route.pool).is_some_and(|it| it.map_epoch == route.map_epoch));
        for work in due.into_iter().filter(|_| !is_paused) {
            tasks.entry(work).or_insert_with(|| start(backfill, &view, work, free_at));
        }
        drop(view);
        let changed = tokio::select! {
            biased;
            changed = applied.changed() => changed,
            changed = added.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// The work of node `own`, and the number of hosts that have shards to copy. `open` has its devices, and whether each has failed.
fn due_work(view: &MetaState, own: NodeId, open: &[(DeviceId, bool)]) -> (BTreeSet<Work>, usize) {
    let (mut due, mut source_hosts) = (BTreeSet::new(), BTreeSet::new());
    for pool in view.pools.values() {
        let sources = view.devices_to_empty(pool);
        source_hosts.extend(sources.iter().filter_map(|device| Some(view.devices.get(device)?.node)));
        // What is not open here is rebuilt from others (docs/design/placement.md#rebuild), or its disk returns.
        for &(device, failed) in open {
            let Some(record) = view.devices.get(&device) else { continue };
            let free = Work::new(Kind::Free, pool, device);
            if sources.contains(&device) {
                let (is_drained, lost_devices) = (!view.is_in_for(pool.id, device), view.lost_devices.len());
                due.insert(Work { kind: Kind::Copy, is_drained, lost_devices, ..free });
            }
            // Nothing can be freed on a failed device.
            if record.node == own && !failed && !awaits_its_positions(view, pool, device) {
                due.insert(free);
            }
        }
    }
    (due, source_hosts.len())
}

fn start(backfill: &Arc<Backfill>, view: &Arc<MetaState>, work: Work, free_at: Moment) -> AbortOnDrop {
    AbortOnDrop(match work.kind {
        Kind::Copy => {
            let pass = Pass::new(backfill, Arc::clone(view), work);
            backfill.copies.lock().insert(work, Arc::clone(&pass.progress));
            backfill.env.spawn("backfill of a device", copy::run(pass))
        }
        Kind::Free => backfill.env.spawn("moved shards", free::run(Arc::clone(backfill), work, free_at)),
    })
}

impl Backfill {
    /// For `node`, with at most `memory_bytes` of shards in flight. Without a `directory` for the progress of drains, targets verify
    /// their copies again after a restart.
    pub fn new(
        env: Env,
        node: Arc<Node>,
        meta: Arc<dyn Consensus>,
        peers: Arc<dyn Peers>,
        memory_bytes: u64,
        directory: Option<Arc<dyn Directory>>,
    ) -> Self {
        Self {
            env,
            node,
            meta,
            peers,
            pools: OnceLock::new(),
            memory_bytes,
            is_paused: watch::Sender::new(false),
            slots: Slots::new(Limits::new(memory_bytes, 1, 1)),
            targets: Mutex::default(),
            copies: Mutex::default(),
            cursors: Cursors::default(),
            directory,
        }
    }

    /// The progress of each device.
    pub fn reports(&self) -> Vec<BackfillReport> {
        let (now, is_paused) = (self.env.now(), *self.is_paused.borrow());
        let report = |(work, progress): (&Work, &Arc<Mutex<Progress>>)| {
            let report = BackfillReport { pool: work.pool, device: work.device, ..progress.lock().report(now) };
            match is_paused {
                true => BackfillReport { waits_for: Some("data moves are paused".to_owned()), ..report },
                false => report,
            }
        };
        self.copies.lock().iter().map(report).collect()
    }

    async fn wait_while_paused(&self) {
        // It cannot fail: the sender is in `self`.
        let _ = self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }
}
