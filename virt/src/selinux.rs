//! The SELinux label that lets libvirt's confined guests open the daemon's sockets.

use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::io;
use std::path::Path;

const ATTRIBUTE: &str = "security.selinux";
/// Without categories, so that every guest has access.
pub(crate) const LABEL: &str = "system_u:object_r:svirt_image_t:s0";

/// Whether SELinux enforces its policy; `None` if it is disabled.
pub(crate) fn is_enforcing() -> Option<bool> {
    std::fs::read_to_string("/sys/fs/selinux/enforce").ok().map(|mode| mode.trim() == "1")
}

/// Labels a socket for guests. Does nothing if SELinux is disabled.
pub fn label_for_guests(socket: &Path) -> io::Result<()> {
    if is_enforcing().is_some() {
        setxattr(socket, ATTRIBUTE, format!("{LABEL}\0").as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}

/// The label of a file, if it has one.
pub(crate) fn label(path: &Path) -> Option<String> {
    let mut bytes = [0; 256];
    let length = getxattr(path, ATTRIBUTE, &mut bytes[..]).ok()?;
    Some(String::from_utf8_lossy(&bytes[..length]).trim_end_matches('\0').to_owned())
}
