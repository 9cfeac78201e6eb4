//! Keeps the records of guests current (docs/design/guests.md#guest-records). Everything that reads a guest does it here.

use crate::guests::{Detail, no_response};
use crate::scheduler::{Scanned, Scheduler, describe};
use futures::future::join_all;
use raft_meta::format::GUESTS_SINCE;
use raft_meta::{MetaError, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ApiError, GuestState};
use xsan_backup_client::Guest;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::guests::{Definition, GuestId, GuestRecord, Parts};
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::restarts::Rules;
use xsan_control::guests::garbage;
use xsan_control::guests::records::{self, Sighting, is_on};
use xsan_control::guests::restarts;
use xsan_types::{ErrorKind, NodeId};
use xsan_virt::needs::Needs;

const SCAN_EVERY: Duration = Duration::from_secs(60);
/// How often the times of the hypervisor's directories are compared.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(3);
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);
/// The protection of a host's guests is unknown if its last scan is older.
const CURRENT_FOR: Duration = Duration::from_secs(180);
/// How often a guest is read while other readers keep changing its record.
const TRIES: usize = 4;
/// The most omissions that are recorded for a guest.
pub(crate) const OMISSIONS_MAX: usize = 32;

/// Asks a host to read all its guests now.
#[derive(Serialize, Deserialize)]
pub struct ScanGuests {}
xsan_cluster::request!(ScanGuests -> Scanned);

/// A guest as its current host has just described it, with its files.
#[derive(Clone, Debug)]
pub struct Found {
    /// Its record.
    pub id: GuestId,
    pub(crate) node: NodeId,
    /// Its description.
    pub guest: Guest,
}

fn id_of(guest: &Guest) -> GuestId {
    GuestId::of(&guest.identity())
}

fn sighting(guest: &Guest) -> Sighting {
    let missing = guest.misnamed.iter().filter(|disk| disk.is_missing).map(|disk| (&disk.target, &disk.name));
    let disks = guest.volumes.iter().map(|disk| (&disk.target, &disk.name)).chain(missing);
    // A disk without its volume is no omission for good: the name is resolved whenever the record is used.
    let is_foreign = |target: &&String| guest.misnamed.iter().all(|disk| !disk.is_missing || disk.target != **target);
    let omissions =
        Guest { skipped: guest.skipped.iter().filter(is_foreign).cloned().collect(), ..guest.clone() }.omissions();
    let parts = Parts {
        disks: disks.map(|(target, name)| (target.clone(), name.clone())).collect(),
        has_firmware: guest.has_firmware(),
        has_tpm: guest.has_tpm,
        omissions: omissions.iter().take(OMISSIONS_MAX).map(|text| message(text)).collect(),
        exclusions: guest.exclusions(),
    };
    let state = match (guest.is_active, guest.is_paused) {
        (false, _) => GuestState::Stopped,
        (true, true) => GuestState::Paused,
        (true, false) => GuestState::Running,
    };
    let (memory_bytes, needs) = needs_of(&guest.definition);
    Sighting {
        name: guest.name.clone(),
        is_proxmox: guest.is_proxmox,
        state,
        parts,
        boot: guest.boot,
        memory_bytes,
        needs,
    }
}

/// The memory of a guest of libvirt, and a hash of its other needs.
pub(crate) fn needs_of(definition: &str) -> (u64, u64) {
    let Needs { memory_bytes, others } = Needs::of(definition).unwrap_or_default();
    (memory_bytes, GuestId::of(&format!("{others:?}")).0)
}

fn is_overtaken<T>(result: &Result<T, ClusterError>) -> bool {
    matches!(result, Err(ClusterError::Meta(MetaError::RecordChanged)))
}

impl Scheduler {
    /// Records that `node` has a guest, or no longer has it. The hypervisor was read after `before`, so this fails with
    /// `RecordChanged` if another reader has recorded something for that host since, which may be newer.
    async fn note(
        &self,
        before: &MetaState,
        node: NodeId,
        id: GuestId,
        guest: Option<&Guest>,
    ) -> Result<(), ClusterError> {
        let (now_millis, new) = (self.member.time().millis, guest.map(sighting));
        let boot = guest.map_or_else(|| if self.member.is(node) { self.boot() } else { 0 }, |guest| guest.boot);
        let change = |view: &MetaState, changes: &mut Transaction| {
            let mut old = GuestRecord::of(view, id);
            if old.as_ref().is_some_and(|it| it.restart.former.contains(&node)) {
                return;
            }
            let is_lost = |it: &GuestRecord| {
                records::has_crashed(it, node, boot) && guest.is_none_or(|guest| !guest.is_active)
                    || it.is_active() && view.node(it.node).is_none()
            };
            if let Some(crashed) = old.as_ref().filter(|it| it.restart.is_guarded() && is_lost(it))
                && let Some(order) = Rules::of(view).order(view, id, crashed)
            {
                old = Some(restarts::lost(crashed.clone(), order, now_millis));
            }
            let record = match (old, new.clone()) {
                (old, Some(new)) => Some(records::seen(view, old, node, new)),
                (old, None) => old.map(|old| records::gone(old, node, now_millis)),
            };
            GuestRecord::set(view, changes, id, record.as_ref());
            if let Some(guest) = guest.filter(|_| record.is_some_and(|it| it.node == node && !it.restart.is_imported()))
            {
                Definition::set(view, changes, id, Some(&guest.definition));
            }
        };
        let mut changes = Transaction::default();
        change(before, &mut changes);
        if changes.is_empty() {
            return Ok(());
        }
        let of_node = |view: &MetaState| {
            let record = GuestRecord::of(view, id).filter(|it| is_on(it, node))?;
            Some(record.others.get(&node).cloned().ok_or((record.name, record.state, record.parts)))
        };
        let noted = self.member.transact(|view, changes| {
            (of_node(view) == of_node(before)).ok_or(MetaError::RecordChanged)?;
            change(view, changes);
            Ok(())
        });
        noted.await
    }

    async fn scan_once(&self, node: NodeId) -> Result<Option<BTreeMap<String, String>>, ClusterError> {
        let before = self.member.newest_view().await?;
        let names = self.list_on(node).await?;
        let (has_hypervisor, names) = (names.is_some(), names.unwrap_or_default());
        let mut guests = Vec::new();
        if self.member.is(node) && !names.is_empty() {
            guests =
                self.hypervisor().ok_or_else(no_response)?.describe(Arc::clone(&before), names.clone(), false).await?;
            guests.iter_mut().flatten().for_each(|guest| guest.boot = self.boot());
        }
        for name in &names[guests.len().min(names.len())..] {
            guests.push(self.describe_on(node, name, Detail::Any).await);
        }
        let (mut seen, mut unread) = (BTreeSet::new(), BTreeMap::new());
        for (name, guest) in names.into_iter().zip(guests) {
            match guest {
                Ok(guest) if seen.insert(id_of(&guest)) => {
                    self.note(&before, node, id_of(&guest), Some(&guest)).await?
                }
                Ok(_) => drop(unread.insert(name, "another guest of its host has the same identity".to_owned())),
                Err(error) if error.error_kind() == ErrorKind::NotFound => {}
                Err(error) => drop(unread.insert(name, message(&error.message))),
            }
        }
        for (id, record) in Vec::from_iter(GuestRecord::all(&before)) {
            if is_on(&record, node) && !seen.contains(&id) && !unread.contains_key(&record.name) {
                self.note(&before, node, id, None).await?;
            }
        }
        Ok(has_hypervisor.then_some(unread))
    }

    async fn scan_from_here(&self, node: NodeId) -> Scanned {
        let scanning = async {
            let mut scanned = self.scan_once(node).await;
            for _ in 1..TRIES {
                if is_overtaken(&scanned) {
                    scanned = self.scan_once(node).await;
                }
            }
            scanned
        };
        Ok(self.member.env.timeout(SCAN_TIMEOUT, Box::pin(scanning)).await.ok_or_else(no_response)??)
    }

    /// Handles [`ScanGuests`]. Concurrent requests share a scan that begins after them.
    pub async fn scan_guests(&self, _: ScanGuests) -> Option<Scanned> {
        self.hypervisor()?;
        let asked = self.member.env.now();
        let _turn = self.scans.turn.lock().await;
        if let Some((_, scanned)) = self.scans.last.lock().clone().filter(|(began, _)| *began > asked) {
            return Some(scanned);
        }
        let (began, scanned) = (self.member.env.now(), self.scan_from_here(self.here()).await);
        *self.scans.last.lock() = Some((began, scanned.clone()));
        Some(scanned)
    }

    async fn scan(&self, node: NodeId) -> Scanned {
        if self.member.is(node) {
            return self.scan_guests(ScanGuests {}).await.ok_or_else(no_response)?;
        }
        match self.member.call(node, &ScanGuests {}, SCAN_TIMEOUT).await {
            Some(scanned) => scanned,
            // Release 0.3.0 only describes its guests.
            None => self.scan_from_here(node).await,
        }
    }

    /// Has all online hosts read their guests, and returns what they could not read.
    ///
    /// # Errors
    /// None of them has a hypervisor.
    pub async fn refresh_guests(&self) -> Result<Vec<(Option<String>, String)>, ApiError> {
        let scans = join_all(self.hosts().into_iter().map(|node| async move { (node, self.scan(node).await) })).await;
        if scans.iter().all(|(_, scanned)| matches!(scanned, Ok(None))) {
            let advice = "start the hosts of the guests, or select volumes instead";
            return Err(ApiError::new(ErrorKind::NotFound, "no online host has libvirt or Proxmox VE", advice));
        }
        let (view, mut faults) = (self.member.newest_view().await?, Vec::new());
        for (node, scanned) in scans {
            match scanned {
                Ok(unread) => faults.extend(unread.into_iter().flatten().map(|(name, cause)| (Some(name), cause))),
                Err(error) => {
                    let text =
                        format!("the guests of {} cannot be listed: {}", node_name(&view, node), describe(&error));
                    faults.push((None, text));
                }
            }
        }
        Ok(faults)
    }

    /// See [`xsan_cluster::report::NodeReport::unread_guests`].
    pub fn unread_guests(&self) -> Option<BTreeMap<String, String>> {
        let (began, scanned) = self.scans.last.lock().clone()?;
        scanned.ok().flatten().filter(|_| self.member.env.now().since(began) < CURRENT_FOR)
    }

    /// Reads one guest of a host, and records it.
    pub(crate) async fn read_guest(&self, node: NodeId, name: &str, detail: Detail) -> Result<Guest, ApiError> {
        for _ in 0..TRIES {
            let before = self.member.newest_view().await?;
            let mut read = self.describe_on(node, name, detail).await;
            let id = read.as_ref().ok().map(id_of);
            let record = id.and_then(|id| GuestRecord::of(&before, id));
            if let (Ok(guest), Detail::WithFiles, Some(GuestRecord { starts: 1.., .. })) = (&mut read, detail, &record)
            {
                guest.expect_files();
            }
            if let Some((id, guest)) = id.zip(read.as_ref().ok()) {
                match self.note(&before, node, id, Some(guest)).await {
                    noted if is_overtaken(&noted) => continue,
                    noted => noted?,
                }
            }
            // Only a scan shows whether the guest that had this name was renamed or deleted.
            let is_stale =
                |(other, it): (GuestId, GuestRecord)| it.name == name && is_on(&it, node) && Some(other) != id;
            let is_known = read.as_ref().err().is_none_or(|error| error.error_kind() == ErrorKind::NotFound);
            let is_expected = record.is_some_and(|it| it.name == name && is_on(&it, node));
            if is_known && !is_expected && GuestRecord::all(&before).any(is_stale) {
                self.scan(node).await?;
            }
            return read;
        }
        Err(ClusterError::from(MetaError::RecordChanged).into())
    }

    /// Asks these hosts, because a guest can be defined on several. Returns one that they have found.
    async fn search(&self, name: &str, hosts: Vec<NodeId>) -> Result<GuestId, ApiError> {
        let ask = |node| async move { (node, self.read_guest(node, name, Detail::Any).await) };
        let (responses, view) = (join_all(hosts.into_iter().map(ask)).await, self.member.view());
        responses.iter().find_map(|(_, read)| read.as_ref().ok().map(id_of)).ok_or_else(|| {
            let reason = |(node, read): &(_, Result<_, ApiError>)| {
                Some(format!("{}: {}", node_name(&view, *node), read.as_ref().err()?.message))
            };
            let text = format!(
                "guest {name} was not found ({})",
                Vec::from_iter(responses.iter().filter_map(reason)).join("; ")
            );
            ApiError::new(ErrorKind::NotFound, text, "`xsan virt list` shows the guests")
        })
    }

    /// The guest that a user means by a name, an ID or a UUID. It may no longer be defined.
    ///
    /// # Errors
    /// No host has ever had it, or the name is ambiguous.
    pub async fn guest_named(&self, name: &str) -> Result<(GuestId, GuestRecord), ApiError> {
        self.runner()?;
        let searched = self.search(name, self.hosts()).await;
        let view = self.member.newest_view().await?;
        match GuestRecord::find(&view, name) {
            Err(error) if error.error_kind() == ErrorKind::NotFound => {
                searched.and_then(|id| Ok((id, GuestRecord::of(&view, id).ok_or(error)?)))
            }
            found => found,
        }
    }

    /// Reads a guest where it is now. The record only says where to look first. `resolve` finds it, or else `name` does.
    ///
    /// # Errors
    /// No host that responds defines it, or its host cannot read it.
    pub async fn observe(
        &self,
        name: &str,
        resolve: impl Fn(&MetaState) -> Option<(GuestId, GuestRecord)> + Sync,
    ) -> Result<Found, ApiError> {
        self.runner()?;
        let read = async || {
            let current =
                resolve(&*self.member.newest_view().await?).filter(|(_, it)| it.state != GuestState::Undefined);
            let Some((id, GuestRecord { node, name, others, .. })) = current else { return Ok(None) };
            let guest = self.read_guest(node, &name, Detail::WithFiles).await?;
            Ok::<_, ApiError>((id_of(&guest) == id).then_some((Found { id, node, guest }, others)))
        };
        let mut hosts = self.hosts();
        if let Ok(Some((found, others))) = Box::pin(read()).await {
            let runs = found.guest.is_active && !found.guest.is_paused;
            if runs || self.in_use(&found).await?.is_empty() {
                hosts.retain(|node| !runs && others.contains_key(node));
            }
            if hosts.is_empty() {
                return Ok(found);
            }
        }
        let view = self.member.newest_view().await?;
        let record = resolve(&view).map(|(_, record)| record);
        let name = record.as_ref().map_or(name, |it| &it.name).to_owned();
        // Every host has a watcher, which would have found it by now.
        let age =
            |it: &GuestRecord| Duration::from_millis(self.member.time().millis.saturating_sub(it.undefined_millis));
        if view.version() >= GUESTS_SINCE && record.is_some_and(|it| !it.is_defined() && age(&it) > CURRENT_FOR) {
            let text = format!("no host defines guest {name}");
            return Err(ApiError::new(ErrorKind::NotFound, text, "`xsan virt list` shows the guests"));
        }
        drop(view);
        let searched = self.search(&name, hosts).await;
        let found = Box::pin(read()).await?.map(|(found, _)| found);
        found.ok_or_else(|| {
            let text = format!("guest {name} is no longer defined, and another guest has its name");
            searched.err().unwrap_or_else(|| ApiError::new(ErrorKind::NotFound, text, "select it again with --guest"))
        })
    }

    /// The volumes of a guest that have clients.
    pub(crate) async fn in_use(&self, found: &Found) -> Result<Vec<xsan_types::VolumeId>, ApiError> {
        let view = self.member.newest_view().await?;
        let mut in_use = Vec::new();
        for volume in found.guest.volumes.iter().filter_map(|disk| view.volume(disk.id)) {
            // The metadata still has the process of a guest that has just stopped.
            let unused = self.serving.run_if_unused(volume, |_| MetaError::Outdated.into(), async { Ok(()) });
            if view.clients_of(volume.id).next().is_some() && Box::pin(unused).await.is_err() {
                in_use.push(volume.id);
            }
        }
        Ok(in_use)
    }

    /// Scans this host every minute, and soon after each change. The leader also deletes what nothing needs.
    pub(crate) async fn watch(&self) {
        let env = &self.member.env;
        let (mut next_scan, mut next_cleaning, mut known) = (env.now(), env.now(), None);
        let Some(hypervisor) = self.hypervisor() else { return };
        loop {
            // This host may be the destination of a migration whose source has only now left, or failed.
            let view = self.member.view();
            let rivals = GuestRecord::all(&view).filter(|(_, it)| it.others.contains_key(&self.here()));
            let rivals =
                rivals.filter(|(_, it)| !it.is_active() || view.node(it.node).is_none_or(|node| !answers(node.state)));
            let rivals = rivals.fold(0, |all, (id, _)| all ^ id.0);
            drop(view);
            let stamp = hypervisor.stamp().await.map(|stamp| stamp ^ rivals);
            if env.now() >= next_scan || known != stamp {
                (next_scan, known) = (env.now().after(SCAN_EVERY), stamp);
                let has_guests = GuestRecord::all(&self.member.view()).any(|(_, it)| is_on(&it, self.here()));
                if (stamp.is_some() || has_guests)
                    && !self.member.is_witness()
                    && let Some(Err(error)) = self.scan_guests(ScanGuests {}).await
                {
                    tracing::debug!(error = error.message, "cannot read the guests of this host");
                    next_scan = env.now().after(RETRY_AFTER);
                }
            }
            if env.now() >= next_cleaning && self.member.leads() {
                next_cleaning = env.now().after(SCAN_EVERY);
                for command in garbage::unneeded(&self.member.view(), self.member.time().confirmed_millis) {
                    // The next pass tries again.
                    drop(self.member.propose(command).await);
                }
            }
            env.sleep(if stamp.is_some() { LOOK_EVERY } else { SCAN_EVERY }).await;
        }
    }
}
