//! Operations on the keys of all hosts: status, first use and rotation.

use crate::key::KeyId;
use crate::keyring::{Keyring, Loaded, lack};
use crate::records::{KeysInUse, NAME, wrapping_keys};
use futures::future::join_all;
use raft_meta::{MetaError, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_api::{HealthCode, HostKeys, KeyRotation, KeyStatus, Problem, SUPPLY_KEY, Severity};
use xsan_cluster::maps::answers;
use xsan_cluster::{ClusterError, refused};
use xsan_types::{DeviceId, ErrorKind, NodeId, VolumeId};

/// Covers a read of the source that has to wait for another one, and the wait for the metadata copies.
const CHECK_WITHIN: Duration = Duration::from_secs(40);
/// The shortest interval between two surveys for health. It exceeds [`CHECK_WITHIN`], so that they do not overlap.
const HEALTH_INTERVAL: Duration = Duration::from_secs(60);
/// How long health waits for its survey. A later result is reported by the next request.
const HEALTH_WITHIN: Duration = Duration::from_secs(2);
/// How many volume keys one transaction rewraps.
const BATCH: usize = 256;

/// Asks a host to read its source.
#[derive(Serialize, Deserialize)]
pub struct CheckKeys {
    /// Also check the metadata copies on its disks.
    copies: bool,
}
xsan_cluster::request!(CheckKeys -> Checked);

/// The response to [`CheckKeys`].
#[derive(Serialize, Deserialize)]
pub struct Checked {
    loaded: Loaded,
    /// Its devices whose metadata copy has every change that preceded the request.
    current_copies: Vec<DeviceId>,
    /// Its key file, if all users can read it.
    exposed: Option<std::path::PathBuf>,
}

/// One host in a survey.
struct Host {
    /// `None`: it runs all nodes.
    id: Option<NodeId>,
    name: String,
    is_own: bool,
    /// `None`: it did not respond.
    checked: Option<Checked>,
}

impl Host {
    fn exposure(&self) -> Option<Problem> {
        let (name, file) = (&self.name, xsan_env::quote::shell(self.checked.as_ref()?.exposed.as_ref()?));
        let (message, advice) =
            (format!("all users of {name} can read its key file"), format!("run `chmod 600 {file}` there"));
        Some(Problem::new(HealthCode::KEY_EXPOSED, Severity::Info, name, message, advice))
    }

    /// Why its source lacks one of `needed`. `None` also if it did not respond.
    fn lacks(&self, needed: &BTreeSet<KeyId>) -> Option<String> {
        let loaded = &self.checked.as_ref()?.loaded;
        let missing = needed.iter().find(|id| !loaded.as_ref().is_ok_and(|ids| ids.contains(id)))?;
        Some(lack(loaded, *missing))
    }
}

/// The key that this host's source lists last.
fn newest(hosts: &[Host]) -> Result<KeyId, ClusterError> {
    let own = hosts.iter().find(|host| host.is_own).and_then(|host| host.checked.as_ref());
    let loaded = own.map_or(Ok(&[][..]), |checked| checked.loaded.as_deref());
    let why = loaded.err().map_or("it is not a member of the cluster", String::as_str);
    loaded.ok().and_then(<[KeyId]>::last).copied().ok_or_else(|| {
        refused(
            ErrorKind::Invalid,
            format!("this host has no cluster key: {why}"),
            "create a key with `xsan key generate FILE`, copy it to all hosts, and set key_file or key_command in \
                    each xsan.toml; for `xsan dev`, pass --key-file. See docs/use/encryption.md",
        )
    })
}

/// Refuses to continue if a host that has responded lacks one of `needed`.
fn require(hosts: &[Host], needed: &BTreeSet<KeyId>) -> Result<(), ClusterError> {
    let problem = |host: &Host| Some(format!("{}: {}", host.name, host.lacks(needed)?));
    let problems: Vec<String> = hosts.iter().filter_map(problem).collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(refused(
        ErrorKind::Invalid,
        format!("not all hosts have the cluster key. {}", problems.join(". ")),
        "give all hosts the same keys first, and check them with `xsan key status`",
    ))
}

/// The warning for a host whose source lacks one of `needed`.
fn source_problem(host: &Host, needed: &BTreeSet<KeyId>) -> Option<Problem> {
    let (name, why) = (&host.name, host.lacks(needed)?);
    let subject = if host.id.is_some() { name.as_str() } else { "cluster" };
    let message = format!("{name} still holds the cluster key, but would restart without it: {why}");
    Some(
        Problem::new(HealthCode::KEY_MISSING, Severity::Warning, subject, message, SUPPLY_KEY)
            .about(xsan_api::ObjectKind::Node, host.id.map(|_| name)),
    )
}

fn texts<'a>(ids: impl IntoIterator<Item = &'a KeyId>) -> Vec<String> {
    ids.into_iter().map(ToString::to_string).collect()
}

impl Keyring {
    /// Handles [`CheckKeys`].
    pub async fn check_here(self: Arc<Self>, request: CheckKeys) -> Checked {
        let loaded = self.load(Duration::ZERO).await;
        let current_copies = match self.host.get() {
            Some(host) if request.copies && self.member.newest_view().await.is_ok() => host.current_copies().await,
            _ => Vec::new(),
        };
        Checked { loaded, current_copies, exposed: self.reader.exposed() }
    }

    async fn survey(self: &Arc<Self>, copies: bool) -> Vec<Host> {
        let here = || Arc::clone(self).check_here(CheckKeys { copies });
        if self.member.own().is_none() {
            return vec![Host { id: None, name: "xsan dev".to_owned(), is_own: true, checked: Some(here().await) }];
        }
        let (view, mut checks) = (self.member.view(), Vec::new());
        // The witness has no key, but it has copies of the metadata.
        for node in view.data_nodes().chain(view.witness().filter(|_| copies)) {
            let (name, id, is_online) = (node.name.to_string(), node.id, answers(node.state));
            checks.push(async move {
                let is_own = self.member.is(id);
                let checked = match (is_own, is_online) {
                    (true, _) => Some(here().await),
                    (false, true) => self.member.call(id, &CheckKeys { copies }, CHECK_WITHIN).await,
                    (false, false) => None,
                };
                Host { id: Some(id), name, is_own, checked }
            });
        }
        join_all(checks).await
    }

    /// Warns of hosts that hold the cluster key, but would restart without it. The sources are read at most once a minute.
    pub async fn source_problems(self: &Arc<Self>) -> Vec<Problem> {
        let (env, view) = (&self.member.env, self.member.view());
        let is_used = |_: &KeysInUse| view.live_volumes().any(|volume| view.encrypts(volume.id));
        let Some(keys) = KeysInUse::of(&view).ok().flatten().filter(is_used) else { return Vec::new() };
        if self.begin_health_survey() {
            let (this, needed, (sender, receiver)) = (Arc::clone(self), keys.needed(&view), oneshot::channel());
            // It outlives the request, so that a slow key command does not delay health.
            drop(env.spawn("check key sources", async move {
                let hosts = this.survey(false).await;
                let lacking = hosts
                    .iter()
                    .filter_map(|host| Some((host.id, source_problem(host, &needed).or_else(|| host.exposure())?)));
                this.sources.lock().lacking = lacking.collect();
                let _ = sender.send(());
            }));
            let _ = env.timeout(HEALTH_WITHIN, receiver).await;
        }
        let mut sources = self.sources.lock();
        // A host that does not even hold the key reports that itself, and also when it has the key again.
        sources.lacking.retain(|(node, _)| view.missing_key(*node).is_none());
        sources.lacking.iter().map(|(_, problem)| problem.clone()).collect()
    }

    /// Whether a survey for health is due. If so, the caller must run it.
    fn begin_health_survey(&self) -> bool {
        let (now, mut sources) = (self.member.env.now(), self.sources.lock());
        let is_due = sources.began.is_none_or(|began| now.since(began) >= HEALTH_INTERVAL);
        if is_due {
            sources.began = Some(now);
        }
        is_due
    }

    /// The keys in use, and those that the source of each host provides now.
    pub async fn status(self: &Arc<Self>) -> Result<KeyStatus, ClusterError> {
        let hosts = self.survey(false).await;
        // Health must not contradict this result for the rest of its interval.
        self.sources.lock().began = None;
        let view = self.member.view();
        let in_use = KeysInUse::of(&view)?;
        let needed = in_use.as_ref().map(|keys| keys.needed(&view)).unwrap_or_default();
        let host = |host: Host| {
            let warning = host.exposure().map(|problem| format!("{}; {}", problem.message, problem.advice));
            let Host { name, checked, .. } = host;
            let loaded = checked.map_or_else(|| Err("it does not respond".to_owned()), |checked| checked.loaded);
            let missing = loaded.as_ref().ok().and_then(|ids| needed.iter().find(|id| !ids.contains(id)));
            HostKeys {
                node: name,
                warning,
                keys: texts(loaded.iter().flatten()),
                problem: missing.map(|id| format!("it lacks key {id}")).or(loaded.err()),
            }
        };
        Ok(KeyStatus {
            current: in_use.as_ref().map(|keys| keys.current.to_string()),
            retiring: texts(in_use.iter().flat_map(|keys| &keys.retiring)),
            encrypted_volumes: view.live_volumes().filter(|volume| view.encrypts(volume.id)).count(),
            hosts: hosts.into_iter().map(host).collect(),
        })
    }

    /// Must precede turning encryption on: checks that all online hosts have the cluster key. The first call chooses that key.
    ///
    /// # Errors
    /// A host lacks the key; there is no quorum.
    pub async fn enable(self: &Arc<Self>) -> Result<(), ClusterError> {
        xsan_cluster::witness::refuse(&self.member.view(), self.member.own())?;
        let hosts = self.survey(false).await;
        let choose = |view: &MetaState, transaction: &mut Transaction| {
            if let Some(keys) = KeysInUse::of(view)? {
                return require(&hosts, &keys.needed(view));
            }
            let current = newest(&hosts)?;
            transaction.put(view, None, NAME, &KeysInUse { current, retiring: BTreeSet::new() });
            require(&hosts, &[current].into())
        };
        self.member.transact(choose).await
    }

    /// Makes `to` the current key, by default the last one of this host's source, and rewraps all volume keys. After an
    /// interruption, the same call continues.
    ///
    /// # Errors
    /// A host is offline or lacks a key; there is no quorum.
    pub async fn rotate(self: &Arc<Self>, to: Option<KeyId>) -> Result<KeyRotation, ClusterError> {
        xsan_cluster::witness::refuse(&self.member.view(), self.member.own())?;
        let hosts = self.survey(false).await;
        let silent: Vec<&str> = hosts.iter().filter(|host| host.checked.is_none()).map(|host| &*host.name).collect();
        if !silent.is_empty() {
            return Err(refused(
                ErrorKind::Unavailable,
                format!("cannot check that these hosts have the new key: {}", silent.join(", ")),
                "bring them online, or replace them (docs/recover/host.md), and try again",
            ));
        }
        let new = to.map_or_else(|| newest(&hosts), Ok)?;
        let switch = |view: &MetaState, transaction: &mut Transaction| {
            let unused =
                || ClusterError::Invalid("the cluster does not use encryption, so it has no key to rotate".into());
            let KeysInUse { current, mut retiring } = KeysInUse::of(view)?.ok_or_else(unused)?;
            require(&hosts, &wrapping_keys(view).map(|(_, key)| key).chain([new]).collect())?;
            retiring.insert(current);
            retiring.remove(&new);
            let keys = KeysInUse { current: new, retiring };
            transaction.put(view, None, NAME, &keys);
            Ok(keys)
        };
        let keys = self.member.transact(switch).await?;
        let rewrapped = self.rewrap_all(&keys).await?;
        let waits_for = if keys.retiring.is_empty() { Vec::new() } else { self.stale_copies().await };
        let (current, former) = (new.to_string(), texts(&keys.retiring));
        if !waits_for.is_empty() {
            return Ok(KeyRotation { current, rewrapped, retired: Vec::new(), retiring: former, waits_for });
        }
        let finish = |view: &MetaState, transaction: &mut Transaction| {
            require_same(view, &keys)?;
            // Two other rotations can have restored the same record, and rewrapped volume keys in between.
            if wrapping_keys(view).any(|(_, key)| key != new) {
                return Err(concurrent_rotation());
            }
            transaction.put(view, None, NAME, &KeysInUse { current: new, retiring: BTreeSet::new() });
            Ok(())
        };
        self.member.transact(finish).await?;
        Ok(KeyRotation { current, rewrapped, retired: former, retiring: Vec::new(), waits_for })
    }

    /// Returns how many keys it has rewrapped. Keys that are created meanwhile already use the current key.
    async fn rewrap_all(&self, keys: &KeysInUse) -> Result<usize, ClusterError> {
        let view = self.member.newest_view().await?;
        let old: Vec<VolumeId> =
            wrapping_keys(&view).filter(|(_, key)| *key != keys.current).map(|(id, _)| id).collect();
        for batch in old.chunks(BATCH) {
            let rewrap = |view: &MetaState, transaction: &mut Transaction| {
                require_same(view, keys)?;
                transaction.require::<KeysInUse>(view, None, NAME);
                for &volume in batch {
                    if let Some(key) = self.volume_key(view, volume)? {
                        transaction.put(
                            view,
                            Some(volume),
                            NAME,
                            &self.held(keys.current)?.wrap(&key, view.cluster, volume),
                        );
                    }
                }
                Ok(())
            };
            loop {
                match self.member.transact(rewrap).await {
                    // The next view lacks the volume that was deleted.
                    Err(ClusterError::Meta(MetaError::NoVolume(_))) => {}
                    outcome => break outcome?,
                }
            }
        }
        Ok(old.len())
    }

    /// The hosts and devices from whose metadata a recovery could still need a former key.
    async fn stale_copies(self: &Arc<Self>) -> Vec<String> {
        let (hosts, view) = (self.survey(true).await, self.member.view());
        let checked = hosts.iter().filter_map(|host| host.checked.as_ref());
        let current: BTreeSet<DeviceId> = checked.flat_map(|checked| checked.current_copies.iter().copied()).collect();
        // Only a node with a replica writes copies.
        let with_copy = view.devices.values().filter(|device| view.hosts.nodes.contains_key(&device.node));
        let stale = with_copy.filter(|device| !current.contains(&device.id) && !view.is_given_up(device.id));
        let devices =
            stale.filter_map(|device| Some(format!("device {} of {}", device.id, view.node(device.node)?.name)));
        let silent = hosts.iter().filter(|host| host.checked.is_none()).map(|host| format!("node {}", host.name));
        silent.chain(devices).collect()
    }
}

fn require_same(view: &MetaState, keys: &KeysInUse) -> Result<(), ClusterError> {
    match KeysInUse::of(view)?.as_ref() == Some(keys) {
        true => Ok(()),
        false => Err(concurrent_rotation()),
    }
}

fn concurrent_rotation() -> ClusterError {
    ClusterError::Invalid("another rotation ran at the same time; see `xsan key status`".into())
}
