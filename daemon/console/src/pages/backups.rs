//! Repositories, their backups, and backup schedules.

use crate::actions::{backups as actions, guests};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, command, empty, loaded, paged, table, tabs, with_actions};
use crate::view::words;
use maud::{Markup, html};
use std::cmp::Reverse;
use std::time::Duration;
use xsan_api::client::ClientError;
use xsan_api::text::{exact_duration, names};
use xsan_api::{BackupInfo, BackupScheduleInfo, GuestBackupInfo, RepositoryInfo, VerificationInfo};

/// A slow repository must not make the page stale. A later refresh shows its backups.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The guests with an error or an omission that the row of a schedule names.
const GUESTS_SHOWN: usize = 10;

pub(super) async fn page(cx: &Context) -> Result<Page, ClientError> {
    let all = cx.client.list_repositories().await?;
    let obstacle = all.is_empty().then_some("Needs a repository");
    let body = html! {
        (super::problems::section(cx, cx.status.problems.iter().filter(|it| it.code.as_str().starts_with("BACKUP_")).collect()))
        (card("repositories", "Repositories", html! {}, repositories(cx, &all)))
        (card("schedules", "Schedules", actions::CREATE_SCHEDULE.unless(cx, obstacle, &[]), schedules(cx, &all)))
    };
    Ok(Page {
        title: "Backups".to_owned(),
        tools: html! { (crate::actions::recoveries::DRILL.button(cx, &[])) (actions::ADD_REPOSITORY.primary(cx, &[])) },
        body,
    })
}

fn repositories(cx: &Context, all: &[RepositoryInfo]) -> Markup {
    if all.is_empty() {
        return empty("No repositories", "A repository is a shared directory or an S3 bucket that holds backups.");
    }
    let rows = html! {
        @for one in all { tr data-key=(one.name) {
            th scope="row" { a href=(route!("/backups/{}", one.name)) { (one.name) } }
            td.code { (one.place.as_deref().unwrap_or_default()) }
            td { @if one.encrypted { "encrypted" } @else { "not encrypted" } }
            td.actions {
                a.button.small href=(route!("/backups/{}", one.name)) { "Show backups" }
                (actions::REMOVE_REPOSITORY.in_row(cx, "Remove", &[("of-repository", &one.name)]))
            }
        } }
    };
    table("Repositories", &with_actions(&["Name", "Location", "Encryption"]), rows)
}

fn schedules(cx: &Context, repositories: &[RepositoryInfo]) -> Markup {
    if cx.status.backup_schedules.is_empty() {
        return empty("No schedules", "For a single backup, select Back up on the page of a volume.");
    }
    let rows = html! {
        @for one in &cx.status.backup_schedules { tr data-key=(one.name) {
            @let subject = &[("id", one.name.as_str())];
            th scope="row" { (one.name) }
            td.name {
                div { @if one.all_guests { (guests(one)) } @else if one.guest.is_some() || one.volume_label.is_some() { (one.selection()) } @else { (names(&one.volumes)) } }
                div { "to " @match repositories.iter().find(|it| it.place.as_ref() == Some(&one.place)) {
                    Some(repository) => a href=(route!("/backups/{}", repository.name)) { (repository.name) },
                    None => {
                        code { (one.place) } " "
                        (actions::ADD_REPOSITORY.in_row(cx, "Add it, to restore", &[("key-file", one.key_file.as_deref().unwrap_or_default()), ("place", &one.place)]))
                    },
                } }
                p.muted.small {
                    "every " (exact_duration(one.every_seconds.into()))
                    @if let Some(at) = one.at_seconds { ", from " (words::time_of_day(at)) " " (one.time_zone.as_deref().unwrap_or("UTC")) }
                    @if let Some(next) = one.next_millis { "; next " (words::relative(next, cx.now_millis)) }
                }
            }
            td {
                @match &one.last_success { Some(run) => (words::relative(run.started_millis, cx.now_millis)), None => "never" }
                @if one.running.is_some() { " " (badge((Tone::Busy, "Running"))) } @else if one.failures > 0 { " " (badge((Tone::Warning, "Failing"))) }
            }
            td { @match &one.verification { Some(it) => (verification(cx, it)), None => "off" } }
            td.actions {
                (actions::RUN_SCHEDULE.in_row(cx, "Run now", subject))
                @if one.verification.is_some() && one.last_success.is_some() { (actions::VERIFY_SCHEDULE.in_row(cx, "Verify now", subject)) }
                (actions::CHANGE_SCHEDULE.in_row(cx, "Change", subject))
                (actions::DELETE_SCHEDULE.in_row(cx, "Delete", subject))
            }
        } }
    };
    table("Schedules", &with_actions(&["Name", "Backs up", "Last success", "Last verification"]), rows)
}

fn guests(schedule: &BackupScheduleInfo) -> Markup {
    let stored = schedule.guests.iter().filter(|guest| guest.last_success_millis.is_some()).count();
    let remarked = schedule.guests.iter().filter(|guest| guest.error.is_some() || !guest.omissions.is_empty());
    html! {
        "All guests (" (stored) " with a backup)"
        @if !schedule.excluded_guests.is_empty() { p.muted.small { "except " (schedule.excluded_guests.join(", ")) } }
        @for guest in remarked.take(GUESTS_SHOWN) {
            p.muted.small { (guest.name) ": " (guest.error.clone().unwrap_or_else(|| guest.omissions.join(", "))) }
        }
    }
}

fn verification(cx: &Context, verification: &VerificationInfo) -> Markup {
    let state = match verification {
        VerificationInfo { last_result: Some(result), .. } if result.damaged > 0 => Some((Tone::Warning, "Damage")),
        VerificationInfo { running: Some(_), .. } => Some((Tone::Busy, "Running")),
        VerificationInfo { last_failure: Some(_), .. } => Some((Tone::Warning, "Failing")),
        VerificationInfo { late_seconds: Some(_), .. } => Some((Tone::Warning, "Late")),
        _ => None,
    };
    html! {
        @match &verification.last_result { Some(result) => (words::relative(result.started_millis, cx.now_millis)), None => "never" }
        @if let Some(state) = state { " " (badge(state)) }
        p.muted.small { (verification.depth) ", every " (exact_duration(verification.every_seconds.into())) }
    }
}

fn volume_backups(cx: &Context, repository: &str, backups: &[&BackupInfo]) -> Markup {
    let rows = html! {
        @for backup in backups { tr data-key=(backup.id) {
            th scope="row" { (backup.volume) @if backup.volume_id.is_none() { " " span.muted { "(another cluster)" } } }
            td { (words::date(backup.made_at_millis)) }
            td.nowrap { (words::bytes(backup.size)) }
            td.nowrap { (words::bytes(backup.sent_bytes)) }
            td.code { (backup.id) @if backup.damaged { " " (badge((Tone::Bad, "Damaged"))) } }
            td.actions { (actions::RESTORE.in_row(cx, "Restore", &[("of-repository", repository), ("id", &backup.id)])) }
        } }
    };
    table("Backups", &with_actions(&["Volume", "Content of", "Size", "Sent", "ID"]), rows)
}

fn guest_backups(cx: &Context, repository: &RepositoryInfo, backups: &[&GuestBackupInfo]) -> Markup {
    let rows = html! {
        @for backup in backups { tr data-key=(backup.id) {
            th scope="row" { (backup.guest) }
            td { (words::date(backup.made_at_millis)) }
            td.code { (backup.id) @if backup.damaged { " " (badge((Tone::Bad, "Damaged"))) } }
            @if backup.is_proxmox {
                @let restore = xsan_api::command!("virt restore {} --from {}", backup.id, repository.place.as_deref().unwrap_or("PLACE")).options("key-file", &repository.key_file);
                td { p.muted.small { "To restore it, run this on a host of Proxmox VE:" } (command(&restore.to_string())) }
            } @else {
                td.actions { (guests::RESTORE.in_row(cx, "Restore", &[("of-repository", &repository.name), ("id", &backup.id)])) }
            }
        } }
    };
    table("Backups of guests", &with_actions(&["Guest", "Content of", "ID"]), rows)
}

pub(super) async fn repository(cx: &Context, name: &str) -> Result<Page, ClientError> {
    let repository = cx.client.show_repository(name).await?;
    let (path, search, view) = (route!("/backups/{}", name), cx.fields.text("q"), cx.fields.text("of"));
    let (number, query, of_guests) = (cx.fields.text("page"), &[("q", search), ("of", view)], view == "guests");
    let list = |all: &Vec<BackupInfo>| {
        let (rows, pager) = if of_guests {
            let mut backups =
                Vec::from_iter(all.iter().flat_map(|disk| &disk.guests).filter(|it| it.guest.contains(search)));
            backups.sort_by_key(|backup| (Reverse(backup.made_at_millis), &backup.id));
            backups.dedup();
            let (page, pager) = paged(&backups, number, &path, query);
            ((!page.is_empty()).then(|| guest_backups(cx, &repository, page)), pager)
        } else {
            let mut backups = Vec::from_iter(all.iter().filter(|backup| backup.volume.contains(search)));
            backups.sort_by_key(|backup| Reverse(backup.made_at_millis));
            let (page, pager) = paged(&backups, number, &path, query);
            ((!page.is_empty()).then(|| volume_backups(cx, name, page)), pager)
        };
        html! { (rows.unwrap_or_else(|| empty("No backups found", "Select Back up on the page of a volume, or create a schedule for volumes or guests."))) (pager) }
    };
    let content = match cx.env.timeout(LIST_TIMEOUT, cx.client.list_backups(name)).await {
        Some(backups) => loaded(&backups, list),
        None => empty("Still listing", "The repository is slow to respond."),
    };
    let form = html! {
        (tabs("Kinds of backups", &[("Volumes", &path, !of_guests), ("Guests", &format!("{path}?of=guests"), of_guests)]))
        form.search method="get" action=(path) role="search" {
            input type="hidden" name="of" value=(view);
            input type="search" name="q" value=(search) placeholder="Name" aria-label="Search backups";
        }
    };
    let tools = html! { span.grow.code.muted { (repository.place.as_deref().unwrap_or_default()) } };
    Ok(Page { title: format!("Repository {name}"), tools, body: card("backups", "Backups", form, content) })
}
