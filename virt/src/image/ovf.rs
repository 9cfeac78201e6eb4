//! Parses the description of a virtual appliance (DMTF DSP0243) and its manifest.

use ring::digest::{self, Algorithm};
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use xsan_env::input::plain;

/// A property can name another one, or itself.
const REFERENCES_MAX: usize = 8;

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

/// The disks of an appliance, or what is wrong with each, in the order of its description.
pub(super) fn disks(text: &str) -> Result<Vec<Result<OvfDisk, String>>, String> {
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
            let stated = attribute(disk, "capacity").unwrap_or_default();
            let invalid = || match property_name(stated) {
                Some(name) => {
                    format!("the capacity of disk {id:?} is the property {name:?}, which has no valid default")
                }
                None => format!("disk {id:?} has no file and no valid capacity"),
            };
            return resolve(&document, stated)
                .and_then(|count| capacity(disk, count))
                .map(OvfDisk::Blank)
                .ok_or_else(invalid);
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
    let disks: Vec<_> = elements("Disk", &["DiskSection", "Section"]).map(disk).collect();
    if disks.is_empty() { Err("its description lists no disks".to_owned()) } else { Ok(disks) }
}

/// The namespace is ignored, because it differs between versions and products.
fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let value = node.attributes().find(|attribute| attribute.name() == name)?.value().trim();
    Some(value).filter(|value| !value.is_empty())
}

/// The name in `${NAME}`.
fn property_name(value: &str) -> Option<&str> {
    value.strip_prefix("${")?.strip_suffix('}')
}

/// The value itself, or the default of the property that it names.
fn resolve<'a>(document: &'a Document, mut value: &'a str) -> Option<&'a str> {
    let elements = |name: &'static str| document.descendants().filter(move |node| node.tag_name().name() == name);
    let is_default = |node: &Node| matches!(attribute(*node, "default"), Some("true" | "1"));
    let configuration = elements("Configuration").find(is_default).or_else(|| elements("Configuration").next());
    let configuration = configuration.and_then(|node| attribute(node, "id"));
    // A product section can qualify its keys, as CLASS.KEY.INSTANCE.
    let full_key = |property: &Node| {
        let of_section = |name: &str| attribute(property.parent()?, name);
        let parts = [of_section("class"), attribute(*property, "key"), of_section("instance")];
        parts.into_iter().flatten().collect::<Vec<_>>().join(".")
    };
    let applies = |node: &Node| {
        let ids = attribute(*node, "configuration").unwrap_or_default();
        node.tag_name().name() == "Value" && ids.split_whitespace().any(|id| Some(id) == configuration)
    };
    for _ in 0..REFERENCES_MAX {
        let Some(name) = property_name(value) else { return Some(value) };
        let by_key = || elements("Property").find(|property| attribute(*property, "key") == Some(name));
        let property = elements("Property").find(|property| full_key(property) == name).or_else(by_key)?;
        value = attribute(property.children().find(applies).unwrap_or(property), "value")?;
    }
    None
}

/// The units are written like `byte * 2^30`.
fn capacity(disk: Node, count: &str) -> Option<u64> {
    let units = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
    let factor = |text: &str| match text.trim().split_once('^') {
        Some((base, power)) => base.trim().parse::<u64>().ok()?.checked_pow(power.trim().parse().ok()?),
        None if text.trim().eq_ignore_ascii_case("byte") => Some(1),
        None => text.trim().parse().ok(),
    };
    let count: u64 = count.parse().ok()?;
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
        let properties = "<Configuration o:id='small'/><Configuration o:id='large' o:default='true'/>
            <ProductSection o:class='c'><Property o:key='a' o:value='5'/><Property o:key='loop' o:value='${loop}'/>
            <Property o:key='b' o:value='1'><Value o:configuration='huge large' o:value='${a}'/></Property></ProductSection>";
        let ovf = |disks: &str| {
            let files =
                "<References><File o:id='f' o:href='a.vmdk' o:size='7'/><File o:id='c' o:href='a.iso'/></References>";
            super::disks(&format!(
                "\n<?xml version='1.0'?><Envelope xmlns:o='x'>{files}<DiskSection>{disks}</DiskSection>{properties}</Envelope>"
            ))?
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
        };
        let file = OvfDisk::File(OvfFile { href: "a.vmdk".into(), size: Some(7), is_chunked: false });
        let found = ovf("<Disk o:fileRef='f'/><Disk o:capacity='3' o:capacityAllocationUnits='byte * 2^30'/>");
        assert_eq!(found, Ok(vec![file, OvfDisk::Blank(3 << 30)]));
        for name in ["a", "c.a", "b"] {
            assert_eq!(ovf(&format!("<Disk o:capacity='${{{name}}}'/>")), Ok(vec![OvfDisk::Blank(5)]), "{name}");
        }
        assert!(ovf("<Disk o:capacity='${loop}'/>").is_err_and(|why| why.contains("\"loop\"")));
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
