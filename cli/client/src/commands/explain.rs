//! `xsan explain`: where the time goes that guests wait for a volume.

use super::arguments::{name, seconds};
use super::{Failure, Output, output};
use clap::Args;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{DeviceLatency, Explanation, latency_in_words as in_words};
use xsan_env::os;

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Volume name.
    #[arg(value_parser = name)]
    volume: String,
    /// How long to measure, for example 30s or 1m.
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = seconds)]
    seconds: u32,
}

pub async fn run(client: &Client, args: ExplainArgs, output: Output) -> Result<(), Failure> {
    let before = client.status().await?;
    before.volume(&args.volume)?;
    if output == Output::Text {
        output::remark(&format!("measuring for {}", output::duration(args.seconds.into())));
    }
    os::OsRuntime::current().sleep(Duration::from_secs(args.seconds.into())).await;
    let found = Explanation::between(&before, &client.status().await?, &args.volume)?;
    output::show(output, &found, || print(&found));
    Ok(())
}

fn short(device: &str) -> &str {
    device.get(..8).unwrap_or(device)
}

fn print(found: &Explanation) {
    output::put(&format!("{}, mean latency {}", counted(found.reads, "read"), in_words(found.read_us)));
    output::put(&format!("{}, mean latency {}", counted(found.writes, "write"), in_words(found.write_us)));
    for (part, micros) in found.write_parts() {
        output::put(&format!("  {part:<34}{:>10}", in_words(micros)));
    }
    if found.held_us > 0 {
        output::put(&format!("policy limits added {} per request", in_words(found.held_us)));
    }
    if found.gave_way_us > 0 {
        output::put(&format!("throttling for other guests added {} per request", in_words(found.gave_way_us)));
    }
    let row = |device: &DeviceLatency| {
        let times = [device.read_us, device.write_us, device.flush_us].map(in_words);
        [device.node.clone(), short(&device.device).to_owned()].into_iter().chain(times).collect()
    };
    output::table(
        &["node", "device", "mean read", "mean write", "mean flush"],
        &[2, 3, 4],
        found.devices.iter().map(row).collect(),
    );
    found.findings.iter().for_each(|finding| output::put(finding));
}
