//! Connects access control to a daemon's gateway and logs.

use std::path::Path;
use xsan_access::Refusal;
use xsan_admin::cluster::Cluster;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::Server;

/// See [`xsan_access::enforce`]. It must precede every listener, including those of service addresses.
pub(crate) fn enforce(cluster: &dyn Cluster, gateway: &Server, dir: &Path) -> Option<TaskHandle> {
    let report = move |Refusal { who, address, export, reason }| {
        let address = address.map(|address| address.to_string());
        tracing::info!(who, address, export, reason, "refused an NBD client");
    };
    Some(xsan_access::enforce(cluster.serving()?.member(), gateway, dir, report))
}
