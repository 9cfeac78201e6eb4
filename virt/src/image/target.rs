//! Writes the data of a volume to an empty image.

use super::copy::{Disk, PIECE_BYTES, Piece, blocking, cut, flush};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use tokio::sync::mpsc::Receiver;
use xsan_gateway::client::ClientError;

/// The destination of an export.
pub(super) enum Target {
    /// An image that QEMU serves.
    Disk(Disk),
    /// A raw image.
    File(File),
    /// A raw image of this many bytes, written to a pipe.
    Stream(File, u64),
}

impl Target {
    /// Writes all pieces, and flushes them.
    pub async fn write(self, pieces: Receiver<Piece>) -> Result<(), ClientError> {
        match self {
            Self::Disk(disk) => write_disk(disk, pieces).await,
            Self::File(file) => blocking(move || write_file(&file, pieces)).await,
            Self::Stream(stream, size) => blocking(move || write_stream(stream, size, pieces)).await,
        }
    }
}

async fn write_disk(mut disk: Disk, mut pieces: Receiver<Piece>) -> Result<(), ClientError> {
    let mut in_flight = 0;
    while let Some(piece) = pieces.recv().await {
        piece.send(&mut disk, &mut in_flight).await?;
    }
    flush(&mut disk, &mut in_flight).await?;
    disk.disconnect().await
}

fn write_file(file: &File, mut pieces: Receiver<Piece>) -> io::Result<()> {
    while let Some(piece) = pieces.blocking_recv() {
        for (offset, bytes) in piece.data() {
            file.write_all_at(bytes, offset)?;
        }
    }
    file.sync_all()
}

fn write_stream(mut stream: File, size: u64, mut pieces: Receiver<Piece>) -> io::Result<()> {
    let mut at = 0;
    while let Some(Piece { offset, bytes }) = pieces.blocking_recv() {
        write_zeroes(&mut stream, offset - at)?;
        stream.write_all(&bytes)?;
        at = offset + bytes.len() as u64;
    }
    write_zeroes(&mut stream, size - at)
}

fn write_zeroes(stream: &mut File, bytes: u64) -> io::Result<()> {
    let zeroes = vec![0; PIECE_BYTES.min(bytes) as usize];
    cut(std::iter::once(0..bytes)).try_for_each(|(_, length)| stream.write_all(&zeroes[..length as usize]))
}
