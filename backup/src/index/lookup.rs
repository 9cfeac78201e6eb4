//! The extents of a part in a form that can be searched. As stored, each depends on all before it.

use super::{Extent, Place};
use crate::format::Fault;
use crate::format::codec::{Reader, put};
use crate::format::part::PartReader;
use std::ops::Range;

/// A search decodes at most so many extents in vain.
const GROUP_EXTENTS: usize = 128;

/// Extents in order, about 8 bytes each.
pub struct Lookup {
    /// Varints: gap, blocks, and 0 for zeroes, or 1 + the sender and the position.
    bytes: Vec<u8>,
    /// For each group, the end of the extent before it, and its offset in `bytes`.
    groups: Vec<(u64, usize)>,
}

impl Lookup {
    /// All extents of `part`, which must lie in `range`.
    pub fn new(mut part: PartReader, range: Range<u64>) -> Result<Self, Fault> {
        let (mut bytes, mut groups, mut end) = (Vec::new(), Vec::new(), 0);
        for number in 0usize.. {
            let Some(extent) = part.next()? else { break };
            if extent.first < range.start || extent.end() > range.end {
                return Err(Fault::Value("an order"));
            }
            if number.is_multiple_of(GROUP_EXTENTS) {
                groups.push((end, bytes.len()));
            }
            put(&mut bytes, &(extent.first - end, extent.count));
            match extent.place {
                Place::Zeroes => put(&mut bytes, &0_u64),
                Place::Packs { sender, position } => put(&mut bytes, &(u64::from(sender) + 1, position)),
                Place::Lost => return Err(Fault::Content),
            }
            end = extent.end();
        }
        bytes.shrink_to_fit();
        Ok(Self { bytes, groups })
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.bytes.capacity() + self.groups.capacity() * size_of::<(u64, usize)>()
    }

    /// The extents in `range`, which must not be empty, cut to it.
    pub fn within(&self, range: Range<u64>) -> impl Iterator<Item = Extent> {
        let Range { start: from, end: until } = range;
        let group = self.groups.partition_point(|&(end, _)| end <= from).saturating_sub(1);
        let (mut end, offset) = self.groups.get(group).copied().unwrap_or_default();
        let mut reader = Reader(&self.bytes[offset..]);
        let extents = std::iter::from_fn(move || {
            let mut next = || reader.read::<u64>().ok();
            let (first, count) = (end + next()?, next()?);
            let place = match next()?.checked_sub(1) {
                None => Place::Zeroes,
                Some(sender) => Place::Packs { sender: sender as u32, position: next()? },
            };
            end = first + count;
            Some(Extent { first, count, place })
        });
        let extents = extents.skip_while(move |it| it.end() <= from).take_while(move |it| it.first < until);
        extents.map(move |extent| extent.cut(extent.first.max(from), extent.end().min(until)))
    }
}
