//! Reads the definition of a guest (libvirt's domain XML), and adapts it to restored volumes.

use crate::{Error, Observer, error};
use roxmltree::{Document, Node};
use std::ops::Range;
use xsan_api::client::Client;
use xsan_types::ErrorKind::Invalid;
use xsan_virt::disk;

fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(|cause| error(Invalid, format!("cannot parse the guest's definition: {cause}"), ""))
}

fn child<'a, 'input>(parent: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    parent.children().find(|node| node.has_tag_name(name))
}

fn find_disk<'a, 'input>(document: &'a Document<'input>, target: &str) -> Option<Node<'a, 'input>> {
    let mut disks = child(document.root_element(), "devices")?.children().filter(|node| node.has_tag_name("disk"));
    disks.find(|disk| child(*disk, "target").and_then(|target| target.attribute("dev")) == Some(target))
}

/// The guest's name, and the parts of its state that are neither in the definition nor on a disk.
pub(crate) fn describe(xml: &str) -> Result<(String, Vec<&'static str>), Error> {
    let document = parse(xml)?;
    let root = document.root_element();
    let name = child(root, "name").and_then(|name| name.text());
    let name = name.ok_or_else(|| error(Invalid, "the guest's definition has no name", ""))?;
    let find = |parent, name| child(root, parent).and_then(|parent| child(parent, name));
    let files = [find("os", "nvram").map(|_| "UEFI variables"), find("devices", "tpm").map(|_| "the state of a TPM")];
    Ok((name.to_owned(), files.into_iter().flatten().collect()))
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

/// Takes the source of a disk from `element`, and also the serial number and alias if they identify the previous volume.
fn replace_source(xml: &str, target: &str, element: &str) -> Result<String, Error> {
    let (document, new) = (parse(xml)?, parse(element)?);
    let is_replaced = |node: &Node<'_, '_>| match node.tag_name().name() {
        "source" => true,
        "serial" => node.text().is_some_and(|serial| serial.starts_with("xsan-")),
        "alias" => node.attribute("name").is_some_and(|alias| alias.starts_with("ua-xsan-")),
        _ => false,
    };
    let replacement =
        |old: Node<'_, '_>| Some((old.range(), child(new.root_element(), old.tag_name().name())?.range()));
    let old = find_disk(&document, target).into_iter().flat_map(|disk| disk.children());
    let edits: Vec<(Range<usize>, Range<usize>)> = old.filter(is_replaced).filter_map(replacement).collect();
    let mut adapted = xml.to_owned();
    for (old, new) in edits.into_iter().rev() {
        adapted.replace_range(old, &element[new]);
    }
    Ok(adapted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_disk_keeps_everything_but_its_source() {
        let disk = |source: &str, serial: &str, target: &str| {
            format!(
                "<disk><source name='{source}'><host/></source><target dev='{target}'/><serial>{serial}</serial><boot/></disk>"
            )
        };
        let domain = |disks: [String; 2]| format!("<domain><devices>{}</devices></domain>", disks.concat());
        let xml = domain([disk("a", "xsan-1", "vda"), disk("b", "mine", "sdb")]);
        let xml = replace_source(&xml, "vda", &disk("new-a", "xsan-10", "vda")).unwrap();
        let xml = replace_source(&xml, "sdb", &disk("new-b", "xsan-11", "vda")).unwrap();
        assert_eq!(xml, domain([disk("new-a", "xsan-10", "vda"), disk("new-b", "mine", "sdb")]));
    }
}
