//! Keeps a gateway's connections and sockets in line with the metadata.

use crate::gate::{Context, Refusal, SharedGate};
use crate::sockets::Sockets;
use raft_meta::{Consensus, Table};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::Member;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::Server;

/// The pause before a socket that could not be created is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Applies the cluster's rules to a gateway that has no listener yet. The returned task closes connections that lose their
/// access, and keeps the sockets of volumes in `dir`, until it is aborted.
#[must_use]
pub fn enforce(
    member: &Member,
    gateway: &Server,
    dir: &Path,
    on_refusal: impl Fn(Refusal) + Send + Sync + 'static,
) -> TaskHandle {
    let context = Context { member: member.clone(), on_refusal: Box::new(on_refusal), tls_turn: Default::default() };
    let context = Arc::new(context);
    gateway.set_gate(Arc::new(SharedGate(Arc::clone(&context))));
    let sockets = Sockets::new(context, gateway.clone(), dir.to_owned());
    member.env.spawn("access", follow(member.clone(), gateway.clone(), sockets))
}

async fn follow(member: Member, gateway: Server, mut sockets: Sockets) {
    let mut applied = member.group.subscribe();
    applied.borrow_and_update();
    let mut before = member.view();
    gateway.review_access();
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
        let is_rule = |table| matches!(table, Table::AccessSettings | Table::Clients | Table::Grants);
        if view.changed_records(&before).any(|key| is_rule(key.table)) {
            gateway.review_access();
        }
        sockets.update(&view, view.changed_volumes(&before)).await;
        before = view;
    }
}
