//! Errors as the API reports them (docs/errors.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_types::ErrorKind;

/// The advice for an error of the kind [`ErrorKind::NoSpace`], unless there is a more specific one.
pub const ADD_SPACE: &str = "delete volumes or add space; see `xsan status`";
/// The advice for a command that was refused because it would lose data.
pub const AVOID_DATA_LOSS: &str =
    "no device was marked lost; bring back the hosts and disks that `xsan health` lists, or pass --accept-data-loss";

/// The body of an error response (docs/errors.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiError {
    /// The [`kind_name`] of the error, for programs.
    pub kind: String,
    /// What went wrong.
    pub message: String,
    /// What the user can do about it.
    pub next_step: Option<String>,
}

impl ApiError {
    /// `next_step` is empty if there is no advice.
    pub fn new(kind: ErrorKind, message: impl Into<String>, next_step: &str) -> Self {
        let next_step = Some(next_step.to_owned()).filter(|next| !next.is_empty());
        Self { kind: kind_name(kind).to_owned(), message: message.into(), next_step }
    }

    /// The `volume`, `pool`, `node` or `device` with this name does not exist.
    #[must_use]
    pub fn not_found(noun: &str, name: &str) -> Self {
        let trash = if noun == "volume" { ", or `xsan volume trash` for deleted volumes" } else { "" };
        let next_step = format!("see `xsan {noun} list`{trash}");
        Self::new(ErrorKind::NotFound, format!("{noun} {name:?} does not exist"), &next_step)
    }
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
