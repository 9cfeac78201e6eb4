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
    /// libvirt's domain XML.
    pub definition: String,
    /// The disks that are volumes.
    pub disks: Vec<GuestDisk>,
    /// The target devices of its other disks, which are not in the backup.
    pub skipped: Vec<String>,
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
    put_varint(&mut content, guest.skipped.len() as u64);
    guest.skipped.iter().for_each(|target| put_text(&mut content, target));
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
    let skipped = (0..reader.count(1)?).map(|_| reader.text()).collect::<Result<_, _>>()?;
    if reader.left() > 0 {
        return Err(Fault::Value("trailing bytes"));
    }
    Ok(GuestBackup { id, cluster, made_at, consistency, name, definition, disks, skipped })
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn no_content_causes_a_panic(rest in proptest::collection::vec(0u8..40, 0..120)) {
            let _ = parse(BackupId(1), &[&[0; 25], &rest[..]].concat());
        }
    }
}
