//! The blocks that clients have written to a served backup. They and their map are in sparse files without names, so they
//! take no memory and vanish however the process ends.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use xsan_types::BLOCK_BYTES;

const BLOCK: usize = BLOCK_BYTES as usize;
/// The entries of the map that are written at a time.
const MAP_STEP: u64 = 64 << 10;

/// Where the content of a block is. It never returns to the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    Backup = 0,
    Written = 1,
    Zero = 2,
}

pub struct Overlay {
    /// Each block at its offset in the volume.
    data: File,
    /// One byte for each block.
    map: File,
}

impl Overlay {
    pub fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self { data: tempfile::tempfile_in(dir)?, map: tempfile::tempfile_in(dir)? })
    }

    /// Divides `blocks` into runs of one state.
    pub fn runs(&self, blocks: Range<u64>) -> io::Result<Vec<(Range<u64>, State)>> {
        let (mut map, mut filled) = (vec![0; (blocks.end - blocks.start) as usize], 0);
        // The file ends behind the last entry that was written.
        while let read @ 1.. = self.map.read_at(&mut map[filled..], blocks.start + filled as u64)? {
            filled += read;
        }
        let mut at = blocks.start;
        let run = |run: &[u8]| {
            let state = [State::Written, State::Zero].into_iter().find(|&state| state as u8 == run[0]);
            at += run.len() as u64;
            (at - run.len() as u64..at, state.unwrap_or(State::Backup))
        };
        Ok(map.chunk_by(u8::eq).map(run).collect())
    }

    /// Reads blocks that were written.
    pub fn read(&self, blocks: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (blocks.end - blocks.start) as usize * BLOCK];
        self.data.read_exact_at(&mut bytes, blocks.start * BLOCK_BYTES).map(|()| bytes)
    }

    /// Writes any bytes. `edges` must have the backup's content of the blocks that they cover in part, as far as those
    /// are still in the backup.
    pub fn write(&mut self, offset: u64, bytes: &[u8], edges: &[(u64, Vec<u8>)]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        for block in partial_blocks(offset..end) {
            let before = match self.runs(block..block + 1)?[0].1 {
                State::Written => continue,
                State::Zero => &[0; BLOCK][..],
                State::Backup => &edges.iter().find(|(edge, _)| *edge == block).expect("the caller has read it").1[..],
            };
            self.data.write_all_at(before, block * BLOCK_BYTES)?;
        }
        self.data.write_all_at(bytes, offset)?;
        self.mark(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES), State::Written)
    }

    /// As [`Overlay::write`], with zeroes. Whole blocks take only their entries in the map.
    pub fn zero(&mut self, range: Range<u64>, edges: &[(u64, Vec<u8>)]) -> io::Result<()> {
        for block in partial_blocks(range.clone()) {
            let (start, end) = (range.start.max(block * BLOCK_BYTES), range.end.min((block + 1) * BLOCK_BYTES));
            self.write(start, &[0; BLOCK][..(end - start) as usize], edges)?;
        }
        self.mark(range.start.div_ceil(BLOCK_BYTES)..range.end / BLOCK_BYTES, State::Zero)
    }

    fn mark(&mut self, blocks: Range<u64>, state: State) -> io::Result<()> {
        let write = |at: u64| self.map.write_all_at(&vec![state as u8; (blocks.end - at).min(MAP_STEP) as usize], at);
        blocks.clone().step_by(MAP_STEP as usize).try_for_each(write)
    }
}

/// The blocks that a range of bytes covers only in part.
pub fn partial_blocks(range: Range<u64>) -> Vec<u64> {
    let edges = [range.start, range.end].into_iter().filter(|edge| !edge.is_multiple_of(BLOCK_BYTES));
    let mut blocks: Vec<u64> = edges.map(|edge| edge / BLOCK_BYTES).collect();
    blocks.dedup();
    blocks
}
