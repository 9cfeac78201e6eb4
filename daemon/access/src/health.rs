//! What `xsan health` reports about access.

use crate::clients;
use crate::records::Grants;
use crate::rules::{Source, permission_of};
use raft_meta::MetaState;
use raft_meta::format::{DEFAULTS_SINCE, GUESTS_SINCE};
use std::collections::BTreeSet;
use xsan_api::text::{counted, names};
use xsan_api::{CommandLine, HealthCode, Problem, command};
use xsan_cluster::Facts;
use xsan_cluster::report::{RefusedClient, RefusedPeer};

/// The problems that need action.
pub fn warnings<'a>(view: &MetaState, refused: impl IntoIterator<Item = &'a RefusedClient>) -> Vec<Problem> {
    let is_still_refused = |refused: &&RefusedClient| {
        // Its host forgets a process when it admits it.
        let RefusedPeer::Machine { address, client, .. } = &refused.peer else { return true };
        let client = client.as_ref().and_then(|name| clients::find(view, name).ok());
        permission_of(view, &Source::Tcp(*address), client.map(|client| client.id), refused.volume).is_none()
    };
    let refused = Vec::from_iter(refused.into_iter().filter(is_still_refused).collect::<BTreeSet<_>>());
    let by_volume = refused.chunk_by(|one, other| one.volume == other.volume);
    by_volume.filter_map(|clients| refusal(view, clients)).chain(crate::boundary::problem(view)).collect()
}

/// The warning about the refused clients of one volume. Of the refusals of a machine, the one that may write comes first.
fn refusal(view: &MetaState, refused: &[&RefusedClient]) -> Option<Problem> {
    let RefusedClient { volume, peer } = refused.first()?;
    let name = view.volume(*volume).filter(|_| !view.is_trashed(*volume))?.name.to_string();
    let describe = |refused: &&RefusedClient| match &refused.peer {
        RefusedPeer::Machine { address, .. } => address.to_string(),
        RefusedPeer::Process { node, user, guest } => {
            let who = guest.as_ref().map_or_else(|| format!("a process of user {user}"), |it| format!("guest {it}"));
            who + &node.and_then(|node| view.node(node)).map_or_default(|node| format!(" on {}", node.name))
        }
    };
    let all = names(&Vec::from_iter(refused.iter().map(describe).collect::<BTreeSet<_>>()));
    let add = CommandLine::new("grant add").argument(&name);
    let (why, advice) = match peer {
        RefusedPeer::Machine { address, client, is_reader } => {
            let add = match client {
                Some(client) if clients::find(view, client).is_ok() => add.option("client", client),
                _ => add.option("network", address),
            };
            let mut advice = format!("to admit {address}, run `{}`", add.flag("read-only", *is_reader));
            if Grants::in_force(view, *volume) == Ok(None) && view.version() < GUESTS_SINCE {
                let keep = command!("grant add {} --local --yes", name);
                advice += &format!("; if guests on the hosts use the volume too, run `{keep}` before that");
            }
            (" for lack of a grant", advice)
        }
        RefusedPeer::Process { guest: Some(guest), .. } => {
            let (attach, xml) = (command!("virt attach {} {}", guest, name), command!("virt xml {}", name));
            let advice = format!(
                "if the guest should have it, run `{attach}` on its host, or `{xml}` before the command of libvirt \
                 that adds it; otherwise its QEMU may be compromised"
            );
            (": a QEMU gets only the disks of its guest", advice)
        }
        RefusedPeer::Process { user, guest: None, .. } => {
            let add = add.option("socket", user);
            let advice = format!("if the program should have it, run `{add}`, and let it connect to that socket");
            (": the shared sockets serve only root and the guests of libvirt", advice)
        }
    };
    Some(HealthCode::CLIENT_REFUSED.problem(&name, format!("volume {name} has refused {all}{why}"), advice))
}

/// These never change the exit code.
pub fn notices(facts: &Facts) -> Vec<Problem> {
    open_ports(facts).into_iter().chain(invalid_clients(&facts.view)).chain(closed_replicas(&facts.view)).collect()
}

/// What the hosts that have not been upgraded yet serve to everyone.
fn open_ports(facts: &Facts) -> Option<Problem> {
    let view = &facts.view;
    let reports = facts.nodes.iter().filter_map(|node| Some((view.node(node.id)?.name.as_str(), node.reported()?)));
    let (older, reports): (Vec<_>, Vec<_>) = reports.filter(|(_, it)| it.metadata_version < DEFAULTS_SINCE).unzip();
    let has_port = reports.iter().any(|report| report.nbd_tcp.is_some());
    if older.is_empty() || view.version() >= DEFAULTS_SINCE || crate::records::Settings::of(view).ok()?.deny_by_default
    {
        return None;
    }
    let reachable = view.volume_names.iter().filter(|(_, id)| has_port || view.addresses.contains_key(id));
    let open = reachable.filter(|(_, id)| Grants::of(view, **id) == Ok(None));
    let open: Vec<&str> = open.map(|(name, _)| name.as_str()).collect();
    let (count, volumes) = (counted(open.len(), "volume"), names(&open));
    let message = format!("anyone who reaches {} over NBD can read and overwrite {count} ({volumes})", names(&older));
    (!open.is_empty())
        .then(|| HealthCode::NBD_OPEN.problem("cluster", message, "upgrade these hosts; see docs/operate/upgrade.md"))
}

/// The replicas whose guests would be refused after a failover.
pub(crate) fn closed_replicas(view: &MetaState) -> Option<Problem> {
    let replicas = view.volume_names.iter().filter(|(_, id)| view.is_replica(**id));
    let closed = replicas.filter(|(_, id)| crate::copies::lacks_remote_grant(view, **id));
    let closed: Vec<&str> = closed.map(|(name, _)| name.as_str()).collect();
    let add = command!("grant add {} --client CLIENT", closed.first()?);
    let (count, volumes) = (counted(closed.len(), "replica"), names(&closed));
    let message =
        format!("no guest on the network could use {count} ({volumes}) after a failover, unlike at the primary");
    let advice = format!("admit the hypervisors of this site to each, for example with `{add}`, or with --network");
    Some(HealthCode::REPLICA_NOT_GRANTED.problem("cluster", message, advice))
}

pub(crate) fn invalid_clients(view: &MetaState) -> Option<Problem> {
    let clients = clients::list(view).ok()?;
    let invalid = clients.iter().filter(|client| client.state == clients::INVALID);
    let invalid: Vec<&str> = invalid.map(|client| client.name.as_str()).collect();
    let (count, clients) = (counted(invalid.len(), "NBD client"), names(&invalid));
    let message = format!("{count} ({clients}) cannot connect: a cluster recovery has invalidated all certificates");
    let advice = "check `xsan grant list`, run `xsan client rotate NAME` for each client, install the new files and \
                  restart its guests";
    (!invalid.is_empty()).then(|| HealthCode::CLIENTS_INVALID.problem("cluster", message, advice))
}
