//! Whether the data is safe, and what to do next.

use super::{capacity, history, jobs, problems};
use crate::actions;
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, prompt};
use crate::view::{states, words};
use maud::{Markup, html};
use xsan_api::incidents::{Incident, incidents};
use xsan_api::text::counted;
use xsan_api::{Overview, Tolerance};

pub(super) async fn page(cx: &Context) -> Page {
    let io = history::section(cx, "/", cx.client.cluster_history()).await;
    let body = html! {
        (summary(cx))
        (problems::section(cx, cx.status.problems.iter().collect()))
        (io)
        div #lower .split {
            (card("capacity", "Capacity", html! {}, pools(cx)))
            (card("jobs", "Background work", html! { a href="/jobs" { "All jobs" } }, jobs::background(&cx.status.jobs)))
        }
    };
    Page { title: "Overview".to_owned(), tools: html! {}, body }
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
    let is_reduced = status.pool(pool).is_ok_and(|pool| *data < Some(pool.tolerates));
    let (another, more) = if is_reduced { ("another", "more ") } else { ("a", "") };
    let (least, survival) = match data {
        None => (Tone::Busy, "Checking how many failures the data survives".to_owned()),
        Some(0) => (Tone::Warning, format!("The data does not survive {another} {domain} failure")),
        Some(count) => {
            (Tone::Good, format!("The data survives {}", counted(*count, format!("{more}{domain} failure"))))
        }
    };
    let first = incidents(&status.problems).into_iter().next();
    let worst = first.as_ref().map(Incident::worst);
    let (headline, survival) = match worst.filter(|problem| states::severity(problem.severity).0 >= Tone::Warning) {
        Some(problem) => {
            let title = first.as_ref().map(Incident::title).unwrap_or_default();
            (words::capitalized(&title), (!problem.stalls()).then(|| format!("{survival}.")))
        }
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

fn pools(cx: &Context) -> Markup {
    if cx.status.pools.is_empty() {
        return prompt(
            "No pools",
            "A pool turns the disks into redundant space.",
            actions::pools::CREATE.primary(cx, &[]),
        );
    }
    html! {
        ul.rows {
            li data-key="all disks" { (capacity::total(cx)) }
            @for pool in &cx.status.pools {
                li data-key=(pool.name) {
                    div.line {
                        h3 { a href={ "/pools/" (pool.name) } { (pool.name) } }
                        span.muted.grow { (words::scheme(pool.scheme)) }
                        (badge(states::pool(pool)))
                    }
                    (capacity::render(cx, pool))
                }
            }
        }
    }
}
