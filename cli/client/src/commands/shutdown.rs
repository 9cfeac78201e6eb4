//! `xsan cluster shutdown`

use super::arguments::seconds;
use super::consent::confirm;
use super::{Failure, Output, output};
use clap::Args;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::names;
use xsan_api::{ApiError, ShutDown, ShutdownReport, StopResult};
use xsan_env::os;
use xsan_types::ErrorKind;

/// How much longer than the time limit the daemon may take to respond.
const RESPONSE_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct ShutdownArgs {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// Disconnect clients. Their guests lose their disks until the cluster runs again, but no acknowledged write.
    #[arg(long)]
    force: bool,
    /// The time limit. Volumes that are still open after two thirds of it are recovered when they are next opened.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = seconds)]
    timeout: u32,
    /// How long a host may start after the others before its data is rebuilt.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    maintenance: u32,
}

pub async fn run(client: &Client, args: ShutdownArgs, output: Output) -> Result<(), Failure> {
    confirm(args.yes, "Stop the daemons of all hosts? No volume is available until they are started again.")?;
    let request = ShutDown { force: args.force, timeout_seconds: args.timeout, maintenance_seconds: args.maintenance };
    let limit = Duration::from_secs(args.timeout.into()) + RESPONSE_WITHIN;
    let response = os::OsRuntime::current().timeout(limit, client.post("/v1/cluster/shutdown", &request)).await;
    let report: ShutdownReport = response.ok_or_else(|| {
        let message = format!("the daemon has not responded within {} s; the shutdown may have begun", limit.as_secs());
        ApiError::new(ErrorKind::Unavailable, message, "run `systemctl stop xsan` on each host")
    })??;
    output::done(output, &report, &describe(&report));
    if report.is_complete { Ok(()) } else { Err(Failure::Unhealthy) }
}

fn describe(report: &ShutdownReport) -> String {
    let mut lines = vec![match report.is_complete {
        true => "the cluster is shut down; start its hosts in any order".to_owned(),
        false => "the shutdown is incomplete".to_owned(),
    }];
    for node in &report.nodes {
        let result = match node.result {
            StopResult::Stopped => "stopped",
            StopResult::DiskFailed => "stopped, but a failed or stalled disk may not be flushed",
            StopResult::Stopping => "is still stopping; wait until its daemon has ended",
            StopResult::Witness => "is the witness, and was not stopped",
            StopResult::Offline => "is marked down, and did not respond",
            StopResult::NoResponse => "did not respond, or runs an older release; run `systemctl stop xsan` on it",
        };
        lines.push(format!("  {} {result}", node.name));
    }
    if !report.open_volumes.is_empty() {
        let volumes = names(&report.open_volumes.iter().map(String::as_str).collect::<Vec<_>>());
        lines.push(format!("not handed over, and recovered from the journal when next opened: {volumes}"));
    }
    if !report.is_in_maintenance {
        lines.push("maintenance mode was not set, so the data of a host that starts late may be rebuilt".to_owned());
    }
    lines.join("\n")
}
