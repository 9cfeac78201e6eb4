//! The map of racks, hosts and disks, and the page of one node.

use super::{history, problems};
use crate::actions::{hosts as actions, membership};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{badge, bar, card, command, empty, fact, loaded, table};
use crate::view::{outlook, states, words};
use maud::{Markup, html};
use std::collections::BTreeMap;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, in_words};
use xsan_api::{
    DeviceInfo, DiskHealth, JobInfo, JobKind, JobQuery, JobState, NodeStatus, ObjectKind, Problem, Rebuild, WhatIfQuery,
};
use xsan_types::format_bytes;

const NO_RACK: &str = "Without a rack";

/// The effect of losing nodes, with the command that predicts it.
async fn what_if(cx: &Context, nodes: &[&str]) -> Markup {
    let list = nodes.join(",");
    let effect = cx.client.overview_what_if().query(&WhatIfQuery { lose: list.clone() }).await;
    html! {
        div.pad {
            (loaded(&effect, |effect| outlook::render(&cx.status, nodes, effect)))
            (command(&xsan_api::command!("what-if --lose {}", list).to_string()))
        }
    }
}

pub(super) async fn map(cx: &Context) -> Page {
    let selected: Vec<&str> = cx.fields.all("lose").collect();
    let effect = match selected.is_empty() {
        true => html! { p.pad.muted { "Select hosts to see what their loss would mean. Nothing is changed." } },
        false => what_if(cx, &selected).await,
    };
    let mut racks: BTreeMap<String, Vec<&NodeStatus>> = BTreeMap::new();
    for node in &cx.status.nodes {
        racks.entry(rack_of(cx, node)).or_default().push(node);
    }
    racks.values_mut().for_each(|nodes| nodes.sort_by_key(|node| &node.host));
    let body = html! {
        form #map method="get" action="/hosts" data-live {
            div #racks { @for (rack, nodes) in &racks {
                section.rack data-key=(rack) {
                    h2 { @if racks.len() == 1 && rack == NO_RACK { "All hosts" } @else { (rack) } " " span.muted { (counted(nodes.len(), "node")) } }
                    div.hosts { @for node in nodes { (tile(cx, node, selected.contains(&node.name.as_str()))) } }
                }
            } }
            div #effect role="region" aria-label="Prediction" aria-live="polite" tabindex="0" class=[(!selected.is_empty()).then_some("pinned")] {
                (card("what-if", "What if they fail?", html! { button.without-script { "Predict" } }, effect))
            }
        }
    };
    let tools =
        html! { @if cx.node.is_some() { (membership::SHUT_DOWN.button(cx, &[])) } (membership::ADD.primary(cx, &[])) };
    Page { title: "Hosts and disks".to_owned(), tools, body }
}

fn rack_of(cx: &Context, node: &NodeStatus) -> String {
    let location = cx.locations.iter().find(|location| location.node == node.name);
    match location.map_or((&None, &None), |location| (&location.zone, &location.rack)) {
        (Some(zone), Some(rack)) => format!("Zone {zone}, rack {rack}"),
        (Some(zone), None) => format!("Zone {zone}"),
        (None, Some(rack)) => format!("Rack {rack}"),
        (None, None) => NO_RACK.to_owned(),
    }
}

fn tile(cx: &Context, node: &NodeStatus, is_selected: bool) -> Markup {
    let state = states::node(node);
    html! {
        article.card.host.(state.0.class()) id={ "node-" (node.name) } {
            div.line {
                input type="checkbox" name="lose" value=(node.name) checked[is_selected] aria-label={ "Predict the loss of " (node.name) };
                h3.grow { a href=(route!("/hosts/{}", node.name)) { (node.name) } }
                (badge(state))
            }
            p.muted.small { (node.host) @if node.witness { " · witness" } @if let Some(role) = node.metadata { " · metadata " (role.to_string()) } }
            @for device in &node.devices {
                @let health = cx.disk(&device.id);
                div.disk data-key=(device.id) {
                    div.line.small {
                        span.grow.code { (short_name(device)) }
                        (badge(states::device(device)))
                    }
                    (usage_bar(node, device))
                    p.usage.muted.small { span { (usage(node, device)) } span { (latency(health)) } }
                }
            }
            @if let Some(rebuild) = &node.rebuild { p.small { (rebuild_text(rebuild)) } }
        }
    }
}

fn short_name(device: &DeviceInfo) -> &str {
    device.path.as_deref().and_then(|path| path.rsplit('/').next()).unwrap_or(words::device(&device.id))
}

fn is_measured(node: &NodeStatus, device: &DeviceInfo) -> bool {
    node.answers && !device.missing
}

fn usage_bar(node: &NodeStatus, device: &DeviceInfo) -> Markup {
    bar(&[("live", if is_measured(node, device) { device.used } else { 0 })], device.capacity)
}

fn usage(node: &NodeStatus, device: &DeviceInfo) -> String {
    let used = words::bytes(is_measured(node, device).then_some(device.used));
    format!("{used} of {}", format_bytes(device.capacity))
}

fn latency(health: Option<&DiskHealth>) -> String {
    let both = health.map_or([("read", None), ("write", None)], |disk| {
        [("read", disk.read_latency_us), ("write", disk.write_latency_us)]
    });
    let known: Vec<String> =
        both.into_iter().filter_map(|(kind, us)| Some(format!("{kind} {}", words::micros(us?)))).collect();
    known.join(", ")
}

fn rebuild_text(rebuild: &Rebuild) -> Markup {
    words::sentence(&match rebuild {
        Rebuild::Waits { seconds } => format!("the rebuild starts in {}", in_words(*seconds)),
        Rebuild::Runs => "its data is being rebuilt".to_owned(),
        Rebuild::Done => "its data has been rebuilt".to_owned(),
        Rebuild::ByHand { reason } => format!("no automatic rebuild: {reason}"),
    })
}

pub(super) async fn node(cx: &Context, name: &str) -> Result<Page, ClientError> {
    let node = cx.status.node(name)?;
    let (subject, effect) = (&[("node", name)], what_if(cx, &[name]).await);
    let served = cx.status.volumes.iter().filter(|volume| volume.node.as_deref() == Some(name)).count();
    // The start of a drain is not recorded.
    let seconds = node.seconds_in_state(cx.now_millis).filter(|_| node.state != "draining");
    let mapped = cx.status.volumes.iter().flat_map(|volume| volume.mapped_devices.iter().map(move |it| (volume, it)));
    let mapped: Vec<_> = mapped.filter(|(_, device)| device.host.as_deref() == Some(name)).collect();
    let details = html! { dl.facts {
        (fact("State", html! { (node.state) @if let Some(seconds) = seconds { " for " (in_words(seconds)) } }))
        (fact("Host", &node.host))
        (fact("Location", rack_of(cx, node)))
        (fact("Serves", html! { a href=(route!("/volumes?node={}", name)) { (counted(served, "volume")) } }))
        (fact("Version", node.version.as_deref().unwrap_or("unknown")))
        @if let Some(version) = cx.status.feature_version { (fact("Cluster's feature version", version)) }
        @if !node.address.is_empty() { (fact("Address", &node.address)) }
        @if node.witness { (fact("Role", "Witness: serves no volumes, and holds data only during an outage")) }
        @if let Some(role) = node.metadata { (fact("Metadata", role.to_string())) }
        @if let Some(seconds) = node.maintenance_seconds { (fact("Maintenance", format!("may be offline for {}", in_words(seconds)))) }
        @if let Some(rebuild) = &node.rebuild { (fact("Rebuild", rebuild_text(rebuild))) }
        @if !mapped.is_empty() { (fact("Mapped devices", html! {
            @for (volume, device) in mapped { p { a href=(route!("/volumes/{}", volume.name)) { "/dev/xsan/" (device.name) } } }
        })) }
    } };
    let maintenance =
        if node.maintenance_seconds.is_some() { actions::END_MAINTENANCE } else { actions::BEGIN_MAINTENANCE };
    let concerns_it = |problem: &&Problem| {
        problem.concerns(ObjectKind::Node, name)
            || node.devices.iter().any(|device| problem.concerns(ObjectKind::Device, &device.id))
    };
    let query = JobQuery { state: Some(JobState::Running), kind: Some(JobKind::RemoveDevice), ..JobQuery::default() };
    let mut removals = cx.client.list_jobs().query(&query).await.unwrap_or_default();
    removals.retain(|job| node.devices.iter().any(|device| device.id == job.subject));
    // A node is also draining while all its disks are being removed.
    let can_drain = !node.witness && (removals.is_empty() || removals.len() < node.devices.len());
    let drain = if node.state == "draining" { actions::CANCEL_DRAIN } else { actions::DRAIN };
    // The nodes of `xsan dev` share their counters.
    let io = match !node.witness && cx.node.is_some() {
        true => history::section(cx, &route!("/hosts/{}", name), cx.client.node_history(name)).await,
        false => html! {},
    };
    Ok(Page {
        title: format!("Node {name}"),
        tools: html! { span.grow { (badge(states::node(node))) } (maintenance.button(cx, subject)) @if can_drain { (drain.button(cx, subject)) } (membership::REMOVE.button(cx, subject)) },
        body: html! {
            (problems::section(cx, cx.status.problems.iter().filter(concerns_it).collect()))
            div #upper .split {
                (card("details", "Details", html! {}, details))
                (card("what-if", if node.answers { "What if it stops?" } else { "What if it stays offline?" }, html! {}, effect))
            }
            (card("disks", "Disks", actions::ADD_DISK.unless(cx, (!node.answers).then_some("The node is offline"), subject), disks(cx, node, &removals)))
            (io)
        },
    })
}

fn disks(cx: &Context, node: &NodeStatus, removals: &[JobInfo]) -> Markup {
    let rows = html! {
        @for device in &node.devices {
            @let (health, subject) = (cx.disk(&device.id), &[("device", device.id.as_str())]);
            tr data-key=(device.id) {
                td {
                    p.code.path { (device.path.as_deref().unwrap_or(words::device(&device.id))) }
                    p.muted.small {
                        (words::device(&device.id))
                        @if let Some(health) = health { " · " (health.kind.in_text()) }
                        @if let Some(class) = &device.class { " · class " (class) }
                        @if let Some(mode) = device.cache_mode() { " · " (mode) }
                    }
                }
                td {
                    (badge(states::device(device)))
                    @if let Some(reason) = health.and_then(|health| health.slow.as_deref()) { p.small { (words::sentence(reason)) } }
                    @for moved in cx.status.moves.iter().filter(|moved| moved.device == device.id) {
                        p.muted.small {
                            "Pool " (moved.pool) ": "
                            @if moved.total_bytes == 0 { "moving" } @else { (words::percent(moved.done_bytes, moved.total_bytes)) " % moved" }
                            @if let Some(seconds) = moved.eta_seconds { ", " (in_words(seconds)) " left" }
                            @if let Some(reason) = &moved.waits_for { "; " (words::prose(reason)) }
                        }
                    }
                }
                td.meter { (usage_bar(node, device)) p.small.nowrap { (usage(node, device)) } }
                td.small { @let text = latency(health); @if text.is_empty() { span.muted { "not measured" } } @else { (text) } }
                td.small {
                    (health.map_or("not checked", |health| health.smart.state.in_text()))
                    @if let Some(reason) = health.and_then(|health| health.smart.reason.as_deref()) { p.muted { (words::sentence(reason)) } }
                    @if let Some(errors) = health.and_then(DiskHealth::errors_in_words) { p.muted { (words::sentence(&errors)) } }
                }
                td.actions {
                    @let is_removing = removals.iter().any(|job| job.subject == device.id);
                    @if is_removing { a.small href="/jobs" { "A job is removing it" } " " } @else {
                        @if !node.witness { (membership::SET_CLASS.in_row(cx, "Class", subject)) }
                        @if node.answers { (actions::REPLACE_DISK.in_row(cx, "Replace", subject)) }
                    }
                    // A disk that has vanished during its removal must be marked as lost.
                    @if !is_removing || !device.given_up && !is_measured(node, device) { (actions::REMOVE_DISK.in_row(cx, "Remove", subject)) }
                }
            }
        }
    };
    let columns = [("Disk", ""), ("State", ""), ("Usage", ""), ("Latency", ""), ("SMART", ""), ("Actions", "actions")];
    html! {
        @if node.devices.is_empty() { (empty("No disks", "This node stores no data.")) } @else { (table("Disks", &columns, rows)) }
        @for disk in &node.unopened { p.foot.small { (if disk.percent.is_some() { "Opening " } else { "Cannot open " }) code { (disk.path.display().to_string()) } ": " (words::prose(&disk.why)) } }
    }
}
