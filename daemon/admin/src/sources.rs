//! Volumes that are used while a job copies their source (docs/design/sources.md).

use crate::backup_schedules::scheduler;
use crate::commit::{transact, transact_batch};
use crate::handler::{Admin, Answer, Routes, detached, find_volume, invalid};
use crate::jobs::{self, Work};
use crate::options;
use crate::paths::Path;
use crate::provision::{self, NewVolume};
use axum::Json;
use raft_meta::options::{Changes, ENCRYPT};
use raft_meta::{Command, Creation, MetaState, NEW_VOLUME, NewObject, SafeguardCommand};
use xsan_access::defaults::Content;
use xsan_api::op;
use xsan_api::{
    ApiError, Caller, CreateImport, Done, ErrorCode, GiveUpSource, JobInfo, Labels, MoveSource, SourceLocation, command,
};
use xsan_cluster::ClusterError;
use xsan_cluster::sources::{CopiedBy, Source, job_of};
use xsan_scheduler::Inspected;
use xsan_types::{ErrorKind, VolumeId, format_bytes};

/// The largest source: 1 PiB.
const SOURCE_BYTES_MAX: u64 = 1 << 50;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::import_volume(), import)
        .serve(op::move_source(), relocate)
        .serve(op::give_up_source(), give_up)
}

async fn import(admin: Admin, caller: Caller, Json(request): Json<CreateImport>) -> Answer<JobInfo> {
    create(admin, caller, request, Labels::default()).await
}

/// The caller is an admin, or may restore this backup of a named repository under this name.
pub(crate) async fn create(admin: Admin, caller: Caller, request: CreateImport, labels: Labels) -> Answer<JobInfo> {
    let (view, name) = (admin.cluster.view(), request.name.parse::<raft_meta::Name>()?);
    let pool = provision::pool(&view, &caller, request.pool.as_deref(), request.policy.as_deref(), None)?;
    let policy = provision::policy(&view, &caller, request.policy.as_deref())?;
    xsan_cluster::witness::refuse(&view, admin.cluster.own_node())?;
    if view.volume_named(name.as_str()).is_some() {
        return Err(ClusterError::VolumeExists(request.name).into());
    }
    detached(admin.clone(), async move {
        let (cluster, scheduler) = (&*admin.cluster, scheduler(&admin)?);
        let hide = |error: ClusterError| crate::visibility::repository_error(&caller, error.into());
        let Inspected { location, identity, backup } =
            scheduler.inspect_source(request.source.clone(), None).await.map_err(hide)?;
        let original = backup.as_ref().filter(|it| it.cluster == view.cluster).and_then(|it| view.volume(it.volume));
        let was_encrypted = backup.as_ref().is_some_and(|it| {
            xsan_control::backups::plain::was_encrypted(&view, original.map(|it| it.id), it.provenance.was_encrypted)
        });
        let encrypts = request.encrypt || was_encrypted && !request.allow_plain;
        let options: Changes = encrypts.then_some((ENCRYPT, Some(1))).into_iter().collect();
        let size = volume_size(identity.bytes, request.size)?;
        let mark = crate::incomplete::of_new_volume(&admin, request.incomplete.clone())?;
        let object = NewObject::Volume { pool, size, ack: None, policy, mark, address: None };
        let content = backup.as_ref().map_or(Content::Empty, |backup| {
            provision::restored(&view, &caller, original.map(|it| it.id), backup.provenance.was_restricted)
        });
        let original = backup.as_ref().filter(|it| it.cluster == view.cluster).map(|it| it.volume);
        let new = NewVolume { original, ..NewVolume::new(Creation { name, object, options }, content, labels) };
        new.plan(&view)?;
        options::check_supported(cluster, &new.creation.options).await?;
        let (node, hold) = (cluster.own_node(), cluster.env().random_u128());
        let source = Source { location, node, identity, hold, is_given_up: false };
        // The job reports a repository that cannot be written, and tries again.
        if let Err(error) = scheduler.hold_source(&source, true).await
            && error.error_kind() == ErrorKind::NotFound
        {
            return Err(hide(error.into()).into());
        }
        let started = transact_batch(cluster, |view, records, batch| {
            *records = new.plan(view)?.1;
            batch.push(new.creation.clone());
            let job = jobs::add(cluster, view, records, &caller, Work::Fetch { hold }, &request.name)?;
            records.put(view, None, &job.id, &source);
            records.put(view, Some(NEW_VOLUME), "", &CopiedBy(job.id.clone()));
            Ok(job)
        });
        Ok(Json(started.await?))
    })
    .await
}

fn volume_size(source_bytes: u64, asked: Option<u64>) -> Result<u64, ClusterError> {
    let source = format_bytes(source_bytes);
    if source_bytes == 0 || source_bytes > SOURCE_BYTES_MAX {
        return invalid(format!("the source has {source}; it must have 1 byte to {}", format_bytes(SOURCE_BYTES_MAX)));
    }
    if let Some(asked) = asked.filter(|asked| *asked < source_bytes) {
        return invalid(format!("the source ({source}) is larger than the requested size ({})", format_bytes(asked)));
    }
    provision::volume_bytes(asked.unwrap_or(source_bytes))
}

/// A volume, its job, and its source.
fn find(view: &MetaState, name: &str) -> Result<(VolumeId, String, Source), ClusterError> {
    let volume = find_volume(view, name)?.id;
    let found = job_of(view, volume).and_then(|job| Some((volume, Source::of_job(view, &job)?, job)));
    let none = || ApiError::new(ErrorKind::NotFound, format!("volume {name} does not depend on a source"), "");
    Ok(found.map(|(volume, source, job)| (volume, job, source)).ok_or_else(none)?)
}

async fn relocate(admin: Admin, Path(name): Path<String>, Json(request): Json<MoveSource>) -> Answer<Done> {
    let (cluster, view) = (&*admin.cluster, admin.current_view().await);
    xsan_cluster::witness::refuse(&view, cluster.own_node())?;
    let (_, job, original) = find(&view, &name)?;
    let Inspected { location, identity, .. } =
        scheduler(&admin)?.inspect_source(request.source, Some(&original)).await?;
    let path =
        |it: &SourceLocation| if let SourceLocation::Image { path, .. } = it { Some(path.clone()) } else { None };
    let is_same = original.node == cluster.own_node() && path(&location) == path(&original.location);
    // The samples can miss a change that its modification time has revealed.
    if is_same && identity.files != original.identity.files {
        let message = format!("{location} has changed since the import began");
        let next_step = "name an unchanged copy; if this file has its former content again, rename it first";
        return Err(ApiError::new(ErrorKind::Invalid, message, next_step).into());
    }
    let moved = Source { location, identity, node: cluster.own_node(), ..original };
    let changed = transact(cluster, |view, records| {
        match Source::of_job(view, &job) {
            // Some blocks may be zeroes already.
            Some(source) if source.is_given_up => return invalid(format!("the source of volume {name} was given up")),
            Some(_) => records.put(view, None, &job, &moved),
            None => {}
        }
        Ok(Done {})
    });
    Ok(Json(changed.await?))
}

async fn give_up(admin: Admin, Path(name): Path<String>, Json(request): Json<GiveUpSource>) -> Answer<Done> {
    let given_up = transact_batch(&*admin.cluster, |view, records, batch| {
        let (volume, job, source) = find(view, &name)?;
        if !request.accept_data_loss {
            let message = format!("what volume {name} has not copied from {} would become zeroes", source.location);
            let next_step =
                format!("to accept that, run `{}`", command!("volume source give-up {} --accept-data-loss", name));
            return Err(ApiError::new(ErrorKind::Invalid, message, &next_step)
                .with_code(ErrorCode::WouldLoseData)
                .into());
        }
        records.put(view, None, &job, &Source { is_given_up: true, ..source });
        batch.push(mark_suspect(volume, "its source was given up, so the blocks that were not copied are zeroes"));
        Ok(Done {})
    });
    Ok(Json(given_up.await?))
}

pub(crate) fn mark_suspect(volume: VolumeId, reason: &str) -> Command {
    Command::Safeguard(SafeguardCommand::MarkSuspect { volume, reason: reason.to_owned() })
}
