//! Encryption at rest (docs/design/security.md#encryption): what the engine needs from its caller, and what it reports.
//!
//! A block is encrypted when it is written, and decrypted when a guest reads it. Everything in between handles the ciphertext,
//! its checksum and its [tag](crate::segment::tags), and needs no key.

mod cipher;

pub use cipher::{Cipher, Encryptor};

use ring::hkdf::{HKDF_SHA256, Prk};
use xsan_types::VolumeId;

/// The key of one volume. It never changes.
#[derive(Clone)]
pub struct VolumeKey(Prk);

impl VolumeKey {
    /// `bytes` must be uniformly random.
    pub fn new(bytes: &[u8; 32]) -> Self {
        Self(Prk::new_less_safe(HKDF_SHA256, bytes))
    }
}

/// Whether a volume is encrypted. One that has been encrypted, or is a clone of such a volume, stays so whatever this says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// Data is stored as guests write it.
    #[default]
    Off,
    /// New data is encrypted, and the cleaner converts the plain data.
    On,
    /// The volume and its ancestors have never had plain data, so a plain block is refused as a forgery.
    Strict,
}

/// The source of keys. Its calls answer from memory, and must not block.
pub trait Keys: Send + Sync + 'static {
    /// Whether a volume is encrypted, regardless of whether this host has its key.
    fn encryption(&self, volume: VolumeId) -> Encryption;

    /// The key of a volume, which may be an ancestor of a clone. `None`: this host does not have it now.
    fn key(&self, volume: VolumeId) -> Option<VolumeKey>;
}

/// How far a volume is encrypted. The figures are those of the last checkpoint, and 0 unless encryption is enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// New data is encrypted.
    pub is_enabled: bool,
    /// The volume's key is missing, so guest I/O fails.
    pub lacks_key: bool,
    /// It has blocks under its own key, so it must not be given a new one. Opening a volume counts those in its journal too.
    pub needs_own_key: bool,
    /// The owner has work left: plain data, or index pages with its checksums.
    pub is_converting: bool,
    /// Live data in the volume's segments that have plain blocks.
    pub plain_bytes: u64,
    /// Bytes of such segments that only snapshots keep.
    pub snapshot_plain_bytes: u64,
    /// Live data in such segments of other volumes. Flattening converts it.
    pub borrowed_plain_bytes: u64,
}

impl EncryptionStatus {
    /// Whether neither the volume nor its snapshots have any plain data.
    pub fn is_complete(&self) -> bool {
        self.is_enabled && !self.is_converting && self.snapshot_plain_bytes == 0 && self.borrowed_plain_bytes == 0
    }
}
