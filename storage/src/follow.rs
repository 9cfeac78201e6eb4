//! Applies the metadata to a storage node: passes it the newest map, frees obsolete data, and runs the backfill. The daemon,
//! `xsan dev` and the simulator share this code.

use crate::backfill::{self, Backfill};
use crate::lock;
use crate::map::{set_map, wait_for_newest};
use raft_meta::{Consensus, MetaState};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};
use xsan_cluster::peers::Peers;
use xsan_cluster::report::CarryReport;
use xsan_env::Env;
use xsan_env::runtime::TaskHandle;
use xsan_node::Node;
use xsan_types::{Generation, NodeId, RegisterView, VolumeId};
use xsan_wire::NodeApi;

/// How many failed registers are passed again with each change, in rotation. With a failed device, all of them fail.
const RETRIES_MAX: usize = 16;

/// A storage node that follows the metadata.
pub struct Follower {
    backfill: Arc<Backfill>,
    tasks: Mutex<Vec<TaskHandle>>,
}

impl Follower {
    /// Has `node`, whose id is `own`, follow `meta`. It takes shards from the moment that it has the newest map.
    #[must_use]
    pub fn start(env: &Env, own: NodeId, node: &Arc<Node>, meta: &Arc<dyn Consensus>, peers: &Arc<dyn Peers>) -> Self {
        let backfill = Backfill::new(env.clone(), own, Arc::clone(node), Arc::clone(meta), Arc::clone(peers));
        let backfill = Arc::new(backfill);
        let tasks = vec![
            env.spawn("map", follow_map(env.clone(), Arc::clone(node), Arc::clone(meta))),
            // Apart from the map: its disks may hang while pools go on.
            env.spawn("registers", follow_registers(Arc::clone(node), Arc::clone(meta))),
            env.spawn("backfill", backfill::run(Arc::clone(&backfill))),
        ];
        Self { backfill, tasks: Mutex::new(tasks) }
    }

    /// Adds a task that [`Follower::end`] aborts.
    pub fn with(&self, task: TaskHandle) {
        lock(&self.tasks).push(task);
    }

    /// The backfill progress of its devices.
    #[must_use]
    pub fn carries(&self) -> Vec<CarryReport> {
        self.backfill.reports()
    }

    /// Aborts its tasks.
    pub fn end(&self) {
        lock(&self.tasks).iter().for_each(TaskHandle::abort);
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

/// Passes the node all registers that may concern it. Returns the volumes for which that failed.
pub(crate) async fn free_outdated(node: &Node, meta: &dyn Consensus, view: &MetaState) -> BTreeSet<VolumeId> {
    let mut volumes: BTreeSet<VolumeId> = view.volumes.keys().copied().collect();
    // Compacted tombstones can be very many, so only those with data here are passed.
    for device in node.device_ids().into_iter().filter(|_| view.has_compacted_tombstones()) {
        match node.volumes_on(device).await {
            Ok(held) => volumes.extend(held),
            Err(error) => tracing::warn!(%device, %error, "cannot look for data of deleted volumes"),
        }
    }
    pass_registers(node, meta, view, volumes).await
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
