//! Where the data of a disk comes from.

use super::copy::{Disk, PIECE_BYTES, Piece, REQUESTS, blocking, cut};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use tokio::sync::mpsc::Sender;
use xsan_gateway::client::{ClientError, Request};
use xsan_gateway::nbd::proto::command;

/// The range of one request for a volume's allocation map. The reply ends early if it would have too many extents.
pub(super) const WHOLE_DISK: u64 = u64::MAX;
/// The same for an image. Older versions of QEMU accept only 32-bit lengths.
const IMAGE_MAP_BYTES: u64 = 1 << 30;
/// In the state of an extent: it reads as zeroes.
pub(super) const ZERO: u64 = 2;

pub(super) enum Source {
    Volume(Disk),
    /// An image that QEMU serves.
    Image(Disk),
    /// A raw image of so many bytes.
    File(File, u64),
    /// A raw image that is read in order, which must fit into this many bytes.
    Stream(Box<dyn Read + Send>, u64),
}

impl Source {
    /// The ranges that hold data, in order. They are unknown for a stream.
    pub async fn data(&mut self) -> Result<Vec<Range<u64>>, ClientError> {
        match self {
            Self::Volume(disk) => mapped(disk, WHOLE_DISK).await,
            Self::Image(disk) => mapped(disk, IMAGE_MAP_BYTES).await,
            Self::File(file, size) => Ok(allocated(file, *size)?),
            Self::Stream(..) => Ok(Vec::new()),
        }
    }

    /// Reads these ranges, until the receiver is dropped.
    pub async fn read(self, ranges: Vec<Range<u64>>, out: Sender<Piece>) -> Result<(), ClientError> {
        match self {
            Self::Volume(disk) | Self::Image(disk) => read_disk(disk, ranges, out).await,
            Self::File(file, _) => blocking(move || read_file(&file, ranges, &out)).await,
            Self::Stream(stream, size) => blocking(move || read_stream(stream, size, &out)).await,
        }
    }
}

/// Where a disk has data, by its allocation map. One request covers at most `step` bytes.
pub(super) async fn mapped(disk: &mut Disk, step: u64) -> Result<Vec<Range<u64>>, ClientError> {
    let (size, mut at) = (disk.size(), 0);
    let mut data: Vec<Range<u64>> = Vec::new();
    while at < size {
        for (length, state) in disk.block_status(at, step.min(size - at), 0).await? {
            let end = size.min(at.saturating_add(length));
            match data.last_mut() {
                _ if state & ZERO != 0 => {}
                Some(last) if last.end == at => last.end = end,
                _ => data.push(at..end),
            }
            at = end;
        }
    }
    Ok(data)
}

fn allocated(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let (mut data, mut at) = (Vec::new(), 0);
    while at < size {
        let next = next_data(file, at, size)?;
        at = next.end;
        data.extend((!next.is_empty()).then_some(next));
    }
    Ok(data)
}

/// The next range of a file that may have data, up to `end`. It is empty if there is none.
pub(super) fn next_data(file: &File, from: u64, end: u64) -> io::Result<Range<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(from)) {
        Ok(start) => Ok(start.min(end)..rustix::fs::seek(file, SeekFrom::Hole(start)).unwrap_or(end).min(end)),
        Err(Errno::NXIO) => Ok(end..end),
        // Devices and some file systems do not know their holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(from..end),
        Err(errno) => Err(errno.into()),
    }
}

async fn read_disk(mut disk: Disk, ranges: Vec<Range<u64>>, out: Sender<Piece>) -> Result<(), ClientError> {
    let mut pieces = cut(ranges);
    let mut asked = VecDeque::new();
    loop {
        while asked.len() < REQUESTS
            && let Some((offset, length)) = pieces.next()
        {
            let request = Request { command: command::READ, offset, length, ..Request::default() };
            asked.push_back((offset, disk.send(request).await?));
        }
        // In order: a pipe can take it no other way.
        let Some((offset, cookie)) = asked.pop_front() else { return disk.disconnect().await };
        let bytes = disk.wait(cookie).await?.succeeded()?.data;
        if out.send(Piece { offset, bytes }).await.is_err() {
            return Ok(());
        }
    }
}

fn read_file(file: &File, ranges: Vec<Range<u64>>, out: &Sender<Piece>) -> io::Result<()> {
    for (offset, length) in cut(ranges) {
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, offset)?;
        if out.blocking_send(Piece { offset, bytes }).is_err() {
            break;
        }
    }
    Ok(())
}

fn read_stream(mut stream: Box<dyn Read + Send>, size: u64, out: &Sender<Piece>) -> io::Result<()> {
    let mut offset = 0;
    loop {
        let mut bytes = Vec::new();
        let length = (&mut stream).take(PIECE_BYTES).read_to_end(&mut bytes)? as u64;
        if offset + length > size {
            let text = "the image is larger than the volume; specify a larger --size";
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        if length == 0 || out.blocking_send(Piece { offset, bytes }).is_err() {
            return Ok(());
        }
        offset += length;
    }
}
