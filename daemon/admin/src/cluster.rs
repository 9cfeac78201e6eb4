//! The interface between the admin API and the process that it manages.

use lsm_block::volume::salvage::SalvageProgress;
use raft_meta::{Command, MetaState, Outcome, PinId, ServiceAddress};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::report::Reports;
use xsan_cluster::{ClusterError, Done, Events, Facts};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex, Registry};
use xsan_replication::Replicator;
use xsan_scheduler::Scheduler;
use xsan_serving::Serving;
use xsan_telemetry::Telemetry;
use xsan_types::{NodeId, VolumeId};

/// How long a command or a status waits for the newest metadata.
const CATCH_UP_FOR: Duration = Duration::from_secs(1);

const ONLY_HOSTS: &str =
    "`xsan dev` runs all nodes in one process; this command requires a cluster of hosts or `xsan dev --processes`";

/// Finds a volume in the newest metadata.
pub type SelectVolume<'a> = &'a (dyn Fn(&MetaState) -> Option<VolumeId> + Sync);

/// The components of a daemon that handlers call directly.
pub struct Daemon {
    /// Its volumes and their clients.
    pub serving: Arc<Serving>,
    /// Its disks.
    pub devices: Arc<xsan_storage::Devices>,
    /// Runs backup schedules.
    pub scheduler: Arc<Scheduler>,
    /// Replicates to other sites.
    pub replicator: Arc<Replicator>,
    /// Its history, and the results that requests share.
    pub telemetry: Arc<Telemetry>,
    /// Sends notifications.
    pub notifier: Arc<xsan_notify::Notifier>,
    /// Its events, and its copy of the audit log.
    pub logs: xsan_audit::Logs,
    /// The volumes that it offers to guests.
    pub offers: Arc<xsan_access::Offers>,
    /// Its counters.
    pub registry: Registry,
    /// Stops it in a shutdown of the cluster.
    pub shutdown: xsan_cluster::shutdown::Gate,
    /// The queue of the requests whose transactions have conflicted.
    pub conflicts: tokio::sync::Mutex<()>,
    /// Its salvages, by target. One has ended when its sender is dropped.
    pub salvages: Mutex<BTreeMap<VolumeId, watch::Receiver<SalvageProgress>>>,
}

/// A cluster as the admin API sees it. Tests of the API supply only metadata, and replace the provided methods that they reach.
pub trait Cluster: Send + Sync + 'static {
    /// Time, randomness and tasks.
    fn env(&self) -> &Env;
    /// The metadata as this process knows it.
    fn view(&self) -> Arc<MetaState>;
    /// Changes whenever the metadata does.
    fn changes(&self) -> watch::Receiver<u64>;
    /// The event log of this process.
    fn events(&self) -> &Events;
    /// The reports of this process.
    fn local_reports(&self) -> BoxFuture<'_, Reports>;
    /// The metadata and the reports of all nodes, restricted by `select` as [`MetaState::only`] does.
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts>;
    /// Starts a scrub on all nodes, and returns the names of those that did not respond.
    fn scrub(&self) -> BoxFuture<'_, Vec<String>>;
    /// Stops a node of `xsan dev`: cleanly, or as a crash of its process would.
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()>;
    /// Starts a stopped node of `xsan dev`.
    fn start_node(&self, name: String) -> Done<'_, ()>;
    /// The components of this process, unless it has only metadata.
    fn daemon(&self) -> Result<&Daemon, ClusterError>;

    /// Whether this process is the metadata leader.
    fn leads(&self) -> bool {
        self.serving().is_some_and(|serving| serving.member().leads())
    }
    /// Waits until the view has every acknowledged change. Returns false if there is no quorum, so that the view may be stale.
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        let newest = async { self.daemon()?.serving.member().newest_view().await };
        Box::pin(async { matches!(self.env().timeout(CATCH_UP_FOR, newest).await, Some(Ok(_))) })
    }
    /// Proposes a metadata command.
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        Box::pin(async { self.daemon()?.serving.member().propose(command).await })
    }
    /// See [`Member::start_lock`](xsan_cluster::Member::start_lock).
    fn start_lock(&self, for_millis: u64) -> Done<'_, u64> {
        Box::pin(async move { self.daemon()?.serving.member().start_lock(for_millis).await })
    }
    /// Applies the pools of the current view in this process at once.
    fn follow_pools(&self) -> Done<'_, ()> {
        Box::pin(async { self.daemon()?.serving.pools().follow(&self.view()) })
    }
    /// Creates an unnamed snapshot of each volume, all of one instant.
    fn pin(&self, names: Vec<String>) -> Done<'_, Vec<PinId>> {
        Box::pin(async move { self.daemon()?.serving.pin_group(&names).await })
    }
    /// See [`Serving::vacate`].
    fn vacate(&self, volume: VolumeId, force: bool) -> Done<'_, ()> {
        Box::pin(async move { self.daemon()?.serving.vacate(volume, force).await })
    }
    /// See [`Serving::retire`].
    fn retire(&self, volume: VolumeId) -> Done<'_, ()> {
        Box::pin(async move { self.daemon()?.serving.retire(volume).await })
    }
    /// Checks that a service address is unused, as far as this host can see.
    fn check_address(&self, name: String, place: ServiceAddress) -> Done<'_, ()> {
        Box::pin(async move { host(self.daemon()?)?.serving.addresses().check(&name, place).await })
    }

    /// See [`Daemon::serving`].
    fn serving(&self) -> Option<&Serving> {
        Some(&self.daemon().ok()?.serving)
    }
    /// See [`Daemon::scheduler`].
    fn scheduler(&self) -> Option<&Arc<Scheduler>> {
        Some(&self.daemon().ok()?.scheduler)
    }
}

/// Refuses the daemon of `xsan dev`, which has neither a network nor a settings file.
pub(crate) fn host(daemon: &Daemon) -> Result<&Daemon, ClusterError> {
    daemon.serving.member().own().map(|_| daemon).ok_or_else(|| ClusterError::Invalid(ONLY_HOSTS.into()))
}

impl dyn Cluster {
    pub(crate) fn telemetry(&self) -> Option<&Telemetry> {
        Some(&self.daemon().ok()?.telemetry)
    }

    /// The node that this process is; `None` if it runs several.
    pub(crate) fn own_node(&self) -> Option<NodeId> {
        self.serving()?.member().own()
    }

    pub(crate) fn time(&self) -> ClusterTime {
        self.serving().map_or_else(|| ClusterTime::of_clock(self.env().wall_millis()), |it| it.member().time())
    }

    pub(crate) fn facts(&self) -> BoxFuture<'_, Facts> {
        self.collect_facts(None)
    }

    /// The facts about one volume or none. Their cost does not depend on the other volumes.
    pub(crate) fn facts_of<'a>(&'a self, select: SelectVolume<'a>) -> BoxFuture<'a, Facts> {
        self.collect_facts(Some(select))
    }

    pub(crate) async fn check_all_know(&self, version: u16) -> Result<(), ClusterError> {
        let Some(serving) = self.serving() else { return Ok(()) };
        serving.member().check_all_know(version).await
    }

    pub(crate) async fn close_trashed(&self, volume: VolumeId) {
        if let Some(serving) = self.serving() {
            Box::pin(serving.close_trashed(volume)).await;
        }
    }

    /// Applies the new name of a volume in this process at once.
    pub(crate) fn renamed(&self, volume: VolumeId, name: &str) {
        self.serving().inspect(|serving| serving.volumes().renamed(volume, name));
    }
}
