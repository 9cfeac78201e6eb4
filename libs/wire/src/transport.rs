//! The byte stream under a connection: plain, or TLS over it. Made here on both sides, up to and including the first frame.

use crate::config::Endpoint;
use crate::error::ConnectError;
use crate::frame::{Frame, Input, Output, PayloadCheck};
use crate::identity::{Credentials, IdentityError, Validity, server_name};
use crate::join::JOIN_ALPN;
use crate::site::{Channel, Duplex, SITE_ALPN, SiteService};
use rustls::server::Acceptor;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};
use xsan_env::coalesce::Coalescer;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufMut, BufPool, Env, Stream};
use xsan_types::NodeId;

/// Makes connections to one peer. Closures do, too.
pub trait Connect: Send + Sync + 'static {
    /// A new connection; called again whenever the one before was lost, so it may look the address up anew.
    fn connect(&self) -> BoxFuture<'static, io::Result<Stream>>;
}

impl<F> Connect for F
where
    F: Fn() -> BoxFuture<'static, io::Result<Stream>> + Send + Sync + 'static,
{
    fn connect(&self) -> BoxFuture<'static, io::Result<Stream>> {
        self()
    }
}

/// Vectored writes take so many slices at a time: a head and a payload for each 4 KiB call of a turn.
const SLICES_MAX: usize = 128;
/// Read ahead under TLS: rustls asks for 4 KiB at a time, which would be a system call each.
const AHEAD_BYTES: usize = 256 << 10;

/// Bytes that a connection moves in each direction before other tasks run: 0.1 to 0.2 ms with TLS. A fast peer would otherwise
/// occupy the worker for a whole shard. A payload of 256 KiB fits together with its head.
const SLICE_BYTES: usize = 260 << 10;

/// How long the end of a stream may take to be sent.
const SHUTDOWN_FOR: Duration = Duration::from_secs(1);

/// A stream as the frames see it.
pub(crate) struct Transport {
    pipe: Pipe,
    slice: Slice,
    coalescer: Coalescer,
    /// Bytes may remain in TLS after they left the output.
    unflushed: bool,
    credentials: Option<Credentials>,
}

/// What is left of one poll of the connection's task.
struct Slice {
    send_bytes: usize,
    receive_bytes: usize,
    /// The stream had nothing more to read, and wakes the task when it has.
    is_drained: bool,
}

impl Slice {
    const FULL: Self = Self { send_bytes: SLICE_BYTES, receive_bytes: SLICE_BYTES, is_drained: false };
}

/// Whether a turn with `bytes_left` is over. The task is then woken after the others have run.
fn is_over(context: &mut Context<'_>, bytes_left: usize) -> bool {
    bytes_left == 0 && pin!(xsan_env::yield_now()).poll(context).is_pending()
}

fn invalid(error: IdentityError) -> ConnectError {
    ConnectError::Tls(io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Blames TLS only for its own errors, and not for a connection that the peer has given up.
fn handshake_error(error: io::Error) -> ConnectError {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, TimedOut, UnexpectedEof, WriteZero,
    };
    match error.kind() {
        UnexpectedEof => ConnectError::Ended,
        BrokenPipe | ConnectionAborted | ConnectionReset | NotConnected | TimedOut | WriteZero => {
            ConnectError::Io(error)
        }
        _ => ConnectError::Tls(error),
    }
}

enum Pipe {
    Plain(Stream),
    Tls(Box<TlsStream<ReadAhead>>),
}

impl Pipe {
    fn io(&mut self) -> Pin<&mut dyn Duplex> {
        Pin::new(match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => &mut **stream,
        })
    }
}

/// Who has come.
pub(crate) enum Arrival {
    /// One that speaks frames, with the node that its certificate names.
    Peer(Transport, Option<NodeId>),
    /// A host without a certificate.
    Joiner(Box<TlsStream<ReadAhead>>),
    /// A host of another cluster.
    Site(Channel),
}

impl Transport {
    /// The client's side: TLS if the endpoint has it. The server must be `target`.
    pub(crate) async fn client(endpoint: &Endpoint, stream: Stream, target: NodeId) -> Result<Self, ConnectError> {
        let Some(tls) = &endpoint.tls else { return Ok(Self::new(Pipe::Plain(stream))) };
        let name = server_name(tls.cluster, target);
        let configs = tls.configs();
        let connector = TlsConnector::from(Arc::clone(&configs.client));
        let stream = connector.connect(name, ReadAhead::new(stream, endpoint)).await.map_err(handshake_error)?;
        let mut credentials = tls.credentials(&configs, stream.get_ref().1.peer_certificates()).map_err(invalid)?;
        if credentials.validity() == Validity::PeerRetired {
            return Err(invalid(IdentityError::Retired));
        }
        Ok(Self::tls(stream.into(), credentials))
    }

    /// The server's side: who comes says in the first message of TLS whether it wants to join.
    pub(crate) async fn server(
        endpoint: &Endpoint,
        stream: Stream,
        sites: Option<&dyn SiteService>,
    ) -> Result<Arrival, ConnectError> {
        let Some(tls) = &endpoint.tls else {
            return Ok(Arrival::Peer(Self::new(Pipe::Plain(stream)), None));
        };
        let hello = LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(stream, endpoint));
        let start = hello.await.map_err(handshake_error)?;
        let asks_for = |wanted| start.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == wanted));
        let joins = asks_for(JOIN_ALPN);
        if let Some(key) = sites.filter(|_| asks_for(SITE_ALPN)).and_then(SiteService::key) {
            let stream = start.into_stream(key.server_config(&endpoint.env)).await.map_err(handshake_error)?;
            return Channel::accepted(stream).map(Arrival::Site).map_err(ConnectError::Tls);
        }
        let configs = tls.configs();
        let config = if joins { &configs.join } else { &configs.server };
        let stream = start.into_stream(Arc::clone(config)).await.map_err(handshake_error)?;
        if joins {
            return Ok(Arrival::Joiner(Box::new(stream.into())));
        }
        let credentials = tls.credentials(&configs, stream.get_ref().1.peer_certificates()).map_err(invalid)?;
        let node = credentials.peer;
        Ok(Arrival::Peer(Self::tls(stream.into(), credentials), Some(node)))
    }

    fn new(pipe: Pipe) -> Self {
        Self { pipe, slice: Slice::FULL, coalescer: Coalescer::default(), unflushed: false, credentials: None }
    }

    fn tls(mut stream: TlsStream<ReadAhead>, credentials: Credentials) -> Self {
        // One system call for a turn; the default is one for every 64 KiB.
        match &mut stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(SLICE_BYTES)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(SLICE_BYTES)),
        }
        Self { credentials: Some(credentials), ..Self::new(Pipe::Tls(Box::new(stream))) }
    }

    /// Whether a certificate of this connection has been rotated.
    pub(crate) fn validity(&mut self) -> Validity {
        self.credentials.as_mut().map_or(Validity::Current, Credentials::validity)
    }

    /// Must be called in each poll of the owner's task, before anything is sent or received.
    pub(crate) fn begin_slice(&mut self) {
        self.slice = Slice::FULL;
    }

    pub(crate) fn stream_mut(&mut self) -> &mut Stream {
        match &mut self.pipe {
            Pipe::Plain(stream) => stream,
            Pipe::Tls(stream) => &mut stream.get_mut().0.stream,
        }
    }

    /// Leaves TLS without closing the stream. The other end must have nothing under way.
    pub(crate) fn into_stream(self) -> Stream {
        match self.pipe {
            Pipe::Plain(stream) => stream,
            Pipe::Tls(stream) => match *stream {
                TlsStream::Client(stream) => stream.into_inner().0.stream,
                TlsStream::Server(stream) => stream.into_inner().0.stream,
            },
        }
    }

    /// Whether reads are cheap, so that reading exactly what is wanted costs nothing.
    pub(crate) fn is_buffered(&self) -> bool {
        matches!(self.pipe, Pipe::Tls(_))
    }

    /// How payloads are checked after the handshake.
    pub(crate) fn payload_check(&self) -> PayloadCheck {
        match self.pipe {
            Pipe::Tls(_) => PayloadCheck::Tls,
            _ => PayloadCheck::Crc,
        }
    }

    /// Whether TLS has passed all its bytes to the stream.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.unflushed
    }

    /// Whether output waits for more frames. The task is then woken without any other event.
    pub(crate) fn is_coalescing(&self) -> bool {
        self.coalescer.is_waiting()
    }

    /// Sends what `output` holds, as far as the stream takes it, and returns whether it took any. If the caller
    /// `expects_more`, other tasks may first add their frames.
    pub(crate) fn send(
        &mut self,
        context: &mut Context<'_>,
        output: &mut Output,
        expects_more: bool,
    ) -> io::Result<bool> {
        let mut progress = false;
        while !output.is_empty() {
            if self.coalescer.poll_ready(context, output.bytes(), expects_more).is_pending()
                || is_over(context, self.slice.send_bytes)
            {
                return Ok(progress);
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = output.slices(&mut slices, self.slice.send_bytes);
            match self.pipe.io().poll_write_vectored(context, &slices[..count])? {
                Poll::Pending => return Ok(progress),
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => {
                    output.advance(sent);
                    self.slice.send_bytes = self.slice.send_bytes.saturating_sub(sent);
                    (self.unflushed, progress) = (true, true);
                }
            }
        }
        self.coalescer.reset();
        if self.unflushed && self.pipe.io().poll_flush(context)?.is_ready() {
            self.unflushed = false;
        }
        Ok(progress)
    }

    /// Reads once into `input`: bytes read, 0 at the end.
    pub(crate) fn poll_receive(&mut self, context: &mut Context<'_>, input: &mut Input) -> Poll<io::Result<usize>> {
        if self.slice.is_drained || is_over(context, self.slice.receive_bytes) {
            return Poll::Pending;
        }
        let mut space = ReadBuf::new(input.space());
        let read = self.pipe.io().poll_read(context, &mut space);
        self.slice.is_drained = read.is_pending();
        ready!(read)?;
        let count = space.filled().len();
        input.filled(count);
        self.slice.receive_bytes = self.slice.receive_bytes.saturating_sub(count);
        Poll::Ready(Ok(count))
    }

    /// Sends everything. For the handshake; connections at work interleave it with reading.
    pub(crate) async fn send_all(&mut self, output: &mut Output) -> io::Result<()> {
        poll_fn(|context| {
            self.begin_slice();
            self.send(context, output, false)?;
            if output.is_empty() && self.is_flushed() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Waits for bytes and reads them into `input`; 0 at the end. For the handshake.
    pub(crate) async fn receive(&mut self, input: &mut Input) -> io::Result<usize> {
        poll_fn(|context| {
            self.begin_slice();
            self.poll_receive(context, input)
        })
        .await
    }

    /// Waits for the next frame. For the handshake.
    pub(crate) async fn receive_frame<'a>(&mut self, input: &'a mut Input) -> Result<Frame<'a>, ConnectError> {
        while !input.has_head()? {
            if self.receive(input).await.map_err(ConnectError::Io)? == 0 {
                return Err(ConnectError::Ended);
            }
        }
        input.next_frame()?.ok_or(ConnectError::Ended)
    }

    /// Ends the stream in order. A peer that does not take that in time is gone anyway.
    pub(crate) async fn shut_down(&mut self, env: &Env) {
        env.timeout(SHUTDOWN_FOR, self.pipe.io().shutdown()).await;
    }
}

/// A stream with a buffer for reading. The buffer returns to the pool whenever the stream has nothing to read, so a
/// worker's connections share one that stays in the CPU cache.
pub(crate) struct ReadAhead {
    stream: Stream,
    pool: BufPool,
    buffer: Option<BufMut>,
    start: usize,
    end: usize,
}

impl ReadAhead {
    fn new(stream: Stream, endpoint: &Endpoint) -> Self {
        Self { stream, pool: endpoint.pool.clone(), buffer: None, start: 0, end: 0 }
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let mut buffer = this.buffer.take().unwrap_or_else(|| this.pool.get(AHEAD_BYTES));
        if this.start == this.end {
            let mut space = ReadBuf::new(&mut buffer);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut space))?;
            (this.start, this.end) = (0, space.filled().len());
        }
        let count = into.remaining().min(this.end - this.start);
        into.put_slice(&buffer[this.start..this.start + count]);
        this.start += count;
        this.buffer = Some(buffer);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, from)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, from)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Bounds, Header, Kind};
    use crate::payload::Payload;
    use futures::task::noop_waker;
    use xsan_env::Buf;

    #[test]
    fn a_connection_that_could_go_on_for_long_lets_others_have_their_turn() {
        let (ours, theirs) = Stream::memory_pair(8 * SLICE_BYTES);
        let (mut sender, mut receiver) = (Transport::new(Pipe::Plain(ours)), Transport::new(Pipe::Plain(theirs)));
        let mut output = Output::default();
        for _ in 0..4 {
            assert!(output.push(&Header::of(Kind::Answer), Payload::One(Buf::copied(&vec![7; SLICE_BYTES])), |_| {}));
        }
        let (waker, whole) = (noop_waker(), output.bytes());
        let context = &mut Context::from_waker(&waker);
        assert!(matches!(sender.send(context, &mut output, false), Ok(true)));
        assert!(output.bytes() > 0, "all of it in one turn");
        assert!(matches!(sender.send(context, &mut output, false), Ok(false)));
        while !output.is_empty() {
            sender.begin_slice();
            assert!(matches!(sender.send(context, &mut output, false), Ok(true)));
        }
        let (mut input, mut taken) = (Input::new(BufPool::new(0, 1 << 20), Bounds::PEERS, false), 0);
        while let Poll::Ready(Ok(count)) = receiver.poll_receive(context, &mut input) {
            taken += count;
            while input.next_frame().expect("frames").is_some() {}
        }
        assert!((SLICE_BYTES..whole).contains(&taken), "{taken}");
    }
}
