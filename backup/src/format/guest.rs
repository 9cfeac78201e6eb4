//! Guest records: the definition of a guest, and the backups of its disks from one instant.

use super::Fault;
use super::codec::{Reader, put_text, put_varint};
use super::guard::{Guarded, HEADER_BYTES, Kind, RepositoryKey, SALT_BYTES};
use super::name::{self, BackupId};
use super::squeeze::{squeeze, unsqueeze};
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
#[derive(Clone, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// It was not frozen. The disks are as after a power failure.
    Crash,
    /// Its file systems were frozen.
    Frozen,
    /// It was shut off.
    ShutOff,
}

/// A disk in a [`GuestBackup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestDisk {
    /// The target device, such as `vda`.
    pub target: String,
    /// The name of its volume at that time.
    pub volume: String,
    /// The backup of that volume.
    pub backup: BackupId,
}

/// A backup of a whole guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestBackup {
    /// Its ID, which no backup of a volume has.
    pub id: BackupId,
    /// The cluster of its volumes.
    pub cluster: ClusterId,
    /// When its snapshots were created, in milliseconds since 1970.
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
    pub platform: Platform,
    /// Whether it has files, which are a separate object so that listings need not read them.
    pub has_files: bool,
}

/// The stored form; `None` if the record is too large.
pub fn encode(key: &RepositoryKey, guest: &GuestBackup, salt: [u8; SALT_BYTES]) -> Option<Vec<u8>> {
    let mut content = guest.cluster.0.to_le_bytes().to_vec();
    content.extend_from_slice(&guest.made_at.to_le_bytes());
    content.push(match guest.consistency {
        Consistency::Crash => 0,
        Consistency::Frozen => 1,
        Consistency::ShutOff => 2,
    });
    put_text(&mut content, &guest.name);
    put_text(&mut content, &guest.definition);
    put_varint(&mut content, guest.disks.len() as u64);
    for disk in &guest.disks {
        put_text(&mut content, &disk.target);
        put_text(&mut content, &disk.volume);
        content.extend_from_slice(&disk.backup.0.to_le_bytes());
    }
    let properties = [(guest.platform == Platform::Proxmox, OF_PROXMOX), (guest.has_files, HAS_FILES)];
    let properties = properties.into_iter().filter_map(|(is_set, text)| is_set.then_some(text));
    let skipped = Vec::from_iter(guest.skipped.iter().map(String::as_str).chain(properties));
    put_varint(&mut content, skipped.len() as u64);
    skipped.iter().for_each(|target| put_text(&mut content, target));
    if content.len() > CONTENT_BYTES_MAX {
        return None;
    }
    let mut object = Guarded::new(key, Kind::Guest, &name::guest(guest.id), salt, content.len());
    // Uncompressed: it may contain a password, and its compressed size would depend on that.
    object.piece(0, |into| squeeze(&content, false, into));
    Some(object.finish())
}

/// Verifies and parses a stored record.
pub fn read(key: &RepositoryKey, id: BackupId, mut object: Vec<u8>) -> Result<GuestBackup, Fault> {
    let opened = key.open(Kind::Guest, &name::guest(id), &object)?;
    parse(id, &unsqueeze(opened.unlock(0, &mut object[HEADER_BYTES..])?, CONTENT_BYTES_MAX)?)
}

fn parse(id: BackupId, content: &[u8]) -> Result<GuestBackup, Fault> {
    let mut reader = Reader::new(content);
    let (cluster, made_at) = (ClusterId(reader.u128()?), reader.u64()?);
    let consistency = match reader.array()? {
        [0] => Consistency::Crash,
        [1] => Consistency::Frozen,
        [2] => Consistency::ShutOff,
        _ => return Err(Fault::Value("a consistency")),
    };
    let (name, definition) = (reader.text()?, reader.text()?);
    let disks = (0..reader.count(18)?)
        .map(|_| Ok(GuestDisk { target: reader.text()?, volume: reader.text()?, backup: BackupId(reader.u128()?) }))
        .collect::<Result<_, Fault>>()?;
    let mut skipped: Vec<String> = (0..reader.count(1)?).map(|_| reader.text()).collect::<Result<_, _>>()?;
    if reader.left() > 0 {
        return Err(Fault::Value("trailing bytes"));
    }
    let mut has = |property| skipped.extract_if(.., |text| text == property).count() > 0;
    let (platform, has_files) = (if has(OF_PROXMOX) { Platform::Proxmox } else { Platform::Libvirt }, has(HAS_FILES));
    Ok(GuestBackup { id, cluster, made_at, consistency, name, definition, disks, skipped, platform, has_files })
}

/// The stored form of the files of a record; `None` if they are too large.
pub fn encode_files(key: &RepositoryKey, id: BackupId, files: &[GuestFile], salt: [u8; SALT_BYTES]) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    put_varint(&mut content, files.len() as u64);
    for file in files {
        put_text(&mut content, &file.name);
        put_varint(&mut content, file.size);
        put_varint(&mut content, file.content.len() as u64);
        content.extend_from_slice(&file.content);
    }
    if content.len() > CONTENT_BYTES_MAX || !files.iter().all(has_valid_size) {
        return None;
    }
    let mut object = Guarded::new(key, Kind::GuestFiles, &name::guest_files(id), salt, content.len());
    object.piece(0, |into| squeeze(&content, true, into));
    Some(object.finish())
}

/// Verifies and parses the stored files of a record.
pub fn read_files(key: &RepositoryKey, id: BackupId, mut object: Vec<u8>) -> Result<Vec<GuestFile>, Fault> {
    let opened = key.open(Kind::GuestFiles, &name::guest_files(id), &object)?;
    parse_files(&unsqueeze(opened.unlock(0, &mut object[HEADER_BYTES..])?, CONTENT_BYTES_MAX)?)
}

fn has_valid_size(file: &GuestFile) -> bool {
    (file.content.len() as u64..=GUEST_FILE_BYTES_MAX).contains(&file.size)
}

fn parse_files(content: &[u8]) -> Result<Vec<GuestFile>, Fault> {
    let (mut reader, mut files) = (Reader::new(content), Vec::new());
    for _ in 0..reader.count(3)? {
        let (name, size, bytes) = (reader.text()?, reader.varint()?, reader.count(1)?);
        files.push(GuestFile { name, size, content: reader.take(bytes)?.to_vec() });
    }
    match reader.left() {
        0 if files.iter().all(has_valid_size) => Ok(files),
        0 => Err(Fault::Value("the size of a file")),
        _ => Err(Fault::Value("trailing bytes")),
    }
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
