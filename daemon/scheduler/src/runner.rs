//! The interfaces between the scheduler and what is outside the cluster: backup repositories, and the hypervisor.

use crate::retention::Retention;
use raft_meta::{BackupSettings, MetaState};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use xsan_api::{ApiError, VerifyDepth};
use xsan_backup::{BackupId, Consistency, OnProgress};
use xsan_backup_client::{Guest, Location, StoredGuest};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::points::Point;
use xsan_env::runtime::BoxFuture;
use xsan_types::VolumeId;
use xsan_virt::needs::Need;
use xsan_virt::power::Action;

/// An operation on a repository. Dropping it cancels the operation.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, ApiError>>;

/// How a host reaches a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Destination {
    /// The location.
    pub place: String,
    /// Path of the key file.
    pub key_file: Option<String>,
}

impl Destination {
    pub(crate) fn of(settings: &BackupSettings) -> Self {
        Self { place: settings.place.clone(), key_file: settings.key_file.clone() }
    }
}

/// Snapshots of one instant.
pub struct Snapshots {
    /// The name that they share.
    pub name: String,
    /// The names of their volumes.
    pub volumes: Vec<String>,
    /// The label of their backups.
    pub label: String,
}

/// The backups of one volume that were verified.
pub struct Verified {
    /// The volume.
    pub volume: VolumeId,
    /// Their number.
    pub backups: u64,
}

/// Gives this host access to repositories.
pub trait Runner: Send + Sync + 'static {
    /// Reaches a destination, with or without a repository. It fails if the key file cannot be read.
    fn connect<'a>(&'a self, destination: &'a Destination) -> Pending<'a, Location>;
    /// Opens the repository for a schedule. If there is none, it is created only if `may_create`.
    fn open<'a>(&'a self, destination: &'a Destination, may_create: bool) -> Pending<'a, Box<dyn Repository>>;
    /// The hypervisor of this host.
    fn hypervisor(&self) -> &dyn Hypervisor;
    /// The same for restarts.
    fn power(&self) -> &dyn Power;
    /// The daemon's own admin socket. A simulated host has none.
    fn admin_socket(&self) -> Option<&Path>;
    /// Where freezes are recorded.
    fn node_dir(&self) -> Option<&Path> {
        self.admin_socket()?.parent()
    }
}

/// What restarts need of the hypervisor.
pub trait Power: Send + Sync {
    /// The UUIDs of the guests that have a process.
    fn active(&self) -> Pending<'_, Vec<String>>;
    /// See [`xsan_virt::power::act`].
    fn act<'a>(&'a self, uuid: &'a str, action: Action) -> Pending<'a, ()>;
    /// See [`xsan_virt::power::hold`].
    fn hold<'a>(&'a self, is_held: bool, is_selected: &'a (dyn Fn(&str) -> bool + Sync)) -> Pending<'a, ()>;
    /// The memory of this host, in bytes.
    fn memory_bytes(&self) -> Pending<'_, u64>;
    /// Fails unless this host has what a guest needs.
    fn check<'a>(&'a self, need: &'a Need) -> Pending<'a, ()>;
    /// A number that changes with the UEFI variables and the TPM state of a guest.
    fn files_stamp(&self, definition: String) -> BoxFuture<'_, u64>;
    /// Defines a guest with its files, in place of whatever this host has left of it.
    fn install(&self, guest: StoredGuest) -> Pending<'_, ()>;
}

/// The guests of this host. One that it does not have is the error `NotFound`.
pub trait Hypervisor: Send + Sync {
    /// A number that changes when a guest is defined, edited, started or stopped; `None` if no hypervisor is installed.
    fn stamp(&self) -> BoxFuture<'_, Option<u64>>;
    /// The names of all guests; `None` without a hypervisor.
    fn list(&self) -> Pending<'_, Option<Vec<String>>>;
    /// Reads these guests. With `with_files`, there is only one, and it gets its UEFI variables and the state of its TPM. `view` has the volumes.
    fn describe(
        &self,
        view: Arc<MetaState>,
        names: Vec<String>,
        with_files: bool,
    ) -> Pending<'_, Vec<Result<Guest, ApiError>>>;
    /// Runs `snapshots` with the guest frozen if possible, and returns its state meanwhile.
    fn while_frozen<'a>(&'a self, guest: &'a ScheduledGuest, snapshots: Pending<'a, ()>) -> Pending<'a, Consistency>;
}

/// The open repository of a schedule.
pub trait Repository: Send + Sync {
    /// Its identity.
    fn id(&self) -> String;
    /// Backs up the snapshots, and returns the bytes sent. It neither creates nor deletes a snapshot.
    fn store(&self, snapshots: Snapshots, on_progress: OnProgress) -> Pending<'_, u64>;
    /// Stores the definition of a guest whose disks are the backups with this label, and returns the ID of that record.
    fn add_guest(&self, label: String, guest: Guest, consistency: Consistency) -> Pending<'_, BackupId>;
    /// For each of these points, why it cannot be restored, if that is known.
    fn faults(&self, points: Vec<Point>) -> Pending<'_, Vec<Option<String>>>;
    /// Deletes the backups that are outdated. Returns false if another prune is running.
    fn prune(&self, retention: Retention) -> Pending<'_, bool>;
    /// Describes the backups of a series that a verification has marked as damaged.
    fn damage(&self, series: String) -> Pending<'_, Option<String>>;
    /// Verifies the backups that a series has of its first volume from `first` on, and marks the damaged ones.
    fn verify(
        &self,
        series: String,
        first: VolumeId,
        depth: VerifyDepth,
        on_progress: OnProgress,
    ) -> Pending<'_, Option<Verified>>;
    /// Counts the damaged backups of a series, and the unreadable ones, which may belong to it.
    fn count_damaged(&self, series: String) -> Pending<'_, u64>;
}
