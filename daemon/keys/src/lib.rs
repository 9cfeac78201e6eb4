//! The cluster key and the volume keys that it wraps (docs/design/security.md#keys).
//!
//! | Module | Purpose |
//! |---|---|
//! | [`key`] | cluster keys, their text form, and wrapping. Pure |
//! | [`records`] | what the metadata stores about keys. Pure |
//! | [`source`] | reads keys from a file or a command |
//! | `keyring` | [`Keyring`]: the keys that this process holds |
//! | `rotation` | its operations on all hosts: status, first use and rotation |
#![forbid(unsafe_code)]

pub mod key;
mod keyring;
mod os;
pub mod records;
mod rotation;
pub mod source;
#[cfg(test)]
mod tests;

pub use key::{ClusterKey, KeyId, VolumeKey};
pub use keyring::{KeyHost, Keyring};
pub use rotation::CheckKeys;
pub use source::Source;
