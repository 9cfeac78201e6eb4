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

/// The beginning of a file: enough of it for every format.
pub(super) const HEAD_BYTES: u64 = 64 << 10;
/// At the beginning or the end of Virtual PC's images.
pub(super) const VPC: &[u8] = b"conectix";
/// Where VMware's images say what they belong to.
const VMDK_TEXT: std::ops::Range<usize> = 512..512 + 20 * 512;

/// The extensions of compressed files.
const COMPRESSED: [&str; 7] = [".gz", ".gzip", ".xz", ".zst", ".zstd", ".bz2", ".lz4"];

/// File name extensions of archives and descriptions, which are never raw disks.
const NOT_RAW: [&str; 9] = ["ova", "ovf", "mf", "vmx", "tar", "tgz", "zip", "7z", "rar"];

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
        let backing = || format!("its backing file {}", backing_name(head).unwrap_or_default());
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

/// A file name in lower case without its last extension, if that is one of a compressed file.
pub(super) fn without_compression(name: &str) -> Option<&str> {
    COMPRESSED.iter().find_map(|extension| name.strip_suffix(extension))
}

pub(super) fn is_tar(head: &[u8]) -> bool {
    head.get(257..262) == Some(b"ustar")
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

/// The descriptor inside a sparse VMDK.
pub(super) fn embedded_descriptor(head: &[u8]) -> &[u8] {
    head.get(VMDK_TEXT.start..head.len().min(VMDK_TEXT.end)).filter(|_| head.starts_with(b"KDMV")).unwrap_or_default()
}

/// The name in the head of a qcow2 image.
fn backing_name(head: &[u8]) -> Option<String> {
    let at = u64::from_be_bytes(head.get(8..16)?.try_into().ok()?);
    let length = u32::from_be_bytes(head.get(16..20)?.try_into().ok()?);
    let name = head.get(usize::try_from(at).ok()?..)?.get(..length as usize)?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// The command that unpacks a file, if it is an archive.
pub(super) fn unpacked_by(head: &[u8]) -> Option<&'static str> {
    match head {
        [b'P', b'K', 3, 4, ..] => Some("unzip"),
        [b'7', b'z', 0xbc, 0xaf, 0x27, 0x1c, ..] => Some("7z x"),
        _ => is_tar(head).then_some("tar -xf"),
    }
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
