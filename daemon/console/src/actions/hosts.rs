//! Maintenance, draining, and adding, replacing and removing disks.

use super::plan::{Action, Command, Loss, Plan, Planned, done};
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::form::{Input, checkbox};
use crate::view::layout::Section;
use crate::view::widgets::{Tone, callout, kept, loaded, table};
use crate::view::{outlook, words};
use maud::{Markup, html};
use std::path::PathBuf;
use xsan_api::WhatIfQuery;
use xsan_api::client::ClientError;
use xsan_api::text::names;
use xsan_api::{
    AddDevice, ApiError, AtRisk, DeviceInfo, DrainNode, Feasibility, HostDisk, Maintenance, NodeStatus, RemoveDevice,
    Role,
};

pub(crate) const BEGIN_MAINTENANCE: Action = Action {
    name: "begin-maintenance",
    label: "Begin maintenance",
    role: Role::Operator,
    section: Section::Hosts,
    plan: |cx| Box::pin(begin_maintenance(cx)),
};
pub(crate) const END_MAINTENANCE: Action = Action {
    name: "end-maintenance",
    label: "End maintenance",
    plan: |cx| Box::pin(end_maintenance(cx)),
    ..BEGIN_MAINTENANCE
};
pub(crate) const DRAIN: Action =
    Action { name: "drain", label: "Drain", plan: |cx| Box::pin(drain(cx, false)), ..BEGIN_MAINTENANCE };
pub(crate) const CANCEL_DRAIN: Action = Action {
    name: "cancel-drain",
    label: "Cancel drain",
    role: Role::Admin,
    plan: |cx| Box::pin(drain(cx, true)),
    ..DRAIN
};
pub(crate) const ADD_DISK: Action =
    Action { name: "add-disk", label: "Add disk", role: Role::Admin, plan: |cx| Box::pin(add_disk(cx)), ..DRAIN };
pub(crate) const REPLACE_DISK: Action =
    Action { name: "replace-disk", label: "Replace disk", plan: |cx| Box::pin(replace_disk(cx)), ..ADD_DISK };
pub(crate) const REMOVE_DISK: Action =
    Action { name: "remove-disk", label: "Remove disk", plan: |cx| Box::pin(remove_disk(cx)), ..ADD_DISK };

fn page_of(node: &str) -> String {
    route!("/hosts/{}", node)
}

async fn begin_maintenance(cx: &Context) -> Planned<'_> {
    let (name, time) = (&cx.status.node(cx.fields.text("node"))?.name, cx.fields.or("time", "30m"));
    let effect = cx.client.overview_what_if().query(&WhatIfQuery { lose: name.clone() }).await;
    let allow_waiting = cx.fields.is_set("allow-waiting");
    Ok(Plan {
        title: format!("Begin maintenance of {name}"),
        form: html! {
            p { "Volumes with a service address move to other nodes. Maintenance ends when the node has been down and is up again." }
            (loaded(&effect, |effect| outlook::render(&cx.status, &[name], effect)))
            (Input::required("time", "Duration", "How long the node may be offline before its data is rebuilt.").or("30m").render(&cx.fields))
            @if effect.as_ref().is_ok_and(|effect| !effect.filling_pools.is_empty()) {
                (checkbox(&cx.fields, "allow-waiting", "Begin even if guests are expected to fill a pool, and then to wait for the node"))
            }
        },
        loss: None,
        command: Command::new("node maintenance")
            .argument(name)
            .required_option("for", time, "TIME")
            .flag("allow-waiting", allow_waiting),
        back: page_of(name),
        run: Box::pin(async move {
            let request = Maintenance { seconds: fields::seconds("duration", time)?, allow_waiting };
            cx.client.set_maintenance(name, &request).await?;
            // That page shows whether it can be stopped, and keeps the answer current.
            done(
                format!("node {name} is in maintenance mode; check the effect below before you stop it"),
                page_of(name),
            )
        }),
    })
}

async fn end_maintenance(cx: &Context) -> Planned<'_> {
    let name = &cx.status.node(cx.fields.text("node"))?.name;
    Ok(Plan {
        title: format!("End maintenance of {name}"),
        form: html! { p { "If the node is offline, its data is rebuilt after the delay that its pools set." } },
        loss: None,
        command: Command::new("node maintenance").argument(name).flag("end", true),
        back: page_of(name),
        run: Box::pin(async move {
            cx.client.set_maintenance(name, &Maintenance { seconds: 0, allow_waiting: false }).await?;
            done(format!("node {name} is no longer in maintenance mode"), page_of(name))
        }),
    })
}

async fn drain(cx: &Context, cancel: bool) -> Planned<'_> {
    let name = &cx.status.node(cx.fields.text("node"))?.name;
    if !cancel {
        check(cx.client.can_drain(name).await?)?;
    }
    let stranded = outlook::stranded(&cx.status, &[name]);
    let offline = cx.status.nodes.iter().filter(|node| !node.answers && node.name != *name);
    let offline: Vec<&str> = offline.map(|node| node.name.as_str()).collect();
    Ok(Plan {
        title: if cancel { format!("Cancel the drain of {name}") } else { format!("Drain {name}") },
        form: html! {
            @if cancel {
                p { "The cluster rebalances data back onto the node." }
            } @else {
                p { "All data moves to other nodes with full redundancy. You can cancel the drain at any time." }
                @if !offline.is_empty() {
                    (callout(Tone::Warning, html! { p { "Offline now: " (names(&offline)) ". The drain may wait for them, and a rebuild of their data cannot use " (name) " while it is draining. Bring them back first if you can." } }))
                }
                @if !stranded.is_empty() {
                    (callout(Tone::Warning, html! { p { "Before you stop the node, migrate the guests of " (names(&stranded)) "." } }))
                }
            }
        },
        loss: None,
        command: Command::new("node drain").argument(name).flag("cancel", cancel).flag("no-wait", !cancel),
        back: page_of(name),
        run: Box::pin(async move {
            cx.client.drain_node(name, &DrainNode { cancel }).await?;
            done(format!("node {name} is {}draining", if cancel { "no longer " } else { "" }), page_of(name))
        }),
    })
}

/// The controls that choose a new disk of a node.
async fn disk_fields(cx: &Context, node: &NodeStatus) -> Result<Markup, ClientError> {
    if cx.node.is_none() {
        return Err(invalid(
            "the nodes of this cluster share one process",
            "to change disks, use `xsan dev --processes`",
        ));
    }
    if !node.answers {
        let message = format!("node {} is offline, and only it can open its disks", node.name);
        return Err(invalid(message, "start the node first, or follow the remedy on the overview to replace the host"));
    }
    let inventory = kept(cx.is_refresh, async {
        loaded(&cx.client.list_disks(&node.name).await, |disks: &Vec<HostDisk>| {
            let rows = html! {
                @for disk in disks { tr class=[(!disk.usable).then_some("muted")] {
                    td { label.check {
                        input type="radio" name="disk" value=(disk.stable_path) checked[cx.fields.text("disk") == disk.stable_path] disabled[!disk.usable];
                        span.code { (disk.path) }
                    } }
                    td.number { (words::bytes(Some(disk.size))) }
                    td.wide { (disk.model.as_deref().unwrap_or("–")) }
                    td { (words::capitalized(disk.reason.as_deref().unwrap_or("blank"))) }
                } }
            };
            table("Block devices", &[("Disk", ""), ("Size", "number"), ("Model", "wide"), ("State", "")], rows)
        })
    });
    let inventory = inventory.await;
    Ok(html! {
        fieldset #inventory { legend { "The new disk on " (node.name) } (inventory) }
        (Input::optional("path", "Another path", "A blank block device or file on that host. It overrides the selection.").render(&cx.fields))
    })
}

fn chosen_disk(cx: &Context) -> &str {
    cx.fields.text(if cx.fields.is_set("path") { "path" } else { "disk" })
}

async fn add(cx: &Context, node: &str, replaces: Option<String>, class: Option<String>) -> Result<String, ClientError> {
    let path = PathBuf::from(chosen_disk(cx));
    if !path.is_absolute() {
        return Err(invalid(
            "no disk is selected, or the path is not absolute",
            "select a disk, or use a path such as /dev/nvme1n1",
        ));
    }
    let request = AddDevice { node: Some(node.to_owned()), path, replaces, class, accept_data_loss: false };
    Ok(cx.client.add_device(&request).await?.device)
}

/// Fails with the error that the request for this path would get.
fn check(feasibility: Feasibility) -> Result<(), ClientError> {
    feasibility
        .refusal
        .map_or(Ok(()), |refusal| Err(invalid(refusal.message, refusal.next_step.as_deref().unwrap_or_default())))
}

async fn add_disk(cx: &Context) -> Planned<'_> {
    let name = &cx.status.node(cx.fields.text("node"))?.name;
    Ok(Plan {
        title: format!("Add a disk to {name}"),
        form: disk_fields(cx, cx.status.node(name)?).await?,
        loss: None,
        command: Command::new("device add").input(chosen_disk(cx), "PATH").option("node", name),
        back: page_of(name),
        run: Box::pin(async move {
            done(
                format!("device {} added; the cluster is rebalancing data onto it", add(cx, name, None, None).await?),
                page_of(name),
            )
        }),
    })
}

/// The removal of the selected device.
struct Removal<'a> {
    node: &'a NodeStatus,
    device: &'a DeviceInfo,
    request: RemoveDevice,
    form: Markup,
    loss: Option<Loss>,
}

impl<'a> Removal<'a> {
    async fn of(cx: &'a Context) -> Result<Self, ClientError> {
        let id = cx.fields.text("device");
        let found = cx.status.devices().find(|(_, device)| device.id == id);
        let (node, device) = found.ok_or_else(|| ApiError::not_found("device", id))?;
        let at_risk: Vec<AtRisk> = match device.missing || device.failed || node.state == "down" {
            true => cx.client.device_data_loss(id).await?,
            false => Vec::new(),
        };
        let is_pending = !at_risk.is_empty() && at_risk.iter().all(|volume| volume.is_pending);
        let risk = AtRisk::describe(&at_risk).filter(|_| !is_pending);
        let loss = match (&risk, device.missing) {
            (Some(risk), _) => Some(format!("{}. This cannot be undone.", words::capitalized(risk))),
            (None, true) => Some(
                "The missing disk is marked as lost, and the cluster never accepts it again. Its data is rebuilt from the other disks.".to_owned(),
            ),
            (None, false) => None,
        };
        let form = html! {
            @if !node.answers {
                (callout(Tone::Warning, html! { p { "Node " (node.name) " is offline. Its data must be rebuilt from the other disks, and the removal waits if they have too few shards. Do not wipe or disconnect the disk until it is removed." } }))
            } @else if loss.is_none() && device.failed {
                p { "It has failed, so its data is rebuilt from the other disks." }
            } @else if loss.is_none() { p { "Its data moves to other disks first. Keep the disk connected until it is removed." } }
            @if is_pending { (callout(Tone::Busy, html! { p { "Volumes are being checked for data that only this disk holds." } })) }
            @if risk.is_some() && device.failed { p { "If the disk can still be read, copy its data first: " code { "xsan device remove " (device.id) " --copy-first" } } }
            @if risk.is_some() { (checkbox(&cx.fields, "accept", "Accept the loss of this data")) }
        };
        let request =
            RemoveDevice { lost: device.missing, accept_data_loss: risk.is_some() && cx.fields.is_set("accept") };
        Ok(Self { node, device, request, form, loss: loss.map(|text| Loss::new(words::device(id), text)) })
    }
}

async fn remove(cx: &Context, id: &str, request: RemoveDevice) -> Result<String, ClientError> {
    let started = cx.client.start_removal(id, &request).await?;
    let state = match started.job {
        Some(_) => "is being evacuated, and is removed afterwards",
        // During an upgrade there are no jobs.
        None if !started.removed => "is being evacuated; when it is, select Remove to finish",
        None => "removed",
    };
    Ok(format!("device {} {state}", words::device(id)))
}

async fn remove_disk(cx: &Context) -> Planned<'_> {
    let Removal { node, device, request, form, loss } = Removal::of(cx).await?;
    if loss.is_none() && device.state == "in" {
        check(cx.client.can_evacuate(&device.id).await?)?;
    }
    let command = Command::new("device remove").argument(&device.id);
    Ok(Plan {
        title: format!("Remove disk {} from {}", words::device(&device.id), node.name),
        form,
        loss,
        command: command.flag("accept-data-loss", request.accept_data_loss),
        back: page_of(&node.name),
        run: Box::pin(async move { done(remove(cx, &device.id, request).await?, page_of(&node.name)) }),
    })
}

async fn replace_disk(cx: &Context) -> Planned<'_> {
    let Removal { node, device, request, form, loss } = Removal::of(cx).await?;
    let disks = disk_fields(cx, node).await?;
    let command =
        Command::new("device replace").argument(&device.id).input(chosen_disk(cx), "PATH").option("node", &node.name);
    Ok(Plan {
        title: format!("Replace disk {} of {}", words::device(&device.id), node.name),
        form: html! { p { "The old disk is " code { (device.path.as_deref().unwrap_or(&device.id)) } "." } (form) (disks) },
        loss,
        command: command.flag("accept-data-loss", request.accept_data_loss),
        back: page_of(&node.name),
        run: Box::pin(async move {
            // Consent to the loss of a failed disk's data can be given only with its removal.
            let replaces = (!(device.failed && request.accept_data_loss)).then(|| device.id.clone());
            let uses_classes = cx.status.pools.iter().any(|pool| pool.class.is_some());
            let class = device.class.clone().filter(|_| replaces.is_none() && uses_classes);
            let added = add(cx, &node.name, replaces, class).await?;
            let removed = remove(cx, &device.id, request).await.unwrap_or_else(|error| {
                format!("the old device is not removed yet ({error}); select Remove to finish")
            });
            done(format!("device {} added; {removed}", words::device(&added)), page_of(&node.name))
        }),
    })
}
