//! Storage nodes tell the process that leads the metadata how they are. It says who is up, by the same code as on a host.

use crate::executor::Dice;
use crate::link::Weather;
use raft_meta::{RaftGroup, ReplicaId};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc::Receiver;
use xsan_env::Env;
use xsan_host::membership::detection::{Beats, Heard, Heartbeat};
use xsan_storage::probe::DiskProbe;
use xsan_types::NodeId;

/// Who may lead, and where that process hears heartbeats.
#[derive(Default)]
pub struct Listeners(Mutex<BTreeMap<ReplicaId, Arc<Listener>>>);

struct Listener {
    env: Env,
    group: RaftGroup,
    beats: Beats,
}

impl Listeners {
    fn all(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Arc<Listener>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A process that may lead listens from now on.
    pub fn add(&self, env: &Env, group: &RaftGroup) -> Receiver<Heard> {
        let (beats, heard) = Beats::new();
        let listener = Listener { env: env.clone(), group: group.clone(), beats };
        self.all().insert(group.replica(), Arc::new(listener));
        heard
    }

    /// It has ended.
    pub fn remove(&self, replica: ReplicaId) {
        self.all().remove(&replica);
    }

    fn leader(&self) -> Option<Arc<Listener>> {
        let all = self.all();
        let leads =
            |listener: &&Arc<Listener>| listener.group.status().borrow().leader == Some(listener.group.replica());
        all.values().find(leads).cloned()
    }
}

/// What a storage process says while it runs.
pub struct Speaker {
    pub env: Env,
    pub node: NodeId,
    /// The process.
    pub instance: u64,
    pub probe: Arc<DiskProbe>,
    pub listeners: Arc<Listeners>,
    pub weather: Arc<Weather>,
    pub dice: Dice,
}

impl Speaker {
    /// Speaks until the process ends.
    pub async fn beat(mut self, every: Duration) {
        loop {
            let beat = Heartbeat {
                disk_silent_millis: self.probe.silent_for().as_millis() as u64,
                unreachable: Vec::new(),
                leaving: false,
                report: None,
                feature_version: Some(raft_meta::format::FEATURE_VERSION),
            };
            let delay = self.dice.skewed(self.weather.delay_us.load(Ordering::Relaxed).max(1));
            self.env.sleep(Duration::from_micros(delay)).await;
            let is_lost = self.dice.chance(self.weather.lost_request.load(Ordering::Relaxed));
            if let Some(leader) = self.listeners.leader().filter(|_| !is_lost) {
                leader.beats.push(self.node, self.instance, leader.env.now(), beat);
            }
            self.env.sleep(every).await;
        }
    }
}
