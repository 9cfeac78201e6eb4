//! Opens backups, images and NBD exports as the sources of volumes (docs/design/sources.md#sources).

use crate::runner::{Destination, Runner};
use crate::system;
use std::ops::Range;
use std::sync::Arc;
use xsan_api::SourceFault::{Damaged, Unreachable, Unusable};
use xsan_api::{ApiError, SourceError, SourceLocation};
use xsan_backup::{Background, BackupId, Error as RepositoryError, Reader};
use xsan_backup_client::Store;
use xsan_cluster::sources::Source;
use xsan_env::Env;
use xsan_serving::sources::{OpenSource, Opener, Pending};
use xsan_types::{BlockRange, Lba};
use xsan_virt::image::Origin;

/// Reads images. Its threads are those of no guest, and it has the sockets and child processes that they need.
pub(crate) static IMAGES: Background = Background::new("xsan-image");

/// A backup in an open repository.
#[derive(Clone)]
pub(crate) struct Stored {
    store: Store,
    id: BackupId,
}

impl Stored {
    /// `None`: the location is not that of a backup.
    pub async fn open(runner: &dyn Runner, location: &SourceLocation) -> Result<Option<Self>, ApiError> {
        let SourceLocation::Backup { place, key_file, id } = location else { return Ok(None) };
        let (id, destination) =
            (system::parse_id(id)?, Destination { place: place.clone(), key_file: key_file.clone() });
        Ok(Some(Self { store: system::open(runner, &destination, false).await?, id }))
    }

    pub async fn run<T: Send + 'static, F: Future<Output = Result<T, RepositoryError>> + Send + 'static>(
        &self,
        work: impl FnOnce(xsan_backup::Repository, BackupId) -> F,
    ) -> Result<T, SourceError> {
        Background::run(&self.store.env, work(self.store.repository.clone(), self.id)).await.map_err(|cause| {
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
