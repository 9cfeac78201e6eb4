//! VMDK descriptors: the text files that name the files with a disk's data.
//!
//! People edit them by hand. QEMU refuses some of the results, and silently skips an extent that it does not understand.

use std::path::Path;
use xsan_env::input::{decode_text, plain};

/// The keys that QEMU reads. It accepts no other spelling, and no spaces around `=`.
const KEYS: [&str; 5] = ["version", "CID", "parentCID", "createType", "parentFileNameHint"];
const ACCESS_MODES: [&str; 3] = ["RW", "RDONLY", "NOACCESS"];

/// The text of a descriptor; `None` if the bytes are something else.
pub(super) fn descriptor(bytes: &[u8]) -> Option<String> {
    // VMware pads descriptors with NUL bytes, and on Windows it writes them in Windows-1252.
    let unpadded = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = decode_text(bytes).or_else(|_| decode_text(unpadded));
    let text = text.unwrap_or_else(|_| encoding_rs::WINDOWS_1252.decode(unpadded).0.into_owned());
    let is_one = plain(&text).lines().any(|line| line.trim().to_ascii_lowercase().starts_with("createtype"));
    is_one.then_some(text)
}

/// A descriptor as QEMU expects it, with paths relative to `dir` made absolute, and the size of its disk in bytes.
pub(super) fn normalize(text: &str, dir: &Path) -> Result<(String, u64), String> {
    let (mut normal, mut size) = ("# Disk DescriptorFile\n".to_owned(), 0u64);
    for (number, line) in (1..).zip(lines(text)) {
        let (line, wrong) = (line.trim(), || format!("line {number} is not a valid extent"));
        if is_extent(line) {
            let (extent, sectors) = extent(line, dir).ok_or_else(wrong)?;
            size = sectors.checked_mul(512).and_then(|bytes| size.checked_add(bytes)).ok_or_else(wrong)?;
            normal += &extent;
        } else if let Some((key, value)) = setting(line)
            && let Some(key) = KEYS.iter().find(|known| known.eq_ignore_ascii_case(key))
        {
            normal += &match *key {
                "parentFileNameHint" => format!("{key}=\"{}\"\n", dir.join(value).display()),
                "createType" => format!("{key}=\"{value}\"\n"),
                _ => format!("{key}={value}\n"),
            };
        }
    }
    if lacks_parent(text) {
        Err("it belongs to a snapshot, but names no parent".to_owned())
    } else {
        Ok((normal, size))
    }
}

fn lines(text: &str) -> impl Iterator<Item = String> {
    // Between straight quotes, typographic characters belong to a file name.
    text.lines().map(|line| if line.contains('"') { line.to_owned() } else { plain(line) })
}

fn is_extent(line: &str) -> bool {
    let first = line.split_whitespace().next().unwrap_or_default();
    ACCESS_MODES.iter().any(|mode| first.eq_ignore_ascii_case(mode))
}

/// The key and the value of `KEY = "VALUE"`.
fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once('=')?;
    let value = value.split('"').nth(1).or_else(|| value.split('#').next()).unwrap_or_default();
    Some((key.trim(), value.trim().trim_matches('\'')))
}

/// The value of a key, unless it is empty.
pub(super) fn value(text: &str, key: &str) -> Option<String> {
    lines(text).find_map(|line| {
        let found = setting(&line).filter(|(found, value)| found.eq_ignore_ascii_case(key) && !value.is_empty());
        found.map(|(_, value)| value.to_owned())
    })
}

/// The UUID of the `image` or of its `parent`. VirtualBox links snapshots by these alone.
pub(super) fn virtualbox_id(text: &str, of: &str) -> Option<String> {
    value(text, &format!("ddb.uuid.{of}")).filter(|id| id.contains(|c: char| c.is_ascii_hexdigit() && c != '0'))
}

/// The paths of the files with the data.
pub(super) fn extent_files(text: &str) -> Vec<String> {
    lines(text).filter(|line| is_extent(line)).filter_map(|line| Some(line.split('"').nth(1)?.to_owned())).collect()
}

/// Whether a descriptor belongs to a snapshot, but does not name its parent. QEMU would read zeroes in place of the parent's data.
pub(super) fn lacks_parent(text: &str) -> bool {
    let has_parent = value(text, "parentCID").is_some_and(|id| !id.eq_ignore_ascii_case("ffffffff"))
        || virtualbox_id(text, "parent").is_some();
    has_parent && value(text, "parentFileNameHint").is_none()
}

/// Rewrites `ACCESS SECTORS TYPE "FILE" [OFFSET]`, and returns it with its sectors.
fn extent(line: &str, dir: &Path) -> Option<(String, u64)> {
    let (before, rest) = line.split_once('"')?;
    let (file, after) = rest.split_once('"')?;
    let [_, sectors, kind] = before.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let (sectors, kind) = (sectors.parse().ok()?, kind.to_ascii_uppercase());
    let offset = after.split('#').next()?.split_whitespace().next().unwrap_or("0");
    let offset = if kind == "FLAT" { format!(" {}", offset.parse::<u64>().ok()?) } else { String::new() };
    // The image is opened read-only, but QEMU skips extents with any other access mode.
    Some((format!("RW {sectors} {kind} \"{}\"{offset}\n", dir.join(file).display()), sectors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_descriptor_keeps_all_its_extents() {
        let edited = "\u{feff}\r\n CreateType = \u{201c}vmfs\u{201d}\r\nrdonly\t8 flat \"a b.vmdk\" # first\r\nRW 16 VMFS \"/c.vmdk\"";
        let text = descriptor(edited.as_bytes()).expect("a descriptor");
        let normal =
            "# Disk DescriptorFile\ncreateType=\"vmfs\"\nRW 8 FLAT \"/d/a b.vmdk\" 0\nRW 16 VMFS \"/c.vmdk\"\n";
        assert_eq!(normalize(&text, Path::new("/d")), Ok((normal.to_owned(), 24 * 512)));
        assert_eq!(descriptor(b"createType=\"vmfs\" # f\xfcr\0\0").as_deref(), Some("createType=\"vmfs\" # für"));
        for wrong in ["RW 8 ZERO", "RW x FLAT \"a\"", "parentCID=12345678", "ddb.uuid.parent=\"0a-00\""] {
            assert!(normalize(wrong, Path::new("/d")).is_err(), "{wrong}");
        }
    }
}
