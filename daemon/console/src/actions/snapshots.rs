//! Snapshots and clones.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use super::selection::Selection;
use super::volumes::{self, page_of};
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::words;
use xsan_api::client::ClientError;
use xsan_api::{ApiError, CloneSnapshot, CreateSnapshot, SnapshotInfo, values};
use xsan_types::{ErrorKind, format_bytes};

actions! {
    Volumes {
        CREATE = "create-snapshot", "Take snapshot", create_snapshot => create();
        CREATE_SEVERAL = "snapshot-volumes", "Take snapshots", create_snapshot => create();
        CLONE = "clone-volume", "Clone", clone_snapshot => make_clone();
        ROLL_BACK = "roll-back", "Roll back", roll_back => roll_back();
        DELETE = "delete-snapshot", "Delete snapshot", delete_snapshot => delete();
    }
}

async fn create(cx: &Context) -> Planned<'_> {
    let selection = Selection::without_replicas(cx)?;
    let (first, others) = (selection.0[0], &selection.0[1..]);
    let mut form = Form::new(cx, format!("Take a snapshot of {first}"), "snapshot create").of(first);
    if !others.is_empty() {
        form.title = format!("Take snapshots of {selection}");
        form.text(&format!("The snapshots of {} are of one instant.", selection.0.join(", ")));
        form.option("with", others);
    }
    let name = form.optional(input("name", "Name", "The default is the current time."));
    form.note(
        "No data is copied, and the guest keeps running. Data that is still in the guest's cache is not included.",
    );
    form.runs(async move {
        let volumes = selection.0.iter().map(ToString::to_string).collect();
        let name = cx.client.create_snapshot(&CreateSnapshot { volumes, name, ..Default::default() }).await?.name;
        Ok(match selection.0.len() {
            1 => format!("snapshot {first}@{name} created"),
            _ => format!("snapshot {name} of {selection} created"),
        })
    })
}

async fn snapshots(cx: &Context) -> Result<Vec<SnapshotInfo>, ClientError> {
    Ok(cx.client.volume_activity(&fields::name(cx.fields.text("volume"))?).await?.snapshots)
}

async fn selected(cx: &Context) -> Result<SnapshotInfo, ClientError> {
    let name = cx.fields.text("snapshot");
    let missing = || ApiError::new(ErrorKind::NotFound, format!("snapshot {name:?} does not exist"), "").into();
    snapshots(cx).await?.into_iter().find(|snapshot| snapshot.name == name).ok_or_else(missing)
}

async fn make_clone(cx: &Context) -> Planned<'_> {
    let volume = cx.fields.text("volume");
    let newest_first = Vec::from_iter(snapshots(cx).await?.into_iter().rev().map(|snapshot| snapshot.name));
    let mut form = Form::new(cx, format!("Clone volume {volume}"), "volume clone");
    let Some(source) = form.one_name("source", "Snapshot", &newest_first) else {
        return Err(invalid(format!("volume {volume} has no snapshot to clone"), "take a snapshot first"));
    };
    form.argument(&format!("{volume}@{source}"));
    let name = form.required(NAME.labelled("Name of the clone"));
    let size = form.parsed_if_set(input("size", "Size", "If it is to be larger than the snapshot."), values::size);
    let (pool, policy) = volumes::placement(cx, &mut form, "That of its parent");
    form.note("The clone is writable at once, and shares unchanged data with the snapshot.");
    form.runs(async move {
        let size = size?;
        let request = CloneSnapshot { name: fields::name(&name)?, size, pool, policy, ..CloneSnapshot::default() };
        cx.client.clone_snapshot(volume, &source, &request).await?;
        Ok(Outcome::at(page_of(&name), format!("volume {name} cloned from {volume}@{source}")))
    })
}

async fn roll_back(cx: &Context) -> Planned<'_> {
    let SnapshotInfo { volume, name, created_millis, size, .. } = selected(cx).await?;
    volumes::refuse_in_use(volumes::changeable(cx, &volume)?)?;
    let mut form = Form::new(cx, format!("Roll {volume} back to {name}"), "snapshot rollback");
    form.argument(&format!("{volume}@{name}"));
    form.text("Shut down the guest first.");
    let text = format!(
        "Volume {volume} returns to its content and size ({}) of {}. Later writes remain only in a new snapshot of its current content.",
        format_bytes(size),
        words::date(created_millis)
    );
    form.loses(&volume, text);
    form.runs(async move {
        let result = cx.client.roll_back(&volume, &name).await?;
        let kept = match result.kept_volume {
            Some(kept) => {
                format!("its index was lost, so a clone has replaced it, and the damaged volume is now {kept}")
            }
            None => format!("its previous content is in snapshot {}", result.before),
        };
        Ok(format!("volume {volume} rolled back to {name}; {kept}"))
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let SnapshotInfo { volume, name, created_millis, .. } = selected(cx).await?;
    let (which, date) = (format!("{volume}@{name}"), words::date(created_millis));
    let mut form = Form::new(cx, format!("Delete snapshot {which}"), "snapshot delete").of(&which);
    let text =
        format!("The content of {volume} as of {date}. This cannot be undone. The volume itself is not changed.");
    form.loses(&name, text);
    form.sends(cx.client.delete_snapshot(&volume, &name), format!("snapshot {which} deleted"))
}
