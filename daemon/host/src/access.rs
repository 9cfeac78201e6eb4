//! Connects access control to a daemon's gateway and logs.

use std::path::Path;
use std::sync::Arc;
use xsan_access::Refusal;
use xsan_admin::cluster::Daemon;
use xsan_api::AuditResult;
use xsan_audit::Attempt;
use xsan_cluster::report::RefusedClients;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::Server;

/// See [`xsan_access::enforce`]. It must precede every listener, including those of service addresses.
pub(crate) fn enforce(daemon: &Daemon, gateway: &Server, dir: &Path, refused: &Arc<RefusedClients>) -> TaskHandle {
    let member = daemon.serving.member();
    let log = Arc::clone(&daemon.logs.audit);
    let report = move |Refusal { who, address, export, reason }| {
        let address = address.map(|address| address.to_string());
        let result = if who == "anonymous" { AuditResult::Unauthenticated } else { AuditResult::Denied };
        let request = export.map_or_else(|| "connect".to_owned(), |export| format!("open {export}"));
        log.record_refusal(Attempt { via: "nbd", actor: who, address, request, ..Attempt::default() }, result, &reason);
    };
    xsan_access::enforce(member, gateway, dir, Arc::clone(&daemon.offers), Arc::clone(refused), report)
}
