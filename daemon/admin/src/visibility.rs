//! Removes from responses what their caller may not know: the objects of other tenants, and the tokens of imports.

use xsan_api::{
    ApiError, Caller, ErrorCode, ObjectCondition, Role, SnapshotInfo, TrashedVolume, VolumeDetails, VolumeInfo,
};

const ASK_ADMIN: &str = "an admin of the cluster can see the details";

/// Free text can name other volumes, hosts and paths.
pub(crate) fn text(caller: &Caller, text: &mut Option<String>) {
    if let Some(text) = text.as_mut().filter(|_| caller.tenant.is_some()) {
        ASK_ADMIN.clone_into(text);
    }
}

fn condition(caller: &Caller, condition: &mut Option<ObjectCondition>) {
    if let Some(condition) = condition.as_mut().filter(|_| caller.tenant.is_some()) {
        condition.message = format!("{}; {ASK_ADMIN}", condition.label);
    }
}

pub(crate) fn volume(caller: &Caller, volume: &mut VolumeInfo) {
    // The token lets a client write to the volume.
    if let Some(mark) = volume.incomplete.as_mut().filter(|_| caller.role == Role::Viewer || caller.tenant.is_some()) {
        mark.token = 0;
    }
    if let Some(source) = volume.source.as_mut().filter(|_| caller.tenant.is_some()) {
        (source.location, source.node) = (None, None);
        text(caller, &mut source.waits_for);
    }
    volume.borrowed_from.retain(|name| caller.sees(name));
    condition(caller, &mut volume.condition);
    let texts = [&mut volume.reason, &mut volume.suspect, &mut volume.encryption.waits_for];
    texts.into_iter().chain(volume.pool_move.as_mut().map(|it| &mut it.waits_for)).for_each(|it| text(caller, it));
}

pub(crate) fn volume_details(caller: &Caller, details: &mut VolumeDetails) {
    volume(caller, &mut details.volume);
    details.redundant_pool.take_if(|_| caller.tenant.is_some());
}

pub(crate) fn snapshot(caller: &Caller, mut snapshot: SnapshotInfo) -> SnapshotInfo {
    snapshot.clones.retain(|name| caller.sees(name));
    snapshot
}

pub(crate) fn trashed(caller: &Caller, mut volume: TrashedVolume) -> TrashedVolume {
    volume.clones.retain(|name| caller.sees(name));
    condition(caller, &mut volume.condition);
    volume
}

/// An admin may have cloned a snapshot of the tenant.
pub(crate) fn deletion_error(caller: &Caller, error: ApiError) -> ApiError {
    if caller.tenant.is_none() || error.code != ErrorCode::HasClones.name() {
        return error;
    }
    let next_step = Some("flatten or purge the clones of its snapshots, also those in the trash".to_owned());
    ApiError { message: "clones depend on the volume".to_owned(), next_step, ..error }
}

/// The errors of repositories contain their locations.
pub(crate) fn repository_error(caller: &Caller, error: ApiError) -> ApiError {
    if caller.tenant.is_none() || error.code != error.kind {
        return error;
    }
    ApiError {
        message: format!("the operation failed ({})", error.kind),
        next_step: Some(ASK_ADMIN.to_owned()),
        ..error
    }
}
