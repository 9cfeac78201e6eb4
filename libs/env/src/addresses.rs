//! Addresses of this host's interfaces: looked at, put on for a time, taken off, and announced to the neighbours
//! (docs/design/hosts.md#service-addresses).
//!
//! The kernel's own interface, without a program or a library between: three netlink messages (rtnetlink(7)) and three frames (ARP,
//! RFC 826 and 5227; neighbour advertisement, RFC 4861; TCP). Changing anything needs CAP_NET_ADMIN, frames CAP_NET_RAW. All calls
//! are short; only [`who_has`] waits, and belongs on a thread that may.

use crate::netlink::{Message, attributes};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, ipproto};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZero;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its number.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// Its Ethernet address; `None`: it has none (loopback, tunnels), and no neighbours to be told anything.
    pub hardware: Option<[u8; 6]>,
    /// It is up and has a carrier.
    pub is_up: bool,
}

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assigned {
    /// The interface's number.
    pub interface: u32,
    /// The address.
    pub address: IpAddr,
    /// Bits of it that name the subnet.
    pub prefix: u8,
    /// When the kernel will take it off by itself, in whole seconds from now; `None`: never.
    pub valid_for: Option<Duration>,
}

const FOR_EVER: u32 = u32::MAX;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const TO_ALL: [u8; 6] = [0xff; 6];

fn raw_socket(family: AddressFamily, protocol: Option<Protocol>) -> io::Result<File> {
    Ok(rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?.into())
}

/// The interfaces of this host.
///
/// # Errors
/// The kernel's.
pub fn interfaces() -> io::Result<Vec<Interface>> {
    const FIXED: usize = 16;
    let mut found = Vec::new();
    Message::new(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; FIXED]).ask(libc::RTM_NEWLINK, |body| {
        found.extend(interface(body));
    })?;
    Ok(found)
}

fn interface(body: &[u8]) -> Option<Interface> {
    let kind = u16::from_ne_bytes(*body.get(2..)?.first_chunk()?);
    let index = u32::from_ne_bytes(*body.get(4..)?.first_chunk()?);
    let flags = u32::from_ne_bytes(*body.get(8..)?.first_chunk()?);
    let wanted = (libc::IFF_UP | libc::IFF_RUNNING).cast_unsigned();
    let (mut name, mut hardware) = (None, None);
    for (attribute, value) in attributes(body, 16) {
        match attribute {
            libc::IFLA_IFNAME => {
                name = std::str::from_utf8(value).ok().map(|name| name.trim_end_matches('\0').to_owned())
            }
            libc::IFLA_ADDRESS if kind == libc::ARPHRD_ETHER => hardware = value.try_into().ok(),
            _ => {}
        }
    }
    Some(Interface { index, name: name?, hardware, is_up: flags & wanted == wanted })
}

/// The addresses of this host.
///
/// # Errors
/// The kernel's.
pub fn assigned() -> io::Result<Vec<Assigned>> {
    let mut found = Vec::new();
    Message::new(libc::RTM_GETADDR, libc::NLM_F_DUMP, &[0; 8]).ask(libc::RTM_NEWADDR, |body| {
        found.extend(assigned_one(body));
    })?;
    Ok(found)
}

fn assigned_one(body: &[u8]) -> Option<Assigned> {
    let prefix = *body.get(1)?;
    let interface = u32::from_ne_bytes(*body.get(4..)?.first_chunk()?);
    let (mut local, mut address, mut valid_for) = (None, None, None);
    for (attribute, value) in attributes(body, 8) {
        match attribute {
            libc::IFA_LOCAL => local = ip(value),
            libc::IFA_ADDRESS => address = ip(value),
            libc::IFA_CACHEINFO => {
                let valid = value.get(4..)?.first_chunk().map(|valid| u32::from_ne_bytes(*valid));
                let ends = valid.filter(|valid| *valid != FOR_EVER);
                valid_for = ends.map(|seconds| Duration::from_secs(seconds.into()));
            }
            _ => {}
        }
    }
    // Of a tunnel the second one is the peer's.
    Some(Assigned { interface, address: local.or(address)?, prefix, valid_for })
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => bytes.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes).into()),
        _ => bytes.first_chunk::<16>().map(|bytes| Ipv6Addr::from(*bytes).into()),
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

fn change(kind: u16, flags: libc::c_int, interface: u32, address: IpAddr, prefix: u8) -> Message {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut fixed = vec![u8::try_from(family).expect("a small number"), prefix, 0, 0];
    fixed.extend_from_slice(&interface.to_ne_bytes());
    let bytes = octets(address);
    Message::new(kind, flags | libc::NLM_F_ACK, &fixed).with(libc::IFA_LOCAL, &bytes).with(libc::IFA_ADDRESS, &bytes)
}

/// Puts an address on an interface for `valid_for` (whole seconds), or makes it last that long from now on. It is not chosen as the
/// source of connections that this host makes. `routed`: other hosts of its subnet are reached through it; else through
/// an address that is there already.
///
/// # Errors
/// The kernel's: `PermissionDenied` without CAP_NET_ADMIN.
pub fn put(interface: u32, address: IpAddr, prefix: u8, valid_for: Duration, routed: bool) -> io::Result<()> {
    let valid = u32::try_from(valid_for.as_secs()).unwrap_or(FOR_EVER).max(1);
    let mut lifetime = [0; 16];
    // The first four are how long it is preferred: not at all.
    lifetime[4..8].copy_from_slice(&valid.to_ne_bytes());
    let route = if routed { 0 } else { libc::IFA_F_NOPREFIXROUTE };
    // Whoever else may have it, it was decided that it is ours.
    let flags: u32 = libc::IFA_F_NODAD | route;
    change(libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, interface, address, prefix)
        .with(libc::IFA_CACHEINFO, &lifetime)
        .with(libc::IFA_FLAGS, &flags.to_ne_bytes())
        .ask(0, |_| {})
}

/// Takes an address off an interface; nothing happens if it is not there.
///
/// # Errors
/// The kernel's.
pub fn remove(interface: u32, address: IpAddr, prefix: u8) -> io::Result<()> {
    match change(libc::RTM_DELADDR, 0, interface, address, prefix).ask(0, |_| {}) {
        Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
        result => result,
    }
}

/// A socket for whole frames of one interface.
#[allow(unsafe_code, reason = "rustix has no address type for packet sockets")]
fn frames(interface: u32, ethertype: u16) -> io::Result<File> {
    let protocol = ethertype.to_be();
    let socket = raw_socket(AddressFamily::PACKET, NonZero::new(protocol.into()).map(Protocol::from_raw))?;
    // SAFETY: all bit patterns of this plain C struct are valid, zeroes too.
    let mut place: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    place.sll_family = u16::try_from(libc::AF_PACKET).expect("a small number");
    place.sll_protocol = protocol;
    place.sll_ifindex = i32::try_from(interface).map_err(|_| io::ErrorKind::InvalidInput)?;
    let length = libc::socklen_t::try_from(size_of_val(&place)).expect("a few bytes");
    // SAFETY: the address is a sockaddr_ll of that length, alive during the call; the descriptor is open.
    let result = unsafe { libc::bind(socket.as_raw_fd(), (&raw const place).cast(), length) };
    if result == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
}

fn frame(to: [u8; 6], from: [u8; 6], ethertype: u16, body: &[u8]) -> Vec<u8> {
    [&to[..], &from, &ethertype.to_be_bytes(), body].concat()
}

/// An ARP request: `sender` asks for `target`.
fn arp_request(hardware: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    // Ethernet, IPv4, their lengths, request.
    let kind = [0, 1, 8, 0, 6, 4, 0, 1];
    frame(
        TO_ALL,
        hardware,
        ETHERTYPE_ARP,
        &[&kind[..], &hardware, &sender.octets(), &[0; 6], &target.octets()].concat(),
    )
}

/// Tells all neighbours that the address is at this interface now: a gratuitous ARP, or an unsolicited neighbour advertisement.
/// Nothing is sent where there are no neighbours.
///
/// # Errors
/// The kernel's: `PermissionDenied` without CAP_NET_RAW.
pub fn announce(interface: &Interface, address: IpAddr) -> io::Result<()> {
    let Some(hardware) = interface.hardware else { return Ok(()) };
    let (ethertype, bytes) = match address {
        IpAddr::V4(address) => (ETHERTYPE_ARP, arp_request(hardware, address, address)),
        IpAddr::V6(address) => (ETHERTYPE_IPV6, advertisement(hardware, address)),
    };
    frames(interface.index, ethertype)?.write_all(&bytes)
}

fn advertisement(hardware: [u8; 6], address: Ipv6Addr) -> Vec<u8> {
    let everybody = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    // Type, code, checksum; "override what you know".
    let mut icmp = [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &address.octets(), &[2, 1], &hardware].concat();
    let sum = checksum(address.into(), everybody.into(), 58, &icmp);
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    let length = u16::try_from(icmp.len()).expect("a short message").to_be_bytes();
    // Version 6; next header ICMPv6; hop limit 255: from this link.
    let header = [&[0x60, 0, 0, 0][..], &length, &[58, 255], &address.octets(), &everybody.octets()].concat();
    frame([0x33, 0x33, 0, 0, 0, 1], hardware, ETHERTYPE_IPV6, &[header, icmp].concat())
}

/// The internet checksum over a message and its pseudo header.
fn checksum(from: IpAddr, to: IpAddr, protocol: u8, message: &[u8]) -> u16 {
    let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    let bytes = [&octets(from)[..], &octets(to), &length, &[0, 0, 0, protocol], message].concat();
    let words = bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).expect("folded")
}

/// Asks the neighbours who has `address` (IPv4); the hardware address of who answers within `patience`. The question names no
/// sender (RFC 5227): nobody learns anything from it.
///
/// # Errors
/// The kernel's: `PermissionDenied` without CAP_NET_RAW.
pub fn who_has(interface: &Interface, address: Ipv4Addr, patience: Duration) -> io::Result<Option<[u8; 6]>> {
    let Some(hardware) = interface.hardware else { return Ok(None) };
    let mut socket = frames(interface.index, ETHERTYPE_ARP)?;
    let until = Instant::now() + patience;
    let question = arp_request(hardware, Ipv4Addr::UNSPECIFIED, address);
    let mut answer = [0; 128];
    for round in 1..=3_u32 {
        socket.write_all(&question)?;
        let end = until - patience * (3 - round) / 3;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            set_socket_timeout(&socket, Timeout::Recv, Some(left))?;
            match socket.read(&mut answer) {
                Ok(count) => {
                    if let Some(who) = arp_sender(&answer[..count], address).filter(|who| *who != hardware) {
                        return Ok(Some(who));
                    }
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(None)
}

/// Whoever says in this frame that it has the address.
fn arp_sender(bytes: &[u8], address: Ipv4Addr) -> Option<[u8; 6]> {
    let arp = bytes.get(14..)?;
    let is_it = arp.get(..6)? == [0, 1, 8, 0, 6, 4] && arp.get(14..18)? == address.octets();
    is_it.then(|| arp.get(8..14)?.try_into().ok()).flatten()
}

/// Makes `client` find out that a connection it has with `own`, an address that this host has taken over, is not known here: a
/// segment that fits no connection is answered by its end, and the answer to that is a reset. A connection that is known here, or
/// not there, stays as it is.
///
/// # Errors
/// The kernel's: `PermissionDenied` without CAP_NET_RAW.
pub fn disown(own: SocketAddr, client: SocketAddr) -> io::Result<()> {
    // Ports, sequence, acknowledgement; five words of header, ACK, a window.
    let mut segment =
        [&own.port().to_be_bytes()[..], &client.port().to_be_bytes(), &[0; 8], &[0x50, 0x10, 4, 0, 0, 0, 0, 0]]
            .concat();
    let sum = checksum(own.ip(), client.ip(), 6, &segment);
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    let length = u16::try_from(segment.len()).expect("a short segment");
    let (family, header) = match (own.ip(), client.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let start = [0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 6, 0, 0];
            let mut header = [&start[..], &from.octets(), &to.octets()].concat();
            // In network order; the checksum is the kernel's work.
            header[2..4].copy_from_slice(&(length + 20).to_be_bytes());
            (AddressFamily::INET, header)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let start = [&[0x60, 0, 0, 0][..], &length.to_be_bytes(), &[6, 64]].concat();
            (AddressFamily::INET6, [&start[..], &from.octets(), &to.octets()].concat())
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let mut socket = raw_socket(family, Some(ipproto::RAW))?;
    rustix::net::connect(&socket, &SocketAddr::new(client.ip(), 0))?;
    socket.write_all(&[header, segment].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_hosts_interfaces_and_addresses_are_found() {
        let interfaces = interfaces().expect("interfaces");
        let lo = interfaces.iter().find(|interface| interface.name == "lo").expect("a loopback");
        assert_eq!(lo.hardware, None);
        let assigned = assigned().expect("addresses");
        let own = Assigned { interface: lo.index, address: Ipv4Addr::LOCALHOST.into(), prefix: 8, valid_for: None };
        assert!(!lo.is_up || assigned.contains(&own), "{assigned:?}");
    }

    #[test]
    fn frames_are_what_the_standards_say() {
        let (hardware, address) = ([2, 0, 0, 0, 0, 1], Ipv4Addr::new(10, 0, 0, 50));
        let arp = arp_request(hardware, address, address);
        assert_eq!(arp.len(), 42);
        assert_eq!(arp_sender(&arp, address), Some(hardware));
        assert_eq!(arp_sender(&arp, Ipv4Addr::new(10, 0, 0, 51)), None);
        assert_eq!(arp_sender(&arp[..30], address), None);
        let six = advertisement(hardware, "fd00::50".parse().expect("an address"));
        assert_eq!((six.len(), six[54], six[21]), (14 + 40 + 32, 136, 255));
        // A message with its checksum in place sums up to nothing.
        let (from, to) = ("fd00::50".parse().expect("an address"), "ff02::1".parse().expect("an address"));
        assert_eq!(checksum(from, to, 58, &six[54..]), 0);
    }

    #[test]
    fn answers_of_any_shape_are_read_without_harm() {
        let mut seed = 1_u32;
        for length in 0..200 {
            let bytes: Vec<u8> = (0..length)
                .map(|_| {
                    seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                    seed.to_be_bytes()[0] >> (seed % 5)
                })
                .collect();
            let _ = (crate::netlink::split_message(&bytes), interface(&bytes), assigned_one(&bytes));
            let _ = arp_sender(&bytes, Ipv4Addr::LOCALHOST);
        }
    }
}
