//! What the definition of a guest (libvirt's domain XML) says about its state, and how a restore changes it. No I/O.

mod copy;
mod edits;
mod foreign;
mod restore;
#[cfg(test)]
mod tests;

pub(crate) use copy::copied;
pub(crate) use foreign::admitted;
pub(crate) use restore::{named, relocated, restored, with_default_tpm, with_nvram};

use crate::{Error, error};
use edits::Edits;
use roxmltree::Node;
use std::path::PathBuf;
use xsan_types::ErrorKind::Invalid;
use xsan_virt::definition::{child, devices, parse};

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

impl Location {
    pub(crate) fn is_in_files(&self) -> bool {
        matches!(self, Self::Default | Self::At(_))
    }
}

/// What identifies the UEFI variables and the TPM state of a guest.
#[derive(Clone, Debug)]
pub(crate) struct Firmware {
    pub name: String,
    /// In its canonical form, which is safe in a path.
    pub uuid: Option<String>,
    pub nvram: Location,
    /// The folder of that file in libvirt's directory for QEMU, and what follows the guest's name there.
    pub nvram_default: (&'static str, &'static str),
    /// A directory.
    pub tpm: Location,
    pub is_tpm_1: bool,
}

fn nested<'a, 'input>(root: Node<'a, 'input>, path: &[&str]) -> Option<Node<'a, 'input>> {
    path.iter().try_fold(root, |node, name| child(node, name))
}

/// The backend of the guest's emulated TPM, or else of any other.
fn tpm_backend<'a, 'input>(root: Node<'a, 'input>) -> Option<Node<'a, 'input>> {
    let tpms = devices(root).filter(|node| node.has_tag_name("tpm"));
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
        let varstore = nested(root, &["os", "varstore"]);
        let nvram_path = nvram_path.or_else(|| varstore?.attribute("path"));
        let tpm_source = backend.and_then(|backend| child(backend, "source"));
        Ok(Self {
            name: name.to_owned(),
            uuid: uuid.map(str::to_ascii_lowercase),
            nvram: match nvram_path.map(str::trim).filter(|path| !path.is_empty()) {
                Some(path) => Location::At(path.into()),
                None if nvram.is_some_and(|nvram| child(nvram, "source").is_some()) => Location::Elsewhere,
                None if nvram.or(varstore).is_some() || is_uefi && !is_stateless => Location::Default,
                None => Location::None,
            },
            nvram_default: match nvram.and_then(|nvram| nvram.attribute("format")) {
                _ if varstore.is_some() => ("varstore", ".json"),
                Some("qcow2") => ("nvram", "_VARS.qcow2"),
                _ => ("nvram", "_VARS.fd"),
            },
            tpm: match (backend.map(|backend| backend.attribute("type")), tpm_source) {
                (None, _) => Location::None,
                (Some(Some("emulator")), None) => Location::Default,
                (Some(Some("emulator")), Some(source)) if source.attribute("type") == Some("dir") => {
                    source.attribute("path").map_or(Location::Elsewhere, |path| Location::At(path.into()))
                }
                _ => Location::Elsewhere,
            },
            is_tpm_1: backend.is_some_and(|backend| backend.attribute("version") == Some("1.2")),
        })
    }
}

/// The firmware image, if the guest writes its variables into that.
fn writable_loader<'a, 'input>(root: Node<'a, 'input>) -> Option<Node<'a, 'input>> {
    let loader = nested(root, &["os", "loader"]).filter(|loader| loader.attribute("type") == Some("pflash"));
    loader.filter(|loader| loader.attribute("readonly") != Some("yes") && loader.text().is_some())
}

/// Whether the guest can store data through a device, other than a disk or a TPM, in something of its host.
fn stores_on_host(device: Node<'_, '_>) -> bool {
    let is_writable = child(device, "readonly").is_none();
    match device.tag_name().name() {
        "filesystem" => is_writable && device.attribute("type") != Some("ram"),
        "hostdev" => is_writable,
        "memory" => nested(device, &["source", "path"]).is_some(),
        name => name == "pstore",
    }
}

/// A device for messages, such as `<filesystem> /srv`.
fn describe(device: Node<'_, '_>) -> String {
    let source = child(device, "source");
    let place = source.and_then(|source| {
        let address = child(source, "address").map(|it| Vec::from_iter(it.attributes().map(|it| it.value())).join(":"));
        let path = ["dir", "file", "path", "name"].iter().find_map(|name| source.attribute(*name));
        path.or_else(|| child(source, "path")?.text()).map(str::to_owned).or(address)
    });
    let detail = place.or_else(|| device.attribute("type").map(str::to_owned));
    format!("<{}>{}", device.tag_name().name(), detail.map(|it| format!(" {}", it.escape_debug())).unwrap_or_default())
}

/// Whether a disk ends with an image on an NBD server whose header can name another one. QEMU follows that name unless an empty
/// `<backingStore/>` ends the list, and libvirt never reads it.
fn may_have_unlisted_layer(disk: Node<'_, '_>) -> bool {
    std::iter::successors(Some(disk), |image| child(*image, "backingStore")).last().is_some_and(|image| {
        let format = child(image, "driver").or_else(|| child(image, "format")).and_then(|it| it.attribute("type"));
        child(image, "source").is_some_and(|source| source.attribute("protocol") == Some("nbd"))
            && format.is_some_and(|format| ["qcow", "qcow2", "qed", "vmdk"].contains(&format))
    })
}

/// What holds the guest's state and cannot be stored, other than the layers of its disks.
pub(crate) fn omissions(xml: &str) -> Result<Vec<String>, Error> {
    let (document, firmware) = (parse(xml)?, Firmware::of(xml)?);
    let root = document.root_element();
    let mut omissions = Vec::new();
    if firmware.nvram == Location::Elsewhere || writable_loader(root).is_some() {
        omissions.push("its UEFI variables cannot be read from libvirt's files".to_owned());
    }
    if firmware.tpm == Location::Elsewhere {
        omissions.push("the state of its TPM cannot be read from libvirt's files".to_owned());
    }
    for device in devices(root) {
        let user = match (device.tag_name().name(), child(device, "target").and_then(|it| it.attribute("dev"))) {
            ("disk", Some(target)) => format!("disk {target}"),
            ("tpm", _) => "its TPM".to_owned(),
            _ => {
                omissions.extend(stores_on_host(device).then(|| format!("{} belongs to the host", describe(device))));
                continue;
            }
        };
        omissions.extend(may_have_unlisted_layer(device).then(|| {
            format!("{user} may have an unlisted backing file: add it as <backingStore>, or an empty <backingStore/> if it has none")
        }));
        let secrets = device.descendants().filter_map(|node| match node.tag_name().name() {
            "secret" => node.attribute("uuid").or(node.attribute("usage")),
            "encryption" => node.attribute("secret"),
            _ => None,
        });
        omissions.extend(secrets.map(|secret| format!("{user} needs the libvirt secret {secret}")));
    }
    Ok(omissions)
}

/// Replaces the password of a console. It has expired, because a console without one would admit anyone.
pub(crate) const NO_PASSWORD: &str = "passwd='omitted' passwdValidTo='1970-01-01T00:00:01'";

/// The definition without the passwords of its VNC, SPICE and RDP consoles, and without the HTTP cookies of its disks.
pub(crate) fn without_passwords(xml: &str) -> Result<String, Error> {
    let (document, mut edits) = (parse(xml)?, Edits::of(xml));
    for node in document.descendants() {
        if let Some(password) = node.attribute_node("passwd").filter(|_| node.has_tag_name("graphics")) {
            edits.replace(password.range(), NO_PASSWORD);
            edits.unset(node, &["passwdValidTo"]);
        } else if node.has_tag_name("source") {
            edits.remove(child(node, "cookies"));
        }
    }
    Ok(edits.apply())
}
