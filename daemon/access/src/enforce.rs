//! Keeps a gateway's connections and sockets in line with the metadata.

use crate::context::{Context, Refusal};
use crate::gate::SharedGate;
use crate::offers::Offers;
use crate::sockets::Sockets;
use raft_meta::{Consensus, Table};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::Member;
use xsan_cluster::report::RefusedClients;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::Server;

/// The pause before a socket that could not be created is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Applies the cluster's rules to a gateway that has no listener yet. The returned task closes connections that lose their
/// access or are fenced, and keeps the sockets of volumes in `dir`, until it is aborted.
#[must_use]
pub fn enforce(
    member: &Member,
    gateway: &Server,
    dir: &Path,
    offers: Arc<Offers>,
    refused: Arc<RefusedClients>,
    on_refusal: impl Fn(Refusal) + Send + Sync + 'static,
) -> TaskHandle {
    let (on_refusal, tls_turn) = (Box::new(on_refusal), Default::default());
    let context =
        Arc::new(Context { member: member.clone(), dir: dir.to_owned(), offers, refused, on_refusal, tls_turn });
    gateway.set_gate(Arc::new(SharedGate(Arc::clone(&context))));
    let of_view = member.clone();
    gateway.set_tenants(Box::new(move |export| of_view.view().tenant_of(export).map(str::to_owned)));
    let sockets = Sockets::new(context, gateway.clone());
    // Side by side, because sockets may wait for the system disk.
    let (reviews, sockets) = (review_access(member.clone(), gateway.clone()), keep_sockets(member.clone(), sockets));
    let upgrade = crate::records::upgrade::store_grants(member.clone());
    member.env.spawn("access", async { tokio::join!(biased; reviews, sockets, upgrade).0 })
}

async fn review_access(member: Member, gateway: Server) {
    let mut applied = member.group.subscribe();
    let mut before = member.view();
    gateway.review_access();
    while applied.changed().await.is_ok() {
        let view = member.view();
        let is_rule =
            |table| matches!(table, Table::AccessSettings | Table::Clients | Table::Grants | Table::FencedClients);
        if view.changed_records(&before).any(|key| is_rule(key.table)) {
            gateway.review_access();
        }
        before = view;
    }
}

async fn keep_sockets(member: Member, mut sockets: Sockets) {
    let mut applied = member.group.subscribe();
    let mut before = member.view();
    sockets.update(&before, before.live_volumes().map(|volume| volume.id).collect()).await;
    loop {
        let changed = match sockets.has_failures() {
            true => member.env.timeout(RETRY_AFTER, applied.changed()).await,
            false => Some(applied.changed().await),
        };
        if matches!(changed, Some(Err(_))) {
            return;
        }
        let view = member.view();
        sockets.update(&view, view.changed_volumes(&before)).await;
        before = view;
    }
}
