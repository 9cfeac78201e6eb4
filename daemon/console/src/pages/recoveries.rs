//! The failovers, handovers and drills of the last week.

use crate::actions::{jobs, recoveries as actions};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{badge, card, empty, loaded, table, with_actions};
use crate::view::{recovery, states, words};
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::text::exact_duration;
use xsan_api::{DrillSchedule, RecoveryInfo, RecoveryStage};

/// Older ones are on the page Jobs.
const LISTED_MAX: usize = 10;

fn schedules(cx: &Context, all: &[DrillSchedule]) -> Markup {
    let rows = html! {
        @for one in all { tr data-key=(one.subject()) {
            th scope="row" { "Drill of the " (one.subject()) }
            td { (exact_duration(one.every_seconds.into())) }
            td.actions { (actions::UNSCHEDULE.in_row(cx, "Remove", &[("id", one.drill.backup_schedule.as_deref().unwrap_or_default())])) }
        } }
    };
    html! { @if !all.is_empty() { (table("Schedules of drills", &with_actions(&["Schedule", "Every"]), rows)) } }
}

fn list(cx: &Context, all: &[RecoveryInfo]) -> Markup {
    if all.is_empty() {
        return empty(
            "None in the last week",
            "A drill shows whether the replicas or the backups of your guests boot.",
        );
    }
    let rows = html! {
        @for (one, job) in all.iter().filter_map(|it| Some((it, it.job.as_ref()?))).take(LISTED_MAX) { tr data-key=(job.id) {
            th scope="row" { a href=(recovery::page_of(job)) { (words::capitalized(&one.kind.to_string())) } }
            td { (words::relative(job.created_millis, cx.now_millis)) }
            td { (one.items.iter().filter(|it| it.stage.has_ended() && it.stage != RecoveryStage::Failed).count()) " of " (one.items.len()) }
            td { (badge(states::job(job))) }
        } }
    };
    table("Failovers and drills", &["Kind", "Began", "Done", "State"].map(|it| (it, "")), rows)
}

pub(super) async fn section(cx: &Context) -> Markup {
    let (all, repeated) = (cx.client.list_recoveries().await, cx.client.list_drill_schedules().await);
    let body = html! { (loaded(&repeated, |all| schedules(cx, all))) (loaded(&all, |all| list(cx, all))) };
    card(
        "recoveries",
        "Failovers and drills",
        html! { (actions::SCHEDULE.button(cx, &[])) (actions::DRILL.button(cx, &[])) },
        body,
    )
}

pub(super) async fn one(cx: &Context, id: &str) -> Result<Page, ClientError> {
    let shown = cx.client.show_recovery(id).await?;
    let tools = html! { @if let Some(job) = &shown.job {
        span.grow { (badge(states::job(job))) " " span.muted { "Began " (words::relative(job.created_millis, cx.now_millis)) } }
        @if job.ended_millis.is_none() { (jobs::CANCEL.button(cx, &[("id", id)])) }
    } };
    let body = card("progress", "Guests and groups", html! {}, recovery::items(cx, &shown));
    Ok(Page { title: words::capitalized(&shown.kind.to_string()), tools, body })
}
