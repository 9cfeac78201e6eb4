//! Gives grants to the TCP clients that release 0.3.0 and older served without one (docs/design/security.md#upgrades).

use super::{Client, Grant, Grantee, Grants, SINGLE, address_of};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{ClientId, Consensus, MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;
use xsan_cluster::Member;
use xsan_types::{NodeId, VolumeId};

const NAME: &str = "network";
const LOCAL_NAME: &str = "local";
/// The volumes of one transaction. So many fit into a command, whatever their clients.
const VOLUMES_AT_ONCE: usize = 128;
/// The least time between two searches for clients.
const PAUSE: Duration = Duration::from_secs(1);

/// No host serves the network without a grant any more, and all earlier clients have theirs (docs/format/access.md).
#[derive(Serialize, Deserialize)]
struct Finished;

impl Record for Finished {
    const TABLE: Table = Table::AccessSettings;
}

/// The volume has [`Grant::LOCAL`] only because the default was `allow`, and loses it with that (docs/format/access.md).
#[derive(Serialize, Deserialize)]
struct InheritedLocal;

impl Record for InheritedLocal {
    const TABLE: Table = Table::Grants;
}

/// Whether the grant of a volume for the shared sockets, if it has one, depends on the default.
pub(crate) fn inherits_local(view: &MetaState, volume: VolumeId) -> bool {
    !matches!(view.record::<InheritedLocal>(Some(volume), LOCAL_NAME), Ok(None))
        || Grants::of(view, volume) == Ok(None) && inherited(view, volume).is_some()
}

pub(crate) fn set_inherits_local(view: &MetaState, changes: &mut Transaction, volume: VolumeId, inherits: bool) {
    match inherits {
        true => changes.put(view, Some(volume), LOCAL_NAME, &InheritedLocal),
        false => changes.delete::<InheritedLocal>(view, Some(volume), LOCAL_NAME),
    }
}

fn is_finished(view: &MetaState) -> bool {
    !matches!(view.record::<Finished>(None, NAME), Ok(None))
}

/// The narrowest grantees that admit a recorded client; none unless it uses TCP.
fn grantees(view: &MetaState, volume: VolumeId, recorded: &ClientId) -> Option<Vec<Grantee>> {
    let origin = recorded.key.trim_start_matches(ClientId::READER_PREFIX).strip_prefix("tcp/")?;
    let origin = origin.split([ClientId::SNAPSHOT_SEPARATOR, ClientId::NUMBER_SEPARATOR]).next()?;
    if let Some((_, name)) = origin.split_once(xsan_gateway::observer::CERTIFICATE_SEPARATOR) {
        return Some(vec![Grantee::Client(view.record::<Client>(None, name).ok()??.id)]);
    }
    let source: IpAddr = origin.split(',').next()?.parse().ok()?;
    // A guest on one of the hosts comes from the service address while its host has that, and otherwise from the host's.
    let service = view.addresses.get(&volume).map(|record| record.place.address);
    let other = match service == Some(source) {
        true => recorded.node.and_then(|node| address_of(view, node)),
        false => service.filter(|_| view.nodes.keys().any(|node| address_of(view, *node) == Some(source))),
    };
    Some([source].into_iter().chain(other).map(|address| Grantee::Network(address.into())).collect())
}

/// The grants of an open volume that has recorded TCP clients: those clients, and the shared sockets.
pub(crate) fn inherited(view: &MetaState, volume: VolumeId) -> Option<Grants> {
    let recorded = view.attachments.get(&volume).filter(|_| !is_finished(view))?;
    let mut grants = vec![Grant::LOCAL];
    for client in recorded.keys() {
        for grantee in grantees(view, volume, client).unwrap_or_default() {
            match grants.iter_mut().find(|known| known.grantee == grantee) {
                Some(known) => known.read_only &= client.is_reader(),
                None => grants.push(Grant { grantee, read_only: client.is_reader() }),
            }
        }
    }
    (grants.len() > 1).then_some(Grants(grants))
}

/// Stores inherited grants, so that they outlast the attachments. While older hosts may run, a host does so only for the
/// volumes of its own clients: a stranger who looks in at an older host must not get a grant.
pub(crate) fn step(view: &MetaState, own: Option<NodeId>, changes: &mut Transaction) {
    if is_finished(view) {
        return;
    }
    let is_last = view.version() >= DEFAULTS_SINCE;
    let is_own = |volume, client: &ClientId| client.node == own && grantees(view, volume, client).is_some();
    let volumes =
        view.attachments.iter().filter(|(volume, clients)| is_last || clients.keys().any(|it| is_own(**volume, it)));
    let open = volumes.filter(|(volume, _)| view.volume(**volume).is_some() && Grants::of(view, **volume) == Ok(None));
    let inherited = open.filter_map(|(volume, _)| Some((*volume, Grants::in_force(view, *volume).ok()??)));
    for (volume, grants) in inherited.filter(|(_, grants)| !grants.0.is_empty()).take(VOLUMES_AT_ONCE) {
        changes.put(view, Some(volume), SINGLE, &grants);
        set_inherits_local(view, changes, volume, true);
    }
    if is_last && changes.is_empty() {
        changes.put(view, None, NAME, &Finished);
    }
}

/// Runs until the upgrade is finished.
pub(crate) async fn store_grants(member: Member) {
    let mut applied = member.group.subscribe();
    while !is_finished(&member.view()) {
        let mut due = Transaction::default();
        applied.borrow_and_update();
        step(&member.view(), member.own(), &mut due);
        if !due.is_empty() {
            let stored = member.transact(|view, changes| {
                step(view, member.own(), changes);
                Ok(())
            });
            match stored.await {
                Ok(()) => continue,
                Err(error) => tracing::debug!(%error, "cannot store the grants of recorded clients; retrying"),
            }
        }
        member.env.sleep(PAUSE).await;
        if due.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}
