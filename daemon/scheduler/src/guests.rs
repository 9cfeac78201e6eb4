//! Finds the guest of a schedule, and has its host freeze it for the snapshots (docs/design/guest-backups.md#guests).

use crate::pins::{Group, of_cluster};
use crate::runner::Runner;
use futures::future::join_all;
use raft_meta::{MetaState, Node};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::{ApiError, FreezeMode};
use xsan_backup::Consistency;
use xsan_backup_client::Guest;
use xsan_cluster::Member;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::maps::answers;
use xsan_serving::Serving;
use xsan_types::{ErrorKind, NodeId, VolumeId};

const FIND_TIMEOUT: Duration = Duration::from_secs(30);
/// It covers the time limits of the freeze, the snapshots and the thaw.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(420);

/// Asks a host for the definition of a guest.
#[derive(Serialize, Deserialize)]
pub struct FindGuest {
    domain: String,
    #[serde(default)]
    detail: Detail,
}
xsan_cluster::request!(FindGuest -> Result<Guest, ApiError>);

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum Detail {
    /// A guest without volumes is an error. Older releases know only this.
    #[default]
    WithVolumes,
    Any,
    /// Also its UEFI variables and the state of its TPM.
    WithFiles,
}

/// Asks a host for the names of its guests. The response is `None` if it has no hypervisor.
#[derive(Serialize, Deserialize)]
pub struct ListGuests {}
xsan_cluster::request!(ListGuests -> Result<Option<Vec<String>>, ApiError>);

/// Asks the host of a guest to freeze it, create snapshots, and thaw it.
#[derive(Serialize, Deserialize)]
pub struct SnapshotGuest {
    guest: ScheduledGuest,
    snapshots: Group,
}
xsan_cluster::request!(SnapshotGuest -> Result<GuestState, ApiError>);

/// The state of the guest when its snapshots were created.
#[derive(Serialize, Deserialize)]
pub struct GuestState(#[serde(with = "ConsistencyName")] Consistency);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Consistency")]
enum ConsistencyName {
    Crash,
    Frozen,
    ShutOff,
}

impl FindGuest {
    pub(crate) async fn perform(&self, runner: &dyn Runner) -> Result<Guest, ApiError> {
        match self.detail {
            Detail::WithVolumes => runner.find_guest(&self.domain).await,
            Detail::Any => runner.describe_guest(&self.domain, false).await,
            Detail::WithFiles => runner.describe_guest(&self.domain, true).await,
        }
    }

    /// Asks a host; `None` is this one.
    async fn send(&self, member: &Member, runner: &dyn Runner, node: Option<NodeId>) -> Result<Guest, ApiError> {
        let response = match node {
            Some(node) => member.call(node, self, FIND_TIMEOUT).await,
            None => member.env.timeout(FIND_TIMEOUT, self.perform(runner)).await,
        };
        response.unwrap_or_else(|| Err(silent()))
    }
}

impl SnapshotGuest {
    pub(crate) async fn perform(&self, serving: &Serving, runner: &dyn Runner) -> Result<GuestState, ApiError> {
        runner.while_frozen(&self.guest, Box::pin(self.snapshots.create(serving))).await.map(GuestState)
    }
}

/// A guest and its host; `None` is this one.
pub(crate) struct Found {
    pub node: Option<NodeId>,
    pub guest: Guest,
}

fn silent() -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "the daemon or the hypervisor did not respond",
        "check both on the guest's host",
    )
}

/// The online hosts; `None` is this one.
fn hosts(member: &Member) -> Vec<Option<NodeId>> {
    let is_other = |node: &&Node| !member.is(node.id) && answers(node.state);
    member.view().nodes.values().filter(is_other).map(|node| Some(node.id)).chain([None]).collect()
}

pub(crate) fn host_name<'a>(member: &Member, view: &'a MetaState, node: Option<NodeId>) -> &'a str {
    node.or(member.own()).and_then(|node| view.node(node)).map_or("this host", |it| it.name.as_str())
}

/// What a host has responded to [`ListGuests`].
pub(crate) type Listed = (Option<NodeId>, Result<Option<Vec<String>>, ApiError>);

/// Asks all online hosts that can have volumes for their guests. It fails if none of them has a hypervisor.
pub(crate) async fn list(member: &Member, runner: &dyn Runner) -> Result<Vec<Listed>, ApiError> {
    let view = member.view();
    let hosts = hosts(member).into_iter().filter(|node| node.or(member.own()).is_none_or(|it| !view.is_witness(it)));
    let asked = hosts.map(|node| async move {
        let response = match node {
            Some(node) => member.call(node, &ListGuests {}, FIND_TIMEOUT).await,
            None => member.env.timeout(FIND_TIMEOUT, runner.list_guests()).await,
        };
        (node, response.unwrap_or_else(|| Err(silent())))
    });
    let listed = join_all(asked).await;
    if listed.iter().all(|(_, response)| matches!(response, Ok(None))) {
        let advice = "start the hosts of the guests, or give the schedule volumes instead";
        return Err(ApiError::new(ErrorKind::NotFound, "no online host has libvirt or Proxmox VE", advice));
    }
    Ok(listed)
}

/// Asks all online hosts, because a guest can be defined on several. Unless `volumes` is empty, it must have one of them.
pub(crate) async fn find(
    member: &Member,
    runner: &dyn Runner,
    domain: &str,
    volumes: &[VolumeId],
) -> Result<Found, ApiError> {
    let request = FindGuest { domain: domain.to_owned(), detail: Detail::WithVolumes };
    Ok(ask(member, runner, &request, hosts(member), volumes).await?.0)
}

/// Finds a guest on these hosts, even without volumes. Also returns the others that have this name.
pub(crate) async fn find_on(
    member: &Member,
    runner: &dyn Runner,
    domain: &str,
    hosts: Vec<Option<NodeId>>,
) -> Result<(Found, Vec<Found>), ApiError> {
    ask(member, runner, &FindGuest { domain: domain.to_owned(), detail: Detail::Any }, hosts, &[]).await
}

async fn ask(
    member: &Member,
    runner: &dyn Runner,
    request: &FindGuest,
    hosts: Vec<Option<NodeId>>,
    volumes: &[VolumeId],
) -> Result<(Found, Vec<Found>), ApiError> {
    let asked = hosts.into_iter().map(|node| async move { (node, request.send(member, runner, node).await) });
    let (responses, view) = (join_all(asked).await, member.view());
    let (mut found, mut reasons) = (Vec::new(), Vec::new());
    for (node, response) in responses {
        let host = host_name(member, &view, node);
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
        (!guest.volumes.is_empty(), guest.is_active, !guest.is_paused, owner == node.or(member.own()))
    });
    let best = found.pop().ok_or_else(|| {
        let text = format!("guest {} was not found ({})", request.domain, reasons.join("; "));
        ApiError::new(ErrorKind::NotFound, text, "`xsan virt list` or `qm list` shows the guests of a host")
    })?;
    Ok((best, found))
}

impl Found {
    /// Reads the guest after its snapshots, together with the files that belong to that instant.
    pub(crate) async fn read_again(&self, member: &Member, runner: &dyn Runner) -> Result<Guest, ApiError> {
        FindGuest { domain: self.guest.name.clone(), detail: Detail::WithFiles }.send(member, runner, self.node).await
    }

    /// Creates the snapshots on the guest's host. `None`: they exist, but the guest seems to run elsewhere, so this definition
    /// may be outdated.
    pub(crate) async fn snapshot(
        &self,
        serving: &Serving,
        runner: &dyn Runner,
        guest: &ScheduledGuest,
        snapshots: &Group,
    ) -> Result<Option<Consistency>, ApiError> {
        let member = serving.member();
        let request = SnapshotGuest { guest: guest.clone(), snapshots: snapshots.clone() };
        let response = match self.node {
            Some(node) => member.call(node, &request, SNAPSHOT_TIMEOUT).await,
            None => member.env.timeout(SNAPSHOT_TIMEOUT, request.perform(serving, runner)).await,
        };
        let GuestState(consistency) = response.unwrap_or_else(|| Err(silent()))?;
        // It may have migrated, or run on a host that did not respond or is not in the cluster.
        let was_inactive =
            consistency == Consistency::ShutOff || !self.guest.is_active && consistency == Consistency::Crash;
        if !was_inactive {
            return Ok(Some(consistency));
        }
        let view = member.newest_view().await.map_err(of_cluster)?;
        let has_client = |id| view.attachments.get(&id).is_some_and(|all| all.keys().any(|it| it.snapshot().is_none()));
        let in_use: Vec<_> = self.guest.volumes.iter().filter(|it| has_client(it.id)).collect();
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
