//! Verifiable data that fills pools, with a sparse model. Each block is a fixed pattern with a stamp, so that an unoptimized build
//! can generate and compare hundreds of GiB.

use std::collections::BTreeMap;
use std::ops::Range;
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError, Request};
use xsan_gateway::nbd::proto::command;
use xsan_types::{BLOCK_BYTES, Random};

/// The blocks of a large request.
pub const REQUEST_BLOCKS: u64 = 256;
/// The blocks of the large requests that are in flight together.
pub const BATCH_BLOCKS: u64 = 8 * REQUEST_BLOCKS;
/// About what a compressible block takes in a compressed volume, with its footer and index entries.
pub const COMPRESSED_BLOCK_BYTES: u64 = BLOCK_BYTES / 50;

const BLOCK: usize = BLOCK_BYTES as usize;
/// The version of a block without data.
const HOLE: u32 = 0;
/// The version of the initial fill.
const FILLED: u32 = 1;

/// Divides `blocks` into ranges of at most `length`.
pub fn pieces(blocks: Range<u64>, length: u64) -> impl Iterator<Item = Range<u64>> {
    let end = blocks.end;
    blocks.step_by(length as usize).map(move |start| start..end.min(start + length))
}

/// A write or a trim.
pub struct Change {
    /// The blocks that it covers.
    pub blocks: Range<u64>,
    version: u32,
    data: Vec<u8>,
}

impl Change {
    /// A trim, after which the blocks read as zeroes.
    #[must_use]
    pub fn trim(blocks: Range<u64>) -> Self {
        Self { blocks, version: HOLE, data: Vec::new() }
    }

    /// Whether it is a trim.
    #[must_use]
    pub fn is_trim(&self) -> bool {
        self.version == HOLE
    }
}

/// The expected content of a volume that has at most one snapshot.
#[derive(Clone)]
pub struct Content {
    /// The size of the volume.
    pub blocks: u64,
    id: u32,
    pattern: Vec<u8>,
    /// The end of the initial fill.
    filled: u64,
    /// The versions of the blocks that have changed since the fill.
    changed: BTreeMap<u64, u32>,
    last_version: u32,
    /// The snapshot shares all blocks up to this version.
    shared_version: u32,
    live_blocks: u64,
    snapshot_blocks: u64,
}

impl Content {
    /// An empty volume.
    pub fn new(blocks: u64, is_compressible: bool, random: &mut Random) -> Self {
        Self {
            blocks,
            id: random.word() as u32,
            // Blocks are compressed separately, so the same noise can fill all of them.
            pattern: if is_compressible { vec![b'x'; BLOCK] } else { random.bytes(BLOCK) },
            filled: 0,
            changed: BTreeMap::new(),
            last_version: FILLED,
            shared_version: HOLE,
            live_blocks: 0,
            snapshot_blocks: 0,
        }
    }

    /// The blocks that the volume or its snapshot needs.
    #[must_use]
    pub fn needed_blocks(&self) -> u64 {
        self.live_blocks + self.snapshot_blocks
    }

    /// Records that a snapshot was created or deleted.
    pub fn set_snapshot(&mut self, exists: bool) {
        self.shared_version = if exists { self.last_version } else { HOLE };
        self.snapshot_blocks = 0;
    }

    /// Whether all these blocks have data that the snapshot does not share.
    #[must_use]
    pub fn is_unshared(&self, blocks: &Range<u64>) -> bool {
        self.versions(blocks).into_iter().all(|version| version > self.shared_version)
    }

    /// Writes of the initial fill. They must be applied in order, before any other change or snapshot.
    #[must_use]
    pub fn fill(&self, blocks: Range<u64>) -> Vec<Change> {
        pieces(blocks, REQUEST_BLOCKS).map(|piece| self.write_version(piece, FILLED)).collect()
    }

    /// A write of data that differs from all earlier data.
    pub fn write(&mut self, blocks: Range<u64>) -> Change {
        self.last_version += 1;
        self.write_version(blocks, self.last_version)
    }

    fn write_version(&self, blocks: Range<u64>, version: u32) -> Change {
        let data = self.bytes(blocks.start, &vec![version; (blocks.end - blocks.start) as usize]);
        Change { blocks, version, data }
    }

    /// About `count` changes, an eighth of them trims. They do not overlap, so their order does not matter.
    pub fn random_changes(&mut self, random: &mut Random, count: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        for part in pieces(0..self.blocks, self.blocks.div_ceil(count)) {
            let start = random.between(part.start, part.end - 1);
            let blocks = start..part.end.min(start + random.pick(&[1, 1, 1, 4, 16, 16, 64, REQUEST_BLOCKS]));
            changes.push(if random.one_in(8) { Change::trim(blocks) } else { self.write(blocks) });
        }
        changes
    }

    /// Records a change that has succeeded.
    pub fn apply(&mut self, change: &Change) {
        if change.version == FILLED {
            (self.filled, self.live_blocks) = (change.blocks.end, change.blocks.end);
            return;
        }
        for (block, old) in change.blocks.clone().zip(self.versions(&change.blocks)) {
            self.live_blocks = self.live_blocks + u64::from(!change.is_trim()) - u64::from(old != HOLE);
            self.snapshot_blocks += u64::from(old != HOLE && old <= self.shared_version);
            self.changed.insert(block, change.version);
        }
    }

    fn versions(&self, blocks: &Range<u64>) -> Vec<u32> {
        let mut versions = vec![FILLED; (self.filled.clamp(blocks.start, blocks.end) - blocks.start) as usize];
        versions.resize((blocks.end - blocks.start) as usize, HOLE);
        for (&block, &version) in self.changed.range(blocks.clone()) {
            versions[(block - blocks.start) as usize] = version;
        }
        versions
    }

    fn bytes(&self, first: u64, versions: &[u32]) -> Vec<u8> {
        let mut data = self.pattern.repeat(versions.len());
        for (index, &version) in versions.iter().enumerate() {
            let at = index * BLOCK;
            if version == HOLE {
                data[at..at + BLOCK].copy_from_slice(&[0; BLOCK]);
            } else {
                let stamp =
                    (u128::from(self.id) << 96) | (u128::from(version) << 64) | u128::from(first + index as u64);
                data[at..at + 16].copy_from_slice(&stamp.to_be_bytes());
            }
        }
        data
    }

    /// Reads all these blocks at once, and describes the first wrong one.
    pub async fn compare(
        &self,
        client: &mut Client<Stream>,
        blocks: Range<u64>,
    ) -> Result<Option<String>, ClientError> {
        let mut reads = Vec::new();
        for piece in pieces(blocks, REQUEST_BLOCKS) {
            let cookie = client.send(request(command::READ, &piece)).await?;
            reads.push((cookie, piece));
        }
        for (cookie, piece) in reads {
            let expected = self.bytes(piece.start, &self.versions(&piece));
            let found = client.wait(cookie).await?.succeeded()?.data;
            if found != expected {
                let index = found.chunks(BLOCK).zip(expected.chunks(BLOCK)).take_while(|(a, b)| a == b).count();
                let (block, at) = (piece.start + index as u64, index * BLOCK);
                let (found, expected) = (&found[at..at + 16], &expected[at..at + 16]);
                return Ok(Some(format!("block {block} is wrong: stamp {found:02x?}, expected {expected:02x?}")));
            }
        }
        Ok(None)
    }
}

fn request(command: u16, blocks: &Range<u64>) -> Request<'static> {
    let (offset, length) = (blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES);
    Request { command, offset, length, ..Request::default() }
}

/// Sends all changes at once. Returns the server's message for each that got ENOSPC, by its index.
pub async fn send(client: &mut Client<Stream>, changes: &[Change]) -> Result<BTreeMap<usize, String>, ClientError> {
    let (mut cookies, mut refused) = (Vec::new(), BTreeMap::new());
    for change in changes {
        let next = if change.is_trim() {
            request(command::TRIM, &change.blocks)
        } else {
            client.write_request(change.blocks.start * BLOCK_BYTES, &change.data, 0)
        };
        cookies.push(client.send(next).await?);
    }
    for (index, cookie) in cookies.into_iter().enumerate() {
        match client.wait(cookie).await?.succeeded() {
            Ok(_) => {}
            Err(ClientError::Failed { errno, message }) if errno == libc::ENOSPC as u32 => {
                refused.insert(index, message);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(refused)
}
