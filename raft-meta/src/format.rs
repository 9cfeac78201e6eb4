//! Bytes of commands, and of a state that is stored or sent without a replica. The byte tables stand in docs/format/meta.md.
//!
//! Parsing goes in order of trust: magic, version, checksum, lengths against bounds, then meaning. Nothing here panics on
//! bytes; nothing allocates more than the input is long.

use crate::command::Command;
use crate::error::FormatError;
use crate::migration::snapshot::{decode_state, put_state};
use crate::state::MetaState;
use xsan_types::bytes::{array_at, u16_at, u32_at, u64_at};
use xsan_types::{ClusterId, Crc32c, crc32c};

/// Newest version of the envelope around a command.
pub const COMMAND_VERSION: u16 = 1;
/// Newest format of a snapshot. A state with a lower feature version is written in the format of that number.
/// To compare releases, use [`FEATURE_VERSION`].
pub const SNAPSHOT_VERSION: u16 = 19;
/// Newest feature version that this release supports (docs/design/metadata.md#feature-versions).
pub const FEATURE_VERSION: u16 = DEFAULTS_SINCE;
/// The feature version of the previous release. A host serves nothing below it (docs/design/metadata.md#older-clusters).
pub const FEATURE_VERSION_MIN: u16 = 25;
/// The version of hosts that report none (docs/design/metadata.md#feature-versions). Nothing is written in an older version.
pub const SNAPSHOT_VERSION_UNREPORTED: u16 = 4;
/// The version that brought shared volumes.
pub const SHARED_SINCE: u16 = 5;
/// The version that brought full pools whose guests wait, and quotas.
pub const LIMITS_SINCE: u16 = 6;
/// The version that brought devices that are marked out automatically.
pub const ABSENCE_SINCE: u16 = 7;
/// The version that brought moves that are redirected.
pub const REDIRECT_SINCE: u16 = 8;
/// The version that brought snapshots and clones of volumes.
pub const SNAPSHOTS_SINCE: u16 = 9;
/// The version that brought the trash, and buckets of pools.
pub const TRASH_SINCE: u16 = 10;
/// The version that brought policies.
pub const POLICIES_SINCE: u16 = 11;
/// The version that brought volumes that change their pool.
pub const POOL_CHANGES_SINCE: u16 = 12;
/// The version that brought reservations.
pub const RESERVATIONS_SINCE: u16 = 13;
/// The version that brought compression. Hosts that know it read compressed segments.
pub const COMPRESSION_SINCE: u16 = 14;
/// The version that brought bands. Hosts that know it read records and footers of version 2.
pub const BANDS_SINCE: u16 = 15;
/// The version that brought former positions of devices that are marked out automatically.
pub const RETURNS_SINCE: u16 = 16;
/// The version that brought moves that revert, or are diverted.
pub const REVERT_SINCE: u16 = 17;
/// The version that brought [`crate::Safeguards`].
pub const SAFEGUARDS_SINCE: u16 = 18;
/// The version that brought tagged options, and a feature version that is separate from the snapshot format.
pub const OPTIONS_SINCE: u16 = 19;
/// The version that brought backup schedules.
pub const BACKUP_SCHEDULES_SINCE: u16 = 20;
/// The version that brought attachments that survive restarts.
pub const ATTACHMENTS_SINCE: u16 = 20;
/// The version that brought incomplete volumes.
pub const INCOMPLETE_SINCE: u16 = 20;
/// The version that brought the formats and commands for large clusters (docs/design/metadata.md#large-clusters).
pub const SCALE_SINCE: u16 = 21;
/// The feature version of records, and with them of access control and encryption (docs/design/metadata.md#records).
pub const RECORDS_SINCE: u16 = 22;
/// The feature version from which a lost device can be removed while tables and journal sets name it (docs/design/disks.md#giving-up).
pub const GIVE_UP_SINCE: u16 = 23;
/// The feature version from which all hosts report their clocks (docs/design/metadata.md#the-clusters-time), and of the tables from
/// `BackupGuests` on.
pub const CLOCKS_SINCE: u16 = 24;
/// The feature version of [`Command::Create`].
pub const CREATION_SINCE: u16 = 24;
/// The feature version of the option `rebuild-priority` (docs/design/scheduling.md#the-device-scheduler).
pub const PRIORITY_SINCE: u16 = 24;
/// The version that introduced the option `rebuild-reserve` (docs/design/space.md#the-rebuild-reserve).
pub const REBUILD_RESERVE_SINCE: u16 = 24;
/// Device classes (docs/design/placement.md#device-classes).
pub const CLASSES_SINCE: u16 = 24;
/// The command that spares a mapped snapshot (docs/design/ownership.md#mapped-devices).
pub const MAPPINGS_SINCE: u16 = 24;
/// Batches, labels, tenants and jobs (docs/design/management.md).
pub const AUTOMATION_SINCE: u16 = 24;
/// The witness.
pub const WITNESS_SINCE: u16 = 24;
/// The feature version from which a take that names a generation fences no newer owner (docs/design/ownership.md#owners).
pub const CONDITIONAL_TAKE_SINCE: u16 = 23;
/// The feature version of space reservations.
pub const SPACE_SINCE: u16 = 25;
/// The feature version from which the metadata records its terms.
pub const HISTORY_SINCE: u16 = 25;
/// The feature version of conditional claims and of the admission counter.
pub const OWNERSHIP_SINCE: u16 = 25;
/// The feature version of pools with several copies in each zone.
pub const ZONES_SINCE: u16 = 25;
/// The feature version of the records and options behind the safe defaults of release 0.4.0.
pub const DEFAULTS_SINCE: u16 = 26;
/// The feature version of the recovery points of guests, and of the access that a guest's definition gives.
pub const GUESTS_SINCE: u16 = 26;
/// Largest number of a command, or term, that is believed: far below where arithmetic would wrap, far above what a cluster
/// ever reaches.
pub const NUMBER_MAX: u64 = 1 << 62;
/// Largest encoded command.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;

const SNAPSHOT_MAGIC: [u8; 8] = *b"XSANMSNP";

// All metadata files begin alike.
const VERSION_AT: usize = 8;
pub(crate) const CRC_AT: usize = VERSION_AT + 4;
const CLUSTER_AT: usize = CRC_AT + 4;
pub(crate) const FILE_HEADER_BYTES: usize = CLUSTER_AT + 16;
const SNAPSHOT_INDEX_AT: usize = FILE_HEADER_BYTES;
const SNAPSHOT_LENGTH_AT: usize = SNAPSHOT_INDEX_AT + 8;
/// Bytes before the state of a snapshot.
pub const SNAPSHOT_HEADER_BYTES: usize = SNAPSHOT_LENGTH_AT + 8;

/// Whether the CRC at `crc_at` is that of `bytes` with this field taken as zero.
pub(crate) fn crc_holds(bytes: &[u8], crc_at: usize) -> bool {
    let mut copy = bytes.to_vec();
    let Some(field) = copy.get_mut(crc_at..crc_at + 4) else { return false };
    field.fill(0);
    u32_at(bytes, crc_at) == Some(crc32c(&copy).0)
}

/// Writes the CRC of `bytes` into its field, which is zero so far.
pub(crate) fn seal(bytes: &mut [u8], crc_at: usize) {
    let crc = crc32c(bytes);
    bytes[crc_at..crc_at + 4].copy_from_slice(&crc.0.to_le_bytes());
}

/// A command in its envelope.
pub fn encode_command(command: &Command) -> Vec<u8> {
    let mut bytes = COMMAND_VERSION.to_le_bytes().to_vec();
    postcard::to_extend(command, &mut bytes).expect("every command can be encoded");
    bytes
}

/// Checksum of a command's content: tells a repeat from another command under the same token.
pub fn command_digest(command: &Command) -> Crc32c {
    crc32c(&encode_command(command))
}

/// Reads an envelope. `offset` is its place in the log, for the error.
///
/// # Errors
/// `Version` of a newer release; `Content`.
pub fn decode_command(envelope: &[u8], offset: u64) -> Result<Command, FormatError> {
    let content = FormatError::Content { file: "a metadata command", offset };
    let Some((version, payload)) = u16_at(envelope, 0).zip(envelope.get(2..)) else { return Err(content) };
    match version {
        1 => match postcard::take_from_bytes(payload) {
            Ok((command, [])) if Command::version(&command) > FEATURE_VERSION => {
                Err(FormatError::Version { file: "command", found: command.version(), newest: FEATURE_VERSION })
            }
            Ok((command, [])) => Ok(command),
            _ => Err(content),
        },
        found => Err(FormatError::Version { file: "command", found, newest: COMMAND_VERSION }),
    }
}

/// The first 32 bytes of every metadata file, with an empty CRC field.
pub(crate) fn file_header(magic: [u8; 8], version: u16, cluster: ClusterId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SNAPSHOT_HEADER_BYTES);
    bytes.extend_from_slice(&magic);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&[0; 2 + 4]);
    bytes.extend_from_slice(&cluster.0.to_le_bytes());
    bytes
}

type Header = Result<(ClusterId, u16), FormatError>;

/// Verifies the bytes that the checksum of a file covers, and returns its cluster and version. The checksum comes last, so that a newer file is not called damaged.
pub(crate) fn read_header(bytes: &[u8], file: &'static str, magic: [u8; 8], newest: u16) -> Header {
    if array_at::<8>(bytes, 0) != Some(magic) {
        return Err(FormatError::Magic { file });
    }
    let damaged = || FormatError::Damaged { file, offset: 0 };
    let found = u16_at(bytes, VERSION_AT).ok_or_else(damaged)?;
    if found == 0 || found > newest {
        return Err(FormatError::Version { file, found, newest });
    }
    let cluster = array_at(bytes, CLUSTER_AT).filter(|_| crc_holds(bytes, CRC_AT)).ok_or_else(damaged)?;
    Ok((ClusterId(u128::from_le_bytes(cluster)), found))
}

/// The state after command `last_index`.
pub fn encode_snapshot(state: &MetaState, last_index: u64) -> Vec<u8> {
    let mut bytes = file_header(SNAPSHOT_MAGIC, state.version().min(SNAPSHOT_VERSION), state.cluster);
    bytes.extend_from_slice(&last_index.to_le_bytes());
    bytes.extend_from_slice(&[0; 8]);
    let mut bytes = put_state(bytes, state);
    let payload = (bytes.len() - SNAPSHOT_HEADER_BYTES) as u64;
    bytes[SNAPSHOT_LENGTH_AT..SNAPSHOT_HEADER_BYTES].copy_from_slice(&payload.to_le_bytes());
    seal(&mut bytes, CRC_AT);
    bytes
}

/// Reads a snapshot: the state and the number of the last command in it.
///
/// # Errors
/// `Magic`, `Version`, `Damaged` (it is replaced atomically: a crash cannot tear it), `Content`, `Rule`.
pub fn decode_snapshot(bytes: &[u8]) -> Result<(MetaState, u64), FormatError> {
    let file = "the metadata snapshot";
    let (cluster, version) = read_header(bytes, file, SNAPSHOT_MAGIC, SNAPSHOT_VERSION)?;
    let content = || FormatError::Content { file, offset: SNAPSHOT_HEADER_BYTES as u64 };
    let index = u64_at(bytes, SNAPSHOT_INDEX_AT).filter(|index| *index <= NUMBER_MAX).ok_or_else(content)?;
    let payload = bytes.get(SNAPSHOT_HEADER_BYTES..).ok_or_else(content)?;
    if u64_at(bytes, SNAPSHOT_LENGTH_AT) != Some(payload.len() as u64) {
        return Err(content());
    }
    let state = decode_state(payload, version, file)?.filter(|state| state.cluster == cluster).ok_or_else(content)?;
    state.check()?;
    Ok((state, index))
}
