//! How lists are told to people.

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
