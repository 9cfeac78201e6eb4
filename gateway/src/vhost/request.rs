//! What a guest asks of a disk (virtio 1.1, section 5.2.6).

use super::memory::{Outside, Ram};
use super::queue::{Chain, Piece};
use crate::export::ReadPiece;
use xsan_env::{Buf, BufPool};

pub(super) const SECTOR: u64 = 512;
/// Longest read or write.
const DATA_BYTES_MAX: u64 = 32 << 20;
/// Ranges of one discard.
pub(super) const RANGES_MAX: usize = 16;
const HEADER_BYTES: usize = 16;
const RANGE_BYTES: usize = 16;
const IDENTITY_BYTES: usize = 20;

/// What a guest is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Status {
    Done = 0,
    Failed = 1,
    NotSupported = 2,
}

/// Bytes of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Range {
    pub offset: u64,
    pub length: u64,
}

#[derive(Debug)]
pub(super) enum Asked {
    Read(Range),
    Write(u64, Buf),
    Flush,
    Trim(Vec<Range>),
    Zero(Vec<Range>),
    Identity,
}

fn total(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| u64::from(piece.bytes)).sum()
}

/// Copies from a place in these pieces on.
fn read(ram: &Ram, pieces: &[Piece], mut skip: u64, mut into: &mut [u8]) -> Result<(), Outside> {
    for piece in pieces {
        let bytes = u64::from(piece.bytes);
        if skip >= bytes {
            skip -= bytes;
            continue;
        }
        let count = usize::try_from(bytes - skip).map_err(|_| Outside)?.min(into.len());
        let (now, later) = into.split_at_mut(count);
        ram.read(piece.guest.wrapping_add(skip), now)?;
        (into, skip) = (later, 0);
        if into.is_empty() {
            return Ok(());
        }
    }
    if into.is_empty() { Ok(()) } else { Err(Outside) }
}

impl Asked {
    /// Bytes of memory that it needs.
    pub(super) fn bytes(chain: &Chain) -> u64 {
        (total(&chain.asked) + total(&chain.answer)).min(DATA_BYTES_MAX)
    }

    /// Bytes of the disk that it reads or writes. What is shorter than a sector says which ranges are trimmed.
    pub(super) fn moves(chain: &Chain) -> u64 {
        let data = (total(&chain.asked) + total(&chain.answer)).saturating_sub(HEADER_BYTES as u64);
        // A longer request fails without moving anything, and must not use up the volume's bandwidth.
        data.min(DATA_BYTES_MAX) / SECTOR * SECTOR
    }

    /// Reads a request to a disk of `size` bytes.
    ///
    /// # Errors
    /// [`Outside`]: the guest cannot be answered at all.
    pub(super) fn parse(ram: &Ram, chain: &Chain, size: u64, pool: &BufPool) -> Result<Result<Self, Status>, Outside> {
        let mut header = [0; HEADER_BYTES];
        read(ram, &chain.asked, 0, &mut header)?;
        let [k0, k1, k2, k3, _, _, _, _, sector @ ..] = header;
        let offset = u64::from_le_bytes(sector).saturating_mul(SECTOR);
        let is_inside = |range: &Range| range.offset.checked_add(range.length).is_some_and(|end| end <= size);
        let data = total(&chain.asked) - HEADER_BYTES as u64;
        let space = total(&chain.answer).checked_sub(1).ok_or(Outside)?;
        Ok(match u32::from_le_bytes([k0, k1, k2, k3]) {
            0 if space <= DATA_BYTES_MAX && is_inside(&Range { offset, length: space }) => {
                Ok(Self::Read(Range { offset, length: space }))
            }
            1 if data <= DATA_BYTES_MAX && is_inside(&Range { offset, length: data }) => {
                let mut buffer = pool.get(data as usize);
                read(ram, &chain.asked, HEADER_BYTES as u64, &mut buffer)?;
                Ok(Self::Write(offset, buffer.freeze()))
            }
            0 | 1 => Err(Status::Failed),
            4 => Ok(Self::Flush),
            8 => Ok(Self::Identity),
            kind @ (11 | 13) => {
                let mut ranges = vec![0; (data as usize).min(RANGES_MAX * RANGE_BYTES)];
                read(ram, &chain.asked, HEADER_BYTES as u64, &mut ranges)?;
                let ranges: Vec<Range> = ranges.as_chunks::<RANGE_BYTES>().0.iter().map(|bytes| range(bytes)).collect();
                match ranges.len() * RANGE_BYTES == data as usize && ranges.iter().all(is_inside) {
                    true if kind == 11 => Ok(Self::Trim(ranges)),
                    true => Ok(Self::Zero(ranges)),
                    false => Err(Status::Failed),
                }
            }
            _ => Err(Status::NotSupported),
        })
    }
}

/// Sector, number of sectors, flags.
fn range(bytes: &[u8]) -> Range {
    let word = |from: usize, to: usize| bytes[from..to].iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
    Range { offset: word(0, 8).saturating_mul(SECTOR), length: word(8, 12) * SECTOR }
}

/// The text that a disk calls itself by: the same as over NBD (`xsan virt xml`), where it is the volume's number.
pub(super) fn identity(key: &str) -> Buf {
    let mut text = format!("xsan-{}", key.trim_start_matches('v')).into_bytes();
    text.resize(IDENTITY_BYTES, 0);
    Buf::copied(&text)
}

/// Gives the guest what it has read, and how it went. Answers how many bytes were written.
pub(super) fn answer(ram: &Ram, chain: &Chain, status: Status, data: &[ReadPiece]) -> Result<u32, Outside> {
    const ZEROES: [u8; 4096] = [0; 4096];
    let mut space =
        Output { ram, pieces: &chain.answer, done: 0, left: total(&chain.answer).checked_sub(1).ok_or(Outside)? };
    let mut written = 0;
    for piece in data {
        written += match piece {
            ReadPiece::Data(bytes) => space.write(bytes)?,
            ReadPiece::Hole(length) => {
                let mut left = *length;
                while left > 0 && space.left > 0 {
                    left -= space.write(&ZEROES[..ZEROES.len().min(left as usize)])?;
                }
                length - left
            }
        };
    }
    let last = chain.answer.iter().rfind(|piece| piece.bytes > 0).ok_or(Outside)?;
    ram.write(last.guest.wrapping_add(u64::from(last.bytes) - 1), &[status as u8])?;
    Ok(u32::try_from(written + 1).unwrap_or(u32::MAX))
}

/// Where data of an answer goes.
struct Output<'a> {
    ram: &'a Ram,
    pieces: &'a [Piece],
    /// Of the first piece.
    done: u32,
    left: u64,
}

impl Output<'_> {
    /// Answers how much of it had space.
    fn write(&mut self, mut from: &[u8]) -> Result<u64, Outside> {
        let before = self.left;
        while !from.is_empty() && self.left > 0 {
            let Some(piece) = self.pieces.first() else { break };
            let count = (u64::from(piece.bytes - self.done)).min(self.left).min(from.len() as u64) as usize;
            self.ram.write(piece.guest.wrapping_add(u64::from(self.done)), &from[..count])?;
            (from, self.left, self.done) = (&from[count..], self.left - count as u64, self.done + count as u32);
            if self.done == piece.bytes {
                (self.pieces, self.done) = (&self.pieces[1..], 0);
            }
        }
        Ok(before - self.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_request_is_charged_no_more_than_the_longest_valid_one() {
        let charged = |bytes| Asked::moves(&Chain { asked: vec![Piece { guest: 0, bytes }], ..Chain::default() });
        assert_eq!([1, 16 + 4096, u32::MAX].map(charged), [0, 4096, DATA_BYTES_MAX]);
    }
}
