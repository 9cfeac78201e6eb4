//! Requests to the kernel over netlink(7).

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, netlink};
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::Duration;

const HEADER_BYTES: usize = 16;
/// The kernel's dumps come in pieces of at most 32 KiB.
const ANSWER_BYTES: usize = 64 << 10;
/// The kernel answers at once; this bounds what a bug would cost.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The command, the version and two reserved bytes.
const GENERIC_HEADER_BYTES: usize = 4;

/// The generic netlink interface of a driver.
#[derive(Clone, Copy, Debug)]
pub struct Family(u16);

impl Family {
    /// Looks a driver up. The kernel tries to load its module.
    ///
    /// # Errors
    /// `NotFound` if there is no such driver.
    pub fn named(name: &str) -> io::Result<Self> {
        let name = [(libc::CTRL_ATTR_FAMILY_NAME as u16, [name.as_bytes(), &[0]].concat())];
        let control = Self(libc::GENL_ID_CTRL as u16);
        let id = control.request(libc::CTRL_CMD_GETFAMILY as u8, &name, libc::CTRL_ATTR_FAMILY_ID as u16)?;
        let id = id.first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self(u16::from_ne_bytes(*id)))
    }

    /// Executes a command. Returns the attribute `wanted` of the response, or no bytes if there is none.
    ///
    /// # Errors
    /// The kernel's.
    pub fn request(self, command: u8, arguments: &[(u16, Vec<u8>)], wanted: u16) -> io::Result<Vec<u8>> {
        let message = Message::new(self.0, libc::NLM_F_ACK, &[command, 1, 0, 0]);
        let message = arguments.iter().fold(message, |message, (kind, value)| message.with(*kind, value));
        let mut found = Vec::new();
        message.send(Some(netlink::GENERIC), self.0, |body| {
            found.extend(attributes(body, GENERIC_HEADER_BYTES).filter(|it| it.0 == wanted).flat_map(|it| it.1));
        })?;
        Ok(found)
    }
}

/// Encodes an attribute, which may be the value of another one.
///
/// # Panics
/// The value has 64 KiB or more.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("a short attribute");
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// A request to the kernel.
pub(crate) struct Message(Vec<u8>);

impl Message {
    pub(crate) fn new(kind: u16, flags: libc::c_int, fixed: &[u8]) -> Self {
        let flags = u16::try_from(flags | libc::NLM_F_REQUEST).expect("sixteen bits of flags");
        let mut bytes = vec![0; 4];
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.extend_from_slice(&flags.to_ne_bytes());
        bytes.extend_from_slice(&[0; 8]);
        bytes.extend_from_slice(fixed);
        Self(bytes)
    }

    pub(crate) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend(attribute(kind, value));
        self
    }

    /// Sends it to rtnetlink(7), as [`Self::send`].
    pub(crate) fn ask(self, kind: u16, each: impl FnMut(&[u8])) -> io::Result<()> {
        self.send(None, kind, each)
    }

    /// Every answer of this `kind` goes to `each` with what follows its header. Ends with the kernel's verdict.
    fn send(mut self, protocol: Option<Protocol>, kind: u16, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let length = u32::try_from(self.0.len()).expect("a short message");
        self.0[..4].copy_from_slice(&length.to_ne_bytes());
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        let mut socket = File::from(socket);
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_WITHIN))?;
        // Sent to the kernel, which is where an unconnected netlink socket sends to.
        socket.write_all(&self.0)?;
        let mut answer = vec![0; ANSWER_BYTES];
        loop {
            let count = socket.read(&mut answer)?;
            let mut rest = &answer[..count];
            while let Some((found, body, next)) = split_message(rest) {
                match libc::c_int::from(found) {
                    libc::NLMSG_ERROR => return verdict(body),
                    libc::NLMSG_DONE => return Ok(()),
                    _ if found == kind => each(body),
                    _ => {}
                }
                rest = next;
            }
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

fn verdict(body: &[u8]) -> io::Result<()> {
    match body.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Kind and body of the first message, and what follows it.
pub(crate) fn split_message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let body = bytes.get(HEADER_BYTES..length)?;
    Some((kind, body, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

/// The attributes behind the `fixed` first bytes of a body.
pub(crate) fn attributes(body: &[u8], fixed: usize) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = body.get(fixed..).unwrap_or_default();
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        let kind = u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?);
        let value = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        // The upper bits are flags.
        Some((kind & 0x3fff, value))
    })
}
