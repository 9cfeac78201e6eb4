//! Turns a change of a group into one batch, with all that follows from it: the marks of its volumes, and the deletion of the
//! snapshots that no point has any more.

use crate::records::{Group, Marks, Named, Role, Selection, volume_name};
use crate::{Result, definitions, overtaken};
use raft_meta::format::GUESTS_SINCE;
use raft_meta::replicated::Replicated;
use raft_meta::{
    Batch, Command, Incomplete, IncompleteCommand, Labels, MetaError, MetaState, PinId, Snapshot, SnapshotCommand,
    Transaction,
};
use std::collections::BTreeSet;
use xsan_api::text::name_of_time;
use xsan_cluster::mapped::snapshot_device;
use xsan_cluster::{ClusterError, Member};
use xsan_types::VolumeId;

const ATTEMPTS: usize = 64;

fn pins_of(group: Option<&Group>) -> BTreeSet<PinId> {
    group.into_iter().flat_map(|group| &group.points).flat_map(|point| point.pins.values().copied()).collect()
}

/// Appends to `batch` what replaces the group `name` of `view` by `new`. The batch stays empty if nothing changes.
pub(crate) fn put(view: &MetaState, batch: &mut Batch, name: &str, mut new: Group, now_millis: u64) -> Result<()> {
    let (old, needed) = (Group::get(view, name)?, pins_of(Some(&new)));
    let mut after = view.clone();
    if batch.steps().next().is_some() {
        after.apply(&Command::from(batch.clone()))?;
        xsan_access::boundary::check(view, &after)?;
    }
    let mut marks = Transaction::default();
    let is_primary = new.role == Role::Primary;
    new.note_lost(&after);
    new.members.retain(|_, member| {
        let stays = member.is_selected || !is_primary && needed.iter().any(|pin| pin.volume == member.volume);
        let exists = after.volume(member.volume).is_some();
        if !stays && member.is_torn {
            mark_incomplete(&after, batch, member.volume, new.id);
        }
        stays && exists
    });
    let volumes = |group: &Group| group.members.values().map(|member| member.volume).collect::<BTreeSet<_>>();
    let members = volumes(&new);
    for &volume in members.union(&old.as_ref().map(volumes).unwrap_or_default()) {
        let roots = needed.iter().filter(|pin| pin.volume == volume).map(|pin| pin.root).collect();
        let mark = Replicated { group: name.to_owned(), is_replica: !is_primary, roots };
        match (after.replicated(volume), members.contains(&volume)) {
            (Some(other), true) if other.group != name => return Err(overtaken()),
            // Another volume may get the ID of one that this batch creates, and then lacks the mark.
            (known, true) if known.as_ref() != Some(&mark) || view.volume(volume).is_none() => {
                marks.put(&after, Some(volume), "", &mark);
            }
            (Some(own), false) if own.group == name => {
                marks.delete::<Replicated>(&after, Some(volume), "");
                // Its old data would join the group again once this site is the primary.
                if own.is_replica && matches!(new.settings.selection, Selection::Label(_)) {
                    marks.delete::<Labels>(&after, Some(volume), "");
                }
            }
            _ => {}
        }
    }
    definitions::release(&after, &mut marks, name, &new.points);
    for pin in pins_of(old.as_ref()).difference(&needed) {
        delete_snapshot(&after, batch, *pin, now_millis);
    }
    new.marks = if view.version() >= GUESTS_SINCE { new.needed_marks() } else { Marks::default() };
    if new.marks != old.as_ref().map_or_default(|old| old.marks.clone()) {
        new.marks.put(view, &mut marks, name);
    }
    if old.as_ref() != Some(&new) || !marks.is_empty() || batch.steps().next().is_some() {
        // Every step depends on the record, even if it stays the same.
        new.put(view, &mut marks, name);
        batch.push(marks);
    }
    Ok(())
}

/// Appends to `batch` what removes a group. The snapshots that it has received become ordinary ones.
pub(crate) fn remove(view: &MetaState, batch: &mut Batch, name: &str, group: &Group, now_millis: u64) {
    let mut records = Transaction::default();
    for member in group.members.values().filter(|member| view.replicated(member.volume).is_some()) {
        records.delete::<Replicated>(view, Some(member.volume), "");
        if member.is_torn {
            mark_incomplete(view, batch, member.volume, group.id);
        }
    }
    for point in group.points.iter().filter(|point| point.received_millis.is_none()) {
        point.pins.values().for_each(|pin| delete_snapshot(view, batch, *pin, now_millis));
    }
    Group::delete(view, &mut records, name);
    Marks::delete(view, &mut records, name);
    xsan_cluster::guests::PlanId::Group(group.id).bind(view, &mut records, None);
    crate::records::Guest::delete(view, &mut records, name);
    crate::records::Unfound::delete(view, &mut records, name);
    definitions::release(view, &mut records, name, &[]);
    batch.push(records);
}

fn mark_incomplete(view: &MetaState, batch: &mut Batch, volume: VolumeId, token: u64) {
    if volume_name(view, volume).is_some() && view.incomplete(volume).is_none() {
        let mark = Incomplete { token, operation: "replication".to_owned() };
        batch.push(IncompleteCommand::Mark { volume, mark, replaces: None });
    }
}

/// A snapshot that somebody has locked or mapped becomes an ordinary one.
fn delete_snapshot(view: &MetaState, batch: &mut Batch, pin: PinId, now_millis: u64) {
    let Some((_, _, snapshot)) = view.snapshots_of(pin.volume).find(|(root, ..)| *root == pin.root) else { return };
    let is_mapped = snapshot_device(view, pin.volume, Some(snapshot.name.as_str())).is_some();
    if snapshot.locked_until_millis <= now_millis && !is_mapped {
        batch.push(Command::Snapshot(SnapshotCommand::Expect { pin, name: snapshot.name.clone() }));
        batch.push(Command::Snapshot(SnapshotCommand::DeleteUnmapped {
            volume: pin.volume,
            name: snapshot.name.clone(),
            now_millis,
        }));
    }
}

/// The command that names `pins` after a time.
pub(crate) fn name_pins(view: &MetaState, pins: Vec<PinId>, prefix: &str, created_millis: u64) -> Result<Command> {
    let stem = format!("{prefix}{}", name_of_time(created_millis));
    let mut names = std::iter::once(stem.clone()).chain((2..).map(|number| format!("{stem}-{number}")));
    let name = names.find(|name| pins.iter().all(|pin| view.snapshot_named(pin.volume, name).is_none()));
    let name = name.unwrap_or_default().parse()?;
    let snapshot = Snapshot { name, created_millis, locked_until_millis: 0, is_scheduled: false };
    Ok(Command::Snapshot(SnapshotCommand::Name { pins, snapshot }))
}

/// Changes a group as `decide` says for the newest metadata, and returns it. `decide` may add commands.
pub(crate) async fn update(
    member: &Member,
    name: &str,
    mut decide: impl FnMut(&MetaState, &mut Group, &mut Batch) -> Result<()>,
) -> Result<Group> {
    for _ in 0..ATTEMPTS {
        let view = member.newest_view().await?;
        let (mut group, mut batch) = (Group::find(&view, name)?, Batch::default());
        decide(&view, &mut group, &mut batch)?;
        put(&view, &mut batch, name, group.clone(), member.time().confirmed_millis)?;
        if batch.steps().next().is_none() {
            return Ok(group);
        }
        match member.propose(batch.into()).await {
            Err(ClusterError::Meta(MetaError::RecordChanged)) => {}
            outcome => return outcome.map(|_| group),
        }
    }
    Err(overtaken())
}
