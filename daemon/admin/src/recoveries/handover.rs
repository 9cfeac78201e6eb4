//! Shuts guests down in the reverse of their order, demotes their groups, and offers these to the other site.

use super::run::{PATIENCE_SECONDS, Pass, obstacle};
use super::{Item, Planned, groups};
use crate::backup_schedules::scheduler;
use crate::handler::Admin;
use crate::jobs::{self, Job, Work};
use crate::replication::site;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{
    ApiError, GuestState, RecoveryItem, RecoveryKind, RecoveryStage, ReplicationInfo, ReplicationRole, StartRecovery,
    command,
};
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{Definition, GuestRecord};
use xsan_cluster::maps::node_name;
use xsan_replication::takeover::{self, Takeover};
use xsan_replication::{groups as group, status};
use xsan_scheduler::{Action, StoredGuest, admit};

/// A guest that is still booting ignores the request to shut down.
const ASK_EVERY_SECONDS: u32 = 15;

/// The groups whose guests were running when a handover failed or was canceled within the last hour. The operator may have ended them for it.
fn asked_to_stop(view: &MetaState, now_millis: u64) -> BTreeSet<String> {
    let is_recent = |job: &Job| {
        matches!(&job.work, Work::Recover(it) if it.kind == RecoveryKind::Handover)
            && job.ended_millis.is_some_and(|end| now_millis.abs_diff(end) < 3_600_000)
    };
    let items = jobs::ended(view).filter(|(_, job)| is_recent(job)).flat_map(|(id, _)| Item::all(view, id));
    // The last attempt for each group counts.
    let last = BTreeMap::from_iter(
        items.map(|Item { shown, .. }| (shown.source, shown.starts && shown.stage != RecoveryStage::Done)),
    );
    last.into_iter().filter_map(|(group, has_run)| has_run.then_some(group)).collect()
}

pub(super) async fn plan(
    admin: &Admin,
    request: &StartRecovery,
    warnings: &mut Vec<String>,
) -> Result<Vec<Planned>, ClusterError> {
    let (is_fit, mut contacts) = (|it: &ReplicationInfo| it.role != ReplicationRole::Replica, BTreeMap::new());
    for group in groups(admin, request, is_fit)? {
        if !contacts.contains_key(&group.peer) {
            contacts
                .insert(group.peer.clone(), group::refresh(site(admin)?, &group.name).await?.map_err(ApiError::from));
        }
    }
    let (view, mut groups) = (admin.cluster.view(), groups(admin, request, is_fit)?);
    let is_lost = |it: &ReplicationInfo| {
        it.role == ReplicationRole::Primary && takeover::rival_is_later(&view, &it.name) == Some(true)
    };
    // A site that returns keeps the groups that the other one has not taken.
    if request.names.is_empty() && groups.iter().any(is_lost) {
        groups.retain(is_lost);
    }
    let stopped = asked_to_stop(&view, admin.cluster.time().millis);
    let plan = |group: ReplicationInfo| {
        let (peer, guest) = (&group.peer, takeover::guest(&view, &group.name));
        let (order, _) = takeover::startup(&view, &group.name, 0).unwrap_or_default();
        let rival_is_later = takeover::rival_is_later(&view, &group.name);
        let (has_taken_over, runs) = (rival_is_later.is_some(), guest.as_ref().is_some_and(|it| it.1.should_run()));
        let node = guest.as_ref().filter(|(_, it)| it.is_defined()).map(|(_, it)| node_name(&view, it.node));
        let shown = RecoveryItem {
            source: group.name.clone(),
            guest: group.guest.clone(),
            order,
            starts: (runs || stopped.contains(&group.name)) && !has_taken_over,
            node,
            ..Default::default()
        };
        let item = Item { shown, guest: guest.as_ref().map(|(id, _)| *id), since_millis: 0 };
        let has_won = rival_is_later == Some(false);
        if has_won {
            warnings.push(format!("THIS site has taken over from {peer}. A handover here returns to the data of {peer}, and keeps the writes of this site only as snapshots."));
        } else if has_taken_over {
            warnings.push(format!("Site {peer} has taken over. This site becomes its replica, and keeps its own later writes as snapshots."));
        } else if !Takeover::of(&view, peer).peer_accepts {
            warnings.push(format!("Site {peer} does not accept handovers. The guests stay off until `xsan replication failover` is run there."));
        }
        let refusal = match contacts.get(peer) {
            _ if group.role == ReplicationRole::Replica => Some("this site is its replica already".to_owned()),
            Some(Err(error)) => Some(error.message.clone()),
            _ if has_won && request.names.is_empty() => {
                Some(format!("run this command at {peer}, or name the group to give up the data of this site"))
            }
            _ if group.age_seconds.is_none() && !has_taken_over => {
                Some(format!("site {peer} has no recovery point of it yet"))
            }
            _ => guest.filter(|_| runs).and_then(|(id, it)| {
                if it.is_proxmox {
                    return Some("shut its guest down in Proxmox VE first".to_owned());
                }
                let (name, disks, definition) = (it.name, it.parts.disks, Definition::of(&view, id)?);
                let stored = StoredGuest { name, definition, disks, ..StoredGuest::default() };
                let why = ApiError::from(admit(stored, &|_| None, None).err().filter(|_| !has_taken_over)?).message;
                Some(format!("site {peer} would not start its guest: {why}; to move it anyway, shut it down first"))
            }),
        };
        (
            refusal
                .into_iter()
                .fold(item.noting(group.error.filter(|_| !has_taken_over)), |item, why| item.failed(obstacle(why))),
            None,
        )
    };
    Ok(groups.into_iter().map(plan).collect())
}

/// Offers all groups at once, so that the other site can keep their order.
pub(super) async fn offer(pass: &Pass<'_>) -> Result<(), ClusterError> {
    let demoted = pass.items.iter().filter(|item| item.shown.stage == RecoveryStage::Demoted);
    let groups = Vec::from_iter(demoted.map(|item| (item.shown.source.as_str(), item.shown.starts)));
    let mut changes = raft_meta::Transaction::default();
    takeover::offer(&pass.admin.cluster.view(), &mut changes, pass.job.created_millis, &groups);
    if !are_demoted(pass) || changes.is_empty() {
        return Ok(());
    }
    pass.commit(|view, records, _| {
        takeover::offer(view, records, pass.job.created_millis, &groups);
        Ok(())
    })
    .await
}

fn are_demoted(pass: &Pass<'_>) -> bool {
    pass.items.iter().all(|item| item.shown.stage >= RecoveryStage::Demoted)
}

async fn demote(pass: &Pass<'_>, name: &str) -> Result<(), ClusterError> {
    let site = site(pass.admin)?;
    let unused = group::prepare_demotion(site, name, false).await?;
    pass.commit(|view, _, batch| group::demote(site, view, batch, name, &unused)).await
}

pub(super) async fn advance(pass: &Pass<'_>, item: Item) -> Result<Item, ClusterError> {
    let (view, name, scheduler) = (pass.admin.cluster.view(), item.shown.source.clone(), scheduler(pass.admin)?);
    let guest = item.guest.and_then(|id| Some((id, GuestRecord::of(&view, id)?)));
    let follows = |other: &Item| other.shown.order > item.shown.order && other.shown.stage < RecoveryStage::Demoted;
    match (item.shown.stage, guest.filter(|(_, guest)| guest.is_active())) {
        (RecoveryStage::Planned, _) if pass.items.iter().any(follows) => Ok(item),
        (RecoveryStage::Planned, Some((_, guest))) if guest.state == GuestState::Paused => {
            Err(obstacle("the guest is paused; resume it, or end it with `virsh destroy`"))
        }
        (RecoveryStage::Planned, Some((id, _))) => {
            Ok(scheduler.act_on(id, Action::ShutDown).await.map(|()| item.at(RecoveryStage::Stopping))?)
        }
        (RecoveryStage::Planned, None) => Ok(item.at(RecoveryStage::Stopping)),
        (RecoveryStage::Stopping, Some(_)) if pass.waited(&item) >= pass.wait_seconds() => Err(obstacle(format!(
            "the guest has not shut down within {} s, and stays at this site; end it, and repeat the handover",
            pass.wait_seconds()
        ))),
        (RecoveryStage::Stopping, Some((id, _))) => {
            if pass.waited(&item) % ASK_EVERY_SECONDS == ASK_EVERY_SECONDS - 1 {
                // It may have stopped meanwhile.
                drop(scheduler.act_on(id, Action::ShutDown).await);
            }
            Ok(item)
        }
        (RecoveryStage::Stopping, None) => {
            match (Box::pin(demote(pass, &name)).await.map_err(ApiError::from), item.guest) {
                (Ok(()), _) => Ok(item.at(RecoveryStage::Demoted)),
                (Err(error), Some(id)) if item.shown.starts && !error.retry => {
                    let outcome =
                        scheduler.act_on(id, Action::Start).await.map_or("stays off", |()| "was started here again");
                    Err(ApiError { message: format!("{}, so the guest {outcome}", error.message), ..error }.into())
                }
                (Err(error), _) => Err(error.into()),
            }
        }
        _ if !are_demoted(pass) => Ok(item),
        _ => {
            let group = status::show(&view, &name, pass.now_millis())?;
            let is_taken =
                Takeover::of(&view, &group.peer).peer_accepts || group.peer_role == Some(ReplicationRole::Primary);
            match group.role {
                ReplicationRole::Replica => Ok(item.at(RecoveryStage::Done)),
                ReplicationRole::Primary => Err(obstacle("it was promoted again at this site")),
                ReplicationRole::Demoted if is_taken => {
                    let is_late = item.shown.waits_for.is_some() || pass.waited(&item) >= PATIENCE_SECONDS;
                    let late = || {
                        is_late.then(|| {
                            format!("site {} has not taken it yet; see `xsan replication report` there", group.peer)
                        })
                    };
                    Ok(item.waiting(takeover::obstacle(&view, &name).or_else(late)))
                }
                ReplicationRole::Demoted => Ok(item.at(RecoveryStage::Done).noting(format!(
                    "run `{}` at {}",
                    command!("replication failover"),
                    group.peer
                ))),
            }
        }
    }
}
