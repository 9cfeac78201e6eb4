//! Reads what is left of a shard that has bad sectors (docs/design/disks.md#bad-sectors).

use crate::read::BLOCK;
use std::ops::Range;
use xsan_env::Buf;
use xsan_wire::node::NodeError;

/// Bytes read at a time. A step that fails is repeated block by block.
const STEP_BYTES: usize = 64 << 10;
/// After so many bad blocks, a step that fails counts as unreadable as a whole: each read can take seconds.
const BAD_BLOCKS_MAX: usize = 256;

/// The readable part of a shard.
pub struct Remains {
    /// All of its bytes, with zeroes in place of the unreadable ones.
    pub bytes: Vec<u8>,
    /// Where those are, in whole blocks.
    pub unreadable: Vec<Range<usize>>,
    /// The error with which the device stopped answering. The rest then counts as unreadable.
    pub failure: Option<NodeError>,
}

impl Remains {
    /// Reads a shard of `bytes` through `read`, which takes an offset and a length.
    pub async fn read<F: Future<Output = Result<Buf, NodeError>>>(
        bytes: usize,
        read: impl Fn(u64, usize) -> F,
    ) -> Self {
        let mut remains = Self { bytes: vec![0; bytes], unreadable: Vec::new(), failure: None };
        let (mut at, mut singly_until) = (0, 0);
        while at < bytes {
            let range = at..bytes.min(at + if at < singly_until { BLOCK } else { STEP_BYTES });
            match read(at as u64, range.len()).await {
                Ok(found) if found.len() == range.len() => remains.bytes[range.clone()].copy_from_slice(&found),
                Err(NodeError::Corrupt) if range.len() > BLOCK && remains.unreadable.len() < BAD_BLOCKS_MAX => {
                    singly_until = range.end;
                    continue;
                }
                Ok(_) | Err(NodeError::Corrupt) => remains.unreadable.push(range.clone()),
                Err(error) => {
                    remains.unreadable.push(at..bytes);
                    remains.failure = Some(error);
                    break;
                }
            }
            at = range.end;
        }
        remains
    }
}
