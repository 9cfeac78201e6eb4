//! Parses the description of a virtual appliance (DMTF DSP0243) and its manifest.

use ring::digest::{self, Algorithm};
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use xsan_env::input::plain;

/// A virtual disk of an appliance.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OvfDisk {
    /// An empty disk of this many bytes.
    Blank(u64),
    File(OvfFile),
}

/// The file that holds a disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OvfFile {
    /// A relative URL.
    pub href: String,
    /// Its length in bytes, if stated.
    pub size: Option<u64>,
    /// Whether it is split into `HREF.000000000` and so on.
    pub is_chunked: bool,
}

/// The disks of an appliance, in the order of its description.
pub(super) fn disks(text: &str) -> Result<Vec<OvfDisk>, String> {
    let pasted = plain(text);
    let document =
        Document::parse(text.trim_start()).or_else(|error| Document::parse(pasted.trim_start()).or(Err(error)));
    let document = document.map_err(|error| format!("its description is not valid XML: {error}"))?;
    let elements = |name: &'static str, parent: &'static [&str]| {
        let is_inside = move |node: &Node| node.parent().is_some_and(|up| parent.contains(&up.tag_name().name()));
        document.descendants().filter(move |node| node.tag_name().name() == name && is_inside(node))
    };
    let disk = |disk: Node| {
        let id = attribute(disk, "diskId").unwrap_or_default();
        if attribute(disk, "parentRef").is_some() {
            return Err(format!("disk {id:?} contains only the changes to a parent disk"));
        }
        let Some(reference) = attribute(disk, "fileRef") else {
            return capacity(disk)
                .map(OvfDisk::Blank)
                .ok_or_else(|| format!("disk {id:?} has no file and no valid capacity"));
        };
        let file = elements("File", &["References"]).find(|file| attribute(*file, "id") == Some(reference));
        let file = file.ok_or_else(|| format!("its description does not list the file of disk {id:?}"))?;
        Ok(OvfDisk::File(OvfFile {
            href: attribute(file, "href").unwrap_or_default().to_owned(),
            size: attribute(file, "size").and_then(|size| size.parse().ok()),
            is_chunked: attribute(file, "chunkSize").is_some(),
        }))
    };
    // OVF 0.9 has only generic sections.
    let disks: Vec<OvfDisk> = elements("Disk", &["DiskSection", "Section"]).map(disk).collect::<Result<_, _>>()?;
    if disks.is_empty() { Err("its description lists no disks".to_owned()) } else { Ok(disks) }
}

/// The namespace is ignored, because it differs between versions and products.
fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let value = node.attributes().find(|attribute| attribute.name() == name)?.value().trim();
    Some(value).filter(|value| !value.is_empty())
}

/// The units are written like `byte * 2^30`.
fn capacity(disk: Node) -> Option<u64> {
    let units = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
    let factor = |text: &str| match text.trim().split_once('^') {
        Some((base, power)) => base.trim().parse::<u64>().ok()?.checked_pow(power.trim().parse().ok()?),
        None if text.trim().eq_ignore_ascii_case("byte") => Some(1),
        None => text.trim().parse().ok(),
    };
    let count: u64 = attribute(disk, "capacity")?.parse().ok()?;
    units.split('*').try_fold(count, |bytes, text| bytes.checked_mul(factor(text)?))
}

/// The expected digest of a file.
pub(super) struct Checksum {
    pub algorithm: &'static Algorithm,
    /// In lower case.
    pub hex: String,
}

/// The checksums of a manifest by file name. Lines are `SHA256(NAME)= HEX`, or `HEX  NAME` as `sha256sum` writes them.
pub(super) fn manifest(text: &str) -> Result<BTreeMap<String, Checksum>, String> {
    let entry = |line: &str| {
        let (name, hex) = match line.rsplit_once('=').filter(|(before, _)| before.trim_end().ends_with(')')) {
            Some((before, hex)) => (before.trim_end().strip_suffix(')')?.split_once('(')?.1, hex),
            None => {
                line.split_once(char::is_whitespace).map(|(hex, name)| (name.trim().trim_start_matches('*'), hex))?
            }
        };
        let hex = plain(hex).trim().to_ascii_lowercase();
        let algorithms = [&digest::SHA1_FOR_LEGACY_USE_ONLY, &digest::SHA256, &digest::SHA384, &digest::SHA512];
        let algorithm = algorithms.into_iter().find(|algorithm| 2 * algorithm.output_len() == hex.len())?;
        Some((name.trim().trim_start_matches("./").to_owned(), Checksum { algorithm, hex }))
    };
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|(number, line)| entry(line).ok_or_else(|| format!("line {number} of its manifest is not a checksum")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_found_with_their_files_and_sizes() {
        let ovf = |disks: &str| {
            let files =
                "<References><File o:id='f' o:href='a.vmdk' o:size='7'/><File o:id='c' o:href='a.iso'/></References>";
            super::disks(&format!(
                "\n<?xml version='1.0'?><Envelope xmlns:o='x'>{files}<DiskSection>{disks}</DiskSection></Envelope>"
            ))
        };
        let file = OvfDisk::File(OvfFile { href: "a.vmdk".into(), size: Some(7), is_chunked: false });
        let found = ovf("<Disk o:fileRef='f'/><Disk o:capacity='3' o:capacityAllocationUnits='byte * 2^30'/>");
        assert_eq!(found, Ok(vec![file, OvfDisk::Blank(3 << 30)]));
        for wrong in ["", "<Disk o:fileRef='g'/>", "<Disk o:fileRef='f' o:parentRef='d'/>", "<Disk o:capacity='${x}'/>"]
        {
            assert!(ovf(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_manifest_is_read_as_any_tool_writes_it() {
        let (sha1, sha256) = ("A".repeat(40), "b".repeat(64));
        let text = format!("SHA1 (a (1).ovf) = {sha1}\n\n SHA2-256(b.vmdk)= {sha256} \n{sha256} *./c d.vmdk");
        let found = manifest(&text).expect("valid");
        assert_eq!(found.keys().collect::<Vec<_>>(), ["a (1).ovf", "b.vmdk", "c d.vmdk"]);
        assert_eq!(found["a (1).ovf"].hex, "a".repeat(40));
        assert!(manifest("SHA256(a)= 12").is_err());
    }
}
