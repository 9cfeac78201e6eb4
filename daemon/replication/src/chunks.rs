//! The frames that carry the difference between two snapshots (docs/protocol/replication.md#reading). No I/O.

use serde::{Deserialize, Serialize};
use xsan_types::BLOCK_BYTES;

/// The most data blocks in one chunk.
pub(crate) const CHUNK_BLOCKS: u64 = 128;
/// The most runs in one chunk. The replica applies them concurrently, so this bounds its memory.
pub(crate) const CHUNK_RUNS: usize = 2048;

/// So many consecutive blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Run {
    /// They equal the base.
    Same(u64),
    Zeroes(u64),
    Data(u64),
    /// The primary cannot read them.
    Lost(u64),
}

impl Run {
    pub fn blocks(self) -> u64 {
        let (Self::Same(blocks) | Self::Zeroes(blocks) | Self::Data(blocks) | Self::Lost(blocks)) = self;
        blocks
    }
}

/// It continues where the previous one has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub runs: Vec<Run>,
    /// The blocks of all its data runs.
    pub data: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Head {
    runs: Vec<Run>,
    is_compressed: bool,
}

impl Chunk {
    pub fn encode(self) -> Vec<u8> {
        let compressed = Some(lz4_flex::block::compress(&self.data)).filter(|it| it.len() < self.data.len());
        let head = Head { runs: self.runs, is_compressed: compressed.is_some() };
        let mut bytes = postcard::to_vec(&head).expect("runs can be encoded");
        bytes.extend_from_slice(&compressed.unwrap_or(self.data));
        bytes
    }

    /// `None` unless it is well-formed, and covers at least one and at most `blocks_left` blocks.
    pub fn decode(bytes: &[u8], blocks_left: u64, has_base: bool) -> Option<Self> {
        let (Head { runs, is_compressed }, rest) = postcard::take_from_bytes(bytes).ok()?;
        let total = runs.iter().try_fold(0_u64, |sum, run| sum.checked_add(run.blocks()))?;
        let is_valid = |run: &Run| run.blocks() > 0 && (has_base || !matches!(run, Run::Same(_)));
        let blocks: u64 = runs.iter().filter(|run| matches!(run, Run::Data(_))).map(|run| run.blocks()).sum();
        let is_too_large = blocks > CHUNK_BLOCKS || runs.len() > CHUNK_RUNS;
        if !(1..=blocks_left).contains(&total) || is_too_large || !runs.iter().all(is_valid) {
            return None;
        }
        let length = (blocks * BLOCK_BYTES) as usize;
        let data = if is_compressed { lz4_flex::block::decompress(rest, length).ok()? } else { rest.to_vec() };
        (data.len() == length).then_some(Self { runs, data })
    }

    pub fn blocks(&self) -> u64 {
        self.runs.iter().map(|run| run.blocks()).sum()
    }
}
