//! Polls a peer for its groups and roles, creates the groups of new guests, and expires the history of the groups that receive no points.

use crate::protocol::{Request, Summary, sanitized};
use crate::records::{Fault, GROUPS_MAX, Group, Named, Peer, Role};
use crate::site::{REPLY_WITHIN, Site};
use crate::store::update;
use crate::{Result, invalid, refused};
use std::time::Duration;
use xsan_api::{ApiError, command};
use xsan_cluster::ClusterError;
use xsan_types::ErrorKind;

const POLL_EVERY: Duration = Duration::from_secs(3);

impl From<ClusterError> for Fault {
    fn from(error: ClusterError) -> Self {
        let ApiError { message, next_step, retry, .. } = error.into();
        Self { message: sanitized(&message), next_step: next_step.as_deref().map(sanitized), is_lasting: !retry }
    }
}

/// Every step is conditional, so it does no harm if two hosts run this for a while.
pub(crate) async fn run(site: Site, name: String) {
    let member = site.member();
    loop {
        // The next pass tries again.
        drop(crate::all_guests::follow(member, &name).await);
        drop(contact(&site, &name).await);
        let view = member.view();
        let now_millis = member.time().confirmed_millis;
        let own: Vec<_> = Group::all(&view).filter(|(_, group)| group.peer == name).collect();
        for (name, group) in own {
            let mut expired = group.clone();
            expired.expire_points(now_millis);
            if expired != group {
                let expired = update(member, name, |_, group, _| {
                    group.expire_points(now_millis);
                    Ok(())
                });
                let _ = expired.await;
            }
        }
        drop(view);
        member.env.sleep(POLL_EVERY).await;
    }
}

/// [Polls](poll) a peer, and records whether it has responded.
pub(crate) async fn contact(site: &Site, name: &str) -> Result<()> {
    let (member, polled) = (site.member(), poll(site, name).await.map_err(ApiError::from));
    let (is_reached, before) = (polled.is_ok(), Peer::get(&member.view(), name).ok().flatten());
    let (outcome, error) =
        polled.map_or_else(|error| (Err(error.clone().into()), Some(error.into())), |it| (Ok(()), it));
    let fault = error.map(|error| Fault::from(error).after(before.as_ref().and_then(|peer| peer.fault.as_ref())));
    if before.is_some_and(|it| (it.is_reached, &it.fault) != (is_reached, &fault)) {
        let recorded = member.transact(|view, records| {
            Peer { is_reached, fault: fault.clone(), ..Peer::find(view, name)? }.put(view, records, name);
            Ok(())
        });
        // The next contact tries again.
        drop(recorded.await);
    }
    outcome
}

/// Asks a peer for its groups, and applies what it says. Returns why a new group has no replica, if so.
pub(crate) async fn poll(site: &Site, peer: &str) -> Result<Option<ClusterError>> {
    let (view, mut link) = (site.member().view(), site.connect(peer).await?);
    let mut summaries: Vec<Summary> = link.call(&Request::List {}, REPLY_WITHIN).await?;
    for summary in &mut summaries {
        summary.fault = summary.fault.as_deref().map(sanitized);
        if !summary.is_valid() {
            return Err(link.malformed("list of groups"));
        }
    }
    drop(link);
    let own: Vec<_> = Group::all(&view).filter(|(_, group)| group.peer == peer).collect();
    for (name, before) in &own {
        let (summary, mut after) = (summaries.iter().find(|summary| summary.id == before.id), before.clone());
        after.observe(summary);
        if after != *before {
            let observed = update(site.member(), name, |_, group, _| {
                // An older reply could make a demoted site follow a peer that has handed the group over since.
                if (group.id, group.role.shown(), group.epoch) == (before.id, before.role.shown(), before.epoch) {
                    group.observe(summary);
                }
                Ok(())
            });
            observed.await?;
        }
    }
    let mut outcome = Ok(());
    for summary in summaries.iter().filter(|it| !it.role.is_replica() && own.iter().all(|(_, own)| own.id != it.id)) {
        outcome = outcome.and(create_replica(site, peer, summary).await);
    }
    crate::takeover::receive(site.member(), peer, &summaries).await?;
    Ok(outcome.err())
}

async fn create_replica(site: &Site, peer: &str, summary: &Summary) -> Result<()> {
    let Summary { id, name, settings, .. } = summary;
    let created = site.member().transact(|view, records| {
        if !Peer::find(view, peer)?.accepts_groups {
            let next_step = format!("run `{}` at {peer}, and accept that here", command!("replication invite PEER"));
            return invalid(format!("site {peer} offers group {name}, but has not invited this site"), &next_step);
        }
        match Group::get(view, name)? {
            Some(known) if known.id == *id => return Ok(()),
            Some(_) => {
                let message =
                    format!("site {peer} offers a new group {name}, but this site has another one of that name");
                return Err(refused(ErrorKind::Exists, message, "delete one of them, or use another name there"));
            }
            None if Group::all(view).count() >= GROUPS_MAX => {
                return invalid(format!("this site has reached the limit of {GROUPS_MAX} groups"), "delete some");
            }
            None => {}
        }
        let mut group = Group::new(*id, peer, Role::REPLICA, settings.clone(), site.member().time().millis);
        group.observe(Some(summary));
        group.put(view, records, name);
        Ok(())
    });
    created.await
}
