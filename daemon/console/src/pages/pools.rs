//! Pools, policies and compliance.

use super::{capacity, history, problems};
use crate::actions::pools as actions;
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, empty, fact, paged, prompt, table};
use crate::view::{states, words};
use maud::{Markup, html};
use xsan_api::text::{counted, exact_duration, in_words};
use xsan_api::{ClassStatus, Compliance, ComplianceState, ObjectKind, PoolStatus};

pub(super) fn page(cx: &Context) -> Page {
    let body = html! {
        @if cx.status.pools.is_empty() {
            section #none .card { (prompt("No pools yet", "A pool sets how many failures its volumes survive.", actions::CREATE.button(cx, &[]))) }
        }
        @for one in &cx.status.pools { (pool(cx, one, true)) }
        @if let Some(all) = cx.status.classes.as_deref().filter(|all| all.len() > 1) { (classes(all)) }
        (card("policies", "Policies", actions::CREATE_POLICY.button(cx, &[]), policies(cx)))
        (compliance(cx))
    };
    Page { title: "Pools and policies".to_owned(), tools: actions::CREATE.primary(cx, &[]), body }
}

pub(super) async fn one(cx: &Context, name: &str) -> Result<Page, xsan_api::client::ClientError> {
    let status = cx.status.pool(name)?;
    let io = match status.index_of {
        None => history::section(cx, &route!("/pools/{}", name), cx.client.pool_history(name)).await,
        Some(_) => html! {},
    };
    Ok(Page { title: format!("Pool {name}"), tools: html! {}, body: html! { (pool(cx, status, false)) (io) } })
}

fn pool(cx: &Context, pool: &PoolStatus, is_in_list: bool) -> Markup {
    let subject = &[("of-pool", pool.name.as_str())];
    let tools = html! {
        span.grow { (badge(states::pool(pool))) }
        @if pool.index_of.is_none() {
            @if is_in_list { a.button.small href=(route!("/pools/{}", pool.name)) { "Charts" } }
            (crate::actions::settings::OF_POOL.in_row(cx, "Settings", subject))
            (actions::SET_POLICY.in_row(cx, "Set policy", subject))
            @if pool.volumes == 0 { (actions::DELETE.in_row(cx, "Delete", subject)) }
        }
    };
    let healthy = counted(pool.tolerates, format!("{} failure", pool.failure_domain));
    let survives = match pool.survives.filter(|_| cx.has_quorum) {
        Some(count) if count == pool.tolerates => healthy,
        Some(count) => format!("{count} now; {healthy} when healthy"),
        None => format!("unknown now; {healthy} when healthy"),
    };
    let rebuild = pool.rebuild_after_seconds.map(|seconds| format!("after {} offline", exact_duration(seconds)));
    let facts = html! { dl.facts {
        (fact("Scheme", html! { (words::scheme(pool.scheme)) @if let Some(zones) = pool.zones_in_text() { ": " (zones) } }))
        (fact("Disk class", pool.classes_in_text()))
        (fact("Survives", survives))
        (fact("Volumes", html! {
            a href=(route!("/volumes?q={}", pool.name)) { (counted(pool.volumes, "volume")) }
            @if let Some(percent) = pool.space.committed_percent { " " span.muted { "(" (percent) " % of the space is provisioned)" } }
        }))
        (fact("Default policy", pool.policy.as_deref().unwrap_or("none")))
        (fact("Encryption", if pool.encrypt { "required for all volumes" } else { "not required" }))
        (fact("Rebuild", rebuild.as_deref().unwrap_or("manual")))
        @if let Some(priority) = &pool.rebuild_priority { (fact("Rebuild priority", format!("{priority} first"))) }
        @if !pool.away.is_empty() { (fact("Offline", pool.away.join(", "))) }
    } };
    let own = problems::of(&cx.status, ObjectKind::Pool, &pool.name);
    let body = html! {
        div.halves { (facts) div.pad { (capacity::render(cx, pool)) } }
        @if !own.is_empty() { div.below { (problems::list(cx, own)) } }
    };
    let title = if is_in_list { format!("Pool {}", pool.name) } else { "Details".to_owned() };
    card(&format!("pool-{}", pool.name), &title, tools, body)
}

fn classes(all: &[ClassStatus]) -> Markup {
    let rows = html! {
        @for class in all {
            tr data-key=(class.name) {
                td { (class.name) }
                td { (class.devices) " on " (counted(class.nodes, "node")) }
                td { (words::bytes(class.used)) " of " (words::bytes(class.capacity)) }
                td { @if class.pools.is_empty() { "none" } @else { (class.pools.join(", ")) } }
            }
        }
    };
    let columns = ["Class", "Disks", "Used", "Pools"].map(|heading| (heading, ""));
    card("classes", "Disk classes", html! {}, table("Space by class", &columns, rows))
}

fn policies(cx: &Context) -> Markup {
    if cx.policies.is_empty() {
        return empty("No policies", "A policy sets the pool, I/O limits and compression of many volumes at once.");
    }
    let rows = html! {
        @for policy in &cx.policies {
            @let subject = &[("of-policy", policy.name.as_str())];
            tr data-key=(policy.name) {
                th scope="row" { (policy.name) }
                td { (words::capitalized(&policy.terms.to_string())) }
                td.number { (policy.volumes.len()) }
                td.wide { @if policy.pools.is_empty() { "–" } @else { (policy.pools.join(", ")) } }
                td.actions { (actions::CHANGE_POLICY.in_row(cx, "Change", subject)) (actions::DELETE_POLICY.in_row(cx, "Delete", subject)) }
            }
        }
    };
    table(
        "Policies",
        &[("Name", ""), ("Settings", ""), ("Volumes", "number"), ("Default of", "wide"), ("Actions", "actions")],
        rows,
    )
}

fn compliance(cx: &Context) -> Markup {
    let mut open = Compliance::of_all(&cx.status, &cx.policies);
    let total = open.len();
    open.retain(|one| one.state != ComplianceState::Compliant);
    open.sort_by_key(|one| one.state != ComplianceState::NotCompliant);
    let (page, pager) = paged(&open, cx.fields.text("page"), "/pools", &[]);
    let rows = html! {
        @for one in page {
            tr data-key=(one.volume) {
                th scope="row" { a href=(route!("/volumes/{}", one.volume)) { (one.volume) } }
                td { (badge(states::compliance(one.state))) }
                td.wide { (one.policy.as_deref().unwrap_or("–")) }
                td {
                    (words::sentence(one.reason.as_deref().unwrap_or_default()))
                    @if let Some(seconds) = one.eta_seconds { " " (in_words(seconds)) " left." }
                }
            }
        }
    };
    let tone = open.first().map_or(Tone::Good, |one| states::compliance(one.state).0);
    let summary = html! { @if total > 0 { (badge((tone, &format!("{} of {total} compliant", total - open.len())))) } };
    let body = match (total, open.len()) {
        (0, _) => empty("No volumes", "Volumes that do not meet their pool or policy appear here."),
        (_, 0) => html! { p.pad.muted { "Every volume meets the requirements of its pool and its policy." } },
        _ => {
            html! { (table("Compliance", &[("Volume", ""), ("State", ""), ("Policy", "wide"), ("Reason", "")], rows)) (pager) }
        }
    };
    card("compliance", "Compliance", summary, body)
}
