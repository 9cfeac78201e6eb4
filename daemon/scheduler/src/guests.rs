//! The requests with which a host reaches the hypervisor of any host (docs/design/guests.md#guest-records).

use crate::runner::Hypervisor;
use crate::scheduler::Scheduler;
use crate::snapshots::Group;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::ApiError;
use xsan_backup::Consistency;
use xsan_backup_client::Guest;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::rpc::Request;
use xsan_types::{ErrorKind, NodeId};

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

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Detail {
    /// Release 0.3.0 expects an error for a guest without volumes.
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

/// The handlers of the requests. Each returns `None` if the scheduler has not started.
impl Scheduler {
    pub(crate) fn hypervisor(&self) -> Option<&dyn Hypervisor> {
        Some(self.runner.get()?.hypervisor())
    }

    /// Handles [`FindGuest`].
    pub async fn find_guest(&self, FindGuest { domain, detail }: FindGuest) -> Option<Result<Guest, ApiError>> {
        let hypervisor = self.hypervisor()?;
        let describing = async {
            let described =
                hypervisor.describe(self.member.newest_view().await?, vec![domain], detail == Detail::WithFiles);
            described.await?.pop().ok_or_else(no_response)?
        };
        let found = describing.await.map(|guest| Guest { boot: self.boot(), ..guest });
        Some(found.and_then(|guest| match detail == Detail::WithVolumes && guest.volumes.is_empty() {
            true => Err(ApiError::new(ErrorKind::Invalid, format!("guest {} has no volume", guest.name), "")),
            false => Ok(guest),
        }))
    }

    /// Handles [`ListGuests`].
    pub async fn list_guests(&self, _: ListGuests) -> Option<Result<Option<Vec<String>>, ApiError>> {
        Some(self.hypervisor()?.list().await)
    }

    /// Handles [`SnapshotGuest`].
    pub async fn snapshot_guest(&self, request: SnapshotGuest) -> Option<Result<Consistency, ApiError>> {
        Some(self.hypervisor()?.while_frozen(&request.guest, Box::pin(request.snapshots.create(&self.serving))).await)
    }
}

pub(crate) fn no_response() -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "the daemon or the hypervisor did not respond",
        "check both on the guest's host",
    )
}

impl Scheduler {
    /// The node under which this process records its guests.
    pub(crate) fn here(&self) -> NodeId {
        self.member.own().or_else(|| self.member.view().data_nodes().map(|node| node.id).min()).unwrap_or_default()
    }

    /// Identifies the present boot of this host, and is never 0.
    pub(crate) fn boot(&self) -> u64 {
        xsan_cluster::guests::GuestId::of(&self.member.env.boot_id().to_string()).0 | 1
    }

    /// The online hosts that can have guests.
    pub(crate) fn hosts(&self) -> Vec<NodeId> {
        let (view, here) = (self.member.view(), self.here());
        let asked = view.data_nodes().filter(|node| node.id == here || !self.member.is(node.id) && answers(node.state));
        asked.map(|node| node.id).collect()
    }

    /// Sends a request to another host, or has `handler` serve it on this one.
    pub(crate) async fn ask<T, R: Request<Response = Result<T, ApiError>>, F: Future<Output = Option<R::Response>>>(
        &self,
        node: NodeId,
        (request, timeout): (R, Duration),
        handler: impl FnOnce(R) -> F,
    ) -> Result<T, ApiError> {
        let response = if self.member.is(node) {
            self.member.env.timeout(timeout, handler(request)).await.flatten()
        } else if self.hosts().contains(&node) {
            self.member.call(node, &request, timeout).await
        } else {
            let text = format!("its host {} does not respond", node_name(&self.member.view(), node));
            return Err(ApiError::new(ErrorKind::Unavailable, text, "see `xsan node list`"));
        };
        response.ok_or_else(no_response)?
    }

    pub(crate) async fn list_on(&self, node: NodeId) -> Result<Option<Vec<String>>, ApiError> {
        self.ask(node, (ListGuests {}, FIND_TIMEOUT), |it| self.list_guests(it)).await
    }

    pub(crate) async fn describe_on(&self, node: NodeId, domain: &str, detail: Detail) -> Result<Guest, ApiError> {
        self.ask(node, (FindGuest { domain: domain.to_owned(), detail }, FIND_TIMEOUT), |it| self.find_guest(it)).await
    }

    pub(crate) async fn snapshot_on(
        &self,
        node: NodeId,
        guest: ScheduledGuest,
        snapshots: Group,
    ) -> Result<Consistency, ApiError> {
        self.ask(node, (SnapshotGuest { guest, snapshots }, SNAPSHOT_TIMEOUT), |it| self.snapshot_guest(it)).await
    }
}
