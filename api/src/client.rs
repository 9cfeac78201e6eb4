//! The client of the admin API.

use crate::ApiError;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::time::Duration;
use xsan_env::Env;
use xsan_env::net::Stream;

/// Most calls are answered long before.
const SILENT_FOR: Duration = Duration::from_secs(5);
/// Far more than the status of the largest cluster. It protects against a socket that belongs to another program.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// Nobody listens there.
    #[error("cannot reach the cluster at {path}: {source}")]
    Connect {
        /// The socket.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It answered with an error.
    #[error("{}", .0.message)]
    Refused(ApiError),
    /// It has no such request.
    #[error(
        "the daemon runs an older release that does not support this request; upgrade it, or restart it after an upgrade"
    )]
    Older,
    /// It broke off or speaks something else.
    #[error("cannot read the daemon's response: {0}")]
    Answer(String),
}

fn closed(error: &hyper::Error) -> ClientError {
    ClientError::Answer(format!(
        "the daemon closed the connection ({error}); it has stopped or has too many open files, see its log"
    ))
}

/// One cluster's admin socket.
#[derive(Clone, Debug)]
pub struct Client {
    env: Env,
    socket: PathBuf,
    is_waiting: fn(),
}

impl Client {
    /// Talks to `socket`.
    #[must_use]
    pub fn new(env: Env, socket: PathBuf) -> Self {
        Self { env, socket, is_waiting: || {} }
    }

    /// Calls `is_waiting` when an answer takes long, for people who wonder.
    #[must_use]
    pub fn telling(self, is_waiting: fn()) -> Self {
        Self { is_waiting, ..self }
    }

    /// One call.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn call<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, ClientError> {
        let unreadable = |error: &dyn std::fmt::Display| ClientError::Answer(error.to_string());
        let stream = Stream::connect_unix(&self.socket)
            .await
            .map_err(|source| ClientError::Connect { path: self.socket.clone(), source })?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreadable(&error))?;
        drop(self.env.spawn("admin client", async move {
            let _ = connection.await;
        }));
        let body = serde_json::to_vec(body).map_err(|error| unreadable(&error))?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "xsan")
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| unreadable(&error))?;
        let mut answer = std::pin::pin!(sender.send_request(request));
        let early = self.env.timeout(SILENT_FOR, &mut answer).await;
        if early.is_none() {
            (self.is_waiting)();
        }
        let answer = match early {
            Some(answer) => answer,
            None => answer.await,
        };
        let answer = answer.map_err(|error| if error.is_parse() { unreadable(&error) } else { closed(&error) })?;
        let status = answer.status();
        let body = Limited::new(answer.into_body(), RESPONSE_BYTES_MAX);
        let bytes = body.collect().await.map_err(|error| unreadable(&error))?.to_bytes();
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(|error| unreadable(&error));
        }
        match serde_json::from_slice::<ApiError>(&bytes) {
            Ok(error) => Err(ClientError::Refused(error)),
            Err(_) if status == hyper::StatusCode::NOT_FOUND => Err(ClientError::Older),
            Err(_) => Err(ClientError::Answer(format!("{status}: {}", String::from_utf8_lossy(&bytes)))),
        }
    }

    /// The socket.
    #[must_use]
    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }
}
