//! Keeps the copies on this host's devices current. Each device is written independently, so one that hangs delays no other.

use super::{Position, from_stored, to_stored};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_meta::copy::{Update, encode_base};
use raft_meta::{Consensus, RaftGroup};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::{Env, Moment, Mutex};
use xsan_node::Node;
use xsan_node::metadata_copy::CopyWriter;
use xsan_types::DeviceId;
use xsan_wire::node::NodeError;

/// How long the answer to a change waits for the disks at most. It bounds what a silent host adds to a failover.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long freeing space waits for the disks at most. Nobody waits for it, so it can be patient.
pub(super) const FREE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The state of the copy on one device.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// What is on stable storage.
    position: Position,
    /// When the I/O in progress began.
    busy_since: Option<Moment>,
    /// The last write failed.
    has_failed: bool,
}

impl Progress {
    /// Whether waiting for this device is pointless.
    fn is_stuck(&self, now: Moment, timeout: Duration) -> bool {
        self.has_failed || self.busy_since.is_some_and(|since| now.since(since) >= timeout)
    }
}

/// The copies on this host's devices.
pub struct Copies {
    env: Env,
    group: RaftGroup,
    node: Arc<Node>,
    progress: Mutex<BTreeMap<DeviceId, Progress>>,
    /// Not a `watch`: that wakes its receivers in random order, and a simulation must repeat.
    progressed: Notify,
}

impl Copies {
    /// Copies of `group` on the devices of `node`. Nothing is written before [`Copies::run`].
    pub fn new(env: &Env, group: &RaftGroup, node: &Arc<Node>) -> Arc<Self> {
        let (progress, progressed) = Default::default();
        Arc::new(Self { env: env.clone(), group: group.clone(), node: Arc::clone(node), progress, progressed })
    }

    /// Writes the copies until it is aborted.
    pub async fn run(self: Arc<Self>) {
        let mut changed = self.node.device_changes();
        let (mut served, mut writers) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            changed.borrow_and_update();
            for device in self.node.device_ids() {
                if served.insert(device) {
                    writers.push(self.keep_current(device));
                }
            }
            tokio::select! {
                biased;
                Some(ended) = writers.next() => {
                    served.remove(&ended);
                    self.progress.lock().remove(&ended);
                    self.progressed.notify_waiters();
                }
                _ = changed.changed() => {}
            }
        }
    }

    /// Follows the metadata on one device. Returns its id when the device was closed.
    async fn keep_current(&self, device: DeviceId) -> DeviceId {
        let (mut applied, mut devices) = (self.group.subscribe(), self.node.device_changes());
        self.record(device, |progress| progress.busy_since = Some(self.env.now()));
        let Ok(mut writer) = self.node.copy_writer(device).await else { return device };
        let mut has_failed = false;
        while self.node.has_device(device) {
            applied.borrow_and_update();
            let stored = writer.position().map(from_stored).unwrap_or_default();
            self.record(device, |progress| *progress = Progress { position: stored, busy_since: None, has_failed });
            // A replica that is behind its disks, after a start or a repair, must not overwrite them.
            if let Some(update) = self.group.update_after(stored) {
                self.record(device, |progress| progress.busy_since = Some(self.env.now()));
                let Err(error) = self.write(&mut writer, update).await else {
                    has_failed = false;
                    continue;
                };
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(%device, %error, "cannot write the metadata copy to a device");
                }
                self.record(device, |progress| progress.has_failed = true);
                self.env.timeout(RETRY_AFTER, devices.changed()).await;
                // The device was closed. If it is open again, it needs a new writer.
                if matches!(error, NodeError::Unavailable) {
                    break;
                }
                // A fault can pass without a change of the metadata or of the devices.
                continue;
            }
            // The senders live as long as `self`. A closed device can be reopened only when its writer is dropped.
            tokio::select! {
                biased;
                _ = applied.changed() => {}
                _ = devices.changed() => {}
            }
        }
        device
    }

    async fn write(&self, writer: &mut CopyWriter, update: Update) -> Result<(), NodeError> {
        let Update { position, state, commands } = update;
        if let Some(commands) = commands
            && writer.append(to_stored(position), &commands).await?
        {
            return Ok(());
        }
        let base = self.env.blocking(move || encode_base(&state, position)).await;
        writer.replace(to_stored(position), &base).await
    }

    fn record(&self, device: DeviceId, change: impl FnOnce(&mut Progress)) {
        change(self.progress.lock().entry(device).or_default());
        self.progressed.notify_waiters();
    }

    /// The devices whose last write of the copy failed.
    pub fn stale(&self) -> Vec<DeviceId> {
        self.progress.lock().iter().filter(|(_, progress)| progress.has_failed).map(|(device, _)| *device).collect()
    }

    /// Waits briefly until one device holds `position`, and returns whether one does.
    pub async fn any_holds(&self, position: Position) -> bool {
        let holds = |devices: &[Progress]| devices.iter().any(|device| device.position >= position);
        let is_decided = |devices: &[Progress], now: Moment| {
            holds(devices) || devices.iter().all(|device| device.is_stuck(now, ANSWER_TIMEOUT))
        };
        self.wait(ANSWER_TIMEOUT, is_decided).await;
        holds(&self.progress_of_devices())
    }

    /// Waits until the copies hold all that the replica has applied, and returns the devices whose copy does.
    pub async fn current(&self) -> Vec<DeviceId> {
        let position = self.group.position();
        self.all_hold(position).await;
        self.progress
            .lock()
            .iter()
            .filter(|(_, progress)| progress.position >= position)
            .map(|(device, _)| *device)
            .collect()
    }

    /// Waits until every device that takes writes holds `position`. A full disk must not prevent freeing its space.
    pub(super) async fn all_hold(&self, position: Position) {
        let is_done = |devices: &[Progress], now: Moment| {
            devices.iter().all(|device| device.position >= position || device.is_stuck(now, FREE_TIMEOUT))
        };
        self.wait(FREE_TIMEOUT, is_done).await;
    }

    async fn wait(&self, timeout: Duration, is_done: impl Fn(&[Progress], Moment) -> bool) {
        let done = async {
            loop {
                let progressed = self.progressed.notified();
                if is_done(&self.progress_of_devices(), self.env.now()) {
                    return;
                }
                progressed.await;
            }
        };
        self.env.timeout(timeout, done).await;
    }

    /// A device whose writer has not started yet holds nothing.
    fn progress_of_devices(&self) -> Vec<Progress> {
        let (devices, all) = (self.node.device_ids(), self.progress.lock());
        devices.iter().map(|device| all.get(device).copied().unwrap_or_default()).collect()
    }
}
