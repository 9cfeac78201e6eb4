//! Promotes replication groups, and makes their guests due in their order.

use super::run::{PATIENCE_SECONDS, Pass, obstacle};
use super::{Item, Planned, groups};
use crate::handler::{Admin, invalid};
use crate::jobs::{self, Work};
use crate::replication::{change_group, site};
use futures::future::OptionFuture;
use raft_meta::{Batch, MetaState};
use std::collections::BTreeMap;
use xsan_api::text::time_of;
use xsan_api::{
    ApiError, ChangeReplication, PromoteReplication, RecoveryItem, RecoveryKind, RecoveryStage, ReplicationInfo,
    ReplicationRole, StartRecovery, command,
};
use xsan_cluster::ClusterError;
use xsan_cluster::restarts::Due;
use xsan_replication::takeover::{self, Takeover};
use xsan_replication::{damage, groups as group, status};
use xsan_scheduler::{Arrival, StoredGuest, admit};

/// An item for the last point of a replica before a time.
pub(super) fn of_point(admin: &Admin, group: &ReplicationInfo, before_millis: Option<u64>) -> Item {
    let (now_millis, mut item) = (admin.cluster.time().millis, Item::default());
    let point = group.points.iter().rfind(|point| before_millis.is_none_or(|before| point.millis <= before));
    let data_millis =
        point.map(|it| now_millis.saturating_sub(it.age_seconds * 1000).min(before_millis.unwrap_or(u64::MAX)));
    let (order, starts) =
        takeover::startup(&admin.cluster.view(), &group.name, data_millis.unwrap_or(now_millis)).unwrap_or_default();
    let (source, guest) = (group.name.clone(), group.guest.clone());
    item.shown = RecoveryItem {
        source,
        guest,
        order,
        starts,
        point: point.map(|it| it.name.clone()),
        data_millis,
        ..item.shown
    };
    let which = before_millis.map_or_else(|| "yet".to_owned(), |before| format!("before {}", time_of(before)));
    match point {
        Some(point) => item.noting(point.flaws_in_text()),
        None if group.role == ReplicationRole::Replica => {
            item.failed(obstacle(format!("it has no recovery point {which}")))
        }
        None => item,
    }
}

async fn arrival(admin: &Admin, item: &RecoveryItem, peer: &str, point: Option<&str>) -> Result<Arrival, ClusterError> {
    let stored = StoredGuest::from(group::guest(site(admin)?, &item.source, point).await?);
    let (view, since_millis) = (admin.cluster.view(), admin.cluster.time().millis);
    let networks = Takeover::of(&view, peer).networks;
    let by_hand = |error: ApiError| {
        let (read, define) =
            (command!("replication definition {}", item.source), command!("replication define {}", item.source));
        ApiError { next_step: Some(format!("after the failover, read `{read}`, and run `{define}`")), ..error }
    };
    let stored = admit(stored, &|name| networks.get(name).cloned(), None).map_err(|error| by_hand(error.into()))?;
    let arrival = Arrival {
        stored,
        due: Due { order: item.order, since_millis, is_imported: true, stays_off: !item.starts },
        is_drill: false,
        predecessor: takeover::guest(&view, &item.source).map(|(id, _)| id),
    };
    arrival.check(&view).map_err(by_hand)?;
    Ok(arrival)
}

fn promotion(request: &StartRecovery, item: &RecoveryItem) -> PromoteReplication {
    // Without a time, the group may still receive a newer point.
    PromoteReplication { force: request.force, point: item.point.clone().filter(|_| request.before_millis.is_some()) }
}

/// The groups that their last failover could not take from before a time, with that time. An attacker may have made them.
fn left_out(view: &MetaState) -> BTreeMap<String, u64> {
    let mut left_out = BTreeMap::new();
    for (id, job) in jobs::ended(view) {
        let Work::Recover(StartRecovery { kind: RecoveryKind::Failover, before_millis, .. }) = job.work else {
            continue;
        };
        for Item { shown, .. } in Item::all(view, id) {
            match (shown.stage, before_millis) {
                (RecoveryStage::Failed, before) => left_out.extend(before.map(|before| (shown.source, before))),
                _ => drop(left_out.remove(&shown.source)),
            }
        }
    }
    left_out
}

pub(super) async fn plan(
    admin: &Admin,
    request: &StartRecovery,
    warnings: &mut Vec<String>,
) -> Result<Vec<Planned>, ClusterError> {
    let is_fit = |it: &ReplicationInfo| {
        it.role == ReplicationRole::Replica || it.role == ReplicationRole::Primary && it.awaits_guest
    };
    let (site, mut contacts, mut planned) = (site(admin)?, BTreeMap::new(), Vec::new());
    let peers = BTreeMap::from_iter(groups(admin, request, is_fit)?.into_iter().map(|group| (group.peer, group.name)));
    // With several peers, a forced failover concerns only those that are lost.
    let chooses_peers = request.force && request.names.is_empty() && peers.len() > 1;
    for (peer, name) in peers.into_iter().filter(|_| !request.force || chooses_peers) {
        contacts.insert(peer, group::refresh(site, &name).await?.err());
        damage::note(site.serving.member(), &admin.cluster.facts().await).await?;
    }
    let mut groups = groups(admin, request, is_fit)?;
    groups.retain(|group| !chooses_peers || contacts.get(&group.peer).is_some_and(Option::is_some));
    if chooses_peers && groups.is_empty() {
        return invalid("all other sites respond, so name the groups that this one is to take");
    }
    let takes_newest = request.force && request.names.is_empty() && request.before_millis.is_none();
    let left_out = if takes_newest { left_out(&admin.cluster.view()) } else { BTreeMap::new() };
    for group in groups {
        let (mut item, peer) = (of_point(admin, &group, request.before_millis), &group.peer);
        if request.force && group.role == ReplicationRole::Replica {
            warnings.push(match group.peer_role {
                Some(ReplicationRole::Primary) => {
                    format!("Site {peer} was reached seconds ago, and is still the primary.")
                }
                _ => format!("Make sure that the guests no longer run at {peer}."),
            });
        } else {
            (item.shown.point, item.shown.data_millis) = (None, None);
        }
        if group.role == ReplicationRole::Primary && request.before_millis.is_some() {
            let again = command!("replication failover {}", group.name);
            item = item.failed(obstacle(format!(
                "it is promoted already, so --before cannot change its data; `{again}` keeps that"
            )));
        } else if group.role == ReplicationRole::Primary && !group.awaits_guest {
            item = item.at(RecoveryStage::Done).noting("it is promoted already".to_owned());
        } else if let Some(before) = left_out.get(&group.name).filter(|_| group.role != ReplicationRole::Primary) {
            let (before, named) = (time_of(*before), command!("replication failover {} --force", group.name));
            item = item.failed(obstacle(format!(
                "an earlier failover has taken only data from before {before}; `{named}` takes this group's newer data"
            )));
        } else if group.role != ReplicationRole::Primary && item.shown.stage != RecoveryStage::Failed {
            let contact = contacts.get(peer).and_then(Option::as_ref);
            let promotion = promotion(request, &item.shown);
            if let Err(error) =
                group::promote(site, &admin.cluster.view(), &mut Batch::default(), &group.name, &promotion, contact)
            {
                let next_step = match group.peer_role {
                    Some(ReplicationRole::Primary) if contact.is_none() => {
                        format!("run `xsan replication handover` at {peer}")
                    }
                    _ => "if that site is lost, add --force".to_owned(),
                };
                item = item.failed(ApiError { next_step: Some(next_step), ..error.into() });
            }
        }
        let has_guest = group.guest.is_some()
            && item.shown.stage != RecoveryStage::Failed
            && (group.awaits_guest || group.role != ReplicationRole::Primary);
        let arriving = has_guest.then(|| Box::pin(arrival(admin, &item.shown, peer, item.shown.point.as_deref())));
        let arrival = OptionFuture::from(arriving).await.transpose();
        planned.push(match arrival {
            Ok(arrival) => (item, arrival),
            // The group is promoted all the same.
            Err(error) => {
                item.shown.starts = false;
                (item.failed(error).at(RecoveryStage::Planned), None)
            }
        });
    }
    Ok(planned)
}

pub(super) async fn advance(pass: &Pass<'_>, number: usize, item: Item) -> Result<Item, ClusterError> {
    let (admin, name) = (pass.admin, item.shown.source.clone());
    let (site, group) = (site(admin)?, status::show(&admin.cluster.view(), &name, pass.now_millis())?);
    match item.shown.stage {
        RecoveryStage::Planned => {
            let promotion = promotion(pass.request, &item.shown);
            let promoting = pass.step((number, item.at(RecoveryStage::Promoting)), |view, _, batch| {
                match (takeover::is_promoted(view, &name), &promotion.point) {
                    (true, None) => Ok(()),
                    (true, Some(_)) if status::show(view, &name, 0)?.role == ReplicationRole::Primary => {
                        Err(obstacle("it was promoted meanwhile, so --before cannot change its data"))
                    }
                    _ => group::promote(site, view, batch, &name, &promotion, None),
                }
            });
            promoting.await
        }
        RecoveryStage::Promoting if group.is_promoting => match group.error {
            Some(error) if item.shown.waits_for.is_some() && pass.waited(&item) >= PATIENCE_SECONDS => {
                Err(obstacle(format!("the promotion continues, but waits: {error}")))
            }
            error => Ok(item.waiting(error)),
        },
        RecoveryStage::Promoting if group.role != ReplicationRole::Primary => {
            Err(obstacle(format!("the promotion was given up, because site {} is the primary again", group.peer)))
        }
        RecoveryStage::Promoting if !group.awaits_guest => Ok(item.at(RecoveryStage::Done)),
        RecoveryStage::Promoting => {
            let precedes =
                |other: &Item| other.shown.order < item.shown.order && other.shown.stage < RecoveryStage::Starting;
            if pass.items.iter().any(precedes) && pass.waited(&item) < PATIENCE_SECONDS {
                return Ok(item);
            }
            let arrival = arrival(admin, &item.shown, &group.peer, None).await?;
            pass.import(number, item, &arrival).await
        }
        _ => {
            let then = if item.shown.starts { RecoveryStage::Started } else { RecoveryStage::Done };
            let item = pass.follow_start(item, then)?;
            // From now on, the group takes the definition and the files from this site.
            if item.shown.stage == RecoveryStage::Done {
                change_group(admin, &name, &ChangeReplication { guest: group.guest, ..Default::default() })
                    .await
                    .map(drop)?;
            }
            Ok(item)
        }
    }
}
