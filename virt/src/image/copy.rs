//! Copies the data of a disk: one end reads while the other writes. Holes are neither read nor written.

use super::source::Source;
use crate::Error;
use futures::TryFutureExt;
use std::ops::Range;
use tokio::sync::mpsc;
use xsan_env::net::Stream;
use xsan_gateway::client::{Client, ClientError};

/// A connection to a volume, or to an image that QEMU serves.
pub type Disk = Client<Stream>;

/// Most bytes of a piece: a volume stores whole rows of such writes at once.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// Requests under way on a connection.
pub(super) const REQUESTS: usize = 16;
/// Pieces between the two ends.
const PIECES: usize = 4;
/// What a volume stores at least.
const BLOCK: usize = 4096;

/// Some bytes, and where they are on the disk.
pub struct Piece {
    /// Where they start, in bytes.
    pub offset: u64,
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl Piece {
    /// Its blocks that are not zero, joined where they are neighbours.
    pub(super) fn data(&self) -> Vec<(u64, &[u8])> {
        let blocks = self.bytes.chunks(BLOCK).map(|block| *block == [0; BLOCK][..block.len()]);
        let (mut data, mut at) = (Vec::new(), 0);
        for run in blocks.collect::<Vec<bool>>().chunk_by(bool::eq) {
            let end = self.bytes.len().min(at + run.len() * BLOCK);
            if !run[0] {
                data.push((self.offset + at as u64, &self.bytes[at..end]));
            }
            at = end;
        }
        data
    }

    /// Writes its data, without waiting for the last replies.
    pub(super) async fn send(&self, disk: &mut Disk, in_flight: &mut usize) -> Result<(), ClientError> {
        for (offset, bytes) in self.data() {
            wait(disk, in_flight, REQUESTS - 1).await?;
            disk.send(disk.write_request(offset, bytes, 0)).await?;
            *in_flight += 1;
        }
        Ok(())
    }
}

/// Waits until at most `left` requests are in flight.
pub(super) async fn wait(disk: &mut Disk, in_flight: &mut usize, left: usize) -> Result<(), ClientError> {
    while *in_flight > left {
        disk.wait_any().await?.1.succeeded()?;
        *in_flight -= 1;
    }
    Ok(())
}

pub(super) async fn flush(disk: &mut Disk, in_flight: &mut usize) -> Result<(), ClientError> {
    wait(disk, in_flight, 0).await?;
    disk.flush().await
}

/// Passes these ranges to `write`. `on_read` receives the length of each piece, and `of_source` describes a failure to read.
pub(super) async fn copy<F: Future<Output = Result<(), Error>>>(
    source: Source,
    ranges: Vec<Range<u64>>,
    write: impl FnOnce(mpsc::Receiver<Piece>) -> F,
    on_read: impl Fn(u64),
    of_source: impl FnOnce(ClientError) -> Error,
) -> Result<(), Error> {
    let ((sender, mut read), (written, pieces)) = (mpsc::channel::<Piece>(PIECES), mpsc::channel(PIECES));
    let passing = async move {
        while let Some(piece) = read.recv().await {
            on_read(piece.bytes.len() as u64);
            if written.send(piece).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::try_join!(source.read(ranges, sender).map_err(of_source), passing, write(pieces)).map(drop)
}

pub(super) fn bytes_in(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Cuts ranges to the length of pieces: offsets and lengths.
pub(super) fn cut(ranges: impl IntoIterator<Item = Range<u64>>) -> impl Iterator<Item = (u64, u64)> {
    let pieces = |range: Range<u64>| {
        let end = range.end;
        range.step_by(PIECE_BYTES as usize).map(move |offset| (offset, PIECE_BYTES.min(end - offset)))
    };
    ranges.into_iter().flat_map(pieces)
}

/// Runs file I/O on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, ClientError> {
    let done = tokio::task::spawn_blocking(work).await;
    Ok(done.unwrap_or_else(|error| Err(std::io::Error::other(error)))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroes_are_no_data() {
        let mut bytes = vec![0; 6 * BLOCK + 10];
        for at in [BLOCK, 2 * BLOCK, 4 * BLOCK + 7, 6 * BLOCK + 9] {
            bytes[at] = 1;
        }
        let piece = Piece { offset: 1 << 20, bytes };
        let data: Vec<_> = piece.data().into_iter().map(|(at, bytes)| (at - (1 << 20), bytes.len())).collect();
        assert_eq!(data, [(4096, 2 * BLOCK), (4 * 4096, BLOCK), (6 * 4096, 10)]);
    }
}
