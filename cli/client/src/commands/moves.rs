//! Waits for data moves, and shows their progress.

use super::{Failure, output};
use std::io::IsTerminal;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{ClusterStatus, DeviceInfo, HealthCode, MoveStatus, NodeStatus};
use xsan_env::os;
use xsan_types::format_bytes;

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
        // Only a rebuild is worth waiting for: nothing else is copied from a lost device.
        let is_rebuilt = |id: &str| status.moves.iter().any(|reported| reported.device == id && reported.is_rebuilt);
        let is_leaving =
            |device: &DeviceInfo| device.state == "leaving" && (!device.given_up || is_rebuilt(&device.id));
        if !status.devices().any(|(node, device)| is_leaving(device) && is_selected(node, device)) {
            if is_terminal && !last.is_empty() {
                output::remark("");
            }
            return Ok(());
        }
        let is_own = |id: &str| status.devices().any(|(node, device)| device.id == id && is_selected(node, device));
        let (own, others): (Vec<_>, Vec<_>) = status.moves.iter().partition(|it| is_own(&it.device));
        let line = match status.problems.iter().find(|it| it.code == HealthCode::JOB_PAUSED && it.subject == "moves") {
            _ if !own.is_empty() => progress_line(&own),
            Some(paused) => format!("waiting: {}; {}", paused.message, paused.advice),
            None if others.is_empty() => "waiting for the cluster to plan the move".to_owned(),
            // All moves of a pool end together.
            None => progress_line(&others),
        };
        if is_terminal {
            xsan_bench_client::progress::show(&line);
        } else if line != last {
            output::remark(&line);
        }
        last = line;
        env.sleep(POLL_EVERY).await;
    }
}

/// A host has many disks and pools. The line shows the move that waits or takes longest, and then the sum of all.
fn progress_line(moves: &[&MoveStatus]) -> String {
    let last = moves.iter().max_by_key(|it| (it.waits_for.is_some(), it.eta_seconds, it.total_bytes));
    let line = last.map(|it| output::moving(it)).unwrap_or_default();
    let (done, total) = moves.iter().fold((0, 0), |(done, total), it| (done + it.done_bytes, total + it.total_bytes));
    let sum = format!("{} of {}", format_bytes(done), format_bytes(total));
    if moves.len() > 1 { format!("{line} (all {} moves in `xsan job list`: {sum})", moves.len()) } else { line }
}

/// The shards of a missing or failed disk are rebuilt after it has left the placement, and only if enough other disks are online.
pub(super) fn redundancy_caveat(status: &ClusterStatus) -> String {
    match status.volumes.iter().filter(|volume| !matches!(volume.redundancy.as_str(), "whole" | "empty")).count() {
        0 => String::new(),
        count => format!(
            "\nfull redundancy is not restored or not confirmed yet for {}: wait until `xsan health` reports no problem",
            counted(count, "volume")
        ),
    }
}
