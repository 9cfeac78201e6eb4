//! Events and the audit log.

use crate::context::Context;
use crate::fields::address;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, callout, empty, table, tabs};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::{AuditQuery, AuditResult, EventQuery, EventSeverity, Role};

const PAGE_ROWS: usize = 50;

fn frame(cx: &Context, is_audit: bool, tools: Markup, content: Markup) -> Page {
    let views = [("Events", "/events", !is_audit), ("Audit log", "/audit", is_audit)];
    let views = tabs("Logs", &views[..if cx.caller.role == Role::Admin { 2 } else { 1 }]);
    // Reading the audit log asks other hosts, so a refresh keeps the entries that the page has.
    let body =
        html! { section #list .card data-keep[is_audit] { div.card-head { (views) div.tools { (tools) } } (content) } };
    Page { title: if is_audit { "Audit log" } else { "Events" }.to_owned(), tools: html! {}, body }
}

fn pager(cx: &Context, path: &str, next: Option<String>) -> Markup {
    let filters = ["q", "result", "severity"].map(|name| (name, cx.fields.text(name)));
    let link = |before: &str| address(path, &[&filters[..], &[("before", before)]].concat());
    html! {
        @if next.is_some() || cx.fields.is_set("before") {
            nav.pager aria-label="Pages of the log" {
                @if cx.fields.is_set("before") { a.button href=(link("")) { "Newest" } }
                @if let Some(next) = &next { a.button href=(link(next)) rel="next" { "Older" } }
            }
        }
    }
}

pub(super) async fn events(cx: &Context) -> Result<Page, ClientError> {
    let (search, before) = (cx.fields.optional("q"), cx.fields.text("before").parse().ok());
    let levels = [
        ("changes", "Changes and problems", EventSeverity::Info),
        ("warnings", "Warnings and errors", EventSeverity::Warning),
        ("errors", "Errors", EventSeverity::Error),
        ("all", "All, with opened volumes", EventSeverity::Routine),
    ];
    let lowest = levels.iter().find(|level| level.0 == cx.fields.text("severity")).unwrap_or(&levels[0]).2;
    let query = EventQuery { before, limit: Some(PAGE_ROWS), severity: Some(lowest), search, ..EventQuery::default() };
    let page = cx.client.search_events().query(&query).await?;
    let rows = html! {
        @for event in &page.events {
            tr data-key=(event.number) {
                td.time.muted { (words::date(event.at_millis)) }
                td {
                    @match event.severity() {
                        EventSeverity::Error => { (badge((Tone::Bad, "Error"))) " " },
                        EventSeverity::Warning => { (badge((Tone::Warning, "Warning"))) " " },
                        EventSeverity::Info | EventSeverity::Routine => {},
                    }
                    (words::sentence(&event.message))
                }
                td.wide.code.muted { (event.kind) }
            }
        }
    };
    let form = html! {
        form.search method="get" action="/events" role="search" data-live {
            select name="severity" aria-label="Severity" { @for (value, text, level) in levels { option value=(value) selected[level == lowest] { (text) } } }
            input type="search" name="q" value=(cx.fields.text("q")) placeholder="Search" aria-label="Search events";
        }
    };
    let content = html! {
        @if page.events.is_empty() { (empty("No events found", "Changes of nodes, pools and volumes appear here.")) }
        @else { (table("Events", &[("Time", ""), ("Event", ""), ("Kind", "wide")], rows)) }
        (pager(cx, "/events", page.next.map(|next| next.to_string())))
    };
    // A link to an older page has no live form, whose refresh would return to the newest events.
    Ok(frame(cx, false, html! { @if before.is_none() { (form) } }, content))
}

pub(super) async fn audit(cx: &Context) -> Result<Page, ClientError> {
    cx.require(Role::Admin)?;
    if cx.is_refresh {
        return Ok(frame(cx, true, html! {}, html! {}));
    }
    let result = AuditResult::ALL.into_iter().find(|result| result.name() == cx.fields.text("result"));
    let (search, before) = (cx.fields.optional("q"), cx.fields.optional("before"));
    let query = AuditQuery { before, limit: Some(PAGE_ROWS), result, search, ..AuditQuery::default() };
    let page = cx.client.search_audit_log().query(&query).await?;
    let rows = html! {
        @for entry in &page.entries {
            tr {
                td.time.muted { (words::date(entry.at_millis)) }
                td {
                    p.nowrap { (entry.actor) }
                    p.muted.small {
                        (entry.via)
                        @if let Some(address) = &entry.address { " from " (address) }
                        @if !entry.node.is_empty() { " on " (entry.node) }
                    }
                }
                td.request {
                    @if let Some(summary) = page.summaries.get(&entry.request) { p { strong { (summary) } } }
                    p.code.muted { (entry.request) @if let Some(id) = entry.volume_id { span.muted { " (volume ID " (id) ")" } } }
                    p.small { (entry.parameters_in_text()) }
                    @if let Some(error) = &entry.error { p.small { (words::sentence(error)) } }
                }
                td { (badge(outcome(entry.result))) }
            }
        }
    };
    let form = html! {
        form.search method="get" action="/audit" role="search" {
            select name="result" aria-label="Result" {
                option value="" { "Any result" }
                @for one in AuditResult::ALL { option value=(one.name()) selected[result == Some(one)] { (outcome(one).1) } }
            }
            input type="search" name="q" value=(cx.fields.text("q")) placeholder="Request, error or address" aria-label="Search the audit log";
            button { "Search" }
        }
    };
    let content = html! {
        @for warning in &page.warnings { div.pad { (callout(Tone::Warning, html! { p { (words::sentence(warning)) } })) } }
        @if page.entries.is_empty() { (empty("No entries found", "Changes and refused requests appear here.")) }
        @else { (table("Audit log", &[("Time", ""), ("Who", ""), ("Request", ""), ("Result", "")], rows)) }
        (pager(cx, "/audit", page.next.clone()))
        p.foot.muted.small { "As of " (words::date(cx.now_millis)) ". Reload the page for newer entries." }
    };
    Ok(frame(cx, true, form, content))
}

fn outcome(result: AuditResult) -> (Tone, &'static str) {
    match result {
        AuditResult::Ok => (Tone::Good, "Succeeded"),
        AuditResult::Unknown => (Tone::Neutral, "Unknown"),
        AuditResult::Failed => (Tone::Warning, "Failed"),
        AuditResult::Denied => (Tone::Bad, "Denied"),
        AuditResult::Unauthenticated => (Tone::Bad, "Unauthenticated"),
    }
}
