//! Formatting of lists, counts and durations in messages.

use jiff::Timestamp;
use std::fmt::Display;

/// How many names a list shows.
const NAMED: usize = 3;

/// `v1, v2, v3 and 9 more`.
pub fn names(all: &[impl Display]) -> String {
    let named = Vec::from_iter(all.iter().take(NAMED).map(ToString::to_string)).join(", ");
    match all.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The text with its first letter in upper case.
pub fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

/// A message as a sentence. It may begin with a name, whose case matters.
pub fn sentence(text: &str) -> String {
    let is_word = text.split(' ').next().is_some_and(|word| word.chars().all(|c| c.is_ascii_lowercase() || c == ':'));
    let period = if text.is_empty() || text.ends_with(['.', '?', '!']) { "" } else { "." };
    (if is_word { capitalized(text) } else { text.to_owned() }) + period
}

/// `1 volume`, `2 volumes`.
pub fn counted<N: Display + PartialEq + From<u8>>(count: N, noun: impl Display) -> String {
    format!("{count} {noun}{}", if count == N::from(1) { "" } else { "s" })
}

/// A configured duration, exactly, in the largest unit that divides it: `90 s`, `90 min`, `30 d`.
pub fn exact_duration(seconds: u64) -> String {
    let fits = |(size, _): &(u64, &str)| seconds >= *size && seconds.is_multiple_of(*size);
    let (size, unit) = [(86_400, "d"), (3600, "h"), (60, "min")].into_iter().find(fits).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

/// `50 s`, `20 min`, `3 hours`, `9 days`.
pub fn in_words(seconds: u64) -> String {
    match seconds / 3600 {
        _ if seconds < 120 => format!("{seconds} s"),
        ..2 => format!("{} min", seconds.div_ceil(60)),
        hours @ 2..48 => format!("{hours} hours"),
        hours => format!("{} days", hours / 24),
    }
}

/// The date and time in UTC: `2026-01-31 23:59:00Z`.
pub fn time_of(millis: u64) -> String {
    // Only a broken clock is out of the range of dates.
    let at = i64::try_from(millis).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    at.unwrap_or_default().strftime("%F %TZ").to_string()
}

/// The same in a form that can be part of a name: `2026-01-31T23.59.00Z`.
pub fn name_of_time(millis: u64) -> String {
    time_of(millis).replace(' ', "T").replace(':', ".")
}
