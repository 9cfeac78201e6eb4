//! The hash of a shard that grows in small pieces.
//!
//! BLAKE3 uses its widest SIMD path only for large inputs that begin at a multiple of their size. The pieces of bands are neither,
//! so they are collected into units first, which costs much less than it saves.

use xsan_env::{BufMut, BufPool};
use xsan_types::UNIT_BYTES;

const UNIT: usize = UNIT_BYTES as usize;

/// A BLAKE3 hasher that takes whole units.
#[derive(Default)]
pub(crate) struct ShardHasher {
    hasher: blake3::Hasher,
    /// An incomplete unit, and the number of bytes in it.
    partial: Option<(BufMut, usize)>,
}

impl ShardHasher {
    pub(crate) fn update(&mut self, mut bytes: &[u8], buffers: &BufPool) {
        while !bytes.is_empty() {
            if self.partial.is_none() && bytes.len() >= UNIT {
                let (units, rest) = bytes.split_at(bytes.len() / UNIT * UNIT);
                self.hasher.update(units);
                bytes = rest;
                continue;
            }
            let (unit, filled) = self.partial.get_or_insert_with(|| (buffers.get(UNIT), 0));
            let (head, rest) = bytes.split_at(bytes.len().min(UNIT - *filled));
            unit[*filled..*filled + head.len()].copy_from_slice(head);
            (*filled, bytes) = (*filled + head.len(), rest);
            if *filled == UNIT {
                self.hasher.update(unit);
                self.partial = None;
            }
        }
    }

    pub(crate) fn finalize(&self) -> [u8; 32] {
        let rest = self.partial.as_ref().map_or(&[][..], |(unit, filled)| &unit[..*filled]);
        self.hasher.clone().update(rest).finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_that_of_the_concatenation_and_is_fed_whole_units() {
        let bytes: Vec<u8> = (0..5 * UNIT + 4096).map(|at| (at % 251) as u8).collect();
        for piece in [4096, 3 * 4096, UNIT, 2 * UNIT + 4096] {
            let (mut hasher, buffers) = (ShardHasher::default(), BufPool::new(0, 0));
            for piece in bytes.chunks(piece) {
                hasher.update(piece, &buffers);
                assert!(hasher.hasher.count().is_multiple_of(UNIT_BYTES));
            }
            assert_eq!(hasher.finalize(), *blake3::hash(&bytes).as_bytes());
        }
    }
}
