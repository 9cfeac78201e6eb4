//! What kind of image a file is, and whether all of its data is in it.
//!
//! QEMU could tell as well, but only by opening the image: with that it opens every file that the image names.

use clap::ValueEnum;
use std::path::Path;

/// How a file holds the content of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Raw disk image.
    Raw,
    /// QEMU.
    Qcow2,
    /// VMware.
    Vmdk,
    /// Hyper-V.
    Vhdx,
    /// Azure, Virtual PC.
    #[value(alias = "vhd")]
    Vpc,
    /// VirtualBox.
    Vdi,
    /// QEMU (legacy).
    Qcow,
    /// QEMU (legacy).
    Qed,
    /// Parallels.
    Parallels,
}

/// The beginning of a file: enough of it for every format, and for the superblock of Btrfs.
pub(super) const HEAD_BYTES: u64 = 68 << 10;
/// At the beginning or the end of Virtual PC's images.
pub(super) const VPC: &[u8] = b"conectix";
/// Where VMware's images say what they belong to.
const VMDK_TEXT: std::ops::Range<usize> = 512..512 + 20 * 512;

/// The extensions of compressed files.
const COMPRESSED: [&str; 7] = [".gz", ".gzip", ".xz", ".zst", ".zstd", ".bz2", ".lz4"];

/// File name extensions of archives, backups and descriptions, which are never raw disks.
const NOT_RAW: &[&str] = &[
    "ova", "ovf", "mf", "vmx", "tar", "tgz", "zip", "7z", "rar", "vma", "xva", "vbk", "vib", "vrb", "tib", "tibx",
    "avhd", "avhdx",
];
/// Those that raw disks commonly have. VMware keeps raw data in `-flat.vmdk`.
const RAW: [&str; 8] = ["raw", "img", "bin", "dd", "iso", "disk", "image", "vmdk"];

impl Format {
    /// By how a file begins.
    pub(super) fn of(head: &[u8]) -> Self {
        let begins = |with: &[u8]| head.starts_with(with);
        match () {
            () if begins(b"QFI\xfb\0\0\0\x01") => Self::Qcow,
            () if begins(b"QFI\xfb") => Self::Qcow2,
            () if is_sparse_vmdk(head) || begins(b"# Disk DescriptorFile") => Self::Vmdk,
            () if begins(b"vhdxfile") => Self::Vhdx,
            () if begins(VPC) => Self::Vpc,
            () if head.get(64..68) == Some(b"\x7f\x10\xda\xbe") => Self::Vdi,
            () if begins(b"QED\0") => Self::Qed,
            () if begins(b"WithoutFreeSpace") || begins(b"WithouFreSpacExt") => Self::Parallels,
            () if super::vmdk::descriptor(head).is_some() => Self::Vmdk,
            () => Self::Raw,
        }
    }

    /// By the name of a file that is to be made.
    pub(super) fn named(file: &Path) -> Option<Self> {
        let extension = file.extension()?.to_str()?.to_ascii_lowercase();
        match extension.as_str() {
            "img" | "bin" => Some(Self::Raw),
            extension => Self::from_str(extension, true).ok(),
        }
    }

    /// As QEMU calls it.
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// What of an image's data is in files that it names; `None`: it is whole.
    pub(super) fn elsewhere(self, head: &[u8]) -> Option<String> {
        let number = |at: usize| head.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).unwrap_or_default();
        let backing = || format!("its backing file {}", self.backing_name(head).unwrap_or_default());
        let text = head.get(VMDK_TEXT.start..head.len().min(VMDK_TEXT.end)).unwrap_or_default();
        match self {
            Self::Qcow | Self::Qcow2 if number(8) != [0; 8] => Some(backing()),
            Self::Qcow2 if head.get(7) >= Some(&3) && u64::from_be_bytes(number(72)) & 4 != 0 => {
                Some("its data file".to_owned())
            }
            Self::Qed if u64::from_le_bytes(number(16)) & 1 != 0 => Some("its backing file".to_owned()),
            Self::Vmdk if !head.starts_with(b"COWD") && (!head.starts_with(b"KDMV") || number(12) == [0; 8]) => {
                Some("its extents".to_owned())
            }
            Self::Vmdk if text.windows(18).any(|word| word == b"parentFileNameHint") => Some("its parent".to_owned()),
            _ => None,
        }
    }

    /// The path of the backing file, in the head of one of QEMU's own formats.
    pub(super) fn backing_name(self, head: &[u8]) -> Option<String> {
        let (at, length) = match self {
            Self::Qed => (little(head, 56, 4)?, little(head, 60, 4)?),
            _ => (big(head, 8, 8)?, big(head, 16, 4)?),
        };
        let name = head.get(usize::try_from(at).ok()?..)?.get(..length as usize)?;
        (at != 0).then(|| String::from_utf8_lossy(name).into_owned())
    }
}

/// A big-endian number of at most eight bytes.
pub(super) fn big(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..at + length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// A little-endian number of at most eight bytes.
pub(super) fn little(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..at + length)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Whether the footer of a VHD, or its copy at the start, marks a differencing disk. QEMU would read it without its parent.
pub(super) fn is_differencing_vhd(footer: &[u8]) -> bool {
    footer.starts_with(VPC) && footer.get(60..64) == Some(&4_u32.to_be_bytes())
}

/// Whether the name of a file suggests something other than a raw disk.
pub(super) fn is_named_not_raw(file: &Path) -> bool {
    let name = file.to_string_lossy().to_ascii_lowercase();
    let is_other = name.rsplit_once('.').is_some_and(|(_, extension)| NOT_RAW.contains(&extension))
        || without_compression(&name).is_some();
    // VMware keeps the raw data of a disk in such a file.
    is_other || (Format::named(file).is_some_and(|format| format != Format::Raw) && !name.ends_with("-flat.vmdk"))
}

/// Whether a file name in lower case has an extension that is unusual for a raw disk. No list has every backup product.
pub(super) fn has_foreign_extension(file: &Path) -> bool {
    let extension = file.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    (1..=6).contains(&extension.len())
        && extension.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !RAW.contains(&extension)
}

/// A file name in lower case without its last extension, if that is one of a compressed file.
pub(super) fn without_compression(name: &str) -> Option<&str> {
    COMPRESSED.iter().find_map(|extension| name.strip_suffix(extension))
}

/// Whether the beginning of an archive names a file that is typical of an OVA.
pub(super) fn mentions_appliance(head: &[u8]) -> bool {
    [&b".ovf"[..], b".vmdk", b".mf\0"]
        .iter()
        .any(|name| head.windows(name.len()).any(|bytes| bytes.eq_ignore_ascii_case(name)))
}

/// Whether a file is HTML or XML, such as the error page of a failed download.
pub(super) fn is_markup(head: &[u8]) -> bool {
    let text = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head).trim_ascii_start();
    let begins = |with: &str| text.get(..with.len()).is_some_and(|start| start.eq_ignore_ascii_case(with.as_bytes()));
    ["<!doctype", "<html", "<?xml"].into_iter().any(begins)
}

/// Whether a VMDK file holds data. The other kind is a descriptor.
pub(super) fn is_sparse_vmdk(head: &[u8]) -> bool {
    head.starts_with(b"KDMV") || head.starts_with(b"COWD")
}

/// Whether a file has data of a VMDK, but no descriptor: a piece of a split disk, or the changes since a snapshot.
pub(super) fn is_vmdk_extent(head: &[u8]) -> bool {
    let lacks_descriptor =
        head.len() >= VMDK_TEXT.end && !embedded_descriptor(head).windows(3).any(|key| key == b"CID");
    let is_sesparse = head.starts_with(b"\xbe\xba\xfe\xca\0\0\0\0");
    is_sesparse || is_sparse_vmdk(head) && lacks_descriptor
}

/// The descriptor inside a sparse VMDK.
pub(super) fn embedded_descriptor(head: &[u8]) -> &[u8] {
    head.get(VMDK_TEXT.start..head.len().min(VMDK_TEXT.end)).filter(|_| head.starts_with(b"KDMV")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(parts: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; 20_000];
        parts.iter().for_each(|(at, bytes)| head[*at..at + bytes.len()].copy_from_slice(bytes));
        head
    }

    fn elsewhere(parts: &[(usize, &[u8])]) -> Option<String> {
        let head = head(parts);
        Format::of(&head).elsewhere(&head)
    }

    #[test]
    fn an_image_that_takes_data_from_other_files_is_found_out() {
        let (qcow2, vmdk) = ((0, &b"QFI\xfb\0\0\0\x03"[..]), (0, &b"KDMV\x01\0\0\0"[..]));
        let backing: (usize, &[u8]) = (8, b"\0\0\0\0\0\0\x02\0\0\0\0\x0b");
        assert_eq!(elsewhere(&[qcow2]), None);
        assert_eq!(
            elsewhere(&[qcow2, backing, (512, b"/etc/shadow")]).as_deref(),
            Some("its backing file /etc/shadow")
        );
        assert_eq!(elsewhere(&[(0, b"QFI\xfb\0\0\0\x01"), (15, b"\x30")]).as_deref(), Some("its backing file "));
        assert_eq!(elsewhere(&[qcow2, (79, b"\x04")]).as_deref(), Some("its data file"));
        assert_eq!(
            elsewhere(&[(0, b"QFI\xfb\0\0\0\x02"), (79, b"\x04")]),
            None,
            "its second version has no such flags"
        );
        assert_eq!(elsewhere(&[vmdk, (12, b"\x08")]), None);
        assert!(elsewhere(&[vmdk]).is_some(), "it has text in the place of data");
        assert!(elsewhere(&[vmdk, (12, b"\x08"), (700, b"parentFileNameHint=\"/x\"")]).is_some());
        assert!(elsewhere(&[(0, b"COWD"), (700, b"parentFileNameHint=\"/x\"")]).is_some());
        assert!(elsewhere(&[(0, b"# Disk DescriptorFile\nversion=1\n")]).is_some());
        assert!(elsewhere(&[(0, b"QED\0"), (16, b"\x01")]).is_some());
        assert_eq!(Format::Vmdk.elsewhere(b"anything").as_deref(), Some("its extents"), "whoever calls it that");
        assert_eq!(Format::Raw.elsewhere(&head(&[qcow2, backing])), None);
    }

    #[test]
    fn a_file_that_is_to_be_made_has_the_format_of_its_name() {
        let named = |name: &str| Format::named(Path::new(name));
        assert_eq!(
            (named("a.qcow2"), named("a.IMG"), named("a.vhd")),
            (Some(Format::Qcow2), Some(Format::Raw), Some(Format::Vpc))
        );
        assert_eq!((named("a"), named("a.txt")), (None, None));
    }
}
