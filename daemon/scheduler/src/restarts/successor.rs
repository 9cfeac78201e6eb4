//! Starts a guest that the leader has assigned to this host, and ends one that it has lost (docs/design/restarts.md#a-restart).

use super::LOOK_EVERY;
use super::readiness::stored_files;
use crate::guests::{Detail, no_response};
use crate::scheduler::Scheduler;
use futures::future::try_join_all;
use raft_meta::{MetaError, MetaState};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ApiError, GuestState};
use xsan_backup::Platform;
use xsan_backup_client::{StoredGuest, identity_of};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::guests::{Definition, GuestId, GuestRecord};
use xsan_cluster::maps::node_name;
use xsan_cluster::restarts::{Due, Outcome};
use xsan_control::guests::placement::unfit_volume;
use xsan_control::guests::records::gone;
use xsan_control::guests::restarts::concluded;
use xsan_serving::lease::while_renewed;
use xsan_types::ErrorKind;
use xsan_virt::power::Action;

const READY_WITHIN: Duration = Duration::from_secs(30);
const STARTS_WITHIN: Duration = Duration::from_secs(120);
/// A fence that came later could hit the guest's next process.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(10);
const FRESH_MILLIS: u64 = 60_000;

fn obstacle(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, text, "")
}

impl Scheduler {
    /// The record of a guest, if this host has the attempt that began at that time.
    fn assigned(&self, view: &MetaState, id: GuestId, began: u64) -> Result<GuestRecord, ClusterError> {
        let is_assigned =
            |it: &GuestRecord| it.restart.running().is_some_and(|it| (it.node, it.millis) == (self.here(), began));
        Ok(GuestRecord::of(view, id).filter(is_assigned).ok_or(MetaError::Outdated)?)
    }

    async fn confirmed(&self, id: GuestId, began: u64) -> Result<(Arc<MetaState>, GuestRecord), ClusterError> {
        let view = self.member.newest_view().await?;
        let guest = self.assigned(&view, id, began)?;
        self.has_lease().ok_or_else(|| obstacle("its successor has no lease"))?;
        Ok((view, guest))
    }

    /// Waits for the former hosts, and takes the volumes. `waits_for` says how far it is.
    async fn take_over(&self, id: GuestId, began: u64, waits_for: &mut String) -> Result<(), ClusterError> {
        let (view, guest) = loop {
            let (view, guest) = self.confirmed(id, began).await?;
            if guest.restart.former.is_empty() {
                break (view, guest);
            }
            let (standings, jury) = (self.standings(&view).await, self.jury(&view));
            let is_silent =
                |host| jury.convicts(|node| standings.get(&node).is_some_and(|it| it.silent.contains(host)));
            let Some(host) = guest.restart.former.iter().find(|host| view.node(**host).is_some() && !is_silent(host))
            else {
                break (view, guest);
            };
            *waits_for = format!("{} responds, and has not ended its copy", node_name(&view, *host));
            self.member.env.sleep(LOOK_EVERY / 4).await;
        };
        // The peer of a failover that has just happened would only delay it.
        let is_fresh =
            |due: Due| due.is_imported && self.member.time().millis.abs_diff(due.since_millis) < FRESH_MILLIS;
        if let Some(veto) = self.restarts.veto.get().filter(|_| !guest.restart.due.is_some_and(is_fresh)) {
            veto(guest.parts.volumes(&view).collect()).await.map_or(Ok(()), |why| Err(obstacle(why)))?;
        }
        "its volumes cannot be opened; see `xsan health`".clone_into(waits_for);
        let volumes = guest.parts.disks.iter().filter_map(|(_, name)| Some((view.volume_named(name)?.id, name)));
        try_join_all(Vec::from_iter(volumes.map(|(volume, name)| Box::pin(self.serving.take_for_guest(volume, name)))))
            .await?;
        let view = self.member.newest_view().await?;
        unfit_volume(&view, &guest).map_or(Ok(()), |why| Err(obstacle(why).into()))
    }

    async fn define_and_start(&self, id: GuestId, began: u64, uuid: &str) -> Result<(), ClusterError> {
        let ((view, guest), power) = (self.confirmed(id, began).await?, self.runner()?.power());
        let is_own = guest.node == self.here() && guest.state != GuestState::Undefined && !guest.restart.is_imported();
        // A host that was reinstalled may have the definition, but not the files.
        if !is_own || self.read_files(id, &guest).await?.is_err() {
            let stored = Definition::of(&view, id).zip(stored_files(&view, id));
            let (definition, files) = stored.ok_or_else(|| obstacle("its definition or its files are not stored"))?;
            let (name, disks) = (guest.name, guest.parts.disks);
            power.install(StoredGuest { name, definition, files, disks, ..StoredGuest::default() }).await?;
        }
        if self.confirmed(id, began).await?.1.restart.due.is_some_and(|due| !due.stays_off) {
            power.act(uuid, Action::Start).await?;
        }
        Ok(())
    }

    /// Waits while the guest is paused here, as it is during a start and at the destination of a migration. `stuck` is the outcome
    /// if this does not return.
    async fn runs_here(&self, name: &str, uuid: &String, stuck: &mut Outcome) -> Result<bool, ClusterError> {
        while self.runner()?.power().active().await?.contains(uuid) {
            *stuck = Outcome::Failed("it has a process there that stays paused".into());
            if self.describe_on(self.here(), name, Detail::Any).await.is_ok_and(|it| it.is_active && !it.is_paused) {
                return Ok(true);
            }
            self.member.env.sleep(LOOK_EVERY).await;
        }
        Ok(false)
    }

    async fn outcome(&self, id: GuestId, began: u64) -> Result<Outcome, ClusterError> {
        let (env, (view, guest)) = (&self.member.env, self.confirmed(id, began).await?);
        let uuid = identity_of(Platform::Libvirt, &guest.name, &Definition::of(&view, id).unwrap_or_default());
        let (mut stuck, cause) =
            (Outcome::Postponed(no_response().message), |error: ClusterError| message(&ApiError::from(error).message));
        match env.timeout(READY_WITHIN, Box::pin(self.runs_here(&guest.name, &uuid, &mut stuck))).await {
            None => return Ok(stuck),
            Some(Err(error)) => return Ok(Outcome::Postponed(cause(error))),
            // An earlier process of this daemon has started it, or libvirt.
            Some(Ok(true)) => return Ok(Outcome::Started),
            Some(Ok(false)) => {}
        }
        let (mut waits_for, renew) = (String::new(), || async { self.confirmed(id, began).await.is_ok() });
        let taking = while_renewed(env, env.now(), CONFIRMED_WITHIN, renew, self.take_over(id, began, &mut waits_for));
        if let Err(cause) =
            env.timeout(READY_WITHIN, Box::pin(taking)).await.map(|it| it.map_err(cause)).unwrap_or(Err(waits_for))
        {
            return Ok(Outcome::Postponed(cause));
        }
        let started = env.timeout(STARTS_WITHIN, Box::pin(self.define_and_start(id, began, &uuid))).await;
        Ok(started
            .unwrap_or_else(|| Err(no_response().into()))
            .map_or_else(|error| Outcome::Failed(cause(error)), |()| Outcome::Started))
    }

    pub(super) async fn attempt_start(&self, id: GuestId, began: u64) -> Result<(), ClusterError> {
        let (outcome, boot) = (self.outcome(id, began).await?, self.boot());
        let name = self.member.transact(|view, records| {
            let before = self.assigned(view, id, began)?;
            let runs = outcome == Outcome::Started && before.restart.due.is_some_and(|due| !due.stays_off);
            let mut guest = concluded(before, outcome.clone(), self.member.time().millis);
            if runs {
                (guest.state, guest.boot, guest.starts) = (GuestState::Running, boot, guest.starts.saturating_add(1));
            } else if outcome == Outcome::Started {
                // It was only defined.
                guest.restart.attempts.clear();
            }
            GuestRecord::set(view, records, id, Some(&guest));
            Ok(guest.name)
        });
        let name = name.await?;
        Ok(self.read_guest(self.here(), &name, Detail::Any).await.map(drop)?)
    }

    pub(super) async fn end_copy(&self, id: GuestId) -> Result<(), ClusterError> {
        let (view, here, power) = (self.member.newest_view().await?, self.here(), self.runner()?.power());
        let guest =
            GuestRecord::of(&view, id).filter(|it| it.restart.former.contains(&here)).ok_or(MetaError::Outdated)?;
        let of_definition =
            Definition::of(&view, id).map(|definition| identity_of(Platform::Libvirt, &guest.name, &definition));
        let ending = async {
            let active = power.active().await?.into_iter().find(|uuid| GuestId::of(uuid) == id);
            let Some(uuid) = active.or(of_definition) else { return Ok(()) };
            let action = if guest.node == here { Action::Destroy } else { Action::Undefine };
            power.act(&uuid, if guest.restart.is_drill { Action::Delete } else { action }).await
        };
        self.member.env.timeout(READY_WITHIN, ending).await.ok_or_else(no_response)??;
        tracing::info!(guest = guest.name, "this host has ended its copy of a guest that is restarted");
        let recorded = self.member.transact(|view, records| {
            let mut now = GuestRecord::of(view, id).filter(|it| it.node == guest.node).ok_or(MetaError::Outdated)?;
            now.restart.former.remove(&here);
            if now.node != here || now.restart.is_drill {
                now = gone(now, here, self.member.time().millis);
            }
            GuestRecord::set(view, records, id, Some(&now));
            Ok(())
        });
        recorded.await
    }
}
