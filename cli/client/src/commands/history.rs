//! `xsan cluster confirm-history`

use super::consent::confirm;
use super::{Failure, Output, output};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::{ConfirmedHistory, Done};

#[derive(Debug, Args)]
pub struct ConfirmHistoryArgs {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(client: &Client, args: ConfirmHistoryArgs, output: Output) -> Result<(), Failure> {
    confirm(args.yes, &format!("{} Free the kept data?", ConfirmedHistory::RISK))?;
    let confirmed: ConfirmedHistory = client.post("/v1/cluster/confirm-history", &Done {}).await?;
    output::done(output, &confirmed, &confirmed.describe());
    Ok(())
}
