//! The state in a snapshot of any version. Both kinds of snapshot file use it. See docs/format/meta.md.
//!
//! Fields are only ever appended to [`MetaState`], and an empty field is zero bytes in postcard. An older snapshot is
//! therefore a newer one without its trailing zeros.

use crate::error::FormatError;
use crate::format::{FEATURE_VERSION, OPTIONS_SINCE, SNAPSHOT_VERSION_UNREPORTED};
use crate::state::MetaState;

/// The versions that appended fields, and the bytes that those fields take while they are empty.
const APPENDED: &[(u16, usize)] = &[
    (2, 4),  // hosts
    (3, 2),  // emptied and removed devices
    (4, 2),  // service addresses, lost devices
    (5, 1),  // shared volumes
    (6, 2),  // on-full, quotas
    (7, 4),  // rebuild-after, devices marked out, maintenance, paused jobs
    (8, 1),  // redirected moves
    (9, 4),  // snapshots and clones
    (10, 2), // trash, cold tiers
    (11, 3), // policies
    (12, 1), // volumes that change their pool
    (13, 1), // reservable IOPS
    (16, 1), // former positions
    (18, 6), // safeguards
    (20, 3), // backup schedules, attachments, incomplete volumes
    (21, 3), // tombstones, split pools
    (22, 1), // records
];

/// Bytes of the empty fields that `version` does not have.
fn missing_bytes(version: u16) -> usize {
    APPENDED.iter().filter(|(since, _)| version < *since).map(|(_, bytes)| bytes).sum()
}

/// Appends the state, without the fields that are newer than its feature version.
pub(crate) fn put_state(mut bytes: Vec<u8>, state: &MetaState) -> Vec<u8> {
    if state.version >= OPTIONS_SINCE {
        postcard::to_extend(&(state.version, &state.options), &mut bytes).expect("options can be encoded");
    }
    postcard::to_extend(state, &mut bytes).expect("every state can be encoded");
    bytes.truncate(bytes.len() - missing_bytes(state.version));
    bytes
}

/// Reads the state that fills `payload`, from a `file` of version `format`; `None` if it cannot be decoded.
///
/// # Errors
/// `Version`: the cluster uses features of a newer release.
pub(crate) fn decode_state(payload: &[u8], format: u16, file: &'static str) -> Result<Option<MetaState>, FormatError> {
    if format < OPTIONS_SINCE {
        let mut state = decode_fields(payload, format);
        state.iter_mut().for_each(MetaState::import_options);
        return Ok(state);
    }
    match postcard::take_from_bytes::<u16>(payload) {
        Ok((found, _)) if found > FEATURE_VERSION => Err(FormatError::Version { file, found, newest: FEATURE_VERSION }),
        Ok((version @ OPTIONS_SINCE.., rest)) => Ok(postcard::take_from_bytes(rest)
            .ok()
            .and_then(|(options, fields)| Some(MetaState { options, ..decode_fields(fields, version)? }))),
        _ => Ok(None),
    }
}

fn decode_fields(fields: &[u8], version: u16) -> Option<MetaState> {
    let padded = [fields, &vec![0; missing_bytes(version)]].concat();
    let (mut state, rest): (MetaState, _) = postcard::take_from_bytes(&padded).ok()?;
    state.build_indexes();
    rest.is_empty().then_some(MetaState { version: version.max(SNAPSHOT_VERSION_UNREPORTED), ..state })
}
