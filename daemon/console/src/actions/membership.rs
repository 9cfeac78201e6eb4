//! Adding, removing and stopping hosts, and the classes of their disks.

use super::form::{Form, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields::invalid;
use crate::view::widgets::command;
use crate::view::words;
use maud::html;
use xsan_api::{AtRisk, ConfirmedHistory, CreateToken, RemoveNodeQuery, SetDeviceClass, ShutDown, command};

actions! {
    Hosts {
        ADD = "add-host", "Add host", create_join_token => add();
        REMOVE = "remove-host", "Remove host", remove_node => remove();
        SET_CLASS = "set-disk-class", "Set class", set_device_class => set_class();
        SHUT_DOWN = "shut-down", "Shut down cluster", shut_down => shut_down();
        CONFIRM_HISTORY = "confirm-history", "Confirm history", confirm_history => confirm_history();
    }
}

async fn add(cx: &Context) -> Planned<'_> {
    let Some(own) = &cx.node else {
        return Err(invalid("the nodes of this cluster share one process", "to add hosts, use `xsan dev --processes`"));
    };
    let peer = &cx.status.node(own)?.address;
    // These controls belong to the command of the new host.
    let mut controls = Form::new(cx, "", "");
    let hint = "A blank disk of the new host, for example /dev/sdb. You can add others here later.";
    let disk = controls.required(input("disk", "Its first disk", hint));
    let rack = controls.optional(input("rack", "Rack", "For pools that keep their shards in different racks."));
    let label = "It is the witness of two hosts: it votes, but serves no volumes";
    let is_witness = cx.status.nodes.iter().all(|node| !node.witness) && controls.checkbox("witness", label);
    let mut form = Form::new(cx, "Add a host", "cluster token --minutes 60 --uses 1");
    form.text("Install XSAN on the new host first. The next page shows the command to run there.");
    form.show(controls.body);
    form.runs(async move {
        let token = cx.client.create_join_token(&CreateToken { seconds: 3600, uses: 1 }).await?.token;
        let join = command!("node join {} --peer {} --device {}", token, peer, disk);
        let body = html! {
            p { "Run this as root on the new host within one hour. Keep it secret: it admits any one machine." }
            (command(&join.options("rack", rack).flag("witness", is_witness).to_string()))
            @if !is_witness {
                p { "If the cluster has a key, copy it there and set " code { "key_file" } " in its " code { "xsan.toml" } ". Until then, no encrypted volume can be created or restored." }
                p { "It also needs the mounts, key files and S3 credentials of backups and cold tiers." }
            }
        };
        Ok(Outcome::Page { title: "Join the new host".to_owned(), body })
    })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let node = cx.selected_node()?;
    let (name, has_data) = (&node.name, !node.witness && node.devices.iter().any(|device| device.state != "empty"));
    if !matches!(node.state.as_str(), "down" | "joining") {
        let next_step =
            if has_data { "drain it, wait for that to finish, and then shut it down" } else { "shut it down first" };
        return Err(invalid(format!("node {name} is still up"), next_step));
    }
    let at_risk = cx.client.node_data_loss(name).await?;
    if at_risk.iter().any(|volume| volume.is_pending) {
        return Err(invalid(
            "volumes are being checked for data that only this host holds",
            "wait; this page updates itself",
        ));
    }
    let mut form = Form::new(cx, format!("Remove host {name}"), "node remove").of(name);
    form.back = Some("/hosts".to_owned());
    // The confirmation names the risk, so one that appears after the form was filled in is not accepted with it.
    match AtRisk::describe(&at_risk).as_deref().map(words::capitalized) {
        Some(risk) => form.loses(&format!("{name} and its data"), format!("{risk}. This cannot be undone.")),
        None if has_data => form.loses(
            name,
            "Its disks are given up, and the cluster never accepts them again. Redundancy stays reduced until their data is \
             rebuilt, which needs enough other hosts.",
        ),
        None => form.loses(name, "Its membership. It can join again only as a new host."),
    }
    let accept_data_loss = has_data || !at_risk.is_empty();
    form.flag("accept-data-loss", accept_data_loss);
    form.sends(cx.client.remove_node(name).query(&RemoveNodeQuery { accept_data_loss }), format!("node {name} removed"))
}

async fn set_class(cx: &Context) -> Planned<'_> {
    let (node, device) = cx.selected_device()?;
    let mut form = Form::new(cx, format!("Set the class of disk {}", words::device(&device.id)), "device set-class");
    form.back = Some(route!("/hosts/{}", node.name));
    let hint = format!("nvme, ssd, hdd or any other name. It is {} now.", device.class.as_deref().unwrap_or("not set"));
    let class = form.required(input("class", "Class", &hint).argument());
    form.argument(&device.id);
    form.note("Pools of the old class move their data off the disk, and those of the new one move data onto it.");
    form.runs(async move {
        let request = SetDeviceClass { devices: vec![device.id.clone()], class, dry_run: false };
        let bytes: u64 = cx.client.set_device_class(&request).await?.moves.iter().map(|planned| planned.bytes).sum();
        Ok(format!("the disk has the class {}; about {} will move", request.class, words::bytes(bytes)))
    })
}

async fn shut_down(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Shut the cluster down", "cluster shutdown");
    form.text(
        "Shut the guests down first. The daemons of all hosts then stop in order, and can later start in any order.",
    );
    let force =
        form.checkbox("force", "Disconnect the clients that are left (--force). They lose no acknowledged write");
    let loss = "No volume is available until the daemons are started again on the hosts. This console stops too.";
    form.loses("shutdown", loss);
    form.runs(async move {
        let report = cx.client.shut_down(&ShutDown { force, timeout_seconds: 60, maintenance_seconds: 3600 }).await?;
        Ok(Outcome::Page { title: "Shutdown".to_owned(), body: html! { pre #report { (report.describe()) } } })
    })
}

async fn confirm_history(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Confirm that no host was restored", "cluster confirm-history");
    form.back = Some("/".to_owned());
    form.text("XSAN then frees the deleted and overwritten data that it keeps for missing hosts.");
    form.loses("confirm", ConfirmedHistory::RISK);
    form.runs(async {
        let confirmed = cx.client.confirm_history().await?;
        Ok(Outcome::Page { title: "History".to_owned(), body: html! { p #report { (confirmed.describe()) } } })
    })
}
