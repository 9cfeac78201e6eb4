//! The layers of a guest's disk, and which of them are volumes of this cluster.

use crate::disk::{self, Socket, parse_virtio_socket};
use crate::xml::child;
use roxmltree::{Node, NodeId};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use xsan_api::{ClusterStatus, NBD_PORT, VOLUME_SOCKETS_FOLDER, VolumeInfo, socket_alias};
use xsan_gateway::gate::READ_ONLY_SUFFIX;
use xsan_types::VolumeId;

/// An image that a disk consists of: its source, a backing store, or the data store of either.
#[derive(Clone, Debug)]
pub struct Layer {
    /// `vda` for the source, `vda[1]` for the first backing store, and `vda[data]` or `vda[1][data]` for their data stores.
    pub target: String,
    /// The guest cannot write to it.
    pub is_read_only: bool,
    /// What QEMU connects to.
    pub server: Server,
    /// The name of its NBD export without the suffix for reading only, or the name of its vhost-user socket.
    pub export: Option<String>,
    /// The volume of a vhost-user socket that is named by ID.
    pub by_id: Option<VolumeId>,
    /// Its `<source>` element.
    pub source: NodeId,
    /// The number in the disk's serial number `xsan-ID`.
    serial: Option<u64>,
}

/// What serves a [`Layer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Server {
    /// NBD at a unix socket. For a volume's own socket, it is the shared one of the same node.
    Nbd(PathBuf),
    /// NBD at a host and port.
    Tcp(String, u16),
    /// vhost-user, with the node's directory if the socket has the form of XSAN's.
    Virtio(Option<PathBuf>),
    /// A file, a device, or another protocol.
    Other,
}

/// The layers of a `<disk>`, from the top. An empty drive has none.
pub(crate) fn of_disk(disk: Node<'_, '_>, target: &str) -> Vec<Layer> {
    let is_writable = child(disk, "readonly").is_none() && disk.attribute("device") != Some("cdrom");
    let serial = child(disk, "serial").and_then(|serial| serial.text()?.strip_prefix("xsan-")?.parse().ok());
    let mut layers = Vec::new();
    for (depth, image) in std::iter::successors(Some(disk), |image| child(*image, "backingStore")).enumerate() {
        let name = if depth == 0 { target.to_owned() } else { format!("{target}[{depth}]") };
        let data = child(image, "source").and_then(|source| child(source, "dataStore"));
        let data = data.map(|store| (store, format!("{name}[data]")));
        for (image, target) in [(image, name)].into_iter().chain(data) {
            layers.extend(Layer::of(image, target, depth > 0 || !is_writable, serial));
        }
    }
    layers
}

impl Layer {
    fn of(image: Node<'_, '_>, target: String, is_read_only: bool, serial: Option<u64>) -> Option<Self> {
        // libvirt keeps the policy and the index of an empty drive there.
        let is_location = |name| !["index", "startupPolicy"].contains(&name);
        let source = child(image, "source").filter(|source| source.attributes().any(|it| is_location(it.name())))?;
        let mut layer = Self {
            target,
            is_read_only,
            server: Server::Other,
            export: None,
            by_id: None,
            source: source.id(),
            serial,
        };
        if image.attribute("type") == Some("vhostuser") {
            let (dir, socket) = source.attribute("path").and_then(|path| parse_virtio_socket(Path::new(path))).unzip();
            layer.server = Server::Virtio(dir.map(Path::to_owned));
            match socket {
                Some(Socket::Named(name)) => layer.export = Some(name.to_owned()),
                Some(Socket::Numbered(id)) => layer.by_id = Some(id),
                None => {}
            }
        } else if source.attribute("protocol") == Some("nbd") {
            let host = |name| child(source, "host")?.attribute(name);
            let port = host("port").map_or(Some(NBD_PORT), |port| port.parse().ok());
            layer.server = match (host("socket"), host("name").zip(port)) {
                (Some(socket), _) => Server::Nbd(shared_socket(socket)),
                (None, Some((name, port))) => Server::Tcp(name.to_owned(), port),
                (None, None) => Server::Other,
            };
            let name = source.attribute("name").filter(|name| !name.is_empty());
            layer.is_read_only |= name.is_some_and(|name| name.ends_with(READ_ONLY_SUFFIX));
            layer.export = name.map(|name| name.trim_end_matches(READ_ONLY_SUFFIX).to_owned());
        }
        Some(layer)
    }

    /// The directory of the node whose socket it connects to, if it is a node's.
    pub fn node_dir(&self) -> Option<&Path> {
        match &self.server {
            Server::Nbd(socket) => socket.parent().filter(|_| socket.ends_with("nbd.sock")),
            Server::Virtio(dir) => dir.as_deref(),
            Server::Tcp(..) | Server::Other => None,
        }
    }

    /// Whether it uses vhost-user.
    pub fn is_virtio(&self) -> bool {
        matches!(self.server, Server::Virtio(_))
    }

    /// The volume or snapshot that it asks this cluster for, which need not exist. `None`: its socket or address is another
    /// server's, whatever it is named.
    pub fn name_in(&self, status: &ClusterStatus) -> Option<String> {
        let is_own_socket =
            |socket: &Path| disk::nbd_socket(status).is_ok_and(|own| socket_alias::is_same(socket, &own));
        let is_own = match &self.server {
            Server::Nbd(socket) => is_own_socket(socket),
            Server::Virtio(Some(dir)) => is_own_socket(&dir.join("nbd.sock")),
            Server::Tcp(host, port) => match host.parse() {
                Ok(host) => is_own_address(host, *port, status),
                // A host name is not resolved, so the serial number must agree with the volume's name.
                Err(_) => {
                    status.volumes.iter().any(|it| Some(it.id) == self.serial && self.export.as_ref() == Some(&it.name))
                }
            },
            Server::Virtio(None) | Server::Other => false,
        };
        let name_of = |id: VolumeId| {
            status.volumes.iter().find(|volume| volume.id == id.0).map_or_else(|| id.to_string(), |it| it.name.clone())
        };
        self.export.clone().or_else(|| self.by_id.map(name_of)).filter(|_| is_own)
    }

    /// Its volume, if it is one of this cluster.
    pub fn volume<'a>(&self, status: &'a ClusterStatus) -> Option<&'a VolumeInfo> {
        let name = self.name_in(status)?;
        status.volumes.iter().find(|volume| volume.name == name)
    }

    /// The volume that it asks this cluster for, if none has that name: it was renamed or deleted.
    pub fn missing_in(&self, status: &ClusterStatus) -> Option<String> {
        // An export can be a snapshot, or have options.
        let name = self.name_in(status)?.split(['@', '#']).next()?.to_owned();
        status.volumes.iter().all(|volume| volume.name != name).then_some(name)
    }
}

fn shared_socket(socket: &str) -> PathBuf {
    let folder = Path::new(socket).parent().filter(|folder| folder.ends_with(VOLUME_SOCKETS_FOLDER));
    // A node's directory may have the name of that folder.
    let folder = folder.filter(|folder| !folder.join("admin.sock").exists());
    folder.map_or_else(|| socket.into(), |folder| folder.with_file_name("nbd.sock"))
}

/// The status has the NBD ports of this node and of the service addresses. Other nodes are assumed to use the same ones.
fn is_own_address(host: IpAddr, port: u16, status: &ClusterStatus) -> bool {
    let is_node = status.nodes.iter().any(|node| node.address.parse::<SocketAddr>().is_ok_and(|it| it.ip() == host));
    let uris = status.nbd.iter().chain(status.volumes.iter().filter_map(|volume| Some(&volume.address.as_ref()?.uri)));
    let mut own = uris.filter_map(|uri| uri.strip_prefix("nbd://")?.split('/').next()?.parse::<SocketAddr>().ok());
    own.any(|own| {
        own.port() == port && (own.ip() == host || is_node || own.ip().is_unspecified() && host.is_loopback())
    })
}
