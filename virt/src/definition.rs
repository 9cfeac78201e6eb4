//! The disks in a guest's definition (libvirt's domain XML).

use crate::disk::{Socket, parse_virtio_socket};
use crate::{Error, error};
use roxmltree::{Document, Node};
use std::path::{Path, PathBuf};
use xsan_api::VOLUME_SOCKETS_FOLDER;
use xsan_types::ErrorKind::Invalid;

/// A disk of a guest.
#[derive(Debug)]
pub(crate) struct Disk {
    /// The target device, such as `vda`.
    pub target: String,
    /// The name of the volume or NBD export. That of a vhost-user socket that is named by ID is not in the definition.
    pub export: Option<String>,
    /// The unix socket of an NBD disk. For a volume's own socket, it is the shared one of the same node.
    pub nbd_socket: Option<PathBuf>,
    /// The server of an NBD disk over TCP.
    pub nbd_host: Option<String>,
    /// The socket of a vhost-user disk.
    pub vhost_socket: Option<PathBuf>,
    /// The volume that the disk was defined for, if `xsan virt` wrote its serial number or alias.
    pub volume_id: Option<u64>,
    /// It is a CD-ROM or a floppy disk.
    pub is_removable: bool,
    /// The `<disk>` element.
    pub xml: String,
}

impl Disk {
    /// Whether it names that volume.
    pub fn is_volume(&self, name: &str) -> bool {
        self.export.as_deref() == Some(name)
    }

    /// Whether another definition of the same guest has this disk too.
    pub fn is_in(&self, disks: &[Self]) -> bool {
        disks.iter().any(|other| other.target == self.target && other.export == self.export)
    }
}

/// Parses a definition, or an element of one.
pub fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(|cause| error(Invalid, format!("cannot parse the guest's definition: {cause}"), ""))
}

pub(crate) fn disks(xml: &str) -> Result<Vec<Disk>, Error> {
    let document = parse(xml)?;
    let disk = |disk: Node<'_, '_>| {
        let nbd = child(disk, "source").filter(|source| source.attribute("protocol") == Some("nbd"));
        let vhost = child(disk, "source").filter(|_| disk.attribute("type") == Some("vhostuser"));
        let serial = child(disk, "serial").and_then(|serial| serial.text());
        // libvirt allows no serial number for a vhost-user disk.
        let alias = child(disk, "alias").and_then(|alias| alias.attribute("name")?.strip_prefix("ua-"));
        let vhost_socket = vhost.and_then(|source| source.attribute("path")).map(PathBuf::from);
        let vhost_name = match vhost_socket.as_deref().and_then(parse_virtio_socket) {
            Some((_, Socket::Named(name))) => Some(name),
            _ => None,
        };
        Some(Disk {
            target: child(disk, "target")?.attribute("dev")?.to_owned(),
            export: nbd.and_then(|source| source.attribute("name")).or(vhost_name).map(str::to_owned),
            nbd_host: nbd.and_then(|source| child(source, "host")?.attribute("name")).map(str::to_owned),
            nbd_socket: nbd.and_then(|source| child(source, "host")?.attribute("socket")).map(shared_socket),
            vhost_socket,
            is_removable: matches!(disk.attribute("device"), Some("cdrom" | "floppy")),
            volume_id: serial.or(alias).and_then(|serial| serial.strip_prefix("xsan-")?.parse().ok()),
            xml: xml[disk.range()].to_owned(),
        })
    };
    let devices = child(document.root_element(), "devices").into_iter().flat_map(|devices| devices.children());
    Ok(devices.filter(|device| device.has_tag_name("disk")).filter_map(disk).collect())
}

fn shared_socket(socket: &str) -> PathBuf {
    let folder = Path::new(socket).parent().filter(|folder| folder.ends_with(VOLUME_SOCKETS_FOLDER));
    // A node's directory may have the name of that folder.
    let folder = folder.filter(|folder| !folder.join("admin.sock").exists());
    folder.map_or_else(|| socket.into(), |folder| folder.with_file_name("nbd.sock"))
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

/// The first child element with this name.
pub fn child<'a, 'input>(parent: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    parent.children().find(|node| node.has_tag_name(name))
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
    fn disks_of_other_protocols_and_outside_the_devices_are_not_volumes() {
        let volume = r#"<disk type="network"><source protocol="nbd" name="vm1"><host socket='/a&amp;b/nbd.sock'/></source>
            <target dev='vdb'/><serial>xsan-7</serial></disk>"#;
        let xml = format!(
            "<domain><metadata>{volume}</metadata><devices><!-- {volume} -->
               <disk type='network'><source protocol='rbd' name='vm1'/><target dev='vda'/></disk>{volume}
             </devices></domain>"
        );
        let [other, disk] = &disks(&xml).unwrap()[..] else { panic!("two disks") };
        assert!(!other.is_volume("vm1") && disk.is_volume("vm1"));
        assert_eq!((&*disk.target, disk.volume_id, &*disk.xml), ("vdb", Some(7), volume));
        assert_eq!(disk.nbd_socket, Some("/a&b/nbd.sock".into()));
        assert_eq!(shared_socket("/a&b/volumes/vm1.sock"), Path::new("/a&b/nbd.sock"));
        assert!(disks("<domain>").is_err());
    }
}
