//! Finds the sector size of a disk, and how long it must be, by its partition table or file system. Nothing else records the
//! length of a raw image.

use super::format::{HEAD_BYTES, big, little};
use std::collections::BTreeMap;

const SECTOR: u64 = 512;
pub(super) const LARGE_SECTOR: u64 = 4096;
/// The type of the only MBR partition on a disk that has a GPT.
const PROTECTIVE: u8 = 0xee;

/// What a disk says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    /// The logical sector size with which it was partitioned.
    pub sector: u64,
    /// The length that it must have at least, in bytes.
    pub end: u64,
    /// What ends there.
    pub last: &'static str,
}

/// The parts of a disk that reveal its layout.
pub(super) struct Survey {
    pub head: Vec<u8>,
    /// An MBR does not record the sector size. These are the places where its partitions begin with either size.
    samples: BTreeMap<u64, Vec<u8>>,
}

impl Survey {
    /// For a disk that begins with `head`.
    pub fn new(head: Vec<u8>) -> Self {
        let starts = mbr(&head).into_iter().filter(|partition| partition.kind != PROTECTIVE);
        let offsets = starts.flat_map(|partition| [partition.start * SECTOR, partition.start * LARGE_SECTOR]);
        Self { samples: offsets.map(|offset| (offset, Vec::new())).collect(), head }
    }

    /// Where it needs [`HEAD_BYTES`] bytes, if the disk has them.
    pub fn wanted(&self) -> Vec<u64> {
        self.samples.keys().copied().collect()
    }

    /// Takes what it needs from some bytes of the disk. They must come in the order of their offsets.
    pub fn feed(&mut self, offset: u64, bytes: &[u8]) {
        for (start, sample) in &mut self.samples {
            let skipped = (start + sample.len() as u64).checked_sub(offset);
            let rest = skipped.and_then(|skipped| bytes.get(usize::try_from(skipped).ok()?..)).unwrap_or_default();
            sample.extend(rest.iter().take(HEAD_BYTES as usize - sample.len()));
        }
    }

    /// `None`: it has no valid partition table, and no known file system.
    pub fn layout(&self) -> Option<Layout> {
        let (partitions, last) = (mbr(&self.head), "last partition");
        if partitions.iter().any(|partition| partition.kind == PROTECTIVE) {
            let layout = |sector| Some(Layout { sector, end: gpt_end(&self.head, sector)?, last });
            return layout(SECTOR).or_else(|| layout(LARGE_SECTOR));
        }
        let Some(sectors) = partitions.iter().map(|partition| partition.start + partition.length).max() else {
            return Some(Layout { sector: SECTOR, end: file_system_bytes(&self.head)?, last: "file system" });
        };
        let recognized = |sector: u64| {
            let samples = partitions.iter().filter_map(|partition| self.samples.get(&(partition.start * sector)));
            samples.filter(|sample| has_signature(sample)).count()
        };
        let sector = if recognized(LARGE_SECTOR) > recognized(SECTOR) { LARGE_SECTOR } else { SECTOR };
        Some(Layout { sector, end: sectors * sector, last })
    }
}

/// Whether a disk can begin like this. Most file systems and volume managers leave the first sector empty.
pub(super) fn is_like_a_disk(head: &[u8]) -> bool {
    head.iter().take(SECTOR as usize).all(|byte| *byte == 0) || has(head, 510, b"\x55\xaa") || has_signature(head)
}

/// In sectors.
struct Partition {
    kind: u8,
    start: u64,
    length: u64,
}

fn mbr(head: &[u8]) -> Vec<Partition> {
    let table = head.get(446..510).filter(|_| has(head, 510, b"\x55\xaa")).unwrap_or_default();
    // The boot sector of a file system has the same signature, and code in place of the table.
    if table.as_chunks::<16>().0.iter().any(|entry| entry[0] & 0x7f != 0) {
        return Vec::new();
    }
    let partition = |entry: &[u8; 16]| {
        Some(Partition { kind: entry[4], start: little(entry, 8, 4)?, length: little(entry, 12, 4)? })
    };
    table.as_chunks::<16>().0.iter().filter(|entry| entry[4] != 0).filter_map(partition).collect()
}

/// The backup table at the end of the disk is not required: images are often cut after their last partition on purpose.
fn gpt_end(head: &[u8], sector: u64) -> Option<u64> {
    let header = head.get(sector as usize..).filter(|header| header.starts_with(b"EFI PART"))?;
    let (count, size) = (little(header, 80, 4)? as usize, little(header, 84, 4).filter(|size| *size >= 128)? as usize);
    let start = usize::try_from(little(header, 72, 8)?.checked_mul(sector)?).ok()?;
    let used =
        head.get(start..).unwrap_or_default().chunks_exact(size).take(count).filter(|entry| entry[..16] != [0; 16]);
    let ends = used.filter_map(|entry| little(entry, 40, 8)?.checked_add(1));
    // The first usable sector counts too, because the image may end within the table.
    ends.chain(little(header, 40, 8)).max()?.checked_mul(sector)
}

/// The size of an ext2 to ext4, XFS, Btrfs or NTFS file system on this device.
fn file_system_bytes(head: &[u8]) -> Option<u64> {
    if has(head, 0, b"XFSB") {
        big(head, 4, 4)?.checked_mul(big(head, 8, 8)?)
    } else if has(head, 3, b"NTFS    ") {
        little(head, 11, 2)?.checked_mul(little(head, 40, 8)?)
    } else if has(head, 1080, b"\x53\xef") && little(head, 1048, 4)? <= 6 {
        let has_64_bits = little(head, 1120, 4)? & 0x80 != 0;
        let high = if has_64_bits { little(head, 1360, 4)? } else { 0 };
        (high << 32 | little(head, 1028, 4)?).checked_mul(1024 << little(head, 1048, 4)?)
    } else if has(head, 0x10040, b"_BHRfS_M") {
        little(head, 0x100d1, 8)
    } else {
        None
    }
}

/// Whether a file system, an encrypted or logical volume, or swap space begins here.
fn has_signature(head: &[u8]) -> bool {
    let others: [(usize, &[u8]); 7] = [
        (54, b"FAT1"),
        (82, b"FAT32"),
        (3, b"EXFAT"),
        (3, b"-FVE-FS-"),
        (0, b"LUKS\xba\xbe"),
        (512, b"LABELONE"),
        (4086, b"SWAPSPACE2"),
    ];
    file_system_bytes(head).is_some() || others.iter().any(|(at, signature)| has(head, *at, signature))
}

fn has(bytes: &[u8], at: usize, signature: &[u8]) -> bool {
    bytes.get(at..).is_some_and(|rest| rest.starts_with(signature))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNATURE: (usize, &[u8]) = (510, b"\x55\xaa");

    /// The sector size and the end of a disk that is read in small pieces.
    fn layout(parts: &[(usize, &[u8])]) -> Option<(u64, u64)> {
        let mut disk = vec![0; 2 << 20];
        parts.iter().for_each(|(at, bytes)| disk[*at..at + bytes.len()].copy_from_slice(bytes));
        let mut survey = Survey::new(disk[..HEAD_BYTES as usize].to_vec());
        (0..).step_by(1000).zip(disk.chunks(1000)).for_each(|(offset, bytes)| survey.feed(offset, bytes));
        survey.layout().map(|layout| (layout.sector, layout.end))
    }

    #[test]
    fn the_sector_size_of_an_mbr_is_found_by_its_file_systems() {
        let entry: (usize, &[u8]) = (446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0]);
        assert_eq!(layout(&[entry]), None);
        assert_eq!(layout(&[entry, SIGNATURE]), Some((512, 768 * 512)));
        let small: (usize, &[u8]) = (256 * 512, b"XFSB");
        let large: (usize, &[u8]) = (256 * 4096 + 1080, b"\x53\xef");
        assert_eq!(layout(&[entry, SIGNATURE, large]), Some((4096, 768 * 4096)));
        assert_eq!(layout(&[entry, SIGNATURE, small, large]), Some((512, 768 * 512)));
        assert_eq!(layout(&[entry, SIGNATURE, (462, b"N")]), None, "boot code");
    }

    #[test]
    fn the_last_partition_of_a_gpt_is_found_with_either_sector_size() {
        for sector in [512, 4096] {
            let header: [(usize, &[u8]); 5] = [
                SIGNATURE,
                (450, &[PROTECTIVE]),
                (sector, b"EFI PART"),
                (sector + 40, &[34]),
                (sector + 72, &[2, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0, 0, 128]),
            ];
            let entry: [(usize, &[u8]); 2] = [(2 * sector + 128, &[1]), (2 * sector + 128 + 40, &[99])];
            let sector = sector as u64;
            assert_eq!(layout(&header), Some((sector, 34 * sector)));
            assert_eq!(layout(&[&header[..], &entry[..]].concat()), Some((sector, 100 * sector)));
        }
    }

    #[test]
    fn a_file_system_without_a_partition_table_gives_the_length() {
        let end = |parts: &[(usize, &[u8])]| layout(parts).map(|(_, end)| end);
        assert_eq!(end(&[(1028, &[9]), (1048, &[2]), (1080, b"\x53\xef")]), Some(9 * 4096));
        assert_eq!(end(&[(0, b"XFSB\0\0\x10\0\0\0\0\0\0\0\0\x09")]), Some(9 * 4096));
        assert_eq!(end(&[(3, b"NTFS    \0\x02"), (40, &[9]), SIGNATURE]), Some(9 * 512));
        assert_eq!(end(&[(0x10040, b"_BHRfS_M"), (0x100d1, &[0, 9])]), Some(9 * 256));
    }
}
