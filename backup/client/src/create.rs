//! A backup on request: it locks the volumes, completes interrupted backups, and manages its own snapshots.

use crate::os::HostLock;
use crate::transfer::{Transfer, cluster_id};
use crate::{Error, Location, Observer, Store, error, plain, short_id, snapshots};
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, CreateSnapshot, Labels, PINS_MAX, SnapshotInfo, command, is_backup_snapshot};
use xsan_backup::{Backup, List};
use xsan_types::ClusterId;
use xsan_types::ErrorKind::{Invalid, NotFound};

/// The label of a snapshot that has the ID of its repository. A place can have several: a bucket's name at two endpoints, or
/// disks that take turns at a mount point.
const REPOSITORY_LABEL: &str = "backup/repository";

/// What to back up.
#[derive(Clone, Debug, Default)]
pub struct CreateOptions {
    /// The volumes. Without `snapshot`, they are snapshotted at one instant.
    pub volumes: Vec<String>,
    /// The name of a snapshot that each volume has. No snapshot is created or deleted then.
    pub snapshot: Option<String>,
    /// Create full backups, which do not depend on earlier ones.
    pub whole: bool,
    /// Permit encrypted volumes in a repository that is not encrypted.
    pub allow_plain: bool,
}

/// Creates one backup of each volume, and the repository if this is its first backup.
pub async fn create(
    client: &Client,
    location: &Location,
    options: &CreateOptions,
    observer: &Observer,
) -> Result<Vec<Backup>, Error> {
    let (status, volumes) = (client.status().await?, &options.volumes);
    if !options.allow_plain {
        plain::check(location, &status, volumes, None, observer).await?;
    }
    let Some(name) = &options.snapshot else {
        check_can_snapshot(client, &status, volumes).await?;
        let mut run = Run::begin(client, location, &status, volumes, observer).await?;
        run.complete_interrupted().await?;
        let name = run.snapshot().await?;
        return run.finish(&name, options.whole).await;
    };
    volumes.iter().try_for_each(|volume| status.volume(volume).map(drop))?;
    // A misspelled name must not create a repository.
    named(client, volumes, name).await?;
    Run::begin(client, location, &status, volumes, observer).await?.back_up(name, options.whole).await
}

/// Call this before [`Run::begin`]: a refused backup must not create a repository, and thereby decide on its encryption.
pub(crate) async fn check_can_snapshot(
    client: &Client,
    status: &ClusterStatus,
    volumes: &[String],
) -> Result<(), Error> {
    let all = snapshots::list(client).await?;
    for volume in volumes {
        status.volume(volume)?.check_complete()?;
        if all.iter().filter(|snapshot| snapshot.volume == *volume).count() >= PINS_MAX {
            let text = format!("volume {volume} has reached the limit of {PINS_MAX} snapshots");
            return Err(error(Invalid, text, &format!("delete some; see `{}`", command!("snapshot list {}", volume))));
        }
    }
    Ok(())
}

async fn named(client: &Client, volumes: &[String], name: &str) -> Result<Vec<SnapshotInfo>, Error> {
    let all = snapshots::list(client).await?;
    volumes.iter().map(|volume| snapshots::find(&all, volume, name).cloned()).collect()
}

/// The backup of a group of volumes, in steps, so that a guest is frozen only for [`Run::snapshot`].
pub(crate) struct Run<'a> {
    client: &'a Client,
    status: &'a ClusterStatus,
    observer: &'a Observer,
    pub cluster: ClusterId,
    pub store: Store,
    list: List,
    volumes: Vec<String>,
    /// The snapshots that earlier backups of these volumes to this place have created, oldest first.
    at_place: Vec<SnapshotInfo>,
    _locks: Vec<HostLock>,
}

impl<'a> Run<'a> {
    pub async fn begin(
        client: &'a Client,
        location: &Location,
        status: &'a ClusterStatus,
        names: &[String],
        observer: &'a Observer,
    ) -> Result<Self, Error> {
        let (cluster, mut volumes, mut locks) = (cluster_id(status)?, Vec::new(), Vec::new());
        for name in names {
            if !volumes.contains(name) {
                locks.push(HostLock::of_backup(cluster, status.volume(name)?, &location.place)?);
                volumes.push(name.clone());
            }
        }
        let (mut earlier, prefix) = (snapshots::list(client).await?, snapshots::prefix(&location.place));
        earlier.retain(|snapshot| snapshot.name.starts_with(&prefix) && is_backup_snapshot(&snapshot.name));
        let store = open(location, earlier.last(), observer).await?;
        earlier.retain(|snapshot| volumes.contains(&snapshot.volume));
        let list = store.list().await?;
        store.warn_of_locks(observer).await;
        Ok(Self { client, status, observer, cluster, store, list, volumes, at_place: earlier, _locks: locks })
    }

    /// Whether a snapshot is for this repository. Releases up to 0.3.0 did not label them.
    fn is_own(&self, snapshot: &SnapshotInfo) -> bool {
        snapshot.labels.labels.get(REPOSITORY_LABEL).is_none_or(|other| *other == self.store.repository.id())
    }

    fn earlier(&self) -> Vec<SnapshotInfo> {
        self.at_place.iter().filter(|it| self.is_own(it)).cloned().collect()
    }

    fn transfer(&mut self) -> Transfer<'_> {
        let Self { client, status, observer, cluster, ref store, ref mut list, .. } = *self;
        Transfer { client, status, cluster, store, list, label: None, observer }
    }

    /// Backs up the snapshots that are newer than the last backup of their volume. Interrupted runs have left them.
    pub async fn complete_interrupted(&mut self) -> Result<(), Error> {
        let (volumes, earlier, mut transfer) = (self.volumes.clone(), self.earlier(), self.transfer());
        for volume in volumes {
            let own: Vec<&SnapshotInfo> = earlier.iter().filter(|snapshot| snapshot.volume == volume).collect();
            let last_done = own.iter().rposition(|snapshot| !transfer.backups_of(snapshot).is_empty());
            for snapshot in &own[last_done.map_or(0, |last| last + 1)..] {
                let backup = transfer.back_up(snapshot, false).await?;
                transfer.observer.notice(&format!("completed the interrupted backup {}", short_id(backup.id)));
            }
        }
        Ok(())
    }

    /// Snapshots all volumes at one instant, and returns the name.
    pub async fn snapshot(&self) -> Result<String, Error> {
        let Store { place, env, repository, .. } = &self.store;
        let name = snapshots::next_name(place, env.wall_millis(), &self.at_place);
        let labels = Labels { labels: [(REPOSITORY_LABEL.to_owned(), repository.id())].into(), ..Labels::default() };
        let request = CreateSnapshot { volumes: self.volumes.clone(), name: Some(name), lock_seconds: 0, labels };
        Ok(self.client.create_snapshot(&request).await?.name)
    }

    /// Backs up the result of [`Run::snapshot`], and deletes the earlier snapshots, which it replaces as the base.
    pub async fn finish(&mut self, name: &str, whole: bool) -> Result<Vec<Backup>, Error> {
        let backups = self.back_up(name, whole).await?;
        for snapshot in &self.earlier() {
            snapshots::delete(self.client, snapshot, self.observer).await;
        }
        for SnapshotInfo { volume, name, .. } in self.at_place.iter().filter(|it| !self.is_own(it)) {
            let delete = command!("snapshot delete {}@{}", volume, name);
            self.observer
                .notice(&format!("another repository at this location has a base; if it is gone, run `{delete}`"));
        }
        Ok(backups)
    }

    async fn back_up(&mut self, name: &str, whole: bool) -> Result<Vec<Backup>, Error> {
        let resumable = |cause| match cause {
            Error::Refused(mut refusal) => {
                refusal.message.push_str("; the next run resumes this backup");
                refusal.into()
            }
            other => other,
        };
        let mut backups = Vec::new();
        for snapshot in named(self.client, &self.volumes, name).await? {
            backups.push(self.transfer().back_up(&snapshot, whole).await.map_err(resumable)?);
        }
        Ok(backups)
    }
}

/// Opens or creates the repository. `earlier` is a snapshot for this place, which shows that it has had one.
async fn open(location: &Location, earlier: Option<&SnapshotInfo>, observer: &Observer) -> Result<Store, Error> {
    let place = &location.place;
    if let Some((present, _)) = crate::store::split_time(place) {
        return Err(error(Invalid, format!("{place} can only be read"), &format!("send the backup to {present}")));
    }
    match (location.find().await?, earlier) {
        (Some(store), _) => Ok(store),
        (None, None) => {
            let store = location.create().await?;
            let encryption = if location.has_key() { "encrypted" } else { "not encrypted" };
            observer.notice(&format!("this is the first backup at {place}; the repository is {encryption}"));
            Ok(store)
        }
        (None, Some(SnapshotInfo { volume, name, .. })) => {
            location.check_not_deleted().await?;
            let text = format!(
                "the repository at {place} had backups but is now missing; check the location and that it is mounted"
            );
            let next = format!(
                "if the repository is permanently lost, run `{}` and delete its other snapshots too",
                command!("snapshot delete {}@{}", volume, name)
            );
            Err(error(NotFound, text, &next))
        }
    }
}
