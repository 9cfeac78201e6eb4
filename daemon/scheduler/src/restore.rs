//! Restores a guest on this host, as `xsan virt restore` does.

use crate::system::OpenRepository;
use std::sync::Arc;
use tokio::sync::oneshot;
use xsan_api::{ApiError, IncompleteInfo, MarkIncomplete, RestoreGuest};
use xsan_backup::OnProgress;
use xsan_backup_client::{Catalog, GuestRestoreOptions, Observer, RestoreOptions, Restores};
use xsan_env::Mutex;
use xsan_types::ErrorKind;

impl OpenRepository {
    /// Restores and defines a guest, and returns the warnings. Its volumes are also cleaned up if the future is dropped.
    ///
    /// # Errors
    /// The backup cannot be read, a name is taken, or libvirt refuses the guest.
    pub async fn restore_guest(
        &self,
        backup: String,
        request: RestoreGuest,
        key_file: Option<String>,
        on_progress: OnProgress,
    ) -> Result<Vec<String>, ApiError> {
        let ((mut sender, result), this) = (oneshot::channel(), self.clone());
        let stopped = || ApiError::new(ErrorKind::Closed, "the restore was stopped", "");
        drop(self.store.env.spawn("guest restore", async move {
            let RestoreGuest { name, suffix, pool, policy, instant, allow_plain, .. } = request;
            let mut options = RestoreOptions { instant, key_file, allow_plain, ..RestoreOptions::default() };
            (options.new.pool, options.new.policy) = (pool, policy);
            let guest = GuestRestoreOptions { name, suffix, ..GuestRestoreOptions::default() };
            let mut restores = Restores::new(&this.client, &this.store, options);
            let mut result = tokio::select! {
                biased;
                () = sender.closed() => Err(stopped()),
                result = Box::pin(this.define(&mut restores, &backup, &guest, on_progress)) => result,
            };
            if let Err(error) = &mut result {
                let names = restores.names();
                error.message.extend(restores.undo().await.into_iter().map(|outcome| format!("; {outcome}")));
                for name in names {
                    this.abandon(&name).await;
                }
            }
            drop(sender.send(result));
        }));
        result.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// A mark counts as running while its process does, and this one outlasts the restore.
    async fn abandon(&self, name: &str) {
        let Some(mark) = self.client.volume(name).await.ok().and_then(|volume| volume.incomplete) else { return };
        let IncompleteInfo { token, operation, .. } = mark;
        let mark = MarkIncomplete { token, operation, replaces: Some(token), process: None };
        if let Err(error) = self.client.mark_incomplete(name, &mark).await {
            tracing::warn!(%error, volume = name, "the restore of this volume has ended, but is still shown as running");
        }
    }

    async fn define(
        &self,
        restores: &mut Restores<'_>,
        backup: &str,
        options: &GuestRestoreOptions,
        on_progress: OnProgress,
    ) -> Result<Vec<String>, ApiError> {
        let (notices, catalog) = (Arc::new(Mutex::new(Vec::new())), Catalog::read(&self.store).await?);
        let noted = Arc::clone(&notices);
        let observer = Observer::new(move |text| noted.lock().push(text.to_owned())).with_progress(on_progress);
        if let (_, Some(mut new)) = restores.fill_guest((&catalog, catalog.guest(backup)?), options, &observer).await? {
            let definition = new.definition(&self.client).await?;
            new.define(&self.client, &definition).await?;
            notices.lock().append(&mut new.warnings);
        }
        restores.finish().await?;
        Ok(std::mem::take(&mut *notices.lock()))
    }
}
