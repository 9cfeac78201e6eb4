//! Guests that come from another site or from a backup, and are started like those of a failed host (docs/design/restarts.md#sites).

use super::readiness::encode_files;
use crate::guests::no_response;
use crate::runner::Destination;
use crate::scheduler::Scheduler;
use crate::system::{logger, open, parse_id};
use crate::watcher::needs_of;
use futures::future::join_all;
use raft_meta::{BackupSchedule, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::{ApiError, GuestState, SourceLocation};
use xsan_backup_client::{StoredGuest, identity_of};
use xsan_cluster::guests::{Definition, GuestId, GuestRecord, Parts};
use xsan_cluster::restarts::{Due, Files, Restart, Standing};
use xsan_control::guests::placement::Scene;
use xsan_control::guests::restarts::Step;
use xsan_types::{ErrorKind, NodeId};
use xsan_virt::needs::{Need, Needs};
use xsan_virt::power::Action;

const RESPONDS_WITHIN: Duration = Duration::from_secs(20);

/// Asks a host for its memory, and for what it lacks of each set of needs.
#[derive(Clone, Serialize, Deserialize)]
pub struct CheckNeeds(BTreeMap<u64, BTreeSet<Need>>);
xsan_cluster::request!(CheckNeeds -> Result<Standing, ApiError>);

/// Asks a host to shut a guest down, to start it, or to reach its agent.
#[derive(Serialize, Deserialize)]
pub struct ActOnGuest {
    uuid: String,
    action: Action,
}
xsan_cluster::request!(ActOnGuest -> Result<(), ApiError>);

/// A guest of libvirt whose volumes are, or will be, in this cluster.
#[derive(Clone)]
pub struct Arrival {
    /// The result of [`xsan_backup_client::admit`].
    pub stored: StoredGuest,
    /// Its order, and whether it is started.
    pub due: Due,
    /// It is a copy in a drill.
    pub is_drill: bool,
    /// The guest of this site that its group has had. It may replace that, whatever its volumes are called now.
    pub predecessor: Option<GuestId>,
}

impl Arrival {
    /// Its ID.
    pub fn id(&self) -> GuestId {
        GuestId::of(&identity_of(self.stored.platform, &self.stored.name, &self.stored.definition))
    }

    fn record(&self, view: &MetaState) -> GuestRecord {
        let (old, (memory_bytes, needs)) =
            (GuestRecord::of(view, self.id()).unwrap_or_default(), needs_of(&self.stored.definition));
        // A host that is down may still have a process.
        let former = old.restart.former.iter().copied().chain(old.is_active().then_some(old.node)).collect();
        let (state, boot) = (old.state.min(GuestState::Stopped), 0);
        let parts = Parts { disks: self.stored.disks.clone(), omissions: Vec::new(), ..old.parts };
        GuestRecord {
            name: self.stored.name.clone(),
            memory_bytes: if self.due.stays_off { 0 } else { memory_bytes },
            needs,
            state,
            boot,
            newest_volume: parts.volumes(view).max().unwrap_or_default(),
            parts,
            restart: Restart { due: Some(self.due), former, is_drill: self.is_drill, ..Restart::default() },
            ..old
        }
    }

    /// Fails if it would take the identity or the name of another guest.
    ///
    /// # Errors
    /// It would.
    pub fn check(&self, view: &MetaState) -> Result<(), ApiError> {
        let shares_volume =
            |it: &GuestRecord| it.parts.disks.iter().any(|(_, name)| self.stored.disks.iter().any(|it| it.1 == *name));
        let is_rival = |(id, it): &(GuestId, GuestRecord)| {
            it.is_defined()
                && if *id == self.id() {
                    !shares_volume(it) && self.predecessor != Some(*id)
                } else {
                    it.name == self.stored.name
                }
        };
        let text = |(_, it): (_, GuestRecord)| format!("guest {} of this site has its name or its UUID", it.name);
        GuestRecord::all(view)
            .find(is_rival)
            .map_or(Ok(()), |rival| Err(ApiError::new(ErrorKind::Exists, text(rival), "")))
    }

    /// Stores it as due.
    ///
    /// # Errors
    /// Those of [`Self::check`]; its files are too large.
    pub fn import(&self, view: &MetaState, records: &mut Transaction) -> Result<(), ApiError> {
        self.check(view)?;
        let too_large = || {
            ApiError::new(ErrorKind::Invalid, "its UEFI variables and TPM state exceed 256 KiB after compression", "")
        };
        Files::set(view, records, self.id(), Some(&encode_files(&self.stored.files))).ok_or_else(too_large)?;
        Definition::set(view, records, self.id(), Some(&self.stored.definition));
        GuestRecord::set(view, records, self.id(), Some(&self.record(view)));
        Ok(())
    }
}

impl Scheduler {
    /// Handles [`CheckNeeds`].
    pub async fn serve_needs(&self, CheckNeeds(wanted): CheckNeeds) -> Option<Result<Standing, ApiError>> {
        let (memory_bytes, mut lacks, mut checked) = (self.memory_for_guests().await, BTreeMap::new(), BTreeMap::new());
        for (key, needs) in wanted.into_iter().filter(|_| memory_bytes > 0) {
            lacks.insert(key, self.lack(needs, &mut checked).await.ok()?);
        }
        Some(Ok(Standing { memory_bytes, lacks, ..Standing::default() }))
    }

    /// Where these guests would be started, in this order, or why nowhere.
    pub async fn predict(&self, arrivals: &[&Arrival]) -> Vec<Result<NodeId, String>> {
        let view = self.member.view();
        let needs = |it: &&Arrival| {
            (needs_of(&it.stored.definition).1, Needs::of(&it.stored.definition).unwrap_or_default().others)
        };
        let request = CheckNeeds(arrivals.iter().map(needs).collect());
        let ask = async |node| {
            Some((node, self.ask(node, (request.clone(), RESPONDS_WITHIN), |it| self.serve_needs(it)).await.ok()?))
        };
        let standings = BTreeMap::from_iter(join_all(self.hosts().into_iter().map(ask)).await.into_iter().flatten());
        let guests = Vec::from_iter(arrivals.iter().map(|it| it.record(&view)));
        let places = Scene::new(&view, standings.iter().map(|(node, it)| (*node, it)).collect()).predict(&guests);
        places.into_iter().map(|place| place.map_err(Option::unwrap_or_default)).collect()
    }

    /// What the leader does about each guest that is due.
    pub async fn restart_steps(&self) -> BTreeMap<GuestId, Step> {
        let view = self.member.view();
        let standings = self.standings(&view).await;
        Scene::new(&view, standings.iter().map(|(node, it)| (*node, it)).collect())
            .steps(self.member.time().millis)
            .into_iter()
            .collect()
    }

    /// Handles [`ActOnGuest`].
    pub async fn serve_action(&self, ActOnGuest { uuid, action }: ActOnGuest) -> Option<Result<(), ApiError>> {
        Some(self.runner().ok()?.power().act(&uuid, action).await)
    }

    /// Applies an action to a guest of libvirt on its present host.
    ///
    /// # Errors
    /// That host or its hypervisor has failed.
    pub async fn act_on(&self, id: GuestId, action: Action) -> Result<(), ApiError> {
        let view = self.member.view();
        let (guest, definition) = GuestRecord::of(&view, id).zip(Definition::of(&view, id)).ok_or_else(no_response)?;
        let uuid = identity_of(xsan_backup::Platform::Libvirt, &guest.name, &definition);
        self.ask(guest.node, (ActOnGuest { uuid, action }, RESPONDS_WITHIN), |it| self.serve_action(it)).await
    }

    /// A guest in the repository of a schedule, and the backup of each of its disks.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn backed_up_guest(
        &self,
        schedule: &BackupSchedule,
        id: &str,
    ) -> Result<(StoredGuest, Vec<SourceLocation>), ApiError> {
        let destination = Destination::of(&schedule.settings);
        let store = open(self.runner()?, &destination, false).await?;
        let read = store.repository.guest(parse_id(id)?).await.map_err(|cause| store.error(&cause))?;
        let backup =
            read.map_err(|fault| ApiError::new(ErrorKind::Corrupt, format!("its backup is damaged: {fault}"), ""))?;
        let Destination { place, key_file } = destination;
        let source = |id| SourceLocation::Backup { place: place.clone(), key_file: key_file.clone(), id };
        let sources = backup.disks.iter().map(|disk| source(disk.backup.to_string())).collect();
        Ok((StoredGuest::read(&store, &backup, false, &logger()).await?, sources))
    }
}
