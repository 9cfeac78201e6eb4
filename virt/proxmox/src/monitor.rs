//! The QMP monitor of a running guest.

use serde_json::{Value, json};
use std::io;
use std::path::Path;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use xsan_env::Stream;

pub(crate) struct Monitor(BufReader<Stream>);

impl Monitor {
    pub(crate) async fn connect(socket: &Path) -> io::Result<Self> {
        let mut monitor = Self(BufReader::new(Stream::connect_unix(socket).await?));
        monitor.execute("qmp_capabilities", json!({})).await?;
        Ok(monitor)
    }

    async fn execute(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        self.0.write_all(format!("{}\n", json!({ "execute": command, "arguments": arguments })).as_bytes()).await?;
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).await?;
            let mut message: Value = serde_json::from_str(&line)?;
            // Everything else is the greeting or an event.
            if let Some(error) = message.get("error") {
                return Err(io::Error::other(error["desc"].to_string()));
            } else if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
        }
    }

    /// Whether the guest's processors run.
    pub(crate) async fn is_running(&mut self) -> io::Result<bool> {
        Ok(self.execute("query-status", json!({})).await?["running"] == true)
    }

    /// The block nodes that are connected to this NBD export.
    pub(crate) async fn nodes_of(&mut self, export: &str) -> io::Result<Vec<String>> {
        let nodes = self.execute("query-named-block-nodes", json!({ "flat": true })).await?;
        let uri = format!("nbd+unix:///{export}?");
        let is_volume =
            |node: &&Value| node["drv"] == "nbd" && node["file"].as_str().is_some_and(|it| it.starts_with(&uri));
        let nodes = nodes.as_array().into_iter().flatten().filter(is_volume);
        Ok(nodes.filter_map(|node| Some(node["node-name"].as_str()?.to_owned())).collect())
    }

    /// Reads the first sector, which makes QEMU reconnect. An idle guest would not cause that.
    pub(crate) async fn read(&mut self, node: &str) -> io::Result<()> {
        let command = json!({ "command-line": format!("qemu-io {node} \"read -q 0 512\"") });
        self.execute("human-monitor-command", command).await.map(drop)
    }
}
