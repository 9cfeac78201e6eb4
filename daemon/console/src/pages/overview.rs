//! Whether the data is safe, and what to do next.

use super::capacity;
use crate::actions;
use crate::context::Context;
use crate::view::chart::Chart;
use crate::view::layout::{Page, Section};
use crate::view::widgets::{Tone, badge, bar, card, empty, loaded, tabs};
use crate::view::{problems, states, words};
use maud::{Markup, html};
use xsan_api::text::{counted, in_words};
use xsan_api::{History, HistoryPoint, JobStatus, Overview, Tolerance};

/// Jobs beyond this number are only counted.
const LISTED_MAX: usize = 20;
/// The shortest time axis.
const STEPS_MIN: u64 = 30;

pub(super) async fn page(cx: &Context) -> Page {
    let is_day = cx.fields.text("range") == "day";
    let history = cx.client.get(if is_day { "/v1/history?range=day" } else { "/v1/history?range=hour" }).await;
    let ranges = tabs("Period", &[("Last hour", "/", !is_day), ("Last day", "/?range=day", is_day)]);
    let body = html! {
        (summary(cx))
        (problems::section(cx.status.problems.iter().collect()))
        (card("performance", "Guest I/O", ranges, loaded(&history, charts)))
        div #lower .split {
            (card("capacity", "Capacity", html! {}, pools(cx)))
            (card("jobs", "Jobs", html! {}, jobs(&cx.status.jobs)))
        }
    };
    Page { section: Section::Overview, title: "Overview".to_owned(), tools: html! {}, body }
}

/// The headline and its qualifications.
fn verdict(overview: &Overview) -> (Tone, String, Vec<String>) {
    let (status, tone) = (&overview.status, states::cluster(overview).0);
    let Tolerance { pool, failure_domain, data, quorum } = &overview.tolerance;
    if !overview.has_quorum {
        return (
            Tone::Bad,
            "The state of the data is unknown".to_owned(),
            vec!["The metadata has no quorum.".to_owned()],
        );
    }
    let (Some(pool), Some(domain)) = (pool, failure_domain) else {
        let tone = if tone == Tone::Good { Tone::Neutral } else { tone };
        return (
            tone,
            "There is no pool yet".to_owned(),
            vec!["A pool sets how many failures its volumes survive.".to_owned()],
        );
    };
    let (least, survival) = match data {
        None => (Tone::Busy, "Checking how many failures the data survives".to_owned()),
        Some(0) => (Tone::Warning, format!("The data does not survive another {domain} failure")),
        Some(count) => (Tone::Good, format!("The data survives {}", counted(*count, format!("more {domain} failure")))),
    };
    let worst = status.problems.iter().max_by_key(|problem| problem.rank());
    let (headline, survival) = match worst.filter(|problem| states::severity(&problem.severity).0 >= Tone::Warning) {
        Some(problem) => (words::capitalized(&problem.title()), (!problem.stalls()).then(|| format!("{survival}."))),
        None => (survival, None),
    };
    let stall = worst.filter(|problem| problem.stalls()).map(|_| "Some I/O is blocked or fails.".to_owned());
    // During a stall, the problems name the affected pools.
    let design = status.pool(pool).ok().filter(|_| status.health != "stalled").map(|pool| {
        let (name, scheme) = (&pool.name, words::scheme(pool.scheme).to_lowercase());
        let weakest = if status.pools.len() > 1 { "The weakest pool, " } else { "Pool " };
        let comma = if status.pools.len() > 1 { "," } else { "" };
        format!("{weakest}{name} ({scheme}){comma} tolerates {} when healthy.", pool.tolerates)
    });
    let limit = quorum.filter(|quorum| data.is_none_or(|data| *quorum < data)).map(|quorum| match quorum {
        0 => format!("The next {domain} failure can stop the cluster, because the metadata may lose its quorum."),
        _ => format!("The metadata keeps its quorum through only {quorum}; more failures can stop the cluster."),
    });
    let shared = (status.single_host && status.nodes.len() > 1).then(|| "All nodes run on one machine.".to_owned());
    (tone.max(least), headline, [stall, survival, design, limit, shared].into_iter().flatten().collect())
}

fn summary(cx: &Context) -> Markup {
    let ((tone, headline, notes), status) = (verdict(cx), &cx.status);
    let nodes: Vec<Tone> = status.nodes.iter().map(|node| states::node(node).0).collect();
    let disks: Vec<Tone> = status.devices().map(|(_, device)| states::device(device).0).collect();
    let volumes: Vec<Tone> = status.volumes.iter().map(|volume| states::volume(volume).0).collect();
    let tiles = [("Nodes", "/hosts", nodes), ("Disks", "/hosts", disks), ("Volumes", "/volumes?sort=state", volumes)];
    html! {
        section #summary .card.summary {
            div.verdict.if-current.(tone.class()) { (tone.symbol()) div { h2 { (headline) } p.muted { (notes.join(" ")) } } }
            div.verdict.if-disconnected.warning {
                (Tone::Warning.symbol())
                div { h2 { "The current state is unknown" } p.muted { "Last known: " (headline) "." } }
            }
            @for (label, href, tones) in tiles {
                @let worst = tones.iter().max().copied().unwrap_or(Tone::Neutral);
                @let affected = tones.iter().filter(|tone| **tone >= worst.min(Tone::Warning)).count();
                a.tile href=(href) data-key=(label) {
                    span.muted { (label) }
                    strong { (tones.len()) }
                    @match worst {
                        _ if tones.is_empty() => span.muted.small { "none yet" },
                        Tone::Neutral | Tone::Good => (badge((Tone::Good, "OK"))),
                        Tone::Busy => (badge((worst, &format!("{affected} busy")))),
                        Tone::Warning | Tone::Bad => (badge((worst, &format!("{affected} affected")))),
                    }
                }
            }
        }
    }
}

fn charts(history: &History) -> Markup {
    let step_millis = history.step_seconds.saturating_mul(1000);
    // A short history fills the chart.
    let first = history.points.first().map_or(history.from_millis, |point| point.at_millis);
    let start = first.min(history.to_millis.saturating_sub(step_millis.saturating_mul(STEPS_MIN)));
    let chart = |title, format: fn(u64) -> String, base, values: fn(&HistoryPoint) -> [Option<u64>; 2]| {
        let samples =
            history.points.iter().map(|point| (point.at_millis.saturating_add(step_millis), values(point))).collect();
        Chart { title, format, base, span: start..history.to_millis, step_millis, samples }.render()
    };
    let partial = history.points.iter().filter(|point| point.partial).count();
    html! {
        div.charts {
            (chart("IOPS", words::count, 1000, |point| [Some(point.read_iops), Some(point.write_iops)]))
            (chart("Throughput", words::rate, 1024, |point| [Some(point.read_bytes_per_second), Some(point.write_bytes_per_second)]))
            (chart("Latency", words::micros, 1000, |point| [point.read_latency_us, point.write_latency_us]))
        }
        @if partial > 0 {
            p.foot.muted.small {
                (partial) " of " (history.points.len()) " samples lack the data of some nodes, and may be too low."
                @if !history.silent_nodes.is_empty() { " No response from " (history.silent_nodes.join(", ")) "." }
            }
        }
    }
}

fn pools(cx: &Context) -> Markup {
    if cx.status.pools.is_empty() {
        return empty(
            "No pools",
            "A pool turns the disks into redundant space.",
            actions::pools::CREATE.primary(cx, &[]),
        );
    }
    html! {
        ul.rows {
            @for pool in &cx.status.pools {
                li data-key=(pool.name) {
                    div.line {
                        h3 { a href={ "/pools#pool-" (pool.name) } { (pool.name) } }
                        span.muted.grow { (words::scheme(pool.scheme)) }
                        (badge(states::pool(pool)))
                    }
                    (capacity::render(cx, pool))
                }
            }
        }
    }
}

fn jobs(jobs: &[JobStatus]) -> Markup {
    if jobs.is_empty() {
        return empty("No jobs are running", "Repairs, rebalancing, scrubs and backups appear here.", html! {});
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
                                (words::bytes(Some(done))) " of " (words::bytes(Some(total)))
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
