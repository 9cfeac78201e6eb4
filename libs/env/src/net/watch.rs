//! Whether the other end of a connection is still there, seen beside whoever reads and writes it.

use super::Stream;
use crate::descriptors::Purpose;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::sockopt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// So many segments in a row without any answer take some 6 s: nobody is expected to answer any more.
const UNANSWERED_MAX: u8 = 5;

/// An eye on a socket. The connection is not closed before this is dropped, too.
#[derive(Debug)]
pub struct Watch {
    socket: OwnedFd,
    is_tcp: bool,
    probes: AtomicBool,
}

impl Watch {
    /// Of a pipe in memory there is none.
    ///
    /// # Errors
    /// No descriptor is free outside the reserve.
    pub fn new(stream: &Stream) -> io::Result<Option<Self>> {
        let (socket, is_tcp) = match stream {
            Stream::Tcp(stream) => (stream.as_fd(), true),
            Stream::Unix(stream) => (stream.as_fd(), false),
            Stream::Memory(_) => return Ok(None),
        };
        let socket = socket.try_clone_to_owned()?;
        Purpose::ConnectedClient.check(socket.as_raw_fd())?;
        Ok(Some(Self { socket, is_tcp, probes: AtomicBool::new(false) }))
    }

    /// Whether the other end is known to be gone, also while bytes of it are still to be read. A unix socket knows at
    /// once; over TCP it shows after some seconds, if [`Watch::probe`] was called.
    pub fn is_gone(&self) -> bool {
        self.has_hung_up() || self.is_tcp && self.unanswered() >= UNANSWERED_MAX
    }

    /// Has the kernel ask a silent peer every second from now on; the connection ends if nothing comes back for some
    /// seconds.
    pub fn probe(&self) {
        // Set again and again it would ask at once each time, and not wait for answers.
        if self.is_tcp && !self.probes.swap(true, Ordering::Relaxed) {
            keep_alive(&self.socket, Duration::from_secs(1));
        }
    }

    /// Whether the connection has ended in both directions, or has failed.
    pub fn has_hung_up(&self) -> bool {
        self.events().intersects(PollFlags::HUP | PollFlags::ERR)
    }

    /// Whether the peer has closed the connection; false after a timeout or a reset of TCP. Consumes the socket's pending error.
    pub fn is_closed_by_peer(&self) -> bool {
        match self.has_hung_up() {
            // A reset that follows a close.
            true if self.is_tcp => matches!(sockopt::socket_error(&self.socket), Ok(Err(Errno::PIPE))),
            true => true,
            false => self.events().contains(PollFlags::RDHUP),
        }
    }

    fn events(&self) -> PollFlags {
        let mut polled = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        let _ = rustix::event::poll(&mut polled, Some(&Timespec::default()));
        polled[0].revents()
    }

    /// How often the kernel has sent again what the peer does not confirm, or asked in vain whether it has space.
    #[allow(unsafe_code, reason = "rustix has no TCP_INFO")]
    fn unanswered(&self) -> u8 {
        // SAFETY: a structure of integers; zeroes are valid.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = libc::socklen_t::try_from(size_of_val(&info)).expect("a small structure");
        // SAFETY: the kernel writes at most `length` bytes of the structure; the descriptor is open.
        let asked = unsafe {
            let into = (&raw mut info).cast();
            libc::getsockopt(self.socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, into, &raw mut length)
        };
        if asked == 0 { info.tcpi_retransmits.max(info.tcpi_probes) } else { 0 }
    }
}

/// After `idle` without traffic the peer is asked five times, at a fifth of that; then reads and writes fail.
pub(super) fn keep_alive(socket: &impl AsFd, idle: Duration) {
    let seconds = idle.as_secs().max(1);
    // A failure only keeps a dead connection open for longer, which costs memory but no data.
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepintvl(socket, Duration::from_secs((seconds / 5).max(1)));
    let _ = sockopt::set_tcp_keepcnt(socket, 5);
    // Set last, because it restarts the timer with the values above.
    let _ = sockopt::set_tcp_keepidle(socket, Duration::from_secs(seconds));
}
