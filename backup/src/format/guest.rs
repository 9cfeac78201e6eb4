//! Guest records: the definition of a guest, and the backups of its disks from one instant. The types here are stored with postcard,
//! so their fields and variants keep their order.

use super::Fault;
use super::codec::{RawClusterId, decode};
use super::compression::{compress, decompress};
use super::guard::{Guarded, HEADER_BYTES, Kind, RepositoryKey, SALT_BYTES};
use super::name::{self, BackupId};
use serde::{Deserialize, Serialize};
use xsan_types::ClusterId;

/// The largest content of a record. libvirt limits a definition to 4 MiB.
const CONTENT_BYTES_MAX: usize = 8 << 20;
/// The largest stored record.
pub const GUEST_BYTES_MAX: u64 = 2 * CONTENT_BYTES_MAX as u64;

/// The largest file of a guest. The UEFI variables of an ARM guest have this size, and are mostly zeroes.
pub const GUEST_FILE_BYTES_MAX: u64 = 64 << 20;

/// Properties of a record are stored among its skipped disks, because older releases refuse any further field.
const OF_PROXMOX: &str = ":proxmox";
const HAS_FILES: &str = ":host-files";

/// What runs a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Platform {
    /// Its definition is domain XML.
    #[default]
    Libvirt,
    /// Its name is its number, and its definition is its configuration file.
    Proxmox,
}

/// A file of a guest on its host, such as its UEFI variables.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFile {
    /// What it is. This is never used as a path.
    pub name: String,
    /// Its size. The bytes after `content` are zeroes.
    pub size: u64,
    /// Its first bytes.
    pub content: Vec<u8>,
}

impl std::fmt::Debug for GuestFile {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} ({} bytes)", self.name, self.size)
    }
}

/// The state of a guest when its disks were snapshotted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// It was not frozen. The disks are as after a power failure.
    #[default]
    Crash,
    /// Its file systems were frozen.
    Frozen,
    /// It was shut off.
    ShutOff,
}

/// A disk in a [`GuestBackup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestDisk {
    /// The target device, such as `vda`.
    pub target: String,
    /// The name of its volume at that time.
    pub volume: String,
    /// The backup of that volume.
    pub backup: BackupId,
}

/// A backup of a whole guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestBackup {
    /// Its ID, which no backup of a volume has.
    #[serde(skip)]
    pub id: BackupId,
    /// The cluster of its volumes.
    #[serde(with = "RawClusterId")]
    pub cluster: ClusterId,
    /// When its snapshots were created, in milliseconds since 1970.
    #[serde(with = "postcard::fixint::le")]
    pub made_at: u64,
    /// The guest's state at that time.
    pub consistency: Consistency,
    /// The guest's name.
    pub name: String,
    /// libvirt's domain XML, or Proxmox's configuration.
    pub definition: String,
    /// The disks that are volumes.
    pub disks: Vec<GuestDisk>,
    /// The target devices of its other disks, which are not in the backup.
    pub skipped: Vec<String>,
    /// What runs it.
    #[serde(skip)]
    pub platform: Platform,
    /// Whether it has files, which are a separate object so that listings need not read them.
    #[serde(skip)]
    pub has_files: bool,
}

/// The stored form; `None` if the record is too large.
pub fn encode(key: &RepositoryKey, guest: &GuestBackup, salt: [u8; SALT_BYTES]) -> Option<Vec<u8>> {
    let mut stored = guest.clone();
    stored.skipped.extend((guest.platform == Platform::Proxmox).then(|| OF_PROXMOX.to_owned()));
    stored.skipped.extend(guest.has_files.then(|| HAS_FILES.to_owned()));
    let content = postcard::to_vec(&stored).ok().filter(|content| content.len() <= CONTENT_BYTES_MAX)?;
    let mut object = Guarded::new(key, Kind::Guest, &name::guest(guest.id), salt, content.len());
    // Uncompressed: it may contain a password, and its compressed size would depend on that.
    object.piece(0, |into| compress(&content, false, into));
    Some(object.finish())
}

/// Verifies and parses a stored record.
pub fn read(key: &RepositoryKey, id: BackupId, mut object: Vec<u8>) -> Result<GuestBackup, Fault> {
    let opened = key.open(Kind::Guest, &name::guest(id), &object)?;
    parse(id, &decompress(opened.unlock(0, &mut object[HEADER_BYTES..])?, CONTENT_BYTES_MAX)?)
}

fn parse(id: BackupId, content: &[u8]) -> Result<GuestBackup, Fault> {
    let mut guest: GuestBackup = decode(content)?;
    let mut has = |property| guest.skipped.extract_if(.., |text| text == property).count() > 0;
    let (platform, has_files) = (if has(OF_PROXMOX) { Platform::Proxmox } else { Platform::Libvirt }, has(HAS_FILES));
    Ok(GuestBackup { id, platform, has_files, ..guest })
}

/// The stored form of the files of a record; `None` if they are too large.
pub fn encode_files(key: &RepositoryKey, id: BackupId, files: &[GuestFile], salt: [u8; SALT_BYTES]) -> Option<Vec<u8>> {
    let content = postcard::to_vec(files).ok()?;
    if content.len() > CONTENT_BYTES_MAX || !files.iter().all(has_valid_size) {
        return None;
    }
    let mut object = Guarded::new(key, Kind::GuestFiles, &name::guest_files(id), salt, content.len());
    object.piece(0, |into| compress(&content, true, into));
    Some(object.finish())
}

/// Verifies and parses the stored files of a record.
pub fn read_files(key: &RepositoryKey, id: BackupId, mut object: Vec<u8>) -> Result<Vec<GuestFile>, Fault> {
    let opened = key.open(Kind::GuestFiles, &name::guest_files(id), &object)?;
    parse_files(&decompress(opened.unlock(0, &mut object[HEADER_BYTES..])?, CONTENT_BYTES_MAX)?)
}

fn has_valid_size(file: &GuestFile) -> bool {
    (file.content.len() as u64..=GUEST_FILE_BYTES_MAX).contains(&file.size)
}

fn parse_files(content: &[u8]) -> Result<Vec<GuestFile>, Fault> {
    let files: Vec<GuestFile> = decode(content)?;
    files.iter().all(has_valid_size).ok_or(Fault::Value("the size of a file")).map(|()| files)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn no_content_causes_a_panic(rest in proptest::collection::vec(0u8..40, 0..120)) {
            let _ = parse(BackupId(1), &[&[0; 25], &rest[..]].concat());
            let _ = parse_files(&rest);
        }
    }
}
