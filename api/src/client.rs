//! The client of the admin API.

mod remote;

use crate::node_dir;
use crate::operation::{Operation, Rule};
use crate::{ApiError, PolicyInfo, VolumeDetails, VolumeInfo};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_env::net::Stream;
use xsan_env::runtime::BoxFuture;
use xsan_types::ErrorKind;

/// The header of a request that asks the daemon to confirm its metadata with a quorum before it responds.
pub const CONFIRM_HEADER: &str = "xsan-confirm";
/// The header of a response for which that has failed.
pub const STALE_HEADER: &str = "xsan-stale";

/// The header whose value identifies a request, so that its repetition has no further effect.
pub const KEY_HEADER: &str = "idempotency-key";
/// The header of the response to such a repetition.
pub const REPLAYED_HEADER: &str = "idempotent-replayed";

/// The header that makes a request fail if the admission counter of its volume no longer has this value.
pub const ADMISSIONS_HEADER: &str = "xsan-if-admissions";

/// A response that takes longer counts as slow.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// Far more than the status of the largest cluster. It protects against a socket that belongs to another program.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The characters that cannot be part of a name.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');

/// Percent-encodes a value for a path or a query.
pub fn escape(value: &dyn Display) -> String {
    utf8_percent_encode(&value.to_string(), ESCAPED).to_string()
}

impl Rule {
    /// Its path with these parameters, in their order.
    pub fn path_with(&self, parameters: &[&str]) -> String {
        let mut values = parameters.iter().map(|value| escape(value));
        let fill = |part: &str| if part.starts_with('{') { values.next().unwrap_or_default() } else { part.to_owned() };
        Vec::from_iter(self.path.split('/').map(fill)).join("/")
    }
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No daemon listens on the socket.
    #[error("cannot reach the cluster at {path}: {source}")]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The error of the connection attempt.
        source: std::io::Error,
    },
    /// The daemon responded with an error.
    #[error("{}", .0.message)]
    Refused(ApiError),
    /// The daemon does not know the route.
    #[error(
        "the daemon runs an older release that does not support this request; upgrade it, or restart it after an upgrade"
    )]
    Older,
    /// The connection ended before the response was complete. The request may have taken effect.
    #[error("the daemon closed the connection before it responded ({0}); the request may have taken effect")]
    Interrupted(String),
    /// The response is malformed.
    #[error("cannot read the daemon's response: {0}")]
    Answer(String),
}

/// A failure of the client itself, in the form of the daemon's refusals. `next_step` is empty if there is no advice.
pub fn error(kind: xsan_types::ErrorKind, message: impl Into<String>, next_step: &str) -> ClientError {
    ApiError::new(kind, message, next_step).into()
}

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused(error) => error,
            ClientError::Connect { ref path, ref source } => {
                Self::new(ErrorKind::Unavailable, error.to_string(), &node_dir::how_to_reach(path, source))
            }
            ClientError::Interrupted(_) => Self::new(
                ErrorKind::Unavailable,
                error.to_string(),
                "the daemon has stopped or has too many open files: see its log. When it responds again, check the result \
                 before you repeat the command",
            ),
            ClientError::Older | ClientError::Answer(_) => Self::new(ErrorKind::Internal, error.to_string(), ""),
        }
    }
}

fn unreadable(error: impl Display) -> ClientError {
    ClientError::Answer(error.to_string())
}

fn failed(error: &hyper::Error) -> ClientError {
    if error.is_parse() { unreadable(error) } else { ClientError::Interrupted(error.to_string()) }
}

/// Carries the requests of a [`Client`] to a daemon.
pub trait Transport: Send + Sync {
    /// Sends a request and receives the entire response.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>>;
}

/// The admin socket.
struct Socket {
    env: Env,
    path: PathBuf,
}

impl Transport for Socket {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>> {
        Box::pin(async {
            let stream = Stream::connect_unix(&self.path).await;
            let stream = stream.map_err(|source| ClientError::Connect { path: self.path.clone(), source })?;
            exchange(&self.env, TokioIo::new(stream), request).await
        })
    }
}

/// Sends one request on a new connection.
async fn exchange(
    env: &Env,
    stream: impl hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, ClientError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(|error| failed(&error))?;
    drop(env.spawn("admin client", async move {
        let _ = connection.await;
    }));
    let response = sender.send_request(request.map(Full::new)).await.map_err(|error| failed(&error))?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| error.downcast_ref().map_or_else(|| unreadable(&error), failed))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// A client of one daemon. Each request uses a new connection.
#[derive(Clone)]
pub struct Client {
    env: Env,
    /// The admin socket, or the name of another endpoint.
    socket: PathBuf,
    transport: Arc<dyn Transport>,
    token: Option<Arc<str>>,
    key: Option<Arc<str>>,
    admissions: Option<u64>,
    on_slow_response: fn(),
    on_stale_response: Option<fn()>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client of an admin socket, without connecting.
    pub fn new(env: Env, socket: PathBuf) -> Self {
        let transport = Arc::new(Socket { env: env.clone(), path: socket.clone() });
        Self { socket, ..Self::with_transport(env, "", transport) }
    }

    /// Creates a client of another endpoint, which messages call `name`.
    #[must_use]
    pub fn with_transport(env: Env, name: &str, transport: Arc<dyn Transport>) -> Self {
        Self {
            env,
            socket: name.into(),
            transport,
            token: None,
            key: None,
            admissions: None,
            on_slow_response: || {},
            on_stale_response: None,
        }
    }

    /// A client of the same daemon that sends an API token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: Some(token.into()), ..self.clone() }
    }

    /// A client that sends an idempotency key. Use it for one change and its repetitions.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self { key: Some(key.into()), ..self.clone() }
    }

    /// A client whose change of a volume cannot harm a client that opens it from now on, however long the request is delayed.
    /// If the counter cannot be read, the change itself reports why.
    pub async fn unless_opened(&self, volume: &str) -> Self {
        let counter = self.admissions(volume).await;
        Self { admissions: counter.ok().and_then(|counter| counter.admissions), ..self.clone() }
    }

    /// Calls `notify` once for each request whose response is slow.
    #[must_use]
    pub fn on_slow_response(self, notify: fn()) -> Self {
        Self { on_slow_response: notify, ..self }
    }

    /// Makes the daemon confirm its metadata for each read, and calls `notify` for each response that may be out of date.
    #[must_use]
    pub fn on_stale_response(self, notify: fn()) -> Self {
        Self { on_stale_response: Some(notify), ..self }
    }

    /// The path of the socket, or the URL.
    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// The status of the volumes that the caller may see. For a tenant, that takes a request for each.
    pub async fn volumes(&self) -> Result<Vec<VolumeInfo>, ClientError> {
        if self.token.is_none() || self.whoami().await?.tenant.is_none() {
            return Ok(self.status().await?.volumes);
        }
        let mut volumes = Vec::new();
        for volume in self.list_volumes().await? {
            let details = self.volume_status(&volume.name).await?;
            volumes.extend(details.map(|details| details.volume));
        }
        Ok(volumes)
    }

    /// The status of one volume.
    pub async fn volume(&self, name: &str) -> Result<VolumeInfo, ClientError> {
        Ok(self.volume_details(name).await?.volume)
    }

    /// The status of one volume, and facts about its pool.
    pub async fn volume_details(&self, name: &str) -> Result<VolumeDetails, ClientError> {
        let details = self.volume_status(name).await?;
        Ok(details.ok_or_else(|| ApiError::not_found("volume", name))?)
    }

    /// One policy.
    pub async fn policy(&self, name: &str) -> Result<PolicyInfo, ClientError> {
        let found = self.list_policies().await?.into_iter().find(|policy| policy.name == name);
        Ok(found.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "no such policy", "see `xsan policy list`"))?)
    }

    /// Prepares the request of an operation, with the parameters of its path.
    pub fn call<Query, Body: Serialize, Answer>(
        &self,
        Operation { rule, .. }: Operation<Query, Body, Answer>,
        parameters: &[&str],
        body: &Body,
    ) -> Call<'_, Query, Answer> {
        let body = serde_json::to_vec(body).map(|body| if body == b"null" { b"{}".to_vec() } else { body });
        let body = body.map_err(|error| error.to_string());
        Call { client: self, method: rule.method, path: rule.path_with(parameters), body, types: PhantomData }
    }

    /// Sends a request that need not be that of any operation. Not generic, so that the HTTP client is compiled only once.
    pub async fn send(&self, method: &str, path: &str, body: Vec<u8>) -> Result<Bytes, ClientError> {
        // Some proxies refuse a GET request with a body.
        let body = if method == "GET" { Vec::new() } else { body };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "xsan")
            .header("content-type", "application/json");
        if let Some(token) = &self.token {
            // Valid tokens need no escaping; others are refused by the daemon like any unknown token.
            request = request.header(AUTHORIZATION, format!("Bearer {}", escape(token)));
        }
        if let Some(key) = &self.key {
            request = request.header(KEY_HEADER, escape(key));
        }
        if let Some(admissions) = self.admissions {
            request = request.header(ADMISSIONS_HEADER, admissions);
        }
        if self.on_stale_response.is_some() {
            request = request.header(CONFIRM_HEADER, "1");
        }
        let mut response = self.transport.send(request.body(Bytes::from(body)).map_err(unreadable)?);
        let response = match self.env.timeout(SLOW_AFTER, &mut response).await {
            Some(response) => response?,
            None => {
                (self.on_slow_response)();
                response.await?
            }
        };
        if let Some(notify) = self.on_stale_response.filter(|_| response.headers().contains_key(STALE_HEADER)) {
            notify();
        }
        let (status, bytes) = (response.status(), response.into_body());
        if status.is_success() {
            return Ok(bytes);
        }
        match serde_json::from_slice::<ApiError>(&bytes) {
            Ok(error) if error.code == crate::ErrorCode::UnknownRoute.name() => Err(ClientError::Older),
            Ok(error) => Err(ClientError::Refused(error)),
            Err(_) if matches!(status.as_u16(), 404 | 405) => Err(ClientError::Older),
            Err(_) => Err(ClientError::Answer(format!("{status}: {}", String::from_utf8_lossy(&bytes)))),
        }
    }
}

/// A request that is sent when it is awaited.
#[derive(Clone)]
#[must_use]
pub struct Call<'a, Query, Answer> {
    client: &'a Client,
    method: &'static str,
    path: String,
    body: Result<Vec<u8>, String>,
    types: PhantomData<fn(Query) -> Answer>,
}

impl<Query: Serialize, Answer> Call<'_, Query, Answer> {
    /// Adds the parameters of the query that are neither `None` nor `false`.
    pub fn query(mut self, query: &Query) -> Self {
        let fields = serde_json::to_value(query).unwrap_or_default();
        let given = fields.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null() && **value != false);
        for (number, (name, value)) in given.enumerate() {
            let value = value.as_str().map_or_else(|| value.to_string(), |text| escape(&text));
            self.path += &format!("{}{name}={value}", if number == 0 { '?' } else { '&' });
        }
        self
    }

    /// Sends it, and returns the response as it is.
    pub async fn bytes(self) -> Result<Bytes, ClientError> {
        self.client.send(self.method, &self.path, self.body.map_err(unreadable)?).await
    }
}

impl<'a, Query: Serialize + 'a, Answer: DeserializeOwned + 'a> IntoFuture for Call<'a, Query, Answer> {
    type Output = Result<Answer, ClientError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { serde_json::from_slice(&self.bytes().await?).map_err(unreadable) })
    }
}

#[cfg(test)]
mod tests {

    #[test]
    fn a_value_stays_within_its_part_of_the_path() {
        assert_eq!(crate::op::lost_data().rule.path_with(&["a/b?c %"]), "/v1/volumes/a%2Fb%3Fc%20%25/lost");
    }
}
