//! The routes that consoles poll. Their requests share what is fetched from other hosts (docs/design/management.md#telemetry).

use crate::cluster::Daemon;
use crate::handler::{Admin, Answer, Routes, detached, find_device, find_pool, find_volume, invalid, plan};
use crate::nodes::find_node;
use crate::paths::Path;
use crate::{clients, policies, pools, snapshots, status, trash};
use axum::Json;
use axum::extract::Query;
use raft_meta::MetaState;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::op;
use xsan_api::{
    Caller, Explanation, Feasibility, History, LibvirtDisk, NodeStatus, Outlook, Overview, PoolStatus, Schemes,
    TrashedVolume, VolumeActivity, VolumeBackups,
};
use xsan_api::{HistoryQuery, SchemesQuery, WhatIfQuery};
use xsan_cluster::backup_tasks::scheduled_volumes;
use xsan_cluster::{ClusterError, Facts};
use xsan_telemetry::Subject;
use xsan_telemetry::snapshot::Snapshot;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::overview(), overview)
        .serve(op::overview_what_if(), what_if)
        .serve(op::overview_trash(), list_trash)
        .serve(op::cluster_history(), history)
        .serve(op::volume_history(), volume_history)
        .serve(op::pool_history(), pool_history)
        .serve(op::node_history(), node_history)
        .serve(op::pool_status(), pool_status)
        .serve(op::node_status(), node_status)
        .serve(op::can_drain(), can_drain)
        .serve(op::can_evacuate(), can_evacuate)
        .serve(op::compare_schemes(), schemes)
        .serve(op::volume_activity(), activity)
        .serve(op::volume_backups(), backups)
        .serve(op::libvirt_disk(), libvirt)
}

/// Lets the next request see a change that was made through this process.
pub(super) fn note_change(admin: &Admin) {
    admin.cluster.telemetry().inspect(|telemetry| telemetry.note_change());
}

pub(super) async fn snapshot(admin: &Admin) -> Arc<Snapshot> {
    let cluster = &*admin.cluster;
    let fetch = |previous: Option<Arc<Snapshot>>| async move {
        let taken = cluster.env().now();
        let facts = cluster.facts().await;
        let mut status = status::of_facts(cluster, &facts, &admin.nbd).await;
        status::check_key_sources(cluster, &mut status).await;
        let overview = xsan_control::status::overview(&facts, cluster.own_node(), status, policies::infos(&facts.view));
        Snapshot::new(taken, facts, overview, previous.as_deref())
    };
    match cluster.telemetry() {
        Some(telemetry) => telemetry.snapshot(fetch).await,
        None => Arc::new(fetch(None).await),
    }
}

/// A snapshot in which `find` has the same result as in the current metadata, so that an old one never hides an object.
async fn snapshot_with<T: PartialEq>(admin: &Admin, find: impl Fn(&MetaState) -> T) -> Arc<Snapshot> {
    let shared = snapshot(admin).await;
    if find(&shared.facts.view) == find(&admin.cluster.view()) {
        return shared;
    }
    note_change(admin);
    snapshot(admin).await
}

async fn snapshot_with_volume(admin: &Admin, name: &str) -> Arc<Snapshot> {
    snapshot_with(admin, |view| find_volume(view, name).ok().map(|volume| volume.id)).await
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

async fn overview(admin: Admin, caller: Caller) -> Answer<Overview> {
    let snapshot = snapshot(&admin).await;
    let age_millis = millis(admin.cluster.env().now().since(snapshot.taken));
    let now_millis = admin.cluster.time().millis;
    let mutes = xsan_notify::settings::mutes(&admin.cluster.view(), now_millis);
    let mut overview = Overview { age_millis, now_millis: Some(now_millis), mutes, ..snapshot.overview.clone() };
    overview.status.volumes.iter_mut().for_each(|volume| crate::visibility::volume(&caller, volume));
    Ok(Json(overview))
}

async fn pool_status(admin: Admin, Path(name): Path<String>) -> Answer<PoolStatus> {
    let snapshot = snapshot_with(&admin, |view| find_pool(view, &name).ok().map(|pool| pool.id)).await;
    Ok(Json(snapshot.overview.status.pool(&name)?.clone()))
}

async fn node_status(admin: Admin, Path(name): Path<String>) -> Answer<NodeStatus> {
    let snapshot = snapshot_with(&admin, |view| view.nodes.values().any(|node| node.name.as_str() == name)).await;
    Ok(Json(snapshot.overview.status.node(&name)?.clone()))
}

async fn feasibility(
    admin: &Admin,
    check: impl FnOnce(&Facts) -> Result<(), ClusterError> + Send + 'static,
) -> Answer<Feasibility> {
    let snapshot = snapshot(admin).await;
    let refusal = move || check(&snapshot.facts).err().map(Into::into);
    Ok(Json(Feasibility { refusal: plan(&*admin.cluster, refusal).await }))
}

async fn can_drain(admin: Admin, Path(name): Path<String>) -> Answer<Feasibility> {
    let node = find_node(&admin, &name)?;
    feasibility(&admin, move |facts| crate::nodes::check_drain(facts, node, &name)).await
}

async fn can_evacuate(admin: Admin, Path(id): Path<String>) -> Answer<Feasibility> {
    let device = find_device(&admin, &id)?;
    feasibility(&admin, move |facts| crate::give_up::check_fit(facts, &[device].into())).await
}

async fn what_if(admin: Admin, Query(query): Query<WhatIfQuery>) -> Answer<Outlook> {
    let names = query.lose.split(',').filter(|name| !name.is_empty());
    let lost: BTreeSet<_> = names.map(|name| find_node(&admin, name)).collect::<Result<_, _>>()?;
    let snapshot = snapshot(&admin).await;
    Ok(Json(plan(&*admin.cluster, move || xsan_control::what_if::outlook(&snapshot.facts, &lost)).await))
}

async fn list_trash(admin: Admin) -> Answer<Vec<TrashedVolume>> {
    let facts = &snapshot(&admin).await.facts;
    Ok(Json(trash::infos(&facts.view, facts, None, admin.cluster.time().millis)))
}

async fn history_of(admin: &Admin, subject: Option<Subject>, query: HistoryQuery) -> Answer<History> {
    Ok(Json(History::clone(&*admin.cluster.daemon()?.telemetry.history_of(subject, query.range).await)))
}

async fn history(admin: Admin, Query(query): Query<HistoryQuery>) -> Answer<History> {
    history_of(&admin, None, query).await
}

async fn volume_history(admin: Admin, Path(name): Path<String>, Query(query): Query<HistoryQuery>) -> Answer<History> {
    history_of(&admin, Some(Subject::Volume(find_volume(&admin.cluster.view(), &name)?.id)), query).await
}

async fn pool_history(admin: Admin, Path(name): Path<String>, Query(query): Query<HistoryQuery>) -> Answer<History> {
    history_of(&admin, Some(Subject::Pool(find_pool(&admin.cluster.view(), &name)?.id)), query).await
}

async fn node_history(admin: Admin, Path(name): Path<String>, Query(query): Query<HistoryQuery>) -> Answer<History> {
    history_of(&admin, Some(Subject::Node(find_node(&admin, &name)?)), query).await
}

async fn schemes(admin: Admin, Query(SchemesQuery { failure_domain, class }): Query<SchemesQuery>) -> Answer<Schemes> {
    pools::check_domain(failure_domain)?;
    let snapshot = snapshot(&admin).await;
    let class = crate::classes::of_pool(class.as_deref())?;
    let view = &snapshot.facts.view;
    if let Some(class) =
        class.as_ref().filter(|class| !view.devices.keys().any(|id| view.is_in_class(*id, Some(class))))
    {
        return invalid(format!("no device has the class {class}; see `xsan device list`"));
    }
    let compare = move || {
        xsan_control::schemes::compare_in(&snapshot.facts, failure_domain, class.as_ref(), pools::default_scheme)
    };
    Ok(Json(plan(&*admin.cluster, compare).await))
}

async fn activity(admin: Admin, Path(name): Path<String>) -> Answer<VolumeActivity> {
    let snapshot = snapshot_with_volume(&admin, &name).await;
    let (facts, status, baseline) = (&snapshot.facts, &snapshot.overview.status, snapshot.baseline());
    let volume = find_volume(&facts.view, &name)?;
    Ok(Json(VolumeActivity {
        clients: clients::of_volume(facts, volume.id),
        snapshots: snapshots::list::infos(&facts.view, volume, None),
        latency: baseline.and_then(|(_, before)| Explanation::between(before, status, &name).ok()),
        measured_millis: baseline.map_or(0, |(time, _)| millis(time)),
    }))
}

async fn backups(admin: Admin, Path(name): Path<String>) -> Answer<VolumeBackups> {
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?.id;
    // The listing serves the next request if this client does not wait for it.
    detached(admin.clone(), async move {
        let (Daemon { telemetry, scheduler, .. }, mut found) = (admin.cluster.daemon()?, VolumeBackups::default());
        let schedules: Vec<_> = view
            .backup_schedules
            .values()
            .filter(|it| !it.settings.is_local() && scheduled_volumes(&view, it).contains(&volume))
            .collect();
        for schedule in schedules {
            match &*telemetry.backups(schedule, scheduler.list(&schedule.settings)).await {
                Ok(backups) => found.backups.extend(backups.get(&volume).into_iter().flatten().cloned()),
                Err(error) => found.errors.push(error.clone()),
            }
        }
        found.backups.sort_by(|one, other| (one.made_at_millis, &one.id).cmp(&(other.made_at_millis, &other.id)));
        // Schedules can share a repository.
        found.backups.dedup_by(|one, other| one.id == other.id);
        Ok(Json(found))
    })
    .await
}

async fn libvirt(admin: Admin, Path(name): Path<String>) -> Answer<LibvirtDisk> {
    let status = &snapshot_with_volume(&admin, &name).await.overview.status;
    let volume = status.volume(&name).map_err(|_| ClusterError::NoVolume(name.clone()))?;
    let access = xsan_access::grants::describe(&admin.cluster.view(), &name)?;
    match xsan_virt::disk::nbd(status, volume, &access, "vda") {
        Ok(xml) => Ok(Json(LibvirtDisk { xml })),
        Err(error) => invalid(error.to_string()),
    }
}
