//! The disks in a guest's definition (libvirt's domain XML).

pub use crate::layer::{Layer, Server};
pub use crate::xml::child;
use crate::{Error, error, layer};
use roxmltree::{Document, Node, NodeId};
use xsan_types::ErrorKind::Invalid;

/// A disk of a guest.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The target device, such as `vda`.
    pub target: String,
    /// Its source, and then the images below that. An empty drive has none.
    pub layers: Vec<Layer>,
    /// It is a CD-ROM or a floppy disk.
    pub is_removable: bool,
    /// The `<disk>` element.
    pub xml: String,
    /// That element in the result of [`parse`].
    pub node: NodeId,
}

/// Parses a definition, or an element of one.
pub fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(|cause| error(Invalid, format!("cannot parse the guest's definition: {cause}"), ""))
}

/// The disks of a definition, or of the one in a `<domstatus>` file of libvirt.
pub fn disks(xml: &str) -> Result<Vec<Disk>, Error> {
    let document = parse(xml)?;
    let root = document.root_element();
    let domain = if root.has_tag_name("domstatus") { child(root, "domain") } else { Some(root) };
    let disk = |disk: Node<'_, '_>| {
        let target = child(disk, "target")?.attribute("dev")?;
        Some(Disk {
            target: target.to_owned(),
            layers: layer::of_disk(disk, target),
            is_removable: matches!(disk.attribute("device"), Some("cdrom" | "floppy")),
            xml: xml[disk.range()].to_owned(),
            node: disk.id(),
        })
    };
    Ok(domain.into_iter().flat_map(devices).filter(|device| device.has_tag_name("disk")).filter_map(disk).collect())
}

/// The layers of all [`disks`].
pub fn layers(xml: &str) -> Result<Vec<Layer>, Error> {
    Ok(disks(xml)?.into_iter().flat_map(|disk| disk.layers).collect())
}

/// The devices of a `<domain>`.
pub fn devices<'a, 'input>(domain: Node<'a, 'input>) -> impl Iterator<Item = Node<'a, 'input>> {
    child(domain, "devices").into_iter().flat_map(|devices| devices.children()).filter(Node::is_element)
}

/// Why the guest's memory is unfit for a vhost-user disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum UnfitMemory {
    /// Some of it is not shared with other processes.
    Private,
    /// It is not a memfd. libvirt then uses a file, also for huge pages, which the daemon refuses.
    InFile,
    /// A memory device, such as an NVDIMM, has a file of its own.
    DeviceFile,
}

pub(crate) fn check_memory(xml: &str) -> Result<(), UnfitMemory> {
    let document = Document::parse(xml).map_err(|_| UnfitMemory::Private)?;
    let named = |name: &'static str| document.descendants().filter(move |node| node.has_tag_name(name));
    let backing = |name: &str, attribute: &str| child(named("memoryBacking").next()?, name)?.attribute(attribute);
    let default = backing("access", "mode");
    // A NUMA cell overrides the default, and a memory device overrides its cell.
    let cells = named("numa").flat_map(|numa| numa.children()).filter(|node| node.has_tag_name("cell"));
    let mut modes: Vec<Option<&str>> = cells.map(|cell| cell.attribute("memAccess").or(default)).collect();
    if modes.is_empty() {
        modes.push(default);
    }
    modes.extend(named("memory").filter_map(|device| device.attribute("access")).map(Some));
    if modes.iter().any(|mode| *mode != Some("shared")) {
        Err(UnfitMemory::Private)
    } else if backing("source", "type") != Some("memfd") {
        Err(UnfitMemory::InFile)
    } else if named("memory")
        .any(|device| child(device, "source").is_some_and(|source| child(source, "path").is_some()))
    {
        Err(UnfitMemory::DeviceFile)
    } else {
        Ok(())
    }
}

/// The IDs of a guest's I/O threads, that with the fewest devices first.
pub(crate) fn io_threads(xml: &str) -> Vec<u32> {
    let Ok(document) = Document::parse(xml) else { return Vec::new() };
    let (root, number) = (document.root_element(), |text: Option<&str>| text?.trim().parse::<u32>().ok());
    // libvirt omits the list if the IDs count from 1.
    let mut ids: Vec<u32> = match child(root, "iothreadids") {
        Some(list) => list.children().filter_map(|thread| number(thread.attribute("id"))).collect(),
        None => (1..=child(root, "iothreads").and_then(|count| number(count.text())).unwrap_or(0)).take(256).collect(),
    };
    let drivers = || root.descendants().filter(|node| node.has_tag_name("driver"));
    ids.sort_by_cached_key(|id| drivers().filter(|driver| number(driver.attribute("iothread")) == Some(*id)).count());
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_io_thread_with_the_fewest_devices_comes_first() {
        let threads = |rest: &str| io_threads(&format!("<domain>{rest}</domain>"));
        assert!(threads("").is_empty());
        assert_eq!(threads("<iothreads>2</iothreads><devices><disk><driver iothread='1'/></disk></devices>"), [2, 1]);
        assert_eq!(threads("<iothreads>1</iothreads><iothreadids> <iothread id='5'/> </iothreadids>"), [5]);
    }

    #[test]
    fn only_memory_that_the_daemon_accepts_is_fit_for_a_virtio_disk() {
        use UnfitMemory::{DeviceFile, InFile, Private};
        let (memfd, shared) = ("<source type='memfd'/>", "<access mode='shared'/>");
        let check = |backing: &[&str], rest: &str| {
            check_memory(&format!("<domain><memoryBacking>{}</memoryBacking>{rest}</domain>", backing.concat()))
        };
        let numa = |cells: &str| format!("<cpu><numa><cell memAccess='shared'/>{cells}</numa></cpu>");
        assert_eq!(check(&[memfd, shared, "<hugepages/>"], &numa("<cell/>")), Ok(()));
        assert_eq!(check(&[memfd], &numa("")), Ok(()));
        assert_eq!(check(&[memfd], ""), Err(Private));
        assert_eq!(check(&[memfd], &numa("<cell/>")), Err(Private));
        assert_eq!(check(&[memfd, shared], &numa("<cell memAccess='private'/>")), Err(Private));
        assert_eq!(check(&[memfd, shared], "<devices><memory model='dimm' access='private'/></devices>"), Err(Private));
        assert_eq!(check(&[shared, "<hugepages/>"], ""), Err(InFile));
        assert_eq!(check(&[shared, "<source type='file'/>"], ""), Err(InFile));
        let nvdimm = "<devices><memory model='nvdimm'><source><path>/a</path></source></memory></devices>";
        assert_eq!(check(&[memfd, shared], nvdimm), Err(DeviceFile));
    }

    #[test]
    fn a_disk_has_all_its_layers_and_only_the_top_ones_are_writable() {
        let source = |name: &str, more: &str| {
            format!("<source protocol='nbd' name='{name}'><host socket='/a&amp;b/volumes/x.sock'/>{more}</source>")
        };
        let top = source("top", &format!("<dataStore>{}</dataStore>", source("data", "")));
        let base = format!("<backingStore>{}<backingStore/></backingStore>", source("base#read-only", ""));
        let disk =
            format!("<disk>{top}<backingStore><source file='/f'/>{base}</backingStore><target dev='vdb'/></disk>");
        let xml = format!(
            "<domstatus><domain><metadata>{disk}</metadata><devices><!-- {disk} -->{disk}
               <disk device='cdrom'><source protocol='rbd' name='top'/><target dev='sda'/></disk>
               <disk device='cdrom'><source index='3'/><target dev='sdb'/></disk>
             </devices></domain></domstatus>"
        );
        let all = layers(&xml).unwrap();
        let expected = [
            ("vdb", Some("top"), false),
            ("vdb[data]", Some("data"), false),
            ("vdb[1]", None, true),
            ("vdb[2]", Some("base"), true),
            ("sda", None, true),
        ];
        assert_eq!(Vec::from_iter(all.iter().map(|it| (&*it.target, it.export.as_deref(), it.is_read_only))), expected);
        assert_eq!((&all[0].server, &disks(&xml).unwrap()[0].xml), (&Server::Nbd("/a&b/nbd.sock".into()), &disk));
        assert!(disks("<domain>").is_err());
    }
}
