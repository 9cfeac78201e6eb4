//! The disks of any host. Only that host can open them, so the request is passed on.

use crate::cluster::{Cluster, host};
use crate::handler::{Admin, Answer, Routes, invalid};
use crate::nodes::find_node;
use crate::paths::Path;
use axum::Json;
use raft_meta::MetaState;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::op;
use xsan_api::{ApiError, HostDisk};
use xsan_cluster::ClusterError;
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::rpc::Request;
use xsan_types::{DeviceId, ErrorKind, NodeId};

/// A scan gives each disk 15 s.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
const ADD_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::list_disks(), scan)
}

/// Asks a host for its block devices.
#[derive(Serialize, Deserialize)]
pub struct ScanDisks;
xsan_cluster::request!(ScanDisks -> Result<Vec<HostDisk>, ApiError>);

impl ScanDisks {
    /// Scans this host.
    pub async fn serve(self, cluster: &dyn Cluster) -> Result<Vec<HostDisk>, ApiError> {
        let disks = xsan_storage::disks::scan::scan(cluster.env(), Some(cluster.view().cluster)).await?;
        let disks = disks.into_iter().map(|disk| HostDisk {
            path: disk.path.display().to_string(),
            stable_path: disk.stable_path.display().to_string(),
            size: disk.size,
            model: disk.model,
            usable: disk.usable,
            reason: disk.reason,
        });
        Ok(disks.collect())
    }
}

/// Asks a host to add one of its disks.
#[derive(Serialize, Deserialize)]
pub struct AddDisk {
    pub(crate) path: PathBuf,
    pub(crate) accepts_copy: bool,
}
xsan_cluster::request!(AddDisk -> Result<DeviceId, ApiError>);

impl AddDisk {
    /// Adds the disk on this host, to the end even if the connection breaks.
    pub async fn serve(self, cluster: Arc<dyn Cluster>) -> Option<Result<DeviceId, ApiError>> {
        let ((sender, added), env) = (tokio::sync::oneshot::channel(), cluster.env().clone());
        drop(env.spawn("add disk", async move { drop(sender.send(self.run_on(&*cluster, None).await)) }));
        Some(added.await.ok()?.map_err(ApiError::from))
    }

    pub(crate) async fn run_on(self, cluster: &dyn Cluster, node: Option<NodeId>) -> Result<DeviceId, ClusterError> {
        match node.filter(|node| cluster.own_node().is_some_and(|own| own != *node)) {
            Some(_) if self.path.is_relative() => invalid("the path of another host's disk must be absolute"),
            Some(node) => Ok(call(cluster, node, &self, ADD_TIMEOUT).await??),
            None => Box::pin(host(cluster.daemon()?)?.devices.add(&self.path, self.accepts_copy)).await,
        }
    }
}

async fn call<R: Request>(
    cluster: &dyn Cluster,
    node: NodeId,
    request: &R,
    timeout: Duration,
) -> Result<R::Response, ApiError> {
    check_online(&cluster.view(), node)?;
    let response = async { cluster.serving()?.member().call(node, request, timeout).await };
    response.await.ok_or_else(|| no_response(&cluster.view(), node))
}

pub(crate) fn check_online(view: &MetaState, node: NodeId) -> Result<(), ApiError> {
    view.node(node).filter(|node| answers(node.state)).map(drop).ok_or_else(|| no_response(view, node))
}

fn no_response(view: &MetaState, node: NodeId) -> ApiError {
    let name = node_name(view, node);
    let message = format!("node {name} does not respond or runs an older release, and only it can open its disks");
    let next_step = "check `xsan device list`, because a change may have taken effect; try again when the node is up";
    ApiError::new(ErrorKind::Unavailable, message, next_step)
}

async fn scan(admin: Admin, Path(name): Path<String>) -> Answer<Vec<HostDisk>> {
    let (cluster, node) = (&*admin.cluster, find_node(&admin, &name)?);
    Ok(Json(match cluster.own_node() {
        None => return invalid("the nodes of this cluster share one process, and have no disks of their own"),
        Some(own) if own == node => ScanDisks.serve(cluster).await?,
        Some(_) => call(cluster, node, &ScanDisks, SCAN_TIMEOUT).await??,
    }))
}
