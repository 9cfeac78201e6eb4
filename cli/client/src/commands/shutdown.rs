//! `xsan cluster shutdown`

use super::arguments::seconds;
use super::consent::confirm;
use super::{Failure, Output, output};
use clap::Args;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ApiError, ShutDown, ShutdownReport};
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
    let response = os::OsRuntime::current().timeout(limit, client.shut_down(&request)).await;
    let report: ShutdownReport = response.ok_or_else(|| {
        let message = format!("the daemon has not responded within {} s; the shutdown may have begun", limit.as_secs());
        ApiError::new(ErrorKind::Unavailable, message, "run `systemctl stop xsan` on each host")
    })??;
    output::done(output, &report, &report.describe());
    if report.is_complete { Ok(()) } else { Err(Failure::Unhealthy) }
}
