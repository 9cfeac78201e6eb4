//! Recognizes what a disk holds from its first and last MiB. No I/O.
//!
//! Any data in the first MiB makes a disk unusable. At the end only known signatures do, because a disk whose start was wiped
//! for reuse still has old data there.

use xsan_node::format::{SUPERBLOCK_OFFSETS, Superblock, Unreadable};
use xsan_types::{ClusterId, DeviceId};

/// Bytes that are examined at each end of a disk.
pub const END_BYTES: u64 = 1 << 20;

const SECTOR: u64 = 512;
const KIB: u64 = 1 << 10;
const MD_MAGIC: u32 = 0xa92b_4efc;
const MD: &str = "a Linux software RAID (md) member";
const GPT: &str = "a GPT partition table";
const ZFS: &str = "a ZFS pool member";
const ZFS_LABEL_BYTES: u64 = 256 * KIB;

/// Offset, magic and description. The first match counts, so the weak MBR signature comes last.
const AT_START: &[(u64, &[u8], &str)] = &[
    (0, &MD_MAGIC.to_le_bytes(), MD),
    (4096, &MD_MAGIC.to_le_bytes(), MD),
    (0, b"LUKS\xba\xbe", "a LUKS encrypted volume"),
    (536, b"LVM2 001", "an LVM physical volume"),
    (0, b"bluestore block device", "a Ceph OSD"),
    (0, b"XFSB", "an XFS file system"),
    (0, b"QFI\xfb", "a qcow2 image"),
    (3, b"NTFS    ", "an NTFS file system"),
    (64 * KIB + 64, b"_BHRfS_M", "a Btrfs file system"),
    (4096 - 10, b"SWAPSPACE2", "swap space"),
    (64 * KIB - 10, b"SWAPSPACE2", "swap space"),
    (SECTOR, b"EFI PART", GPT),
    (4096, b"EFI PART", GPT),
    (1080, b"\x53\xef", "an ext2, ext3 or ext4 file system"),
    (510, b"\x55\xaa", "an MBR partition table or a boot sector"),
];

/// Distance from the end of the disk, magic and description.
const AT_END: &[(u64, &[u8], &str)] = &[
    (SECTOR, b"EFI PART", "a backup GPT partition table"),
    (4096, b"EFI PART", "a backup GPT partition table"),
    (2 * SECTOR, b"Intel Raid ISM Cfg Sig. ", "an Intel firmware RAID member"),
    (2 * 4096, b"Intel Raid ISM Cfg Sig. ", "an Intel firmware RAID member"),
    (SECTOR, b"\xde\x11\xde\x11", "a DDF RAID member"),
    (SECTOR, b"\x11\xde\x11\xde", "a DDF RAID member"),
    (257 * SECTOR, b"\xde\x11\xde\x11", "a DDF RAID member"),
    (SECTOR, b"$XIDE$", "an LSI firmware RAID member"),
    (2 * SECTOR, b"NVIDIA  ", "an NVIDIA firmware RAID member"),
    (63 * SECTOR, b"Promise Technology, Inc.", "a Promise firmware RAID member"),
    (4096 - 60, b"\x83\x74\x02\x6b", "a DRBD device"),
    (4096 - 60, b"\x83\x74\x02\x6c", "a DRBD device"),
    (4096 - 60, b"\x83\x74\x02\x6d", "a DRBD device"),
];

/// What a disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Nothing.
    Blank,
    /// An XSAN device.
    Device {
        /// Its cluster.
        cluster: ClusterId,
        /// Its id.
        device: DeviceId,
    },
    /// An XSAN device whose superblocks are damaged, overwritten or of a newer format.
    UnreadableDevice,
    /// A known format of other software.
    Known(&'static str),
    /// Unrecognized data in the first MiB.
    Unknown,
}

/// Both ends of a disk: up to [`END_BYTES`] each.
pub struct Ends<'a> {
    /// Size of the disk.
    pub bytes: u64,
    /// Its first bytes.
    pub head: &'a [u8],
    /// Its last bytes.
    pub tail: &'a [u8],
}

impl Ends<'_> {
    /// What the disk holds.
    pub fn content(&self) -> Content {
        let superblocks = SUPERBLOCK_OFFSETS.map(|offset| self.from(offset).map(Superblock::decode));
        if let Some(block) = superblocks.iter().flatten().flatten().next() {
            return Content::Device { cluster: block.cluster, device: block.device };
        }
        if xsan_node::stamp::is_in(self.head)
            || superblocks.iter().flatten().any(|block| !matches!(block, Err(Unreadable::Absent)))
        {
            return Content::UnreadableDevice;
        }
        // The end comes first: a RAID 1 member also shows the file system of its array.
        let at_end = self.signature_at_end().filter(|_| !self.has(SECTOR, b"EFI PART") && !self.has(4096, b"EFI PART"));
        let at_start = || AT_START.iter().find(|(offset, magic, _)| self.has(*offset, magic)).map(|(.., name)| *name);
        match at_end.or_else(at_start).or_else(|| self.has_zfs_label(0).then_some(ZFS)) {
            Some(name) => Content::Known(name),
            None if self.head.iter().any(|byte| *byte != 0) => Content::Unknown,
            None => Content::Blank,
        }
    }

    /// The format whose signature is in the last MiB.
    pub fn signature_at_end(&self) -> Option<&'static str> {
        let before_end = |alignment: u64, distance: u64| (self.bytes / alignment * alignment).checked_sub(distance);
        // Versions 0.90 and 1.0. The first is in the byte order of the machine that wrote it.
        let md = [before_end(64 * KIB, 64 * KIB), before_end(4 * KIB, 8 * KIB)];
        let is_md = |offset| self.has(offset, &MD_MAGIC.to_le_bytes()) || self.has(offset, &MD_MAGIC.to_be_bytes());
        if md.into_iter().flatten().any(is_md) {
            return Some(MD);
        }
        let labels = [1, 2].map(|labels| before_end(ZFS_LABEL_BYTES, labels * ZFS_LABEL_BYTES));
        if labels.into_iter().flatten().any(|label| self.has_zfs_label(label)) {
            return Some(ZFS);
        }
        let is_there = |distance, magic| before_end(SECTOR, distance).is_some_and(|offset| self.has(offset, magic));
        AT_END.iter().find(|(distance, magic, _)| is_there(*distance, magic)).map(|(.., name)| *name)
    }

    /// The second half of a label is a ring of uberblocks.
    fn has_zfs_label(&self, label: u64) -> bool {
        const MAGIC: u64 = 0x00ba_b10c;
        let mut slots = (128..256).map(|slot| label + slot * KIB);
        slots.any(|offset| self.has(offset, &MAGIC.to_le_bytes()) || self.has(offset, &MAGIC.to_be_bytes()))
    }

    fn has(&self, offset: u64, magic: &[u8]) -> bool {
        self.from(offset).is_some_and(|bytes| bytes.starts_with(magic))
    }

    /// The known bytes from `offset` on.
    fn from(&self, offset: u64) -> Option<&[u8]> {
        match offset.checked_sub(self.bytes.saturating_sub(self.tail.len() as u64)) {
            Some(inside) => self.tail.get(usize::try_from(inside).ok()?..),
            None => self.head.get(usize::try_from(offset).ok()?..),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Not a multiple of any alignment but the sector's.
    const BYTES: u64 = (100 << 20) + 5 * 4096 + 3 * 512;

    fn content(marks: &[(u64, &[u8])]) -> Content {
        let (mut head, mut tail) = (vec![0; 1 << 20], vec![0; 1 << 20]);
        for (offset, magic) in marks {
            let (end, at) = match offset.checked_sub(BYTES - END_BYTES) {
                Some(inside) => (&mut tail, inside),
                None => (&mut head, *offset),
            };
            end[at as usize..][..magic.len()].copy_from_slice(magic);
        }
        Ends { bytes: BYTES, head: &head, tail: &tail }.content()
    }

    #[test]
    fn signatures_are_found_at_both_ends_and_other_data_at_the_end_does_not_count() {
        let (md, aligned) = (MD_MAGIC.to_le_bytes(), 100 << 20);
        assert_eq!(content(&[(aligned - 65536, &md)]), Content::Known(MD));
        assert_eq!(content(&[(aligned + 3 * 4096, &md), (1080, b"\x53\xef")]), Content::Known(MD));
        assert_eq!(content(&[(aligned - 300 * KIB, b"\x0c\xb1\xba")]), Content::Known(ZFS));
        assert_eq!(content(&[(BYTES - 512, b"EFI PART")]), Content::Known("a backup GPT partition table"));
        assert_eq!(content(&[(510, b"\x55\xaaEFI PART"), (BYTES - 512, b"EFI PART")]), Content::Known(GPT));
        assert_eq!(content(&[(70_000, b"x")]), Content::Unknown);
        assert_eq!(content(&[(0, b"XSANDEV\0")]), Content::UnreadableDevice);
        assert_eq!(content(&[(BYTES - 512, b"old data")]), Content::Blank);
    }
}
