//! The permissions of a key file.
#![allow(clippy::disallowed_methods, reason = "it needs a real machine")]

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// This call blocks.
pub(crate) fn if_readable_by_all(path: &Path) -> Option<PathBuf> {
    path.metadata().is_ok_and(|file| file.mode() & 0o004 != 0).then(|| path.to_owned())
}
