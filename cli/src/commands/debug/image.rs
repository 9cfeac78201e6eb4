//! A device opened for reading only.

use super::{Failure, unreadable};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xsan_api::command;
use xsan_node::format::{Extent, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSETS, Superblock};

/// A device opened for reading.
pub(super) struct Image {
    pub(super) path: PathBuf,
    file: File,
    bytes: u64,
}

impl Image {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        use std::io::{Seek, SeekFrom};
        let failed = |error| unreadable(path, &error);
        let mut file = File::open(path).map_err(failed)?;
        // A block device has no length of its own in its metadata.
        let bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
        Ok(Self { path: path.to_owned(), file, bytes })
    }

    /// `bytes` from `offset`; fewer at the end of the device.
    pub(super) fn read(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let bytes = bytes.min(self.bytes.saturating_sub(offset));
        let mut out = vec![0; usize::try_from(bytes).unwrap_or(0)];
        self.file.read_exact_at(&mut out, offset)?;
        Ok(out)
    }

    /// The same, with zeroes in place of the blocks that cannot be read, and where those are.
    pub(super) fn read_around(&self, offset: u64, bytes: u64) -> (Vec<u8>, Vec<Range<usize>>) {
        let (mut out, mut unreadable) = (vec![0; bytes as usize], Vec::new());
        for (at, block) in (0..).step_by(4096).zip(out.chunks_mut(4096)) {
            if self.file.read_exact_at(block, offset + at as u64).is_err() {
                unreadable.push(at..at + block.len());
            }
        }
        (out, unreadable)
    }

    /// Whether the log of this superblock has a mirror.
    pub(super) fn has_mirror(&self, block: &Superblock) -> bool {
        let mut copies = SUPERBLOCK_OFFSETS.into_iter().filter_map(|at| self.read(at, SUPERBLOCK_BYTES as u64).ok());
        copies.any(|bytes| Superblock::decode(&bytes) == Ok(*block) && Superblock::has_mirror(&bytes))
    }

    pub(super) fn copy(&self, offset: u64) -> Result<Superblock, String> {
        let bytes = self.read(offset, SUPERBLOCK_BYTES as u64).map_err(|error| error.to_string())?;
        let block = Superblock::decode(&bytes).map_err(|error| error.to_string())?;
        if block.is_sound(self.bytes) { Ok(block) } else { Err(format!("implausible values: {block:?}")) }
    }

    /// The newest readable copy; the first one if they are equally new.
    pub(super) fn superblock(&self) -> Option<Superblock> {
        let readable = SUPERBLOCK_OFFSETS.into_iter().filter_map(|offset| self.copy(offset).ok());
        readable.rev().max_by_key(|block| block.log_epoch)
    }

    pub(super) fn superblock_or_refuse(&self) -> Result<Superblock, Failure> {
        self.superblock().ok_or_else(|| {
            let next = format!("for details, run `{}`", command!("debug device {}", self.path.display()));
            Failure::usage(format!("{} has no readable superblock", self.path.display()), &next)
        })
    }

    /// A range of bytes that lie over extents; fewer where they end.
    pub(super) fn read_over(&self, extents: &[Extent], offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let (mut skip, mut left, mut out) = (offset, bytes, Vec::new());
        for extent in extents {
            if skip >= extent.bytes {
                skip -= extent.bytes;
                continue;
            }
            let here = (extent.bytes - skip).min(left);
            let at = extent.offset.checked_add(skip).ok_or(io::ErrorKind::InvalidData)?;
            let read = self.read(at, here)?;
            let short = (read.len() as u64) < here;
            out.extend(read);
            left -= here;
            skip = 0;
            if left == 0 || short {
                break;
            }
        }
        Ok(out)
    }
}
