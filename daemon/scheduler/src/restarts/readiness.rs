//! Prepares for restarts: stores the files of this host's guests, and checks what those of others need
//! (docs/design/restarts.md#guarded-guests).

use crate::guests::{Detail, no_response};
use crate::scheduler::Scheduler;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::{ApiError, GuestState};
use xsan_backup::GuestFile;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::guests::{Definition, GuestId, GuestRecord};
use xsan_cluster::restarts::{Files, Rules};
use xsan_control::guests::placement::immobility;
use xsan_env::Moment;
use xsan_types::ErrorKind;
use xsan_virt::needs::{Need, Needs};

/// A change within one tick of the kernel's clock leaves the time of a file as it is, and a network can be stopped unnoticed.
const CHECK_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// A guest decides how often its files change, and must not fill the metadata's log.
const STORED_BYTES_PER_SECOND: usize = 16 << 10;
/// The memory that guests leave to their host is a sixteenth, and at least this.
const RESERVE_BYTES_MIN: u64 = 1 << 30;

/// The last copy of each guest's files.
pub(super) type Copies = BTreeMap<GuestId, Copy>;

#[derive(Clone, Copy)]
pub(super) struct Copy {
    stamp: u64,
    /// The earliest and the latest time of the next one.
    next: [Moment; 2],
}

/// The files as the metadata has them.
pub(super) fn encode_files(files: &[GuestFile]) -> Files {
    Files(postcard::to_vec(files).unwrap_or_default())
}

/// The UEFI variables and the TPM state that the metadata has of a guest.
pub(crate) fn stored_files(view: &MetaState, id: GuestId) -> Option<Vec<GuestFile>> {
    postcard::from_bytes(&Files::of(view, id)?.0).ok()
}

impl Scheduler {
    fn is_home(&self, guest: &GuestRecord) -> bool {
        guest.node == self.here() && !guest.restart.former.contains(&guest.node) && !guest.restart.is_imported()
    }

    /// Records the files of a guest of this host, or why it has none. Returns the bytes that they take.
    async fn guard(&self, id: GuestId, files: Option<Result<Files, String>>) -> Result<usize, ClusterError> {
        let stored = self.member.transact(|view, records| {
            let Some(mut guest) = GuestRecord::of(view, id).filter(|guest| self.is_home(guest)) else { return Ok(0) };
            let bytes = match &files {
                Some(Err(cause)) => Err(message(cause)),
                _ if Definition::of(view, id).is_none() && files.is_some() => {
                    Err("its definition is too large to be stored".into())
                }
                files => Files::set(view, records, id, files.as_ref().and_then(|it| it.as_ref().ok()))
                    .ok_or_else(|| "its UEFI variables and TPM state exceed 256 KiB after compression".into()),
            };
            guest.restart.guard = files.as_ref().map(|_| bytes.clone().map(drop));
            GuestRecord::set(view, records, id, Some(&guest));
            if !records.is_empty() {
                GuestRecord::require(view, records, id);
            }
            Ok(bytes.unwrap_or(0))
        });
        stored.await
    }

    pub(super) async fn read_files(&self, id: GuestId, guest: &GuestRecord) -> Result<Result<Files, String>, ApiError> {
        if !guest.parts.has_firmware && !guest.parts.has_tpm {
            return Ok(Ok(encode_files(&[])));
        }
        let read = self.read_guest(self.here(), &guest.name, Detail::WithFiles).await?;
        (GuestId::of(&read.identity()) == id)
            .ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the guest was renamed", ""))?;
        Ok(read
            .unread
            .first()
            .map_or_else(|| Ok(encode_files(&read.files)), |cause| Err(format!("its host cannot read {cause}"))))
    }

    pub(super) async fn store_files(&self, copies: &mut Copies) -> Result<(), ClusterError> {
        let (view, env, power) = (self.member.view(), &self.member.env, self.runner()?.power());
        let (rules, mut before) = (Rules::of(&view), std::mem::take(copies));
        for (id, guest) in
            Vec::from_iter(GuestRecord::all(&view).filter(|(_, guest)| self.is_home(guest) && self.has_lease()))
        {
            let is_wanted = rules.order(&view, id, &guest).is_some() && immobility(&view, &guest).is_none();
            if !is_wanted || guest.state == GuestState::Undefined {
                // A guest that has just migrated is still defined.
                let is_unneeded = guest.restart.due.is_none() && !(is_wanted && guest.is_defined());
                if guest.restart.guard.is_some() && is_unneeded && self.has_released() {
                    self.guard(id, None).await?;
                }
                continue;
            }
            let has_files = guest.parts.has_firmware || guest.parts.has_tpm;
            if !has_files && guest.restart.is_guarded() && stored_files(&view, id).is_some_and(|files| files.is_empty())
            {
                continue;
            }
            let stamp = match Definition::of(&view, id) {
                Some(definition) => power.files_stamp(definition).await,
                None => 0,
            };
            let is_current =
                |copy: &Copy| env.now() < copy.next[usize::from(copy.stamp == stamp && guest.restart.guard.is_some())];
            if let Some(copy) = before.remove(&id).filter(is_current) {
                copies.insert(id, copy);
                continue;
            }
            let storing = async {
                let files = self.read_files(id, &guest).await?;
                let is_read = files.is_ok();
                Ok::<_, ClusterError>(Some(self.guard(id, Some(files)).await?).filter(|bytes| is_read && *bytes > 0))
            };
            let next = match storing.await {
                Ok(Some(bytes)) => [Duration::from_secs((bytes / STORED_BYTES_PER_SECOND) as u64), CHECK_EVERY],
                Ok(None) => [RETRY_AFTER, CHECK_EVERY],
                Err(_) => [RETRY_AFTER; 2],
            };
            copies.insert(id, Copy { stamp, next: next.map(|wait| env.now().after(wait)) });
        }
        Ok(())
    }

    /// It is 0 without libvirt.
    pub(super) async fn memory_for_guests(&self) -> u64 {
        let asking = async { self.runner()?.power().memory_bytes().await };
        let memory = self.member.env.timeout(CHECK_TIMEOUT, asking).await.and_then(Result::ok);
        memory.map_or(0, |bytes| bytes.saturating_sub(RESERVE_BYTES_MIN.max(bytes / 16)))
    }

    /// The first of these needs that this host does not meet. `checked` has earlier results.
    pub(super) async fn lack(
        &self,
        needs: BTreeSet<Need>,
        checked: &mut BTreeMap<Need, Option<String>>,
    ) -> Result<Option<String>, ApiError> {
        for need in needs {
            if !checked.contains_key(&need) {
                let found = self.member.env.timeout(CHECK_TIMEOUT, self.runner()?.power().check(&need)).await;
                checked.insert(need.clone(), found.ok_or_else(no_response)?.err().map(|error| message(&error.message)));
            }
            if checked[&need].is_some() {
                return Ok(checked[&need].clone());
            }
        }
        Ok(None)
    }

    pub(super) async fn check_needs(&self) -> Result<(), ClusterError> {
        let (view, env) = (self.member.view(), &self.member.env);
        let (rules, is_expired) = (Rules::of(&view), env.now() >= self.restarts.offer.lock().expiry);
        if is_expired {
            let memory_bytes = self.memory_for_guests().await;
            let mut offer = self.restarts.offer.lock();
            (offer.memory_bytes, offer.expiry) =
                (memory_bytes, env.now().after(if memory_bytes > 0 { CHECK_EVERY } else { RETRY_AFTER }));
        }
        if self.restarts.offer.lock().memory_bytes == 0 {
            return Ok(());
        }
        let is_wanted =
            |id, it: &GuestRecord| !it.is_proxmox && (it.restart.due.is_some() || rules.order(&view, id, it).is_some());
        let wanted = BTreeMap::from_iter(
            GuestRecord::all(&view).filter(|(id, it)| is_wanted(*id, it)).map(|(id, it)| (it.needs, id)),
        );
        self.restarts.offer.lock().lacks.retain(|needs, _| wanted.contains_key(needs));
        let mut checked = BTreeMap::<Need, Option<String>>::new();
        for (key, id) in wanted {
            // What it lacked may have been provided for a guest that waits.
            let is_awaited = || GuestRecord::of(&view, id).is_some_and(|it| it.restart.due.is_some());
            if self
                .restarts
                .offer
                .lock()
                .lacks
                .get(&key)
                .is_some_and(|lack| !is_expired && !(lack.is_some() && is_awaited()))
            {
                continue;
            }
            let lack = match Definition::of(&view, id).and_then(|definition| Needs::of(&definition).ok()) {
                Some(needs) => self.lack(needs.others, &mut checked).await?,
                None => Some("the guest's definition is not stored".to_owned()),
            };
            self.restarts.offer.lock().lacks.insert(key, lack);
        }
        Ok(())
    }
}
