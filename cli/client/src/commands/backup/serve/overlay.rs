//! The blocks that clients have written to a served backup. They and their map are in sparse files without names, so they
//! take no memory and vanish however the process ends. The blocks are encrypted, because they stay on the disk until it reuses them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use xsan_backup::ScratchKey;
use xsan_env::Env;
use xsan_types::BLOCK_BYTES;

const BLOCK: usize = BLOCK_BYTES as usize;
/// An encrypted block.
const SLOT: usize = BLOCK + ScratchKey::OVERHEAD;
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
    /// One slot for each block.
    data: File,
    key: ScratchKey,
    /// One byte for each block.
    map: File,
}

impl Overlay {
    pub fn new(env: &Env, dir: &Path) -> io::Result<Self> {
        Ok(Self { data: tempfile::tempfile_in(dir)?, key: ScratchKey::new(env), map: tempfile::tempfile_in(dir)? })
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
        let mut slots = vec![0; (blocks.end - blocks.start) as usize * SLOT];
        self.data.read_exact_at(&mut slots, blocks.start * SLOT as u64)?;
        let blocks: Option<Vec<&[u8]>> = slots.chunks_mut(SLOT).map(|slot| self.key.decrypt(slot)).collect();
        Ok(blocks.ok_or(io::ErrorKind::InvalidData)?.concat())
    }

    /// Writes any bytes. `edges` must have the backup's content of the blocks that they cover in part, as far as those
    /// are still in the backup.
    pub fn write(&mut self, offset: u64, bytes: &[u8], edges: &[(u64, Vec<u8>)]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let blocks = offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        let mut whole = vec![0; (blocks.end - blocks.start) as usize * BLOCK];
        for block in partial_blocks(offset..end) {
            let before = match self.runs(block..block + 1)?[0].1 {
                State::Written => &self.read(block..block + 1)?,
                State::Zero => continue,
                State::Backup => &edges.iter().find(|(edge, _)| *edge == block).expect("the caller has read it").1,
            };
            whole[(block - blocks.start) as usize * BLOCK..][..before.len()].copy_from_slice(before);
        }
        whole[(offset % BLOCK_BYTES) as usize..][..bytes.len()].copy_from_slice(bytes);
        let slots = Vec::from_iter(whole.chunks(BLOCK).map(|block| self.key.encrypt(block)));
        self.data.write_all_at(&slots.concat(), blocks.start * SLOT as u64)?;
        self.mark(blocks, State::Written)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]
    async fn the_file_has_neither_the_writes_nor_the_blocks_of_the_backup_in_plain_text() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut overlay = Overlay::new(&xsan_env::os::OsRuntime::current(), dir.path()).expect("an overlay");
        overlay.write(100, &[1; 2 * BLOCK - 100], &[(0, vec![2; BLOCK])]).expect("written");
        assert!(overlay.read(0..2).expect("read") == [&[2; 100][..], &[1; 2 * BLOCK - 100]].concat());
        let mut stored = vec![0; 2 * SLOT];
        overlay.data.read_exact_at(&mut stored, 0).expect("read");
        assert!(!stored.windows(16).any(|bytes| bytes == [1; 16] || bytes == [2; 16]));
    }
}
