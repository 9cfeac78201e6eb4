//! Volumes as disks of libvirt guests, and the import and export of disk images (docs/install/virtual-machines.md).
//!
//! This crate is a client of the daemon: it uses the admin API and NBD, and prints nothing. With the feature `libvirt` it links
//! libvirt's library. Without it, it runs `virsh`.
#![cfg_attr(not(feature = "libvirt"), forbid(unsafe_code))]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it starts programs and reads image files")]

pub mod check;
pub mod definition;
pub mod disk;
pub mod guests;
pub mod image;
mod layer;
pub mod libvirt;
pub mod migration;
mod monitor;
pub mod needs;
pub mod power;
pub mod resume;
pub mod running;
pub mod selinux;
mod xml;

pub use libvirt::Scope;

use xsan_api::client::error;

/// Failures of libvirt, QEMU and files are reported in the same form as the daemon's refusals (docs/errors.md).
pub type Error = xsan_api::client::ClientError;

/// The directory under which the hypervisor's files are. Tests set another.
pub fn hypervisor_root() -> std::path::PathBuf {
    std::env::var_os("XSAN_HYPERVISOR_ROOT").map_or_else(|| "/".into(), Into::into)
}
