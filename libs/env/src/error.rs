//! The errors of disks, files and sockets. They are `io::Error`s whose messages name the operation and the place.

use std::fmt::Display;
use std::io;
use std::path::Path;
use xsan_types::ErrorKind;

/// An error of the operating system or of a fault plan, and what has failed.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {source}")]
struct Described {
    what: String,
    source: io::Error,
}

/// A file or directory operation has failed.
pub(crate) fn file_error(operation: &str, path: &Path, source: io::Error) -> io::Error {
    io::Error::new(source.kind(), Described { what: format!("{operation} {}", path.display()), source })
}

/// A disk request has failed.
pub(crate) fn disk_error(operation: &str, disk: impl Display, offset: u64, bytes: u64, source: io::Error) -> io::Error {
    let what = format!("{operation} of {bytes} bytes at {offset} on {disk}");
    io::Error::new(source.kind(), Described { what, source })
}

/// A flush has failed earlier, or a write has left the state unknown (P4).
pub(crate) fn poisoned(what: impl Display) -> io::Error {
    io::Error::other(format!("{what} accepts no more writes because an earlier flush failed"))
}

/// A handle on a disk or file in memory was used after a crash.
pub(crate) fn crashed(what: &str) -> io::Error {
    io::Error::other(format!("the handle on {what} is invalid after a crash"))
}

/// The operating system's number behind an error, if there is one.
pub fn errno(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| errno(&error.get_ref()?.downcast_ref::<Described>()?.source))
}

/// What the caller can do about an error of a disk, file or socket.
pub fn kind(error: &io::Error) -> ErrorKind {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => ErrorKind::NoSpace,
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        io::ErrorKind::AlreadyExists => ErrorKind::Exists,
        io::ErrorKind::InvalidInput | io::ErrorKind::PermissionDenied => ErrorKind::Invalid,
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => ErrorKind::Closed,
        io::ErrorKind::InvalidData => ErrorKind::Corrupt,
        _ => ErrorKind::Unavailable,
    }
}
