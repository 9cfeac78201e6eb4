//! Requested jobs, background work and scrubs.

use crate::actions::jobs as actions;
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, bar, card, empty, loaded, paged, table, with_actions};
use crate::view::{recovery, states, words};
use maud::{Markup, html};
use xsan_api::text::{counted, in_words};
use xsan_api::{HealthCode, JobInfo, JobKind, JobQuery, JobStatus};

/// Background work beyond this number is only counted.
const LISTED_MAX: usize = 20;

pub(super) async fn page(cx: &Context) -> Page {
    let requested = loaded(&cx.client.list_jobs().await, |jobs: &Vec<JobInfo>| {
        let jobs = newest_first(jobs);
        let (page, pager) = paged(&jobs, cx.fields.text("page"), "/jobs", &[]);
        html! {
            @if jobs.is_empty() { (empty("No jobs in the last week", "Backups, restores, moves, drains and scrubs that somebody starts appear here.")) }
            @else { (list(cx, page)) (pager) }
        }
    });
    let switch = |job: &str, noun: &str| match cx
        .status
        .problems
        .iter()
        .any(|it| it.code == HealthCode::JOB_PAUSED && it.subject == job)
    {
        true => {
            html! { (badge((Tone::Warning, "Paused"))) (actions::RESUME.in_row(cx, &format!("Resume {noun}"), &[("id", job)])) }
        }
        false => actions::PAUSE.in_row(cx, &format!("Pause {noun}"), &[("id", job)]),
    };
    let body = html! {
        (card("requested", "Requested jobs", html! {}, requested))
        (card("background", "Background work", switch("moves", "rebalancing"), background(&cx.status.jobs)))
        (card("scrubs", "Scrubs", switch("scrub", "scrubbing"), scrubs(cx)))
    };
    Page { title: "Jobs".to_owned(), tools: actions::SCRUB.primary(cx, &[]), body }
}

/// Those that are running come before all others.
fn newest_first(jobs: &[JobInfo]) -> Vec<&JobInfo> {
    let mut jobs: Vec<&JobInfo> = jobs.iter().rev().collect();
    jobs.sort_by_key(|job| job.ended_millis.is_some());
    jobs
}

/// The last jobs of a volume, unless it has had none.
pub(super) async fn of_volume(cx: &Context, name: &str) -> Markup {
    let query = JobQuery { subject: Some(name.to_owned()), ..JobQuery::default() };
    let mut jobs = cx.client.list_jobs().query(&query).await.unwrap_or_default();
    jobs.retain(|job| job.kind != JobKind::Drain);
    let last = &newest_first(&jobs)[..jobs.len().min(3)];
    html! { @if !last.is_empty() { (card("jobs", "Jobs", html! { a href="/jobs" { "All jobs" } }, list(cx, last))) } }
}

fn list(cx: &Context, jobs: &[&JobInfo]) -> Markup {
    let rows = html! {
        @for job in jobs { tr data-key=(job.id) {
            th scope="row" { (words::capitalized(job.kind.in_text())) }
            td { @match job.kind {
                JobKind::Scrub => "all disks",
                JobKind::RemoveDevice => (words::device(&job.subject)),
                JobKind::Drain => (job.subject),
                JobKind::Failover | JobKind::Handover | JobKind::Drill => a href=(recovery::page_of(job)) { (job.subject) },
                _ => { @if cx.status.volume(&job.subject).is_ok() { a href=(route!("/volumes/{}", job.subject)) { (job.subject) } } @else { (job.subject) } },
            } }
            td { (badge(states::job(job))) }
            td.meter.small {
                @if let Some(end) = job.ended_millis { p.muted { "Ended " (words::relative(end, cx.now_millis)) } }
                @else if let Some((done, total)) = job.done_bytes.zip(job.total_bytes) {
                    (bar(&[("live", done)], total))
                    p { (words::bytes(done)) " of " (words::bytes(total)) @if let Some(left) = job.eta_seconds { ", " (in_words(left)) " left" } }
                }
                @if let Some(reason) = &job.waits_for { p { (words::sentence(reason)) } }
                @for warning in &job.warnings { p { (words::sentence(warning)) } }
                @if let Some(error) = &job.error { p { (words::sentence(&error.message)) " " @if let Some(next) = &error.next_step { (words::sentence(next)) } } }
            }
            td { (words::relative(job.created_millis, cx.now_millis)) p.muted.small { (job.created_by) } }
            td.actions { @if job.cancelable { (actions::CANCEL.in_row(cx, "Cancel", &[("id", &job.id)])) } }
        } }
    };
    table("Jobs", &with_actions(&["Job", "Subject", "State", "Progress", "Started"]), rows)
}

fn scrubs(cx: &Context) -> Markup {
    let rows = html! {
        @for node in &cx.status.nodes { tr data-key=(node.name) {
            th scope="row" { a href=(route!("/hosts/{}", node.name)) { (node.name) } }
            @match &node.scrub {
                None => td.muted colspan="2" { "no report" },
                Some(scrub) => {
                    @let left = scrub.damage.iter().filter(|damage| damage.left.is_some()).count();
                    td {
                        @match scrub.ended_millis { Some(end) => (words::relative(end, cx.now_millis)), None => "never" }
                        @if scrub.is_running { "; one is running (" (words::percent(scrub.done_bytes, scrub.total_bytes)) " %)" }
                    }
                    td {
                        @if left > 0 { (badge((Tone::Bad, counted(left, "damaged shard")))) " " }
                        @if scrub.unread > 0 { (scrub.unread) " not read, " }
                        (scrub.damage.len() - left) " repaired"
                    }
                },
            }
        } }
    };
    table("Scrubs", &[("Node", ""), ("Last completed", ""), ("Shards", "")], rows)
}

pub(super) fn background(jobs: &[JobStatus]) -> Markup {
    if jobs.is_empty() {
        return empty("Nothing is running", "Repairs, rebalancing, scrubs and backups appear here.");
    }
    html! {
        ul.rows {
            @for job in jobs.iter().take(LISTED_MAX) {
                li data-key={ (job.job) (job.subject) } {
                    div.line {
                        h3 { (words::capitalized(&job.job)) }
                        span.muted.grow { (job.subject) }
                        (badge(match job.state.as_str() {
                            "runs" => (Tone::Busy, "Running"),
                            "paused" => (Tone::Warning, "Paused"),
                            _ => (Tone::Neutral, "Waiting"),
                        }))
                    }
                    @if let (Some(done), Some(total @ 1..)) = (job.done_bytes, job.total_bytes) {
                        (bar(&[("live", done)], total))
                        p.usage.small {
                            span {
                                (words::bytes(done)) " of " (words::bytes(total))
                                @if let Some(rate) = job.rate { " at " (words::rate(rate)) }
                            }
                            @if let Some(seconds) = job.eta_seconds { strong { (in_words(seconds)) " left" } }
                        }
                    }
                    @if let Some(reason) = &job.reason { p.muted.small { (words::sentence(reason)) } }
                }
            }
            @if jobs.len() > LISTED_MAX { li.muted { (jobs.len() - LISTED_MAX) " more; see " code { "xsan job list" } } }
        }
    }
}
