//! The interface between the scheduler and backup repositories.

use raft_meta::BackupSettings;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use xsan_api::{ApiError, SnapshotInfo, VerifyDepth};
use xsan_backup::{Consistency, List, Objects};
use xsan_backup_client::Guest;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::report::FrozenGuest;
use xsan_control::backups::retention::Retention;
use xsan_env::runtime::BoxFuture;
use xsan_types::{ErrorKind, VolumeId};

/// An operation on a repository. Dropping it cancels the operation.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, ApiError>>;

/// Receives the bytes that are done, and the total.
pub type OnProgress = Arc<dyn Fn(u64, u64) + Send + Sync>;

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
#[derive(Clone, Debug)]
pub struct Snapshots {
    /// The name that they share.
    pub name: String,
    /// The names of their volumes.
    pub volumes: Vec<String>,
    /// The label of their backups.
    pub label: String,
}

/// Backups that are known to be damaged.
#[derive(Clone, Debug)]
pub struct Damage {
    /// Their number.
    pub backups: usize,
    /// The command that shows the damage and how to remove it.
    pub verify: String,
}

/// The backups of one volume that were verified.
#[derive(Clone, Copy, Debug)]
pub struct Verified {
    /// The volume.
    pub volume: VolumeId,
    /// Their number.
    pub backups: u64,
}

fn without_guests<'a, T: Send + 'a>() -> Pending<'a, T> {
    Box::pin(std::future::ready(Err(ApiError::new(ErrorKind::NotFound, "this process knows no guests", ""))))
}

fn without_jobs<'a, T: Send + 'a>() -> Pending<'a, T> {
    Box::pin(std::future::ready(Err(ApiError::new(
        ErrorKind::Invalid,
        "this repository supports only scheduled backups",
        "",
    ))))
}

/// Gives this host access to repositories, and to its guests.
pub trait Runner: Send + Sync + 'static {
    /// The objects at a destination, with or without a repository. It fails if the key file cannot be read.
    fn objects<'a>(&'a self, destination: &'a Destination) -> Pending<'a, Arc<dyn Objects>>;
    /// Opens the repository. If there is none, it is created only if `may_create`.
    fn open<'a>(&'a self, destination: &'a Destination, may_create: bool) -> Pending<'a, Box<dyn Repository>>;
    /// Reads the definition of a guest of this host.
    fn find_guest<'a>(&'a self, _domain: &'a str) -> Pending<'a, Guest> {
        without_guests()
    }
    /// As [`Runner::find_guest`], also for a guest without volumes. `with_files`: with its UEFI variables and TPM state.
    fn describe_guest<'a>(&'a self, domain: &'a str, _with_files: bool) -> Pending<'a, Guest> {
        self.find_guest(domain)
    }
    /// The names of this host's guests; `None` if it has no hypervisor.
    fn list_guests(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(std::future::ready(Ok(None)))
    }
    /// Runs `snapshot` while a guest of this host is frozen, as far as its schedule asks for that.
    fn while_frozen<'a>(&'a self, _guest: &'a ScheduledGuest, _snapshot: Pending<'a, ()>) -> Pending<'a, Consistency> {
        without_guests()
    }
    /// Thaws the guests that backups have left frozen, until it is dropped.
    fn thaw_guests(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// The guests that [`Runner::thaw_guests`] has failed to thaw so far.
    fn frozen_guests(&self) -> Vec<FrozenGuest> {
        Vec::new()
    }
}

/// An open repository.
pub trait Repository: Send + Sync {
    /// Its identity.
    fn id(&self) -> String;
    /// Backs up the snapshots, and returns the bytes sent. It neither creates nor deletes a snapshot.
    fn store<'a>(&'a self, snapshots: &'a Snapshots, on_progress: OnProgress) -> Pending<'a, u64>;
    /// Stores the definition of a guest whose disks are the backups with this label.
    fn add_guest<'a>(&'a self, _label: &'a str, _guest: &'a Guest, _consistency: Consistency) -> Pending<'a, ()> {
        without_guests()
    }
    /// Deletes the backups that are outdated. Returns false if another prune is running.
    fn prune<'a>(&'a self, retention: &'a Retention) -> Pending<'a, bool>;
    /// The backups of a series that a verification has marked as damaged.
    fn damage<'a>(&'a self, series: &'a str) -> Pending<'a, Option<Damage>>;
    /// Verifies the backups that a series has of its first volume from `first` on, and marks the damaged ones.
    fn verify<'a>(
        &'a self,
        _series: &'a str,
        _first: VolumeId,
        _depth: VerifyDepth,
        _on_progress: OnProgress,
    ) -> Pending<'a, Option<Verified>> {
        without_jobs()
    }
    /// Counts the damaged backups of a series, and the unreadable ones, which may belong to it.
    fn count_damaged<'a>(&'a self, _series: &'a str) -> Pending<'a, u64> {
        without_jobs()
    }
    /// Backs up one snapshot outside any schedule, unless it already has such a backup. Returns the ID of the backup.
    fn back_up(&self, _snapshot: SnapshotInfo, _on_progress: OnProgress) -> Pending<'_, String> {
        without_jobs()
    }
    /// Writes a backup to the incomplete volume with this name and token.
    fn restore(&self, _backup: &str, _volume: (String, u64), _on_progress: OnProgress) -> Pending<'_, ()> {
        without_jobs()
    }
    /// Its objects, and what runs the work on them; `None` if it has none.
    fn as_store(&self) -> Option<(xsan_env::Env, xsan_backup_client::Store)> {
        None
    }
    /// All its backups; `None` if it cannot list them.
    fn list(&self) -> Option<Pending<'_, List>> {
        None
    }
}
