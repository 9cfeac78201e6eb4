//! Maintenance, draining, and adding, replacing and removing disks.

use super::form::{Form, input};
use super::plan::{Planned, actions};
use crate::context::Context;
use crate::fields::{invalid, labelled};
use crate::view::widgets::{Tone, kept, loaded, table};
use crate::view::{outlook, words};
use maud::html;
use std::path::PathBuf;
use xsan_api::client::ClientError;
use xsan_api::text::names;
use xsan_api::values::seconds;
use xsan_api::{
    AddDevice, AtRisk, DeviceInfo, DrainNode, Feasibility, HostDisk, Maintenance, NodeStatus, RemoveDevice,
    WhatIfQuery, command,
};

actions! {
    Hosts {
        BEGIN_MAINTENANCE = "begin-maintenance", "Begin maintenance", set_maintenance => begin_maintenance();
        END_MAINTENANCE = "end-maintenance", "End maintenance", set_maintenance => end_maintenance();
        DRAIN = "drain", "Drain", drain_node => drain();
        CANCEL_DRAIN = "cancel-drain", "Cancel drain", drain_node as Admin => cancel_drain();
        ADD_DISK = "add-disk", "Add disk", add_device => add_disk();
        REPLACE_DISK = "replace-disk", "Replace disk", add_device => replace_disk();
        REMOVE_DISK = "remove-disk", "Remove disk", start_removal => remove_disk();
    }
}

async fn begin_maintenance(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_node()?.name;
    let effect = cx.client.overview_what_if().query(&WhatIfQuery { lose: name.clone() }).await;
    let mut form = Form::new(cx, format!("Begin maintenance of {name}"), "node maintenance").of(name);
    form.text("Volumes with a service address move to other nodes. Maintenance ends when the node has been down and is up again.");
    form.show(loaded(&effect, |effect| outlook::render(&cx.status, &[name], effect)));
    let hint = "How long the node may be offline before its data is rebuilt.";
    let time = form.required(input("time", "Duration", hint).or("30m").option("for"));
    let label = "Begin even if guests are expected to fill a pool, and then to wait for the node";
    // The daemon's forecast can change between two requests.
    let may_fill = cx.fields.is_set("allow-waiting") || effect.is_ok_and(|effect| !effect.filling_pools.is_empty());
    let allow_waiting = may_fill && form.checkbox("allow-waiting", label);
    form.runs(async move {
        let request = Maintenance { seconds: labelled("Duration", seconds(&time))?, allow_waiting };
        cx.client.set_maintenance(name, &request).await?;
        // The node's page shows whether it can be stopped, and keeps the answer current.
        Ok(format!("node {name} is in maintenance mode; check the effect below before you stop it"))
    })
}

async fn end_maintenance(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_node()?.name;
    let mut form = Form::new(cx, format!("End maintenance of {name}"), "node maintenance").of(name);
    form.flag("end", true);
    form.text("If the node is offline, its data is rebuilt after the delay that its pools set.");
    let call = cx.client.set_maintenance(name, &Maintenance { seconds: 0, allow_waiting: false });
    form.sends(call, format!("node {name} is no longer in maintenance mode"))
}

async fn drain(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_node()?.name;
    check(cx.client.can_drain(name).await?)?;
    let mut form = Form::new(cx, format!("Drain {name}"), "node drain").of(name);
    form.flag("no-wait", true);
    form.text("All data moves to other nodes with full redundancy. You can cancel the drain at any time.");
    let offline = cx.status.nodes.iter().filter(|node| !node.answers && node.name != *name);
    let offline = names(&Vec::from_iter(offline.map(|node| node.name.as_str())));
    if !offline.is_empty() {
        let text = format!(
            "Offline now: {offline}. The drain may wait for them, and a rebuild of their data cannot use {name} while it is \
             draining. Bring them back first if you can."
        );
        form.callout(Tone::Warning, &text);
    }
    let interrupted = names(&outlook::interrupted(&cx.status, &[name]));
    if !interrupted.is_empty() {
        form.callout(Tone::Warning, &format!("Before you stop the node, migrate the guests of {interrupted}."));
    }
    form.sends(cx.client.drain_node(name, &DrainNode { cancel: false }), format!("node {name} is draining"))
}

async fn cancel_drain(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_node()?.name;
    let mut form = Form::new(cx, format!("Cancel the drain of {name}"), "node drain").of(name);
    form.flag("cancel", true);
    form.text("The cluster rebalances data back onto the node.");
    form.sends(cx.client.drain_node(name, &DrainNode { cancel: true }), format!("node {name} is no longer draining"))
}

/// Adds the controls that choose a new disk of a node, and returns the request that adds it.
async fn ask_disk(cx: &Context, form: &mut Form<'_>, node: &NodeStatus) -> Result<AddDevice, ClientError> {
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
                    td.number { (words::bytes(disk.size)) }
                    td.wide { (disk.model.as_deref().unwrap_or("–")) }
                    td { (words::capitalized(disk.reason.as_deref().unwrap_or("blank"))) }
                } }
            };
            table("Block devices", &[("Disk", ""), ("Size", "number"), ("Model", "wide"), ("State", "")], rows)
        })
    });
    let inventory = inventory.await;
    form.show(html! { fieldset #inventory { legend { "The new disk on " (node.name) } (inventory) } });
    let hint = "A blank block device or file on that host. It overrides the selection.";
    let path = form.optional(input("path", "Another path", hint).omitted()).or(cx.fields.optional("disk"));
    form.argument(path.as_deref().unwrap_or("PATH"));
    form.option("node", [&node.name]);
    let (node, path) = (Some(node.name.clone()), path.map_or_default(PathBuf::from));
    Ok(AddDevice { node, path, replaces: None, class: None, accept_data_loss: false })
}

async fn add(cx: &Context, request: AddDevice) -> Result<String, ClientError> {
    if !request.path.is_absolute() {
        let next_step = "select a disk, or use a path such as /dev/nvme1n1";
        return Err(invalid("no disk is selected, or the path is not absolute", next_step));
    }
    Ok(cx.client.add_device(&request).await?.device)
}

/// Fails with the error that the request for this path would get.
fn check(feasibility: Feasibility) -> Result<(), ClientError> {
    feasibility
        .refusal
        .map_or(Ok(()), |refusal| Err(invalid(refusal.message, refusal.next_step.as_deref().unwrap_or_default())))
}

async fn add_disk(cx: &Context) -> Planned<'_> {
    let node = cx.selected_node()?;
    let mut form = Form::new(cx, format!("Add a disk to {}", node.name), "device add");
    let request = ask_disk(cx, &mut form, node).await?;
    form.runs(async {
        Ok(format!("device {} added; the cluster is rebalancing data onto it", add(cx, request).await?))
    })
}

/// Explains what the removal of a device means, and returns its request.
async fn ask_removal(
    cx: &Context,
    form: &mut Form<'_>,
    node: &NodeStatus,
    device: &DeviceInfo,
) -> Result<RemoveDevice, ClientError> {
    form.back = Some(route!("/hosts/{}", node.name));
    let at_risk: Vec<AtRisk> = match device.missing || device.failed || node.state == "down" {
        true => cx.client.device_data_loss(&device.id).await?,
        false => Vec::new(),
    };
    let is_pending = !at_risk.is_empty() && at_risk.iter().all(|volume| volume.is_pending);
    let (risk, id) = (AtRisk::describe(&at_risk).filter(|_| !is_pending), words::device(&device.id));
    if let Some(risk) = &risk {
        form.loses(id, format!("{}. This cannot be undone.", words::capitalized(risk)));
    } else if device.missing {
        form.loses(id, "The missing disk is marked as lost, and the cluster never accepts it again. Its data is rebuilt from the other disks.");
    }
    if !node.answers {
        let text = format!(
            "Node {} is offline. Its data must be rebuilt from the other disks, and the removal waits if they have too few \
             shards. Do not wipe or disconnect the disk until it is removed.",
            node.name
        );
        form.callout(Tone::Warning, &text);
    } else if form.loss.is_none() && device.failed {
        form.text("It has failed, so its data is rebuilt from the other disks.");
    } else if form.loss.is_none() {
        form.text("Its data moves to other disks first. Keep the disk connected until it is removed.");
    }
    if is_pending {
        form.callout(Tone::Busy, "Volumes are being checked for data that only this disk holds.");
    }
    if risk.is_some() && device.failed {
        let copy = command!("device remove {} --copy-first", device.id);
        form.text(&format!("If the disk can still be read, copy its data first: `{copy}`"));
    }
    let accept_data_loss = risk.is_some() && form.checkbox("accept-data-loss", "Accept the loss of this data");
    Ok(RemoveDevice { lost: device.missing, accept_data_loss })
}

async fn remove(cx: &Context, id: &str, request: RemoveDevice) -> Result<String, ClientError> {
    let is_removed = cx.client.start_removal(id, &request).await?.removed;
    let state = if is_removed { "removed" } else { "is being evacuated, and is removed afterwards" };
    Ok(format!("device {} {state}", words::device(id)))
}

async fn remove_disk(cx: &Context) -> Planned<'_> {
    let (node, device) = cx.selected_device()?;
    let title = format!("Remove disk {} from {}", words::device(&device.id), node.name);
    let mut form = Form::new(cx, title, "device remove").of(&device.id);
    let request = ask_removal(cx, &mut form, node, device).await?;
    if form.loss.is_none() && device.state == "in" {
        check(cx.client.can_evacuate(&device.id).await?)?;
    }
    form.runs(remove(cx, &device.id, request))
}

async fn replace_disk(cx: &Context) -> Planned<'_> {
    let (node, device) = cx.selected_device()?;
    let title = format!("Replace disk {} of {}", words::device(&device.id), node.name);
    let mut form = Form::new(cx, title, "device replace").of(&device.id);
    form.show(html! { p { "The old disk is " code { (device.path.as_deref().unwrap_or(&device.id)) } "." } });
    let removal = ask_removal(cx, &mut form, node, device).await?;
    let addition = ask_disk(cx, &mut form, node).await?;
    form.runs(async move {
        // Consent to the loss of a failed disk's data can be given only with its removal.
        let replaces = (!(device.failed && removal.accept_data_loss)).then(|| device.id.clone());
        let uses_classes = cx.status.pools.iter().any(|pool| pool.class.is_some());
        let class = device.class.clone().filter(|_| replaces.is_none() && uses_classes);
        let added = add(cx, AddDevice { replaces, class, ..addition }).await?;
        let not_removed = |error| format!("the old device is not removed yet ({error}); select Remove to finish");
        let removed = remove(cx, &device.id, removal).await.unwrap_or_else(not_removed);
        Ok(format!("device {} added; {removed}", words::device(&added)))
    })
}
