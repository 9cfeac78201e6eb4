//! Runs backups with this host's mounts, credentials and key files. It reads snapshots through the daemon's own sockets.

use crate::runner::{Damage, Destination, OnProgress, Pending, Repository, Runner, Snapshots, Verified};
use crate::thaws::Thawer;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use xsan_api::client::{Client, ClientError};
use xsan_api::{ApiError, FreezeMode, SnapshotInfo, VerifyDepth};
use xsan_backup::{Background, Backup, BackupId, Consistency, Depth, List, Objects, Place, Progress};
use xsan_backup_client::freeze::Freezer;
use xsan_backup_client::{
    Freeze, Guest, GuestOptions, Location, Observer, Prune, PruneOptions, Restore, Store, back_up_listed,
    back_up_snapshots, count_damaged, list_guests, parse_place, read_key, series, snapshot_guest, verify_remaining,
};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::report::FrozenGuest;
use xsan_control::backups::retention::{Retention, Stored, StoredGuest};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, quote};
use xsan_types::{ClusterId, ErrorKind, VolumeId};

/// Most threads that read key files. A read from a hung mount keeps its thread.
const KEY_READS_MAX: usize = 4;

/// How long an attempt uses one listing of the repository. A listing reads every root, which is too slow for each volume.
const LISTING_MAX_AGE: Duration = Duration::from_secs(600);

/// Runs the transfers and prunes, which copy, hash and decrypt too much for the worker that serves guests.
static BACKUPS: Background = Background::new("xsan-backup");

pub(crate) const CREDENTIALS_ADVICE: &str =
    "check the bucket, and the S3 settings in /etc/xsan/s3.env on each node; the daemon reads that file when it starts";

/// The canonical form of a location.
pub(crate) fn normalize(place: &str) -> Result<String, ClusterError> {
    if matches!(place.parse(), Ok(Place::Directory(path)) if path.is_relative()) {
        return Err(ClusterError::Invalid("the directory of the repository must be an absolute path".into()));
    }
    parse_place(place).map(|place| place.to_string()).map_err(ClusterError::Invalid)
}

fn convert(error: ClientError) -> ApiError {
    match error {
        ClientError::Refused(error) => error,
        other => ApiError::new(ErrorKind::Unavailable, other.to_string(), ""),
    }
}

fn with_advice(error: ClientError, advice: &str) -> ApiError {
    ApiError { next_step: Some(advice.to_owned()), ..convert(error) }
}

fn logger() -> Observer {
    Observer::new(|notice| tracing::info!(notice, "notice from a backup or restore"))
}

fn meter(on_progress: OnProgress) -> Observer {
    logger().with_progress(Arc::new(move |Progress { done, total }| on_progress(done, total)))
}

/// The [`Runner`] of a daemon.
pub struct SystemRunner {
    env: Env,
    admin_socket: PathBuf,
    cluster: ClusterId,
    key_reads: Arc<Semaphore>,
    thawer: Thawer,
}

impl SystemRunner {
    /// `admin_socket` is that of this process, in its directory.
    pub fn new(env: &Env, cluster: ClusterId, admin_socket: PathBuf) -> Self {
        let key_reads = Arc::new(Semaphore::new(KEY_READS_MAX));
        let thawer = Thawer::new(env, admin_socket.parent().map(PathBuf::from).unwrap_or_default());
        Self { env: env.clone(), admin_socket, cluster, key_reads, thawer }
    }

    async fn connect(&self, destination: &Destination) -> Result<Location, ApiError> {
        let place = parse_place(&destination.place).map_err(|text| ApiError::new(ErrorKind::Invalid, text, ""))?;
        let env = BACKUPS.env(&self.env);
        let key = match destination.key_file.clone() {
            Some(path) => {
                let permit = Arc::clone(&self.key_reads).acquire_owned().await;
                let (key, _permit) = env.blocking(move || (read_key(path.as_ref()), permit)).await;
                Some(key.map_err(|error| with_advice(error, "every node needs the same key file at this path"))?)
            }
            None => None,
        };
        // The client's advice is for a user's shell, not for the daemon's environment.
        let is_bucket = matches!(place, Place::S3 { .. });
        let failed = |error| if is_bucket { with_advice(error, CREDENTIALS_ADVICE) } else { convert(error) };
        let location = Location::connect(env, place, key).await.map_err(failed)?;
        Ok(location.with_key_file(destination.key_file.as_ref().map(AsRef::as_ref)))
    }
}

impl Runner for SystemRunner {
    fn objects<'a>(&'a self, destination: &'a Destination) -> Pending<'a, Arc<dyn Objects>> {
        Box::pin(async move { Ok(Arc::clone(self.connect(destination).await?.objects())) })
    }

    fn open<'a>(&'a self, destination: &'a Destination, may_create: bool) -> Pending<'a, Box<dyn Repository>> {
        Box::pin(async move {
            let location = self.connect(destination).await?;
            let is_bucket = matches!(parse_place(&destination.place), Ok(Place::S3 { .. }));
            // The daemon may reach another server than the user's shell does.
            let failed = |error| {
                let error = convert(error);
                let steps = error.next_step.as_deref().into_iter().chain(is_bucket.then_some(CREDENTIALS_ADVICE));
                ApiError { next_step: Some(Vec::from_iter(steps).join("; ")).filter(|it| !it.is_empty()), ..error }
            };
            let store = match location.find().await.map_err(failed)? {
                Some(store) => store,
                None if may_create => location.create().await.map_err(convert)?,
                None => {
                    if let Some(deletion) = location.deletion().await {
                        return Err(convert(deletion));
                    }
                    let text = format!("there is no repository at {}", destination.place);
                    let place = quote::shell(&destination.place);
                    let check = if is_bucket { CREDENTIALS_ADVICE } else { "check that it is mounted" };
                    let advice = format!(
                        "{check}; if a schedule's repository is lost, set the schedule again with `--to {place}`"
                    );
                    return Err(ApiError::new(ErrorKind::NotFound, text, &advice));
                }
            };
            let env = BACKUPS.env(&self.env);
            let client = Client::new(env.clone(), self.admin_socket.clone());
            Ok(Box::new(Open { env, client, cluster: self.cluster, store, listing: Arc::default() })
                as Box<dyn Repository>)
        })
    }

    fn find_guest<'a>(&'a self, domain: &'a str) -> Pending<'a, Guest> {
        Box::pin(async move {
            let status = Client::new(self.env.clone(), self.admin_socket.clone()).status().await.map_err(convert)?;
            Guest::read(&status, domain, &logger()).await.map_err(convert)
        })
    }

    fn describe_guest<'a>(&'a self, domain: &'a str, with_files: bool) -> Pending<'a, Guest> {
        Box::pin(async move {
            let status = Client::new(self.env.clone(), self.admin_socket.clone()).status().await.map_err(convert)?;
            Guest::describe(&status, domain, with_files).await.map_err(convert)
        })
    }

    fn list_guests(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(async move { list_guests().await.map_err(convert) })
    }

    fn while_frozen<'a>(&'a self, guest: &'a ScheduledGuest, snapshot: Pending<'a, ()>) -> Pending<'a, Consistency> {
        Box::pin(async move {
            let freeze = match guest.freeze {
                FreezeMode::IfPossible => Freeze::IfPossible,
                FreezeMode::Required => Freeze::Required,
                FreezeMode::Never => Freeze::Never,
            };
            let options = GuestOptions { domain: guest.domain.clone(), freeze, whole: false, allow_plain: false };
            let node_dir = Some(self.thawer.node_dir.clone());
            let mut freezer = Freezer::of_this_program(self.env.clone(), &guest.domain, node_dir);
            let snapshot = async { snapshot.await.map_err(ClientError::from) };
            let created = snapshot_guest(&self.env, &options, &mut freezer, &logger(), snapshot).await;
            freezer.thaw().await.map_err(convert)?;
            created.map(|((), consistency)| consistency).map_err(convert)
        })
    }

    fn thaw_guests(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.thawer.run())
    }

    fn frozen_guests(&self) -> Vec<FrozenGuest> {
        self.thawer.frozen_guests()
    }
}

#[derive(Clone)]
struct Open {
    env: Env,
    client: Client,
    cluster: ClusterId,
    store: Store,
    listing: Arc<Mutex<Listing>>,
}

/// The backups in the repository at some time, and those that the attempt has stored since.
#[derive(Default)]
struct Listing {
    read_at: Option<Moment>,
    list: List,
}

impl Open {
    async fn listing(&self) -> Result<MutexGuard<'_, Listing>, ApiError> {
        let mut listing = self.listing.lock().await;
        if listing.read_at.is_none_or(|time| self.env.now().since(time) > LISTING_MAX_AGE) {
            *listing = Listing { list: self.store.list().await.map_err(convert)?, read_at: Some(self.env.now()) };
        }
        Ok(listing)
    }

    /// One lookup for all volumes, so that no rename can make the backup read one twice and another not at all.
    async fn find(&self, snapshots: &Snapshots) -> Result<Vec<SnapshotInfo>, ApiError> {
        let mut found: Vec<SnapshotInfo> = self.client.list_snapshots().await.map_err(convert)?;
        found.retain(|snapshot| snapshot.name == snapshots.name && snapshots.volumes.contains(&snapshot.volume));
        if found.len() < snapshots.volumes.len() {
            let text = "a volume or its snapshot was renamed or deleted during the backup";
            return Err(ApiError::new(ErrorKind::NotFound, text, ""));
        }
        Ok(found)
    }
}

impl Repository for Open {
    fn id(&self) -> String {
        self.store.repository.id()
    }

    fn store<'a>(&'a self, snapshots: &'a Snapshots, on_progress: OnProgress) -> Pending<'a, u64> {
        let (this, snapshots) = (self.clone(), snapshots.clone());
        Box::pin(Background::run(&self.env, async move {
            let (mut sent_bytes, done_bytes) = (0, Arc::new(AtomicU64::new(0)));
            let store = this.store.clone().with_label(&snapshots.label);
            for snapshot in this.find(&snapshots).await? {
                let (earlier, done_bytes) = (done_bytes.load(Ordering::Relaxed), Arc::clone(&done_bytes));
                let on_progress = Arc::clone(&on_progress);
                on_progress(earlier, earlier);
                let observer = logger().with_progress(Arc::new(move |Progress { done, total }| {
                    done_bytes.store(earlier.saturating_add(done), Ordering::Relaxed);
                    on_progress(earlier.saturating_add(done), earlier.saturating_add(total));
                }));
                let stored =
                    back_up_listed(&this.client, &store, &mut this.listing().await?.list, &snapshot, &observer).await;
                let backup = stored.map_err(|error| {
                    let error = convert(error);
                    ApiError { message: format!("volume {}: {}", snapshot.volume, error.message), ..error }
                })?;
                sent_bytes += backup.sent_bytes;
            }
            Ok(sent_bytes)
        }))
    }

    fn back_up(&self, snapshot: SnapshotInfo, on_progress: OnProgress) -> Pending<'_, String> {
        let this = self.clone();
        Box::pin(Background::run(&self.env, async move {
            let backups = back_up_snapshots(&this.client, &this.store, &[snapshot], &meter(on_progress)).await;
            Ok(backups.map_err(convert)?.iter().map(|backup| backup.id.to_string()).collect())
        }))
    }

    fn restore(&self, backup: &str, (name, token): (String, u64), on_progress: OnProgress) -> Pending<'_, ()> {
        let (this, backup) = (self.clone(), backup.parse().ok());
        Box::pin(Background::run(&self.env, async move {
            let backup =
                backup.ok_or_else(|| ApiError::new(ErrorKind::Invalid, "the ID of the backup is invalid", ""))?;
            Restore::into_marked(&this.client, &this.store, backup, (&name, token), &meter(on_progress))
                .await
                .map_err(convert)
        }))
    }

    fn add_guest<'a>(&'a self, label: &'a str, guest: &'a Guest, consistency: Consistency) -> Pending<'a, ()> {
        let (this, label, guest) = (self.clone(), label.to_owned(), guest.clone());
        Box::pin(Background::run(&self.env, async move {
            let is_own = |backup: &&Backup| backup.cluster == this.cluster && backup.label.as_ref() == Some(&label);
            let backups: Vec<Backup> = this.listing().await?.list.backups.iter().filter(is_own).cloned().collect();
            guest.store(&this.store, this.cluster, &backups, consistency).await.map(drop).map_err(convert)
        }))
    }

    fn damage<'a>(&'a self, name: &'a str) -> Pending<'a, Option<Damage>> {
        let (store, name) = (self.store.clone(), name.to_owned());
        Box::pin(Background::run(&self.env, async move {
            let list = store.repository.list().await.map_err(|error| convert(store.error(&error)))?;
            let marked = list.backups.iter().filter(|backup| list.marked.contains_key(&backup.id));
            let backups = marked.filter(|backup| series(backup) == Some(&name)).count();
            Ok((backups > 0).then(|| Damage { backups, verify: store.commands.verify() }))
        }))
    }

    fn verify<'a>(
        &'a self,
        name: &'a str,
        first: VolumeId,
        depth: VerifyDepth,
        on_progress: OnProgress,
    ) -> Pending<'a, Option<Verified>> {
        let (this, name) = (self.clone(), name.to_owned());
        Box::pin(Background::run(&self.env, async move {
            let is_left = |it: &&Backup| it.cluster == this.cluster && series(it) == Some(&name) && it.volume >= first;
            let left =
                Vec::from_iter(this.listing().await?.list.backups.iter().filter(is_left).map(|it| (it.volume, it.id)));
            let Some(&(volume, _)) = left.iter().min() else { return Ok(None) };
            let ids = left.iter().filter(|(other, _)| *other == volume).map(|(_, id)| *id).collect();
            let depth = if depth == VerifyDepth::Full { Depth::Full } else { Depth::Quick };
            let report = verify_remaining(&this.store, depth, Some(ids), &meter(on_progress)).await.map_err(convert)?;
            this.store.repository.remember(depth, &report).await.map_err(|error| convert(this.store.error(&error)))?;
            Ok(Some(Verified { volume, backups: report.backups as u64 }))
        }))
    }

    fn count_damaged<'a>(&'a self, name: &'a str) -> Pending<'a, u64> {
        let (store, name) = (self.store.clone(), name.to_owned());
        Box::pin(Background::run(&self.env, async move { count_damaged(&store, &name).await.map_err(convert) }))
    }

    fn as_store(&self) -> Option<(Env, Store)> {
        Some((self.env.clone(), self.store.clone()))
    }

    fn list(&self) -> Option<Pending<'_, List>> {
        let store = self.store.clone();
        Some(Box::pin(Background::run(&self.env, async move {
            store.repository.list().await.map_err(|error| convert(store.error(&error)))
        })))
    }

    fn prune<'a>(&'a self, retention: &'a Retention) -> Pending<'a, bool> {
        let (this, retention) = (self.clone(), retention.clone());
        Box::pin(Background::run(&self.env, async move {
            let mut prune = Prune::plan(&this.store, &PruneOptions::default()).await.map_err(convert)?;
            let list = &prune.catalog.list;
            let own = list.backups.iter().filter(|backup| backup.cluster == this.cluster).map(|backup| Stored {
                id: backup.id.0,
                volume: backup.volume,
                label: backup.label.clone(),
                made_at: backup.made_at,
                is_intact: !list.marked.contains_key(&backup.id),
            });
            let guests = prune.catalog.guests.backups.iter().filter(|guest| guest.cluster == this.cluster);
            let guests = guests.map(|guest| StoredGuest {
                name: guest.name.clone(),
                disks: guest.disks.iter().map(|disk| disk.backup.0).collect(),
            });
            let outdated = retention.outdated_with(&Vec::from_iter(own), &Vec::from_iter(guests));
            prune.add(outdated.into_iter().map(BackupId).collect());
            match prune.run(&this.store).await {
                Ok(_) => Ok(true),
                Err(xsan_backup::Error::PruneRuns | xsan_backup::Error::KeptMissing(_)) => Ok(false),
                Err(error) => Err(convert(this.store.error(&error))),
            }
        }))
    }
}
