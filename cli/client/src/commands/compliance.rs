//! `xsan compliance`: whether each volume is as its pool and its policy say.

use super::{Failure, Output, output};
use crate::output::{Column, or_dash, text};
use xsan_api::client::Client;
use xsan_api::text::in_words;
use xsan_api::{Compliance, ComplianceState};
use xsan_types::format_bytes;

pub async fn run(client: &Client, output: Output) -> Result<(), Failure> {
    let results = Compliance::of_all(&client.status().await?, &client.list_policies().await?);
    output::list(output, &results, "no volumes", COLUMNS);
    if results.iter().any(|one| one.state == ComplianceState::NotCompliant) { Err(Failure::Unhealthy) } else { Ok(()) }
}

const COLUMNS: &[Column<Compliance>] = &[
    text("volume", |it| it.volume.clone()),
    text("policy", |it| or_dash(it.policy.as_ref())),
    text("pool", |it| it.pool.clone()),
    text("state", |it| it.state.in_text().into()),
    text("progress", |it| or_dash(progress(it))),
    text("reason", |it| it.reason.clone().unwrap_or_default()),
];

fn progress(result: &Compliance) -> Option<String> {
    let total = format_bytes(result.total_bytes.filter(|total| *total > 0)?);
    let left = result.eta_seconds.map_or_default(|eta| format!(", {} left", in_words(eta)));
    Some(format!("{} of {total}{left}", format_bytes(result.done_bytes.unwrap_or(0))))
}
