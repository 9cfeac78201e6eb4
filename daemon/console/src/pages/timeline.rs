//! The snapshots and the backups of a volume.

use crate::actions::{backups, snapshots, volume_settings};
use crate::context::Context;
use crate::view::widgets::{Tone, badge, empty, paged, table};
use crate::view::words;
use futures::future::{join, join_all};
use maud::{Markup, html};
use std::cmp::Reverse;
use std::time::Duration;
use xsan_api::text::{counted, exact_duration, in_words};
use xsan_api::{BackupInfo, BackupQuery, SnapshotInfo, VolumeBackup, VolumeBackups, VolumeInfo};
use xsan_types::format_bytes;

/// A slow repository must not delay the page. A later refresh shows its backups.
const BACKUPS_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(super) struct Backups {
    /// With the name of the repository, if it has one. A restore needs that.
    found: Vec<(VolumeBackup, Option<String>)>,
    /// Why some may be missing.
    notes: Vec<String>,
}

/// The backups in the named repositories, and in those of the volume's schedules.
pub(super) async fn all_backups(cx: &Context, volume: &VolumeInfo) -> Backups {
    let (repositories, mut all, mut lists) =
        (cx.client.list_repositories().await.unwrap_or_default(), Backups::default(), Vec::new());
    for repository in &repositories {
        let query = BackupQuery { volume_id: Some(volume.id), ..BackupQuery::default() };
        lists.push(cx.env.timeout(BACKUPS_TIMEOUT, cx.client.list_backups(&repository.name).query(&query)));
    }

    let (lists, scheduled) =
        join(join_all(lists), cx.env.timeout(BACKUPS_TIMEOUT, cx.client.volume_backups(&volume.name))).await;
    let named = repositories.into_iter().zip(lists).map(|(repository, list)| {
        let convert = |BackupInfo { id, made_at_millis, size, sent_bytes, damaged, .. }| VolumeBackup {
            id,
            place: repository.name.clone(),
            made_at_millis,
            size,
            sent_bytes,
            damaged,
        };
        let listed =
            |list: Vec<_>| VolumeBackups { backups: list.into_iter().map(convert).collect(), errors: Vec::new() };
        (list.map(|list| list.map(listed)), Some(repository.name.clone()))
    });
    for (list, repository) in named.chain([(scheduled, None)]) {
        match list {
            None => all.notes.push("backups are still being listed".to_owned()),
            Some(Err(error)) => all.notes.push(format!("some backups cannot be listed: {error}")),
            Some(Ok(VolumeBackups { mut backups, errors })) => {
                backups.retain(|backup| all.found.iter().all(|(known, _)| known.id != backup.id));
                all.found.extend(backups.into_iter().map(|backup| (backup, repository.clone())));
                all.notes
                    .extend(errors.iter().map(|error| format!("some backups cannot be listed: {}", error.message)));
            }
        }
    }
    all.notes.dedup();
    all
}

/// The names of the snapshots that belong to replication.
pub(super) async fn recovery_points(cx: &Context, volume: &VolumeInfo) -> Vec<String> {
    let Some(group) = cx.group_of(&volume.name).filter(|_| cx.has_quorum) else { return Vec::new() };
    cx.client
        .show_group(&group.name)
        .await
        .map_or_default(|group| group.points.into_iter().map(|point| point.name).collect())
}

/// A point on the timeline.
enum Point<'a> {
    /// With whether it belongs to replication.
    Snapshot(&'a SnapshotInfo, bool),
    Backup(&'a VolumeBackup, Option<&'a str>),
}

pub(super) fn timeline(
    cx: &Context,
    volume: &VolumeInfo,
    snapshots: &[SnapshotInfo],
    backups: &Backups,
    replicated: &[String],
) -> Markup {
    let mut points: Vec<(u64, Point<'_>)> = snapshots
        .iter()
        .rev()
        .map(|one| (one.created_millis, Point::Snapshot(one, replicated.contains(&one.name))))
        .collect();
    points.extend(backups.found.iter().map(|(one, from)| (one.made_at_millis, Point::Backup(one, from.as_deref()))));
    points.sort_by_key(|(at, _)| Reverse(*at));
    let (page, pager) = paged(&points, cx.fields.text("page"), &route!("/volumes/{}", volume.name), &[]);
    let schedules = cx.status.backup_schedules.iter().filter(|schedule| schedule.volumes.contains(&volume.name));
    let columns = [("Name", ""), ("Kind", ""), ("Created", ""), ("Notes", "wide"), ("Actions", "actions")];
    html! {
        @if points.is_empty() {
            (empty("No snapshots or backups", "A snapshot lets you roll the volume back or clone it."))
        } @else {
            (axis(&points, cx.now_millis))
            (table("Snapshots and backups", &columns, html! { @for (at, point) in page { (row(cx, volume, *at, point)) } }))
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
        @for note in &backups.notes { p.foot.muted.small { (words::sentence(note)) } }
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
                    @for (at, _) in points.iter().filter(|(_, point)| matches!(point, Point::Backup(..)) == is_backup) {
                        circle class=(class) cx={ (words::percent(at - oldest, span)) "%" } cy="50%" r="6" {}
                    }
                }
            }
            span {}
            div.axis { span { (in_words(span / 1000)) " ago" } span { "now" } }
        }
    }
}

fn row(cx: &Context, volume: &VolumeInfo, at: u64, point: &Point<'_>) -> Markup {
    let created = html! { td.nowrap { (words::relative(at, cx.now_millis)) } };
    match point {
        Point::Snapshot(snapshot, is_replicated) => {
            let is_replica = volume.is_replica;
            let (volume, name) = (("volume", snapshot.volume.as_str()), snapshot.name.as_str());
            let lock = snapshot.locked_until_millis.filter(|until| *until > cx.now_millis);
            html! {
                tr data-key={ "snapshot " (name) } {
                    th scope="row" { (name) }
                    td { @if *is_replicated { "Recovery point" } @else if snapshot.is_scheduled { "Scheduled snapshot" } @else if xsan_api::is_backup_snapshot(name) { "Snapshot for backups" } @else { "Snapshot" } }
                    (created)
                    td.wide.muted {
                        (snapshot.labels.description) " " @for pair in snapshot.labels.pairs() { code { (pair) } " " }
                        @if let Some(until) = lock { "Locked until " (words::date(until)) ". " }
                        @if !snapshot.clones.is_empty() { (counted(snapshot.clones.len(), "clone")) }
                    }
                    td.actions {
                        (snapshots::CLONE.in_row(cx, "Clone", &[volume, ("source", name)]))
                        @if !is_replica { (snapshots::ROLL_BACK.in_row(cx, "Roll back", &[volume, ("snapshot", name)])) }
                        (volume_settings::LOCK.in_row(cx, "Lock", &[volume, ("snapshot", name)]))
                        @if lock.is_none() && !is_replicated { (snapshots::DELETE.in_row(cx, "Delete", &[volume, ("snapshot", name)])) }
                    }
                }
            }
        }
        Point::Backup(backup, repository) => html! {
            tr data-key={ "backup " (backup.id) } {
                th scope="row" { (backup.id) }
                td { "Backup " @if backup.damaged { (badge((Tone::Bad, "Damaged"))) } }
                (created)
                td.wide.muted { (format_bytes(backup.sent_bytes)) " sent to " (backup.place) }
                td.actions { @if let Some(repository) = repository { (backups::RESTORE.in_row(cx, "Restore", &[("of-repository", repository), ("id", &backup.id)])) } }
            }
        },
    }
}
