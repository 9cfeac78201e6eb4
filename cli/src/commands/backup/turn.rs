//! One backup of a volume to a place at a time. Two would take each other's snapshots for those of a command that was
//! killed.

use crate::commands::{Failure, refused};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use xsan_backup::Place;
use xsan_host::admin::api::VolumeInfo;
use xsan_types::ClusterId;

/// Held while a backup is made. It is a name on this host that belongs to one process, and goes with it however it ends.
pub(super) struct Turn(#[expect(dead_code, reason = "nobody connects")] UnixListener);

impl Turn {
    pub fn take(cluster: ClusterId, volume: &VolumeInfo, place: &Place) -> Result<Self, Failure> {
        // Names of sockets are short.
        let what = blake3::hash(format!("{cluster} {} {place}", volume.id).as_bytes()).to_hex();
        let address = SocketAddr::from_abstract_name(format!("xsan-backup-{what}"));
        match address.and_then(|address| UnixListener::bind_addr(&address)) {
            Ok(listener) => Ok(Self(listener)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                let text = format!("another backup of volume {} to {place} is running", volume.name);
                Err(refused("unavailable", text, "run the command again when it has finished"))
            }
            Err(error) => Err(refused("internal", format!("cannot acquire the backup lock: {error}"), "")),
        }
    }
}
