//! Rolls the volumes of a stopped guest back in place (docs/design/guests.md#rollbacks). They are marked as incomplete together, and
//! unmarked together, so no guest starts on volumes of two instants.

use super::{name_of, points_of, usable_point};
use crate::backup_schedules::scheduler;
use crate::clients::while_unused;
use crate::commit;
use crate::handler::{Admin, Answer, detached, find_volume};
use crate::paths::Path;
use crate::sources::mark_suspect;
use axum::Json;
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Batch, Incomplete, IncompleteCommand, MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{
    ApiError, BeginRollback, Done, FreezeMode, GUEST_ROLLBACK, GuestState, MarkComplete, Rollback, command,
};
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::maps::answers;
use xsan_cluster::points::{Point, is_state_volume};
use xsan_cluster::{ClusterError, refused};
use xsan_control::backups::skip_reason;
use xsan_control::backups::subjects::Subject;
use xsan_control::guests::restarts;
use xsan_scheduler::Author;
use xsan_serving::guard::Guard;
use xsan_types::{ErrorKind, VolumeId};

/// The start of the name of the point that undoes a rollback.
const BEFORE: &str = "before-rollback-";
/// These bits of a token are those of its guest's ID, and the others are random. JSON has 53.
const GUEST_BITS: u64 = 0xffff_ffff << 20;

type Guest = (GuestId, GuestRecord);

/// The volumes of a guest's unfinished rollback, each with its token.
fn marked(view: &MetaState, id: GuestId) -> BTreeMap<VolumeId, u64> {
    let own =
        view.incomplete.iter().filter(|(_, it)| it.operation == GUEST_ROLLBACK && (it.token ^ id.0) & GUEST_BITS == 0);
    own.filter(|(volume, _)| !view.is_trashed(**volume)).map(|(volume, mark)| (*volume, mark.token)).collect()
}

/// The point that undoes the last rollback of a guest.
fn undoing(view: &MetaState, id: GuestId) -> Option<Point> {
    points_of(view, id).map(|(_, point)| point).filter(|point| point.name.starts_with(BEFORE)).last()
}

fn unfinished(view: &MetaState, (id, guest): &Guest) -> ClusterError {
    let undo =
        |point: Point| format!(", or undo it with `{}`", command!("virt rollback {} {}", guest.name, point.name));
    let advice = format!("repeat it{}", undoing(view, *id).map_or_default(undo));
    refused(ErrorKind::Invalid, format!("a rollback of guest {} has not finished", guest.name), advice)
}

/// An unfinished rollback may need any point of its guest.
pub(super) fn refuse_during(view: &MetaState, guest: &Guest) -> Result<(), ClusterError> {
    marked(view, guest.0).is_empty().ok_or_else(|| unfinished(view, guest))
}

fn mark(volume: VolumeId, token: u64, replaces: Option<u64>) -> IncompleteCommand {
    IncompleteCommand::Mark { volume, mark: Incomplete { token, operation: GUEST_ROLLBACK.to_owned() }, replaces }
}

/// Refuses to change a volume that cannot get a snapshot, or that another guest uses.
fn check_changeable(view: &MetaState, id: GuestId, volumes: &BTreeSet<VolumeId>) -> Result<(), ClusterError> {
    let name = |volume| name_of(view, volume).unwrap_or_default();
    let unusable = volumes.iter().find_map(|it| Some(format!("volume {} is {}", name(*it), skip_reason(view, *it)?)));
    let of_other = |it: &VolumeId| {
        Some(format!("guest {} also uses volume {}", GuestRecord::other_user(view, id, *it)?.name, name(*it)))
    };
    let advice = "correct that, or restore a copy with `xsan virt restore --name`";
    let obstacle = unusable.or_else(|| volumes.iter().find_map(of_other));
    obstacle
        .map_or(Ok(()), |text| Err(refused(ErrorKind::Invalid, format!("cannot roll the guest back: {text}"), advice)))
}

/// Keeps the present content in a point, and marks the volumes unless a client has come meanwhile.
async fn keep_and_mark(
    admin: &Admin,
    guest: &Guest,
    volumes: &BTreeSet<VolumeId>,
    token: u64,
) -> Result<Point, ClusterError> {
    let (scheduler, (id, record), mut batch) = (scheduler(admin)?, guest, Batch::default());
    let subject = Subject {
        name: record.name.clone(),
        guest: Some(guest.clone()),
        freeze: FreezeMode::Never,
        listed: volumes.clone(),
    };
    let selected = scheduler.select(&subject, None).await?;
    if selected.found.as_ref().is_some_and(|found| found.guest.is_active) {
        let message = format!("guest {} is running", record.name);
        return Err(refused(ErrorKind::Invalid, message, "shut it down first").with_code(xsan_api::ErrorCode::InUse));
    }
    let view = admin.current_view().await;
    // The guest must not start on the disks that the target lacks either.
    let mut volumes = volumes.clone();
    volumes.extend(selected.volumes.iter().filter(|it| GuestRecord::other_user(&view, *id, **it).is_none()));
    check_changeable(&view, *id, &volumes)?;
    for volume in volumes.iter().filter_map(|volume| view.volume(*volume)) {
        let in_use = |clients| ClusterError::RollbackInUse { name: volume.name.to_string(), clients };
        while_unused(&*admin.cluster, volume, in_use, async { Ok(()) }).await?;
        batch.push(OwnershipCommand::Expect {
            volume: volume.id,
            admissions: view.admissions(volume.id),
            is_unused: true,
        });
        batch.push(mark(volume.id, token, None));
    }
    let points = Point::local(&view, Some(*id));
    let is_free = |name: &String| {
        points.iter().all(|(_, it)| it.name != *name)
            && selected.volumes.iter().all(|it| view.snapshot_named(*it, name).is_none())
    };
    let name = (1..).map(|number| format!("{BEFORE}{number}")).find(is_free);
    let (before, fault) = scheduler.create_point(*id, &selected, Author::User(name.as_deref())).await?;
    // The rollback would overwrite the only copy. A guest without a host is defined anew, which overwrites no state.
    let has_host = record.state != GuestState::Undefined && view.node(record.node).is_some_and(|it| answers(it.state));
    if has_host && !before.has_definition || volumes.iter().any(|it| !before.volumes.contains_key(it)) {
        let view = admin.current_view().await;
        if let Some((key, _)) = points_of(&view, *id).find(|(_, point)| point.name == before.name) {
            scheduler.delete_point(&key).await?;
        }
        let fault = fault.unwrap_or_else(|| ApiError::new(ErrorKind::Unavailable, "another rollback ran", "try again"));
        let message = format!("the present state of the guest cannot be kept: {}", fault.message);
        return Err(ApiError { message, ..fault }.into());
    }
    // A restart would put the stored files beside the disks of the point.
    let (view, mut records) = (admin.current_view().await, raft_meta::Transaction::default());
    let lost = GuestRecord::of(&view, *id).filter(|it| restarts::is_pending(&view, it));
    lost.into_iter().for_each(|lost| GuestRecord::set(&view, &mut records, *id, Some(&restarts::canceled(lost))));
    batch.push(records);
    admin.cluster.propose(batch.into()).await?;
    Ok(before)
}

/// The volumes of a point whose content differs from it. Others, such as a backing volume, may be in use by other guests.
async fn changed_since(
    admin: &Admin,
    view: &MetaState,
    id: GuestId,
    point: &Point,
) -> Result<BTreeSet<VolumeId>, ClusterError> {
    let mut changed = BTreeSet::new();
    for volume in point.volumes.keys().filter(|it| !is_state_volume(view, **it)).filter_map(|it| view.volume(*it)) {
        let is_own = GuestRecord::other_user(view, id, volume.id).is_none();
        if is_own || !admin.serving()?.is_unchanged(volume.name.as_str(), &point.name).await? {
            changed.insert(volume.id);
        }
    }
    Ok(changed)
}

async fn roll_back(admin: &Admin, name: &str, request: BeginRollback) -> Result<Rollback, ClusterError> {
    let guest = scheduler(admin)?.guest_named(name).await?;
    let (view, id, serving) = (admin.current_view().await, guest.0, admin.serving()?);
    let target = request.point.map(|point| usable_point(&view, &guest, &point)).transpose()?;
    let mut volumes = match &target {
        Some(point) => changed_since(admin, &view, id, point).await?,
        None => {
            request.volumes.iter().map(|name| Ok(find_volume(&view, name)?.id)).collect::<Result<_, ClusterError>>()?
        }
    };
    let (token, known) = (id.0 & GUEST_BITS | admin.cluster.env().random() >> 44, marked(&view, id));
    // Without a marked volume, nothing would keep the guest from starting between two instants.
    if volumes.is_empty() && known.is_empty() {
        let text = "the recovery point has no volume that could be rolled back";
        return Err(refused(ErrorKind::Invalid, text, "choose another one"));
    }
    serving.expect_writer(token, None);
    let before = if known.is_empty() {
        keep_and_mark(admin, &guest, &volumes, token).await?
    } else {
        let before = undoing(&view, id).ok_or_else(|| unfinished(&view, &guest))?;
        // An undo leaves the volumes alone that the interrupted rollback has not touched.
        volumes.retain(|it| known.contains_key(it) || target.as_ref().is_none_or(|point| point.name != before.name));
        volumes.iter().all(|it| known.contains_key(it)).ok_or_else(|| unfinished(&view, &guest))?;
        let marks = known.iter().map(|(volume, old)| mark(*volume, token, Some(*old)).into());
        admin.cluster.propose(Batch::from_iter(marks).into()).await?;
        volumes.extend(known.keys());
        before
    };
    for volume in volumes {
        // What an interrupted rollback has changed, and this one does not set, returns to its previous content.
        let point = target.as_ref().filter(|point| point.volumes.contains_key(&volume));
        let Some(point) = point.or((!known.is_empty()).then_some(&before)) else { continue };
        let view = admin.current_view().await;
        let (to, pinned) = view.snapshot_named(volume, &point.name).ok_or(MetaError::NoSnapshot)?;
        let name = name_of(&view, volume).ok_or(MetaError::NoVolume(volume))?;
        if point.suspect.contains(&volume) {
            let reason = format!("it was rolled back to recovery point {}, in which it was suspect", point.name);
            admin.cluster.propose(mark_suspect(volume, &reason)).await?;
        }
        let step = async {
            let kept = serving.open_for_client(&name).await?.pin(admin.cluster.env()).await?;
            serving.roll_back(&name, to, pinned.size, kept).await
        };
        Guard::new(volume, view.admissions(volume)).while_marked(token).apply_to(Box::pin(step)).await?;
    }
    Ok(Rollback { token, before: before.name })
}

pub(super) async fn begin(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<BeginRollback>,
) -> Answer<Rollback> {
    commit::begin(&*admin.cluster).await?;
    detached(admin.clone(), async move { Ok(Json(Box::pin(roll_back(&admin, &name, request)).await?)) }).await
}

pub(super) async fn finish(
    admin: Admin,
    Path(name): Path<String>,
    Json(MarkComplete { token }): Json<MarkComplete>,
) -> Answer<Done> {
    let view = admin.current_view().await;
    let volumes = marked(&view, GuestRecord::find(&view, &name)?.0);
    if volumes.is_empty() || volumes.values().any(|other| *other != token) {
        let advice = format!("see `{}`", command!("virt show {}", name));
        return Err(refused(ErrorKind::Invalid, "another rollback of the guest has replaced this one", advice).into());
    }
    admin
        .apply(
            Batch::from_iter(volumes.into_keys().map(|volume| IncompleteCommand::Clear { volume, token }.into()))
                .into(),
        )
        .await
}
