//! Finds the guest of a schedule, and has its host freeze it for the snapshots (docs/design/object-storage.md#guests).

use crate::pins::{Group, of_cluster};
use crate::runner::Runner;
use futures::future::join_all;
use raft_meta::Node;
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
}
xsan_cluster::request!(FindGuest -> Result<Guest, ApiError>);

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
        runner.find_guest(&self.domain).await
    }
}

impl SnapshotGuest {
    pub(crate) async fn perform(&self, serving: &Serving, runner: &dyn Runner) -> Result<GuestState, ApiError> {
        runner.while_frozen(&self.guest, Box::pin(self.snapshots.create(serving))).await.map(GuestState)
    }
}

/// A guest and its host; `None` is this one.
pub(crate) struct Found {
    node: Option<NodeId>,
    pub guest: Guest,
}

fn silent() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "the daemon or libvirt did not respond", "check libvirt on the guest's host")
}

/// Asks all online hosts, because a guest can be defined on several. Unless `volumes` is empty, it must have one of them.
pub(crate) async fn find(
    member: &Member,
    runner: &dyn Runner,
    domain: &str,
    volumes: &[VolumeId],
) -> Result<Found, ApiError> {
    let (view, request) = (member.view(), &FindGuest { domain: domain.to_owned() });
    let is_other = |node: &&Node| !member.is(node.id) && answers(node.state);
    let others: Vec<NodeId> = view.nodes.values().filter(is_other).map(|node| node.id).collect();
    let asked = others.into_iter().map(Some).chain([None]).map(|node| async move {
        let response = match node {
            Some(node) => member.call(node, request, FIND_TIMEOUT).await,
            None => member.env.timeout(FIND_TIMEOUT, request.perform(runner)).await,
        };
        (node, response.unwrap_or_else(|| Err(silent())))
    });
    let (mut found, mut reasons) = (Vec::new(), Vec::new());
    for (node, response) in join_all(asked).await {
        let host = node.or(member.own()).and_then(|node| view.node(node)).map_or("this host", |it| it.name.as_str());
        match response {
            Ok(guest) if volumes.is_empty() || guest.volumes.iter().any(|it| volumes.contains(&it.id)) => {
                found.push(Found { node, guest });
            }
            Ok(_) => reasons.push(format!("{host}: it has none of the schedule's volumes")),
            Err(error) => reasons.push(format!("{host}: {}", error.message)),
        }
    }
    // The target of a live migration has it paused. Of hosts that do not run it, the last one that did has the current definition.
    let rank = |Found { node, guest }: &Found| {
        let owner = guest.volumes.iter().find_map(|volume| view.hosts.served.get(&volume.id)).map(|it| it.node);
        (guest.is_active, !guest.is_paused, owner == node.or(member.own()))
    };
    found.into_iter().max_by_key(rank).ok_or_else(|| {
        let text = format!("guest {domain} was not found ({})", reasons.join("; "));
        ApiError::new(ErrorKind::NotFound, text, "`xsan virt list` shows the guests of a host")
    })
}

impl Found {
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
    let advice = "check libvirt on the guest's host; `xsan volume stat VOLUME` shows the clients of a volume";
    ApiError::new(ErrorKind::Unavailable, text, advice)
}
