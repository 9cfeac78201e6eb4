//! What a storage node does by the metadata. It knows the newest map, frees what no longer counts, and carries what belongs
//! elsewhere. The same for a host's daemon, for a node of `xsan dev` and in the simulator.

use crate::moves::carry::{self, Carrier, CarryReport, HostMap};
use crate::peers::Peers;
use raft_meta::{Consensus, MetaState};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::TaskHandle;
use xsan_node::{Assignment, Node};
use xsan_types::{Generation, NodeId, RegisterView, VolumeId};
use xsan_wire::NodeApi;

/// Until the metadata is asked again, if it does not answer.
const HEAR_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// A storage node that follows the metadata.
pub struct Follower {
    carrier: Arc<Carrier>,
    tasks: Mutex<Vec<TaskHandle>>,
}

impl Follower {
    /// Has `node`, whose id is `own`, follow `meta`. It takes shards from the moment that it has the newest map.
    #[must_use]
    pub fn start(env: &Env, own: NodeId, node: &Arc<Node>, meta: &Arc<dyn Consensus>, peers: &Arc<dyn Peers>) -> Self {
        let carrier = Carrier::new(env.clone(), own, Arc::clone(node), Arc::clone(meta), Arc::clone(peers));
        let carrier = Arc::new(carrier);
        let tasks = vec![
            env.spawn("map", follow_map(env.clone(), Arc::clone(node), Arc::clone(meta))),
            // Apart from the map: its disks may hang while pools go on.
            env.spawn("registers", follow_registers(Arc::clone(node), Arc::clone(meta))),
            env.spawn("carry", carry::run(Arc::clone(&carrier))),
        ];
        Self { carrier, tasks: Mutex::new(tasks) }
    }

    /// Another task that ends with it.
    pub fn with(&self, task: TaskHandle) {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).push(task);
    }

    /// What its devices have to carry, and how far they are.
    #[must_use]
    pub fn carries(&self) -> Vec<CarryReport> {
        self.carrier.reports()
    }

    /// The node follows no longer.
    pub fn end(&self) {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(TaskHandle::abort);
    }
}

/// Waits until the metadata here is as new as any when this was called. What was known before a restart may be older than what
/// this node has acted on then (RFC 0009, rule 3).
pub(crate) async fn hear_newest(env: &Env, meta: &dyn Consensus) {
    while meta.read_barrier().await.is_err() {
        env.sleep(HEAR_AGAIN_AFTER).await;
    }
}

fn set_map(node: &Node, view: Arc<MetaState>) {
    let places: Arc<dyn Assignment> = Arc::new(HostMap(view));
    node.set_map(&places);
}

async fn follow_map(env: Env, node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let mut applied = meta.subscribe();
    hear_newest(&env, &*meta).await;
    loop {
        applied.borrow_and_update();
        set_map(&node, meta.view());
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Tells the node of registers, so that it frees what no longer counts (P5).
async fn follow_registers(node: Arc<Node>, meta: Arc<dyn Consensus>) {
    let mut applied = meta.subscribe();
    let mut told: BTreeMap<VolumeId, RegisterView> = BTreeMap::new();
    loop {
        applied.borrow_and_update();
        free_outdated(&node, &*meta, &mut told).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Passes the node every register that differs from `told`. The disks of a held volume are newer than its register, so it is skipped.
pub(crate) async fn free_outdated(node: &Node, meta: &dyn Consensus, told: &mut BTreeMap<VolumeId, RegisterView>) {
    let view = meta.view();
    meta.copy_barrier().await;
    for volume in view.volumes.values().filter(|volume| !view.is_held(volume.id)) {
        let register = volume.register_view();
        // A volume that was never owned has nothing to free.
        let is_owned = register.generation > Generation::default() || register.deleted;
        if !is_owned || told.get(&volume.id) == Some(&register) {
            continue;
        }
        match node.registered(register).await {
            Ok(()) => drop(told.insert(volume.id, register)),
            Err(error) => tracing::warn!(volume = %volume.name, %error, "cannot free obsolete data"),
        }
    }
}
