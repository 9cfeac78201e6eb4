//! The model: the exact content of a volume, a snapshot or a backup, and random changes to it. Pure.

use std::ops::Range;
use std::sync::LazyLock;
use xsan_types::Random;

pub const BLOCK: usize = 4096;
const SECTOR: usize = 512;
const WRITE_BYTES_MAX: usize = 2 << 20;
/// Is in all data that was only ever given to encrypted volumes, and therefore must be in no file.
pub const SECRET: &str = "XSAN-MIX-SECRET";

/// Copying from it is fast also without optimization.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::hashed(0);
    (0..2 * WRITE_BYTES_MAX / 8).flat_map(|_| random.word().to_le_bytes()).collect()
});

#[derive(Clone)]
pub struct Image {
    pub bytes: Vec<u8>,
    /// It has been encrypted since its creation.
    pub is_secret: bool,
}

#[derive(Clone)]
pub enum Change {
    Write {
        offset: usize,
        data: Vec<u8>,
        is_fua: bool,
    },
    Zero(Range<usize>),
    /// Of whole blocks, which then read as zeroes.
    Trim(Range<usize>),
}

impl Image {
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Write { offset, data, .. } => self.bytes[*offset..][..data.len()].copy_from_slice(data),
            Change::Zero(range) | Change::Trim(range) => self.bytes[range.clone()].fill(0),
        }
    }

    /// Compares bytes that were read at `offset`.
    pub fn compare(&self, offset: usize, found: &[u8]) -> Result<(), String> {
        let expected = self.bytes.get(offset..offset + found.len()).ok_or("it is larger than expected")?;
        let mut sectors = expected.chunks(SECTOR).zip(found.chunks(SECTOR)).enumerate();
        let Some((number, (expected, found))) = sectors.find(|(_, (expected, found))| expected != found) else {
            return Ok(());
        };
        let at = expected.iter().zip(found).take_while(|(expected, found)| expected == found).count();
        let show = |bytes: &[u8]| {
            bytes[at..].iter().take(32).flat_map(|byte| byte.escape_ascii()).map(char::from).collect::<String>()
        };
        Err(format!(
            "wrong data at byte {}: \"{}\" instead of \"{}\"",
            offset + number * SECTOR + at,
            show(found),
            show(expected)
        ))
    }

    /// Up to `count` changes in different blocks, so that their order does not matter.
    pub fn random_changes(&self, random: &mut Random, count: usize) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        let mut taken: Vec<Range<usize>> = Vec::new();
        for _ in 0..count {
            let range = self.random_range(random);
            let blocks = range.start / BLOCK * BLOCK..range.end.next_multiple_of(BLOCK);
            if taken.iter().any(|other| other.start < blocks.end && blocks.start < other.end) {
                continue;
            }
            taken.push(blocks.clone());
            changes.push(match random.index(10) {
                0 => Change::Zero(range),
                1 => Change::Trim(blocks),
                kind => Change::Write {
                    offset: range.start,
                    data: self.random_data(random, range.len()),
                    is_fua: kind == 2,
                },
            });
        }
        changes
    }

    /// Mostly small and aligned.
    pub fn random_range(&self, random: &mut Random) -> Range<usize> {
        let unit = if random.one_in(5) { SECTOR } else { BLOCK };
        let most = random.pick(&[BLOCK, BLOCK, BLOCK, 16 << 10, 64 << 10, 64 << 10, 256 << 10, WRITE_BYTES_MAX]);
        let start = random.index(self.bytes.len() / unit) * unit;
        start..self.bytes.len().min(start + unit * (1 + random.index(most / unit)))
    }

    /// Compressible or not. A label in each block makes it unique, and shows where wrong data came from.
    fn random_data(&self, random: &mut Random, bytes: usize) -> Vec<u8> {
        let mut data =
            if random.one_in(2) { vec![b'.'; bytes] } else { NOISE[random.index(WRITE_BYTES_MAX)..][..bytes].to_vec() };
        let (write, mark) = (random.word(), if self.is_secret { SECRET } else { "" });
        for (number, block) in data.chunks_mut(BLOCK).enumerate() {
            let label = format!("{write:016x}+{number} {mark}");
            block[..label.len()].copy_from_slice(label.as_bytes());
        }
        data
    }
}

/// Whether `found` is `images` after a prefix of the `changes`, each of which names its image. As after a power failure, the change
/// that was in flight may have reached only some of its blocks.
pub fn is_cut(mut images: Vec<Image>, changes: &[(usize, Change)], found: &[Vec<u8>]) -> bool {
    if images.iter().map(|image| &image.bytes).eq(found) {
        return true;
    }
    changes.iter().any(|(member, change)| {
        let before = images[*member].bytes.clone();
        images[*member].apply(change);
        images.iter().zip(found).enumerate().all(|(index, (image, found))| {
            let before = if index == *member { &before } else { &image.bytes };
            let mut blocks = found.chunks(BLOCK).zip(before.chunks(BLOCK).zip(image.bytes.chunks(BLOCK)));
            found.len() == before.len() && blocks.all(|(found, (old, new))| found == old || found == new)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_may_divide_only_its_last_change_and_only_between_blocks() {
        let write = |byte| (0, Change::Write { offset: 0, data: vec![byte; 2 * BLOCK], is_fua: false });
        let image = Image { bytes: vec![0; 2 * BLOCK], is_secret: false };
        let accepts = |halves: [u8; 4]| {
            let found = halves.map(|byte| vec![byte; BLOCK / 2]).concat();
            is_cut(vec![image.clone()], &[write(1), write(2)], &[found])
        };
        assert!(accepts([0, 0, 0, 0]) && accepts([1, 1, 0, 0]) && accepts([2, 2, 1, 1]) && accepts([2, 2, 2, 2]));
        assert!(!accepts([2, 2, 0, 0]) && !accepts([1, 0, 0, 0]));
    }

    #[test]
    fn the_changes_of_a_batch_commute_and_one_wrong_byte_is_found() {
        let mut forwards = Image { bytes: vec![0; 1 << 20], is_secret: false };
        let (mut backwards, changes) = (forwards.clone(), forwards.random_changes(&mut Random::hashed(1), 50));
        changes.iter().for_each(|change| forwards.apply(change));
        changes.iter().rev().for_each(|change| backwards.apply(change));
        assert_eq!(forwards.compare(0, &backwards.bytes), Ok(()));
        backwards.bytes[70_001] ^= 1;
        assert!(forwards.compare(BLOCK, &backwards.bytes[BLOCK..]).is_err_and(|error| error.contains("byte 70001")));
    }
}
