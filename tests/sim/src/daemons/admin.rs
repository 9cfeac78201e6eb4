//! Calls the admin API of a daemon over HTTP, as the command line does.

use super::machine::Daemon;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use xsan_admin::server::{Admin, serve_connection};
use xsan_api::ApiError;
use xsan_env::Stream;

/// The operator interrupts a command that takes longer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(90);
const SOCKET_BYTES: usize = 64 << 10;

impl Daemon {
    /// `route` is a method and a path, such as `POST /v1/volumes`.
    pub(super) async fn call<A: DeserializeOwned>(&self, route: &str, body: &impl Serialize) -> Result<A, ApiError> {
        self.call_with(route, "", body).await
    }

    /// Each line of `headers` ends with CR LF.
    pub(super) async fn call_with<A: DeserializeOwned>(
        &self,
        route: &str,
        headers: &str,
        body: &impl Serialize,
    ) -> Result<A, ApiError> {
        let body = serde_json::to_string(body).expect("every request can be encoded");
        let unanswered = || ApiError::of_kind("unavailable", format!("{route} is not answered"), "");
        let response = self.env.timeout(ANSWERS_WITHIN, self.exchange(route, headers, &body)).await.flatten();
        let (head, body) = response.as_deref().and_then(|text| text.split_once("\r\n\r\n")).ok_or_else(unanswered)?;
        let answer = match head.split(' ').nth(1) {
            Some("200") => serde_json::from_str(body).map(Ok),
            _ => serde_json::from_str(body).map(Err),
        };
        answer.unwrap_or_else(|error| panic!("the answer to {route} cannot be read: {error}: {body}"))
    }

    /// With HTTP/1.0 the response ends with the connection.
    async fn exchange(&self, route: &str, headers: &str, body: &str) -> Option<String> {
        let (mut ours, theirs) = Stream::memory_pair(SOCKET_BYTES);
        let admin = Admin { cluster: self.host.clone(), nbd: Arc::default() };
        drop(self.env.spawn("admin connection", serve_connection(admin, theirs)));
        let length = body.len();
        let request = format!(
            "{route} HTTP/1.0\r\n{headers}content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        ours.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        ours.read_to_string(&mut response).await.ok()?;
        Some(response)
    }
}
