//! Sockets: TCP, unix sockets and pipes in memory behind one type, so that a server runs on all three alike.
//!
//! A [`Stream`] can be used in two ways: shared (`read` and `write_all`, by one reader and one writer at a time),
//! or owned through `AsyncRead + AsyncWrite`.

mod files;
mod listen;
mod pipe;
mod watch;
mod worker_stream;

pub use listen::{Dialer, Listener, UnixOptions};
pub use pipe::Pipe;
pub use watch::Watch;
pub use worker_stream::WorkerStream;

use crate::blocking::{Queue, Threads};
use crate::descriptors::Purpose;
use crate::runtime::BlockingResult;
use rustix::net::{Shutdown, sockopt};
use std::fmt;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// The addresses of `host:port`. Callers give up on a name server that does not respond and try again, so each name has a queue.
async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let name = address.to_owned();
    let work = move || Box::new(name.to_socket_addrs().map(Vec::from_iter)) as BlockingResult;
    let threads = Threads::of_runtime(tokio::runtime::Handle::current());
    let found = Queue::named(address).run(&threads, Box::new(work)).await;
    *found.downcast().expect("work returns its own type")
}

/// Send buffer asked for on unix sockets (the kernel caps it at `net.core.wmem_max`): a whole large reply fits.
/// Measured against the default of 208 KiB: 78 instead of 95 us of CPU per 256 KiB reply, 270 instead of 340 us per 1
/// MiB reply.
const UNIX_SEND_BYTES: usize = 4 << 20;

/// A connected byte stream.
pub enum Stream {
    /// TCP, without Nagle's delay.
    Tcp(TcpStream),
    /// A unix socket.
    Unix(UnixStream),
    /// One end of a pipe in memory.
    Memory(Pipe),
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stream({})", self.peer())
    }
}

/// Calls the method on whichever stream it is.
macro_rules! each {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream {
            Stream::Tcp($inner) => $call,
            Stream::Unix($inner) => $call,
            Stream::Memory($inner) => $call,
        }
    };
}

impl Stream {
    /// Connects over TCP.
    ///
    /// # Errors
    /// Those of the operating system.
    pub async fn connect_tcp(address: SocketAddr) -> io::Result<Self> {
        Self::tcp(TcpStream::connect(address).await?)
    }

    /// Connects over TCP to `host:port`, looked up anew at every call.
    ///
    /// # Errors
    /// Those of the operating system, with the address.
    pub async fn connect_host(address: &str) -> io::Result<Self> {
        let stream = async { TcpStream::connect(&*look_up(address).await?).await }.await;
        Self::tcp(stream.map_err(|e| io::Error::new(e.kind(), format!("{address}: {e}")))?)
    }

    /// Connects to a unix socket.
    ///
    /// # Errors
    /// Those of the operating system, with the path.
    pub async fn connect_unix(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        let stream = UnixStream::connect(path).await.map_err(|e| crate::error::file_error("connect to", path, e))?;
        Ok(Self::unix(stream))
    }

    /// Two connected ends; each direction holds up to `bytes`.
    pub fn memory_pair(bytes: usize) -> (Self, Self) {
        let (one, other) = Pipe::pair(bytes);
        (Self::Memory(one), Self::Memory(other))
    }

    fn tcp(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self::Tcp(stream))
    }

    fn unix(stream: UnixStream) -> Self {
        // A refusal leaves the default size: slower, not wrong.
        let _ = sockopt::set_socket_send_buffer_size(&stream, UNIX_SEND_BYTES);
        Self::Unix(stream)
    }

    /// Lets the caller's runtime watch the socket from now on, so that its events need no other thread.
    ///
    /// # Errors
    /// Those of the operating system. The connection is closed then.
    pub fn register_here(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Self::memory_pair(1).0) {
            Self::Tcp(stream) => Self::Tcp(TcpStream::from_std(stream.into_std()?)?),
            Self::Unix(stream) => Self::Unix(UnixStream::from_std(stream.into_std()?)?),
            pipe @ Self::Memory(_) => pipe,
        };
        Ok(())
    }

    /// Who is at the other end, for logs and `list connections`: `tcp:10.0.0.7:41234`, `unix:pid=12,uid=0`, `memory`.
    /// A process that this PID namespace cannot see has the PID 0, and `,pidfd=ID` follows if the kernel identifies it.
    pub fn peer(&self) -> String {
        match self {
            Self::Tcp(stream) => stream.peer_addr().map_or_else(|_| "tcp:?".into(), |address| format!("tcp:{address}")),
            Self::Unix(stream) => match stream.peer_cred() {
                Ok(peer) => {
                    let pid = peer.pid().unwrap_or_default();
                    let hidden = (pid == 0).then(|| crate::process::id_of_peer(stream)).flatten();
                    format!("unix:pid={pid},uid={}{}", peer.uid(), hidden.map_or_default(|id| format!(",pidfd={id}")))
                }
                Err(_) => "unix:?".into(),
            },
            Self::Memory(_) => "memory".into(),
        }
    }

    /// Whether the kernel cannot name the process behind a unix socket to this one: they are in different containers.
    pub fn hides_process(&self) -> bool {
        matches!(self, Self::Unix(stream) if !stream.peer_cred().is_ok_and(|peer| peer.pid().is_some_and(|pid| pid > 0)))
    }

    /// Whether both ends are on this host, so that a dead peer is noticed at once (P12).
    pub fn is_local(&self) -> bool {
        !matches!(self, Self::Tcp(_))
    }

    /// The socket's descriptor, for options; memory pipes have none.
    pub fn descriptor(&self) -> Option<RawFd> {
        match self {
            Self::Tcp(stream) => Some(stream.as_raw_fd()),
            Self::Unix(stream) => Some(stream.as_raw_fd()),
            Self::Memory(_) => None,
        }
    }

    /// Whether keeping this connection leaves the reserve of descriptors intact.
    pub fn may_be_kept(&self, purpose: Purpose) -> bool {
        self.descriptor().is_none_or(|descriptor| purpose.may_keep(descriptor))
    }

    /// Waits until there may be space to write.
    ///
    /// # Errors
    /// When the runtime shuts down.
    pub async fn writable(&self) -> io::Result<()> {
        each!(self, inner => inner.writable().await)
    }

    /// Reads at least one byte; 0 is the end. Safe to drop: nothing is lost.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match each!(self, inner => inner.try_read(into)) {
                Err(error) if is_retry(&error) => each!(self, inner => inner.readable().await)?,
                result => return result,
            }
        }
    }

    /// Fills `into`. Not safe to drop half-way.
    ///
    /// # Errors
    /// `UnexpectedEof` at the end; those of the connection.
    pub async fn read_exact(&self, mut into: &mut [u8]) -> io::Result<()> {
        while !into.is_empty() {
            let got = self.read(into).await?;
            if got == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            into = &mut into[got..];
        }
        Ok(())
    }

    /// Writes all of `from`. Not safe to drop half-way.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn write_all(&self, mut from: &[u8]) -> io::Result<()> {
        while !from.is_empty() {
            match each!(self, inner => inner.try_write(from)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => from = &from[count..],
                Err(error) if is_retry(&error) => self.writable().await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Lets the kernel look for a peer that has vanished without a word: after `idle` without traffic, then five times
    /// at a fifth of that; then reads and writes fail. Only TCP needs it.
    pub fn keep_alive(&self, idle: std::time::Duration) {
        if let Self::Tcp(stream) = self {
            watch::keep_alive(stream, idle);
        }
    }

    /// Makes closing discard the bytes that the peer has not acknowledged. Otherwise the kernel retransmits them for minutes.
    pub fn discard_on_close(&self) {
        match self {
            Self::Tcp(stream) => {
                // This cannot fail on an open socket.
                let _ = rustix::net::sockopt::set_socket_linger(stream, Some(std::time::Duration::ZERO));
            }
            Self::Unix(_) => {}
            Self::Memory(pipe) => pipe.discard_on_close(),
        }
    }

    /// Ends the connection both ways at once, also for whoever waits on it here: reads end, writes fail (P12).
    pub fn cut(&self) {
        self.shut_down(Shutdown::Both, Pipe::cut);
    }

    /// Says that nothing more will be written; the other end reads its end.
    pub fn finish_writing(&self) {
        self.shut_down(Shutdown::Write, Pipe::finish_writing);
    }

    fn shut_down(&self, how: Shutdown, in_memory: fn(&Pipe)) {
        // Fails only when the peer is gone already, which is what the caller wants.
        let _ = match self {
            Self::Tcp(stream) => rustix::net::shutdown(stream, how),
            Self::Unix(stream) => rustix::net::shutdown(stream, how),
            Self::Memory(pipe) => return in_memory(pipe),
        };
    }
}

fn is_retry(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_read(context, into))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_write(context, from))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_write_vectored(context, from))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self.get_mut(), inner => Pin::new(inner).poll_shutdown(context))
    }
}

#[cfg(test)]
mod tests;
