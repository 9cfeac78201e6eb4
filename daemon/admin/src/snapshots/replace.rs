//! Rollback of a volume whose index is lost (docs/design/index.md#lost-pages): it is kept under another name,
//! and a clone of the snapshot replaces it.
//!
//! The clone gets the name last, so the rollback can be repeated wherever it was interrupted.

use super::Which;
use crate::cluster::Cluster;
use crate::handler::find_volume;
use raft_meta::options::{SPACE_RESERVATION, Scope, Target};
use raft_meta::{AddressCommand, Command, MetaState, PinId, PolicyCommand, ScheduleId, SnapshotCommand};
use xsan_cluster::error::ClusterError;
use xsan_serving::guard::Guard;
use xsan_types::VolumeId;

/// Characters of a volume's name that leave space for a suffix.
const STEM_CHARS_MAX: usize = 40;

fn with_suffix(name: &str, suffix: &str) -> String {
    name.chars().take(STEM_CHARS_MAX).chain(suffix.chars()).collect()
}

pub(super) fn clone_name(which: &Which) -> String {
    with_suffix(&which.volume, ".rollback")
}

fn kept_names(which: &Which) -> impl Iterator<Item = String> {
    (1..=u16::MAX).map(|number| with_suffix(&which.volume, &format!("-before-rollback-{number}")))
}

/// Returns the new name of the damaged volume.
pub(super) async fn replace(cluster: &dyn Cluster, which: &Which) -> Result<String, ClusterError> {
    let view = cluster.view();
    let (old, snapshot) = which.find(&view)?;
    let (pin, _) = view.snapshot_named(old, snapshot.as_str()).ok_or_else(|| which.unknown())?;
    cluster.daemon()?.serving.volumes().read_snapshot(old, snapshot.as_str()).await?;
    let (name, pin) = (clone_name(which), PinId { volume: old, root: pin.segment.number });
    if !view.volume_named(&name).is_some_and(|known| view.clones_of(pin).any(|clone| clone == known.id)) {
        view.volume_named(&name).is_none().ok_or_else(|| ClusterError::VolumeExists(name.clone()))?;
        let clone = SnapshotCommand::Clone { volume: old, snapshot: snapshot.clone(), name: name.parse()? };
        crate::commit::commit(cluster, Command::Snapshot(clone), &xsan_api::Done {}).await?;
        cluster.catch_up().await;
    }
    let new = find_volume(&cluster.view(), &name)?.id;
    let kept = kept_names(which).find(|name| view.volume_named(name).is_none()).unwrap_or_default();
    let mut commands = Vec::from_iter(Guard::current(old).map(Guard::condition));
    commands.extend(move_settings(&view, old, new));
    commands.push(Command::RenameVolume { volume: old, name: kept.parse()? });
    // A repetition would not find a setting that has left the old volume.
    cluster.propose(raft_meta::Batch::from_iter(commands).into()).await?;
    cluster.renamed(old, &kept);
    take_over(cluster, old, new, &which.volume).await?;
    Ok(kept)
}

/// Completes a replacement that was interrupted between its two renames. Returns the new name of the damaged volume, if so.
pub(super) async fn resume(
    cluster: &dyn Cluster,
    view: &MetaState,
    which: &Which,
) -> Result<Option<String>, ClusterError> {
    let (None, Some(new)) = (view.volume_named(&which.volume), view.volume_named(&clone_name(which))) else {
        return Ok(None);
    };
    let kept = kept_names(which).map_while(|name| view.volume_named(&name)).last();
    let Some(kept) = kept.filter(|kept| view.snapshot_named(kept.id, &which.snapshot).is_some()) else {
        return Ok(None);
    };
    take_over(cluster, kept.id, new.id, &which.volume).await?;
    Ok(Some(kept.name.to_string()))
}

/// The grants are copied while no volume has the name, so that a revocation during the rollback is not undone.
async fn take_over(cluster: &dyn Cluster, old: VolumeId, new: VolumeId, name: &str) -> Result<(), ClusterError> {
    crate::access::copy_grants(cluster, old, new).await?;
    cluster.propose(Command::RenameVolume { volume: new, name: name.parse()? }).await?;
    cluster.renamed(new, name);
    Ok(())
}

fn move_settings(view: &MetaState, old: VolumeId, new: VolumeId) -> Vec<Command> {
    let values = Scope::Volume.options().map(|option| (option.tag, view.option(Target::Volume(old), option.tag)));
    let changes = values.filter(|(tag, value)| *value != tag.definition().default).collect();
    let mut commands = view.option_commands(Target::Volume(new), changes);
    if let Some(schedule) = view.schedules.get(&old) {
        commands.push(Command::Snapshot(SnapshotCommand::SetSchedule { volume: new, schedule: Some(*schedule) }));
        let mut zone = raft_meta::Transaction::default();
        zone.set_time_zone(view, ScheduleId::Snapshots(new), view.time_zone(ScheduleId::Snapshots(old)).as_deref());
        zone.set_periods(view, ScheduleId::Snapshots(new), view.periods(ScheduleId::Snapshots(old)));
        commands.extend((!zone.is_empty()).then_some(Command::Records(zone)));
    }
    commands.extend(xsan_control::backups::settings::replace_volume(view, old, new));
    let mut labels = raft_meta::Transaction::default();
    crate::labels::put(view, &mut labels, new, None, view.labels(old, None).into());
    commands.extend((!labels.is_empty()).then_some(Command::Records(labels)));
    // Two volumes can share neither a reservation nor an address.
    if view.flag(Target::Volume(old), SPACE_RESERVATION) {
        commands.extend(view.option_commands(Target::Volume(old), [(SPACE_RESERVATION, None)].into()));
    }
    if let Some(policy) = view.policies.of_volumes.get(&old) {
        commands.push(PolicyCommand::OfVolume { volume: old, policy: None }.into());
        commands.push(PolicyCommand::OfVolume { volume: new, policy: Some(policy.clone()) }.into());
    }
    if let Some(address) = view.addresses.get(&old) {
        commands.push(Command::ServiceAddress(AddressCommand::Set { volume: old, place: None }));
        commands.push(Command::ServiceAddress(AddressCommand::Set { volume: new, place: Some(address.place.clone()) }));
    }
    // Nobody repairs the segments of a volume that does not open.
    commands.push(Command::Snapshot(SnapshotCommand::Flatten { volume: new }));
    commands
}
