//! Recognizes the QEMU of a guest by the files in libvirt's run directory (docs/design/security.md#confinement).
//!
//! Nothing here may call libvirt, whose workers may all be waiting for such a QEMU.

use crate::definition::{self, Layer};
use crate::xml::child;
use rustix::process::{FlockType, Pid, fcntl_getlk};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use xsan_api::socket_alias;
use xsan_gateway::gate::{Permission, requested};
use xsan_types::VolumeId;

/// A running guest.
pub struct Guest {
    /// Its name in libvirt.
    pub name: String,
    /// The layers of its disks that one node serves on its sockets, and what the guest does with each.
    pub disks: Vec<(Export, Permission)>,
}

/// How a disk selects a volume or a snapshot.
pub enum Export {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    Named(String),
    /// By the vhost-user socket of a volume.
    Numbered(VolumeId),
}

/// The guest whose QEMU has this process ID, with its disks at the node of `nbd_socket`. It blocks.
pub fn guest_of(pid: i32, nbd_socket: &Path) -> Option<Guest> {
    let pid_file = pid_files().find(|it| holder(it).is_some_and(|holder| holder.as_raw_nonzero().get() == pid))?;
    let status = fs::read_to_string(pid_file.with_extension("xml")).unwrap_or_default();
    let is_own =
        |layer: &Layer| layer.node_dir().is_some_and(|dir| socket_alias::is_same(&dir.join("nbd.sock"), nbd_socket));
    let disks = definition::layers(&status).unwrap_or_default().into_iter().filter(is_own).filter_map(disk).collect();
    Some(Guest { name: pid_file.file_stem()?.to_string_lossy().into_owned(), disks })
}

/// The UUID and the process of each guest that has one. It blocks.
pub(crate) fn processes() -> Vec<(String, Pid)> {
    let process = |pid_file: PathBuf| {
        let status = fs::read_to_string(pid_file.with_extension("xml")).ok()?;
        let status = definition::parse(&status).ok()?;
        Some((child(child(status.root_element(), "domain")?, "uuid")?.text()?.to_owned(), holder(&pid_file)?))
    };
    pid_files().filter_map(process).collect()
}

fn pid_files() -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(crate::hypervisor_root().join("run/libvirt/qemu")).into_iter().flatten().flatten();
    files.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|it| it == "pid"))
}

/// The process that has the write lock on a PID file. Unlike the content, QEMU cannot forge that, and it ends with the process.
fn holder(pid_file: &Path) -> Option<Pid> {
    fcntl_getlk(File::open(pid_file).ok()?, &FlockType::ReadLock.into()).ok()??.pid
}

fn disk(layer: Layer) -> Option<(Export, Permission)> {
    let named = layer.export.map(|name| Export::Named(requested(&name).0.to_owned()));
    let permission = if layer.is_read_only { Permission::ReadOnly } else { Permission::ReadWrite };
    Some((named.or(layer.by_id.map(Export::Numbered))?, permission))
}
