//! Pairs two sites, and changes what one knows of the other (docs/design/replication.md#peers).
#![allow(clippy::missing_errors_doc, reason = "each refuses an invalid request, and says why")]

use crate::invitation::Invitation;
use crate::protocol::Request;
use crate::records::{Invited, Named, Peer};
use crate::site::{REPLY_WITHIN, Site, key_of};
use crate::takeover::Takeover;
use crate::{Result, invalid, refused};
use raft_meta::{MetaState, Name, Transaction};
use ring::rand::{SecureRandom, SystemRandom};
use xsan_api::{AcceptSite, ChangeSite, InviteSite, SiteInfo, SiteInvitation, command};
use xsan_cluster::ClusterError;
use xsan_types::{ErrorKind, format_bytes};
use xsan_wire::join::JoinToken;
use xsan_wire::site::Fingerprint;

const PEERS_MAX: usize = 32;
const ADDRESSES_MAX: usize = 8;
const VALID_SECONDS: u32 = 86_400;
pub(crate) const LIMIT_MIN: u64 = 32 << 10;

fn check_addresses(addresses: &[String]) -> Result<()> {
    let is_valid = |address: &&String| {
        let parts = address.rsplit_once(':').filter(|_| address.len() <= 255);
        let is_host = |host: &str| host.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_:[]%".contains(&it));
        parts.is_some_and(|(host, port)| !host.is_empty() && is_host(host) && port.parse().is_ok_and(|it: u16| it > 0))
    };
    match addresses.iter().find(|address| !is_valid(address)) {
        Some(address) => invalid(format!("{address:.80?} is not an address"), "write HOST:PORT, such as h1:7400"),
        None if (1..=ADDRESSES_MAX).contains(&addresses.len()) => Ok(()),
        None => invalid(format!("a site needs 1 to {ADDRESSES_MAX} addresses"), ""),
    }
}

fn own_addresses(view: &MetaState, asked: &[String]) -> Result<Vec<String>> {
    let hosts = view.data_nodes().filter_map(|node| Some(view.hosts.nodes.get(&node.id)?.address.clone()));
    let addresses = if asked.is_empty() { hosts.take(ADDRESSES_MAX).collect() } else { asked.to_vec() };
    check_addresses(&addresses).map(|()| addresses)
}

fn existing_or_new(view: &MetaState, name: &str) -> Result<Peer> {
    name.parse::<Name>()?;
    match Peer::get(view, name)? {
        None if Peer::all(view).count() >= PEERS_MAX => invalid(format!("a cluster can have {PEERS_MAX} peers"), ""),
        peer => Ok(peer.unwrap_or_default()),
    }
}

/// One key must not have two names, because a request names only its key.
fn check_key(view: &MetaState, name: &str, key: Fingerprint) -> Result<()> {
    if key == key_of(view)?.fingerprint() {
        return invalid("a cluster cannot accept its own invitation", "accept it at the other site");
    }
    let Some((other, _)) = Peer::all(view).find(|(other, peer)| *other != name && peer.key == Some(key)) else {
        return Ok(());
    };
    Err(refused(ErrorKind::Exists, format!("that cluster is already the peer {other}"), "use that name"))
}

/// Creates an invitation. It replaces an earlier one for the same peer.
pub fn invite(
    view: &MetaState,
    records: &mut Transaction,
    request: &InviteSite,
    now_millis: u64,
) -> Result<SiteInvitation> {
    let (mut peer, mut secret) = (existing_or_new(view, &request.name)?, [0; 16]);
    let failed = |_| refused(ErrorKind::Internal, "cannot get random bytes from the operating system", "");
    SystemRandom::new().fill(&mut secret).map_err(failed)?;
    let expires_millis = now_millis + u64::from(request.valid_seconds.unwrap_or(VALID_SECONDS)) * 1000;
    peer.invitation = Some(Invited { secret_hash: JoinToken::hash_of(&secret), expires_millis, is_used: false });
    peer.put(view, records, &request.name);
    let addresses = own_addresses(view, &request.addresses)?;
    let invitation = Invitation { key: key_of(view)?.fingerprint(), secret, addresses: addresses.clone() };
    Ok(SiteInvitation { invitation: invitation.to_string(), addresses, expires_millis })
}

/// Handles [`Request::Pair`].
pub(crate) async fn pair(site: &Site, key: Fingerprint, secret: &[u8; 16], addresses: &[String]) -> Result<()> {
    let next_step = format!("create a new one with `{}`", command!("replication invite PEER"));
    let paired = site.member().transact(|view, records| {
        let has_secret =
            |peer: &Peer| peer.invitation.as_ref().is_some_and(|it| it.secret_hash == JoinToken::hash_of(secret));
        let Some((name, mut peer)) = Peer::all(view).find(|(_, peer)| has_secret(peer)) else {
            return invalid("the invitation is unknown, or was replaced by a newer one", &next_step);
        };
        let Some(invited) = peer.invitation.as_mut().filter(|it| !it.is_used || peer.key == Some(key)) else {
            return invalid("the invitation was used by another cluster", &next_step);
        };
        if invited.expires_millis <= site.member().time().latest_millis {
            return invalid("the invitation has expired", &next_step);
        }
        check_key(view, name, key)?;
        check_addresses(addresses)?;
        invited.is_used = true;
        Peer { key: Some(key), addresses: addresses.to_vec(), fault: None, ..peer }.put(view, records, name);
        Ok(())
    });
    paired.await
}

/// Records an accepted invitation. See [`present`].
pub fn accept(view: &MetaState, records: &mut Transaction, request: &AcceptSite) -> Result<SiteInfo> {
    let Invitation { key, addresses, .. } = Invitation::parse(&request.invitation)?;
    check_key(view, &request.name, key)?;
    check_addresses(&addresses)?;
    let peer =
        Peer { key: Some(key), addresses, accepts_groups: true, fault: None, ..existing_or_new(view, &request.name)? };
    store(view, records, &request.name, peer, &request.settings)
}

/// Shows an invitation to its inviter, provided that [`accept`] can follow.
pub async fn present(site: &Site, request: &AcceptSite) -> Result<()> {
    let (view, Invitation { key, secret, .. }) = (site.member().view(), Invitation::parse(&request.invitation)?);
    let planned = accept(&view, &mut Transaction::default(), request)?;
    let pair = Request::Pair { secret, addresses: own_addresses(&view, &request.addresses)? };
    site.connect_to(&request.name, key, &planned.addresses).await?.call(&pair, REPLY_WITHIN).await
}

/// Changes the settings of a peer.
pub fn change(view: &MetaState, records: &mut Transaction, name: &str, change: &ChangeSite) -> Result<SiteInfo> {
    store(view, records, name, Peer::find(view, name)?, change)
}

fn store(
    view: &MetaState,
    records: &mut Transaction,
    name: &str,
    mut peer: Peer,
    change: &ChangeSite,
) -> Result<SiteInfo> {
    if let Some(pool) = &change.pool {
        let pool = view.pool_named(pool).ok_or_else(|| ClusterError::NoPool(pool.clone()))?.id;
        view.refuse_index_pool(pool)?;
        peer.pool = Some(pool);
    }
    match change.limit_bytes {
        Some(1..LIMIT_MIN) => {
            return invalid(format!("the lowest limit is {} per second", format_bytes(LIMIT_MIN)), "");
        }
        Some(limit) => peer.limit = Some(limit).filter(|limit| *limit > 0),
        None => {}
    }
    if let Some(addresses) = &change.peer_addresses {
        check_addresses(addresses)?;
        peer.addresses.clone_from(addresses);
    }
    let mut takeover = Takeover::of(view, name);
    takeover.change(change)?;
    takeover.set(view, records, name);
    peer.put(view, records, name);
    Ok(info(view, name, peer, takeover))
}

/// Ends the access of a peer. Its groups stay.
pub fn remove(view: &MetaState, records: &mut Transaction, name: &str) -> Result<()> {
    Takeover::default().set(view, records, name);
    Peer::find(view, name).map(|_| Peer::delete(view, records, name))
}

fn info(view: &MetaState, name: &str, peer: Peer, takeover: Takeover) -> SiteInfo {
    SiteInfo {
        name: name.to_owned(),
        is_paired: peer.key.is_some(),
        is_reached: peer.is_reached,
        addresses: peer.addresses,
        accepts_groups: peer.accepts_groups,
        pool: peer.pool.and_then(|pool| Some(view.pools.get(&pool)?.name.to_string())),
        limit_bytes: peer.limit,
        networks: takeover.networks,
        accepts_handovers: takeover.accepts_handovers,
        error: peer.fault.map(|fault| fault.message),
    }
}

/// All peers.
pub fn list(view: &MetaState) -> Vec<SiteInfo> {
    Peer::all(view).map(|(name, peer)| info(view, name, peer, Takeover::of(view, name))).collect()
}
