//! `xsan compliance`: whether each volume is as its pool and its policy say.

use super::{Failure, Output, output};
use xsan_api::client::Client;
use xsan_api::text::in_words;
use xsan_api::{Compliance, ComplianceState};
use xsan_types::format_bytes;

pub async fn run(client: &Client, output: Output) -> Result<(), Failure> {
    let results = Compliance::of_all(&client.status().await?, &client.list_policies().await?);
    let header = ["volume", "policy", "pool", "state", "progress", "reason"];
    output::list(output, &results, "no volumes", &header, &[], row);
    if results.iter().any(|one| one.state == ComplianceState::NotCompliant) { Err(Failure::Unhealthy) } else { Ok(()) }
}

fn row(result: &Compliance) -> Vec<String> {
    let done = result.total_bytes.filter(|total| *total > 0).map(|total| {
        let left = result.eta_seconds.map_or_else(String::new, |eta| format!(", {} left", in_words(eta)));
        format!("{} of {}{left}", format_bytes(result.done_bytes.unwrap_or(0)), format_bytes(total))
    });
    vec![
        result.volume.clone(),
        result.policy.as_deref().unwrap_or("-").to_owned(),
        result.pool.clone(),
        result.state.in_text().to_owned(),
        done.unwrap_or_else(|| "-".to_owned()),
        result.reason.clone().unwrap_or_default(),
    ]
}
