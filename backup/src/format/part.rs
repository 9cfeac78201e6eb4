//! Parts of runs: extents, each as the difference to what one would expect, three or four bytes for a changed block.

use super::codec::{Reader, put};
use super::compression::{METHOD_BYTES, compress, decompress};
use super::guard::{Guarded, HEADER_BYTES, Kind, RepositoryKey, SALT_BYTES, TAG_BYTES};
use super::{Fault, name};
use crate::format::name::BackupId;
use crate::index::{Extent, LBA_END, Place};
use std::sync::Arc;

/// A part ends with the extent that makes it this long: few requests, and little memory for a dozen runs that are merged.
pub const PART_BYTES: usize = 2 << 20;
/// Longest extent: four varints.
const EXTENT_BYTES_MAX: usize = 40;
/// Longest part as it is stored.
pub const STORED_PART_BYTES_MAX: u64 = (HEADER_BYTES + METHOD_BYTES + PART_BYTES + EXTENT_BYTES_MAX + TAG_BYTES) as u64;

/// No position is greater: sums cannot wrap.
const POSITION_END: u64 = 1 << 48;

/// The extents of a part while it is written. Senders are numbers of the run's own list.
#[derive(Default)]
pub struct PartWriter {
    bytes: Vec<u8>,
    end: u64,
    /// Where the next extent of each sender would lie if nothing was left out.
    expected: Vec<u64>,
}

impl PartWriter {
    /// Adds an extent behind all others. Those of a sender lie in the same order in its packs: another one is no writer's.
    pub fn add(&mut self, extent: &Extent) -> Result<(), Fault> {
        put(&mut self.bytes, &(extent.first - self.end, extent.count));
        match extent.place {
            Place::Zeroes => put(&mut self.bytes, &0_u64),
            Place::Packs { sender, position } => {
                let sender = sender as usize;
                if self.expected.len() <= sender {
                    self.expected.resize(sender + 1, 0);
                }
                let skipped = position.checked_sub(self.expected[sender]).ok_or(Fault::Value("an order"))?;
                put(&mut self.bytes, &(sender as u64 + 1, skipped));
                self.expected[sender] = position + extent.count;
            }
            Place::Lost => return Err(Fault::Content),
        }
        self.end = extent.end();
        Ok(())
    }

    /// Whether another part must begin.
    pub fn is_full(&self) -> bool {
        self.bytes.len() >= PART_BYTES
    }

    /// The extents as bytes.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

/// A part as it is stored.
pub fn encode(key: &RepositoryKey, id: BackupId, number: u32, salt: [u8; SALT_BYTES], extents: &[u8]) -> Vec<u8> {
    let capacity = extents.len() + METHOD_BYTES + TAG_BYTES;
    let mut object = Guarded::new(key, Kind::Part, &name::part(id, number), salt, capacity);
    object.piece(0, |into| compress(extents, true, into));
    object.finish()
}

/// The extents of a stored part, one by one, since decoded they would take ten times the memory.
pub struct PartReader {
    bytes: Vec<u8>,
    at: usize,
    end: u64,
    expected: Vec<u64>,
    /// For each sender of the run its number in this operation.
    senders: Arc<[u32]>,
}

impl PartReader {
    /// Checks a stored part.
    pub fn new(
        key: &RepositoryKey,
        id: BackupId,
        number: u32,
        mut object: Vec<u8>,
        senders: Arc<[u32]>,
    ) -> Result<Self, Fault> {
        let opened = key.open(Kind::Part, &name::part(id, number), &object)?;
        let bytes = decompress(opened.unlock(0, &mut object[HEADER_BYTES..])?, PART_BYTES + EXTENT_BYTES_MAX)?;
        Ok(Self { bytes, at: 0, end: 0, expected: vec![0; senders.len()], senders })
    }

    /// The next extent; `None` behind the last.
    pub fn next(&mut self) -> Result<Option<Extent>, Fault> {
        let rest = &self.bytes[self.at..];
        if rest.is_empty() {
            return Ok(None);
        }
        let mut reader = Reader(rest);
        let (gap, count, tag): (u64, u64, u32) = reader.read()?;
        let first = self.end.checked_add(gap).filter(|&first| first < LBA_END).ok_or(Fault::Value("an extent"))?;
        if count == 0 || count > LBA_END - first {
            return Err(Fault::Value("an extent"));
        }
        let place = match tag.checked_sub(1) {
            None => Place::Zeroes,
            Some(sender) => {
                let skipped = reader.read()?;
                let expected = self.expected.get_mut(sender as usize).ok_or(Fault::Value("a sender"))?;
                let position = expected.checked_add(skipped).filter(|&position| position < POSITION_END - count);
                let position = position.ok_or(Fault::Value("a position"))?;
                *expected = position + count;
                Place::Packs { sender: self.senders[sender as usize], position }
            }
        };
        self.at = self.bytes.len() - reader.0.len();
        self.end = first + count;
        Ok(Some(Extent { first, count, place }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: RepositoryKey = RepositoryKey { id: 1, secret: [0; 32], encrypts: false };
    const ID: BackupId = BackupId(5);

    fn packs(first: u64, count: u64, sender: u32, position: u64) -> Extent {
        Extent { first, count, place: Place::Packs { sender, position } }
    }

    fn read(extents: &[u8]) -> Result<Vec<Extent>, Fault> {
        let object = encode(&KEY, ID, 3, [0; SALT_BYTES], extents);
        let mut reader = PartReader::new(&KEY, ID, 3, object, Arc::new([10, 11]))?;
        std::iter::from_fn(|| reader.next().transpose()).collect()
    }

    #[test]
    fn extents_come_back() {
        let zeroes = Extent { first: 9, count: 1 << 40, place: Place::Zeroes };
        let extents = [packs(0, 3, 1, 0), packs(3, 1, 0, 8192), zeroes, packs(LBA_END - 2, 2, 1, 7)];
        let mut writer = PartWriter::default();
        extents.iter().for_each(|extent| writer.add(extent).unwrap());
        let expected = [packs(0, 3, 11, 0), packs(3, 1, 10, 8192), zeroes, packs(LBA_END - 2, 2, 11, 7)];
        assert_eq!(read(&writer.finish()).unwrap(), expected);
    }

    #[test]
    fn a_changed_block_takes_four_bytes() {
        let mut writer = PartWriter::default();
        (0..1000).for_each(|number| writer.add(&packs(number * 100 + number % 7, 1, 0, number)).unwrap());
        assert!(writer.finish().len() <= 4000);
    }

    proptest::proptest! {
        #[test]
        fn whatever_is_told_lies_in_a_volume(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
            let extents = read(&bytes).unwrap_or_default();
            assert!(extents.is_sorted_by(|one, next| one.end() <= next.first));
            assert!(extents.last().is_none_or(|last| last.end() <= LBA_END));
        }
    }

    #[test]
    fn extents_that_cannot_be_are_refused() {
        for bytes in [
            &[0, 0, 0][..],                                       // no block
            &[0, 1, 3, 0],                                        // a sender that the run does not have
            &[0, 1, 1],                                           // cut short
            &[0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f, 0],    // behind the last block
            &[0, 1, 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f], // a position behind all packs
        ] {
            assert!(read(bytes).is_err(), "{bytes:?}");
        }
    }
}
