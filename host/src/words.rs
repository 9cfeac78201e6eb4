//! Formatting of lists, counts and durations in messages.

/// Things that are named where many have the same.
const NAMED: usize = 3;

/// `v1, v2, v3 and 9 more`.
pub(crate) fn names(all: &[&str]) -> String {
    let named = all[..all.len().min(NAMED)].join(", ");
    match all.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// `1 volume`, `2 volumes`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A configured duration, exactly, in the largest unit that divides it: `90 s`, `90 min`, `30 d`.
pub(crate) fn exact_duration(seconds: u64) -> String {
    let fits = |(size, _): &(u64, &str)| seconds >= *size && seconds.is_multiple_of(*size);
    let (size, unit) = [(86_400, "d"), (3600, "h"), (60, "min")].into_iter().find(fits).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}
