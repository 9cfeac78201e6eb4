//! Bytes of the metadata log and snapshot, and of commands. The byte tables stand in docs/format/meta.md.
//!
//! Parsing goes in order of trust: magic, version, checksum, lengths against bounds, then meaning. Nothing here panics on
//! bytes; nothing allocates more than the input is long.

use crate::command::Command;
use crate::error::FormatError;
use crate::migration::snapshot::{decode_state, put_state};
use crate::single::{LOG_FILE, SNAPSHOT_FILE};
use crate::state::MetaState;
use xsan_types::bytes::{array_at, u16_at, u32_at, u64_at};
use xsan_types::{ClusterId, Crc32c, crc32c};

/// Newest version of the envelope around a command.
pub const COMMAND_VERSION: u16 = 1;
/// Newest version of the log file.
pub const LOG_VERSION: u16 = 1;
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
/// The version that brought devices that are set aside.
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
pub const HOMES_SINCE: u16 = 12;
/// The version that brought reservations.
pub const RESERVATIONS_SINCE: u16 = 13;
/// The version that brought compression. Hosts that know it read compressed segments.
pub const COMPRESSION_SINCE: u16 = 14;
/// The version that brought bands. Hosts that know it read records and footers of version 2.
pub const BANDS_SINCE: u16 = 15;
/// The version that brought former positions of devices that are set aside.
pub const RETURNS_SINCE: u16 = 16;
/// The version that brought moves that turn back, or are diverted.
pub const TURN_BACK_SINCE: u16 = 17;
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
/// The version that brought compaction of pinned segments. Hosts that know it read compacted segments.
pub const COMPACTION_SINCE: u16 = 20;
/// The version that brought devices that are written in whole physical sectors.
pub const PHYSICAL_SECTORS_SINCE: u16 = 20;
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
/// The feature version of scheduled verifications, and of schedules for all guests.
pub const BACKUP_TASKS_SINCE: u16 = 25;
/// The feature version of pools with several copies in each zone.
pub const ZONES_SINCE: u16 = 25;
/// The feature version of the records and options behind the safe defaults of release 0.4.0.
pub const DEFAULTS_SINCE: u16 = 26;
/// Largest number of a command, or term, that is believed: far below where arithmetic would wrap, far above what a cluster
/// ever reaches.
pub const NUMBER_MAX: u64 = 1 << 62;
/// Largest encoded command.
pub const COMMAND_BYTES_MAX: usize = 1 << 20;
/// Largest payload of a frame; a writer closes a batch long before.
pub const FRAME_PAYLOAD_MAX: usize = 8 << 20;

const LOG_MAGIC: [u8; 8] = *b"XSANMLOG";
const SNAPSHOT_MAGIC: [u8; 8] = *b"XSANMSNP";
const FRAME_MARKER: [u8; 4] = *b"XMLG";

// All metadata files begin alike.
const VERSION_AT: usize = 8;
pub(crate) const CRC_AT: usize = VERSION_AT + 4;
const CLUSTER_AT: usize = CRC_AT + 4;
/// Bytes before the first frame of a log.
pub const LOG_HEADER_BYTES: usize = CLUSTER_AT + 16;
const SNAPSHOT_INDEX_AT: usize = LOG_HEADER_BYTES;
const SNAPSHOT_LENGTH_AT: usize = SNAPSHOT_INDEX_AT + 8;
/// Bytes before the state of a snapshot.
pub const SNAPSHOT_HEADER_BYTES: usize = SNAPSHOT_LENGTH_AT + 8;

// A frame.
const FRAME_LENGTH_AT: usize = 4;
const FRAME_INDEX_AT: usize = FRAME_LENGTH_AT + 4;
const FRAME_COUNT_AT: usize = FRAME_INDEX_AT + 8;
const FRAME_CRC_AT: usize = FRAME_COUNT_AT + 4;
/// Bytes before the entries of a frame.
pub const FRAME_HEADER_BYTES: usize = FRAME_CRC_AT + 4;
const ENTRY_HEADER_BYTES: usize = 4;

const _: () = assert!(LOG_HEADER_BYTES == 32 && SNAPSHOT_HEADER_BYTES == 48 && FRAME_HEADER_BYTES == 24);
const _: () = assert!(COMMAND_BYTES_MAX + ENTRY_HEADER_BYTES <= FRAME_PAYLOAD_MAX);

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
    let content = FormatError::Content { file: LOG_FILE, offset };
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

/// Returns the cluster and the version of a file. The checksum comes later, so that a newer file is not called damaged.
pub(crate) fn read_header(bytes: &[u8], file: &'static str, magic: [u8; 8], newest: u16) -> Header {
    if array_at::<8>(bytes, 0) != Some(magic) {
        return Err(FormatError::Magic { file });
    }
    let damaged = || FormatError::Damaged { file, offset: 0 };
    let found = u16_at(bytes, VERSION_AT).ok_or_else(damaged)?;
    if found == 0 || found > newest {
        return Err(FormatError::Version { file, found, newest });
    }
    array_at(bytes, CLUSTER_AT).map(|id| (ClusterId(u128::from_le_bytes(id)), found)).ok_or_else(damaged)
}

/// An empty log: its header.
pub fn encode_log_header(cluster: ClusterId) -> Vec<u8> {
    let mut bytes = file_header(LOG_MAGIC, LOG_VERSION, cluster);
    seal(&mut bytes, CRC_AT);
    bytes
}

/// Reads the header of a log.
///
/// # Errors
/// `Magic`, `Version`, `Damaged` (it is written in one piece with the file: a crash cannot tear it).
pub fn decode_log_header(bytes: &[u8]) -> Result<ClusterId, FormatError> {
    let (cluster, _) = read_header(bytes, LOG_FILE, LOG_MAGIC, LOG_VERSION)?;
    if !crc_holds(bytes.get(..LOG_HEADER_BYTES).unwrap_or_default(), CRC_AT) {
        return Err(FormatError::Damaged { file: LOG_FILE, offset: 0 });
    }
    Ok(cluster)
}

/// A batch of commands, numbered from `first_index`, as one unit of the log: written and flushed as a whole.
///
/// # Panics
/// If the batch is larger than a frame may be: the writer closes it before.
pub fn encode_frame(first_index: u64, envelopes: &[Vec<u8>]) -> Vec<u8> {
    let payload: usize = envelopes.iter().map(|envelope| ENTRY_HEADER_BYTES + envelope.len()).sum();
    assert!(payload <= FRAME_PAYLOAD_MAX, "a batch of {payload} bytes");
    let u32_of = |number: usize| u32::try_from(number).expect("bounded by FRAME_PAYLOAD_MAX").to_le_bytes();
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + payload);
    bytes.extend_from_slice(&FRAME_MARKER);
    bytes.extend_from_slice(&u32_of(payload));
    bytes.extend_from_slice(&first_index.to_le_bytes());
    bytes.extend_from_slice(&u32_of(envelopes.len()));
    bytes.extend_from_slice(&[0; 4]);
    for envelope in envelopes {
        bytes.extend_from_slice(&u32_of(envelope.len()));
        bytes.extend_from_slice(envelope);
    }
    seal(&mut bytes, FRAME_CRC_AT);
    bytes
}

/// A frame whose checksum holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Where it starts in the file.
    pub offset: usize,
    /// Bytes of it, header included.
    pub bytes: usize,
    /// Number of its first command.
    pub first_index: u64,
    /// Its envelopes with their offsets in the file.
    pub envelopes: Vec<(usize, &'a [u8])>,
}

impl Frame<'_> {
    /// Number of the command after its last.
    pub fn next_index(&self) -> u64 {
        self.first_index.saturating_add(self.envelopes.len() as u64)
    }
}

/// The frame at `offset`, if a whole and verified one stands there.
pub fn frame_at(log: &[u8], offset: usize) -> Option<Frame<'_>> {
    let rest = log.get(offset..)?;
    if array_at::<4>(rest, 0)? != FRAME_MARKER {
        return None;
    }
    let payload = usize::try_from(u32_at(rest, FRAME_LENGTH_AT)?).ok()?;
    if payload > FRAME_PAYLOAD_MAX {
        return None;
    }
    let bytes = rest.get(..FRAME_HEADER_BYTES + payload)?;
    if !crc_holds(bytes, FRAME_CRC_AT) {
        return None;
    }
    let mut envelopes = Vec::new();
    let mut at = FRAME_HEADER_BYTES;
    while at < bytes.len() {
        let length = usize::try_from(u32_at(bytes, at)?).ok()?;
        at += ENTRY_HEADER_BYTES;
        envelopes.push((offset + at, bytes.get(at..at.checked_add(length)?)?));
        at += length;
    }
    let first_index = u64_at(bytes, FRAME_INDEX_AT).filter(|index| *index <= NUMBER_MAX)?;
    let counted = u32_at(bytes, FRAME_COUNT_AT)? as usize == envelopes.len();
    counted.then_some(Frame { offset, bytes: bytes.len(), first_index, envelopes })
}

/// The next verified frame at or after `from`: how a reader goes on behind damage.
pub fn next_frame(log: &[u8], from: usize) -> Option<Frame<'_>> {
    let markers = log.get(from..)?.windows(FRAME_MARKER.len()).enumerate();
    markers.filter(|(_, window)| *window == FRAME_MARKER).find_map(|(at, _)| frame_at(log, from + at))
}

/// A log as opened: whole frames, then perhaps a torn tail.
#[derive(Debug)]
pub struct Log<'a> {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its frames in order.
    pub frames: Vec<Frame<'a>>,
    /// Where the torn tail starts, or the length of the file.
    pub good_bytes: usize,
}

/// Reads a log.
///
/// A frame is appended only after the one before it was flushed. So what cannot be verified is a torn tail (never
/// acknowledged) only if no verified frame follows; else it is damage.
///
/// # Errors
/// Those of the header; `Damaged` in the middle; `Gap`.
pub fn decode_log(log: &[u8]) -> Result<Log<'_>, FormatError> {
    let cluster = decode_log_header(log)?;
    let mut frames: Vec<Frame<'_>> = Vec::new();
    let mut at = LOG_HEADER_BYTES;
    while at < log.len() {
        let Some(frame) = frame_at(log, at) else {
            if next_frame(log, at).is_some() {
                return Err(FormatError::Damaged { file: LOG_FILE, offset: at as u64 });
            }
            break;
        };
        if let Some(expected) = frames.last().map(Frame::next_index)
            && frame.first_index != expected
        {
            return Err(FormatError::Gap { found: frame.first_index, expected });
        }
        at += frame.bytes;
        frames.push(frame);
    }
    Ok(Log { cluster, frames, good_bytes: at })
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
    let file = SNAPSHOT_FILE;
    let (cluster, version) = read_header(bytes, file, SNAPSHOT_MAGIC, SNAPSHOT_VERSION)?;
    if !crc_holds(bytes, CRC_AT) {
        return Err(FormatError::Damaged { file, offset: 0 });
    }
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
