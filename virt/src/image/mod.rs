//! Disk images: importing them into volumes, and exporting volumes to them.
//!
//! One copy loop serves all formats. A raw image is a file, and `qemu-nbd` serves any other image like a volume.

mod copy;
mod export;
mod format;
mod import;
mod input;
mod qemu;
mod source;
mod target;
mod volume;

pub use self::copy::{Disk, Piece};
pub use self::export::{Export, ExportOptions, Exported};
pub use self::format::Format;
pub use self::import::{Import, ImportOptions};
pub use self::target::Target;
pub use self::volume::{NewVolume, connect, create, of_volume, open, undo};

use crate::error::{Error, error};
use std::io;
use std::path::Path;
use xsan_gateway::client::ClientError;
use xsan_types::ErrorKind;

/// The advice for an image that another process writes to.
const IN_USE: &str = "shut down the guest that uses it, and try again";
/// The advice for a full file system.
const NO_SPACE: &str = "free some space on that file system, or choose another destination";

/// The error for an image that cannot be read or written.
fn of_image(path: &Path, cause: &ClientError) -> Error {
    let next = if cause.kind() == ErrorKind::NoSpace { NO_SPACE } else { "" };
    error(cause.kind(), format!("image {}: {}", path.display(), reason(cause)), next)
}

fn reason(error: &ClientError) -> String {
    match error {
        ClientError::Io(error) => error.to_string(),
        ClientError::Failed { errno, message } if message.is_empty() => {
            io::Error::from_raw_os_error(i32::try_from(*errno).unwrap_or_default()).to_string()
        }
        ClientError::Failed { message, .. } => message.clone(),
        error => error.to_string(),
    }
}
