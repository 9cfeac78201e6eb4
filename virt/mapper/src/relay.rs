//! Forwards the kernel's NBD requests to a daemon, and sends the unanswered ones again on each new connection.
//!
//! The kernel could reconnect too, but it resends a request only after its timer of 30 s.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, DuplexStream, duplex, split,
};
use tokio::sync::{Notify, mpsc, oneshot};
use xsan_env::{Env, Mutex, MutexGuard};
use xsan_gateway::client::{Client, ClientError, Negotiation};
use xsan_gateway::nbd::proto::{Errno, PAYLOAD_ALWAYS, SIMPLE_REPLY_MAGIC, Style, UnverifiedRequest, command};

/// Twice the kernel's queue depth. Further requests are not read.
const PENDING_MAX: usize = 256;
/// Replies that wait for the kernel. Further ones are not read.
const REPLIES_MAX: usize = 32;
/// Small messages share a system call.
const BUFFER_BYTES: usize = 64 << 10;
/// The pause before the next connection. It doubles while connections fail or end at once.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
/// How long the flush after the kernel's last request may take.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The offset and the length of a read that no file system makes.
pub(crate) const MARKER: (u64, u64) = (5 * 512, 512);

/// Why there is no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The daemon does not run. The relay keeps trying.
    Unreachable,
    /// The volume is missing or in use elsewhere. The relay tries only while requests wait, so that an idle device does not take
    /// the volume from a client that is reconnecting.
    Refused,
    /// Another client may have changed what the kernel has cached. All requests fail from now on.
    Fenced,
}

struct Request {
    /// With the kernel's cookie.
    header: UnverifiedRequest,
    payload: Vec<u8>,
    /// [`Queue::changes`] at its arrival.
    after_changes: u64,
}

#[derive(Default)]
struct Queue {
    /// By their number, which is the cookie that the daemon sees.
    pending: BTreeMap<u64, Arc<Request>>,
    next: u64,
    /// The number of answered changes, and of those that a flush has covered.
    changes: u64,
    flushed: u64,
    /// The kernel expects no more replies.
    is_disconnected: bool,
    marker: Option<oneshot::Sender<HeldReply>>,
}

/// The unanswered requests of a relay.
#[derive(Default)]
pub struct Backlog(Mutex<Queue>);

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().pending.is_empty()
    }

    /// Completes when the requests that are pending now are answered.
    pub(crate) async fn answered(&self, env: &Env) {
        let next = self.0.lock().next;
        while self.0.lock().pending.range(..next).next().is_some() {
            env.sleep(RETRY_AFTER.0).await;
        }
    }

    /// Diverts the reply to the next read of [`MARKER`].
    pub(crate) fn hold_marker(&self) -> oneshot::Receiver<HeldReply> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().marker = Some(sender);
        receiver
    }
}

/// A reply that the kernel receives when it is dropped.
pub(crate) struct HeldReply {
    pub(crate) cookie: u64,
    unsent: Option<(mpsc::OwnedPermit<Vec<u8>>, Vec<u8>)>,
}

impl Drop for HeldReply {
    fn drop(&mut self) {
        if let Some((slot, reply)) = self.unsent.take() {
            slot.send(reply);
        }
    }
}

struct Relay<'a> {
    env: Env,
    backlog: &'a Backlog,
    arrived: Notify,
    answered: Notify,
    replies: mpsc::Sender<Vec<u8>>,
}

/// Serves `kernel` until it disconnects. Returns whether all acknowledged writes were flushed.
///
/// The connections to the daemon are in the transmission phase, with simple replies. Without a `first` one, the device is assumed to
/// have unflushed writes from an earlier relay.
/// `backlog` starts empty, and lets the caller watch the requests.
pub async fn run<S, F>(
    env: &Env,
    backlog: &Backlog,
    kernel: impl AsyncRead + AsyncWrite,
    first: Option<S>,
    connect: impl FnMut() -> F,
) -> bool
where
    S: AsyncRead + AsyncWrite,
    F: Future<Output = Result<S, Obstacle>>,
{
    let ((requests, to_kernel), (replies, answered)) = (split(kernel), mpsc::channel(REPLIES_MAX));
    backlog.0.lock().changes = first.is_none().into();
    let relay = Relay { env: env.clone(), backlog, arrived: Notify::new(), answered: Notify::new(), replies };
    let serve = async {
        if let Err(error) = relay.receive_requests(requests).await {
            tracing::info!(%error, "the kernel's connection has ended");
        }
        env.timeout(LAST_FLUSH_TIMEOUT, relay.flush_last()).await == Some(true)
    };
    tokio::select! {
        biased;
        is_flushed = serve => is_flushed,
        never = relay.forward(first, connect) => never,
        () = send_replies(to_kernel, answered) => false,
    }
}

/// A client that takes the place of the kernel in tests and simulations, and the end that [`run`] serves.
pub async fn kernel_substitute() -> Result<(Client<DuplexStream>, DuplexStream), ClientError> {
    let (kernel, mut own) = duplex(1 << 20);
    // The client expects the end of a handshake: the size and the flags.
    own.write_all(&[0, 0, 1, 0, 0, 0, 0, 0, 0, 1]).await?;
    let kernel = Negotiation::resume(kernel).export_name("", false).await?;
    own.read_exact(&mut [0; 16]).await?;
    Ok((kernel, own))
}

/// Outlasts errors, so that the last flush is not held up by the replies before it.
async fn send_replies(kernel: impl AsyncWrite + Unpin, mut replies: mpsc::Receiver<Vec<u8>>) {
    let mut kernel = BufWriter::with_capacity(BUFFER_BYTES, kernel);
    while let Some(reply) = replies.recv().await {
        if kernel.write_all(&reply).await.is_ok() && replies.is_empty() {
            let _ = kernel.flush().await;
        }
    }
}

pub(crate) fn reply_header(errno: u32, cookie: u64) -> Vec<u8> {
    [&SIMPLE_REPLY_MAGIC.to_be_bytes()[..], &errno.to_be_bytes(), &cookie.to_be_bytes()].concat()
}

/// Appends exactly `length` bytes to `buffer`.
async fn read_payload(from: &mut (impl AsyncRead + Unpin), length: u64, buffer: &mut Vec<u8>) -> io::Result<()> {
    if length > PAYLOAD_ALWAYS.into() {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let start = buffer.len();
    buffer.resize(start + length as usize, 0);
    from.read_exact(&mut buffer[start..]).await.map(drop)
}

impl Relay<'_> {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.backlog.0.lock()
    }

    fn is_flushed(&self) -> bool {
        let queue = self.queue();
        queue.flushed == queue.changes
    }

    async fn receive_requests(&self, kernel: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut kernel = BufReader::with_capacity(BUFFER_BYTES, kernel);
        let mut bytes = vec![0; Style::Simple.request_bytes()];
        loop {
            while self.queue().pending.len() >= PENDING_MAX {
                self.answered.notified().await;
            }
            kernel.read_exact(&mut bytes).await?;
            let header = UnverifiedRequest::parse(Style::Simple, &bytes).ok().flatten();
            let (header, mut payload) = (header.ok_or(io::ErrorKind::InvalidData)?, Vec::new());
            read_payload(&mut kernel, header.payload_bytes(Style::Simple), &mut payload).await?;
            match header.command {
                command::DISC => return Ok(()),
                // The source of a live migration flushes and closes the device after it has lost the volume.
                command::FLUSH if self.is_flushed() => drop(self.replies.send(reply_header(0, header.cookie)).await),
                _ => self.enqueue(header, payload),
            }
        }
    }

    fn enqueue(&self, header: UnverifiedRequest, payload: Vec<u8>) {
        let mut queue = self.queue();
        let (number, after_changes) = (queue.next, queue.changes);
        queue.pending.insert(number, Arc::new(Request { header, payload, after_changes }));
        queue.next += 1;
        self.arrived.notify_one();
    }

    /// The kernel does not flush a device when it is closed.
    async fn flush_last(&self) -> bool {
        // It has failed these, so they must not be sent again.
        self.queue().pending.clear();
        self.queue().is_disconnected = true;
        if !self.is_flushed() {
            self.enqueue(
                UnverifiedRequest { flags: 0, command: command::FLUSH, cookie: 0, offset: 0, length: 0 },
                Vec::new(),
            );
        }
        while !self.queue().pending.is_empty() {
            self.answered.notified().await;
        }
        self.is_flushed()
    }

    /// The first pending request with at least this number. Waits for one.
    async fn next_request(&self, from: u64) -> (u64, Arc<Request>) {
        loop {
            if let Some((number, request)) = self.queue().pending.range(from..).next() {
                return (*number, Arc::clone(request));
            }
            self.arrived.notified().await;
        }
    }

    /// If the future is dropped, the request stays pending.
    async fn answer(&self, number: u64, errno: u32, reply: Vec<u8>) {
        let Ok(slot) = self.replies.clone().reserve_owned().await else { return };
        let mut queue = self.queue();
        let Some(request) = queue.pending.remove(&number) else { return };
        match request.header.command {
            command::FLUSH if errno == 0 => queue.flushed = queue.flushed.max(request.after_changes),
            command::FLUSH | command::READ => {}
            _ => queue.changes += 1,
        }
        let UnverifiedRequest { command, cookie, offset, length, .. } = request.header;
        if let Some(holder) = queue.marker.take_if(|_| command == command::READ && (offset, length) == MARKER) {
            drop(holder.send(HeldReply { cookie, unsent: Some((slot, reply)) }));
        } else if !queue.is_disconnected {
            slot.send(reply);
        }
        self.answered.notify_one();
    }

    async fn forward<S, F>(&self, mut first: Option<S>, mut connect: impl FnMut() -> F) -> !
    where
        S: AsyncRead + AsyncWrite,
        F: Future<Output = Result<S, Obstacle>>,
    {
        let mut pause = RETRY_AFTER.0;
        loop {
            let connected = match first.take() {
                Some(stream) => Ok(stream),
                None => connect().await,
            };
            let began = self.env.now();
            match connected {
                Ok(stream) => {
                    let (replies, requests) = split(stream);
                    let Err(error) = tokio::select! {
                        biased;
                        ended = self.receive_replies(replies) => ended,
                        ended = self.send_requests(requests) => ended,
                    };
                    tracing::info!(%error, "the connection to the daemon has ended");
                }
                Err(Obstacle::Unreachable) => {}
                Err(Obstacle::Refused) => drop(self.next_request(0).await),
                Err(Obstacle::Fenced) => loop {
                    let ((number, request), errno) = (self.next_request(0).await, Errno::Io as u32);
                    self.answer(number, errno, reply_header(errno, request.header.cookie)).await;
                },
            }
            pause =
                if self.env.now().since(began) > RETRY_AFTER.1 { RETRY_AFTER.0 } else { RETRY_AFTER.1.min(2 * pause) };
            self.env.sleep(pause).await;
        }
    }

    async fn send_requests(&self, daemon: impl AsyncWrite + Unpin) -> io::Result<!> {
        let (mut daemon, mut from) = (BufWriter::with_capacity(BUFFER_BYTES, daemon), 0);
        loop {
            if self.queue().pending.range(from..).next().is_none() {
                daemon.flush().await?;
            }
            let (number, request) = self.next_request(from).await;
            daemon.write_all(&UnverifiedRequest { cookie: number, ..request.header }.encode(Style::Simple)).await?;
            daemon.write_all(&request.payload).await?;
            from = number + 1;
        }
    }

    async fn receive_replies(&self, daemon: impl AsyncRead + Unpin) -> io::Result<!> {
        let mut daemon = BufReader::with_capacity(BUFFER_BYTES, daemon);
        loop {
            let (magic, errno, number) = (daemon.read_u32().await?, daemon.read_u32().await?, daemon.read_u64().await?);
            let header = self.queue().pending.get(&number).map(|request| request.header);
            let header = header.filter(|_| magic == SIMPLE_REPLY_MAGIC).ok_or(io::ErrorKind::InvalidData)?;
            let mut reply = reply_header(errno, header.cookie);
            // The kernel gets only complete replies.
            if header.command == command::READ && errno == 0 {
                read_payload(&mut daemon, header.length, &mut reply).await?;
            }
            self.answer(number, errno, reply).await;
        }
    }
}

#[cfg(test)]
mod tests;
