//! Errors as the API reports them (docs/errors.md).

use serde::{Deserialize, Serialize};
use xsan_types::ErrorKind;

/// An error as the API tells it. `kind` is the name of an `ErrorKind` in lower case (docs/errors.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    /// What a program can decide on.
    pub kind: String,
    /// What is wrong, for people.
    pub message: String,
    /// What to do about it, for people.
    pub next_step: Option<String>,
}

/// The name of a kind in the API and in docs/errors.md.
#[must_use]
pub fn kind_name(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::Invalid => "invalid",
        ErrorKind::NotFound => "not_found",
        ErrorKind::Exists => "exists",
        ErrorKind::NoSpace => "no_space",
        ErrorKind::Unavailable => "unavailable",
        ErrorKind::Fenced => "fenced",
        ErrorKind::Corrupt => "corrupt",
        ErrorKind::Closed => "closed",
        _ => "internal",
    }
}
