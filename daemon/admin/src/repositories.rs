//! Named backup repositories, and the requests that start backups and restores (docs/design/management.md#jobs).

use crate::backup_schedules::scheduler;
use crate::commit::{transact, transact_batch};
use crate::handler::{Admin, Answer, Routes, detached, find_volume, invalid};
use crate::jobs::{self, LastTransfer, Work};
use crate::pages::Page;
use crate::pages::passes;
use crate::paths::Path;
use crate::provision::{self, NewVolume};
use crate::{incomplete, options, paths, tenants, visibility};
use axum::Json;
use axum::extract::Query;
use raft_meta::options::{Changes, ENCRYPT};
use raft_meta::{Creation, Incomplete, MetaState, NEW_VOLUME, Name, NewObject, NodeState};
use xsan_api::op;
use xsan_api::text::name_of_time;
use xsan_api::{
    ApiError, BackupInfo, Caller, CreateBackup, CreateImport, CreateRepository, Done, JobInfo, RepositoryInfo,
    RestoreBackup, RestoreGuest, SourceLocation, command,
};
use xsan_api::{BackupQuery, PageQuery};
use xsan_cluster::ClusterError;
use xsan_scheduler::NamedRepository;
use xsan_types::{ErrorKind, VolumeId};

const REPOSITORIES_MAX: usize = 1000;
const GUEST_NAME_MAX: usize = 255;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_repositories(), list)
        .serve(op::show_repository(), show)
        .serve(op::add_repository(), create)
        .serve(op::remove_repository(), delete)
        .serve(op::list_backups(), list_backups)
        .serve(op::show_backup(), show_backup)
        .serve(op::restore_backup(), restore)
        .serve(op::restore_guest(), restore_guest)
        .serve(op::back_up_volume(), back_up)
}

/// A repository that the caller may use.
fn find(view: &MetaState, caller: &Caller, name: &str) -> Result<NamedRepository, ClusterError> {
    if tenants::of(view, caller)?.is_some_and(|tenant| tenant.repositories.iter().all(|own| own != name)) {
        return Err(NamedRepository::unknown(name).into());
    }
    NamedRepository::find(view, name)
}

fn info(caller: &Caller, name: &str, NamedRepository { place, key_file, .. }: NamedRepository) -> RepositoryInfo {
    let (is_shown, encrypted) = (caller.tenant.is_none(), key_file.is_some());
    RepositoryInfo {
        name: name.to_owned(),
        encrypted,
        place: is_shown.then_some(place),
        key_file: key_file.filter(|_| is_shown),
    }
}

async fn list(admin: Admin, caller: Caller, Query(query): Query<PageQuery>) -> Answer<Vec<RepositoryInfo>> {
    let view = admin.current_view().await;
    let names = view.records::<NamedRepository>(None).map(|(name, _)| name);
    let infos = names.filter_map(|name| Some(info(&caller, name, find(&view, &caller, name).ok()?)));
    Ok(Json(Page::selected_by(&query)?.of(infos, |info| &info.name)))
}

async fn show(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<RepositoryInfo> {
    Ok(Json(info(&caller, &name, find(&*admin.current_view().await, &caller, &name)?)))
}

fn check_new(view: &MetaState, name: &str) -> Result<(), ClusterError> {
    if view.record::<NamedRepository>(None, name.parse::<Name>()?.as_str())?.is_some() {
        return Err(ApiError::new(
            ErrorKind::Exists,
            format!("repository {name} already exists"),
            "choose another name",
        )
        .into());
    }
    if view.records::<NamedRepository>(None).count() >= REPOSITORIES_MAX {
        return invalid(format!("a cluster can have at most {REPOSITORIES_MAX} repositories"));
    }
    Ok(())
}

async fn create(admin: Admin, caller: Caller, Json(request): Json<CreateRepository>) -> Answer<RepositoryInfo> {
    // Preparing it may create it, so refusals come first.
    check_new(&admin.cluster.view(), &request.name)?;
    detached(admin.clone(), async move {
        let repository = scheduler(&admin)?.prepare(&request.place, request.key_file).await?;
        let created = transact(&*admin.cluster, |view, records| {
            check_new(view, &request.name)?;
            records.put(view, None, &request.name, &repository);
            Ok(info(&caller, &request.name, repository.clone()))
        });
        Ok(Json(created.await?))
    })
    .await
}

async fn delete(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let deleted = transact(&*admin.cluster, |view, records| {
        NamedRepository::find(view, &name)?;
        tenants::refuse_used(view, &format!("repository {name}"), |tenant| tenant.repositories.contains(&name))?;
        if let Some((id, _)) = jobs::running(view).find(|(_, job)| job.work.repository() == Some(&name)) {
            return Err(jobs::busy(format!("job {id} uses repository {name}")));
        }
        records.delete::<NamedRepository>(view, None, &name);
        Ok(Done {})
    });
    Ok(Json(deleted.await?))
}

/// The backups that the caller may see. Requests share a listing until a backup ends.
async fn backups(admin: &Admin, caller: &Caller, name: &str) -> Result<Vec<BackupInfo>, crate::handler::Refusal> {
    let view = admin.current_view().await;
    let (repository, tenant) = (find(&view, caller, name)?, tenants::of(&view, caller)?);
    let of_jobs = jobs::ended(&view)
        .filter(|(_, job)| matches!(job.work, Work::Backup { .. }))
        .filter_map(|(_, job)| job.ended_millis);
    let of_schedules = view.backup_schedules.values().filter_map(|it| Some(it.success?.attempt.started_millis));
    let (version, shared) = (of_jobs.chain(of_schedules).fold(0, u64::wrapping_add), admin.clone());
    // The listing serves the next request if this client does not wait for it.
    let listing = detached(admin.clone(), async move {
        let Some(telemetry) = shared.cluster.telemetry() else { return invalid("this process does not run backups") };
        Ok(Json(telemetry.repository(&repository.identity, version, scheduler(&shared)?.backups(&repository)).await))
    });
    let mut backups = Result::clone(&listing.await?.0).map_err(|error| visibility::repository_error(caller, error))?;
    if let Some(tenant) = tenant {
        // An earlier tenant, or another cluster, may have had the same names. An admin may have taken a volume away.
        let is_own =
            |id: VolumeId| view.volume(id).map_or(id >= tenant.first_volume, |it| caller.sees(it.name.as_str()));
        backups.retain(|backup| caller.sees(&backup.volume) && backup.volume_id.map(VolumeId).is_some_and(is_own));
        backups.iter_mut().for_each(|backup| backup.guests.clear());
    }
    Ok(backups)
}

async fn list_backups(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<BackupQuery>,
) -> Answer<Vec<BackupInfo>> {
    let (page, mut backups) = (Page::selected_by(&query)?, backups(&admin, &caller, &name).await?);
    backups.retain(|it| {
        passes(query.volume.as_ref(), Some(&it.volume)) && query.volume_id.is_none_or(|id| it.volume_id == Some(id))
    });
    Ok(Json(page.of(backups, |backup| &backup.id)))
}

async fn show_backup(admin: Admin, caller: Caller, Path((name, id)): Path<(String, String)>) -> Answer<BackupInfo> {
    // Commands show the first eight digits of an ID.
    let mut all = backups(&admin, &caller, &name).await?;
    all.retain(|backup| backup.id == id || id.len() >= 8 && backup.id.starts_with(&id));
    let found = all.pop().filter(|_| all.is_empty());
    let (message, next_step) = (
        format!("repository {name} has no backup {id:?}"),
        format!("see `{}`", command!("backup repository show {}", name)),
    );
    Ok(Json(found.ok_or_else(|| ApiError::new(ErrorKind::NotFound, message, &next_step))?))
}

/// The start of the names of the snapshots that jobs take for a repository. Only admins can create such names.
pub(crate) fn snapshot_prefix(repository: &NamedRepository) -> String {
    format!("backup-{}-", &blake3::hash(repository.identity.as_bytes()).to_hex()[..8])
}

async fn back_up(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<CreateBackup>,
) -> Answer<JobInfo> {
    let (cluster, volume) = (&*admin.cluster, find_volume(&admin.cluster.view(), &name)?.id);
    let started = transact(cluster, |view, records| {
        let repository = find(view, &caller, &request.repository)?;
        incomplete::refuse(view, volume, &name)?;
        xsan_cluster::sources::refuse(view, volume)?;
        if view.encrypts(volume) && repository.key_file.is_none() {
            let message = format!("volume {name} is encrypted, but repository {} is not", request.repository);
            return Err(ApiError::new(ErrorKind::Invalid, message, "use a repository that has a key file").into());
        }
        if let Some((id, _)) = jobs::running(view).find(|(_, job)| job.work.backs_up(volume)) {
            return Err(jobs::busy(format!("job {id} is already backing up volume {name}")));
        }
        let exists = |snapshot: &String| view.snapshot_named(volume, snapshot).is_some();
        let mut names =
            (cluster.time().millis..).step_by(1000).map(|at| snapshot_prefix(&repository) + &name_of_time(at));
        let snapshot = match request.snapshot.as_ref().map(|it| paths::snapshot(view, &name, it)).transpose()? {
            Some(snapshot) if !exists(&snapshot) => {
                return Err(ClusterError::NoSnapshot { volume: name.clone(), snapshot });
            }
            given => given.or_else(|| names.find(|name| !exists(name))).unwrap_or_default(),
        };
        let root = view.snapshot_named(volume, &snapshot).map(|(pin, _)| pin.segment.number);
        let work = Work::Backup { volume, repository: request.repository.clone(), snapshot, root };
        let job = jobs::add(cluster, view, records, &caller, work, &name)?;
        records.put(view, Some(volume), "", &LastTransfer(job.id.clone()));
        Ok(job)
    });
    Ok(Json(started.await?))
}

async fn restore(
    admin: Admin,
    caller: Caller,
    Path((repository, id)): Path<(String, String)>,
    Json(request): Json<RestoreBackup>,
) -> Answer<JobInfo> {
    let Json(backup) = show_backup(admin.clone(), caller.clone(), Path((repository.clone(), id))).await?;
    let (cluster, view, name) = (&*admin.cluster, admin.cluster.view(), request.name.parse::<Name>()?);
    let source = backup.volume_id.and_then(|id| view.volume(VolumeId(id)));
    tenants::check_name(&view, &caller, name.as_str(), Some(source.map_or(&backup.volume, |it| it.name.as_str())))?;
    // Only the tenant's own listing shows that a backup of a deleted volume is its own.
    if source.is_none() && caller.tenant.is_none() {
        tenants::check_name(&view, &caller, name.as_str(), Some(""))?;
    }
    if request.instant {
        let named = find(&view, &caller, &repository)?;
        let NamedRepository { place, key_file, .. } = named.clone();
        let RestoreBackup { name, pool, policy, encrypt, labels, .. } = request;
        let source = SourceLocation::Backup { place, key_file, id: backup.id.clone() };
        let request = CreateImport {
            name: name.clone(),
            source,
            size: None,
            pool,
            policy,
            encrypt,
            allow_plain: false,
            incomplete: None,
        };
        return detached(admin.clone(), async move {
            let hide = |error| visibility::repository_error(&caller, error);
            let opened = scheduler(&admin)?.open(&named).await.map_err(hide)?;
            let job = crate::sources::create(admin.clone(), caller.clone(), request, labels).await?;
            opened.restore_traits(backup.id, name).await.map_err(hide)?;
            Ok(job)
        })
        .await;
    }
    let pool = provision::pool(&view, &caller, request.pool.as_deref(), request.policy.as_deref(), None)?;
    let (policy, size) =
        (provision::policy(&view, &caller, request.policy.as_deref())?, provision::volume_bytes(backup.size)?);
    let options: Changes =
        (request.encrypt || backup.was_encrypted).then_some((ENCRYPT, Some(1))).into_iter().collect();
    // 53 bits survive every JSON parser.
    let token = cluster.env().random() >> 11;
    let mark = Some(Incomplete { token, operation: "restore".to_owned() });
    let creation =
        Creation { name, object: NewObject::Volume { pool, size, ack: None, policy, mark, address: None }, options };
    let content = provision::restored(&view, &caller, source.map(|it| it.id), backup.was_restricted);
    let original = backup.volume_id.map(xsan_types::VolumeId);
    let new =
        NewVolume { backup: Some(backup.id.clone()), original, ..NewVolume::new(creation, content, request.labels) };
    new.plan(&view)?;
    options::check_supported(cluster, &new.creation.options).await?;
    cluster.serving().inspect(|serving| serving.expect_writer(token, None));
    let work = Work::Restore { repository, backup: backup.id, token };
    let started = transact_batch(cluster, |view, records, batch| {
        *records = new.plan(view)?.1;
        batch.push(new.creation.clone());
        let job = jobs::add(cluster, view, records, &caller, work.clone(), &request.name)?;
        records.put(view, Some(NEW_VOLUME), "", &LastTransfer(job.id.clone()));
        Ok(job)
    });
    Ok(Json(started.await?))
}

async fn restore_guest(
    admin: Admin,
    caller: Caller,
    Path((repository, id)): Path<(String, String)>,
    Json(request): Json<RestoreGuest>,
) -> Answer<JobInfo> {
    let (cluster, all) = (&*admin.cluster, backups(&admin, &caller, &repository).await?);
    let Some(backup) = all.iter().flat_map(|backup| &backup.guests).find(|guest| guest.id == id) else {
        let message = format!("repository {repository} has no backup {id:?} of a guest");
        return Err(ApiError::new(ErrorKind::NotFound, message, "use an ID from the `guests` of its backups").into());
    };
    if backup.is_proxmox {
        let restore = command!("virt restore {} --from {}", id, find(&cluster.view(), &caller, &repository)?.place);
        let message = "the daemon cannot write the configuration of Proxmox VE";
        return Err(ApiError::new(ErrorKind::Invalid, message, &format!("run `{restore}` on a host")).into());
    }
    if [&request.name, &request.suffix].into_iter().flatten().any(|text| text.is_empty() || text.len() > GUEST_NAME_MAX)
    {
        return invalid(format!("a name or a suffix must have 1 to {GUEST_NAME_MAX} bytes"));
    }
    let node =
        request.node.as_ref().map(|name| crate::nodes::find_node(&admin, name)).transpose()?.or(cluster.own_node());
    let subject = format!("guest {}", request.name.as_ref().unwrap_or(&backup.guest));
    let started = transact_batch(cluster, |view, records, batch| {
        xsan_cluster::witness::refuse(view, node)?;
        if let Some(node) = node.and_then(|node| view.node(node)).filter(|node| node.state == NodeState::Down) {
            return Err(ApiError::new(
                ErrorKind::Invalid,
                format!("node {} is down", node.name),
                "choose another host",
            )
            .into());
        }
        provision::pool(view, &caller, request.pool.as_deref(), request.policy.as_deref(), None)?;
        provision::policy(view, &caller, request.policy.as_deref())?;
        // Release 0.3.0 cannot read the job.
        view.raise_command(raft_meta::format::GUESTS_SINCE).into_iter().for_each(|raise| batch.push(raise));
        let request = serde_json::to_string(&request).unwrap_or_default();
        let work = Work::RestoreGuest {
            repository: repository.clone(),
            backup: id.clone(),
            node,
            request,
            warnings: Vec::new(),
        };
        jobs::add(cluster, view, records, &caller, work, &subject)
    });
    Ok(Json(started.await?))
}
