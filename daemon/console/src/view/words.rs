//! Numbers, times and messages as text.

use maud::{Markup, html};
pub(crate) use xsan_api::text::capitalized;
use xsan_api::text::{in_words, time_of};
use xsan_types::{Scheme, format_bytes};

/// A size that may be unknown.
pub(crate) fn bytes(value: impl Into<Option<u64>>) -> String {
    value.into().map_or_else(|| "unknown".to_owned(), format_bytes)
}

/// `950`, `1.2k`, `3M`.
pub(crate) fn count(value: u64) -> String {
    scaled(value, &[(1_000_000, "M"), (1000, "k"), (1, "")])
}

/// `250 µs`, `1.2 ms`.
pub(crate) fn micros(value: u64) -> String {
    scaled(value, &[(1_000_000, " s"), (1000, " ms"), (1, " µs")])
}

pub(crate) fn rate(value: u64) -> String {
    format!("{}/s", format_bytes(value))
}

fn scaled(value: u64, units: &[(u64, &str)]) -> String {
    let (scale, unit) = *units.iter().find(|(scale, _)| value.max(1) >= *scale).expect("the last unit is 1");
    match (value / scale, value % scale * 10 / scale) {
        (whole @ ..100, tenth @ 1..) => format!("{whole}.{tenth}{unit}"),
        (whole, _) => format!("{whole}{unit}"),
    }
}

pub(crate) fn percent(part: u64, total: u64) -> u64 {
    (u128::from(part.min(total)) * 100).checked_div(total.into()).unwrap_or(0) as u64
}

/// `Erasure coding 4+2`, `3 replicas`.
pub(crate) fn scheme(scheme: Scheme) -> String {
    match scheme.is_replica() {
        true => xsan_api::text::counted(scheme.width(), "replica"),
        false => format!("Erasure coding {}+{}", scheme.k(), scheme.tolerates()),
    }
}

/// The start of a device's ID, which commands also accept.
pub(crate) fn device(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// `2026-01-31 23:59:00 UTC`.
pub(crate) fn date(millis: u64) -> String {
    time_of(millis).replace('Z', " UTC")
}

/// `5 min ago` or `in 3 hours`, with the date as its tooltip.
pub(crate) fn relative(millis: u64, now_millis: u64) -> Markup {
    let span = in_words(millis.abs_diff(now_millis) / 1000);
    html! {
        time datetime=(time_of(millis)) title=(date(millis)) {
            @if millis > now_millis.saturating_add(2000) { "in " (span) } @else { (span) " ago" }
        }
    }
}

/// A message of the API, with its `commands` as code.
pub(crate) fn prose(text: &str) -> Markup {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// The same as a sentence.
pub(crate) fn sentence(text: &str) -> Markup {
    prose(&xsan_api::text::sentence(text))
}

/// Seconds after midnight, as `02:30`.
pub(crate) fn time_of_day(seconds: u32) -> String {
    format!("{:02}:{:02}", seconds / 3600, seconds / 60 % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_in_a_message_stays_text() {
        let html = sentence("see <b>x</b> and `rm \"<i>\"`").into_string();
        assert_eq!(html, "See &lt;b&gt;x&lt;/b&gt; and <code>rm &quot;&lt;i&gt;&quot;</code>.");
    }

    #[test]
    fn numbers_are_short() {
        assert_eq!([0, 999, 1250, 123_456, u64::MAX].map(count), ["0", "999", "1.2k", "123k", "18446744073709M"]);
        assert_eq!([0, 1500, 2_000_000].map(micros), ["0 µs", "1.5 ms", "2 s"]);
        assert_eq!([percent(1, 0), percent(1, 3), percent(u64::MAX, 5)], [0, 33, 100]);
    }
}
