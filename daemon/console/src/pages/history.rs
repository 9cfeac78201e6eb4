//! Charts of the I/O of clients: guests, but also imports and restores.

use crate::context::Context;
use crate::view::chart::Chart;
use crate::view::widgets::{card, loaded, tabs};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::client::Call;
use xsan_api::{History, HistoryPoint, HistoryQuery, HistoryRange};

/// The shortest time axis.
const STEPS_MIN: u64 = 30;

/// The history that `call` returns, on the page with the address `page`.
pub(super) async fn section(cx: &Context, page: &str, call: Call<'_, HistoryQuery, History>) -> Markup {
    let is_day = cx.fields.text("range") == "day";
    let history =
        call.query(&HistoryQuery { range: if is_day { HistoryRange::Day } else { HistoryRange::Hour } }).await;
    let ranges = tabs("Period", &[("Last hour", page, !is_day), ("Last day", &format!("{page}?range=day"), is_day)]);
    card("performance", "Client I/O", ranges, loaded(&history, charts))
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
