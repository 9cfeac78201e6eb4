//! Snapshots and clones.

use super::plan::{Action, Command, Loss, Plan, Planned, done};
use super::volumes::{self, NAME_HINT, page_of};
use crate::context::Context;
use crate::fields::invalid;
use crate::view::form::{Input, select, select_name};
use crate::view::words;
use maud::html;
use xsan_api::client::ClientError;
use xsan_api::{ApiError, CloneSnapshot, CreateSnapshot, SnapshotInfo};
use xsan_types::{ErrorKind, format_bytes};

pub(crate) const CREATE: Action =
    Action { name: "create-snapshot", label: "Take snapshot", plan: |cx| Box::pin(create(cx)), ..volumes::CREATE };
pub(crate) const CLONE: Action =
    Action { name: "clone-volume", label: "Clone", plan: |cx| Box::pin(make_clone(cx)), ..CREATE };
pub(crate) const ROLL_BACK: Action =
    Action { name: "roll-back", label: "Roll back", plan: |cx| Box::pin(roll_back(cx)), ..CREATE };
pub(crate) const DELETE: Action =
    Action { name: "delete-snapshot", label: "Delete snapshot", plan: |cx| Box::pin(delete(cx)), ..CREATE };

async fn create(cx: &Context) -> Planned<'_> {
    let volume = &cx.status.volume(cx.fields.text("volume"))?.name;
    Ok(Plan {
        title: format!("Take a snapshot of {volume}"),
        form: html! {
            (Input::optional("name", "Name", "The default is the current time.").render(&cx.fields))
            p.muted { "No data is copied, and the guest keeps running. Data that is still in the guest's cache is not included." }
        },
        loss: None,
        command: Command::new("snapshot create").argument(volume).option("name", cx.fields.text("name")),
        back: page_of(volume),
        run: Box::pin(async move {
            let request = CreateSnapshot {
                volumes: vec![volume.clone()],
                name: cx.fields.optional("name"),
                ..CreateSnapshot::default()
            };
            let created = cx.client.create_snapshot(&request).await?;
            done(format!("snapshot {volume}@{} created", created.name), page_of(volume))
        }),
    })
}

async fn snapshots(cx: &Context) -> Result<Vec<SnapshotInfo>, ClientError> {
    Ok(cx.client.volume_activity(&cx.fields.name("volume")?).await?.snapshots)
}

async fn selected(cx: &Context) -> Result<SnapshotInfo, ClientError> {
    let name = cx.fields.text("snapshot");
    let missing = || ApiError::new(ErrorKind::NotFound, format!("snapshot {name:?} does not exist"), "").into();
    snapshots(cx).await?.into_iter().find(|snapshot| snapshot.name == name).ok_or_else(missing)
}

async fn make_clone(cx: &Context) -> Planned<'_> {
    let (volume, snapshots) = (cx.fields.text("volume"), snapshots(cx).await?);
    let Some(newest) = snapshots.last() else {
        return Err(invalid(format!("volume {volume} has no snapshot to clone"), "take a snapshot first"));
    };
    let source = cx.fields.or("source", &newest.name).to_owned();
    let options: Vec<_> =
        snapshots.iter().rev().map(|snapshot| (snapshot.name.as_str(), snapshot.name.as_str())).collect();
    Ok(Plan {
        title: format!("Clone volume {volume}"),
        form: html! {
            (select("source", "Snapshot", &source, &options))
            (Input::required("name", "Name of the clone", NAME_HINT).render(&cx.fields))
            (Input::optional("size", "Size", "If it is to be larger than the snapshot.").render(&cx.fields))
            (select_name("pool", "Pool", cx.fields.text("pool"), "That of its parent", &cx.pool_names()))
            (select_name("policy", "Policy", cx.fields.text("policy"), "The pool's policy", &cx.policy_names()))
            p.muted { "The clone is writable at once, and shares unchanged data with the snapshot." }
        },
        loss: None,
        command: Command::new("volume clone")
            .argument(&format!("{volume}@{source}"))
            .input(cx.fields.text("name"), "NAME")
            .option("size", cx.fields.text("size"))
            .option("pool", cx.fields.text("pool"))
            .option("policy", cx.fields.text("policy")),
        back: page_of(volume),
        run: Box::pin(async move {
            let size = cx.fields.optional("size").map(|text| crate::fields::size("size", &text)).transpose()?;
            let (pool, policy) = (cx.fields.optional("pool"), cx.fields.optional("policy"));
            let request =
                CloneSnapshot { name: cx.fields.name("name")?, size, pool, policy, ..CloneSnapshot::default() };
            cx.client.clone_snapshot(volume, &source, &request).await?;
            done(format!("volume {} cloned from {volume}@{source}", request.name), page_of(&request.name))
        }),
    })
}

async fn roll_back(cx: &Context) -> Planned<'_> {
    let SnapshotInfo { volume, name, created_millis, size, .. } = selected(cx).await?;
    volumes::refuse_in_use(cx.status.volume(&volume)?)?;
    let text = format!(
        "Volume {volume} returns to its content and size ({}) of {}. Later writes remain only in a new snapshot of its current content.",
        format_bytes(size),
        words::date(created_millis)
    );
    Ok(Plan {
        title: format!("Roll {volume} back to {name}"),
        form: html! { p { "Shut down the guest first." } },
        loss: Some(Loss::new(&volume, text)),
        command: Command::new("snapshot rollback").argument(&format!("{volume}@{name}")),
        back: page_of(&volume),
        run: Box::pin(async move {
            let result = cx.client.roll_back(&volume, &name).await?;
            let kept = match result.kept_volume {
                Some(kept) => {
                    format!("its index was lost, so a clone has replaced it, and the damaged volume is now {kept}")
                }
                None => format!("its previous content is in snapshot {}", result.before),
            };
            done(format!("volume {volume} rolled back to {name}; {kept}"), page_of(&volume))
        }),
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let SnapshotInfo { volume, name, created_millis, .. } = selected(cx).await?;
    let date = words::date(created_millis);
    let text =
        format!("The content of {volume} as of {date}. This cannot be undone. The volume itself is not changed.");
    Ok(Plan {
        title: format!("Delete snapshot {volume}@{name}"),
        form: html! {},
        loss: Some(Loss::new(&name, text)),
        command: Command::new("snapshot delete").argument(&format!("{volume}@{name}")),
        back: page_of(&volume),
        run: Box::pin(async move {
            cx.client.delete_snapshot(&volume, &name).await?;
            done(format!("snapshot {volume}@{name} deleted"), page_of(&volume))
        }),
    })
}
