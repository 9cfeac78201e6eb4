//! `xsan cluster confirm-history`

use super::consent::confirm;
use super::{Failure, Output, output};
use clap::Args;
use xsan_api::ConfirmedHistory;
use xsan_api::client::Client;

#[derive(Debug, Args)]
pub struct ConfirmHistoryArgs {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(client: &Client, args: ConfirmHistoryArgs, output: Output) -> Result<(), Failure> {
    confirm(args.yes, &format!("{} Free the kept data?", ConfirmedHistory::RISK))?;
    let confirmed = client.confirm_history().await?;
    output::done(output, &confirmed, &confirmed.describe());
    Ok(())
}
