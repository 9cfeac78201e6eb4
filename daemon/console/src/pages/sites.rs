//! The other sites, and the groups that are replicated.

use super::group;
use crate::actions::{groups, recoveries, sites};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, empty, loaded, paged, table, with_actions};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::text::names;
use xsan_api::{HealthCode, Problem, ReplicationInfo, ReplicationRole, SiteInfo};

/// Whether a problem is one of replication.
pub(super) fn concerns(problem: &Problem) -> bool {
    problem.code.as_str().starts_with("REPLICATION_")
}

pub(super) async fn page(cx: &Context) -> Page {
    let all = cx.client.list_sites().await;
    let obstacle = (!all.iter().flatten().any(|site| site.is_paired)).then_some("Needs a paired site");
    let problems = cx.status.problems.iter().filter(|it| concerns(it) || it.code == HealthCode::REPLICA_NOT_GRANTED);
    let has_primary = cx.status.replication.iter().any(|it| !it.all_guests && it.role != ReplicationRole::Replica);
    let tools = html! { (groups::CREATE.unless(cx, obstacle, &[])) @if has_primary { (recoveries::HAND_OVER.button(cx, &[])) } (take_over(cx, None)) };
    let body = html! {
        (super::problems::section(cx, problems.collect()))
        (card("peers", "Other sites", html! {}, loaded(&all, |all| peers(cx, all))))
        (card("groups", "Replication groups", tools, list(cx, &Vec::from_iter(&cx.status.replication), "/sites")))
        (super::recoveries::section(cx).await)
    };
    Page {
        title: "Sites".to_owned(),
        tools: html! { (sites::ACCEPT.button(cx, &[])) (sites::INVITE.primary(cx, &[])) },
        body,
    }
}

/// The button for the replicas of one site, or of all. If those sites are silent, the form proposes to force it.
pub(super) fn take_over(cx: &Context, peer: Option<&str>) -> Markup {
    let is_replica =
        |it: &&ReplicationInfo| it.role == ReplicationRole::Replica && peer.is_none_or(|peer| it.peer == peer);
    let replicas = Vec::from_iter(cx.status.replication.iter().filter(is_replica));
    let force: &[_] = if replicas.iter().all(|it| it.peer_role.is_none()) { &[("force", "by force")] } else { &[] };
    html! { @if !replicas.is_empty() { (recoveries::FAIL_OVER.button(cx, force)) } }
}

fn state(site: &SiteInfo) -> (Tone, &'static str) {
    match (site.is_reached, &site.error) {
        _ if !site.is_paired => (Tone::Neutral, "Invited"),
        (true, None) => (Tone::Good, "Connected"),
        (true, Some(_)) => (Tone::Warning, "Failing"),
        (false, None) => (Tone::Busy, "Connecting"),
        (false, Some(_)) => (Tone::Warning, "Unreachable"),
    }
}

fn peers(cx: &Context, all: &[SiteInfo]) -> Markup {
    if all.is_empty() {
        return empty(
            "No second site",
            "Another cluster can keep replicas of your guests. Invite it here, and accept the invitation in its console.",
        );
    }
    let rows = html! {
        @for site in all { tr data-key=(site.name) {
            @let subject = &[("id", site.name.as_str())];
            th scope="row" { (site.name) }
            td { (badge(state(site))) @if let Some(error) = &site.error { p.path.muted.small { (words::sentence(error)) } } }
            td { @for address in &site.addresses { p.small { (address) } } }
            td {
                @if site.accepts_groups { "in " @match &site.pool { Some(pool) => { "pool " (pool) }, None => "the default pool" } } @else { "not accepted" }
                @if let Some(limit) = site.limit_bytes { p.muted.small { "at most " (words::rate(limit)) } }
                @for (theirs, ours) in &site.networks { p.muted.small { "network " (theirs) " becomes " (ours) } }
                @if site.accepts_handovers { p.muted.small { "handovers are accepted" } }
            }
            td.actions { @if site.is_paired { (sites::CHANGE.in_row(cx, "Change", subject)) } (sites::REMOVE.in_row(cx, "Remove", subject)) }
        } }
    };
    table("Other sites", &with_actions(&["Site", "State", "Addresses", "Its new groups"]), rows)
}

/// The groups on the page at `path`.
pub(super) fn list(cx: &Context, all: &[&ReplicationInfo], path: &str) -> Markup {
    if all.is_empty() {
        return empty("No groups", "The volumes of a group are copied to another site as of one instant.");
    }
    let (page, pager) = paged(all, cx.fields.text("page"), path, &[]);
    let rows = html! {
        @for one in page { tr data-key=(one.name) {
            th scope="row" { a href=(route!("/sites/{}", one.name)) { (one.name) } }
            td { (one.role_in_text()) p.muted.small { @if !one.all_guests { "other site: " } (one.peer_in_text()) } }
            td.name { @if one.all_guests { "all guests" } @else if let Some(guest) = &one.guest { "guest " (guest) } @else { (names(&one.volumes)) } }
            td.nowrap { (one.age_in_text()) }
            td { (badge(group::state(cx, one))) }
            td.actions { (group::next_action(cx, one)) }
        } }
    };
    html! { (table("Replication groups", &with_actions(&["Group", "Role here", "Members", "Age", "State"]), rows)) (pager) }
}
