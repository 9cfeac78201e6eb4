//! Locks of this host. Each is an abstract socket, so the kernel releases it however the process ends.

use crate::{Error, error};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use xsan_api::{GuestInfo, VolumeInfo};
use xsan_backup::Place;
use xsan_types::{ClusterId, ErrorKind};

/// Held while a command runs.
pub struct HostLock(#[expect(dead_code, reason = "nobody connects")] UnixListener);

impl HostLock {
    /// Allows one backup of a volume to a repository at a time. Otherwise each would mistake the other's snapshots for those of
    /// an interrupted run.
    pub(crate) fn of_backup(cluster: ClusterId, volume: &VolumeInfo, place: &Place) -> Result<Self, Error> {
        let subject = format!("volume {} to {place}", volume.name);
        Self::acquire("backup", &format!("{cluster} {} {place}", volume.id), &subject)
    }

    /// Allows one rollback of a guest at a time. One that was replaced could otherwise install its files after the other has finished.
    pub fn of_rollback(cluster: &str, guest: &GuestInfo) -> Result<Self, Error> {
        Self::acquire("rollback", &format!("{cluster} {}", guest.id), &format!("guest {}", guest.name))
    }

    fn acquire(operation: &str, key: &str, subject: &str) -> Result<Self, Error> {
        // Names of sockets are short.
        let address =
            SocketAddr::from_abstract_name(format!("xsan-{operation}-{}", blake3::hash(key.as_bytes()).to_hex()));
        match address.and_then(|address| UnixListener::bind_addr(&address)) {
            Ok(listener) => Ok(Self(listener)),
            Err(cause) if cause.kind() == io::ErrorKind::AddrInUse => {
                let text = format!("another {operation} of {subject} is running");
                Err(error(ErrorKind::Unavailable, text, "run the command again when it has finished"))
            }
            Err(cause) => Err(error(ErrorKind::Internal, format!("cannot acquire the {operation} lock: {cause}"), "")),
        }
    }
}
