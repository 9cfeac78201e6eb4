//! Allows one backup of a volume to a repository at a time. Otherwise each would mistake the other's snapshots for those of
//! an interrupted run.

use crate::{Error, error};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use xsan_api::VolumeInfo;
use xsan_backup::Place;
use xsan_types::{ClusterId, ErrorKind};

/// Held during a backup. It is an abstract socket, so the kernel releases it however the process ends.
pub struct BackupLock(#[expect(dead_code, reason = "nobody connects")] UnixListener);

impl BackupLock {
    pub fn acquire(cluster: ClusterId, volume: &VolumeInfo, place: &Place) -> Result<Self, Error> {
        // Names of sockets are short.
        let what = blake3::hash(format!("{cluster} {} {place}", volume.id).as_bytes()).to_hex();
        let address = SocketAddr::from_abstract_name(format!("xsan-backup-{what}"));
        match address.and_then(|address| UnixListener::bind_addr(&address)) {
            Ok(listener) => Ok(Self(listener)),
            Err(cause) if cause.kind() == io::ErrorKind::AddrInUse => {
                let text = format!("another backup of volume {} to {place} is running", volume.name);
                Err(error(ErrorKind::Unavailable, text, "run the command again when it has finished"))
            }
            Err(cause) => Err(error(ErrorKind::Internal, format!("cannot acquire the backup lock: {cause}"), "")),
        }
    }
}
