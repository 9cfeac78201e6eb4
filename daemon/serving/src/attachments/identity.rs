//! Recognizes the client behind a connection (docs/design/ownership.md#clients).

use raft_meta::fences::{ADDRESS_PREFIX, LOCAL_PREFIX};
use raft_meta::{ClientId, MetaState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use xsan_cluster::mapped::READER_PREFIX;
use xsan_env::Env;
use xsan_env::process::Process;
use xsan_gateway::observer::CERTIFICATE_SEPARATOR;
use xsan_types::{NodeId, VolumeId};

/// How long a new client waits for its command line to be read.
const DESCRIBE_FOR: Duration = Duration::from_millis(500);
/// The longest name of a guest or program in a description, in bytes.
const NAME_BYTES_MAX: usize = 120;

/// What is known about the peer of a connection.
pub(super) enum Identity {
    /// A local process, which is recognized when it reconnects.
    Process(String),
    /// Only its origin, which it may share with other clients: an IP address and certificate, or the sockets of a node.
    Anonymous(String),
}

impl Identity {
    /// That of a client of `volume` at the node `own`; `None` for one in this process, which does not outlive it.
    pub fn of(view: &MetaState, own: Option<NodeId>, volume: VolumeId, peer: &str, is_device: bool) -> Option<Self> {
        if let Some((source, certificate)) = tcp_peer(peer) {
            let identity = match certificate {
                Some(name) => format!("{CERTIFICATE_SEPARATOR}{name}"),
                None => {
                    let host = source.and_then(|it| address_of_host(view, own, volume, it).filter(|host| *host != it));
                    host.map_or_else(String::new, |host| format!(",{ADDRESS_PREFIX}{host}"))
                }
            };
            return Some(Self::Anonymous(format!("{ADDRESS_PREFIX}{}{identity}", shown(source))));
        }
        // Jobs connect to their own daemon's socket.
        if pid_of(peer) == i32::try_from(std::process::id()).ok() {
            return None;
        }
        if let Some(process) = process_of(peer) {
            return Some(Self::Process(process.to_string()));
        }
        // A device outlives its mapper, so the next one must have the same identity.
        let pidfd = peer.strip_prefix("unix:")?.split(',').find(|part| part.starts_with("pidfd=") && !is_device);
        let node = local_identity(own);
        Some(Self::Anonymous(pidfd.map_or_else(|| node.clone(), |pidfd| format!("{node},{pidfd}"))))
    }

    /// That of the same peer, if it may not write.
    pub fn read_only(self) -> Self {
        match self {
            Self::Process(key) => Self::Process(format!("{READER_PREFIX}{key}")),
            Self::Anonymous(origin) => Self::Anonymous(format!("{READER_PREFIX}{origin}")),
        }
    }

    /// That of the same peer, as a client of the snapshot with this root.
    pub fn of_snapshot(mut self, root: u64) -> Self {
        let (Self::Process(peer) | Self::Anonymous(peer)) = &mut self;
        *peer = format!("{peer}{}{root}", ClientId::SNAPSHOT_SEPARATOR);
        self.read_only()
    }

    /// What the keys of its attachments have in common; see [`super::table::peer_of`].
    pub fn peer(&self) -> &str {
        let (Self::Process(peer) | Self::Anonymous(peer)) = self;
        peer
    }

    /// The ID of its first attachment at a node.
    pub fn client(&self, node: Option<NodeId>) -> ClientId {
        match self {
            Self::Process(key) => ClientId { node, key: key.clone() },
            Self::Anonymous(origin) => ClientId { node, key: format!("{origin}{}0", ClientId::NUMBER_SEPARATOR) },
        }
    }
}

/// The identity of a node's local clients that the kernel does not tell apart.
pub(crate) fn local_identity(node: Option<NodeId>) -> String {
    format!("{LOCAL_PREFIX}{}", node.unwrap_or_default())
}

/// The address at which other hosts reach a node.
pub(crate) fn cluster_address(view: &MetaState, node: NodeId) -> Option<IpAddr> {
    Some(view.hosts.nodes.get(&node)?.address.parse::<SocketAddr>().ok()?.ip())
}

/// This host's address, if `source` is one that a client has on whichever host serves it. A guest would otherwise change its
/// identity with every failover, and share it with the guests of other hosts.
fn address_of_host(view: &MetaState, own: Option<NodeId>, volume: VolumeId, source: IpAddr) -> Option<IpAddr> {
    if source == Ipv4Addr::LOCALHOST || source == Ipv6Addr::LOCALHOST {
        return cluster_address(view, own?);
    }
    let place = view.addresses.get(&volume).map(|record| &record.place).filter(|place| place.address == source)?;
    let is_service = |address| view.addresses.values().any(|record| record.place.address == address);
    let mut assigned = xsan_env::addresses::assigned().unwrap_or_default().into_iter().map(|it| it.address);
    assigned.find(|address| place.is_near(*address) && !is_service(*address)).or_else(|| cluster_address(view, own?))
}

/// The source address and the name of the certificate.
fn tcp_peer(peer: &str) -> Option<(Option<IpAddr>, Option<&str>)> {
    let mut parts = peer.strip_prefix("tcp:")?.splitn(2, CERTIFICATE_SEPARATOR);
    Some((parts.next()?.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical()), parts.next()))
}

fn shown(source: Option<IpAddr>) -> String {
    source.map_or_else(|| "an unknown address".to_owned(), |source| source.to_string())
}

/// Describes a peer for the operator. `device` describes a mapped device.
pub(super) async fn describe(env: &Env, peer: &str, device: Option<&str>) -> String {
    if let Some((source, _)) = tcp_peer(peer) {
        return format!("{} at {}", device.unwrap_or("NBD client"), shown(source));
    }
    match (process_of(peer), device, pid_of(peer)) {
        (None, ..) => format!("{} in another container", device.unwrap_or("client")),
        (Some(process), None, Some(pid)) => {
            let queue = xsan_env::blocking::Queue::named(&process.to_string());
            let arguments = env.timeout(DESCRIBE_FOR, env.blocking_in(&queue, move || process.arguments())).await;
            format!("{} (pid {pid})", program(&arguments.unwrap_or_default()))
        }
        // A simulated process has no command line.
        (Some(_), ..) => device.unwrap_or("process").to_owned(),
    }
}

/// The name of the guest that a QEMU command line starts, or else that of the program.
pub(super) fn program(arguments: &[String]) -> String {
    let program = arguments.first().and_then(|path| path.rsplit('/').next()).unwrap_or("process");
    let name = arguments
        .windows(2)
        .find(|pair| (program.starts_with("qemu") || program == "kvm") && pair[0] == "-name")
        .map(|pair| {
            // QEMU doubles a comma in a value.
            let name = pair[1].strip_prefix("guest=").unwrap_or(&pair[1]).replace(",,", "\0");
            format!("guest {}", name.split(',').next().unwrap_or_default().replace('\0', ","))
        });
    let printable = name.as_deref().unwrap_or(program).replace(char::is_control, "?");
    printable.char_indices().take_while(|(at, _)| *at < NAME_BYTES_MAX).map(|(_, letter)| letter).collect()
}

/// The process at a unix socket, if it is in this PID namespace. The simulator names its processes itself.
pub(crate) fn process_of(peer: &str) -> Option<Process> {
    peer.strip_prefix("process:").map_or_else(|| Process::with_id(pid_of(peer)?), Process::parse)
}

fn pid_of(peer: &str) -> Option<i32> {
    peer.strip_prefix("unix:pid=")?.split(',').next()?.parse().ok()
}
