//! What every restore, failover and rollback changes in a definition: where the data is.

use super::edits::{Edits, escaped};
use super::{nested, tpm_backend};
use crate::{Error, error};
use std::path::Path;
use xsan_gateway::gate::READ_ONLY_SUFFIX;
use xsan_types::ErrorKind::Corrupt;
use xsan_virt::definition::{Layer, Server, child, disks, layers, parse};

/// The definition with this name.
pub(crate) fn named(xml: &str, name: &str) -> Result<String, Error> {
    let (document, mut edits) = (parse(xml)?, Edits::of(xml));
    if let Some(old) = child(document.root_element(), "name").filter(|old| old.text() != Some(name)) {
        edits.replace(old.range(), format!("<name>{}</name>", escaped(name)?));
    }
    Ok(edits.apply())
}

/// The definition with a new generation ID, without the disks that have a layer which `is_forbidden`, and with another `name` if
/// that is given. It also returns the targets of those layers.
pub(crate) fn restored(
    xml: &str,
    name: Option<&str>,
    is_forbidden: impl Fn(&Layer) -> bool,
) -> Result<(String, Vec<String>), Error> {
    let xml = &name.map_or_else(|| Ok(xml.to_owned()), |name| named(xml, name))?;
    let (document, mut edits, mut removed) = (parse(xml)?, Edits::of(xml), Vec::new());
    let root = document.root_element();
    // libvirt specifies a new one after a restore or a failover, but cannot know of these. It generates the value.
    if let Some(generation) = child(root, "genid") {
        edits.replace(generation.range(), "<genid/>");
    }
    for disk in disks(xml)? {
        if let Some(layer) = disk.layers.iter().find(|layer| is_forbidden(layer)) {
            edits.remove(document.get_node(disk.node));
            removed.push(layer.target.clone());
        }
    }
    Ok((edits.apply(), removed))
}

/// Moves layers. `elements` has the target of each, and a `<disk>` of the same kind at its new location.
pub(crate) fn relocated(xml: &str, elements: &[(String, String)]) -> Result<String, Error> {
    let (document, mut edits) = (parse(xml)?, Edits::of(xml));
    for layer in layers(xml)? {
        let Some((target, element)) = elements.iter().find(|(target, _)| *target == layer.target) else { continue };
        let new = parse(element)?;
        let sources = document.get_node(layer.source).zip(child(new.root_element(), "source"));
        let (old, new) = sources
            .filter(|_| layer.server != Server::Other)
            .ok_or_else(|| error(Corrupt, format!("disk {target} of the stored definition is not a volume"), ""))?;
        if let Some(path) = new.attribute("path") {
            edits.set(old, "path", path)?;
            continue;
        }
        let suffix =
            old.attribute("name").filter(|name| name.ends_with(READ_ONLY_SUFFIX)).map_or("", |_| READ_ONLY_SUFFIX);
        edits.set(old, "name", &format!("{}{suffix}", new.attribute("name").unwrap_or_default()))?;
        edits.unset(old, &["tlsHostname"]);
        match new.attribute("tls") {
            Some(tls) => edits.set(old, "tls", tls)?,
            None => edits.unset(old, &["tls"]),
        }
        let mut host = child(new, "host").map(|host| &element[host.range()]);
        for old in old.children().filter(|node| node.has_tag_name("host")) {
            edits.replace(old.range(), host.take().unwrap_or_default());
        }
    }
    Ok(edits.apply())
}

/// Puts the UEFI variables at `path`.
pub(crate) fn with_nvram(xml: &str, path: &Path) -> Result<String, Error> {
    let (document, mut edits, path) = (parse(xml)?, Edits::of(xml), path.to_string_lossy());
    let os = |name| nested(document.root_element(), &["os", name]);
    if let Some(old) = os("nvram") {
        match child(old, "source").filter(|source| source.has_attribute("file")) {
            Some(source) => edits.set(source, "file", &path)?,
            None => {
                let kept = old.attributes().filter(|attribute| attribute.name() != "type");
                let attributes: String = kept.flat_map(|attribute| [" ", &xml[attribute.range()]]).collect();
                edits.replace(old.range(), format!("<nvram{attributes}>{}</nvram>", escaped(&path)?));
            }
        }
    }
    os("varstore").map_or(Ok(()), |old| edits.set(old, "path", &path))?;
    Ok(edits.apply())
}

/// Puts the state of an emulated TPM at libvirt's default for the guest's UUID.
pub(crate) fn with_default_tpm(xml: &str) -> Result<String, Error> {
    let (document, mut edits) = (parse(xml)?, Edits::of(xml));
    let emulator = tpm_backend(document.root_element()).filter(|it| it.attribute("type") == Some("emulator"));
    edits.remove(emulator.iter().flat_map(|backend| backend.children()).filter(|it| it.has_tag_name("source")));
    Ok(edits.apply())
}
