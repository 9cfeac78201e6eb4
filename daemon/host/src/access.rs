//! Connects access control to a daemon's gateway and logs.

use std::path::Path;
use std::sync::Arc;
use xsan_access::Refusal;
use xsan_admin::cluster::Cluster;
use xsan_api::AuditResult;
use xsan_audit::Attempt;
use xsan_cluster::report::RefusedClients;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::Server;

/// See [`xsan_access::enforce`]. It must precede every listener, including those of service addresses.
pub(crate) fn enforce(
    cluster: &dyn Cluster,
    gateway: &Server,
    dir: &Path,
    refused: &Arc<RefusedClients>,
) -> Option<TaskHandle> {
    let (log, refused, env) = (cluster.audit().cloned(), Arc::clone(refused), cluster.env().clone());
    let report = move |Refusal { who, address, export, reason, lacks_grant }| {
        if let Some(client) = lacks_grant {
            refused.note(client, env.now());
        }
        let Some(log) = &log else { return };
        let address = address.map(|address| address.to_string());
        let result = if who == "anonymous" { AuditResult::Unauthenticated } else { AuditResult::Denied };
        let request = export.map_or_else(|| "connect".to_owned(), |export| format!("open {export}"));
        log.record_refusal(Attempt { via: "nbd", actor: who, address, request, ..Attempt::default() }, result, &reason);
    };
    Some(xsan_access::enforce(cluster.serving()?.member(), gateway, dir, report))
}
