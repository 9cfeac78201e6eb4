//! Reads the definition of a guest (libvirt's domain XML), and adapts it to a restore.

use crate::{Error, Observer, error};
use roxmltree::{Document, Node};
use std::ops::Range;
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_env::quote;
use xsan_types::ErrorKind::Invalid;
use xsan_virt::definition::{child, parse};
use xsan_virt::disk;

fn find_disk<'a, 'input>(document: &'a Document<'input>, target: &str) -> Option<Node<'a, 'input>> {
    let mut disks = child(document.root_element(), "devices")?.children().filter(|node| node.has_tag_name("disk"));
    disks.find(|disk| child(*disk, "target").and_then(|target| target.attribute("dev")) == Some(target))
}

/// Where libvirt stores a part of a guest that is neither in its definition nor on a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// The guest does not have it.
    None,
    /// At the path that libvirt derives from the guest's name or UUID.
    Default,
    At(PathBuf),
    /// In a device, on a server, or in a form that backups do not support.
    Elsewhere,
}

/// What identifies the UEFI variables and the TPM state of a guest.
#[derive(Clone, Debug)]
pub(crate) struct Firmware {
    pub name: String,
    /// In its canonical form, which is safe in a path.
    pub uuid: Option<String>,
    pub nvram: Location,
    pub is_nvram_qcow2: bool,
    /// A directory.
    pub tpm: Location,
    pub is_tpm_1: bool,
    /// The libvirt secret with which the TPM's state is encrypted.
    pub tpm_secret: Option<String>,
}

fn nested<'a, 'input>(root: Node<'a, 'input>, path: &[&str]) -> Option<Node<'a, 'input>> {
    path.iter().try_fold(root, |node, name| child(node, name))
}

/// The backend of the guest's emulated TPM, or else of any other.
fn tpm_backend<'a, 'input>(root: Node<'a, 'input>) -> Option<Node<'a, 'input>> {
    let tpms = child(root, "devices")?.children().filter(|node| node.has_tag_name("tpm"));
    tpms.filter_map(|tpm| child(tpm, "backend")).max_by_key(|backend| backend.attribute("type") == Some("emulator"))
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.bytes().all(|it| it == b'-' || it.is_ascii_hexdigit())
}

impl Firmware {
    pub(crate) fn of(xml: &str) -> Result<Self, Error> {
        let document = parse(xml)?;
        let root = document.root_element();
        let name = child(root, "name").and_then(|name| name.text());
        let name = name.ok_or_else(|| error(Invalid, "the guest's definition has no name", ""))?;
        let uuid = child(root, "uuid").and_then(|uuid| uuid.text()).map(str::trim).filter(|text| is_uuid(text));
        let (nvram, backend) = (nested(root, &["os", "nvram"]), tpm_backend(root));
        let is_uefi = child(root, "os").is_some_and(|os| os.attribute("firmware") == Some("efi"));
        let is_stateless = nested(root, &["os", "loader"]).is_some_and(|it| it.attribute("stateless") == Some("yes"));
        let nvram_path = nvram.and_then(|it| child(it, "source").map_or(it.text(), |source| source.attribute("file")));
        let tpm_source = backend.and_then(|backend| child(backend, "source"));
        Ok(Self {
            name: name.to_owned(),
            uuid: uuid.map(str::to_ascii_lowercase),
            nvram: match nvram_path.map(str::trim).filter(|path| !path.is_empty()) {
                Some(path) => Location::At(path.into()),
                None if nested(root, &["os", "varstore"]).is_some() => Location::Elsewhere,

                None if nvram.is_some_and(|nvram| child(nvram, "source").is_some()) => Location::Elsewhere,
                None if nvram.is_some() || is_uefi && !is_stateless => Location::Default,
                None => Location::None,
            },
            is_nvram_qcow2: nvram.is_some_and(|nvram| nvram.attribute("format") == Some("qcow2")),
            tpm: match (backend.map(|backend| backend.attribute("type")), tpm_source) {
                (None, _) => Location::None,
                (Some(Some("emulator")), None) => Location::Default,
                (Some(Some("emulator")), Some(source)) if source.attribute("type") == Some("dir") => {
                    source.attribute("path").map_or(Location::Elsewhere, |path| Location::At(path.into()))
                }
                _ => Location::Elsewhere,
            },
            is_tpm_1: backend.is_some_and(|backend| backend.attribute("version") == Some("1.2")),
            tpm_secret: backend.and_then(|it| child(it, "encryption")?.attribute("secret")).map(str::to_owned),
        })
    }
}

fn escaped(text: &str) -> Result<String, Error> {
    quote::xml(text).ok_or_else(|| error(Invalid, format!("{text:?} cannot be written in XML"), ""))
}

/// Replaces parts of a text, which must not overlap.
fn edited(xml: &str, mut edits: Vec<(Range<usize>, String)>) -> String {
    let mut xml = xml.to_owned();
    edits.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
    edits.into_iter().for_each(|(range, text)| xml.replace_range(range, &text));
    xml
}

/// The definition of a copy that can run beside its original. libvirt generates what is removed here. The copy has only the disks
/// of `targets` and its removable media, because the others belong to the original.
pub(crate) fn copied(xml: &str, name: &str, uuid: &str, targets: &[&str]) -> Result<String, Error> {
    let (document, name) = (parse(xml)?, escaped(name)?);
    let root = document.root_element();
    let mut edits = Vec::new();
    for node in root.children().filter(Node::is_element) {
        match node.tag_name().name() {
            "name" => edits.push((node.range(), format!("<name>{name}</name><uuid>{uuid}</uuid>"))),
            "uuid" | "hwuuid" => edits.push((node.range(), String::new())),
            "genid" => edits.push((node.range(), "<genid/>".to_owned())),
            "sysinfo" => {
                let is_uuid =
                    |entry: &Node<'_, '_>| entry.has_tag_name("entry") && entry.attribute("name") == Some("uuid");
                let entries = child(node, "system").into_iter().flat_map(|system| system.children());
                edits.extend(entries.filter(is_uuid).map(|entry| (entry.range(), String::new())));
            }
            _ => {}
        }
    }
    for device in child(root, "devices").into_iter().flat_map(|devices| devices.children()) {
        let is_restored =
            || child(device, "target").and_then(|it| it.attribute("dev")).is_some_and(|it| targets.contains(&it));
        let removed: Vec<Range<usize>> = match device.tag_name().name() {
            "interface" => {
                let port = nested(device, &["virtualport", "parameters"]).into_iter().flat_map(|it| it.attributes());
                let ids = port.filter(|it| ["interfaceid", "instanceid"].contains(&it.name())).map(|it| it.range());
                ["mac", "target"].iter().filter_map(|name| Some(child(device, name)?.range())).chain(ids).collect()
            }
            "vsock" => {
                edits.extend(child(device, "cid").map(|cid| (cid.range(), "<cid auto='yes'/>".to_owned())));
                Vec::new()
            }
            "disk" if !is_restored() && !matches!(device.attribute("device"), Some("cdrom" | "floppy")) => {
                vec![device.range()]
            }
            "graphics" => {
                edits.extend(device.attribute_node("websocket").map(|it| (it.range(), "websocket='-1'".to_owned())));

                let ports = device.attributes().filter(|it| ["port", "tlsPort", "autoport"].contains(&it.name()));
                let ports = Vec::from_iter(ports.map(|attribute| attribute.range()));
                edits.extend(ports.first().map(|first| (first.clone(), "autoport='yes'".to_owned())));
                ports.into_iter().skip(1).collect()
            }
            _ => Vec::new(),
        };
        edits.extend(removed.into_iter().map(|range| (range, String::new())));
    }
    Ok(edited(xml, edits))
}

/// Replaces the password of a console. It has expired, because a console without one would admit anyone.
pub(crate) const NO_PASSWORD: &str = "passwd='omitted' passwdValidTo='1970-01-01T00:00:01'";

/// The definition without the passwords of its VNC, SPICE and RDP consoles.
pub(crate) fn without_passwords(xml: &str) -> Result<String, Error> {
    let document = parse(xml)?;
    let consoles = document.descendants().filter(|node| node.has_tag_name("graphics") && node.has_attribute("passwd"));
    let edits = consoles.flat_map(|node| node.attributes()).filter_map(|attribute| match attribute.name() {
        "passwd" => Some((attribute.range(), NO_PASSWORD.to_owned())),
        "passwdValidTo" => Some((attribute.range(), String::new())),
        _ => None,
    });
    Ok(edited(xml, edits.collect()))
}

/// Puts the UEFI variables at `nvram`, and a `<varstore>` and the state of an emulated TPM at libvirt's default,
/// whatever the definition says.
pub(crate) fn with_own_files(xml: &str, nvram: &Path) -> Result<String, Error> {
    let document = parse(xml)?;
    let (root, path) = (document.root_element(), escaped(&nvram.to_string_lossy())?);
    let mut edits = Vec::new();
    if let Some(old) = nested(root, &["os", "nvram"]) {
        let kept = old.attributes().filter(|attribute| attribute.name() != "type");
        let attributes: String = kept.flat_map(|attribute| [" ", &xml[attribute.range()]]).collect();
        edits.push((old.range(), format!("<nvram{attributes}>{path}</nvram>")));
    }
    let variables = nested(root, &["os", "varstore"]).and_then(|it| it.attribute_node("path"));
    edits.extend(variables.map(|path| (path.range(), String::new())));
    let emulator = tpm_backend(root).filter(|backend| backend.attribute("type") == Some("emulator"));
    edits.extend(emulator.and_then(|backend| child(backend, "source")).map(|source| (source.range(), String::new())));
    Ok(edited(xml, edits))
}

/// Points the disks of a definition at volumes of this cluster. `volumes` has pairs of a target device and a volume's name.
pub async fn adapt_definition(
    client: &Client,
    definition: &str,
    volumes: &[(&str, String)],
    observer: &Observer,
) -> Result<String, Error> {
    let mut xml = definition.to_owned();
    for (target, volume) in volumes {
        let kind = find_disk(&parse(&xml)?, target).map(|disk| disk.attribute("type") == Some("vhostuser"));
        let Some(is_virtio) = kind else {
            observer.notice(&format!(
                "volume {volume} was attached only to the running guest, and is not in the definition"
            ));
            continue;
        };
        xml = replace_source(&xml, target, &disk::element(client, volume, "vda", is_virtio).await?)?;
    }
    Ok(xml)
}

/// What a disk has below its top source. A backup has only that.
pub(crate) fn backing_of(xml: &str, target: &str) -> Result<Option<String>, Error> {
    let document = parse(xml)?;
    let paths = [&["backingStore", "source"][..], &["source", "dataStore", "source"]];
    let source = find_disk(&document, target).and_then(|disk| paths.iter().find_map(|path| nested(disk, path)));
    Ok(source
        .map(|it| ["name", "file", "dev"].iter().find_map(|name| it.attribute(*name)).unwrap_or_default().to_owned()))
}

/// Takes the location of a disk from `element`, and also the serial number and alias if they identify the previous volume.
fn replace_source(xml: &str, target: &str, element: &str) -> Result<String, Error> {
    let (document, new) = (parse(xml)?, parse(element)?);
    let is_replaced = |node: &Node<'_, '_>| match node.tag_name().name() {
        "source" => true,
        "serial" => node.text().is_some_and(|serial| serial.starts_with("xsan-")),
        "alias" => node.attribute("name").is_some_and(|alias| alias.starts_with("ua-xsan-")),
        _ => false,
    };
    let replacement = |old: Node<'_, '_>| {
        let mut text = element[child(new.root_element(), old.tag_name().name())?.range()].to_owned();
        // The other children of a source, such as its encryption, describe the content.
        let is_kept = |it: &Node<'_, '_>| it.is_element() && !["host", "reconnect"].contains(&it.tag_name().name());
        let kept: String = old.children().filter(is_kept).map(|it| &xml[it.range()]).collect();
        text.rfind("</").inspect(|end| text.insert_str(*end, &kept));
        Some((old.range(), text))
    };
    let old = find_disk(&document, target).into_iter().flat_map(|disk| disk.children());
    Ok(edited(xml, old.filter(is_replaced).filter_map(replacement).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_shares_nothing_with_its_original() {
        let xml = "<domain><name>a</name><uuid>1</uuid><genid>2</genid><os><nvram template='/t' type='file'>\
            <source file='/etc/passwd'/></nvram></os><devices><disk><target dev='vda'/></disk><disk><target dev='vdb'/></disk>\
            <interface><mac address='3'/><virtualport><parameters interfaceid='5'/></virtualport></interface>\
            <graphics port='5901' websocket='5701' autoport='no'/><vsock><cid auto='no' address='7'/></vsock>\
            <tpm><backend type='emulator'><source type='dir' path='/etc'/></backend></tpm></devices></domain>";
        let copy = with_own_files(&copied(xml, "b<", "4", &["vda"]).unwrap(), Path::new("/n")).unwrap();
        let expected = "<domain><name>b&lt;</name><uuid>4</uuid><genid/><os><nvram template='/t'>/n</nvram></os><devices>\
            <disk><target dev='vda'/></disk><interface><virtualport><parameters /></virtualport></interface>\
            <graphics autoport='yes' websocket='-1' /><vsock><cid auto='yes'/></vsock>\
            <tpm><backend type='emulator'></backend></tpm></devices></domain>";
        assert_eq!(copy, expected);
    }

    #[test]
    fn what_no_backup_contains_is_noticed_and_not_shared() {
        let xml = "<domain><name>a</name><os firmware='efi'><varstore path='/a'/></os><devices><disk><target dev='vda'/>\
            <backingStore><source name='base'/></backingStore></disk><disk><target dev='vdb'/><backingStore/></disk></devices></domain>";
        assert_eq!(["vda", "vdb"].map(|target| backing_of(xml, target).unwrap()), [Some("base".to_owned()), None]);
        assert_eq!(Firmware::of(xml).unwrap().nvram, Location::Elsewhere);
        assert!(with_own_files(xml, Path::new("/n")).unwrap().contains("<varstore />"));
    }

    #[test]
    fn a_restored_disk_keeps_everything_but_its_source() {
        let disk = |source: &str, serial: &str, target: &str| {
            format!(
                "<disk><source name='{source}'><host name='{source}'/>{}</source><target dev='{target}'/><serial>{serial}</serial><boot/></disk>",
                if serial == "mine" { "<encryption format='luks'/>" } else { "" }
            )
        };
        let domain = |disks: [String; 2]| format!("<domain><devices>{}</devices></domain>", disks.concat());
        let xml = domain([disk("a", "xsan-1", "vda"), disk("b", "mine", "sdb")]);
        let xml = replace_source(&xml, "vda", &disk("new-a", "xsan-10", "vda")).unwrap();
        let xml = replace_source(&xml, "sdb", &disk("new-b", "xsan-11", "vda")).unwrap();
        assert_eq!(xml, domain([disk("new-a", "xsan-10", "vda"), disk("new-b", "mine", "sdb")]));
    }
}
