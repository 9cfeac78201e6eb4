//! The interface between the admin API and the process that it manages.

use raft_meta::{Command, MetaState, Outcome, PinId, ServiceAddress};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::Unreadable;
pub use xsan_cluster::Done;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::report::Reports;
use xsan_cluster::{ClusterError, Events, Facts};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Registry};
use xsan_serving::data_loss::KnownLoss;
use xsan_serving::{Serving, VolumeManager};
use xsan_types::{CheckpointRef, DeviceId, NodeId, VolumeId};

/// How long a command or a status waits for the newest metadata.
const CATCH_UP_FOR: Duration = Duration::from_secs(1);

/// Finds a volume in the newest metadata.
pub type SelectVolume<'a> = &'a (dyn Fn(&MetaState) -> Option<VolumeId> + Sync);

/// A cluster as the admin API sees it. Operations on volumes and on the metadata are provided through [`Cluster::serving`].
pub trait Cluster: Send + Sync + 'static {
    /// Time, randomness and tasks.
    fn env(&self) -> &Env;
    /// The counters of this process.
    fn registry(&self) -> &Registry;
    /// The metadata as this process knows it.
    fn view(&self) -> Arc<MetaState>;
    /// Changes whenever the metadata does.
    fn changes(&self) -> watch::Receiver<u64>;
    /// The event log of this process.
    fn events(&self) -> &Events;
    /// The reports of this process.
    fn local_reports(&self) -> BoxFuture<'_, Reports>;
    /// The metadata and the reports of all nodes.
    fn facts(&self) -> BoxFuture<'_, Facts>;
    /// As [`Cluster::facts`], restricted to one volume or none (see [`MetaState::only`]). The cost does not depend on the others.
    fn facts_of<'a>(&'a self, select: SelectVolume<'a>) -> BoxFuture<'a, Facts> {
        Box::pin(async move {
            let facts = self.facts().await;
            Facts { view: Arc::new(facts.view.only(select(&facts.view))), ..facts }
        })
    }
    /// Starts a scrub on all nodes, and returns the names of those that did not respond.
    fn scrub(&self) -> BoxFuture<'_, Vec<String>>;

    /// What serves volumes in this process; `None` if nothing does, as in a test double.
    fn serving(&self) -> Option<&Serving> {
        None
    }
    /// What runs backup schedules in this process; `None` in a test double.
    fn scheduler(&self) -> Option<&xsan_scheduler::Scheduler> {
        None
    }
    /// The history and the shared results of this process; `None` in a test double.
    fn telemetry(&self) -> Option<&xsan_telemetry::Telemetry> {
        None
    }
    /// What sends the notifications of this process; `None` in a test double.
    fn notifier(&self) -> Option<&xsan_notify::Notifier> {
        None
    }
    /// What replicates in this process; `None` in a test double.
    fn site(&self) -> Option<&xsan_replication::Site> {
        None
    }
    /// The queue of the requests whose transactions have conflicted; `None` in a test double.
    fn conflict_queue(&self) -> Option<&tokio::sync::Mutex<()>> {
        None
    }
    /// This process's copy of the audit log; `None` in a test double.
    fn audit(&self) -> Option<&Arc<xsan_audit::AuditLog>> {
        None
    }
    /// What stops this daemon in a shutdown of the cluster; `None` if it is no host.
    fn shutdown_gate(&self) -> Option<&xsan_cluster::shutdown::Gate> {
        None
    }
    /// The attached volumes of this process.
    fn volume_manager(&self) -> Option<&VolumeManager> {
        self.serving().map(Serving::volumes)
    }
    /// The node that this process is; `None` if it runs several.
    fn own_node(&self) -> Option<NodeId> {
        self.serving()?.member().own()
    }
    /// Whether this process is the metadata leader.
    fn leads(&self) -> bool {
        self.serving().is_some_and(|serving| serving.member().leads())
    }
    /// See [`Member::time`](xsan_cluster::Member::time).
    fn time(&self) -> ClusterTime {
        self.serving().map_or_else(|| ClusterTime::of_clock(self.env().wall_millis()), |it| it.member().time())
    }
    /// See [`Member::start_lock`](xsan_cluster::Member::start_lock).
    fn start_lock(&self, for_millis: u64) -> Done<'_, u64> {
        Box::pin(async move { serving(self)?.member().start_lock(for_millis).await })
    }
    /// Waits until the view has every acknowledged change. Returns false if there is no quorum, so that the view may be stale.
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        let newest = async { serving(self)?.member().newest_view().await };
        Box::pin(async { matches!(self.env().timeout(CATCH_UP_FOR, newest).await, Some(Ok(_))) })
    }
    /// See [`Member::check_all_know`](xsan_cluster::Member::check_all_know).
    fn check_all_know(&self, version: u16) -> Done<'_, ()> {
        Box::pin(async move {
            let Some(serving) = self.serving() else { return Ok(()) };
            serving.member().check_all_know(version).await
        })
    }
    /// Proposes a metadata command.
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(async { serving(self)?.member().propose(command).await })
    }
    /// Applies the pools of the current view in this process at once.
    fn follow_pools(&self) -> Done<'_, ()> {
        Box::pin(async { serving(self)?.pools().follow(&self.view()) })
    }
    /// See [`xsan_serving::cold_tier::ColdTiers::adopt`].
    fn mark_bucket(&self, place: String, is_new: bool) -> Done<'_, ()> {
        Box::pin(async move {
            let serving = serving(self)?;
            serving.pools().tiers().adopt(serving.member(), &place, is_new).await
        })
    }
    /// See [`Serving::attach`].
    fn attach(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.attach(&name).await.map(drop) })
    }
    /// See [`Serving::stand_by`].
    fn stand_by(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.stand_by(&name).await })
    }
    /// See [`Serving::resize`].
    fn resize(&self, name: String, size: u64) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.resize(&name, size).await })
    }
    /// See [`Serving::change_size`].
    fn change_size(&self, name: String, request: xsan_serving::protocol::ChangeSize) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.change_size(&name, request).await })
    }
    /// See [`Serving::reconnect_clients`].
    fn reconnect_clients(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.reconnect_clients(&name).await })
    }
    /// See [`Serving::reconnect_all_clients`].
    fn reconnect_all_clients(&self, name: String) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.reconnect_all_clients(&name).await })
    }
    /// See [`Serving::checkpoint_elsewhere`].
    fn checkpoint_elsewhere(&self, volume: VolumeId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(serving) = self.serving() else { return false };
            serving.checkpoint_elsewhere(volume).await
        })
    }
    /// See [`Serving::lost`].
    fn lost(&self, name: String) -> Done<'_, KnownLoss> {
        Box::pin(async move { serving(self)?.lost(&name).await })
    }
    /// See [`Serving::unreadable`].
    fn unreadable(&self, name: String, from: u64) -> Done<'_, Unreadable> {
        Box::pin(async move { serving(self)?.unreadable(&name, from).await })
    }
    /// Creates an unnamed snapshot of each volume, all of one instant.
    fn pin(&self, names: Vec<String>) -> Done<'_, Vec<PinId>> {
        Box::pin(async move {
            match names.as_slice() {
                [name] => Ok(vec![serving(self)?.pin(name).await?]),
                names => serving(self)?.pin_group(names).await,
            }
        })
    }
    /// See [`Serving::snapshot_space`].
    fn held(&self, name: String) -> Done<'_, BTreeMap<u64, u64>> {
        Box::pin(async move { serving(self)?.snapshot_space(&name).await })
    }
    /// See [`Serving::roll_back`].
    fn roll_back(&self, name: String, to: CheckpointRef, size: u64, kept: CheckpointRef) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.roll_back(&name, to, size, kept).await })
    }
    /// See [`Serving::vacate`].
    fn vacate(&self, volume: VolumeId, force: bool) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.vacate(volume, force).await })
    }
    /// See [`Serving::retire`].
    fn retire(&self, volume: VolumeId) -> Done<'_, ()> {
        Box::pin(async move { serving(self)?.retire(volume).await })
    }
    /// See [`Serving::close_trashed`].
    fn close_trashed(&self, volume: VolumeId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(serving) = self.serving() {
                serving.close_trashed(volume).await;
            }
        })
    }
    /// Applies the new name of a volume in this process at once.
    fn renamed(&self, volume: VolumeId, name: &str) {
        self.volume_manager().inspect(|volumes| volumes.renamed(volume, name));
    }

    /// Stops a node of this process. Only `xsan dev` can.
    fn stop_node(&self, _name: String, _crash: bool) -> Done<'_, ()> {
        refuse(ONLY_DEV)
    }
    /// Starts a stopped node of this process. Only `xsan dev` can.
    fn start_node(&self, _name: String) -> Done<'_, ()> {
        refuse(ONLY_DEV)
    }
    /// Checks that a service address is unused, as far as this host can see. Only hosts can.
    fn check_address(&self, _name: String, _place: ServiceAddress) -> Done<'_, ()> {
        refuse(ONLY_HOSTS)
    }
    /// Adds a blank disk of this host as a device, and returns its id. With `accepts_copy`, an older copy of a missing device
    /// becomes that device. Only hosts can.
    fn add_device(&self, _path: PathBuf, _accepts_copy: bool) -> Done<'_, DeviceId> {
        refuse(ONLY_HOSTS)
    }
    /// Creates a token with which hosts can join. Only hosts can.
    fn join_token(&self, _good_for: Duration, _uses: u32) -> Done<'_, String> {
        refuse(ONLY_HOSTS)
    }
}

const ONLY_DEV: &str = "this command works only with `xsan dev` in a single process. With --processes, kill the process in \
                        DIR/nN/pid, or run `xsan node run --config DIR/nN/xsan.toml`. On a host, run `systemctl stop xsan` or \
                        `systemctl start xsan`; without systemd, see docs/operate/daemon.md";
pub(crate) const ONLY_HOSTS: &str =
    "`xsan dev` runs all nodes in one process; this command requires a cluster of hosts or `xsan dev --processes`";

fn refuse<T: Send + 'static>(reason: &str) -> Done<'static, T> {
    Box::pin(std::future::ready(Err(ClusterError::Invalid(reason.into()))))
}

fn serving(cluster: &(impl Cluster + ?Sized)) -> Result<&Serving, ClusterError> {
    cluster.serving().ok_or_else(|| ClusterError::Invalid("this process does not serve volumes".into()))
}
