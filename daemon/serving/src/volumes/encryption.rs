//! The keys of an attached volume, and its conversion from plain data (docs/design/security.md#conversion).
//! The engine rewrites the data; this module records the completion in the metadata.

use super::Attached;
use lsm_block::{Encryption, Keys, VolumeKey};
use raft_meta::{Consensus, Conversion, MetaState, Transaction};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::{ClusterError, refused};
use xsan_keys::Keyring;
use xsan_keys::records::wrapping_key;
use xsan_types::{ErrorKind, VolumeId};

/// How often a running conversion, or a key that could not be stored, is checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often a conversion that waits for snapshots or a parent is checked.
const RECHECK_EVERY: Duration = Duration::from_secs(60);
/// How often a write that waits for the key checks whether it should give up.
const WRITE_RETRY: Duration = Duration::from_millis(250);

/// Supplies the engine with the keys of one volume and of its parents.
pub(super) struct VolumeKeys {
    volume: VolumeId,
    meta: Arc<dyn Consensus>,
    /// `None` in a process that has no keys at all.
    keyring: Option<Arc<Keyring>>,
    /// The data disks hold the volume's key. Data under a key that a recovery does not find would be lost.
    is_stored: AtomicBool,
    stored: Notify,
    is_watched: AtomicBool,
    /// Notified when the volume's metadata has changed.
    changed: Notify,
}

impl VolumeKeys {
    pub(super) fn new(volume: VolumeId, meta: &Arc<dyn Consensus>, keyring: Option<Arc<Keyring>>) -> Arc<Self> {
        // An owner registers a journal set before it writes, which puts all earlier records on the disks.
        let is_stored = AtomicBool::new(wrapping_key(&meta.view(), volume).is_some());
        let (stored, is_watched, changed) = Default::default();
        Arc::new(Self { volume, meta: Arc::clone(meta), keyring, is_stored, stored, is_watched, changed })
    }
}

impl Keys for VolumeKeys {
    fn encryption(&self, volume: VolumeId) -> Encryption {
        let view = self.meta.view();
        match (view.encrypts(volume), view.conversion(volume)) {
            (false, _) => Encryption::Off,
            (true, Some(_)) => Encryption::On,
            (true, None) => Encryption::Strict,
        }
    }

    fn key(&self, volume: VolumeId) -> Option<VolumeKey> {
        if volume == self.volume && !self.is_stored.load(Ordering::Acquire) {
            return None;
        }
        let key = self.keyring.as_ref()?.volume_key(&self.meta.view(), volume).ok()??;
        Some(VolumeKey::new(&key.0))
    }
}

impl Attached {
    /// Makes an encrypted volume writable: creates its key if necessary. Guests need not call it, because their writes wait.
    ///
    /// # Errors
    /// This host lacks the cluster key, or there is no quorum.
    pub async fn prepare_key(&self) -> Result<(), ClusterError> {
        self.refuse_lost_key()?;
        let VolumeKeys { keyring, is_stored, stored, .. } = &*self.keys;
        let Some(keyring) = keyring.as_ref().filter(|_| self.meta.view().encrypts(self.id)) else { return Ok(()) };
        match is_stored.load(Ordering::Acquire) {
            true => keyring.check(self.id).await?,
            false => keyring.store(self.id).await?,
        }
        is_stored.store(true, Ordering::Release);
        self.volume.refresh_encryption();
        stored.notify_waiters();
        Ok(())
    }

    /// Fails if a recovery has restored metadata that is older than the volume's key. A new key would only hide that.
    pub(super) fn refuse_lost_key(&self) -> Result<(), ClusterError> {
        if !self.volume.encryption().needs_own_key || wrapping_key(&self.meta.view(), self.id).is_some() {
            return Ok(());
        }
        Err(refused(
            ErrorKind::Unavailable,
            format!("volume {} has encrypted data, but the recovered metadata lacks its key", self.name()),
            "the hosts and disks that were left out of the recovery may have the key: do not wipe them. \
                        Otherwise, restore the volume from a backup",
        ))
    }

    /// Whether this host lacks the cluster key.
    pub(super) fn is_cluster_key_missing(&self) -> bool {
        self.keys.keyring.as_ref().is_none_or(|keyring| keyring.missing().is_some())
    }

    /// Waits briefly before a write that has found no key is repeated.
    pub(super) async fn wait_for_key(&self) {
        let stored = self.keys.stored.notified();
        // If it is stored by now, the write has just missed it.
        let limit = if self.keys.is_stored.load(Ordering::Acquire) { WRITE_RETRY / 25 } else { WRITE_RETRY };
        self.env.timeout(limit, stored).await;
    }

    /// Records the end of the conversion if no plain data is left. Returns whether the volume is known to have none.
    async fn finish_conversion(&self) -> bool {
        let view = self.meta.view();
        if !view.is_converting(self.id) {
            return true;
        }
        // A newer owner may have written plain data before the volume was marked.
        let is_owner =
            view.volume(self.id).is_some_and(|it| it.register().generation == self.volume.status().generation);
        if !is_owner || !self.volume.encryption().is_complete() || view.plain_parent(self.id).is_some() {
            return false;
        }
        // Deletions are best effort, so a plain segment may still be in the bucket.
        if self.volume.check_cold_garbage().await {
            return false;
        }
        let mut transaction = Transaction::default();
        transaction.put(&view, Some(self.id), "", &Conversion::Complete);
        let recorded = self.meta.propose(transaction.into()).await;
        match &recorded {
            Ok(_) => tracing::info!(volume = self.name(), "all data of the volume is encrypted"),
            Err(error) => {
                tracing::debug!(volume = self.name(), %error, "cannot record the end of the encryption; will retry")
            }
        }
        recorded.is_ok()
    }
}

/// Applies the volume's mark, and starts the task that provides its key and records the end of its conversion.
pub(super) fn follow(attached: &Arc<Attached>, view: &MetaState) {
    if !view.encrypts(attached.id) {
        return;
    }
    if attached.keys.is_watched.swap(true, Ordering::Relaxed) {
        return attached.keys.changed.notify_one();
    }
    attached.volume.refresh_encryption();
    drop(attached.env.spawn("encryption", watch(Arc::downgrade(attached))));
}

async fn watch(attached: Weak<Attached>) {
    let (mut has_key, mut has_changed) = (false, false);
    while let Some(attached) = attached.upgrade().filter(|attached| !attached.volume.status().health.is_final()) {
        let (env, keys) = (attached.env.clone(), Arc::clone(&attached.keys));
        // The keyring retries a missing cluster key by itself.
        if !has_key && keys.keyring.as_ref().is_some_and(|keyring| keyring.missing().is_none()) {
            has_key = attached.prepare_key().await.is_ok();
        }
        if attached.finish_conversion().await && has_key {
            return;
        }
        // The engine's figures follow a change of the metadata a little later.
        let is_busy = !has_key || has_changed || attached.volume.encryption().is_converting;
        drop(attached);
        has_changed =
            env.timeout(if is_busy { CHECK_EVERY } else { RECHECK_EVERY }, keys.changed.notified()).await.is_some();
    }
}
