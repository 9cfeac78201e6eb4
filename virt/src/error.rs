//! Errors of this crate.

use xsan_api::ApiError;
use xsan_types::ErrorKind;

/// Failures of libvirt, QEMU and files are reported in the same form as the daemon's refusals (docs/errors.md).
pub type Error = xsan_api::client::ClientError;

/// `next_step` is empty if there is no advice.
pub(crate) fn error(kind: ErrorKind, message: impl Into<String>, next_step: &str) -> Error {
    ApiError::new(kind, message, next_step).into()
}
