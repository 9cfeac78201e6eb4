//! What a participant and the coordinator exchange over the join transport (docs/protocol/wire.md). All hosts of a recovery run
//! the same release. Surveys and decisions are larger than one message, so they travel in chunks.

use crate::membership::new_addresses::Addresses;
use serde::{Deserialize, Serialize};
use xsan_wire::join::JOIN_BYTES_MAX;

/// Bytes of a chunk.
pub(super) const CHUNK_BYTES: usize = JOIN_BYTES_MAX - 1024;
/// Largest survey, and largest decision.
pub(super) const TRANSFER_BYTES_MAX: usize = 256 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    /// Of the token.
    pub secret: [u8; 16],
    /// The newest version of the metadata that the participant knows.
    pub version: u16,
    /// Its new replica: different in every run.
    pub replica: u64,
    pub step: Step,
}

/// Each may be repeated.
#[derive(Serialize, Deserialize)]
pub(super) enum Step {
    /// Part of the survey.
    Upload(Chunk),
    /// Asks for the decision from this offset on.
    Fetch(usize),
    /// The decision was carried out.
    Done,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Answer {
    /// The step was taken. To a fetch: nothing is decided yet.
    Ok,
    Refused(String),
    /// Part of the decision.
    Chunk(Chunk),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Chunk {
    pub offset: usize,
    pub bytes: Vec<u8>,
    pub is_last: bool,
}

impl Chunk {
    /// The chunk of `whole` that begins at `offset`.
    pub fn of(whole: &[u8], offset: usize) -> Self {
        let rest = whole.get(offset..).unwrap_or_default();
        let bytes = rest[..rest.len().min(CHUNK_BYTES)].to_vec();
        Self { offset, is_last: bytes.len() == rest.len(), bytes }
    }

    /// Puts it at its place in `whole`; `false` if that leaves a gap or exceeds the limit.
    pub fn add_to(&self, whole: &mut Vec<u8>) -> bool {
        let fits = self.offset <= whole.len() && self.offset + self.bytes.len() <= TRANSFER_BYTES_MAX;
        if fits {
            whole.truncate(self.offset);
            whole.extend_from_slice(&self.bytes);
        }
        fits
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum Decision {
    /// It was a dry run.
    Unchanged,
    /// The participant changes nothing, for this reason.
    Cancelled(String),
    /// The participant becomes a member.
    Install {
        certificate: String,
        /// The first Raft snapshot of the new group.
        snapshot: Vec<u8>,
    },
    /// The replicas have a quorum, and only need these addresses of the nodes.
    Relocate(Addresses),
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("every message can be encoded")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_transfer_survives_repeated_chunks_and_refuses_gaps() {
        let whole: Vec<u8> = (0..2 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut received = Vec::new();
        assert!(!Chunk::of(&whole, CHUNK_BYTES).add_to(&mut received));
        for part in [0, 1, 1, 2] {
            let chunk = Chunk::of(&whole, part * CHUNK_BYTES);
            assert!(chunk.add_to(&mut received) && chunk.is_last == (part == 2));
            let request =
                Request { secret: [255; 16], version: u16::MAX, replica: u64::MAX, step: Step::Upload(chunk) };
            assert!(encode(&request).len() <= JOIN_BYTES_MAX);
        }
        assert_eq!(received, whole);
    }
}
