//! HTTP for `object_store`, on the sockets of `env`: one request at a time on each connection, and connections are kept.

use crate::refusal::Refusal;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue};
use hyper::http::response::Parts;
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService,
};
use rustls::pki_types::ServerName;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use xsan_env::{Env, Stream};

const CONNECT_FOR: Duration = Duration::from_secs(10);
/// A connection on which nothing moves for so long is given up. Slow ones are not.
const STALLED_AFTER: Duration = Duration::from_secs(60);
/// Looks at a connection in that time.
const LOOKS: u32 = 6;
/// Longest answer: the longest object, a pack of backups, with room. Lists have at most 1,000 names.
const ANSWER_BYTES_MAX: usize = 80 << 20;
/// Connections that are kept.
const KEPT_MAX: usize = 16;

/// Makes clients that connect to one server.
pub struct Connector {
    env: Env,
    tls: Option<tokio_rustls::TlsConnector>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl Connector {
    /// With TLS by the certificates that the machine trusts, or without.
    ///
    /// # Errors
    /// When there are no such certificates.
    pub fn new(env: Env, with_tls: bool) -> io::Result<Self> {
        Ok(Self { env, tls: if with_tls { Some(tls()?) } else { None } })
    }
}

fn tls() -> io::Result<tokio_rustls::TlsConnector> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let text = "no CA certificates are installed on this host (Debian: apt install ca-certificates)";
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let kept = Mutex::new(Vec::new());
        Ok(HttpClient::new(Client(Arc::new(Shared { env: self.env.clone(), tls: self.tls.clone(), kept }))))
    }
}

struct Connection {
    server: String,
    sender: SendRequest<HttpRequestBody>,
    /// Bytes that have gone either way.
    moved: Arc<AtomicU64>,
}

struct Shared {
    env: Env,
    tls: Option<tokio_rustls::TlsConnector>,
    kept: Mutex<Vec<Connection>>,
}

struct Client(Arc<Shared>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl HttpService for Client {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(self.0.call(request))
    }
}

/// An error that `object_store` hands on. [`crate::Remote`] decides what is tried again, and signs it anew.
fn error(text: String) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, io::Error::other(text))
}

impl Shared {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri().clone();
        let host = uri.host().ok_or_else(|| error("the URL has no host".into()))?;
        let with_tls = uri.scheme_str() == Some("https");
        let server = format!("{host}:{}", uri.port_u16().unwrap_or(if with_tls { 443 } else { 80 }));
        let authority = uri.authority().map_or(host, |authority| authority.as_str());
        let authority = HeaderValue::from_str(authority).map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?;
        request.headers_mut().insert(HOST, authority);
        *request.uri_mut() =
            uri.path_and_query().map_or("/", |path| path.as_str()).parse().expect("part of an address");

        let mut connection = match self.take_kept(&server) {
            Some(connection) => connection,
            None => self.connect(server, host, with_tls).await?,
        };
        let moved = connection.moved.clone();
        let answered = exchange(&mut connection.sender, request);
        let answer = self.while_moving(&moved, answered).await;
        let silent = || error(format!("{host} did not respond for {} s", STALLED_AFTER.as_secs()));
        let (parts, body) = answer.ok_or_else(silent)??;
        self.keep(connection);
        if let Some(refusal) = Refusal::of(parts.status, &body) {
            return Err(HttpError::new(HttpErrorKind::Unknown, refusal));
        }
        let body = HttpResponseBody::new(Full::new(body).map_err(|never| match never {}));
        Ok(HttpResponse::from_parts(parts, body))
    }

    fn kept(&self) -> std::sync::MutexGuard<'_, Vec<Connection>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_kept(&self, server: &str) -> Option<Connection> {
        let mut kept = self.kept();
        kept.retain(|connection| !connection.sender.is_closed());
        let at = kept.iter().rposition(|connection| connection.server == server && connection.sender.is_ready())?;
        Some(kept.swap_remove(at))
    }

    fn keep(&self, connection: Connection) {
        let mut kept = self.kept();
        if kept.len() < KEPT_MAX {
            kept.push(connection);
        }
    }

    async fn connect(&self, server: String, host: &str, with_tls: bool) -> Result<Connection, HttpError> {
        let moved = Arc::new(AtomicU64::new(0));
        let connecting = async {
            let stream = Stream::connect_host(&server).await;
            let stream = stream.map_err(|e| io::Error::new(e.kind(), format!("cannot connect to {e}")))?;
            let stream: Box<dyn Duplex> = match (&self.tls, with_tls) {
                (_, false) => Box::new(stream),
                (None, true) => {
                    return Err(io::Error::other("the request needs TLS, but the endpoint is not https://"));
                }
                (Some(tls), true) => {
                    let name = host.trim_matches(['[', ']']).to_owned();
                    let name = ServerName::try_from(name).map_err(io::Error::other)?;
                    Box::new(tls.connect(name, stream).await.map_err(|e| without_tls(&server, &e))?)
                }
            };
            let stream = TokioIo::new(Counted { stream, moved: moved.clone() });
            handshake(stream).await.map_err(io::Error::other)
        };
        let connected = self.env.timeout(CONNECT_FOR, connecting).await;
        let no_answer =
            || Err(io::Error::new(io::ErrorKind::TimedOut, format!("cannot connect to {server}: timed out")));
        let (sender, driver) =
            connected.unwrap_or_else(no_answer).map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?;
        self.env.spawn("objects-http", async move {
            // Whoever waits for an answer is told.
            let _ = driver.await;
        });
        Ok(Connection { server, sender, moved })
    }

    /// Runs `work` as long as bytes move; `None` when they do not.
    async fn while_moving<T>(&self, moved: &AtomicU64, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let (mut before, mut quiet_looks) = (moved.load(Ordering::Relaxed), 0);
        while quiet_looks < LOOKS {
            let done = self.env.timeout(STALLED_AFTER / LOOKS, work.as_mut()).await;
            if done.is_some() {
                return done;
            }
            let now = moved.load(Ordering::Relaxed);
            quiet_looks = if now == before { quiet_looks + 1 } else { 0 };
            before = now;
        }
        None
    }
}

/// Sends a request and reads the whole answer, so that its connection is free again.
async fn exchange(
    sender: &mut SendRequest<HttpRequestBody>,
    request: HttpRequest,
) -> Result<(Parts, Bytes), HttpError> {
    let response = sender.send_request(request).await.map_err(|e| {
        if e.is_canceled() {
            // Nothing was sent: the server had closed a connection that was kept. `object_store` takes another one at once.
            return HttpError::new(HttpErrorKind::Request, e);
        }
        error(format!("the connection closed before the response: {e}"))
    })?;
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|e| error(format!("the connection closed during the response: {e}")))?;
    Ok((parts, body.to_bytes()))
}

/// A server that speaks no TLS, or has a certificate that this machine does not trust, is not waited for.
fn without_tls(server: &str, error: &io::Error) -> io::Error {
    let kind = if error.kind() == io::ErrorKind::InvalidData { io::ErrorKind::InvalidInput } else { error.kind() };
    io::Error::new(kind, format!("TLS with {server}: {error}"))
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A stream that counts.
struct Counted {
    stream: Box<dyn Duplex>,
    moved: Arc<AtomicU64>,
}

impl Counted {
    fn count(&self, bytes: usize) {
        self.moved.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, into);
        self.count(into.filled().len() - before);
        result
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, from);
        if let Poll::Ready(Ok(bytes)) = result {
            self.count(bytes);
        }
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
