//! Guests, and what protects them.

use crate::actions::guests as actions;
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, command, empty, fact, loaded, paged, table, with_actions};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::{GuestInfo, GuestPoint, HealthCode, Protection, RestartRule, RestartState};

fn protection(protection: Protection) -> Markup {
    badge(match protection {
        Protection::Protected => (Tone::Good, "Protected"),
        Protection::Late => (Tone::Warning, "Late"),
        Protection::Partial => (Tone::Warning, "Partial"),
        Protection::Unknown => (Tone::Neutral, "Unknown"),
        Protection::Local => (Tone::Warning, "Snapshots only"),
        Protection::Unprotected => (Tone::Bad, "Unprotected"),
    })
}

fn restart(guest: &GuestInfo) -> Markup {
    let Some(restart) = &guest.restart else { return html! { span.muted { "disabled" } } };
    let tone = match restart.state {
        RestartState::Ready => Tone::Good,
        RestartState::Off | RestartState::Unknown => Tone::Neutral,
        RestartState::Starting => Tone::Busy,
        RestartState::Blocked | RestartState::Waiting => Tone::Warning,
        RestartState::Failed => Tone::Bad,
    };
    html! {
        (badge((tone, words::capitalized(&restart.state.to_string()))))
        p.muted.small { "order " (restart.order) @if let Some(node) = &restart.successor { ", on " (node) } }
        @if let Some(reason) = &restart.reason { p.muted.small { (words::prose(reason)) } }
    }
}

fn rules(all: &[RestartRule]) -> Markup {
    if all.is_empty() {
        return empty("No guest is restarted", "The guests of a failed host stay off until you start them.");
    }
    let rows = html! {
        @for one in all { tr data-key=(one.selection()) {
            th scope="row" { (one.selection()) }
            td { @if one.enabled == Some(true) { "enabled" } @else { "disabled" } }
            td { @match one.order { Some(order) => (order), None => "-" } }
        } }
    };
    table("Rules", &["Rule", "Restarts", "Order"].map(|it| (it, "")), rows)
}

fn node(guest: &GuestInfo) -> Markup {
    html! { @match &guest.node { Some(node) => a href=(route!("/hosts/{}", node)) { (node) }, None => "-" } }
}

pub(super) async fn list(cx: &Context) -> Page {
    let (shown, pages) = paged(&cx.status.guests, cx.fields.text("page"), "/guests", &[]);
    let rows = html! {
        @for one in shown { tr data-key=(one.id) {
            th scope="row" { a href=(route!("/guests/{}", one.id)) { (one.name) } }
            td { (node(one)) }
            td { (one.state_in_text()) }
            td.nowrap { (words::bytes(one.live_bytes)) " of " (words::bytes(one.size)) }
            td { (protection(one.protection)) @if let Some(reason) = &one.reason { p.muted.small { (reason) } } }
            td { (restart(one)) }
        } }
    };
    let guests = match shown {
        [] => empty("No guests", "The hosts report their guests of libvirt and Proxmox VE every minute."),
        _ => {
            html! { (table("Guests", &["Name", "Host", "State", "Data", "Protection", "Restart"].map(|it| (it, "")), rows)) (pages) }
        }
    };
    let codes = [
        HealthCode::PROTECTION_GAP,
        HealthCode::SNAPSHOT_SCHEDULE_FAILED,
        HealthCode::BACKUP_GUEST_SKIPPED,
        HealthCode::GUEST_DOWN,
        HealthCode::GUEST_RESTARTED,
        HealthCode::HA_BLOCKED,
    ];
    let body = html! {
        (super::problems::section(cx, cx.status.problems.iter().filter(|it| codes.contains(&it.code)).collect()))
        (card("guests", "All guests", html! {}, guests))
        (card("rules", "When a host fails", actions::RESTARTS.button(cx, &[]), loaded(&cx.client.list_restart_rules().await, |all| rules(all))))
    };
    Page { title: "Guests".to_owned(), tools: html! { a.button href="/backups" { "Restore from a repository" } }, body }
}

fn facts(guest: &GuestInfo) -> Markup {
    html! { dl.facts {
        (fact("Protection", html! { (protection(guest.protection)) " " (guest.reason.as_deref().unwrap_or_default()) }))
        (fact("State", guest.state_in_text()))
        (fact("Host", node(guest)))
        (fact("Restart", html! { (restart(guest)) @for one in guest.restart.iter().flat_map(|it| &it.attempts) { p.small { (words::date(one.millis)) " " (one.to_string()) } } }))
        (fact("Data", format!("{} of {}", words::bytes(guest.live_bytes), words::bytes(guest.size))))
        @for disk in &guest.disks { (fact(&format!("Disk {}", disk.target), html! {
            @if disk.is_missing { (disk.volume) " " (badge((Tone::Bad, "Missing"))) }
            @else { a href=(route!("/volumes/{}", disk.volume)) { (disk.volume) } }
        })) }
        @if guest.has_firmware { (fact("UEFI variables", "yes")) }
        @if guest.has_tpm { (fact("TPM", "yes")) }
        @for text in &guest.omissions { (fact("Not stored", text)) }
    } }
}

fn plans(cx: &Context, guest: &GuestInfo) -> Markup {
    if guest.plans.is_empty() {
        return empty("Nothing protects this guest", "Create a backup schedule for all guests on the page Backups.");
    }
    let rows = html! {
        @for (at, one) in guest.plans.iter().enumerate() { tr data-key=(at) {
            th scope="row" { (one.kind) " " (one.plan) }
            td.code { (one.place.as_deref().unwrap_or_default()) }
            td { @match one.point_millis { Some(millis) => (words::relative(millis, cx.now_millis)), None => "none" } }
            td { (protection(one.protection)) @for gap in &one.gaps { p.muted.small { (gap) } } }
        } }
    };
    table("Plans", &["Plan", "Place", "Newest point", "Protection"].map(|it| (it, "")), rows)
}

fn points(cx: &Context, guest: &GuestInfo, points: &[GuestPoint]) -> Markup {
    if points.is_empty() {
        return empty("No snapshots", "Backups and replicas are listed above.");
    }
    let rows = html! {
        @for one in points.iter().rev() { tr data-key=(one.name) {
            th scope="row" { (one.name) }
            td { (words::relative(one.created_millis, cx.now_millis)) }
            td { (one.consistency) @for text in &one.omissions { p.muted.small { (text) } } }
            td.actions { (actions::DELETE_POINT.in_row(cx, "Delete", &[("id", &guest.id), ("snapshot", &one.name)])) }
        } }
    };
    html! {
        (table("Snapshots", &with_actions(&["Name", "Created", "Consistency"]), rows))
        p { "To return to one, shut the guest down, and run this on its host:" }
        (command(&xsan_api::command!("virt rollback {} NAME", guest.name).to_string()))
    }
}

pub(super) async fn one(cx: &Context, id: &str) -> Result<Page, ClientError> {
    let guest = GuestInfo::find(&cx.status.guests, id)?;
    let body = html! {
        (card("summary", "Summary", html! {}, facts(guest)))
        (card("plans", "Plans", html! {}, plans(cx, guest)))
        (card("points", "Snapshots", html! {}, points(cx, guest, &cx.client.list_guest_points(&guest.id).await?)))
    };
    Ok(Page {
        title: format!("Guest {}", guest.name),
        tools: html! { (actions::RESTARTS.button(cx, &[("id", &guest.id)])) (actions::SNAPSHOT.primary(cx, &[("id", &guest.id)])) },
        body,
    })
}
