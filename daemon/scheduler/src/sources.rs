//! Opens backups, images and NBD exports as the sources of volumes (docs/design/sources.md#sources).

use crate::operations::{LIST_TIMEOUT, Scheduler};
use crate::runner::{Destination, Runner};
use std::ops::Range;
use std::sync::Arc;
use xsan_api::SourceFault::{Damaged, Unreachable, Unusable};
use xsan_api::{ApiError, SourceError, SourceIdentity, SourceLocation};
use xsan_backup::{Background, Backup, BackupId, Error as RepositoryError, Reader};
use xsan_backup_client::Store;
use xsan_cluster::ClusterError;
use xsan_cluster::sources::Source;
use xsan_env::Env;
use xsan_serving::sources::{OpenSource, Opener, Pending};
use xsan_types::{BlockRange, ErrorKind, Lba};
use xsan_virt::image::Origin;

/// Reads images. Its threads are those of no guest, and it has the sockets and child processes that they need.
static IMAGES: Background = Background::new("xsan-image");

/// A source that was opened for the first time at its location.
pub struct Inspected {
    /// With canonical paths.
    pub location: SourceLocation,
    /// What it is like.
    pub identity: SourceIdentity,
    /// Its description, if it is a backup.
    pub backup: Option<Backup>,
}

/// A backup in an open repository.
#[derive(Clone)]
struct Stored {
    /// Runs what hashes and decrypts.
    env: Env,
    store: Store,
    id: BackupId,
}

impl Stored {
    /// `None`: the location is not that of a backup.
    async fn open(runner: &dyn Runner, location: &SourceLocation) -> Result<Option<Self>, ApiError> {
        let SourceLocation::Backup { place, key_file, id } = location else { return Ok(None) };
        let invalid = |message| ApiError::new(ErrorKind::Invalid, message, "");
        let id = id.parse().map_err(|_| invalid("the ID of the backup is invalid"))?;
        let repository = runner.open(&Destination { place: place.clone(), key_file: key_file.clone() }, false).await?;
        let (env, store) = repository.as_store().ok_or_else(|| invalid("this repository supports only schedules"))?;
        Ok(Some(Self { env, store, id }))
    }

    async fn run<T: Send + 'static, F: Future<Output = Result<T, RepositoryError>> + Send + 'static>(
        &self,
        work: impl FnOnce(xsan_backup::Repository, BackupId) -> F,
    ) -> Result<T, SourceError> {
        Background::run(&self.env, work(self.store.repository.clone(), self.id)).await.map_err(|cause| {
            let fault = match cause {
                RepositoryError::Damaged { .. } => Damaged,
                RepositoryError::Unknown(_) => Unusable,
                _ => Unreachable,
            };
            fault.of(self.store.error(&cause))
        })
    }
}

struct OpenBackup(Stored, Reader);

impl OpenSource for OpenBackup {
    fn read(&self, blocks: Range<u64>) -> Pending<'_, Vec<u8>> {
        let (reader, range) = (self.1.clone(), BlockRange::between(blocks.start, blocks.end));
        Box::pin(async move {
            let read = self.0.run(|_, _| async move { reader.read(range).await }).await;
            // An empty mount point lacks every pack, and that is no damage.
            if read.as_ref().is_err_and(|error| error.fault == Damaged) {
                self.check().await?;
            }
            read
        })
    }

    fn next_data(&self, from: u64) -> Pending<'_, Range<u64>> {
        let reader = self.1.clone();
        Box::pin(self.0.run(move |_, _| async move {
            let (ranges, until) = reader.data(Lba(from), 1).await?;
            Ok(ranges.first().map_or(until.0..until.0, |range| range.start.0..range.end().0))
        }))
    }

    fn check(&self) -> Pending<'_, ()> {
        Box::pin(self.0.run(|repository, _| async move { repository.ping().await }))
    }
}

struct OpenImage(Origin);

impl OpenSource for OpenImage {
    fn read(&self, blocks: Range<u64>) -> Pending<'_, Vec<u8>> {
        Box::pin(self.0.read(blocks))
    }

    fn next_data(&self, from: u64) -> Pending<'_, Range<u64>> {
        Box::pin(self.0.next_data(from))
    }

    fn check(&self) -> Pending<'_, ()> {
        Box::pin(self.0.check())
    }
}

async fn open(env: Env, runner: Arc<dyn Runner>, source: Source) -> Result<Arc<dyn OpenSource>, SourceError> {
    let Some(stored) = Stored::open(&*runner, &source.location).await.map_err(|error| Unreachable.of(error))? else {
        let env = IMAGES.env(&env);
        let opening = move |env: Env| async move { Origin::open(&env, &source.location, &source.identity).await };
        return Ok(Arc::new(OpenImage(Background::run(&env, opening(env.clone())).await?)));
    };
    let hold = BackupId(source.hold);
    let reader = stored.run(|repository, id| async move { repository.held_reader(id, hold).await }).await;
    // Without its root, no part of it can be read.
    let reader = reader.map_err(|it| if it.fault == Damaged { Unusable.of(it.error) } else { it })?;
    Ok(Arc::new(OpenBackup(stored, reader)))
}

pub(crate) fn opener(env: &Env, runner: &Arc<dyn Runner>) -> Opener {
    let (env, runner) = (env.clone(), Arc::clone(runner));
    Box::new(move |source| Box::pin(open(env.clone(), Arc::clone(&runner), source)))
}

#[doc(hidden)]
impl Scheduler {
    async fn in_time<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        let late = || ApiError::new(ErrorKind::Unavailable, "the source does not respond", "check it, and try again");
        self.member.env.timeout(LIST_TIMEOUT, work).await.unwrap_or_else(|| Err(late()))
    }

    /// Checks that this host can read a source. If there is an `original`, it must have the same content.
    ///
    /// # Errors
    /// It cannot be read, is refused, or has other content.
    pub async fn inspect_source(
        &self,
        mut location: SourceLocation,
        original: Option<&Source>,
    ) -> Result<Inspected, ClusterError> {
        if let (SourceLocation::Backup { id, .. }, Some(SourceLocation::Backup { id: original, .. })) =
            (&mut location, original.map(|it| &it.location))
            && id.is_empty()
        {
            id.clone_from(original);
        }
        let id_of = |location: &SourceLocation| match location {
            SourceLocation::Backup { id, .. } => Some(id.parse::<BackupId>().ok()),
            _ => None,
        };
        if let Some(original) = original.filter(|it| id_of(&it.location) != id_of(&location)) {
            let message = format!("{location} cannot replace {}", original.location);
            return Err(ApiError::new(ErrorKind::Invalid, message, "name a copy of that source").into());
        }
        if let SourceLocation::Backup { place, key_file, .. } = &mut location {
            if key_file.as_ref().is_some_and(|path| std::path::Path::new(path).is_relative()) {
                return Err(ClusterError::Invalid("the key file must be an absolute path".into()));
            }
            *place = crate::system::normalize(place)?;
        }
        let hold = BackupId(original.map_or(0, |it| it.hold));
        let backup = self.in_time(async {
            let Some(stored) = Stored::open(&**self.runner()?, &location).await? else { return Ok(None) };
            let reader = stored.run(|repository, id| async move { repository.held_reader(id, hold).await }).await;
            Ok(Some(reader.map_err(|it| it.error)?.backup().clone()))
        });
        if let Some(backup) = backup.await? {
            let identity = SourceIdentity { bytes: backup.bytes, ..SourceIdentity::default() };
            return Ok(Inspected { location, identity, backup: Some(backup) });
        }
        let (env, original) = (IMAGES.env(&self.member.env), original.map(|it| it.identity.clone()));
        let inspect =
            move |env: Env, location| async move { Origin::inspect(&env, &location, original.as_ref()).await };
        let inspecting = Background::run(&env, inspect(env.clone(), location.clone()));
        // The check of a large image takes as long as it needs.
        let is_image = matches!(location, SourceLocation::Image { .. });
        let identity = if is_image { inspecting.await? } else { self.in_time(inspecting).await? };
        Ok(Inspected { location, identity, backup: None })
    }

    /// Creates, renews or ends the hold of a source that is a backup.
    ///
    /// # Errors
    /// The repository cannot be written, or the backup is gone.
    pub async fn hold_source(&self, source: &Source, is_needed: bool) -> Result<(), ApiError> {
        let hold = BackupId(source.hold);
        self.in_time(async {
            let Some(stored) = Stored::open(&**self.runner()?, &source.location).await? else { return Ok(()) };
            let changed = stored.run(|repository, id| async move {
                if is_needed { repository.hold(id, hold).await } else { repository.release(hold).await }
            });
            changed.await.map_err(|it| it.error)
        })
        .await
    }
}
