//! One volume.

use crate::actions::{snapshots, volumes};
use crate::context::Context;
use crate::view::layout::{Page, Section};
use crate::view::widgets::{Tone, badge, bar, card, command, empty, facts, loaded, paged, table};
use crate::view::{problems, states, words};
use maud::{Markup, html};
use std::cmp::Reverse;
use std::time::Duration;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, exact_duration, in_words};
use xsan_api::{
    Compliance, LibvirtDisk, ObjectKind, SnapshotInfo, VolumeActivity, VolumeBackup, VolumeBackups, VolumeInfo, route,
};
use xsan_types::format_bytes;

/// A slow repository must not delay the page. A later refresh shows its backups.
const BACKUPS_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) async fn page(cx: &Context, name: &str) -> Result<Page, ClientError> {
    let volume = cx.status.volume(name)?;
    let activity: VolumeActivity = cx.client.get(&route!("/v1/volumes/{}/activity", name)).await?;
    let libvirt: Result<LibvirtDisk, _> = cx.client.get(&route!("/v1/volumes/{}/libvirt", name)).await;
    let backups = cx.env.timeout(BACKUPS_TIMEOUT, cx.client.get(&route!("/v1/volumes/{}/backups", name))).await;
    let subject = &[("volume", name)];
    let tools = html! {
        span.grow { (badge(states::volume(volume))) }
        (volumes::RESIZE.button(cx, subject))
        (volumes::SET_POLICY.button(cx, subject))
        @if volume.snapshots > 0 { (snapshots::CLONE.button(cx, subject)) }
        (volumes::DELETE.button(cx, subject))
        (snapshots::CREATE.primary(cx, subject))
    };
    let xml = loaded(&libvirt, |disk| html! { div.pad { (command(disk.xml.trim_end())) } });
    let body = html! {
        (problems::section(problems::of(&cx.status, ObjectKind::Volume, name)))
        div #upper .split {
            (card("details", "Details", html! {}, details(cx, volume, &activity)))
            (card("latency", "Latency", html! {}, latency(&activity)))
        }
        (card("timeline", "Snapshots and backups", html! {}, timeline(cx, volume, &activity.snapshots, backups.as_ref())))
        (card("libvirt", "libvirt XML", html! { span.muted.small { "For a guest on the host of this console" } }, xml))
    };
    Ok(Page { section: Section::Volumes, title: name.to_owned(), tools, body })
}

fn details(cx: &Context, volume: &VolumeInfo, activity: &VolumeActivity) -> Markup {
    let compliance = Compliance::of(volume, &cx.status, &cx.policies);
    let scheme = cx.status.pool(&volume.pool).map(|pool| words::scheme(pool.scheme)).unwrap_or_default();
    let clients = match (&activity.clients[..], volume.clients) {
        ([], 0) => html! { "none" },
        ([], count) => html! { (counted(count, "connection")) },
        (clients, _) => html! { @for client in clients { p { (client) } } },
    };
    let mut all = vec![
        ("Size", html! { (format_bytes(volume.size)) }),
        (
            "Live data",
            html! { (words::bytes(volume.live_bytes)) @if let Some(quota) = volume.quota_bytes { " of a quota of " (format_bytes(quota)) } },
        ),
        ("Pool", html! { a href={ "/pools#pool-" (volume.pool) } { (volume.pool) } " " span.muted { (scheme) } }),
        ("Policy", html! { (volume.policy.as_deref().unwrap_or("none")) }),
        (
            "Compliance",
            html! {
                (badge(states::compliance(compliance.state)))
                @if let Some(reason) = &compliance.reason { p.muted.small { (words::sentence(reason)) } }
            },
        ),
        ("Encryption", html! { (words::prose(&volume.encryption.to_string())) }),
        ("Clients", clients),
    ];
    if let Some(bytes) = volume.single_copy_bytes.filter(|bytes| *bytes > 0) {
        all.push(("Without redundancy", html! { (xsan_types::format_bytes(bytes)) }));
    }
    if !volume.mapped_devices.is_empty() {
        all.push(("Mapped devices", html! { @for device in &volume.mapped_devices { p { (device) } } }));
    }
    let node = volume.node.as_deref().and_then(|name| cx.status.node(name).ok());
    all.extend(node.map(|node| {
        (
            "Served by",
            html! { a href=(route!("/hosts/{}", node.name)) { (node.name) } " " span.muted { "on " (node.host) } },
        )
    }));
    all.push(("NBD URI", html! { code { (volume.address.as_ref().map_or(&volume.uri, |address| &address.uri)) } }));
    facts(&all)
}

fn latency(activity: &VolumeActivity) -> Markup {
    let Some(latency) = &activity.latency else {
        return empty("Measuring", "The first figures need a few seconds.", html! {});
    };
    let period = in_words(activity.measured_millis.div_ceil(1000));
    let findings = html! { @for finding in &latency.findings { p.small { (words::sentence(finding)) } } };
    if latency.reads == 0 && latency.writes == 0 {
        return empty("No completed requests", &format!("Measured over the last {period}."), findings);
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
                        span.muted.small { "mean of " (words::count(count)) " in " (period) }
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

/// A point on the timeline.
enum Point<'a> {
    Snapshot(&'a SnapshotInfo),
    Backup(&'a VolumeBackup),
}

fn timeline(
    cx: &Context,
    volume: &VolumeInfo,
    snapshots: &[SnapshotInfo],
    backups: Option<&Result<VolumeBackups, ClientError>>,
) -> Markup {
    let listed = backups.and_then(|result| result.as_ref().ok());
    let mut points: Vec<(u64, Point<'_>)> =
        snapshots.iter().rev().map(|one| (one.created_millis, Point::Snapshot(one))).collect();
    points.extend(listed.iter().flat_map(|listed| &listed.backups).map(|one| (one.made_at_millis, Point::Backup(one))));
    points.sort_by_key(|(at, _)| Reverse(*at));
    let (page, pager) = paged(&points, cx.fields.text("page"), &route!("/volumes/{}", volume.name), &[]);
    let schedules = cx.status.backup_schedules.iter().filter(|schedule| schedule.volumes.contains(&volume.name));
    let columns = [("Name", ""), ("Kind", ""), ("Created", ""), ("Notes", "wide"), ("Actions", "actions")];
    html! {
        @if points.is_empty() {
            (empty("No snapshots or scheduled backups", "A snapshot lets you roll the volume back or clone it.", html! {}))
        } @else {
            (axis(&points, cx.now_millis))
            (table("Snapshots and backups", &columns, html! { @for (at, point) in page { (row(cx, *at, point)) } }))
            (pager)
        }
        @if let Some(schedule) = volume.schedule {
            p.foot.muted.small { "A snapshot is taken every " (exact_duration(schedule.every_seconds.into())) @if let Some(zone) = &volume.schedule_time_zone { " (" (zone) ")" } "." }
        }
        @for schedule in schedules {
            p.foot.muted.small {
                "Schedule " (schedule.name) " backs it up every " (exact_duration(schedule.every_seconds.into()))
                @if let Some(zone) = &schedule.time_zone { " (" (zone) ")" }
                @if let Some(guest) = &schedule.guest { " with guest " (guest) }
                @if let Some(next) = schedule.next_millis { ", next " (words::relative(next, cx.now_millis)) } "."
                @if let Some(error) = schedule.last_failure.as_ref().and_then(|run| run.error.as_deref()) {
                    " The last attempt failed: " (words::prose(error))
                }
            }
        }
        @match backups {
            None => p.foot.muted.small { "Backups are still being listed." },
            Some(Err(error)) => p.foot.small { "Backups cannot be listed: " (words::prose(&error.to_string())) },
            Some(Ok(listed)) => { @for error in &listed.errors { p.foot.small { "Some backups cannot be listed: " (words::prose(&error.message)) } } },
        }
    }
}

/// Snapshots and backups, each on a line from the oldest point until now. The table below has the same content.
fn axis(points: &[(u64, Point<'_>)], now_millis: u64) -> Markup {
    let oldest = points.last().map_or(now_millis, |(at, _)| *at);
    let span = now_millis.saturating_sub(oldest).max(1);
    html! {
        div.timeline aria-hidden="true" {
            @for (label, class, is_backup) in [("Snapshots", "live", false), ("Backups", "snapshots", true)] {
                span.muted.small { (label) }
                svg {
                    line x2="100%" y1="50%" y2="50%" {}
                    @for (at, _) in points.iter().filter(|(_, point)| matches!(point, Point::Backup(_)) == is_backup) {
                        circle class=(class) cx={ (words::percent(at - oldest, span)) "%" } cy="50%" r="6" {}
                    }
                }
            }
            span {}
            div.axis { span { (in_words(span / 1000)) " ago" } span { "now" } }
        }
    }
}

fn row(cx: &Context, at: u64, point: &Point<'_>) -> Markup {
    let created = html! { td.nowrap { (words::relative(at, cx.now_millis)) } };
    match point {
        Point::Snapshot(snapshot) => {
            let (volume, name) = (("volume", snapshot.volume.as_str()), snapshot.name.as_str());
            let lock = snapshot.locked_until_millis.filter(|until| *until > cx.now_millis);
            html! {
                tr data-key={ "snapshot " (name) } {
                    th scope="row" { (name) }
                    td { @if snapshot.is_scheduled { "Scheduled snapshot" } @else { "Snapshot" } }
                    (created)
                    td.wide.muted {
                        @if let Some(until) = lock { "Locked until " (words::date(until)) ". " }
                        @if !snapshot.clones.is_empty() { (counted(snapshot.clones.len(), "clone")) }
                    }
                    td.actions {
                        (snapshots::CLONE.in_row(cx, "Clone", &[volume, ("source", name)]))
                        (snapshots::ROLL_BACK.in_row(cx, "Roll back", &[volume, ("snapshot", name)]))
                        @if lock.is_none() { (snapshots::DELETE.in_row(cx, "Delete", &[volume, ("snapshot", name)])) }
                    }
                }
            }
        }
        Point::Backup(backup) => html! {
            tr data-key={ "backup " (backup.id) } {
                th scope="row" { (backup.id) }
                td { "Backup " @if backup.damaged { (badge((Tone::Bad, "Damaged"))) } }
                (created)
                td.wide.muted { (format_bytes(backup.sent_bytes)) " sent to " (backup.place) }
                td {}
            }
        },
    }
}
