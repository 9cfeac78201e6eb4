//! `xsan explain`: where the time goes that guests wait for a volume.

use super::arguments::{name, seconds};
use super::{Failure, Output, output};
use crate::output::{Column, line, number, text};
use clap::Args;
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{DeviceLatency, Explanation, GuestDiskInfo, GuestInfo, latency_in_words as in_words};
use xsan_env::os;

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// A volume, or else a guest.
    #[arg(value_parser = name, required_unless_present = "guest")]
    volume: Option<String>,
    /// Explain each volume of this guest.
    #[arg(long, conflicts_with = "volume")]
    guest: Option<String>,
    /// How long to measure, for example 30s or 1m.
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = seconds)]
    seconds: u32,
}

pub async fn run(client: &Client, args: ExplainArgs, output: Output) -> Result<(), Failure> {
    let before = client.status().await?;
    let guest = match (&args.volume, &args.guest) {
        (Some(name), _) if let Err(error) = before.volume(name) => {
            Some(GuestInfo::find(&before.guests, name).or(Err(error))?)
        }
        (_, guest) => guest.as_ref().map(|name| GuestInfo::find(&before.guests, name)).transpose()?,
    };
    if output == Output::Text {
        output::remark(&format!("measuring for {}", output::duration(args.seconds.into())));
    }
    os::OsRuntime::current().sleep(Duration::from_secs(args.seconds.into())).await;
    let after = client.status().await?;
    let Some(guest) = guest else {
        let found = Explanation::between(&before, &after, &args.volume.unwrap_or_default())?;
        output::show(output, &found, || print(&found));
        return Ok(());
    };
    let explain = |disk: &GuestDiskInfo| (disk.volume.clone(), Explanation::between(&before, &after, &disk.volume));
    let (mut found, mut last_error) = (BTreeMap::new(), None);
    for (volume, explained) in guest.disks.iter().map(explain) {
        match explained {
            Ok(explanation) => drop(found.insert(volume, explanation)),
            Err(error) => output::remark(&last_error.insert(error).message),
        }
    }
    last_error.filter(|_| found.is_empty()).map_or(Ok(()), Err)?;
    output::show(output, &found, || {
        for (volume, explanation) in &found {
            line!("volume {volume}");
            print(explanation);
        }
    });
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
