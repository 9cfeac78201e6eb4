//! What the loss of nodes would mean.

use super::widgets::{Tone, callout};
use super::words::sentence;
use maud::{Markup, html};
use xsan_api::text::names;
use xsan_api::{ClusterStatus, Fate, Outlook};

/// The volumes whose guests would lose their disk with these nodes. Only volumes with a service address fail over.
pub(crate) fn interrupted<'a>(status: &'a ClusterStatus, nodes: &[&str]) -> Vec<&'a str> {
    let volumes = status.volumes.iter().filter(|volume| volume.clients > 0 && volume.address.is_none());
    let volumes = volumes.filter(|volume| volume.node.as_deref().is_some_and(|node| nodes.contains(&node)));
    volumes.map(|volume| volume.name.as_str()).collect()
}

pub(crate) fn render(status: &ClusterStatus, nodes: &[&str], outlook: &Outlook) -> Markup {
    let interrupted = interrupted(status, nodes);
    let blocking = status.problems.iter().filter(|problem| nodes.iter().any(|node| problem.blocks_restart_of(node)));
    let blocking: Vec<&str> = blocking.map(|problem| problem.message.as_str()).collect();
    let (tone, verdict) = match outlook.survives {
        Some(true) if outlook.guests.iter().any(|guest| guest.successor.is_none()) => {
            (Tone::Warning, "all data stays available, but not all guests can be restarted")
        }
        Some(true) if !interrupted.is_empty() => {
            (Tone::Warning, "all data stays available, but guests are interrupted")
        }
        Some(true) if !blocking.is_empty() => (Tone::Warning, "all volumes stay available, but a restart would fail"),
        Some(true) if outlook.no_rebuild.is_some() => {
            (Tone::Warning, "all volumes stay available, but their redundancy cannot be restored")
        }
        Some(true) => (Tone::Good, "all volumes stay available"),
        Some(false) => (Tone::Bad, "the cluster is not fully available"),
        None => (Tone::Busy, "the result is not known yet"),
    };
    let with_fate = |fate| {
        let volumes = outlook.volumes.iter().filter(|volume| volume.fate == fate);
        volumes.map(|volume| volume.name.as_str()).collect::<Vec<_>>()
    };
    let lists = [
        ("Volumes that would lose data", with_fate(Fate::Lost)),
        ("Volumes whose I/O would wait", with_fate(Fate::Waits)),
        (
            "Volumes that would fail over",
            outlook.moves.iter().map(String::as_str).filter(|name| !interrupted.contains(name)).collect(),
        ),
        ("Volumes whose guests must be migrated first", interrupted),
    ];
    let body = html! {
        p { strong { "Without " (nodes.join(", ")) ", " (verdict) "." } }
        ul {
            @for message in &blocking { li { (sentence(message)) } }
            @for reason in &outlook.reasons { li { (sentence(reason)) } }
            @for (label, volumes) in &lists { @if !volumes.is_empty() { li { (label) ": " (names(volumes)) "." } } }
            @for guest in &outlook.guests { li { (sentence(&guest.to_string())) } }
            @if let Some(reason) = &outlook.no_rebuild { li { "No complete rebuild is possible. " (sentence(reason)) } }
            @if outlook.survives == Some(true) { li { "This assumes that the other disks have no undetected damage." } }
        }
    };
    callout(tone, body)
}
