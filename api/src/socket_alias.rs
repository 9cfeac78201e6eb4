//! A second path for a socket that no NBD URI can name.
//!
//! QEMU 10.0 decodes the query of a URI twice, so no spelling of `&` and `%` suits both QEMU and libnbd. URIs of such a socket lead
//! through a symbolic link to its directory.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it creates links outside the data path")]

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// Followed by the user id.
const LINKS: &str = "/dev/shm/xsan-links-";

/// Whether two paths lead to the same socket. It need not exist: a daemon removes its sockets before it has stopped.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path: Option<&Path>| path?.metadata().map(|found| (found.dev(), found.ino())).ok();
    let are_same = |one, other| identity(one).is_some_and(|one| identity(other) == Some(one));
    are_same(Some(one), Some(other)) || one.file_name() == other.file_name() && are_same(one.parent(), other.parent())
}

/// The path of the NBD socket in `dir`, for a URI. Creates the link if one is needed.
pub fn nbd_socket(dir: &Path) -> PathBuf {
    let linked = dir.to_string_lossy().contains(['&', '%']).then(|| link_to(dir).ok()).flatten();
    linked.as_deref().unwrap_or(dir).join("nbd.sock")
}

/// The socket's own path, for definitions that must not depend on the link.
pub fn resolve(socket: PathBuf) -> PathBuf {
    let link = socket.parent().filter(|dir| dir.to_string_lossy().starts_with(LINKS));
    link.and_then(|link| fs::read_link(link).ok()).map_or(socket, |dir| dir.join("nbd.sock"))
}

fn link_to(dir: &Path) -> io::Result<PathBuf> {
    let (dir, user) = (std::path::absolute(dir)?, fs::metadata("/proc/self")?.uid());
    let links = PathBuf::from(format!("{LINKS}{user}"));
    DirBuilder::new().recursive(true).mode(0o755).create(&links)?;
    // Everybody may create entries in `/dev/shm`.
    let found = fs::symlink_metadata(&links)?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o022 != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let link = links.join(format!("{:08x}", xsan_types::crc32c(dir.as_os_str().as_encoded_bytes()).0));
    match fs::read_link(&link) {
        Ok(target) if target == dir => Ok(link),
        _ => symlink(&dir, &link).map(|()| link),
    }
}
