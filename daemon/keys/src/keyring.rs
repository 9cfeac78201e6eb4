//! The cluster keys that this process holds, and the volume keys that they unwrap.

use crate::key::{ClusterKey, KeyId, VolumeKey};
use crate::records::{KeysInUse, NAME, WrappedKey, needed_by};
use crate::source::{READ_WITHIN, Reader, Source};
use raft_meta::{MetaState, MissingKey, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, Notify, oneshot};
use xsan_api::Problem;
use xsan_cluster::{ClusterError, Member, refused};
use xsan_env::Moment;
use xsan_env::Mutex;
use xsan_env::runtime::BoxFuture;
use xsan_types::{DeviceId, ErrorKind, NodeId, VolumeId};

/// The shortest and the longest pause between two reads of the source while a key is missing.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// What a [`Keyring`] needs of its process.
pub trait KeyHost: Send + Sync + 'static {
    /// The source that the settings name at present. This call may block.
    fn source(&self) -> Option<Source>;
    /// Waits for the metadata copies on the data disks, and returns the devices whose copy is current.
    fn current_copies(&self) -> BoxFuture<'_, Vec<DeviceId>>;
}

/// The IDs of the keys in a source, in its order, or what is wrong with it.
pub(crate) type Loaded = Result<Vec<KeyId>, String>;

/// The cluster keys that this process holds. It reads them only when the cluster uses encryption.
pub struct Keyring {
    pub(crate) member: Member,
    pub(crate) host: OnceLock<Arc<dyn KeyHost>>,
    pub(crate) reader: Reader,
    keys: Mutex<BTreeMap<KeyId, Arc<ClusterKey>>>,
    /// The last read of the source, and when it ended. It is locked during a read.
    last: Arc<AsyncMutex<Option<(Moment, Loaded)>>>,
    /// Notified when a key is read that was not held before.
    arrived: Notify,
    pub(crate) sources: Mutex<Sources>,
}

/// The last check of the sources of all hosts, for health.
#[derive(Default)]
pub(crate) struct Sources {
    /// When it began. `None`: the next request repeats it.
    pub(crate) began: Option<Moment>,
    /// Hosts that hold a needed key which their source no longer provides.
    pub(crate) lacking: Vec<(Option<NodeId>, Problem)>,
}

impl Keyring {
    /// Holds no key, and has no source yet.
    pub fn new(member: &Member) -> Arc<Self> {
        let (host, reader, keys, last, arrived, sources) = Default::default();
        Arc::new(Self { member: member.clone(), host, reader, keys, last, arrived, sources })
    }

    /// Connects it to its process. Only the first call has an effect.
    pub fn set_host(&self, host: Arc<dyn KeyHost>) {
        let _ = self.host.set(host);
    }

    /// Reads the source, unless a read has ended within `age` before this call, or during it.
    pub(crate) async fn load(self: &Arc<Self>, age: Duration) -> Loaded {
        let asked = self.member.env.now();
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((_, loaded)) = last.as_ref().filter(|(ended, _)| ended.after(age) > asked) {
            return loaded.clone();
        }
        let (this, (sender, receiver)) = (Arc::clone(self), oneshot::channel());
        // A caller that is cancelled must not leave a key command running without its time limit.
        drop(self.member.env.spawn("read keys", async move {
            let (env, host) = (&this.member.env, this.host.get().cloned());
            let loaded = this.reader.read(env, READ_WITHIN, move || host?.source()).await.map(|keys| this.hold(keys));
            *last = Some((env.now(), loaded.clone()));
            let _ = sender.send(loaded);
        }));
        receiver.await.unwrap_or_else(|_| Err("the daemon is shutting down".to_owned()))
    }

    /// Replaces the held keys. Those in use stay, so that a mistake in the source does not stop guests.
    fn hold(&self, keys: Vec<ClusterKey>) -> Vec<KeyId> {
        let ids: Vec<KeyId> = keys.iter().map(ClusterKey::id).collect();
        let in_use = KeysInUse::of(&self.member.view()).ok().flatten();
        let mut held = self.keys.lock();
        let has_new = ids.iter().any(|id| !held.contains_key(id));
        held.retain(|id, _| in_use.as_ref().is_some_and(|keys| keys.current == *id || keys.retiring.contains(id)));
        held.extend(ids.iter().copied().zip(keys.into_iter().map(Arc::new)));
        if has_new {
            self.arrived.notify_waiters();
        }
        ids
    }

    /// Reads the source if one of `needed` is not held. The error says why it still is not.
    async fn require(self: &Arc<Self>, needed: &BTreeSet<KeyId>) -> Result<(), String> {
        let missing = || needed.iter().copied().find(|id| !self.keys.lock().contains_key(id));
        if missing().is_none() {
            return Ok(());
        }
        let loaded = self.load(RETRY_MIN).await;
        missing().map_or(Ok(()), |id| Err(lack(&loaded, id)))
    }

    pub(crate) fn held(&self, id: KeyId) -> Result<Arc<ClusterKey>, ClusterError> {
        let key = self.keys.lock().get(&id).cloned();
        key.ok_or_else(|| unavailable(format!("this host does not have cluster key {id}")))
    }

    /// The key of a volume; `None` if it has none yet. It does not read the source.
    ///
    /// # Errors
    /// This process lacks the cluster key, or the record is damaged.
    pub fn volume_key(&self, view: &MetaState, volume: VolumeId) -> Result<Option<VolumeKey>, ClusterError> {
        // Not `Corrupt`, which callers report as lost data.
        let damaged = || unavailable(format!("the key of volume {volume} in the metadata is damaged"));
        let Some(wrapped) = view.record::<WrappedKey>(Some(volume), NAME).map_err(|_| damaged())? else {
            return Ok(None);
        };
        self.held(wrapped.cluster_key)?.unwrap(&wrapped, view.cluster, volume).map(Some).ok_or_else(damaged)
    }

    /// Checks that this process can read a volume and, if it has no key yet, create one. It reads the source if necessary.
    ///
    /// # Errors
    /// Why a key is missing, with advice.
    pub async fn check(self: &Arc<Self>, volume: VolumeId) -> Result<(), ClusterError> {
        let view = self.member.view();
        self.require(&needed_by(&view, volume)?).await.map_err(|why| {
            let name = view.volume(volume).map_or_else(|| volume.to_string(), |volume| volume.name.to_string());
            unavailable(format!("volume {name} is encrypted, and this host lacks the cluster key: {why}"))
        })
    }

    /// Whether [`Keyring::check`] would succeed without reading the source.
    pub fn can_open(&self, volume: VolumeId) -> bool {
        needed_by(&self.member.view(), volume)
            .is_ok_and(|needed| needed.iter().all(|id| self.keys.lock().contains_key(id)))
    }

    /// Creates the key of a volume unless it has one, and waits until the data disks hold it
    /// (docs/design/metadata.md#the-copy-on-the-data-disks).
    ///
    /// # Errors
    /// Those of [`Keyring::check`]; there is no quorum.
    pub async fn store(self: &Arc<Self>, volume: VolumeId) -> Result<(), ClusterError> {
        self.check(volume).await?;
        let create = |view: &MetaState, transaction: &mut Transaction| {
            if self.volume_key(view, volume)?.is_none() {
                let keys = KeysInUse::of(view)?.ok_or_else(|| unavailable("the cluster has no key".to_owned()))?;
                let wrapped = self.held(keys.current)?.wrap(&VolumeKey::generate(), view.cluster, volume);
                // Otherwise a rotation could miss this key.
                transaction.require::<KeysInUse>(view, None, NAME);
                transaction.put(view, Some(volume), NAME, &wrapped);
            }
            // An earlier attempt may have created it without waiting for the disks.
            transaction.require::<WrappedKey>(view, Some(volume), NAME);
            Ok(())
        };
        self.member.transact(create).await
    }

    /// Why this process cannot serve encrypted volumes, as far as it has recorded that.
    pub fn missing(&self) -> Option<String> {
        self.member.view().missing_key(self.member.own())
    }

    /// Reads the keys that the cluster uses, retries while one is missing, and records that in the metadata for health and failover.
    /// Runs until it is aborted.
    pub async fn follow(self: Arc<Self>) {
        let (member, mut pause) = (&self.member, RETRY_MIN);
        let mut applied = member.consensus.subscribe();
        loop {
            let (arrived, view) = (self.arrived.notified(), member.view());
            let in_use = KeysInUse::of(&view);
            let missing = match &in_use {
                _ if member.is_witness() => None,
                Ok(Some(keys)) => self.require(&keys.needed(&view)).await.err(),
                Ok(None) => None,
                Err(error) => Some(error.to_string()),
            };
            drop(view);
            if self.missing() != missing {
                self.record(missing.as_deref()).await;
            }
            let recorded = self.missing();
            let is_settled = missing.is_none() && recorded.is_none();
            let changed = async {
                while KeysInUse::of(&member.view()) == in_use && self.missing() == recorded {
                    applied.changed().await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                biased;
                changed = changed => if changed.is_none() { return },
                () = arrived, if !is_settled => {}
                () = async { member.env.sleep(pause).await }, if !is_settled => {}
            }
            pause = if is_settled { RETRY_MIN } else { (2 * pause).min(RETRY_MAX) };
        }
    }

    async fn record(&self, missing: Option<&str>) {
        let name = MissingKey::name(self.member.own());
        let change = |view: &MetaState, transaction: &mut Transaction| {
            match missing {
                Some(why) => transaction.put(view, None, &name, &MissingKey(why.to_owned())),
                None => transaction.delete::<MissingKey>(view, None, &name),
            }
            Ok(())
        };
        match (self.member.transact(change).await, missing) {
            (Ok(()), Some(why)) => {
                tracing::warn!(why, "this host lacks the cluster key, and cannot serve encrypted volumes")
            }
            (Ok(()), None) => tracing::info!("this host has the cluster key again"),
            (Err(error), _) => {
                tracing::debug!(%error, "cannot record whether this host has the cluster key; will retry")
            }
        }
    }
}

/// Why a read of a source has not provided the key `id`.
pub(crate) fn lack(loaded: &Loaded, id: KeyId) -> String {
    match loaded {
        Ok(ids) => {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            format!("its key file or key command provides key {}, but not key {id}", ids.join(", "))
        }
        Err(why) => why.clone(),
    }
}

fn unavailable(message: String) -> ClusterError {
    refused(ErrorKind::Unavailable, message, xsan_api::SUPPLY_KEY)
}
