//! Finds the guest of a schedule, and has its host freeze it for the snapshots (docs/design/guest-backups.md#guests).

use crate::scheduler::Scheduler;
use crate::snapshots::Group;
use crate::system::logger;
use futures::future::join_all;
use raft_meta::Node;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::client::{Client, ClientError};
use xsan_api::{ApiError, FreezeMode};
use xsan_backup::Consistency;
use xsan_backup_client::freeze::Freezer;
use xsan_backup_client::{Guest, list_guests, snapshot_guest};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::maps::answers;
use xsan_cluster::rpc::Request;
use xsan_types::{ErrorKind, NodeId, VolumeId};

const FIND_TIMEOUT: Duration = Duration::from_secs(30);
/// It covers the time limits of the freeze, the snapshots and the thaw.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(420);

/// Asks a host for the definition of a guest.
#[derive(Serialize, Deserialize)]
pub struct FindGuest {
    domain: String,
    detail: Detail,
}
xsan_cluster::request!(FindGuest -> Result<Guest, ApiError>);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Detail {
    /// A guest without volumes is an error.
    WithVolumes,
    Any,
    /// Also its UEFI variables and the state of its TPM.
    WithFiles,
}

/// Asks a host for the names of its guests. The response is `None` if it has no hypervisor.
#[derive(Serialize, Deserialize)]
pub struct ListGuests {}
xsan_cluster::request!(ListGuests -> Result<Option<Vec<String>>, ApiError>);

/// Asks the host of a guest to freeze it, create snapshots, and thaw it. The response is its state meanwhile.
#[derive(Serialize, Deserialize)]
pub struct SnapshotGuest {
    guest: ScheduledGuest,
    snapshots: Group,
}
xsan_cluster::request!(SnapshotGuest -> Result<Consistency, ApiError>);

/// A host; `None` is this one.
pub(crate) type Host = Option<NodeId>;

/// A guest and its host.
pub struct Found {
    pub(crate) node: Host,
    pub guest: Guest,
}

/// What a host has responded to [`ListGuests`].
pub(crate) type Listed = (Host, Result<Option<Vec<String>>, ApiError>);

/// The handlers of the requests. Each returns `None` if the scheduler has not started, or the host is simulated.
impl Scheduler {
    /// Handles [`FindGuest`].
    pub async fn find_guest(&self, FindGuest { domain, detail }: FindGuest) -> Option<Result<Guest, ApiError>> {
        let client = Client::new(self.member.env.clone(), self.admin_socket().ok()?.to_owned());
        let found = match (client.status().await, detail) {
            (Err(error), _) => Err(error),
            (Ok(status), Detail::WithVolumes) => Guest::read(&status, &domain, &logger()).await,
            (Ok(status), _) => Guest::describe(&status, &domain, matches!(detail, Detail::WithFiles)).await,
        };
        Some(found.map_err(ApiError::from))
    }

    /// Handles [`ListGuests`].
    pub async fn list_guests(&self, _: ListGuests) -> Option<Result<Option<Vec<String>>, ApiError>> {
        self.admin_socket().ok()?;
        Some(list_guests().await.map_err(ApiError::from))
    }

    /// Handles [`SnapshotGuest`].
    pub async fn snapshot_guest(&self, request: SnapshotGuest) -> Option<Result<Consistency, ApiError>> {
        let (env, domain, node_dir) = (&self.member.env, &request.guest.domain, self.runner.get()?.node_dir()?);
        let mut freezer = Freezer::of_this_program(env.clone(), domain, Some(node_dir.to_owned()));
        let snapshot = Box::pin(async { request.snapshots.create(&self.serving).await.map_err(ClientError::from) });
        let created = snapshot_guest(request.guest.freeze, &mut freezer, &logger(), snapshot).await;
        Some(freezer.thaw().await.and(created).map(|((), consistency)| consistency).map_err(ApiError::from))
    }
}

impl Scheduler {
    /// Sends a request to another host, or has `handler` serve it on this one.
    async fn ask<T, R: Request<Response = Result<T, ApiError>>, F: Future<Output = Option<R::Response>>>(
        &self,
        host: Host,
        (request, timeout): (R, Duration),
        handler: impl FnOnce(R) -> F,
    ) -> Result<T, ApiError> {
        let response = match host {
            Some(node) => self.member.call(node, &request, timeout).await,
            None => self.member.env.timeout(timeout, handler(request)).await.flatten(),
        };
        let advice = "check both on the guest's host";
        response.ok_or_else(|| {
            ApiError::new(ErrorKind::Unavailable, "the daemon or the hypervisor did not respond", advice)
        })?
    }

    pub(crate) async fn read_guest(&self, host: Host, domain: &str, detail: Detail) -> Result<Guest, ApiError> {
        self.ask(host, (FindGuest { domain: domain.to_owned(), detail }, FIND_TIMEOUT), |it| self.find_guest(it)).await
    }

    fn online_hosts(&self) -> Vec<Host> {
        let is_other = |node: &&Node| !self.member.is(node.id) && answers(node.state);
        self.member.view().nodes.values().filter(is_other).map(|node| Some(node.id)).chain([None]).collect()
    }

    pub(crate) fn host_name(&self, host: Host) -> String {
        let name = host.or(self.member.own()).and_then(|node| Some(self.member.view().node(node)?.name.to_string()));
        name.unwrap_or_else(|| "this host".to_owned())
    }

    /// Asks all online hosts that can have volumes for their guests. It fails if none of them has a hypervisor.
    pub(crate) async fn survey_guests(&self) -> Result<Vec<Listed>, ApiError> {
        let has_volumes = |host: &Host| host.or(self.member.own()).is_none_or(|it| !self.member.view().is_witness(it));
        let ask = |host| async move {
            (host, self.ask(host, (ListGuests {}, FIND_TIMEOUT), |it| self.list_guests(it)).await)
        };
        let listed = join_all(self.online_hosts().into_iter().filter(has_volumes).map(ask)).await;
        if listed.iter().all(|(_, response)| matches!(response, Ok(None))) {
            let advice = "start the hosts of the guests, or give the schedule volumes instead";
            return Err(ApiError::new(ErrorKind::NotFound, "no online host has libvirt or Proxmox VE", advice));
        }
        Ok(listed)
    }

    /// Asks all online hosts, because a guest can be defined on several. Unless `volumes` is empty, it must have one of them.
    ///
    /// # Errors
    /// No host that responds has it.
    pub async fn locate_guest(&self, domain: &str, volumes: &[VolumeId]) -> Result<Found, ApiError> {
        self.runner()?;
        Ok(self.search(self.online_hosts(), domain, Detail::WithVolumes, volumes).await?.0)
    }

    /// Finds a guest on these hosts. Also returns the others that have this name.
    pub(crate) async fn search(
        &self,
        hosts: Vec<Host>,
        domain: &str,
        detail: Detail,
        volumes: &[VolumeId],
    ) -> Result<(Found, Vec<Found>), ApiError> {
        let asked = hosts.into_iter().map(|node| async move { (node, self.read_guest(node, domain, detail).await) });
        let (responses, view) = (join_all(asked).await, self.member.view());
        let (mut found, mut reasons) = (Vec::new(), Vec::new());
        for (node, response) in responses {
            let host = self.host_name(node);
            match response {
                Ok(guest) if volumes.is_empty() || guest.volumes.iter().any(|it| volumes.contains(&it.id)) => {
                    found.push(Found { node, guest });
                }
                Ok(_) => reasons.push(format!("{host}: it has none of the schedule's volumes")),
                Err(error) => reasons.push(format!("{host}: {}", error.message)),
            }
        }
        // The target of a live migration has it paused. Of hosts that do not run it, the last one that did has the current definition.
        found.sort_by_key(|Found { node, guest }| {
            let owner = guest.volumes.iter().find_map(|volume| view.hosts.served.get(&volume.id)).map(|it| it.node);
            (!guest.volumes.is_empty(), guest.is_active, !guest.is_paused, owner == node.or(self.member.own()))
        });
        let best = found.pop().ok_or_else(|| {
            let text = format!("guest {domain} was not found ({})", reasons.join("; "));
            ApiError::new(ErrorKind::NotFound, text, "`xsan virt list` or `qm list` shows the guests of a host")
        })?;
        Ok((best, found))
    }

    /// Creates the snapshots on the guest's host. `None`: they exist, but the guest seems to run elsewhere, so this definition
    /// may be outdated.
    pub(crate) async fn snapshot_on_host(
        &self,
        found: &Found,
        guest: &ScheduledGuest,
        snapshots: &Group,
    ) -> Result<Option<Consistency>, ApiError> {
        let request = SnapshotGuest { guest: guest.clone(), snapshots: snapshots.clone() };
        let consistency = self.ask(found.node, (request, SNAPSHOT_TIMEOUT), |it| self.snapshot_guest(it)).await?;
        // It may have migrated, or run on a host that did not respond or is not in the cluster.
        let was_inactive =
            consistency == Consistency::ShutOff || !found.guest.is_active && consistency == Consistency::Crash;
        if !was_inactive {
            return Ok(Some(consistency));
        }
        let view = self.member.newest_view().await?;
        let has_client = |id| view.attachments.get(&id).is_some_and(|all| all.keys().any(|it| it.snapshot().is_none()));
        let in_use: Vec<_> = found.guest.volumes.iter().filter(|it| has_client(it.id)).collect();
        // A shared volume may be in use by another guest.
        let is_shared = in_use.iter().all(|volume| view.is_shared(volume.id)) && guest.freeze != FreezeMode::Required;
        Ok(if in_use.is_empty() { Some(consistency) } else { is_shared.then_some(Consistency::Crash) })
    }
}

/// The error for a guest whose volumes are in use, although no host that has responded runs it.
pub(crate) fn runs_elsewhere(domain: &str) -> ApiError {
    let text = format!("guest {domain} was neither frozen nor stored: its volumes are in use, but no node runs it");
    let advice = "check the hypervisor on the guest's host; `xsan volume stat VOLUME` shows the clients of a volume";
    ApiError::new(ErrorKind::Unavailable, text, advice)
}
