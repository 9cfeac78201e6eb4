//! Runs backups with this host's mounts, credentials and key files. It reads snapshots through the daemon's own sockets.

use crate::power::LibvirtPower;
use crate::retention::Retention;
use crate::runner::{Destination, Hypervisor, Pending, Power, Repository, Runner, Snapshots, Verified};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use xsan_api::client::{Client, ClientError};
use xsan_api::text::counted;
use xsan_api::{ApiError, SnapshotInfo, VerifyDepth};
use xsan_backup::{Background, Backup, BackupId, Consistency, Depth, List, OnProgress, Place, Progress};
use xsan_backup_client::{
    Catalog, Guest, Location, Observer, Prune, PruneOptions, Restore, Store, Transfer, count_damaged, parse_place,
    read_key, series, verify_remaining,
};
use xsan_cluster::ClusterError;
use xsan_cluster::points::Point;
use xsan_env::{Env, Moment, quote};
use xsan_types::{ClusterId, ErrorKind, VolumeId};

/// Most threads that read key files. A read from a hung mount keeps its thread.
const KEY_READS_MAX: usize = 4;

/// How long an attempt uses one listing of the repository. A listing reads every root, which is too slow for each volume.
const LISTING_MAX_AGE: Duration = Duration::from_mins(10);

/// Runs the transfers and prunes, which copy, hash and decrypt too much for the worker that serves guests.
static BACKUPS: Background = Background::new("xsan-backup");

pub(crate) const CREDENTIALS_ADVICE: &str =
    "check the bucket, and the S3 settings in /etc/xsan/s3.env on each node; the daemon reads that file when it starts";

/// The canonical form of a location. Relative paths are refused, because they depend on the process.
pub(crate) fn normalize(place: &str, key_file: Option<&str>) -> Result<String, ClusterError> {
    if key_file.is_some_and(|path| Path::new(path).is_relative()) {
        return Err(ClusterError::Invalid("the key file must be an absolute path".into()));
    }
    if matches!(place.parse(), Ok(Place::Directory(path)) if path.is_relative()) {
        return Err(ClusterError::Invalid("the directory of the repository must be an absolute path".into()));
    }
    parse_place(place).map(|place| place.to_string()).map_err(ClusterError::Invalid)
}

fn with_advice(error: ClientError, advice: &str) -> ApiError {
    ApiError { next_step: Some(advice.to_owned()), ..error.into() }
}

pub(crate) fn logger() -> Observer {
    Observer::new(|notice| tracing::info!(notice, "notice from a backup or restore"))
}

/// Opens the repository at a destination. If there is none, it is created only if `may_create`.
pub(crate) async fn open(runner: &dyn Runner, destination: &Destination, may_create: bool) -> Result<Store, ApiError> {
    let (location, place) = (runner.connect(destination).await?, &destination.place);
    let is_bucket = matches!(parse_place(place), Ok(Place::S3 { .. }));
    // The daemon may reach another server than the user's shell does.
    let failed = |error: ClientError| {
        let error = ApiError::from(error);
        let steps = error.next_step.as_deref().into_iter().chain(is_bucket.then_some(CREDENTIALS_ADVICE));
        ApiError { next_step: Some(Vec::from_iter(steps).join("; ")).filter(|it| !it.is_empty()), ..error }
    };
    match location.find().await.map_err(failed)? {
        Some(store) => Ok(store),
        None if may_create => Ok(location.create().await?),
        None => {
            location.check_not_deleted().await?;
            let check = if is_bucket { CREDENTIALS_ADVICE } else { "check that it is mounted" };
            let to = quote::shell(place);
            let advice =
                format!("{check}; if a schedule's repository is lost, set the schedule again with `--to {to}`");
            Err(ApiError::new(ErrorKind::NotFound, format!("there is no repository at {place}"), &advice))
        }
    }
}

/// A status, and the metadata from before it was computed.
type KnownStatus = (Arc<raft_meta::MetaState>, Arc<xsan_api::ClusterStatus>);

/// The [`Runner`] of a daemon.
pub struct SystemRunner {
    pub(crate) env: Env,
    pub(crate) admin_socket: PathBuf,
    power: LibvirtPower,
    cluster: ClusterId,
    key_reads: Arc<Semaphore>,
    pub(crate) status: tokio::sync::Mutex<Option<KnownStatus>>,
}

impl SystemRunner {
    /// `admin_socket` is that of this process, in its directory.
    pub fn new(env: &Env, cluster: ClusterId, admin_socket: PathBuf) -> Self {
        Self {
            env: env.clone(),
            power: LibvirtPower(Client::new(env.clone(), admin_socket.clone())),
            admin_socket,
            cluster,
            key_reads: Arc::new(Semaphore::new(KEY_READS_MAX)),
            status: Mutex::default(),
        }
    }
}

impl Runner for SystemRunner {
    fn connect<'a>(&'a self, Destination { place, key_file }: &'a Destination) -> Pending<'a, Location> {
        Box::pin(async move {
            let place = parse_place(place).map_err(|text| ApiError::new(ErrorKind::Invalid, text, ""))?;
            let env = BACKUPS.env(&self.env);
            let key = match key_file.clone() {
                Some(path) => {
                    let permit = Arc::clone(&self.key_reads).acquire_owned().await;
                    let (key, _permit) = env.blocking(move || (read_key(path.as_ref()), permit)).await;
                    Some(key.map_err(|error| with_advice(error, "every node needs the same key file at this path"))?)
                }
                None => None,
            };
            // The client's advice is for a user's shell, not for the daemon's environment.
            let is_bucket = matches!(place, Place::S3 { .. });
            let failed = |error| if is_bucket { with_advice(error, CREDENTIALS_ADVICE) } else { error.into() };
            let location = Location::connect(env, place, key).await.map_err(failed)?;
            Ok(location.with_key_file(key_file.as_ref().map(AsRef::as_ref)))
        })
    }

    fn open<'a>(&'a self, destination: &'a Destination, may_create: bool) -> Pending<'a, Box<dyn Repository>> {
        Box::pin(async move {
            let store = open(self, destination, may_create).await?;
            Ok(Box::new(OpenRepository::new(store, self.cluster, &self.admin_socket)) as Box<dyn Repository>)
        })
    }

    fn hypervisor(&self) -> &dyn Hypervisor {
        self
    }

    fn power(&self) -> &dyn Power {
        &self.power
    }

    fn admin_socket(&self) -> Option<&Path> {
        Some(&self.admin_socket)
    }
}

/// A repository that exchanges data with the volumes of this cluster.
#[derive(Clone)]
pub struct OpenRepository {
    pub(crate) client: Client,
    cluster: ClusterId,
    pub(crate) store: Store,
    listing: Arc<Mutex<Listing>>,
}

/// The backups in the repository at some time, and those that the attempt has stored since.
#[derive(Default)]
struct Listing {
    read_at: Option<Moment>,
    list: List,
}

impl OpenRepository {
    pub(crate) fn new(store: Store, cluster: ClusterId, admin_socket: &Path) -> Self {
        Self {
            client: Client::new(store.env.clone(), admin_socket.to_owned()),
            cluster,
            store,
            listing: Arc::default(),
        }
    }

    /// Runs `work` on the threads of the repository.
    fn run<T: Send + 'static, F>(&self, work: impl FnOnce(Self) -> F) -> Pending<'_, T>
    where
        F: Future<Output = Result<T, ApiError>> + Send + 'static,
    {
        Box::pin(Background::run(&self.store.env, work(self.clone())))
    }

    async fn listing(&self) -> Result<MutexGuard<'_, Listing>, ApiError> {
        let (mut listing, env) = (self.listing.lock().await, &self.store.env);
        if listing.read_at.is_none_or(|time| env.now().since(time) > LISTING_MAX_AGE) {
            *listing = Listing { list: self.store.list().await?, read_at: Some(env.now()) };
        }
        Ok(listing)
    }

    /// Backs up a snapshot, unless it already has an intact backup with this label.
    async fn send(
        &self,
        snapshot: &SnapshotInfo,
        label: Option<&str>,
        on_progress: OnProgress,
    ) -> Result<Backup, ApiError> {
        let (list, observer) = (&mut self.listing().await?.list, logger().with_progress(on_progress));
        let (client, store, status) = (&self.client, &self.store, &self.client.status().await?);
        Ok(Transfer { client, store, status, cluster: self.cluster, list, label, observer: &observer }
            .back_up(snapshot, false)
            .await?)
    }

    /// Backs up a snapshot outside any schedule. Returns the ID of the backup.
    pub fn back_up(&self, snapshot: SnapshotInfo, on_progress: OnProgress) -> Pending<'_, String> {
        self.run(|this| async move {
            this.store.warn_of_locks(&logger()).await;
            Ok(this.send(&snapshot, None, on_progress).await?.id.to_string())
        })
    }

    /// Writes a backup to the incomplete volume with this name and token.
    pub fn restore(&self, backup: String, name: String, token: u64, on_progress: OnProgress) -> Pending<'_, ()> {
        self.run(|this| async move {
            let (backup, observer) = (parse_id(&backup)?, logger().with_progress(on_progress));
            Ok(Restore::into_marked(&this.client, &this.store, backup, (&name, token), &observer).await?)
        })
    }

    /// Gives a volume the settings and marks that a backup has stored.
    pub fn restore_traits(&self, backup: String, name: String) -> Pending<'_, ()> {
        self.run(|this| async move {
            Ok(Restore::traits(&this.client, &this.store, parse_id(&backup)?, &name, false, &logger()).await?)
        })
    }
}

pub(crate) fn parse_id(text: &str) -> Result<BackupId, ApiError> {
    text.parse().map_err(|_| ApiError::new(ErrorKind::Invalid, "the ID of the backup is invalid", ""))
}

impl Repository for OpenRepository {
    fn id(&self) -> String {
        self.store.repository.id()
    }

    fn store(&self, Snapshots { name, volumes, label }: Snapshots, on_progress: OnProgress) -> Pending<'_, u64> {
        self.run(|this| async move {
            // One lookup for all volumes, so that no rename can make the backup read one twice and another not at all.
            let mut snapshots = this.client.list_snapshots().await?;
            snapshots.retain(|snapshot| snapshot.name == name && volumes.contains(&snapshot.volume));
            if snapshots.len() < volumes.len() {
                let text = "a volume or its snapshot was renamed or deleted during the backup";
                return Err(ApiError::new(ErrorKind::NotFound, text, ""));
            }
            let (mut sent_bytes, done_bytes) = (0, Arc::new(AtomicU64::new(0)));
            for snapshot in snapshots {
                let (earlier, done_bytes) = (done_bytes.load(Ordering::Relaxed), Arc::clone(&done_bytes));
                let on_progress = Arc::clone(&on_progress);
                let on_progress = Arc::new(move |Progress { done, total }| {
                    done_bytes.store(earlier.saturating_add(done), Ordering::Relaxed);
                    on_progress(Progress { done: earlier.saturating_add(done), total: earlier.saturating_add(total) });
                });
                on_progress(Progress::default());
                let failed =
                    |it: ApiError| ApiError { message: format!("volume {}: {}", snapshot.volume, it.message), ..it };
                sent_bytes += this.send(&snapshot, Some(&label), on_progress).await.map_err(failed)?.sent_bytes;
            }
            Ok(sent_bytes)
        })
    }

    fn add_guest(&self, label: String, guest: Guest, consistency: Consistency) -> Pending<'_, BackupId> {
        self.run(|this| async move {
            let is_own = |backup: &&Backup| backup.cluster == this.cluster && backup.label.as_ref() == Some(&label);
            let backups: Vec<Backup> = this.listing().await?.list.backups.iter().filter(is_own).cloned().collect();
            Ok(guest.store(&this.store, this.cluster, &backups, consistency).await?.id)
        })
    }

    fn faults(&self, points: Vec<Point>) -> Pending<'_, Vec<Option<String>>> {
        self.run(|this| async move {
            let (Catalog { list, guests, .. }, mut faults) = (Catalog::read(&this.store).await?, Vec::new());
            let intact = list.backups.iter().filter(|it| it.cluster == this.cluster && list.is_intact(it));
            let intact = BTreeSet::from_iter(intact.filter_map(|it| Some((it.label.as_ref()?, it.volume))));
            let guests = BTreeMap::from_iter(guests.backups.iter().map(|guest| (guest.id.to_string(), guest)));
            for point in &points {
                let mut is_intact = point.volumes.keys().all(|volume| intact.contains(&(&point.name, *volume)));
                match point.backup.as_ref().map(|id| guests.get(id)) {
                    Some(Some(guest)) => {
                        let files = this.store.repository.guest_files(guest).await;
                        is_intact &= files.map_err(|error| this.store.error(&error))?.is_ok();
                    }
                    Some(None) => is_intact = false,
                    None => {}
                }
                faults.push((!is_intact).then(|| "the newest backup is damaged or was deleted".to_owned()));
            }
            Ok(faults)
        })
    }

    fn damage(&self, name: String) -> Pending<'_, Option<String>> {
        self.run(|this| async move {
            let list = this.store.list().await?;
            let backups = list.backups.iter().filter(|it| !list.is_intact(it) && series(it) == Some(&name)).count();
            let (damaged, verify) = (counted(backups, "earlier backup"), this.store.commands.verify());
            Ok((backups > 0).then(|| format!("a verification has found damage in {damaged} (see `{verify}`)")))
        })
    }

    fn verify(
        &self,
        name: String,
        first: VolumeId,
        depth: VerifyDepth,
        on_progress: OnProgress,
    ) -> Pending<'_, Option<Verified>> {
        self.run(|this| async move {
            let is_left = |it: &&Backup| it.cluster == this.cluster && series(it) == Some(&name) && it.volume >= first;
            let left =
                Vec::from_iter(this.listing().await?.list.backups.iter().filter(is_left).map(|it| (it.volume, it.id)));
            let Some(&(volume, _)) = left.iter().min() else { return Ok(None) };
            let ids = left.iter().filter(|(other, _)| *other == volume).map(|(_, id)| *id).collect();
            let depth = if depth == VerifyDepth::Full { Depth::Full } else { Depth::Quick };
            let report = verify_remaining(&this.store, depth, Some(ids), &logger().with_progress(on_progress)).await?;
            this.store.repository.remember(depth, &report).await.map_err(|error| this.store.error(&error))?;
            Ok(Some(Verified { volume, backups: report.backups as u64 }))
        })
    }

    fn count_damaged(&self, name: String) -> Pending<'_, u64> {
        self.run(|this| async move { Ok(count_damaged(&this.store, &name).await?) })
    }

    fn prune(&self, retention: Retention) -> Pending<'_, bool> {
        self.run(|this| async move {
            let mut prune = Prune::plan(&this.store, &PruneOptions::default()).await?;
            prune.add(retention.outdated(&prune.catalog.list, &prune.catalog.guests.backups));
            match prune.run(&this.store).await {
                Ok(_) => Ok(true),
                Err(xsan_backup::Error::PruneRuns | xsan_backup::Error::KeptMissing(_)) => Ok(false),
                Err(error) => Err(this.store.error(&error).into()),
            }
        })
    }
}
