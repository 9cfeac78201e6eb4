//! Applies the metadata to a storage node: passes it the newest map, frees obsolete data, and runs the backfill and the detection
//! of stalls. The daemon and the simulator share this code.

use crate::backfill::{self, Backfill};
use crate::map::{set_map, wait_for_newest};
use raft_meta::{Consensus, MetaState};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::PoolAccess;
use xsan_cluster::peers::Peers;
use xsan_cluster::report::BackfillReport;
use xsan_env::file::Directory;
use xsan_env::runtime::TaskHandle;
use xsan_env::{Env, Mutex};
use xsan_node::Node;
use xsan_pool::WorkLimits;
use xsan_types::{Generation, RegisterView, VolumeId};
use xsan_wire::NodeApi;

/// How many failed registers are passed again with each change, in rotation. With a failed device, all of them fail.
const RETRIES_MAX: usize = 16;
/// The pause before the data of deleted volumes is looked for again after a failure. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// A storage node that follows the metadata.
pub struct Follower {
    backfill: Arc<Backfill>,
    tasks: Mutex<Vec<TaskHandle>>,
}

impl Follower {
    /// Has `node` follow `meta`. It takes shards from the moment that it has the newest map. `directory` keeps the progress of drains.
    #[must_use]
    pub fn start(
        env: &Env,
        node: &Arc<Node>,
        meta: &Arc<dyn Consensus>,
        peers: &Arc<dyn Peers>,
        limits: WorkLimits,
        directory: Option<Arc<dyn Directory>>,
    ) -> Self {
        let (own_node, peers) = (Arc::clone(node), Arc::clone(peers));
        let backfill = Arc::new(Backfill::new(env.clone(), own_node, Arc::clone(meta), peers, limits.bytes, directory));
        let tasks = vec![
            env.spawn("map", follow_map(env.clone(), Arc::clone(node), Arc::clone(meta))),
            // Apart from the map: its disks may hang while pools go on.
            env.spawn("registers", follow_registers(Arc::clone(node), Arc::clone(meta))),
            env.spawn("deleted volumes", follow_devices(env.clone(), Arc::clone(node), Arc::clone(meta))),
            // On a worker, its test reads use its own ring. Another worker that gets no CPU time then looks like no stalled disk.
            env.on_worker(0).spawn("stalls", follow_stalls(env.clone(), Arc::clone(node), Arc::clone(meta))),
            env.spawn("backfill", backfill::run(Arc::clone(&backfill))),
        ];
        Self { backfill, tasks: Mutex::new(tasks) }
    }

    /// Lets moves reconstruct damaged shards through `pools`. Otherwise those stay behind, for their owners to rebuild.
    pub fn repair_with(&self, pools: &(impl PoolAccess + Clone)) {
        self.backfill.pools.get_or_init(|| Box::new(pools.clone()));
    }

    /// Adds a task that [`Follower::end`] aborts.
    pub fn with(&self, task: TaskHandle) {
        self.tasks.lock().push(task);
    }

    /// The backfill progress of its devices.
    pub fn backfills(&self) -> Vec<BackfillReport> {
        self.backfill.reports()
    }

    /// Aborts its tasks.
    pub fn end(&self) {
        self.tasks.lock().iter().for_each(TaskHandle::abort);
    }
}

async fn follow_map(env: Env, node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let mut applied = meta.subscribe();
    wait_for_newest(&env, &*meta).await;
    loop {
        applied.borrow_and_update();
        set_map(&node, meta.view());
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Detects stalled disks. While one was offline, it missed deleted volumes and new journal sets.
async fn follow_stalls(env: Env, node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let catch_up = || {
        let (node, meta) = (Arc::clone(&node), Arc::clone(&meta));
        drop(env.on_control().spawn("returned disk", async move {
            free_outdated(&node, &*meta, &meta.view()).await;
        }));
    };
    crate::stalls::run(env.clone(), Arc::clone(&node), catch_up).await;
}

/// Passes changed registers to the node, which frees obsolete data (P5).
async fn follow_registers(node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let mut applied = meta.subscribe();
    applied.borrow_and_update();
    let mut before = meta.view();
    let mut failed = free_outdated(&node, &*meta, &before).await;
    let mut last_retried = VolumeId(0);
    while applied.changed().await.is_ok() {
        let view = meta.view();
        let differs = |id: &VolumeId| register_view(&view, *id) != register_view(&before, *id);
        let mut due: BTreeSet<VolumeId> = view.changed_volumes(&before).into_iter().filter(differs).collect();
        for &id in failed.range((Excluded(last_retried), Unbounded)).chain(&failed).take(RETRIES_MAX) {
            due.insert(id);
            last_retried = id;
        }
        for id in &due {
            failed.remove(id);
        }
        failed.extend(pass_registers(&node, &*meta, &view, due).await);
        before = view;
    }
}

/// Frees the data of volumes that were deleted while a device was closed, and repeats that until it succeeds.
async fn follow_devices(env: Env, node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let (mut added, mut pause) = (node.device_changes(), PAUSE_MIN);
    loop {
        added.borrow_and_update();
        if free_deleted(&node, &*meta).await {
            pause = PAUSE_MIN;
            if added.changed().await.is_err() {
                return;
            }
        } else {
            env.timeout(pause, added.changed()).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

/// Returns whether it succeeded. Compacted tombstones can be very many, so it starts from the volumes that have data here.
async fn free_deleted(node: &Node, meta: &dyn Consensus) -> bool {
    let Ok(devices) = node.devices().await else { return false };
    let (view, mut deleted, mut is_complete) = (meta.view(), BTreeSet::new(), true);
    // Nothing can be freed on a failed device.
    for device in devices.iter().filter(|status| !status.failed).map(|status| status.device) {
        match node.volumes_on(device).await {
            Ok(held) => deleted.extend(held.into_iter().filter(|id| view.is_deleted(*id))),
            Err(error) => {
                tracing::warn!(%device, %error, "cannot look for data of deleted volumes; retrying");
                is_complete = false;
            }
        }
    }
    pass_registers(node, meta, &view, deleted).await.is_empty() && is_complete
}

/// Passes the node the registers of all volumes that have a record. Returns the volumes for which that failed.
pub(crate) async fn free_outdated(node: &Node, meta: &dyn Consensus, view: &MetaState) -> BTreeSet<VolumeId> {
    pass_registers(node, meta, view, view.volumes.keys().copied().collect()).await
}

/// Returns the volumes for which it failed.
async fn pass_registers(
    node: &Node,
    meta: &dyn Consensus,
    view: &MetaState,
    volumes: BTreeSet<VolumeId>,
) -> BTreeSet<VolumeId> {
    let mut failed = BTreeSet::new();
    if !volumes.is_empty() {
        meta.copy_barrier().await;
    }
    for register in volumes.into_iter().filter_map(|id| register_view(view, id)) {
        if let Err(error) = node.registered(register).await {
            tracing::warn!(volume = %register.volume, %error, "cannot free obsolete data");
            failed.insert(register.volume);
        }
    }
    failed
}

/// What the node may free by. The disks of a held volume are newer than its register, and one that was never owned has no data.
fn register_view(view: &MetaState, id: VolumeId) -> Option<RegisterView> {
    view.register_view(id).filter(|register| !view.is_held(id) && register.generation > Generation::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestNode, VOLUME, metadata, shard};
    use raft_meta::Command;
    use std::sync::atomic::Ordering;
    use xsan_env::OsRuntime;
    use xsan_types::{ChangeToken, RegisterChange};

    #[tokio::test]
    async fn a_deleted_volume_is_freed_although_its_device_cannot_be_listed_at_first() {
        let env = OsRuntime::current();
        let (meta, test) = (metadata(&env).await, TestNode::new(&env, 1).await);
        test.put(shard(0)).await;
        for (version, change) in [(0, RegisterChange::Take), (1, RegisterChange::Retire)] {
            let (generation, token) = (Generation(1), ChangeToken(u128::from(version) + 1));
            let command = Command::ChangeRegister { volume: VOLUME, generation, version, token, change };
            meta.propose(command).await.expect("accepted");
        }
        test.failing_pages.store(2, Ordering::Relaxed);
        let task = env.spawn("deleted volumes", follow_devices(env.clone(), Arc::clone(&test.node), meta));
        let freed = async {
            while test.has(shard(0)).await {
                env.sleep(Duration::from_millis(5)).await;
            }
        };
        env.timeout(Duration::from_secs(60), freed).await.expect("the shard is freed");
        assert_eq!(test.failing_pages.load(Ordering::Relaxed), 0);
        task.abort();
    }
}
