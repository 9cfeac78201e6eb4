//! Disk images: importing them into volumes, and exporting volumes to them.
//!
//! One copy loop serves all formats. A raw image is a file, and `qemu-nbd` serves any other image like a volume.

mod appliance;
mod chain;
mod compression;
mod container;
mod copy;
mod destination;
mod export;
mod format;
mod import;
mod input;
mod origin;
mod ovf;
mod part;
mod partitions;
mod qcow;
mod qemu;
mod raw;
mod source;
mod space;
mod target;
mod vhdx;
mod vmdk;
mod volume;

pub use self::copy::{Disk, Piece};
pub use self::destination::{Destination, accept};
pub use self::export::{Export, ExportOptions, Exported};
pub use self::format::Format;
pub use self::import::{Event, Import, ImportOptions, Observer};
pub use self::origin::Origin;
pub use self::space::spare_bytes;
pub use self::volume::{NewVolume, of_volume, open};

use crate::{Error, error};
use std::io;
use xsan_gateway::client::ClientError;
use xsan_types::ErrorKind;

/// The advice for an image that another process writes to.
const IN_USE: &str = "shut down the guest that uses it, and try again";
/// The advice for a damaged image.
const COPY_AGAIN: &str = "copy or download it again";
/// The advice for a full file system.
const NO_SPACE: &str = "free some space on that file system, or choose another destination";

/// The error for an image that cannot be read or written.
fn of_image(name: &str, cause: &ClientError) -> Error {
    let (kind, next) = match cause {
        ClientError::Io(cause) if cause.kind() == io::ErrorKind::InvalidData => (ErrorKind::Corrupt, COPY_AGAIN),
        _ if cause.kind() == ErrorKind::NoSpace => (ErrorKind::NoSpace, NO_SPACE),
        _ => (cause.kind(), ""),
    };
    error(kind, format!("image {name}: {}", reason(cause)), next)
}

fn of_file(name: &str, cause: io::Error) -> Error {
    of_image(name, &ClientError::Io(cause))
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
