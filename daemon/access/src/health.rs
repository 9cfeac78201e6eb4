//! What `xsan health` reports about access.

use crate::clients;
use crate::records::Grants;
use raft_meta::MetaState;
use xsan_api::Problem;
use xsan_api::text::{counted, names};

/// The problems that need action.
#[must_use]
pub fn warnings(view: &MetaState) -> Option<Problem> {
    crate::boundary::problem(view)
}

/// These never change the exit code. `listeners` are the nodes that serve NBD over TCP.
#[must_use]
pub fn notices(view: &MetaState, listeners: &[&str]) -> Vec<Problem> {
    open_ports(view, listeners).into_iter().chain(invalid_clients(view)).collect()
}

fn notice(code: &str, message: String, advice: &str) -> Problem {
    Problem::new(code, "info", "cluster", message, advice)
}

fn open_ports(view: &MetaState, listeners: &[&str]) -> Option<Problem> {
    let reachable = view.volume_names.iter().filter(|(_, id)| !listeners.is_empty() || view.addresses.contains_key(id));
    let open = reachable.filter(|(_, id)| Grants::in_force(view, **id) == Ok(None));
    let open: Vec<&str> = open.map(|(name, _)| name.as_str()).collect();
    let port = match listeners {
        [] => "a service address".to_owned(),
        _ => format!("the NBD port of {}", names(listeners)),
    };
    let (count, volumes) = (counted(open.len(), "volume"), names(&open));
    let message = format!("anyone who reaches {port} can read and overwrite {count} ({volumes})");
    let advice = "admit the clients with `xsan grant add`, then run `xsan grant default deny`; see docs/use/access.md";
    (!open.is_empty()).then(|| notice("NBD_OPEN", message, advice))
}

fn invalid_clients(view: &MetaState) -> Option<Problem> {
    let clients = clients::list(view).ok()?;
    let invalid = clients.iter().filter(|client| client.state == clients::INVALID);
    let invalid: Vec<&str> = invalid.map(|client| client.name.as_str()).collect();
    let (count, clients) = (counted(invalid.len(), "NBD client"), names(&invalid));
    let message = format!("{count} ({clients}) cannot connect: a cluster recovery has invalidated all certificates");
    let advice = "check `xsan grant list`, run `xsan client rotate NAME` for each client, install the new files and \
                  restart its guests";
    (!invalid.is_empty()).then(|| notice("CLIENTS_INVALID", message, advice))
}
