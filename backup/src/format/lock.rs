//! The lock policy of a repository, and the receipts of locked backups.

use super::Fault;
use super::codec::Reader;
use super::guard::{Guarded, HEADER_BYTES, Kind, RepositoryKey, SALT_BYTES, TAG_BYTES};
use super::name::BackupId;
use xsan_objects::{Lock, LockMode};

/// The name of the policy.
pub const POLICY: &str = "xsan-lock";
/// The prefix of receipts.
pub const RECEIPTS: &str = "locked/";
/// The most that either may have. Later releases may append fields.
pub const LOCK_BYTES_MAX: u64 = 4096;

const DAY: u64 = 86_400;

/// How long new backups are locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockPolicy {
    /// The mode of the locks.
    pub mode: LockMode,
    /// The least time for which a new backup is locked, in [`LockPolicy::SECONDS`].
    pub seconds: u64,
}

impl LockPolicy {
    /// The permitted periods: a day to ten years.
    pub const SECONDS: std::ops::RangeInclusive<u64> = DAY..=3653 * DAY;

    /// The seconds that are added to a renewal, so that the backups within them need none.
    pub fn margin(self) -> u64 {
        (self.seconds / 3).min(30 * DAY)
    }
}

/// The name of a backup's receipt.
pub fn receipt(id: BackupId) -> String {
    format!("{RECEIPTS}{id}")
}

/// `None` turns locking off.
pub fn encode_policy(key: &RepositoryKey, policy: Option<LockPolicy>, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    encode(key, POLICY, policy.map(|policy| (policy.mode, policy.seconds)), salt)
}

pub fn read_policy(key: &RepositoryKey, object: Vec<u8>) -> Result<Option<LockPolicy>, Fault> {
    match read(key, POLICY, object)? {
        Some((_, seconds)) if !LockPolicy::SECONDS.contains(&seconds) => Err(Fault::Value("a period")),
        policy => Ok(policy.map(|(mode, seconds)| LockPolicy { mode, seconds })),
    }
}

pub fn encode_receipt(key: &RepositoryKey, id: BackupId, lock: Option<Lock>, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    encode(key, &receipt(id), lock.map(|lock| (lock.mode, lock.until)), salt)
}

pub fn read_receipt(key: &RepositoryKey, id: BackupId, object: Vec<u8>) -> Result<Option<Lock>, Fault> {
    Ok(read(key, &receipt(id), object)?.map(|(mode, until)| Lock { mode, until }))
}

fn encode(key: &RepositoryKey, name: &str, content: Option<(LockMode, u64)>, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    let (mode, number) = match content {
        None => (0, 0),
        Some((LockMode::Governance, number)) => (1, number),
        Some((LockMode::Compliance, number)) => (2, number),
    };
    let mut object = Guarded::new(key, Kind::Lock, name, salt, 9 + TAG_BYTES);
    object.piece(0, |into| into.extend([mode].into_iter().chain(number.to_le_bytes())));
    object.finish()
}

fn read(key: &RepositoryKey, name: &str, mut object: Vec<u8>) -> Result<Option<(LockMode, u64)>, Fault> {
    let opened = key.open(Kind::Lock, name, &object)?;
    let mut reader = Reader(opened.unlock(0, &mut object[HEADER_BYTES..])?);
    match (reader.read::<u8>()?, u64::from_le_bytes(reader.read()?)) {
        (0, _) => Ok(None),
        (1, number) => Ok(Some((LockMode::Governance, number))),
        (2, number) => Ok(Some((LockMode::Compliance, number))),
        _ => Err(Fault::Value("a mode")),
    }
}
