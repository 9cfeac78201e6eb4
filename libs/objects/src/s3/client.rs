//! Connects `object_store` to its HTTP client, `reqwest`. Its own connector follows redirects, cannot tell a slow upload from
//! a stalled one, and reads responses of any size.

use super::Refusal;
use super::listing::Page;
use crate::causes::{root_cause, tls_fault};
use crate::progress::{Progress, STALLED_AFTER};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::Method;
use hyper::body::{Bytes, Frame};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use reqwest::{Body, Certificate, Proxy, Url};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

/// Includes the lookup, which takes 10 s if only the third name server responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// More than the largest object, a pack of a backup. A list has at most 1,000 names.
const RESPONSE_BYTES_MAX: usize = 80 << 20;
const IDLE_CONNECTIONS_MAX: usize = 16;
/// The progress of an upload is measured in pieces of this size.
const PIECE_BYTES: usize = 32 << 10;

/// Clones share their connections.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    env: Env,
    http: reqwest::Client,
    /// For messages: empty, or " through proxy HOST:PORT".
    route: String,
    stalled_after: Duration,
    saw_delete_marker: Arc<AtomicBool>,
}

impl Client {
    /// `certificates` replace the system's, which are read here if they are needed.
    pub fn new(
        env: &Env,
        proxy: Option<Url>,
        certificates: Option<Vec<Certificate>>,
        uses_tls: bool,
    ) -> io::Result<Self> {
        // This fails only if a provider is installed already.
        #[expect(deprecated, reason = "ring needs no second library of ciphers")]
        drop(rustls::crypto::ring::default_provider().install_default());
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("xsan/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_user_timeout(STALLED_AFTER)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .no_proxy();
        let uses_tls = uses_tls || proxy.as_ref().is_some_and(|proxy| proxy.scheme() == "https");
        let uses_system_certificates = uses_tls && certificates.is_none();
        if !uses_system_certificates {
            builder = builder.tls_certs_only(certificates.unwrap_or_default());
        }
        let mut route = String::new();
        if let Some(proxy) = proxy {
            let (host, port) =
                (proxy.host_str().unwrap_or_default(), proxy.port_or_known_default().unwrap_or_default());
            route = format!(" through proxy {host}:{port}");
            builder = builder.proxy(Proxy::all(proxy).map_err(|error| io::Error::other(error.without_url()))?);
        }
        let http = builder.build().map_err(|error| {
            let (which, advice) = match uses_system_certificates {
                true => ("the system's CA certificates", " (Debian: apt install ca-certificates)"),
                false => ("the CA bundle", ""),
            };
            io::Error::new(io::ErrorKind::InvalidInput, format!("cannot load {which}: {}{advice}", root_cause(&error)))
        })?;
        Ok(Self { env: env.clone(), http, route, stalled_after: STALLED_AFTER, saw_delete_marker: Arc::default() })
    }

    /// Whether a delete has hidden an object behind a marker, as versioned buckets do.
    pub fn saw_delete_marker(&self) -> bool {
        self.saw_delete_marker.load(Ordering::Relaxed)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Box<dyn Error + Send + Sync>> {
        let uri = request.uri();
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
        let server = format!("{}:{port}{}", uri.host().unwrap_or_default(), self.route);
        let is_delete = request.method() == Method::POST && uri.query() == Some("delete");
        let (page, progress) = (Page::requested_by(request.method(), uri), Progress::default());
        let is_single_delete = request.method() == Method::DELETE;
        let exchange = progress.watch(&self.env, self.stalled_after, self.exchange(&server, request, &progress)).await;
        let stalled = || io::Error::other(format!("{server} did not respond for {} s", self.stalled_after.as_secs()));
        let (parts, body) = exchange.ok_or_else(stalled)??.into_parts();
        if let Some(refusal) = Refusal::of(parts.status, &body) {
            return Err(refusal.into());
        }
        if let Some(page) = page.filter(|_| parts.status.is_success()) {
            page.check(&String::from_utf8_lossy(&body))?;
        }
        if is_single_delete && parts.headers.get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            self.saw_delete_marker.store(true, Ordering::Relaxed);
        }
        if is_delete {
            let body = String::from_utf8_lossy(&body);
            self.saw_delete_marker.fetch_or(body.contains("<DeleteMarker>true<"), Ordering::Relaxed);
            Refusal::of_delete(&body).map_or(Ok(()), Err)?;
        }
        Ok(HttpResponse::from_parts(parts, body.into()))
    }

    /// Sends a request and reads the entire response.
    async fn exchange(
        &self,
        server: &str,
        request: HttpRequest,
        progress: &Progress,
    ) -> io::Result<hyper::Response<Bytes>> {
        let (parts, body) = request.into_parts();
        let request = hyper::Request::from_parts(parts, tracked(body, progress).await?);
        let response = self.http.execute(request.try_into().map_err(io::Error::other)?).await;
        let response = response.map_err(|error| not_sent(server, &error.without_url()))?;
        let (parts, body) = hyper::Response::<Body>::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).map_frame(|frame| {
            progress.advance();
            frame
        });
        let body = body.collect().await.map_err(|error| match error.is::<http_body_util::LengthLimitError>() {
            true => io::Error::other(format!("the response of {server} exceeds {} MiB", RESPONSE_BYTES_MAX >> 20)),
            false => io::Error::other(format!("the connection closed during the response: {}", root_cause(&*error))),
        })?;
        Ok(hyper::Response::from_parts(parts, body.to_bytes()))
    }
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for Client {
    fn call<'a, 'b>(&'a self, request: HttpRequest) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        // `object_store` does not retry this kind. `Remote` does, with a new signature.
        Box::pin(async {
            self.send(request).await.map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error))
        })
    }
}

/// The same bytes, in pieces that advance `progress` when the connection takes them.
async fn tracked(body: HttpRequestBody, progress: &Progress) -> io::Result<Body> {
    // Only the content of objects is large. Its request has a Content-Length already.
    if let Some(bytes) = body.as_bytes() {
        return Ok(bytes.clone().into());
    }
    let (bytes, progress) = (body.collect().await.map_err(io::Error::other)?.to_bytes(), progress.clone());
    let pieces = (0..bytes.len()).step_by(PIECE_BYTES).map(move |start| {
        progress.advance();
        io::Result::Ok(Frame::data(bytes.slice(start..bytes.len().min(start + PIECE_BYTES))))
    });
    Ok(Body::wrap(StreamBody::new(futures::stream::iter(pieces))))
}

/// Describes a request that got no response. TLS errors are `InvalidInput`, because a retry would not help.
fn not_sent(server: &str, error: &reqwest::Error) -> io::Error {
    if let Some(fault) = tls_fault(error, "AWS_CA_BUNDLE") {
        return io::Error::new(io::ErrorKind::InvalidInput, format!("TLS with {server}: {fault}"));
    }
    io::Error::other(match error.is_connect() {
        true => format!("cannot connect to {server}: {}", root_cause(error)),
        false => format!("the connection closed before the response: {}", root_cause(error)),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a server on loopback")]

    use super::*;
    use object_store::PutPayload;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpSocket, TcpStream};

    const LIMIT: Duration = Duration::from_secs(2);

    /// Sends a PUT of `bytes` to a server that runs `serve` once the request has begun.
    async fn put(bytes: usize, serve: impl AsyncFnOnce(&mut TcpStream)) -> Result<HttpResponse, String> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(128 << 10).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let client = Client::new(&xsan_env::OsRuntime::current(), None, None, false).unwrap();
        let client = Client { stalled_after: LIMIT, ..client };
        let request = hyper::Request::put(format!("http://{}/", listener.local_addr().unwrap()));
        let request = request.header("content-length", bytes).body(PutPayload::from(vec![7; bytes]).into()).unwrap();
        let server = async {
            let mut stream = listener.accept().await.unwrap().0;
            stream.read_u8().await.unwrap();
            serve(&mut stream).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            response = client.send(request) => response.map_err(|error| error.to_string()),
            never = server => never,
        }
    }

    #[tokio::test]
    async fn slow_transfers_complete_and_stalled_ones_fail() {
        let pause = || tokio::time::sleep(LIMIT / 20);
        let upload = put(30 << 20, async |stream| {
            for _ in 0..30 {
                pause().await;
                stream.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        });
        let download = put(0, async |stream| {
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 30\r\n\r\n").await.unwrap();
            for _ in 0..30 {
                pause().await;
                stream.write_all(b"x").await.unwrap();
            }
        });
        let (upload, download, stalled) = tokio::join!(upload, download, put(30 << 20, async |_| {}));
        assert_eq!((upload.err(), download.err()), (None, None));
        assert!(stalled.unwrap_err().contains("did not respond"));
    }

    #[tokio::test]
    async fn an_endless_response_and_a_redirect_are_errors() {
        let endless = put(0, async |stream| {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            while stream.write_all(&vec![0; 1 << 20]).await.is_ok() {}
        });
        assert!(endless.await.unwrap_err().contains("exceeds 80 MiB"));
        let redirect = b"HTTP/1.1 303 See Other\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let redirected = put(0, async |stream| stream.write_all(redirect).await.unwrap());
        assert!(redirected.await.unwrap_err().contains("303"));
    }
}
