//! The `<disk>` element of a volume, for a guest's definition.

use crate::{Error, error};
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, GUESTS_SINCE, Grantee, VolumeAccess, VolumeInfo, command, socket_alias, volume_socket};
use xsan_env::{os, quote};
use xsan_gateway::vhost::QUEUES_MAX;
use xsan_types::ErrorKind::{Internal, Invalid, Unavailable};
use xsan_types::VolumeId;

/// The folder of the vhost-user sockets, in a node's directory.
pub const VIRTIO_FOLDER: &str = "virtio";
/// The folder in [`VIRTIO_FOLDER`] that has a link to each socket, under the name of its volume.
pub const NAMES_FOLDER: &str = "by-name";
/// The longest path of a unix socket, in bytes.
const SOCKET_PATH_MAX: usize = 107;
/// Seconds that a guest waits for a connection. QEMU tries again after 1, 3, 7 and 15 seconds, and then every 16. On an open
/// connection it waits without a limit.
const RECONNECT_SECONDS: u32 = 300;
/// Time that the daemon has to create the vhost-user socket of a new volume.
const SOCKET_APPEARS_WITHIN: Duration = Duration::from_secs(2);

/// The element of a volume as the device `target`: an NBD disk or, with `use_virtio`, a vhost-user disk.
pub async fn element(client: &Client, name: &str, target: &str, use_virtio: bool) -> Result<String, Error> {
    let status = client.status().await?;
    let volume = status.volume(name)?;
    let access = client.list_grants(name).await?;
    if use_virtio { virtio(&status, volume, &access, target).await } else { nbd(&status, volume, &access, target) }
}

/// The sector sizes that a guest sees. Partition tables count in logical sectors, so those must match the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum SectorSize {
    /// 512e if the volume is empty and not shared, otherwise 512.
    #[default]
    Auto,
    /// Logical and physical sectors of 512 bytes.
    #[value(name = "512")]
    Bytes512,
    /// Physical sectors of 4096 bytes, to which guests align their writes.
    #[value(name = "512e")]
    Emulated512,
    /// 4Kn disks.
    #[value(name = "4096", aliases = ["4k", "4K", "4KiB"])]
    Bytes4096,
}

impl SectorSize {
    /// Refuses a size that the kind of disk cannot have.
    pub fn check(self, use_virtio: bool) -> Result<(), Error> {
        if use_virtio && self == Self::Bytes4096 {
            return Err(error(
                Invalid,
                "a virtio disk always has 512-byte logical sectors",
                "omit --virtio to use NBD",
            ));
        }
        Ok(())
    }

    /// Sets it in the element of an NBD disk.
    pub fn apply(self, element: &str) -> String {
        if self == Self::Auto || !element.starts_with("<disk type='network'") {
            return element.to_owned();
        }
        element.replace(Self::Emulated512.blockio(), "").replace("</disk>", &format!("{}</disk>", self.blockio()))
    }

    /// Software can depend on the physical sector size with which it wrote its data, and guests that share a disk must agree on it.
    fn for_volume(live_bytes: Option<u64>, is_shared: bool) -> Self {
        if live_bytes == Some(0) && !is_shared { Self::Emulated512 } else { Self::Bytes512 }
    }

    fn blockio(self) -> &'static str {
        match self {
            Self::Auto | Self::Bytes512 => "",
            Self::Emulated512 => "  <blockio logical_block_size='512' physical_block_size='4096'/>\n",
            Self::Bytes4096 => "  <blockio logical_block_size='4096' physical_block_size='4096'/>\n",
        }
    }
}

/// Assigns the element of an NBD disk to an I/O thread. libvirt refuses one that the guest does not have.
pub fn on_io_thread(element: String, thread: Option<u32>) -> String {
    let Some(thread) = thread else { return element };
    element.replacen("<driver name='qemu'", &format!("<driver name='qemu' iothread='{thread}'"), 1)
}

/// How a guest reaches its volume, in rising order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Transport {
    SharedSocket,
    Address,
    AddressWithTls,
    OwnSocket,
}

/// The best of the `possible` transports that is granted, and whether it is read-only. A transport that can write is better than any other.
/// Without any, a guest uses the shared socket, where its definition admits it.
fn choose(
    feature_version: Option<u16>,
    access: &VolumeAccess,
    possible: impl Fn(Transport) -> bool,
) -> Result<(Transport, bool), Error> {
    if !access.restricted {
        return Ok((Transport::SharedSocket, false));
    }
    let granted = access.grants.iter().map(|grant| {
        let transport = match grant.grantee {
            Grantee::Local => Transport::SharedSocket,
            Grantee::Network { .. } => Transport::Address,
            Grantee::Client { .. } => Transport::AddressWithTls,
            Grantee::Socket { .. } => Transport::OwnSocket,
        };
        (transport, grant.read_only)
    });
    granted
        .filter(|(transport, _)| possible(*transport))
        .max_by_key(|&(transport, read_only)| (!read_only, transport))
        .or((feature_version >= Some(GUESTS_SINCE)).then_some((Transport::SharedSocket, false)))
        .ok_or_else(|| {
            let name = &access.volume;
            let text = format!("volume {name} is restricted, and guests need a grant until the upgrade is finished");
            error(Invalid, text, &format!("run `{}`", command!("grant add {} --local", name)))
        })
}

/// An NBD disk: at the volume's own socket, at its service address, or at this host's shared socket, as its grants allow.
pub fn nbd(status: &ClusterStatus, volume: &VolumeInfo, access: &VolumeAccess, target: &str) -> Result<String, Error> {
    let is_possible =
        |transport| volume.address.is_some() || matches!(transport, Transport::SharedSocket | Transport::OwnSocket);
    let (transport, read_only) = choose(status.feature_version, access, is_possible)?;
    let host = match (transport, &volume.address) {
        (Transport::Address | Transport::AddressWithTls, Some(address)) => at_address(&address.uri)
            .ok_or_else(|| error(Internal, format!("the daemon reported an invalid URI: {}", address.uri), ""))?,
        (Transport::OwnSocket, _) => at_socket(&volume_socket(&node_dir(status)?, &volume.name))?,
        _ => at_socket(&nbd_socket(status)?)?,
    };
    Ok(disk(volume, &host, target, transport, read_only))
}

/// The directory of the node that has reported `status`.
pub fn node_dir(status: &ClusterStatus) -> Result<PathBuf, Error> {
    let mut dir = nbd_socket(status)?;
    dir.pop();
    Ok(dir)
}

/// The absolute path of this host's NBD socket. QEMU has another working directory.
pub(crate) fn nbd_socket(status: &ClusterStatus) -> Result<PathBuf, Error> {
    let path = status.nbd.iter().find_map(|uri| std::path::absolute(xsan_gateway::uri::socket(uri)?).ok());
    path.map(socket_alias::resolve).ok_or_else(|| error(Invalid, "this node has no NBD socket", ""))
}

fn at_socket(path: &Path) -> Result<String, Error> {
    Ok(format!("<host transport='unix' socket='{}'/>", attribute(path)?))
}

/// The `<host>` element for `nbd://ADDRESS:PORT/NAME`.
fn at_address(uri: &str) -> Option<String> {
    let (address, _) = uri.strip_prefix("nbd://")?.split_once('/')?;
    let address: SocketAddr = address.parse().ok()?;
    Some(format!("<host name='{}' port='{}'/>", address.ip(), address.port()))
}

fn disk(volume: &VolumeInfo, host: &str, target: &str, transport: Transport, read_only: bool) -> String {
    let VolumeInfo { name, id, shared, .. } = volume;
    // Guests find it as /dev/disk/by-id/virtio-xsan-…, whatever it is called.
    let shareable = if *shared { "  <shareable/>\n" } else { "" };
    let tls = if transport == Transport::AddressWithTls { " tls='yes'" } else { "" };
    let read_only = if read_only { "  <readonly/>\n" } else { "" };
    let blockio = SectorSize::for_volume(volume.live_bytes.filter(|_| volume.source.is_none()), *shared).blockio();
    format!(
        "<disk type='network' device='disk'>
  <driver name='qemu' type='raw' discard='unmap' error_policy='stop'/>
  <source protocol='nbd' name='{name}'{tls}>
    {host}
    <reconnect delay='{RECONNECT_SECONDS}'/>
  </source>
  <target dev='{target}' bus='virtio'/>
  <serial>xsan-{id}</serial>
{read_only}{shareable}{blockio}</disk>
"
    )
}

/// The vhost-user socket of a volume in a node's directory. It does not change when the volume is renamed.
pub fn virtio_socket(dir: &Path, volume: VolumeId) -> PathBuf {
    dir.join(VIRTIO_FOLDER).join(volume.to_string())
}

/// How the path of a vhost-user socket selects its volume.
pub(crate) enum Socket<'a> {
    Named(&'a str),
    Numbered(VolumeId),
}

/// The node's directory and the volume, if the path has the form of XSAN's vhost-user sockets.
pub(crate) fn parse_virtio_socket(path: &Path) -> Option<(&Path, Socket<'_>)> {
    let (folder, name) = (path.parent()?, path.file_name()?.to_str()?);
    let (folder, socket) = match folder.ends_with(NAMES_FOLDER) {
        true => (folder.parent()?, Socket::Named(name)),
        false => (folder, Socket::Numbered(VolumeId(name.strip_prefix('v')?.parse().ok()?))),
    };
    folder.ends_with(VIRTIO_FOLDER).then_some((folder.parent()?, socket))
}

/// A vhost-user disk at this host's socket. Like an NBD disk, it selects the volume by name. The guest must share its memory.
pub(crate) async fn virtio(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    access: &VolumeAccess,
    target: &str,
) -> Result<String, Error> {
    // The daemon itself tells the guest that a disk is read-only.
    choose(status.feature_version, access, |transport| transport == Transport::SharedSocket)?;
    let dir = node_dir(status)?;
    let socket = virtio_socket(&dir, VolumeId(volume.id));
    let link = dir.join(VIRTIO_FOLDER).join(NAMES_FOLDER).join(&volume.name);
    let path = if link.as_os_str().len() <= SOCKET_PATH_MAX { &link } else { &socket };
    wait_for_socket(path, &socket, &volume.name).await?;
    // Without `queues`, QEMU asks for one per vCPU, and does not start if the daemon offers fewer.
    Ok(format!(
        "<disk type='vhostuser' device='disk'>
  <driver name='qemu' type='raw' queues='{QUEUES_MAX}'/>
  <source type='unix' path='{}'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='{target}' bus='virtio'/>
  <alias name='ua-xsan-{}'/>
</disk>
",
        attribute(path)?,
        volume.id
    ))
}

/// The daemon creates the socket shortly after the volume, unless it has reached a limit.
async fn wait_for_socket(path: &Path, socket: &Path, volume: &str) -> Result<(), Error> {
    let text = format!("volume {volume} has no vhost-user socket at {}", path.display());
    let env = os::OsRuntime::current();
    let until = env.now().after(SOCKET_APPEARS_WITHIN);
    while !socket_alias::is_same(path, socket)
        || !std::fs::metadata(path).is_ok_and(|found| found.file_type().is_socket())
    {
        if env.now() > until {
            let next = "see the daemon's log; usually its limit on open files is too low: raise LimitNOFILE and restart it, \
                        or omit --virtio to use NBD";
            return Err(error(Unavailable, text, next));
        }
        env.sleep(SOCKET_APPEARS_WITHIN / 20).await;
    }
    Ok(())
}

fn attribute(path: &Path) -> Result<String, Error> {
    path.to_str().and_then(quote::xml).ok_or_else(|| {
        let text = format!("the path {path:?} contains a character that XML cannot represent");
        error(Invalid, text, "move the node's directory to another path")
    })
}

/// Parses the name of a virtio disk.
pub fn target(text: &str) -> Result<String, String> {
    let letters = text.strip_prefix("vd").unwrap_or_default();
    let is_name = (1..=3).contains(&letters.len()) && letters.bytes().all(|letter| letter.is_ascii_lowercase());
    if is_name { Ok(text.to_owned()) } else { Err("expected the name of a virtio disk, such as vda or vdb".into()) }
}

/// The first device name that is not taken.
pub(crate) fn free_target<'a>(taken: impl Iterator<Item = &'a str> + Clone) -> Option<String> {
    let mut names = ('a'..='z').map(|letter| format!("vd{letter}"));
    names.find(|name| taken.clone().all(|taken| taken != name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_finds_its_disk_where_the_cluster_says_that_it_is() {
        let socket = at_socket(Path::new("/srv/a&b's\t/nbd.sock")).ok();
        assert_eq!(socket.as_deref(), Some("<host transport='unix' socket='/srv/a&amp;b&apos;s&#9;/nbd.sock'/>"));
        assert_eq!(at_address("nbd://10.0.0.50:10809/vm1").as_deref(), Some("<host name='10.0.0.50' port='10809'/>"));
        assert_eq!(at_address("nbd://[fd00::50]:10809/vm1").as_deref(), Some("<host name='fd00::50' port='10809'/>"));
        assert_eq!(at_address("nbd+unix:///vm1?socket=/s"), None);
    }

    #[test]
    fn a_socket_is_still_this_daemons_while_that_stops() {
        let root = tempfile::tempdir().expect("a directory");
        let [dir, link] = ["dir", "link"].map(|name| root.path().join(name));
        std::fs::create_dir(&dir).and_then(|()| std::os::unix::fs::symlink(&dir, &link)).expect("a link");
        let is_own = |path: PathBuf| socket_alias::is_same(&path, &dir.join("nbd.sock"));
        assert_eq!(
            [link.join("nbd.sock"), link.join("other"), root.path().join("nbd.sock")].map(is_own),
            [true, false, false]
        );
    }

    #[test]
    fn a_disk_uses_a_grant_that_can_write_before_a_stricter_one_that_cannot() {
        let grant = |grantee, read_only| xsan_api::Grant { grantee, read_only };
        let backup = grant(Grantee::Client { name: "backup".into() }, true);
        let mut access =
            VolumeAccess { volume: "vm1".into(), restricted: true, grants: vec![backup], ..VolumeAccess::default() };
        let (current, is_shared) = (Some(GUESTS_SINCE), |transport| transport == Transport::SharedSocket);
        assert_eq!(choose(current, &access, |_| true).ok(), Some((Transport::AddressWithTls, true)));
        assert_eq!(choose(current, &access, is_shared).ok(), Some((Transport::SharedSocket, false)));
        assert!(choose(Some(GUESTS_SINCE - 1), &access, is_shared).is_err(), "older hosts would refuse the guest");
        access.grants.push(grant(Grantee::Local, false));
        assert_eq!(choose(current, &access, |_| true).ok(), Some((Transport::SharedSocket, false)));
    }

    #[test]
    fn only_an_empty_disk_of_one_guest_gets_larger_physical_sectors_unasked() {
        let sizes = |live_bytes, shared, asked: SectorSize| {
            let unasked = SectorSize::for_volume(live_bytes, shared).blockio();
            let element = asked.apply(&format!("<disk type='network'>\n{unasked}</disk>"));
            element
                .split("_block_size='")
                .skip(1)
                .filter_map(|rest| rest.split('\'').next()?.parse().ok())
                .collect::<Vec<u32>>()
        };
        assert_eq!(sizes(Some(0), false, SectorSize::Auto), [512, 4096]);
        for (live_bytes, shared) in [(Some(4096), false), (None, false), (Some(0), true)] {
            assert!(sizes(live_bytes, shared, SectorSize::Auto).is_empty());
            assert_eq!(sizes(live_bytes, shared, SectorSize::Emulated512), [512, 4096]);
        }
        assert!(sizes(Some(0), false, SectorSize::Bytes512).is_empty());
        assert_eq!(sizes(Some(0), false, SectorSize::Bytes4096), [4096, 4096]);
    }

    #[test]
    fn a_new_disk_has_a_name_of_its_own() {
        assert_eq!(free_target(["vda", "vdc", "sda"].into_iter()).as_deref(), Some("vdb"));
    }

    #[test]
    fn only_names_of_virtio_disks_come_into_the_element() {
        assert!(["vda", "vdb", "vdaa"].iter().all(|name| target(name).is_ok()));
        assert!(["", "vd", "sda", "vda'/>", "vd1", "vdabcd"].iter().all(|name| target(name).is_err()));
    }
}
