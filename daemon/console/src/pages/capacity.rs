//! The space usage of a pool.

use crate::context::Context;
use crate::view::states;
use crate::view::widgets::bar;
use crate::view::words::{bytes, percent};
use maud::{Markup, html};
use xsan_api::text::in_words;
use xsan_api::{HealthCode, ObjectKind, PoolStatus, Problem};
use xsan_types::format_bytes;

/// The raw space of all disks.
pub(super) fn total(cx: &Context) -> Markup {
    let (mut used, mut online, mut offline) = (0, 0, 0);
    for (node, device) in cx.status.devices().filter(|(node, device)| !node.witness && !device.given_up) {
        if node.answers && !device.missing && !device.failed {
            (used, online) = (used + device.used, online + device.capacity);
        } else {
            offline += device.capacity;
        }
    }
    html! {
        div.line { h3 { "All disks" } span.muted { "Raw space, including redundancy" } }
        p.usage {
            span {
                strong { (format_bytes(online.saturating_sub(used))) } " free of " (format_bytes(online))
                @if offline > 0 { " online; " (format_bytes(offline)) " are offline" }
            }
            span.muted { (percent(used, online)) " % used" }
        }
        (bar(&[("live", used)], online))
    }
}

pub(super) fn render(cx: &Context, pool: &PoolStatus) -> Markup {
    let space = &pool.space;
    let elsewhere = space.saved_bytes.unwrap_or(0).saturating_add(space.cold_bytes.unwrap_or(0));
    let parts = [
        ("live", "Live", space.live_bytes.map(|live| live.saturating_sub(elsewhere))),
        ("snapshots", "Snapshots", space.snapshot_bytes),
        ("garbage", "Garbage", space.garbage_bytes),
        ("trash", "Trash", space.trash_bytes),
    ];
    let amounts = parts.map(|(class, _, amount)| (class, amount.unwrap_or(0)));
    let capacity = space.usable_bytes.map(|usable| usable.min(space.limit_bytes.unwrap_or(u64::MAX)));
    let forecast = cx.forecasts.iter().find(|forecast| forecast.pool == pool.name);
    let is_of_space = |problem: &&Problem| {
        matches!(problem.code, HealthCode::NEARFULL | HealthCode::POOL_FULL)
            && problem.concerns(ObjectKind::Pool, &pool.name)
    };
    let shortage =
        cx.status.problems.iter().filter(is_of_space).map(|problem| states::severity(problem.severity).0).max();
    let shares = |other: &&PoolStatus| {
        other.name != pool.name && other.class.as_ref().zip(pool.class.as_ref()).is_none_or(|(a, b)| a == b)
    };
    let others: Vec<&str> = cx.status.pools.iter().filter(shares).map(|other| other.name.as_str()).collect();
    html! {
        p.usage {
            @match (capacity, space.free_bytes) {
                (Some(usable), Some(free)) => {
                    span { strong { (format_bytes(free)) } " free of " (format_bytes(usable)) }
                    span.muted { (percent(usable.saturating_sub(free), usable)) " % used" }
                },
                (usable, _) => span { strong { (bytes(usable)) } " usable; the free space is unknown while a disk is offline" },
            }
        }
        div class=[shortage.map(|tone| format!("short {}", tone.class()))] { (bar(&amounts, capacity.unwrap_or(u64::MAX))) }
        ul.legend {
            @for (class, label, amount) in parts { li { span.swatch.(class) {} span.muted { (label) } (bytes(amount)) } }
            li { span.swatch {} span.muted { "Free" } (bytes(space.free_bytes)) }
        }
        p.muted.small {
            @match forecast {
                Some(forecast) => {
                    @if let Some(seconds) = forecast.full_in_seconds { strong { "Full in " (in_words(seconds)) ". " } }
                    "It grew by " (format_bytes(forecast.bytes_per_day)) " per day over the last " (in_words(forecast.measured_seconds)) "."
                },
                None => "No growth measured, so there is no forecast.",
            }
            @if !others.is_empty() { " It shares its disks, and so its free space, with " (xsan_api::text::names(&others)) "." }
            @if elsewhere > 0 { " Compression and the cold tier save " (format_bytes(elsewhere)) " of live data." }
            @if space.space_reservation_bytes > Some(0) { " Its volumes reserve " (bytes(space.space_reservation_bytes)) "." }
        }
        @if let Some(unit) = space.rebuildable_loss() {
            p.muted.small {
                "Safe free space: " (bytes(space.rebuildable_free_bytes)) " of " (bytes(space.rebuildable_bytes))
                ", so that a lost " (unit) " can be rebuilt."
                @if let Some(seconds) = forecast.and_then(|it| it.rebuildable_for_seconds).filter(|seconds| *seconds > 0) {
                    " It lasts for " (in_words(seconds)) "."
                }
                @if let Some(limit) = space.limit_bytes { " The rebuild reserve limits the pool to " (format_bytes(limit)) "." }
            }
        }
    }
}
