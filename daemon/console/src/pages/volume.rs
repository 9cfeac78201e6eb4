//! One volume.

use super::timeline::{all_backups, recovery_points, timeline};
use super::{access, history, jobs, placement, problems};
use crate::actions::{self, settings, snapshots, volume_settings, volumes};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, bar, callout, card, empty, fact, prompt};
use crate::view::{states, words};
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::text::{counted, in_words};
use xsan_api::{Compliance, ObjectKind, Role, VolumeActivity, VolumeInfo, VolumeSummary};
use xsan_types::format_bytes;

pub(super) async fn page(cx: &Context, name: &str) -> Result<Page, ClientError> {
    let volume = cx.status.volume(name)?;
    let activity = cx.client.volume_activity(name).await?;
    let may_see_grants = cx.caller.role >= Role::Operator && cx.has_quorum;
    let grants = if may_see_grants { Some(cx.client.list_grants(name).await) } else { None };
    let page = route!("/volumes/{}", name);
    let (io, summary, backups, points, jobs, locations, connection) = futures::join!(
        history::section(cx, &page, cx.client.volume_history(name)),
        cx.client.show_volume(name).into_future(),
        all_backups(cx, volume),
        recovery_points(cx, volume),
        jobs::of_volume(cx, name),
        placement::locations(cx, volume),
        placement::connection(cx, volume, grants.as_ref().and_then(|grants| grants.as_ref().ok())),
    );
    let summary = summary?;
    let subject = &[("volume", name)];
    let is_own = !volume.is_replica;
    let tools = html! {
        span.grow { (badge(states::volume(volume))) @if volume.is_replica { " " (badge(states::REPLICA)) } }
        @if is_own { (volumes::RESIZE.button(cx, subject)) }
        (volumes::SET_POLICY.button(cx, subject))
        @if volume.snapshots > 0 { (snapshots::CLONE.button(cx, subject)) }
        @if is_own {
            (volumes::DELETE.button(cx, subject))
            @if volume.incomplete.is_some() { (snapshots::CREATE.unless(cx, Some("The volume is incomplete"), subject)) }
            @else if volume.source.is_some() { (snapshots::CREATE.unless(cx, Some("The volume is still being copied"), subject)) }
            @else { (actions::backups::BACK_UP.button(cx, subject)) (snapshots::CREATE.primary(cx, subject)) }
        }
    };
    let changes = html! {
        @if is_own {
            @if volume.incomplete.is_none() { (volume_settings::RENAME.in_row(cx, "Rename", subject)) }
            (volume_settings::LABEL.in_row(cx, "Labels", subject))
            (settings::OF_VOLUME.in_row(cx, "Quota and settings", subject))
        }
        @if cx.pool_names().len() > 1 { (volume_settings::MOVE.in_row(cx, "Move", subject)) }
        @if summary.is_clone && !volume.flattens { (volume_settings::FLATTEN.in_row(cx, "Flatten", subject)) }
        @if !volume.disconnected_clients.is_empty() {
            (volume_settings::RELEASE.in_row(cx, "Release clients", subject))
            (volume_settings::FENCE.in_row(cx, "Fence clients", subject))
        }
        @if !(volume.fenced_certificates.is_empty() && volume.fenced_addresses.is_empty()) { (volume_settings::UNFENCE.in_row(cx, "Unfence clients", subject)) }
    };
    let protection = html! {
        @if is_own {
            (volume_settings::SCHEDULE.in_row(cx, "Schedule snapshots", subject))
            (actions::backups::CREATE_SCHEDULE.in_row(cx, "Schedule backups", &[("volumes", name)]))
        }
    };
    let body = html! {
        (problems::section(cx, problems::of(&cx.status, ObjectKind::Volume, name)))
        @if volume.is_replica { (replica(cx, volume)) }
        (jobs)
        div #upper .split {
            (card("details", "Details", changes, details(cx, volume, &summary, &activity)))
            div.stack {
                @if let Some(grants) = &grants { (access::of_volume(cx, volume, grants)) }
                (card("latency", "Latency", html! {}, latency(&activity)))
            }
        }
        (io)
        (card("timeline", "Snapshots and backups", protection, timeline(cx, volume, &activity.snapshots, &backups, &points)))
        div #places .split {
            (card("locations", "Where its data lies", html! {}, locations))
            (card("libvirt", "How to connect", volume_settings::SET_ADDRESS.in_row(cx, "Service address", subject), connection))
        }
    };
    Ok(Page { title: name.to_owned(), tools, body })
}

fn replica(cx: &Context, volume: &VolumeInfo) -> Markup {
    let body = match cx.group_of(&volume.name) {
        Some(group) => html! {
            p { strong { "This volume is a replica: only replication can change it, and guests cannot open it." } }
            p { "To use its data, test or promote " a href=(route!("/sites/{}", group.name)) { "group " (group.name) } ", or clone a recovery point." }
        },
        None => {
            html! { p { "This replica has left its group. It becomes an ordinary volume when its recovery points have expired." } }
        }
    };
    html! { div #replica { (callout(Tone::Neutral, body)) } }
}

fn details(cx: &Context, volume: &VolumeInfo, summary: &VolumeSummary, activity: &VolumeActivity) -> Markup {
    let compliance = Compliance::of(volume, &cx.status, &cx.policies);
    let scheme = cx.status.pool(&volume.pool).map(|pool| words::scheme(pool.scheme)).unwrap_or_default();
    let (labels, node) = (&summary.labels, volume.node.as_deref().and_then(|name| cx.status.node(name).ok()));
    html! { dl.facts {
        (fact("Size", format_bytes(volume.size)))
        (fact("Live data", html! {
            @if volume.live_bytes > Some(0) { "at most " } (words::bytes(volume.live_bytes))
            @if let Some(quota) = volume.quota_bytes { " of a quota of " (format_bytes(quota)) }
        }))
        (fact("Pool", html! { a href={ "/pools/" (volume.pool) } { (volume.pool) } " " span.muted { (scheme) } }))
        (fact("Policy", volume.policy.as_deref().unwrap_or("none")))
        (fact("Compliance", html! {
            (badge(states::compliance(compliance.state)))
            @if let Some(reason) = &compliance.reason { p.muted.small { (words::sentence(reason)) } }
        }))
        (fact("Encryption", words::prose(&volume.encryption.to_string())))
                    @if let Some(group) = cx.group_of(&volume.name) { (fact("Replication", html! {
                "group " a href=(route!("/sites/{}", group.name)) { (group.name) } @if volume.is_replica { ", from site " } @else { ", to site " } (group.peer)
            })) }
            (fact("Clients", clients(volume, activity)))
        @if let Some(source) = &volume.source { (fact("Source", html! {
            (source.location.as_deref().unwrap_or("a backup"))
            p.muted.small { (format_bytes(source.done_bytes)) " of " (format_bytes(source.total_bytes)) " copied" }
        })) }
        @if let percent @ 1.. = volume.space_reservation_percent {
            (fact("Reserved space", format!("{} ({percent} % of its size)", format_bytes(volume.space_reservation_bytes))))
        }
        @if let Some(bytes @ 1..) = volume.single_copy_bytes { (fact("Without redundancy", format_bytes(bytes))) }
        @if let Some(engine) = volume.engine.as_ref().filter(|it| it.copied_bytes > 0) { (fact("Cleaning", engine.cleaning_in_text())) }
        @if !volume.mapped_devices.is_empty() { (fact("Mapped devices", html! { @for device in &volume.mapped_devices { p { (device) } } })) }
        @if let Some(node) = node { (fact("Served by", html! {
            a href=(route!("/hosts/{}", node.name)) { (node.name) } @if node.host != node.name { " " span.muted { "on " (node.host) } }
        })) }
        @if let Some(it) = &volume.address { (fact("Service address", html! {
            (it.address) " " span.muted { @if let Some(node) = &it.node { "on " (node) } @else { "not active" } }
        })) }
        @if let Some(tenant) = &summary.tenant { (fact("Tenant", tenant)) }
        @if !labels.description.is_empty() { (fact("Description", &labels.description)) }
        @if !labels.labels.is_empty() { (fact("Labels", html! { @for pair in labels.pairs() { p { code { (pair) } } } })) }
    } }
}

fn clients(volume: &VolumeInfo, activity: &VolumeActivity) -> Markup {
    // The activity lists the disconnected clients too, and several clients can have one description.
    let mut connected = activity.clients.clone();
    for client in &volume.disconnected_clients {
        if let Some(index) = connected.iter().position(|it| *it == client.description) {
            connected.remove(index);
        }
    }
    html! {
        @for client in &connected { p { (client) } }
        @if connected.is_empty() && volume.clients > 0 { p { (counted(volume.clients, "connection")) } }
        @else if connected.is_empty() && volume.disconnected_clients.is_empty() { "none" }
        @for client in &volume.disconnected_clients { p { (badge((Tone::Warning, "Disconnected"))) " " (client) } }
        @for client in volume.fenced_certificates.iter().chain(&volume.fenced_addresses) { p { (badge((Tone::Warning, "Fenced"))) " " (client) } }
    }
}

fn latency(activity: &VolumeActivity) -> Markup {
    let Some(latency) = &activity.latency else {
        return empty("Measuring", "The first figures need a few seconds.");
    };
    let period = in_words(activity.measured_millis.div_ceil(1000));
    let findings = html! { @for finding in &latency.findings { p.small { (words::sentence(finding)) } } };
    if latency.reads == 0 && latency.writes == 0 {
        return prompt("No completed requests", &format!("Measured over the last {period}."), findings);
    }
    let parts: Vec<_> = ["snapshots", "live", "garbage", "trash"].into_iter().zip(latency.write_parts()).collect();
    let amounts: Vec<_> = parts.iter().map(|(class, (_, micros))| (*class, *micros)).collect();
    html! {
        div.pad {
            div.figures {
                @for (label, count, micros) in [("Read", latency.reads, latency.read_us), ("Write", latency.writes, latency.write_us)] {
                    div.tile {
                        span.muted { (label) }
                        strong { @if count == 0 { "–" } @else { (words::micros(micros)) } }
                        span.muted.small { @if count == 0 { "none" } @else { "mean of " (words::count(count)) " requests" } " in " (period) }
                    }
                }
            }
            @if latency.writes > 0 {
                h3 { "Where a write spends its time" }
                (bar(&amounts, amounts.iter().fold(0, |sum, (_, micros)| micros.saturating_add(sum))))
                ul.legend.stacked {
                    @for (class, (label, micros)) in &parts {
                        li { span.swatch.(class) {} span.muted.grow { (words::capitalized(label)) } (words::micros(*micros)) }
                    }
                }
            }
            (findings)
        }
    }
}
