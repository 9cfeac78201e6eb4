//! Converts the files of a single replica, which `xsan dev` once kept, into those of a group with one voter
//! (docs/format/meta.md#single-replica).

use super::ReplicaId;
use super::files::write_new;
use super::format::RAFT_SNAPSHOT_FILE;
use super::machine::Machine;
use crate::error::FormatError;
use crate::format::{FILE_HEADER_BYTES, crc_holds, decode_command, decode_snapshot, read_header};
use crate::state::MetaState;
use xsan_env::Directory;
use xsan_types::NodeId;
use xsan_types::bytes::Reader;

pub(super) const SNAPSHOT_FILE: &str = "meta.snapshot";
const LOG_FILE: &str = "meta.log";
const FRAME_CRC_AT: usize = 20;
const FRAME_HEADER_BYTES: usize = 24;

/// Does nothing unless there are such files. They are removed only after the new ones are durable.
pub(super) async fn convert(directory: &dyn Directory, replica: ReplicaId, node: NodeId) -> Result<(), FormatError> {
    let Some(snapshot) = directory.read(SNAPSHOT_FILE).await? else { return Ok(()) };
    if directory.read(RAFT_SNAPSHOT_FILE).await?.is_none() {
        let (state, index) = replay(&snapshot, &directory.read(LOG_FILE).await?.ok_or(FormatError::LogMissing)?)?;
        let machine = Machine { index: index.max(1), ..Machine::first(state, &[(replica, node)]) };
        write_new(directory, machine, replica).await?;
    }
    for name in [LOG_FILE, SNAPSHOT_FILE] {
        if directory.read(name).await?.is_some() {
            directory.remove(name).await?;
        }
    }
    Ok(())
}

/// The state after the last command, and that command's number.
fn replay(snapshot: &[u8], log: &[u8]) -> Result<(MetaState, u64), FormatError> {
    let (mut state, mut index) = decode_snapshot(snapshot)?;
    let (cluster, _) = read_header(log.get(..FILE_HEADER_BYTES).unwrap_or(log), LOG_FILE, *b"XSANMLOG", 1)?;
    if cluster != state.cluster {
        return Err(FormatError::Cluster { log: cluster, snapshot: state.cluster });
    }
    let mut at = FILE_HEADER_BYTES;
    while let Some((first, entries)) = frame(&log[at..]) {
        if first > index + 1 {
            return Err(FormatError::Gap { found: first, expected: index + 1 });
        }
        let mut reader = Reader::new(entries);
        // The log may still have commands that the snapshot contains.
        for (number, envelope) in (first..).zip(std::iter::from_fn(|| reader.sized())) {
            if number > index {
                // Refused commands are logged too, and are refused again.
                state.apply(&decode_command(envelope, at as u64)?).ok();
                index = number;
            }
        }
        at += FRAME_HEADER_BYTES + entries.len();
    }
    // A frame was appended only after the one before it was flushed, so only the last can be torn.
    if (at..log.len()).any(|later| frame(&log[later..]).is_some()) {
        return Err(FormatError::Damaged { file: LOG_FILE, offset: at as u64 });
    }
    Ok((state, index))
}

/// The number of the first command and the entries, if `bytes` begin with an intact frame.
fn frame(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut header = Reader::new(bytes.strip_prefix(b"XMLG")?);
    let (length, first) = (header.u32()? as usize, header.u64()?);
    let frame = bytes.get(..FRAME_HEADER_BYTES + length).filter(|frame| crc_holds(frame, FRAME_CRC_AT))?;
    Some((first, &frame[FRAME_HEADER_BYTES..]))
}
