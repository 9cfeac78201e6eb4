//! A range of a file, such as a member of an archive, and the temporary files for images that QEMU cannot read in place.

use super::copy::{PIECE_BYTES, Piece};
use super::format::Format;
use super::of_file;
use crate::{Error, error};
use serde_json::json;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_types::{ErrorKind, format_bytes};

/// A temporary file leaves this much space free, or a twentieth of a small file system. The daemon may keep its metadata there.
const RESERVE_BYTES: u64 = 1 << 30;
const TEMP_DIR_ADVICE: &str = "choose another directory with --temp-dir DIR";

/// A range of an open file. Reading it does not use the file's position.
#[derive(Clone)]
pub(super) struct Part {
    pub file: Arc<File>,
    offset: u64,
    pub length: u64,
}

impl Part {
    /// All of a file of `length` bytes.
    pub fn whole(file: File, length: u64) -> Self {
        Self { file: Arc::new(file), offset: 0, length }
    }

    /// `None`: the range does not lie within this one.
    pub fn slice(&self, offset: u64, length: u64) -> Option<Self> {
        let is_inside = offset.checked_add(length)? <= self.length;
        is_inside.then(|| Self { file: Arc::clone(&self.file), offset: self.offset + offset, length })
    }

    /// Whether offsets in it are offsets in the file.
    pub fn is_at_start(&self) -> bool {
        self.offset == 0
    }

    /// Its first bytes, at most `count`.
    pub fn head(&self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.clone().take(count).read_to_end(&mut bytes).map(|_| bytes)
    }

    /// At most `count` bytes from `offset`. There are none beyond its end.
    pub fn read_at(&self, offset: u64, count: u64) -> io::Result<Vec<u8>> {
        self.slice(offset, self.length.saturating_sub(offset)).map_or(Ok(Vec::new()), |rest| rest.head(count))
    }

    /// The name under which QEMU opens it as an image of `format`, while this process keeps it open.
    pub fn qemu_name(&self, format: Format) -> PathBuf {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        if self.is_at_start() && format != Format::Vpc {
            return path.into();
        }
        let mut file = json!({ "filename": path });
        if !self.is_at_start() {
            // QEMU accepts only whole sectors, to which tar pads its members.
            let size = self.length.next_multiple_of(512);
            file = json!({ "driver": "raw", "offset": self.offset, "size": size, "file": file });
        }
        let mut options = json!({ "file": file });
        if format == Format::Vpc {
            // For some creators QEMU would compute the size from the disk geometry, which omits the last sectors.
            options["force_size_calc"] = "current_size".into();
        }
        format!("json:{options}").into()
    }

    /// Copies `stream` to a sparse file in `dir`. The file has no name, so it disappears however this process ends.
    /// It is expected to take at least `expected` bytes.
    pub fn temporary(name: &str, mut stream: impl Read, dir: &Path, expected: u64) -> Result<Self, Error> {
        let failed = |cause: io::Error| {
            let text = format!("cannot write a temporary file in {}: {cause}", dir.display());
            error(xsan_env::error::kind(&cause), text, TEMP_DIR_ADVICE)
        };
        let file = tempfile::tempfile_in(dir).map_err(failed)?;
        let mut offset = 0;
        loop {
            let space = rustix::fs::fstatvfs(&file).map_err(|errno| failed(errno.into()))?;
            let [free, total] = [space.f_bavail, space.f_blocks].map(|blocks| blocks.saturating_mul(space.f_frsize));
            let needed = RESERVE_BYTES.min(total / 20).saturating_add(if offset == 0 { expected } else { PIECE_BYTES });
            // Some file systems report no size.
            if free < needed && total > 0 {
                let (dir, free) = (dir.display(), format_bytes(free));
                let text = format!("not enough space to unpack {name}: {dir} has only {free} free");
                return Err(error(ErrorKind::NoSpace, text, &format!("free some space there, or {TEMP_DIR_ADVICE}")));
            }
            let mut bytes = Vec::with_capacity(PIECE_BYTES as usize);
            let read =
                stream.by_ref().take(PIECE_BYTES).read_to_end(&mut bytes).map_err(|cause| of_file(name, cause))?;
            if read == 0 {
                file.set_len(offset).map_err(failed)?;
                return Ok(Self::whole(file, offset));
            }
            for (at, data) in (Piece { offset, bytes }).data() {
                file.write_all_at(data, at).map_err(failed)?;
            }
            offset += read as u64;
        }
    }
}

impl Read for Part {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.length.min(buffer.len() as u64);
        self.file.read_exact_at(&mut buffer[..count as usize], self.offset)?;
        (self.offset, self.length) = (self.offset + count, self.length - count);
        Ok(count as usize)
    }
}

/// Reads parts one after the other.
pub(super) struct Joined(pub std::collections::VecDeque<Part>);

impl Read for Joined {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.0.front().is_some_and(|part| part.length == 0) {
            self.0.pop_front();
        }
        self.0.front_mut().map_or(Ok(0), |part| part.read(buffer))
    }
}

/// A file in memory.
pub(super) fn in_memory() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("xsan", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}
