//! What the storage plugin for Proxmox VE does (docs/design/ownership.md#proxmox-ve, docs/install/proxmox.md).
//! The plugin itself, in `plugin`, only translates Proxmox's calls into `xsan proxmox` commands.
//!
//! This crate is a client of the daemon, and prints nothing.
#![forbid(unsafe_code)]

pub mod guests;
mod monitor;
mod names;
mod os;
mod storage;

pub use names::Disk;
pub use os::Installation;
pub use storage::{Activation, Image, Storage, Usage};
