//! Errors as the API reports them (docs/errors.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_types::ErrorKind;

/// The advice for an error of the kind [`ErrorKind::NoSpace`], unless there is a more specific one.
pub const ADD_SPACE: &str = "delete volumes or add space; see `xsan status`";
/// The advice if a file system of the host is full.
pub const ADD_FILE_SPACE: &str =
    "free space on that file system, or enlarge it, and try again; delete nothing in a node's directory";
/// The advice for a command that was refused because it would lose data.
pub const AVOID_DATA_LOSS: &str =
    "no device was marked lost; bring back the hosts and disks that `xsan health` lists, or pass --accept-data-loss";

/// The body of an error response (docs/errors.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiError {
    /// The class of the error, which determines the exit code of a command.
    #[schemars(extend("enum" = [
        "invalid", "not_found", "exists", "no_space", "unavailable", "fenced", "corrupt", "closed", "internal",
        "unauthenticated", "forbidden"
    ]))]
    pub kind: String,
    /// Its cause, such as `has_snapshots`, or else its kind. Later releases may add codes.
    #[serde(default)]
    pub code: String,
    /// Whether the same request may succeed later, without a change by the caller.
    #[serde(default)]
    pub retry: bool,
    /// What went wrong.
    pub message: String,
    /// What the user can do about it.
    pub next_step: Option<String>,
}

/// The causes that are more specific than the kind of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// A volume has this name, but another size, pool, policy, source, option or label.
    ExistsWithOtherParameters,
    /// The volume has snapshots, and `with_snapshots` is not set.
    HasSnapshots,
    /// Clones depend on the volume.
    HasClones,
    /// The volume or snapshot has clients, or other objects depend on this one.
    InUse,
    /// A snapshot is locked.
    Locked,
    /// An import or a restore of the volume has not finished.
    Incomplete,
    /// The new size is smaller, and `shrink` is not set.
    WouldShrink,
    /// The request needs `accept_data_loss`.
    WouldLoseData,
    /// The request would exceed a limit of the tenant.
    QuotaExceeded,
    /// The cluster has too few failure domains for the scheme.
    DoesNotFit,
    /// A host runs an older release, or the feature version is held.
    UpgradeRequired,
    /// Another request changed the same object at the same time.
    Conflict,
    /// There are too many requests or running jobs, or volumes must be checked first.
    Busy,
    /// The idempotency key was used for a different request.
    KeyReused,
    /// The request with this idempotency key has not ended yet.
    InProgress,
    /// The request with this idempotency key has not reported its end. Check the object.
    OutcomeUnknown,
    /// The request with this idempotency key succeeded, but its response was secret or too large to store.
    ResponseWithheld,
    /// This daemon has no such path or method.
    UnknownRoute,
}

impl ErrorCode {
    /// The value of [`ApiError::code`].
    pub fn name(self) -> String {
        std::fmt::from_fn(|f| self.serialize(f)).to_string()
    }
}

impl ApiError {
    /// `next_step` is empty if there is no advice.
    pub fn new(kind: ErrorKind, message: impl Into<String>, next_step: &str) -> Self {
        Self::of_kind(kind_name(kind), message, next_step)
    }

    /// As [`ApiError::new`], with the name of the kind.
    pub fn of_kind(kind: &str, message: impl Into<String>, next_step: &str) -> Self {
        let next_step = Some(next_step.to_owned()).filter(|next| !next.is_empty());
        let retry = matches!(kind, "unavailable" | "closed" | "fenced");
        Self { kind: kind.to_owned(), code: kind.to_owned(), retry, message: message.into(), next_step }
    }

    /// Names the cause.
    #[must_use]
    pub fn with_code(self, code: ErrorCode) -> Self {
        let retry = matches!(code, ErrorCode::Conflict | ErrorCode::Busy | ErrorCode::InProgress);
        Self { code: code.name(), retry, ..self }
    }

    /// Its kind. Those of authorization count as invalid.
    pub fn error_kind(&self) -> ErrorKind {
        use ErrorKind::{Closed, Corrupt, Exists, Fenced, Internal, Invalid, NoSpace, NotFound, Unavailable};
        let kinds = [NotFound, Exists, NoSpace, Unavailable, Fenced, Corrupt, Closed, Internal];
        kinds.into_iter().find(|kind| kind_name(*kind) == self.kind).unwrap_or(Invalid)
    }

    /// The `volume`, `pool`, `node` or `device` with this name does not exist.
    pub fn not_found(noun: &str, name: &str) -> Self {
        let trash = if noun == "volume" { ", or `xsan volume trash` for deleted volumes" } else { "" };
        let next_step = format!("see `{}`{trash}", crate::CommandLine::new(noun).argument("list"));
        Self::new(ErrorKind::NotFound, format!("{noun} {name:?} does not exist"), &next_step)
    }
}

/// The name of a kind in the API and in docs/errors.md.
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
