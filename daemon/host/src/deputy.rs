//! Continues the lease of a daemon that does not respond, in another process (docs/design/restarts.md#the-lease).

use crate::join::identity::Identity;
use std::sync::Arc;
use xsan_api::DeputyLease;
use xsan_api::client::Client;
use xsan_cluster::connectivity::Resolver;
use xsan_cluster::connectivity::links::Links;
use xsan_cluster::{ClusterError, rpc};
use xsan_env::{BufPool, Env, Moment, Mutex};
use xsan_scheduler::LibvirtPower;
use xsan_scheduler::lease::{RENEW_EVERY, RenewLease, deputize};
use xsan_wire::Endpoint;

/// Links with the node's present certificate.
fn links(env: &Env, identity: &Identity, resolver: &Arc<Resolver>) -> Result<Arc<Links>, ClusterError> {
    let endpoint =
        Endpoint::new(env, BufPool::new(0, 1 << 20), identity.cluster, identity.node).with_tls(identity.tls(env)?);
    Ok(Links::new(endpoint, Arc::<Resolver>::clone(resolver)))
}

/// Runs for the daemon that `client` reaches, until it is dropped.
pub async fn run(env: &Env, client: &Client) -> ! {
    let identity = || Identity::read(client.socket().parent()?).ok()?;
    let own = loop {
        match identity() {
            Some(identity) => break identity.node,
            // The host has not joined a cluster yet.
            None => env.sleep(RENEW_EVERY).await,
        }
    };
    let (resolver, open) = (Arc::new(Resolver::open(env, None).await), Mutex::new(None));
    let orders = async |expiry: Moment| {
        let orders = client.guard_orders().query(&DeputyLease { expiry_nanos: expiry.0 }).await.ok()?;
        // It has connections only while it needs them.
        open.lock().take();
        Some(orders)
    };
    let ask = async |node, address: String| {
        let known = open.lock().clone();
        let Some(links) = known.or_else(|| links(env, &identity()?, &resolver).ok()) else { return false };
        *open.lock() = Some(Arc::clone(&links));
        links.learn_address(node, &address);
        rpc::call(&links.peer(node), &RenewLease {}, RENEW_EVERY).await.is_some()
    };
    deputize(env, (own, &LibvirtPower(client.clone())), orders, ask).await
}
