//! The QEMU guest agent of a running guest. Its responses come from the guest, and are not trusted.

use serde_json::{Value, json};
use std::io;
use std::path::Path;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Take};
use xsan_env::Stream;

/// The most bytes that are read from one connection.
const BYTES_MAX: u64 = 1 << 20;
/// Resets the agent's parser, and precedes its response to `guest-sync-delimited`.
const DELIMITER: u8 = 0xff;

pub(super) struct Agent(BufReader<Take<Stream>>);

/// The agent's refusal of a command.
pub(super) struct Refused {
    /// The command is disabled, so it has not started.
    pub is_disabled: bool,
    pub text: String,
}

impl Agent {
    /// Skips what the agent has sent to earlier clients. It waits for as long as the agent does not run.
    pub(super) async fn connect(socket: &Path, id: u32) -> io::Result<Self> {
        let mut agent = Self(BufReader::new(Stream::connect_unix(socket).await?.take(BYTES_MAX)));
        agent.send(&[DELIMITER], json!({ "execute": "guest-sync-delimited", "arguments": { "id": id } })).await?;
        loop {
            agent.0.read_until(DELIMITER, &mut Vec::new()).await?;
            if agent.receive().await?["return"] == id {
                return Ok(agent);
            }
        }
    }

    async fn send(&mut self, prefix: &[u8], message: Value) -> io::Result<()> {
        self.0.get_mut().get_mut().write_all(&[prefix, format!("{message}\n").as_bytes()].concat()).await
    }

    async fn receive(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        match self.0.read_until(b'\n', &mut line).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(serde_json::from_slice(&line).unwrap_or_default()),
        }
    }

    pub(super) async fn execute(&mut self, command: &str) -> io::Result<Result<Value, Refused>> {
        self.send(&[], json!({ "execute": command })).await?;
        let mut response = self.receive().await?;
        Ok(response.get_mut("return").map(Value::take).ok_or_else(|| Refused {
            is_disabled: response["error"]["class"] == "CommandNotFound",
            text: response["error"]["desc"].to_string().chars().take(200).collect(),
        }))
    }
}
