//! Why a command fails, and the exit code that results (docs/errors.md).

use crate::output::{self, Output};
use crate::stale;
use std::process::ExitCode;
use xsan_api::{ADD_FILE_SPACE, ApiError};
use xsan_types::ErrorKind;

/// The exit code of a check that found problems.
const UNHEALTHY: u8 = 3;

/// Why a command failed.
pub enum Failure {
    /// An error of the daemon, or one in its form.
    Error(ApiError),
    /// A check found problems, and has already printed them.
    Unhealthy,
}

/// An error in the form of the admin API. `next_step` is empty if there is no advice.
pub fn refused(kind: &str, message: String, next_step: &str) -> Failure {
    Failure::Error(ApiError::of_kind(kind, message, next_step))
}

impl<E: Into<ApiError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

/// Exit codes by kind (docs/errors.md).
fn exit_code(kind: &str) -> u8 {
    match kind {
        "invalid" => 2,
        "not_found" => 4,
        "exists" => 5,
        "no_space" => 6,
        "unavailable" => 7,
        "fenced" => 8,
        "corrupt" => 9,
        "closed" => 10,
        xsan_api::UNAUTHENTICATED => 11,
        xsan_api::FORBIDDEN => 12,
        _ => 1,
    }
}

impl Failure {
    /// Invalid use of a command. `next_step` is empty if there is no advice.
    pub fn usage(message: impl Into<String>, next_step: &str) -> Self {
        Self::Error(ApiError::new(ErrorKind::Invalid, message, next_step))
    }

    /// Converts an error of the operating system; `what` says what failed.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what: String = what.into();
        move |error| {
            let kind = xsan_env::error::kind(&error);
            let next_step = if kind == ErrorKind::NoSpace { ADD_FILE_SPACE } else { "" };
            Self::Error(ApiError::new(kind, format!("{what}: {error}"), next_step))
        }
    }

    /// The error with which the daemon refuses the data loss that `message` describes.
    pub fn would_lose_data(message: &str, next_step: &str) -> Self {
        Self::Error(ApiError::new(ErrorKind::Invalid, message, next_step).with_code(xsan_api::ErrorCode::WouldLoseData))
    }

    /// The error to print; `None` for [`Self::Unhealthy`].
    pub fn error(&self) -> Option<ApiError> {
        match self {
            Self::Error(error) => Some(error.clone()),
            Self::Unhealthy => None,
        }
    }

    /// Appends `more` to the message.
    pub fn and(self, more: &str) -> Self {
        let append = |error: ApiError| Self::Error(ApiError { message: format!("{}; {more}", error.message), ..error });
        self.error().map_or(self, append)
    }

    /// Prints the error on stderr, and returns the exit code.
    pub fn report(&self, output: Output) -> ExitCode {
        let Some(mut error) = self.error() else { return ExitCode::from(UNHEALTHY) };
        // The object may exist, for example. A separate line would break the error's JSON.
        if stale::take() {
            error.message = format!("{}; {}", error.message, stale::CAVEAT);
        }
        output::error(output, &error);
        ExitCode::from(exit_code(&error.kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_api::kind_name;

    #[test]
    fn every_kind_has_its_documented_exit_code() {
        use xsan_types::ErrorKind as K;
        let page = include_str!("../../../docs/errors.md");
        let kinds = [
            (K::Invalid, 2),
            (K::NotFound, 4),
            (K::Exists, 5),
            (K::NoSpace, 6),
            (K::Unavailable, 7),
            (K::Fenced, 8),
            (K::Corrupt, 9),
            (K::Closed, 10),
            (K::Internal, 1),
        ];
        for (kind, code) in kinds {
            assert_eq!(exit_code(kind_name(kind)), code);
            let row = page.lines().find(|line| line.starts_with(&format!("| {kind:?} |"))).expect("a row for the kind");
            assert_eq!(row.split('|').nth(4).map(str::trim), Some(&*code.to_string()), "{row}");
        }
    }
}
