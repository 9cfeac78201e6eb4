//! Replication to a second site (docs/design/replication.md).

use crate::cluster::{Cluster, host};
use crate::commit::{transact, transact_batch, transact_secret};
use crate::handler::{Admin, Answer, Routes, done};
use crate::paths::Path;
use crate::provision::NewVolume;
use crate::status::device_facts;
use axum::Json;
use axum::extract::Query;
use raft_meta::{Batch, Command, Creation, MetaState, NewObject, SafeguardCommand};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_access::defaults::Content;
use xsan_api::op;
use xsan_api::{
    AcceptSite, ApiError, ChangeReplication, ChangeSite, CreateReplication, DemoteQuery, Done, GuestDefinition,
    InviteSite, Labels, PointQuery, PromoteReplication, ReplicationInfo, SiteInfo, SiteInvitation, TestReplication,
    TestedReplication,
};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reserve::limits_in_use;
use xsan_cluster::rpc::Operation;
use xsan_cluster::{ClusterError, Facts};
use xsan_env::Mutex;
use xsan_replication::space::{self, PoolSpace, TIGHT_PERCENT};
use xsan_replication::{Site, all_guests, damage, groups, peers, status};
use xsan_types::{ErrorKind, PoolId};

const CHECK_SPACE_EVERY: Duration = Duration::from_secs(3);
/// Only the reports of volumes show lost segments. They are fetched for one in so many checks, unless a pool is tight.
const CHECKS_PER_FULL_ONE: u64 = 10;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::invite_site(), invite)
        .serve(op::list_sites(), list_peers)
        .serve(op::accept_site(), accept)
        .serve(op::change_site(), change_peer)
        .serve(op::remove_site(), remove_peer)
        .serve(op::list_groups(), list)
        .serve(op::create_group(), create)
        .serve(op::show_group(), show)
        .serve(op::change_group(), change)
        .serve(op::delete_group(), delete)
        .serve(op::demote_group(), demote)
        .serve(op::promote_group(), promote)
        .serve(op::test_group(), test)
        .serve(op::replicated_guest(), guest)
}

pub(crate) fn site(admin: &Admin) -> Result<&Site, ClusterError> {
    let site = host(admin.cluster.daemon()?)?.replicator.site();
    xsan_cluster::witness::refuse(&admin.cluster.view(), admin.cluster.own_node())?;
    Ok(site)
}

async fn invite(admin: Admin, Json(request): Json<InviteSite>) -> Answer<SiteInvitation> {
    // Another host checks the expiry, by this same measure.
    let now_millis = site(&admin)?.serving.member().recorded_time().await?.latest_millis;
    Ok(Json(
        transact_secret(&*admin.cluster, |view, records| peers::invite(view, records, &request, now_millis)).await?,
    ))
}

async fn accept(admin: Admin, Json(request): Json<AcceptSite>) -> Answer<SiteInfo> {
    peers::present(site(&admin)?, &request).await?;
    Ok(Json(transact(&*admin.cluster, |view, records| peers::accept(view, records, &request)).await?))
}

async fn list_peers(admin: Admin) -> Answer<Vec<SiteInfo>> {
    Ok(Json(peers::list(&*admin.current_view().await)))
}

async fn change_peer(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangeSite>) -> Answer<SiteInfo> {
    Ok(Json(transact(&*admin.cluster, |view, records| peers::change(view, records, &name, &request)).await?))
}

async fn remove_peer(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(transact(&*admin.cluster, |view, records| peers::remove(view, records, &name).map(|()| Done {})).await)
}

async fn list(admin: Admin) -> Answer<Vec<ReplicationInfo>> {
    Ok(Json(crate::status::cluster_status(&*admin.cluster, &admin.nbd).await.replication))
}

async fn show(admin: Admin, Path(name): Path<String>) -> Answer<ReplicationInfo> {
    Ok(Json(status::show(&*admin.current_view().await, &name, admin.cluster.time().millis)?))
}

/// Commits a change of a group, and responds with its result.
async fn commit(
    admin: &Admin,
    name: &str,
    change: impl Fn(&MetaState, &mut Batch) -> Result<(), ClusterError>,
) -> Answer<ReplicationInfo> {
    let committed = transact_batch(&*admin.cluster, |view, _, batch| {
        change(view, batch)?;
        status::show(&crate::commit::preview(view, &batch.clone().into())?, name, admin.cluster.time().millis)
    });
    Ok(Json(committed.await?))
}

async fn create(admin: Admin, Json(request): Json<CreateReplication>) -> Answer<ReplicationInfo> {
    let site = site(&admin)?;
    if request.settings.all_guests {
        site.scheduler.refresh_guests().await?;
        let CreateReplication { name, peer, settings } = &request;
        return commit(&admin, name, |view, batch| all_guests::set(view, batch, name, Some(peer), settings)).await;
    }
    let members = groups::members(site, &request.name, &request.settings).await?;
    let mut created =
        commit(&admin, &request.name, |view, batch| groups::create(site, view, batch, &request, members.as_ref()))
            .await?;
    created.skipped_disks = members.map(|members| members.skipped).unwrap_or_default();
    Ok(created)
}

async fn change(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<ChangeReplication>,
) -> Answer<ReplicationInfo> {
    if all_guests::exists(&*admin.current_view().await, &name) {
        site(&admin)?;
        return commit(&admin, &name, |view, batch| all_guests::set(view, batch, &name, None, &request)).await;
    }
    Ok(change_group(&admin, &name, &request).await?)
}

pub(crate) async fn change_group(
    admin: &Admin,
    name: &str,
    request: &ChangeReplication,
) -> Result<Json<ReplicationInfo>, ApiError> {
    let site = site(admin)?;
    let members = groups::members(site, name, request).await?;
    commit(admin, name, |view, batch| groups::change(site, view, batch, name, request, members.as_ref()))
        .await
        .map_err(|refusal| refusal.0)
}

async fn delete(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let site = site(&admin)?;
    let deleted = transact_batch(&*admin.cluster, |view, _, batch| {
        match all_guests::exists(view, &name) {
            true => all_guests::delete(view, batch, &name),
            false => groups::delete(site, view, batch, &name)?,
        }
        Ok(Done {})
    });
    deleted.await?;
    done(groups::finish_deletion(site, &name).await)
}

async fn demote(admin: Admin, Path(name): Path<String>, Query(query): Query<DemoteQuery>) -> Answer<ReplicationInfo> {
    let site = site(&admin)?;
    // The response says whether the peer can take over.
    let contact = groups::refresh(site, &name).await?;
    let unused = groups::prepare_demotion(site, &name, query.accept_data_loss).await?;
    let mut demoted = commit(&admin, &name, |view, batch| groups::demote(site, view, batch, &name, &unused)).await?;
    demoted.peer_role.take_if(|_| contact.is_err());
    demoted.omissions = unused.omissions();
    Ok(demoted)
}

async fn promote(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<PromoteReplication>,
) -> Answer<ReplicationInfo> {
    let site = site(&admin)?;
    let contact = if request.force { Ok(()) } else { groups::refresh(site, &name).await? };
    if !request.force {
        damage::note(site.serving.member(), &admin.cluster.facts().await).await?;
    }
    commit(&admin, &name, |view, batch| groups::promote(site, view, batch, &name, &request, contact.as_ref().err()))
        .await
}

async fn test(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<TestReplication>,
) -> Answer<TestedReplication> {
    let name_of = |volume: &str| Some(format!("{volume}{}", request.suffix.as_deref().unwrap_or("-test")));
    Ok(Json(clone_point(&admin, &name, request.point.as_deref(), &name_of).await?))
}

/// Clones the volumes of a point for which `name_of` gives a name.
pub(crate) async fn clone_point(
    admin: &Admin,
    name: &str,
    point: Option<&str>,
    name_of: &(dyn Fn(&str) -> Option<String> + Sync),
) -> Result<TestedReplication, ClusterError> {
    let suspects = Mutex::new(BTreeMap::new());
    let tested = transact_batch(&*admin.cluster, |view, _, batch| {
        let (point, pins) = groups::point(view, name, point, admin.cluster.time().millis)?;
        let mut clones = Vec::new();
        for (volume, suspicion) in pins.into_iter().filter_map(|(pin, it)| Some((view.volume(pin.volume)?, it))) {
            let Some(clone) = name_of(volume.name.as_str()) else { continue };
            if view.volume_named(&clone).is_some() {
                let next_step = "delete the clones of the earlier test, or choose another suffix";
                return Err(
                    ApiError::new(ErrorKind::Exists, format!("volume {clone} exists already"), next_step).into()
                );
            }
            let (snapshot, content) = (point.name.parse()?, Content::Clone(volume.id));
            let object = NewObject::Clone { volume: volume.id, snapshot, size: None, pool: None, policy: None };
            let creation = Creation { name: clone.parse()?, object, options: [].into() };
            let new = NewVolume::new(creation, content, Labels::default());
            let (_, records) = new.plan(view)?;
            batch.push(new.creation);
            batch.push(records);
            suspects.lock().extend(suspicion.map(|reason| (clone.clone(), reason)));
            clones.push(clone);
        }
        clones.sort();
        Ok(TestedReplication { point, clones })
    });
    let (tested, view) = (tested.await?, admin.cluster.view());
    // A batch cannot name the volumes that it creates.
    let suspects = std::mem::take(&mut *suspects.lock());
    for (volume, reason) in suspects.into_iter().filter_map(|(name, it)| Some((view.volume_named(&name)?.id, it))) {
        admin.cluster.propose(Command::Safeguard(SafeguardCommand::MarkSuspect { volume, reason })).await?;
    }
    Ok(tested)
}

async fn guest(admin: Admin, Path(name): Path<String>, Query(query): Query<PointQuery>) -> Answer<GuestDefinition> {
    Ok(Json(groups::guest(site(&admin)?, &name, query.point.as_deref()).await?))
}

fn pools(facts: &Facts) -> BTreeMap<PoolId, PoolSpace> {
    let known = Known::new(&facts.view, facts.reports());
    let limits: BTreeMap<_, _> = limits_in_use(&facts.view).map(|(pool, limit)| (pool.id, limit.free_bytes)).collect();
    let space = |pool: &raft_meta::Pool| {
        let capacity = PoolCapacity::of(&facts.view, &known, pool);
        let free_bytes = capacity.free_bytes.min(limits.get(&pool.id).copied().unwrap_or(u64::MAX));
        (pool.id, PoolSpace { usable_bytes: capacity.usable_bytes, free_bytes })
    };
    facts.view.pools.values().map(space).collect()
}

pub(crate) fn tight_pools(facts: &Facts) -> BTreeMap<PoolId, PoolSpace> {
    pools(facts).into_iter().filter(|(_, space)| space.is_below(TIGHT_PERCENT)).collect()
}

/// While this node leads, keeps replication from filling a pool, and tells replicas of their damage.
pub(crate) async fn supervise(cluster: &dyn Cluster) {
    let (Some(serving), mut changes) = (cluster.serving(), cluster.changes()) else {
        return std::future::pending().await;
    };
    for check in 0_u64.. {
        // An idle cluster without replication sets no timer.
        while !space::has_groups(&cluster.view()) {
            if changes.changed().await.is_err() {
                return;
            }
        }
        cluster.env().sleep(CHECK_SPACE_EVERY).await;
        if !cluster.leads() {
            continue;
        }
        let mut facts = device_facts(cluster).await;
        if check.is_multiple_of(CHECKS_PER_FULL_ONE) || !tight_pools(&facts).is_empty() {
            facts = cluster.facts().await;
        }
        let known = Known::new(&facts.view, facts.reports());
        let held = |volume| Some(known.space(facts.view.volume(volume)?)?.held_bytes);
        let publish = |kind: &str, group: &str, message| {
            let news = vec![(kind.to_owned(), group.to_owned(), message)];
            serving.member().broadcast(Operation::News, &news);
            cluster.events().add(cluster.env().wall_millis(), news);
        };
        let protected = space::protect(serving, &pools(&facts), &held, &publish).await;
        if let Err(error) = protected.and(damage::note(serving.member(), &facts).await) {
            tracing::debug!(%error, "cannot check the space and the damage of replication groups; will retry");
        }
    }
}
