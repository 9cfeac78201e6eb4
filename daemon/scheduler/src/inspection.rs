//! Checks the source that an admin has named, and holds its backup (docs/design/sources.md#holds).

use crate::repositories::LIST_TIMEOUT;
use crate::scheduler::Scheduler;
use crate::sources::{IMAGES, Stored};
use xsan_api::{ApiError, SourceIdentity, SourceLocation};
use xsan_backup::{Background, Backup, BackupId};
use xsan_cluster::ClusterError;
use xsan_cluster::sources::Source;
use xsan_env::Env;
use xsan_types::ErrorKind;
use xsan_virt::image::Origin;

/// A source that was opened for the first time at its location.
pub struct Inspected {
    /// With canonical paths.
    pub location: SourceLocation,
    /// What it is like.
    pub identity: SourceIdentity,
    /// Its description, if it is a backup.
    pub backup: Option<Backup>,
}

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
            *place = crate::system::normalize(place, key_file.as_deref())?;
        }
        let hold = BackupId(original.map_or(0, |it| it.hold));
        let backup = self.in_time(async {
            let Some(stored) = Stored::open(self.runner()?, &location).await? else { return Ok(None) };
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
            let Some(stored) = Stored::open(self.runner()?, &source.location).await? else { return Ok(()) };
            let changed = stored.run(|repository, id| async move {
                if is_needed { repository.hold(id, hold).await } else { repository.release(hold).await }
            });
            changed.await.map_err(|it| it.error)
        })
        .await
    }
}
