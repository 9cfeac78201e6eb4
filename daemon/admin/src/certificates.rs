//! Requests and lists rotations of node certificates (docs/design/security.md#node-certificates). Each node carries out its own.

use crate::handler::{Admin, Answer, Routes, invalid};
use axum::Json;
use raft_meta::{MetaError, MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_api::op;
use xsan_api::{NodeCertificateInfo, RotateCertificates};
use xsan_cluster::ClusterError;
use xsan_cluster::maps::answers;
use xsan_types::{NodeId, crc32c};

/// The generations of a node's certificate (docs/format/node-certificates.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generations {
    /// CRC-32C of the PEM text of the CA's certificate.
    authority: u32,
    /// Earlier generations are refused.
    pub minimum: u64,
    /// The generation that the node should have.
    pub requested: u64,
    /// When `minimum` was raised, in milliseconds since 1970.
    pub rotated_millis: u64,
}

impl Record for Generations {
    const TABLE: Table = Table::NodeCertificates;
}

impl Generations {
    /// The generations of `node` under the CA with this certificate. A record from before a recovery does not count.
    pub fn of(view: &MetaState, authority: &str, node: NodeId) -> Result<Self, MetaError> {
        let authority = crc32c(authority.as_bytes()).0;
        let stored = view.record::<Self>(None, &node.0.to_string())?;
        Ok(stored.filter(|stored| stored.authority == authority).unwrap_or(Self { authority, ..Self::default() }))
    }

    /// Stores them for `node`.
    pub fn put(&self, view: &MetaState, transaction: &mut Transaction, node: NodeId) {
        transaction.put(view, None, &node.0.to_string(), self);
    }
}

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::list_certificates(), list).serve(op::rotate_certificates(), rotate)
}

const NO_CERTIFICATES: &str = "`xsan dev` runs all nodes in one process, so they have no certificates";

fn authority(view: &MetaState) -> Result<&str, ClusterError> {
    let authority = view.hosts.authority.as_ref().filter(|_| !view.hosts.nodes.is_empty());
    authority.map_or_else(|| invalid(NO_CERTIFICATES), |authority| Ok(authority.certificate.as_str()))
}

fn describe(view: &MetaState, nodes: impl IntoIterator<Item = NodeId>) -> Answer<Vec<NodeCertificateInfo>> {
    let (authority, mut all) = (authority(view)?, Vec::new());
    for node in nodes.into_iter().filter_map(|node| view.node(node)) {
        let Generations { minimum, requested, rotated_millis, .. } = Generations::of(view, authority, node.id)?;
        all.push(NodeCertificateInfo {
            node: node.name.to_string(),
            generation: minimum,
            rotated_millis: (minimum > 0).then_some(rotated_millis),
            pending: requested > minimum,
            online: answers(node.state),
        });
    }
    Ok(Json(all))
}

async fn list(admin: Admin) -> Answer<Vec<NodeCertificateInfo>> {
    let view = admin.current_view().await;
    describe(&view, view.hosts.nodes.keys().copied())
}

async fn rotate(admin: Admin, Json(request): Json<RotateCertificates>) -> Answer<Vec<NodeCertificateInfo>> {
    if request.all != request.nodes.is_empty() {
        return invalid("specify either the names of nodes or all nodes");
    }
    let member = admin.serving()?.member();
    crate::commit::begin(&*admin.cluster).await?;
    let nodes = member.transact(|view, transaction| request_rotation(view, transaction, &request)).await?;
    describe(&*member.newest_view().await?, nodes)
}

/// A pending rotation is not requested a second time.
fn request_rotation(
    view: &MetaState,
    transaction: &mut Transaction,
    request: &RotateCertificates,
) -> Result<Vec<NodeId>, ClusterError> {
    if let Some(unknown) = request.nodes.iter().find(|name| view.node_named(name).is_none()) {
        return Err(ClusterError::NoNode(unknown.clone()));
    }
    let is_named = |id: &NodeId| view.node(*id).is_some_and(|node| request.nodes.contains(&node.name.to_string()));
    let nodes: Vec<NodeId> = view.hosts.nodes.keys().copied().filter(|id| request.all || is_named(id)).collect();
    let authority = authority(view)?;
    for &node in &nodes {
        let known = Generations::of(view, authority, node)?;
        Generations { requested: known.minimum.saturating_add(1), ..known }.put(view, transaction, node);
    }
    Ok(nodes)
}
