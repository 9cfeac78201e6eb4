//! Waits for data moves, and shows their progress.

use super::{Failure, output};
use std::io::{IsTerminal, Write};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{DeviceInfo, NodeStatus};
use xsan_env::os;

/// The interval between status requests.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(500);

/// Shows the progress on stderr until no selected device is being evacuated.
pub(super) async fn wait_for_evacuation(
    client: &Client,
    is_selected: impl Fn(&NodeStatus, &DeviceInfo) -> bool,
) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let is_terminal = std::io::stderr().is_terminal();
    let mut last = String::new();
    loop {
        let status = client.status().await?;
        if !status.devices().any(|(node, device)| device.state == "leaving" && is_selected(node, device)) {
            if is_terminal && !last.is_empty() {
                output::remark("");
            }
            return Ok(());
        }
        let lines: Vec<String> = status.moves.iter().map(output::moving).collect();
        let line =
            if lines.is_empty() { "waiting for the cluster to plan the move".to_owned() } else { lines.join("; ") };
        if is_terminal {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K{line}");
        } else if line != last {
            output::remark(&line);
        }
        last = line;
        env.sleep(POLL_EVERY).await;
    }
}
