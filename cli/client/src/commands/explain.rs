//! `xsan explain`: where the time goes that guests wait for a volume.

use super::arguments::{name, seconds};
use super::{Failure, Output, output};
use crate::output::{Column, line, number, text};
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

const COLUMNS: &[Column<DeviceLatency>] = &[
    text("node", |it| it.node.clone()),
    text("device", |it| format!("{:.8}", it.device)),
    number("mean read", |it| in_words(it.read_us)),
    number("mean write", |it| in_words(it.write_us)),
    number("mean flush", |it| in_words(it.flush_us)),
];

fn print(found: &Explanation) {
    line!("{}, mean latency {}", counted(found.reads, "read"), in_words(found.read_us));
    line!("{}, mean latency {}", counted(found.writes, "write"), in_words(found.write_us));
    for (part, micros) in found.write_parts() {
        line!("  {part:<34}{:>10}", in_words(micros));
    }
    if found.held_us > 0 {
        line!("policy limits added {} per request", in_words(found.held_us));
    }
    if found.gave_way_us > 0 {
        line!("throttling for other guests added {} per request", in_words(found.gave_way_us));
    }
    output::rows(&found.devices, COLUMNS);
    found.findings.iter().for_each(|finding| output::put(finding));
}
