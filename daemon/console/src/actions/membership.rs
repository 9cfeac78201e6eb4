//! Adding, removing and stopping hosts, and the classes of their disks.

use super::plan::{Action, Command, Outcome, Plan, Planned};
use crate::context::Context;
use crate::fields::invalid;
use crate::view::form::{Input, checkbox};
use crate::view::layout::Section;
use crate::view::widgets::command;
use crate::view::words;
use maud::html;
use xsan_api::RemoveNodeQuery;
use xsan_api::{ApiError, AtRisk, ConfirmedHistory, CreateToken, Role, SetDeviceClass, ShutDown};

pub(crate) const ADD: Action = Action::new("add-host", "Add host", Role::Admin, Section::Hosts, |cx| Box::pin(add(cx)));
pub(crate) const REMOVE: Action =
    Action::new("remove-host", "Remove host", Role::Admin, Section::Hosts, |cx| Box::pin(remove(cx)));
pub(crate) const SET_CLASS: Action =
    Action::new("set-disk-class", "Set class", Role::Admin, Section::Hosts, |cx| Box::pin(set_class(cx)));
pub(crate) const SHUT_DOWN: Action =
    Action::new("shut-down", "Shut down cluster", Role::Admin, Section::Hosts, |cx| Box::pin(shut_down(cx)));
pub(crate) const CONFIRM_HISTORY: Action =
    Action::new("confirm-history", "Confirm history", Role::Admin, Section::Hosts, |cx| Box::pin(confirm_history(cx)));

async fn add(cx: &Context) -> Planned<'_> {
    let Some(own) = &cx.node else {
        return Err(invalid("the nodes of this cluster share one process", "to add hosts, use `xsan dev --processes`"));
    };
    let (input, peer) = (&cx.fields, &cx.status.node(own)?.address);
    Ok(Plan {
        title: "Add a host".to_owned(),
        form: html! {
            p { "Install XSAN on the new host first. The next page shows the command to run there." }
            (Input::required("disk", "Its first disk", "A blank disk of the new host, for example /dev/sdb. You can add others here later.").render(input))
            (Input::optional("rack", "Rack", "For pools that keep their shards in different racks.").render(input))
            @if cx.status.nodes.iter().all(|node| !node.witness) { (checkbox(input, "witness", "It is the witness of two hosts: it votes, but serves no volumes")) }
        },
        loss: None,
        command: Command::new("cluster token").option("minutes", "60").option("uses", "1"),
        back: "/hosts".to_owned(),
        run: Box::pin(async move {
            let token = cx.client.create_join_token(&CreateToken { seconds: 3600, uses: 1 }).await?;
            let join = Command::new("node join")
                .argument(&token.token)
                .option("peer", peer)
                .option("device", input.text("disk"));
            let join = join.option("rack", input.text("rack")).flag("witness", input.is_set("witness"));
            let body = html! {
                p { "Run this as root on the new host within one hour. Keep it secret: it admits any one machine." }
                (command(&join.text()))
                @if !input.is_set("witness") {
                    p { "If the cluster has a key, copy it there and set " code { "key_file" } " in its " code { "xsan.toml" } ". Until then, no encrypted volume can be created or restored." }
                    p { "It also needs the mounts, key files and S3 credentials of backups and cold tiers." }
                }
            };
            Ok(Outcome::Page { title: "Join the new host".to_owned(), body })
        }),
    })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let node = cx.status.node(cx.fields.text("node"))?;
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
    // The confirmation names the risk, so one that appears after the form was filled in is not accepted with it.
    let (confirmation, text) = match AtRisk::describe(&at_risk) {
        Some(risk) => (format!("{name} and its data"), format!("{}. This cannot be undone.", words::capitalized(&risk))),
        None if has_data => (name.clone(), "Its disks are given up, and the cluster never accepts them again. Redundancy stays reduced until their data is rebuilt, which needs enough other hosts.".to_owned()),
        None => (name.clone(), "Its membership. It can join again only as a new host.".to_owned()),
    };
    let gives_up = has_data || !at_risk.is_empty();
    let command = Command::new("node remove").argument(name).flag("accept-data-loss", gives_up);
    let plan = Plan::new(format!("Remove host {name}"), html! {}, command, "/hosts", async move {
        cx.client.remove_node(name).query(&RemoveNodeQuery { accept_data_loss: gives_up }).await?;
        Ok(format!("node {name} removed"))
    });
    Ok(plan.losing(&confirmation, text))
}

async fn set_class(cx: &Context) -> Planned<'_> {
    let (id, class) = (cx.fields.text("device"), cx.fields.text("class"));
    let (node, device) =
        cx.status.devices().find(|(_, it)| it.id == id).ok_or_else(|| ApiError::not_found("device", id))?;
    let hint = format!("nvme, ssd, hdd or any other name. It is {} now.", device.class.as_deref().unwrap_or("not set"));
    let form = html! {
        (Input::required("class", "Class", &hint).render(&cx.fields))
        p.muted { "Pools of the old class move their data off the disk, and those of the new one move data onto it." }
    };
    let command = Command::new("device set-class").input(class, "CLASS").argument(id);
    Ok(Plan::new(
        format!("Set the class of disk {}", words::device(id)),
        form,
        command,
        route!("/hosts/{}", node.name),
        async move {
            let request = SetDeviceClass { devices: vec![id.to_owned()], class: class.to_owned(), dry_run: false };
            let plan = cx.client.set_device_class(&request).await?;
            let bytes = words::bytes(Some(plan.moves.iter().map(|planned| planned.bytes).sum()));
            Ok(format!("the disk has the class {class}; about {bytes} will move"))
        },
    ))
}

async fn shut_down(cx: &Context) -> Planned<'_> {
    let request = ShutDown { force: cx.fields.is_set("force"), timeout_seconds: 60, maintenance_seconds: 3600 };
    let loss = "No volume is available until the daemons are started again on the hosts. This console stops too.";
    let plan = Plan {
        title: "Shut the cluster down".to_owned(),
        form: html! {
            p { "Shut the guests down first. The daemons of all hosts then stop in order, and can later start in any order." }
            (checkbox(&cx.fields, "force", "Disconnect the clients that are left (--force). They lose no acknowledged write"))
        },
        loss: None,
        command: Command::new("cluster shutdown").flag("force", request.force),
        back: "/hosts".to_owned(),
        run: Box::pin(async move {
            let report = cx.client.shut_down(&request).await?;
            Ok(Outcome::Page { title: "Shutdown".to_owned(), body: html! { pre #report { (report.describe()) } } })
        }),
    };
    Ok(plan.losing("shutdown", loss.to_owned()))
}

async fn confirm_history(cx: &Context) -> Planned<'_> {
    let plan = Plan {
        title: "Confirm that no host was restored".to_owned(),
        form: html! { p { "XSAN then frees the deleted and overwritten data that it keeps for missing hosts." } },
        loss: None,
        command: Command::new("cluster confirm-history"),
        back: "/".to_owned(),
        run: Box::pin(async move {
            let confirmed = cx.client.confirm_history().await?;
            Ok(Outcome::Page { title: "History".to_owned(), body: html! { p #report { (confirmed.describe()) } } })
        }),
    };
    Ok(plan.losing("confirm", ConfirmedHistory::RISK.to_owned()))
}
