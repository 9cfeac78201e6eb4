//! Deleting volumes, and restoring them from the trash.

use super::clients::{commit_unless_opened, refuse_mapped_snapshots, while_unused};
use super::handler::{Admin, Answer, Routes, detached, find_volume};
use super::snapshots::{delete_all, locked_snapshot, refuse_read};
use crate::cluster::Cluster;
use crate::commit::{self, commit};
use crate::lease;
use crate::pages::Page;
use crate::paths::Path;
use crate::{incomplete, jobs, tenants, visibility};
use axum::Json;
use axum::extract::Query;
use raft_meta::options::{SPACE_RESERVATION, Target};
use raft_meta::{Batch, MetaError, MetaState, Name, TrashCommand, Trashed, Volume};
use xsan_api::TrashQuery;
use xsan_api::op;
use xsan_api::{ApiError, Caller, Done, PurgeVolume, Severity, command};
use xsan_api::{DeleteVolume, DeletedVolume, RestoreVolume, RestoredVolume, TrashedVolume};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_cluster::reserve::limits_in_use;
use xsan_cluster::{ClusterError, refused};
use xsan_control::status::trash_condition;
use xsan_control::trash::{PASS_SECONDS, SHORT_PERCENT};
use xsan_types::{ErrorKind, VolumeId};

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_trash(), list)
        .serve(op::show_trashed(), show)
        .serve(op::restore_volume(), restore_volume)
        .serve(op::purge_volume(), purge_volume)
}

pub(super) async fn delete_volume(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<DeleteVolume>,
) -> Answer<DeletedVolume> {
    let DeleteVolume { force, now, .. } = request;
    if now {
        tenants::check_purge(&admin.cluster.view(), &caller)?;
    }
    let (cluster, view) = (&*admin.cluster, admin.cluster.view());
    let live = find_volume(&view, &name).inspect(|volume| commit::bind_name(volume)).ok();
    live.map_or(Ok(()), |volume| xsan_cluster::replicas::refuse(&view, volume.id))?;
    let clients = match live {
        Some(volume) if force => crate::clients::of_volume(&cluster.facts_of(&|_| Some(volume.id)).await, volume.id),
        Some(volume) => jobs::refuse_transfer(&view, volume).map(|()| Vec::new())?,
        None => Vec::new(),
    };
    // A volume in the trash is given up with one command.
    if now && live.is_some() {
        commit::begin(cluster).await?;
    }
    let kept_seconds = delete(cluster, &name, request).await.map_err(|error| {
        let advice = error.deletion_advice(request, live.is_none());
        let error = ApiError::from(error);
        visibility::deletion_error(&caller, ApiError { next_step: advice.or(error.next_step), ..error })
    })?;
    let is_short_of_room = kept_seconds.is_some() && is_short_of_room(&admin, &name).await;
    Ok(Json(DeletedVolume { kept_seconds, is_short_of_room, clients, ..DeletedVolume::default() }))
}

/// Of the pool of a volume in the trash.
async fn is_short_of_room(admin: &Admin, name: &str) -> bool {
    let is_short = |facts: Facts, percent: fn(&PoolCapacity) -> u64| {
        let known = Known::new(&facts.view, facts.reports());
        let pool = admin.cluster.view().trashed_named(name).and_then(|volume| facts.view.pools.get(&volume.pool));
        // One that is gone already went for that reason.
        pool.is_none_or(|pool| {
            let of_limits = limits_in_use(&facts.view)
                .filter(|(other, _)| facts.view.share_devices(pool.id, other.id))
                .map(|(_, limit)| 100_u64.saturating_sub(limit.percent(limit.free_bytes)));
            of_limits.fold(percent(&PoolCapacity::of(&facts.view, &known, pool)), u64::max) >= SHORT_PERCENT
        })
    };
    is_short(crate::status::device_facts(&*admin.cluster).await, PoolCapacity::taken_percent)
        && is_short(admin.cluster.facts().await, |space| space.budget.least_percent())
}

fn info(
    view: &MetaState,
    known: Option<&Known<'_>>,
    volume: &Volume,
    trashed: &Trashed,
    now_millis: u64,
) -> TrashedVolume {
    let clones = view.readers_of(volume.id).into_iter().filter_map(|clone| view.volume(clone));
    TrashedVolume {
        name: volume.name.to_string(),
        id: volume.id.0,
        pool: view.pools.get(&volume.pool).map_or_else(String::new, |pool| pool.name.to_string()),
        size: volume.register().size,
        stored_bytes: known.and_then(|known| known.space(volume)).map(|space| space.stored_bytes),
        snapshots: view.snapshots_of(volume.id).count(),
        deleted_millis: trashed.deleted_millis,
        seconds_left: trashed.left_seconds.into(),
        clones: clones.map(|clone| clone.name.to_string()).collect(),
        locked_until_millis: Some(view.locked_until(volume.id)).filter(|until| *until > now_millis),
        condition: known.and_then(|known| trash_condition(view, known, volume)),
    }
}

/// A page, and the list of a tenant, come from the metadata alone. They have neither stored bytes nor conditions.
async fn list(admin: Admin, caller: Caller, Query(query): Query<TrashQuery>) -> Answer<Vec<TrashedVolume>> {
    let (page, now_millis) = (Page::selected_by(&query)?, admin.cluster.time().millis);
    let volumes = match &query.name {
        Some(name) => named(&admin, name).await.into_iter().collect(),
        None if page.is_paged() || caller.tenant.is_some() => {
            let view = admin.current_view().await;
            let ids =
                page.volumes(view.trash_names(), &caller).filter(|(name, _)| page.contains(name)).take(page.limit);
            ids.filter_map(|(_, id)| Some(info(&view, None, view.volume(id)?, view.trash.get(&id)?, now_millis)))
                .collect()
        }
        None => {
            let facts = admin.cluster.facts().await;
            infos(&admin.cluster.view(), &facts, None, now_millis)
        }
    };
    let volumes = volumes.into_iter().filter(|volume| caller.sees(&volume.name) && page.contains(&volume.name));
    Ok(Json(volumes.map(|volume| visibility::trashed(&caller, volume)).collect()))
}

async fn named(admin: &Admin, name: &str) -> Option<TrashedVolume> {
    let facts = admin.cluster.facts_of(&|view| Some(view.trashed_named(name)?.id)).await;
    infos(&admin.cluster.view(), &facts, Some(name), admin.cluster.time().millis).pop()
}

async fn show(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<TrashedVolume> {
    let volume = named(&admin, &name).await.ok_or(ClusterError::NotInTrash(name))?;
    Ok(Json(visibility::trashed(&caller, volume)))
}

/// The trashed volumes of `facts`, or the one with this name. `view` has all volumes.
pub(super) fn infos(view: &MetaState, facts: &Facts, name: Option<&str>, now_millis: u64) -> Vec<TrashedVolume> {
    let known = Known::new(&facts.view, facts.reports());
    let volumes = facts.view.live_volumes().filter(|it| name.is_none_or(|name| it.name.as_str() == name));
    let infos = volumes.filter_map(|it| Some(info(view, Some(&known), it, facts.view.trash.get(&it.id)?, now_millis)));
    let mut infos: Vec<TrashedVolume> = infos.collect();
    infos.sort_by_key(|volume| volume.deleted_millis);
    infos
}

async fn restore_volume(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<RestoreVolume>,
) -> Answer<RestoredVolume> {
    let view = admin.cluster.view();
    if let Some((volume, new)) = view.trashed_named(&name).zip(request.name.as_ref()) {
        super::guests::check_name(&caller, &view, volume.id, new)?;
        super::backup_schedules::check_rename(&caller, &view, volume.id)?;
    }
    if let Some(new) = &request.name {
        tenants::check_name(&view, &caller, new, Some(&name))?;
    }
    let (name, lost_address) = restore(&*admin.cluster, &name, request).await?;
    let mut warning = data_error(&admin, &name).await;
    visibility::text(&caller, &mut warning);
    let view = admin.cluster.view();
    let warning =
        warning.or_else(|| Some(incomplete::refuse(&view, view.volume_named(&name)?.id, &name).err()?.to_string()));
    Ok(Json(RestoredVolume { name, lost_address, warning }))
}

/// What is known to be wrong with the data of a restored volume.
async fn data_error(admin: &Admin, name: &str) -> Option<String> {
    let facts = admin.cluster.facts_of(&|view| Some(view.volume_named(name)?.id)).await;
    let known = Known::new(&facts.view, facts.reports());
    let condition = trash_condition(&facts.view, &known, facts.view.volume_named(name)?)?;
    (condition.severity == Severity::Error).then_some(condition.message)
}

async fn purge_volume(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<PurgeVolume>,
) -> Answer<Done> {
    tenants::check_purge(&admin.cluster.view(), &caller)?;
    detached(admin.clone(), async move {
        let view = admin.cluster.view();
        let volume = view.trashed_named(&name).filter(|volume| volume.id.0 == request.id);
        let volume = volume.ok_or_else(|| ClusterError::NotInTrash(name.clone()))?;
        let deleted = delete_trashed(&*admin.cluster, &view, volume).await;
        deleted.map_err(|error| visibility::deletion_error(&caller, error.into()))?;
        Ok(Json(Done {}))
    })
    .await
}

/// How long a volume can be had back at least.
const KEPT_SECONDS: u64 = 24 * 3600;

/// Deletes a volume. Returns for how many seconds the trash keeps it, unless it is deleted permanently.
pub async fn delete(cluster: &dyn Cluster, name: &str, how: DeleteVolume) -> Result<Option<u64>, ClusterError> {
    let view = cluster.view();
    let Ok(volume) = find_volume(&view, name) else {
        let trashed = view.trashed_named(name).filter(|it| how.now && commit::may_mean(it));
        let trashed = trashed.ok_or_else(|| ClusterError::NoVolume(name.to_owned()))?;
        return delete_trashed(cluster, &view, trashed).await.map(|()| None);
    };
    commit::bind_name(volume);
    let deletion = async {
        match how.now {
            true => delete_permanently(cluster, volume, how).await.map(|()| None),
            false => put(cluster, &view, volume, how).await.map(Some),
        }
    };
    if how.force {
        // It can wait for a host that does not respond, and the present clients do not stop it.
        let deletion = lease::cancellable(cluster, deletion);
        let Some(serving) = cluster.serving() else { return deletion.await };
        return serving.run_forced(volume.id, deletion).await;
    }
    refuse_mapped_snapshots(cluster, volume, None).await?;
    while_unused(cluster, volume, |clients| ClusterError::InUse { name: name.to_owned(), clients }, deletion).await
}

async fn delete_permanently(cluster: &dyn Cluster, volume: &Volume, how: DeleteVolume) -> Result<(), ClusterError> {
    let had_snapshots = cluster.view().snapshots_of(volume.id).next().is_some();
    delete_all(cluster, volume.name.as_str(), how).await?;
    cluster.vacate(volume.id, how.force).await?;
    let mut outcome = cluster.retire(volume.id).await;
    if had_snapshots && let Err(ClusterError::Api(refusal)) = &mut outcome {
        refusal.message.push_str("; its snapshots have already been deleted");
    }
    outcome
}

async fn delete_trashed(cluster: &dyn Cluster, view: &MetaState, volume: &Volume) -> Result<(), ClusterError> {
    refuse_read(view, volume)?;
    let now_millis = cluster.time().confirmed_millis;
    match commit(cluster, TrashCommand::GiveUp { volume: volume.id, now_millis }, &Done {}).await {
        Ok(_) => {}
        Err(ClusterError::Meta(MetaError::SnapshotLocked(_))) => return Err(locked_snapshot(cluster, view, volume)),
        Err(error) => return Err(error),
    }
    match cluster.retire(volume.id).await {
        // The leader also deletes what was given up, and may be faster.
        Err(error) if error.kind() != xsan_types::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

async fn put(cluster: &dyn Cluster, view: &MetaState, volume: &Volume, how: DeleteVolume) -> Result<u64, ClusterError> {
    let (id, count) = (volume.id, view.snapshots_of(volume.id).count());
    if count > 0 && !how.with_snapshots {
        return Err(ClusterError::HasSnapshots { name: volume.name.to_string(), count });
    }
    cluster.vacate(id, how.force).await?;
    let now_millis = cluster.time().millis;
    let kept_seconds = kept_seconds(view, id, now_millis);
    // Time that passed before it came may be counted for it as well, once.
    let seconds = u32::try_from(kept_seconds + u64::from(PASS_SECONDS)).unwrap_or(u32::MAX);
    let response = DeletedVolume { kept_seconds: Some(kept_seconds), ..DeletedVolume::default() };
    commit_unless_opened(cluster, id, TrashCommand::Put { volume: id, now_millis, seconds }.into(), &response).await?;
    cluster.close_trashed(id).await;
    Ok(kept_seconds)
}

/// A locked snapshot keeps its volume until its date. That is counted like the rest, so that no clock that jumps ends it.
fn kept_seconds(view: &MetaState, volume: VolumeId, now_millis: u64) -> u64 {
    view.locked_until(volume).saturating_sub(now_millis).div_ceil(1000).max(KEPT_SECONDS)
}

/// Restores a volume from the trash. Returns its name, and its service address if another volume has that by now.
pub async fn restore(
    cluster: &dyn Cluster,
    name: &str,
    request: RestoreVolume,
) -> Result<(String, Option<String>), ClusterError> {
    let view = cluster.view();
    let volume = view.trashed_named(name).filter(|it| commit::may_mean(it));
    let volume = volume.ok_or_else(|| ClusterError::NotInTrash(name.to_owned()))?.id;
    let new_name: Name = request.name.unwrap_or_else(|| name.to_owned()).parse()?;
    let taken = || {
        let next_step = format!("restore it under another name: `{}`", command!("volume restore {} --as NEW", name));
        refused(ErrorKind::Exists, format!("volume {:?} already exists", new_name.as_str()), next_step)
    };
    if view.volume_named(new_name.as_str()).is_some() {
        return Err(taken());
    }
    let response = RestoredVolume { name: new_name.to_string(), lost_address: None, warning: None };
    let mut steps = vec![TrashCommand::Restore { volume, name: new_name.clone() }.into()];
    if request.no_space_reservation && view.has_space_reservations() {
        steps.extend(view.option_commands(Target::Volume(volume), [(SPACE_RESERVATION, Some(0))].into()));
    }
    match commit(cluster, Batch::from_iter(steps), &response).await {
        Ok(_) => {}
        Err(ClusterError::Api(refusal)) if refusal.error_kind() == ErrorKind::NoSpace => {
            let next_step =
                format!("restore it without one: `{}`", command!("volume restore {} --no-space-reservation", name));
            return Err(ApiError { next_step: Some(next_step), ..refusal }.into());
        }
        Err(ClusterError::Meta(MetaError::NameTaken)) => return Err(taken()),
        Err(ClusterError::Meta(MetaError::NoVolume(_))) => return Err(ClusterError::NotInTrash(name.to_owned())),
        Err(error) => return Err(error),
    }
    cluster.catch_up().await;
    let address = view.trash.get(&volume).and_then(|trashed| trashed.address.as_ref());
    let lost = address.filter(|_| !cluster.view().addresses.contains_key(&volume));
    Ok((new_name.to_string(), lost.map(ToString::to_string)))
}
