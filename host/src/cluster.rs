//! A cluster as its administrator sees it, whatever runs it.

use crate::error::ClusterError;
use crate::events::Events;
use crate::keeper::Reports;
use crate::report::Facts;
use crate::serving::losses::{LostParts, Unreadable};
use crate::serving::volumes::VolumeManager;
use raft_meta::format::ABSENCE_SINCE;
use raft_meta::{AckPolicy, Command, MetaState, Name, Outcome};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
pub use xsan_cluster::Done;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Registry};
use xsan_placement::FailureDomain;
use xsan_types::{CheckpointRef, Scheme, VolumeId};

/// A cluster as its administrator sees it, whatever runs it.
pub trait Cluster: Send + Sync + 'static {
    /// The world.
    fn env(&self) -> &Env;
    /// Counters of this process.
    fn registry(&self) -> &Registry;
    /// The metadata now.
    fn view(&self) -> Arc<MetaState>;
    /// Tells when the metadata has changed.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Waits until the view holds everything that was answered to anybody before; `false`: the metadata does not answer in time,
    /// and the view may be old.
    fn catch_up(&self) -> BoxFuture<'_, bool>;
    /// What happened, as this process learned it.
    fn events(&self) -> &Events;
    /// Looks whether all hosts know a version of the metadata: commands that came with it are refused before. Nodes of one process do.
    fn check_all_know(&self, _version: u16) -> Done<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Proposes a metadata command.
    fn propose(&self, command: Command) -> Done<'_, Outcome>;
    /// Makes this process follow the metadata's pools at once.
    fn follow_pools(&self) -> Done<'_, ()>;
    /// Whether this process leads the metadata: one of all does, or none.
    fn leads(&self) -> bool;
    /// The node that this process is; `None` if it runs several.
    fn own_node(&self) -> Option<xsan_types::NodeId> {
        None
    }
    /// What this process says of itself.
    fn told_here(&self) -> BoxFuture<'_, Reports>;
    /// Everything that can be told.
    fn facts(&self) -> BoxFuture<'_, Facts>;
    /// Another size in bytes for a volume.
    fn resize(&self, name: String, size: u64) -> Done<'_, ()>;
    /// The volumes of this process; `None`: it can serve none.
    fn volume_manager(&self) -> Option<&VolumeManager> {
        None
    }
    /// Has another process that serves a volume write a checkpoint. Returns whether one did.
    fn checkpoint_elsewhere(&self, _volume: VolumeId) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }
    /// What of a volume is lost for good.
    fn lost(&self, name: String) -> Done<'_, LostParts>;
    /// Reads a volume for a moment, from a byte on, to find exactly what is lost.
    fn unreadable(&self, name: String, from: u64) -> Done<'_, Unreadable>;
    /// Makes a snapshot of each of these volumes, of one instant. They have no name yet.
    fn pin(&self, names: Vec<String>) -> Done<'_, Vec<raft_meta::PinId>>;
    /// Bytes that go with a snapshot of a volume alone, by the number of its root's segment.
    fn held(&self, name: String) -> Done<'_, BTreeMap<u64, u64>>;
    /// Gives a volume without clients the content of a pinned checkpoint, and the size that it had then. Refused if it
    /// has more than `kept`, which is pinned as well.
    fn roll_back(&self, name: String, to: CheckpointRef, size: u64, kept: CheckpointRef) -> Done<'_, ()>;
    /// Looks whether this process can use a place as the bucket of the cluster. It is marked as that if it is new.
    fn mark_bucket(&self, place: String, is_new: bool) -> Done<'_, ()>;
    /// Has the clients of a volume connect again.
    fn reconnect_clients(&self, name: String) -> Done<'_, ()>;
    /// Has others let a volume go that is to be deleted. Refused if it has clients, unless `force`.
    fn vacate(&self, volume: VolumeId, force: bool) -> Done<'_, ()>;
    /// Deletes a volume for good that was vacated.
    fn retire(&self, volume: VolumeId) -> Done<'_, ()>;
    /// A volume is in the trash now: this process serves it to nobody any more.
    fn close_trashed(&self, volume: VolumeId) -> BoxFuture<'_, ()>;
    /// A volume has another name.
    fn renamed(&self, volume: VolumeId, name: &str);
    /// Stops a node that runs in this process.
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()>;
    /// Starts a node that ran in this process.
    fn start_node(&self, name: String) -> Done<'_, ()>;
    /// Moves a volume to this process.
    fn attach(&self, name: String) -> Done<'_, ()>;
    /// Lets clients open a volume in this process while another one serves it.
    fn stand_by(&self, name: String) -> Done<'_, ()>;
    /// Has all nodes read their shards now; answers the names of those that did not hear it.
    fn scrub(&self) -> BoxFuture<'_, Vec<String>>;
    /// Looks whether a volume may have an address, as far as this process can see.
    fn check_address(&self, name: String, place: raft_meta::ServiceAddress) -> Done<'_, ()>;
    /// Makes a blank disk of this process's host a device; answers its id.
    fn add_device(&self, path: std::path::PathBuf) -> Done<'_, xsan_types::DeviceId>;
    /// The same, and an older copy of a missing device is accepted as that device.
    fn add_device_or_copy(&self, path: std::path::PathBuf) -> Done<'_, xsan_types::DeviceId> {
        self.add_device(path)
    }
    /// A token that lets hosts in.
    fn join_token(&self, good_for: Duration, uses: u32) -> Done<'_, String>;
}

/// How long devices may be away before the data of a pool is rebuilt elsewhere, if nobody says otherwise. A host starts in less.
const REBUILD_AFTER_SECONDS: u32 = 600;

/// Makes a pool. `failure_domain`: what fails together; by default the host, or the node if all are on one host.
/// `rebuild_after`: how many seconds devices may be away (RFC 0014).
///
/// # Errors
/// The name is taken, or there are too few failure domains for the scheme.
pub async fn create_pool(
    cluster: &dyn Cluster,
    name: &str,
    scheme: Scheme,
    failure_domain: Option<FailureDomain>,
    rebuild_after: Option<u32>,
) -> Result<(), ClusterError> {
    let name: Name = name.parse()?;
    if cluster.view().pool_named(name.as_str()).is_some() {
        return Err(ClusterError::PoolExists(name.to_string()));
    }
    let command = Command::CreatePool { name, scheme, failure_domain, pg_count: None, ack: AckPolicy::Replicated };
    let rebuild_after = match (cluster.check_all_know(ABSENCE_SINCE).await, rebuild_after) {
        (Ok(()), asked) => Some(asked.unwrap_or(REBUILD_AFTER_SECONDS)),
        // Before a pool is made for it.
        (Err(error), Some(_)) => return Err(error),
        (Err(_), None) => None,
    };
    if let (Outcome::Pool(pool), Some(seconds)) = (cluster.propose(command).await?, rebuild_after) {
        cluster.propose(Command::SetRebuildAfter { pool, seconds }).await?;
        // What is used unasked, while all hosts are there (RFC 0011). If one is older: later.
        for command in [
            Command::RedirectMove { pool },
            Command::AllowBands,
            Command::RememberPositions,
            Command::TurnBack { pool },
            Command::Safeguard(raft_meta::SafeguardCommand::Enable),
        ] {
            let _ = cluster.propose(command).await;
        }
    }
    cluster.follow_pools().await
}

/// Removes an empty pool.
///
/// # Errors
/// It does not exist or has volumes.
pub async fn delete_pool(cluster: &dyn Cluster, name: &str) -> Result<(), ClusterError> {
    let view = cluster.view();
    let pool = view.pool_named(name).ok_or_else(|| ClusterError::NoPool(name.to_owned()))?.id;
    let volumes = || view.volumes_in(pool).filter(|volume| !view.is_trashed(volume.id));
    if let Some(volume) = volumes().find(|volume| volume.pool != pool) {
        return Err(ClusterError::PoolIsLeft { pool: name.to_owned(), volume: volume.name.to_string() });
    }
    let volumes: Vec<_> = volumes().collect();
    if let Some(volume) = volumes.first() {
        let (pool, volume) = (name.to_owned(), volume.name.to_string());
        return Err(ClusterError::PoolInUse { pool, count: volumes.len(), volume });
    }
    if let Some(volume) = view.volumes_in(pool).next() {
        return Err(ClusterError::PoolHasTrash { pool: name.to_owned(), volume: volume.name.to_string() });
    }
    cluster.propose(Command::DeletePool { pool }).await?;
    cluster.follow_pools().await
}
