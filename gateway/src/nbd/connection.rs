//! One connection from greeting to end: the negotiation of options, the upgrade to TLS, the place on the export (P12), the
//! transmission, and what must happen after it. Owner: the connection's task.
//!
//! The handshake reads exactly the bytes of one option at a time: nothing sent in clear text can be taken for something
//! that came over TLS. Against abuse it is bounded in time, in options and in bytes ([`crate::Limits`]).

use super::handshake::{Handshake, Step, greeting};
use super::proto::{OPTION_HEADER_BYTES, info, option, option_header};
use super::transmission::{End, Terms, Transmission, finish};
use crate::export::{Export, ExportInfo, OpenError};
use crate::server::Shared;
use crate::sessions::{Closed, Guard};
use crate::tls::Tls;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use xsan_env::net::WorkerStream;
use xsan_env::{Moment, Stream};

/// Option data that is looked at; longer is thrown away and answered with TOO_BIG.
const OPTION_BYTES_MAX: u32 = 64 << 10;
/// Option data that is thrown away; longer is an attack.
const OPTION_BYTES_SKIPPED: u32 = 4 << 20;
/// Read ahead under TLS: rustls asks for 4 KiB at a time, which would be a system call each.
const TLS_AHEAD_BYTES: usize = 64 << 10;
/// How long the goodbye of a finished connection may take.
const GOODBYE_FOR: Duration = Duration::from_secs(2);
/// Pause between two attempts to open an export that cannot be served yet.
const OPEN_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The result of the negotiation.
enum Agreed {
    /// Do the TLS handshake, then continue.
    StartTls,
    /// Serve this export.
    Serve(Arc<dyn Export>, Terms),
}

/// A connection whose handshake is complete.
struct Negotiated<S> {
    channel: Channel<S>,
    export: Arc<dyn Export>,
    terms: Terms,
}

enum Channel<S> {
    Plain(S),
    Tls(Box<TlsStream<BufReader<S>>>),
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Negotiated<S> {
    async fn transmit(self, shared: &Shared, guard: &Arc<Guard>) {
        match self.channel {
            Channel::Plain(stream) => transmit(shared, stream, self.export, self.terms, guard).await,
            Channel::Tls(stream) => transmit(shared, *stream, self.export, self.terms, guard).await,
        }
    }
}

/// Serves one connection to its end. Returns when its last request is finished or dropped.
pub(crate) async fn serve<S>(shared: &Shared, stream: S, tls: &Tls, guard: Arc<Guard>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    if let Some(connection) = negotiate(shared, stream, tls, &guard).await {
        connection.transmit(shared, &guard).await;
    }
}

/// As [`serve`], but the transmission runs on the export's worker.
pub(crate) async fn serve_on_worker(shared: Arc<Shared>, stream: Stream, tls: Tls, guard: Arc<Guard>) {
    let Some(connection) = negotiate(&shared, WorkerStream::from(stream), &tls, &guard).await else { return };
    let worker = shared.worker_for(&*connection.export);
    worker.run("nbd connection", async move { connection.transmit(&shared, &guard).await }).await;
}

async fn negotiate<S>(shared: &Shared, mut stream: S, tls: &Tls, guard: &Arc<Guard>) -> Option<Negotiated<S>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let mut negotiator = Negotiator {
        shared,
        guard,
        state: Handshake::new(tls.mode),
        deadline: shared.env.now().after(shared.limits.handshake_for),
        options: 0,
        acceptor: tls.acceptor.clone(),
    };
    match negotiator.greet(&mut stream).await {
        Ok(Agreed::Serve(export, terms)) => Some(Negotiated { channel: Channel::Plain(stream), export, terms }),
        Ok(Agreed::StartTls) => {
            let accept = negotiator.acceptor.as_ref()?.accept(BufReader::with_capacity(TLS_AHEAD_BYTES, stream));
            // Certificates of the listener's own CA mean nothing to the gate.
            let pass = guard.pass().await.filter(|_| tls.acceptor.is_none());
            let mut stream = match negotiator.bounded(accept).await.ok()? {
                Ok(stream) => stream,
                Err(error) => {
                    match pass {
                        Some(pass) => pass.tls_failed(&error.to_string()),
                        None => tracing::info!(peer = guard.peer().address, %error, "TLS handshake failed"),
                    }
                    return None;
                }
            };
            if let (Some(pass), Some([certificate, ..])) = (pass, stream.get_ref().1.peer_certificates()) {
                pass.identify(certificate);
            }
            negotiator.state.tls_started();
            let Ok(Agreed::Serve(export, terms)) = negotiator.negotiate(&mut stream).await else { return None };
            Some(Negotiated { channel: Channel::Tls(Box::new(stream)), export, terms })
        }
        Err(Closed) => None,
    }
}

async fn transmit<S>(shared: &Shared, mut stream: S, export: Arc<dyn Export>, terms: Terms, guard: &Arc<Guard>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    tracing::info!(peer = guard.peer().address, style = ?terms.rules.style, "client connected");
    let mut transmission = Transmission::new(&mut stream, shared, export, Arc::clone(guard), terms);
    let end = poll_fn(|context| transmission.poll_run(context)).await;
    guard.depart();
    let unfinished = transmission.into_unfinished();
    if end == End::Done {
        // TLS wants a goodbye; a peer that does not take it is gone anyway.
        let _: Option<std::io::Result<()>> = shared.env.timeout(GOODBYE_FOR, stream.shutdown()).await;
    }
    guard.end();
    drop(stream);
    tracing::info!(peer = guard.peer().address, ?end, unfinished = unfinished.len(), "client disconnected");
    finish(unfinished, guard).await;
}

struct Negotiator<'a> {
    shared: &'a Shared,
    guard: &'a Arc<Guard>,
    state: Handshake,
    /// The client must be through with its options by then.
    deadline: Moment,
    options: u32,
    acceptor: Option<TlsAcceptor>,
}

impl Negotiator<'_> {
    async fn greet<S: AsyncRead + AsyncWrite + Unpin + Send>(&mut self, stream: &mut S) -> Result<Agreed, Closed> {
        self.send(stream, &greeting()).await?;
        let mut flags = [0; 4];
        self.receive(stream, &mut flags).await?;
        if !self.state.client_flags(u32::from_be_bytes(flags)) {
            return Err(Closed);
        }
        self.negotiate(stream).await
    }

    async fn negotiate<S: AsyncRead + AsyncWrite + Unpin + Send>(&mut self, stream: &mut S) -> Result<Agreed, Closed> {
        loop {
            match self.next_step(stream).await? {
                Step::Reply(bytes) => self.send(stream, &bytes).await?,
                Step::Goodbye(bytes) => {
                    self.send(stream, &bytes).await?;
                    // As above: a peer that left without waiting is fine.
                    let _: Option<std::io::Result<()>> = self.shared.env.timeout(GOODBYE_FOR, stream.shutdown()).await;
                    return Err(Closed);
                }
                Step::Close => return Err(Closed),
                Step::StartTls(bytes) => {
                    self.send(stream, &bytes).await?;
                    return Ok(Agreed::StartTls);
                }
                Step::List => {
                    let names = self.guard.list(&*self.shared.exports).await;
                    self.send(stream, &Handshake::list_reply(&names)).await?;
                }
                Step::Meta(query) => {
                    let found = self.look_up(&query.name).await;
                    let bytes = self.state.meta_reply(query, found.as_ref());
                    self.send(stream, &bytes).await?;
                }
                Step::Info(query) if query.go => {
                    let opened = self.open(stream, &query.name).await?;
                    self.send(stream, &self.state.info_reply(&query, opened.as_ref().map(|(_, info)| info))).await?;
                    if let Ok((export, info)) = opened {
                        return Ok(Agreed::Serve(export, self.terms(&query.name, &info, &query.items)));
                    }
                }
                Step::Info(query) => {
                    let found = self.look_up(&query.name).await;
                    self.send(stream, &self.state.info_reply(&query, found.as_ref().ok_or(&OpenError::NotFound)))
                        .await?;
                }
                Step::Export(name) => {
                    let Ok((export, info)) = self.open(stream, &name).await? else { return Err(Closed) };
                    let bytes = self.state.export_name_reply(&name, &info);
                    self.send(stream, &bytes).await?;
                    return Ok(Agreed::Serve(export, self.terms(&name, &info, &[])));
                }
            }
        }
    }

    /// Receives one option and lets the state machine decide.
    async fn next_step<S: AsyncRead + Unpin + Send>(&mut self, stream: &mut S) -> Result<Step, Closed> {
        self.options += 1;
        if self.options > self.shared.limits.options_max {
            tracing::info!(peer = self.guard.peer().address, "closing a client that sent too many options");
            return Err(Closed);
        }
        let mut header = [0; OPTION_HEADER_BYTES];
        self.receive(stream, &mut header).await?;
        let (code, length) = option_header(&header).ok_or(Closed)?;
        if length > OPTION_BYTES_MAX {
            if length > OPTION_BYTES_SKIPPED {
                return Err(Closed);
            }
            let (mut data, mut waste) = (stream.take(length.into()), tokio::io::sink());
            if self.bounded(tokio::io::copy(&mut data, &mut waste)).await?.ok() != Some(length.into()) {
                return Err(Closed);
            }
            return Ok(self.state.too_big(code));
        }
        let mut data = vec![0; length as usize];
        self.receive(stream, &mut data).await?;
        if code == option::STARTTLS
            && self.acceptor.is_none()
            && let Some(pass) = self.guard.pass().await
            && let Some(config) = self.bounded(pass.tls()).await?
        {
            self.acceptor = Some(config.into());
            self.state.offer_tls();
        }
        Ok(self.state.option(code, &data))
    }

    fn terms(&self, name: &str, export: &ExportInfo, items: &[u16]) -> Terms {
        let has_time_limit = items.contains(&info::TIME_LIMIT) && !self.guard.session().reconnects();
        Terms { rules: self.state.rules(name, export), has_time_limit }
    }

    /// Opens an export and waits until this connection may have it. A server that stops sends no refusal, because some clients
    /// would take that as final.
    async fn open<S: AsyncRead + Unpin + Send>(
        &mut self,
        stream: &mut S,
        requested: &str,
    ) -> Result<Result<(Arc<dyn Export>, ExportInfo), OpenError>, Closed> {
        let Some(name) = self.resolve(requested).await else { return Ok(Err(OpenError::NotFound)) };
        let began = self.shared.env.now();
        let opened = loop {
            match self.guard.unless_ended(self.open_with_base(requested, &name)).await? {
                Ok((export, base)) => {
                    if self.guard.announce(&export.key(), base.as_deref()).await? {
                        break Ok(export);
                    }
                }
                Err(OpenError::NotFound) => break Err(OpenError::NotFound),
                Err(OpenError::Unavailable(why)) => {
                    tracing::info!(export = name, why, "cannot open the export");
                    break Err(OpenError::Unavailable(why));
                }
                Err(OpenError::NotYet(why)) => {
                    tracing::debug!(export = name, why, "client is waiting for its export");
                    // A client sends nothing while it waits for this reply, so a read ends only when it has left.
                    let mut byte = [0];
                    let has_left = self.shared.env.timeout(OPEN_AGAIN_AFTER, stream.read(&mut byte));
                    if self.guard.unless_ended(has_left).await?.is_some() {
                        return Err(Closed);
                    }
                }
            }
        };
        // The server's own delay does not count against the client's time.
        self.deadline = self.deadline.after(self.shared.env.now().since(began));
        let export = match opened {
            Ok(export) => export,
            Err(error) => return Ok(Err(error)),
        };
        let info = export.info();
        if self.guard.enter(&export.key(), info.multi_conn).await.is_err() {
            tracing::info!(export = name, "connection closed before it was served");
            return Err(Closed);
        }
        // Looked at again: it may have grown while requests of an old client were waited for.
        let info = ExportInfo { multi_conn: info.multi_conn, ..self.guard.describe(&*export) };
        Ok(Ok((export, info)))
    }

    /// Also returns the key of the export that the client compares it with. A client that has lost that one gets neither.
    async fn open_with_base(
        &self,
        requested: &str,
        name: &str,
    ) -> Result<(Arc<dyn Export>, Option<String>), OpenError> {
        let export = self.guard.open(&*self.shared.exports, name).await?;
        let base = self.state.maps(requested, &export.info()).changes.and_then(|other| export.base(other));
        let Some(base) = base else { return Ok((export, None)) };
        match self.guard.fence_of_base(&base.name).await {
            Some(substitute) => Ok((substitute?, None)),
            None => Ok((export, Some(base.key))),
        }
    }

    async fn look_up(&self, name: &str) -> Option<ExportInfo> {
        let name = self.resolve(name).await?;
        self.guard.info(&*self.shared.exports, &name).await
    }

    /// The empty name means the default export: the only one there is.
    async fn resolve(&self, name: &str) -> Option<String> {
        if !name.is_empty() {
            return Some(name.to_owned());
        }
        let mut names = self.guard.list(&*self.shared.exports).await;
        (names.len() == 1).then(|| names.remove(0).0)
    }

    async fn send<S: AsyncWrite + Unpin + Send>(&self, stream: &mut S, bytes: &[u8]) -> Result<(), Closed> {
        let write = async {
            stream.write_all(bytes).await?;
            stream.flush().await
        };
        self.bounded(write).await?.map_err(|_| Closed)
    }

    async fn receive<S: AsyncRead + Unpin + Send>(&self, stream: &mut S, into: &mut [u8]) -> Result<(), Closed> {
        self.bounded(stream.read_exact(into)).await?.map(drop).map_err(|_| Closed)
    }

    /// Runs a step that needs the peer: until the deadline, or until the server wants the connection to end.
    async fn bounded<T>(&self, step: impl Future<Output = T> + Send) -> Result<T, Closed> {
        let env = &self.shared.env;
        let bounded = env.timeout(self.deadline.since(env.now()), step);
        self.guard.unless_ended(bounded).await?.ok_or(Closed)
    }
}
