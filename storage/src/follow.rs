//! Applies the metadata to a storage node: passes it the newest map, frees obsolete data, and runs the backfill. The daemon,
//! `xsan dev` and the simulator share this code.

use crate::backfill::{self, Backfill};
use crate::lock;
use crate::map::{set_map, wait_for_newest};
use raft_meta::Consensus;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use xsan_cluster::peers::Peers;
use xsan_cluster::report::CarryReport;
use xsan_env::Env;
use xsan_env::runtime::TaskHandle;
use xsan_node::Node;
use xsan_types::{Generation, NodeId, RegisterView, VolumeId};
use xsan_wire::NodeApi;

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
    let mut known: BTreeMap<VolumeId, RegisterView> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        free_outdated(&node, &*meta, &mut known).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Passes the node every register that differs from `known`. The disks of a held volume are newer than its register, so it is skipped.
pub(crate) async fn free_outdated(node: &Node, meta: &dyn Consensus, known: &mut BTreeMap<VolumeId, RegisterView>) {
    let view = meta.view();
    meta.copy_barrier().await;
    for volume in view.volumes.values().filter(|volume| !view.is_held(volume.id)) {
        let register = volume.register_view();
        // A volume that was never owned has nothing to free.
        let is_owned = register.generation > Generation::default() || register.deleted;
        if !is_owned || known.get(&volume.id) == Some(&register) {
            continue;
        }
        match node.registered(register).await {
            Ok(()) => drop(known.insert(volume.id, register)),
            Err(error) => tracing::warn!(volume = %volume.name, %error, "cannot free obsolete data"),
        }
    }
}
