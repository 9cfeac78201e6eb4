//! Files that are mistaken for raw disks: archives, backups of other products, and unsupported compressions and image formats.

/// A kind of file that is not a disk, although it may contain one.
#[derive(Debug)]
pub(super) struct Container {
    /// What it is, with its article.
    pub what: &'static str,
    /// How to get at the disk. `FILE` stands for the file.
    pub remedy: &'static str,
    /// Offsets, and the bytes there. One match suffices.
    signatures: &'static [(usize, &'static [u8])],
}

const fn kind(what: &'static str, remedy: &'static str, signatures: &'static [(usize, &'static [u8])]) -> Container {
    Container { what, remedy, signatures }
}

const ARCHIVE: &str = "an archive";
const COMPRESSED: &str = "compressed in an unsupported format";
const RESTORE: &str = "restore the disk with the program that made it";

const TAR: Container = kind(ARCHIVE, "unpack it with `tar -xf FILE`", &[]);
const KINDS: &[Container] = &[
    kind("a Proxmox VE backup (VMA)", "extract it with `vma extract FILE DIR` on a Proxmox host", &[(0, b"VMA\0")]),
    kind(
        "an index of Proxmox Backup Server",
        "restore it with `proxmox-backup-client restore`",
        &[(0, &[47, 127, 65, 237, 145, 253, 15, 205]), (0, &[28, 145, 78, 165, 25, 186, 179, 205])],
    ),
    kind(
        "a XenServer or XCP-ng export (XVA)",
        "export each disk with `xe vdi-export format=vhd`",
        &[(0, b"ova.xml\0")],
    ),
    // It has no magic number. These are a flag, and the length and name of its digest.
    kind(
        "a Veeam backup",
        "export the disk with Veeam",
        &[(4, b"\x01\0\0\0\x03\0\0\0md5"), (4, b"\x01\0\0\0\x06\0\0\0sha256")],
    ),
    kind("an Acronis backup", RESTORE, &[(0, b"\xce\x24\xb9\xa2")]),
    kind("a Clonezilla, Partclone or ntfsclone image", RESTORE, &[(0, b"partclone-image"), (1, b"ntfsclone-image")]),
    kind(
        "a stream of `zfs send`",
        "restore it with `zfs receive`",
        &[(8, b"\xac\xcb\xba\xf5\x02\0\0\0"), (8, b"\0\0\0\x02\xf5\xba\xcb\xac")],
    ),
    kind("a stream of `btrfs send`", "restore it with `btrfs receive`", &[(0, b"btrfs-stream\0")]),
    kind(
        "a Ceph RBD diff or export in format 2",
        "export the disk with `rbd export --export-format 1`",
        &[(0, b"rbd diff v"), (0, b"rbd image v2\n")],
    ),
    kind(
        "a forensic image (EWF)",
        "convert it with `ewfexport FILE`",
        &[(0, b"EVF\x09\r\n\xff\0"), (0, b"EVF2\r\n\x81")],
    ),
    kind("an Android sparse image", "convert it with `simg2img FILE disk.raw`", &[(0, b"\x3a\xff\x26\xed")]),
    kind(
        "the saved memory of a guest",
        "find the guest's disk",
        &[(0, b"LibvirtQemud"), (0, b"QEVM\0\0\0"), (0, b"Xen saved domain")],
    ),
    kind("an encrypted file", "decrypt it", &[(0, b"Salted__"), (0, b"age-encryption.org/"), (0, b"-----BEGIN ")]),
    kind(ARCHIVE, "unpack it with `unzip FILE`", &[(0, b"PK\x03\x04"), (0, b"PK\x05\x06"), (0, b"PK\x07\x08")]),
    kind(
        ARCHIVE,
        "unpack it with `7z x FILE`",
        &[
            (0, b"7z\xbc\xaf\x27\x1c"),
            (0, b"MSCF\0\0\0\0"),
            (0, b"MSWIM\0\0\0"),
            (0, b"xar!"),
            (0, b"\xed\xab\xee\xdb"),
        ],
    ),
    kind(ARCHIVE, "unpack it with `unrar x FILE`", &[(0, b"Rar!\x1a\x07")]),
    kind(ARCHIVE, "unpack it with `cpio -id < FILE`", &[(0, b"070701"), (0, b"070702"), (0, b"070707")]),
    kind(ARCHIVE, "unpack it with `ar x FILE`", &[(0, b"!<arch>\n")]),
    kind(COMPRESSED, "decompress it with `lzop -d FILE`", &[(0, b"\x89LZO\0\r\n\x1a\n")]),
    kind(COMPRESSED, "decompress it with `lzip -dk FILE`", &[(0, b"LZIP\x01")]),
    kind(COMPRESSED, "decompress it with `xz -dk FILE`", &[(0, b"\x5d\0\0\x80\0"), (0, b"\x5d\0\0\0\x04")]),
    kind(COMPRESSED, "decompress it with `gzip -dk FILE`", &[(0, b"\x1f\x9d\x90")]),
];

/// The kind of a file, by how it begins.
pub(super) fn of(head: &[u8]) -> Option<&'static Container> {
    let matches = |(at, bytes): &(usize, &[u8])| head.get(*at..).is_some_and(|rest| rest.starts_with(bytes));
    KINDS.iter().find(|kind| kind.signatures.iter().any(matches)).or(is_tar(head).then_some(&TAR))
}

/// The oldest form has no magic number, only the checksum of its first header.
pub(super) fn is_tar(head: &[u8]) -> bool {
    let Some(header) = head.get(..512) else { return false };
    let sum = |bytes: &[u8]| bytes.iter().copied().map(u32::from).sum::<u32>();
    let stated = String::from_utf8_lossy(&header[148..156]);
    let actual = sum(&header[..148]) + sum(&[b' '; 8]) + sum(&header[156..]);
    header[257..].starts_with(b"ustar") || u32::from_str_radix(stated.trim_matches([' ', '\0']), 8) == Ok(actual)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_and_backups_are_recognized_and_an_empty_disk_is_not() {
        let what = |begin: &[u8]| of(&[begin, &[0; 512][..]].concat()).map_or("", |kind| kind.what);
        assert!(what(b"VMA\0\0\0\0\x01").contains("Proxmox"));
        assert!(what(b"\x0d\0\0\0\x01\0\0\0\x03\0\0\0md5").contains("Veeam"));
        for (name, words) in [("ova.xml", "XVA"), ("disk.raw", "archive")] {
            let mut header = tar::Header::new_old();
            header.set_path(name).expect("a short name");
            header.set_cksum();
            assert!(what(header.as_bytes()).contains(words), "{name}");
        }
        assert_eq!(what(b""), "");
    }
}
