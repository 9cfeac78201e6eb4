//! `xsan volume salvage`.

use super::arguments::{name, size};
use super::image::{NewVolume, Progress, unless_interrupted};
use super::output::{self, line};
use super::{Failure, Output, lost, refused};
use clap::Args;
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ChangeVolume, ClusterStatus, Done, Doubtful, NodeStatus, SalvageVolume, Salvaged, command};
use xsan_env::os::OsRuntime;
use xsan_types::format_bytes;
use xsan_virt::image::Destination;

const POLL_EVERY: Duration = Duration::from_millis(500);
/// The new volume's name ends like this until it is complete (docs/reference/recovery.md).
const INCOMPLETE: &str = ".incomplete";
/// Characters of a name that leave space for that.
const STEM_CHARS_MAX: usize = 50;

#[derive(Debug, Args)]
pub struct SalvageArgs {
    /// Name of the damaged volume. It is not changed.
    #[arg(value_parser = name)]
    source: String,
    /// Name of the volume to create.
    #[arg(value_parser = name)]
    new: String,
    /// Size of the new volume, for example 200GiB. Default: the size of the source.
    #[arg(long, value_parser = size)]
    size: Option<u64>,
    #[command(flatten)]
    settings: NewVolume,
}

#[derive(Serialize)]
struct Report {
    source: String,
    volume: String,
    #[serde(flatten)]
    salvaged: Salvaged,
}

pub(super) async fn run(client: &Client, args: SalvageArgs, output: Output) -> Result<(), Failure> {
    let SalvageArgs { source, new, size, settings } = args;
    let damaged = client.volume(&source).await?;
    damaged.check_complete().map_err(Failure::Error)?;
    let source_size = damaged.size;
    if size.is_some_and(|size| size < source_size) {
        let text = format!("--size is smaller than volume {source} ({})", format_bytes(source_size));
        return Err(Failure::usage(text, "omit --size, or specify a larger size"));
    }
    let status = client.status().await?;
    if status.volume(&new).is_ok() {
        return Err(refused("exists", format!("volume {new} already exists"), "choose another name"));
    }
    warn_of_offline_disks(&status);
    let incomplete: String = new.chars().take(STEM_CHARS_MAX).chain(INCOMPLETE.chars()).collect();
    let if_taken = format!(
        "if no salvage is running, an interrupted one left it behind; remove it with `{}`",
        command!("volume delete {} --now", incomplete)
    );
    let size = size.unwrap_or(source_size);
    let mut target = Destination::create(client, &incomplete, size, settings.into(), "salvage", &if_taken).await?;
    let salvaged = match unless_interrupted(copy(client, &source, &incomplete)).await {
        Ok(salvaged) => salvaged,
        Err(error) => {
            return Err(error.and(&format!("{}; volume {source} is unchanged", target.undo().await)));
        }
    };
    let rename = ChangeVolume { size: None, shrink: false, name: Some(new.clone()) };
    let renamed: Result<Done, _> = match target.finish().await {
        Ok(()) => client.change_volume(&incomplete, &rename).await,
        Err(error) => Err(error),
    };
    // The report is worth hours of work, and exists nowhere else.
    let report = Report { source, volume: if renamed.is_ok() { new } else { incomplete }, salvaged };
    output::show(output, &report, || print(&report, source_size));
    renamed.map_err(|error| Failure::from(error).and(&format!("the complete copy is volume {}", report.volume)))?;
    if report.salvaged.is_exact { Ok(()) } else { Err(Failure::Unhealthy) }
}

fn warn_of_offline_disks(status: &ClusterStatus) {
    let is_awaited = |node: &&NodeStatus| {
        node.devices.iter().any(|disk| (disk.missing || !node.answers) && !disk.given_up && disk.state != "empty")
    };
    let nodes: Vec<&str> = status.nodes.iter().filter(is_awaited).map(|node| node.name.as_str()).collect();
    if !nodes.is_empty() {
        output::warning!(
            "disks of {} are offline, and the salvage waits if it needs their shards; bring them back, or follow \
             `xsan health` to give up those that are destroyed",
            nodes.join(", ")
        );
    }
}

async fn copy(client: &Client, source: &str, target: &str) -> Result<Salvaged, Failure> {
    // It is expected to take long.
    let client = client.clone().on_slow_response(|| {});
    let request = SalvageVolume { source: source.to_owned() };
    tokio::select! {
        biased;
        salvaged = client.salvage_volume(target, &request) => Ok(salvaged?),
        never = show_progress(&client, target) => never,
    }
}

/// Each phase has a rate and a time left of its own.
async fn show_progress(client: &Client, target: &str) -> ! {
    let mut phase = String::new();
    loop {
        let progress = Progress::new(0);
        let next_phase = async {
            loop {
                OsRuntime::current().sleep(POLL_EVERY).await;
                match client.salvage_status(target).await {
                    Ok(status) if status.phase != phase => return status.phase,
                    Ok(status) => progress.set(status.done_bytes, status.total_bytes),
                    // The salvage's own request reports what is wrong.
                    Err(_) => {}
                }
            }
        };
        phase = progress.during(next_phase).await;
        if std::io::IsTerminal::is_terminal(&std::io::stderr()) {
            output::remark(&phase);
        }
    }
}

fn print(report: &Report, source_size: u64) {
    let Report { source, volume, salvaged } = report;
    print_doubtful(&salvaged.lost, "lost: the latest data cannot be read, so the new volume contains zeroes there");
    print_doubtful(
        &salvaged.unconfirmed,
        "unconfirmed: copied, but the data may have been overwritten, trimmed or rolled back later",
    );
    print_doubtful(&salvaged.empty, "empty: no data was found, but some may have existed");
    for note in &salvaged.notes {
        line!("note: {note}");
    }
    line!("{} of volume {source} copied to volume {volume}", format_bytes(salvaged.copied_bytes));
    line!("{}", conclusion(report, source_size));
}

fn conclusion(Report { source, volume, salvaged }: &Report, source_size: u64) -> String {
    if salvaged.is_exact {
        return format!("volume {volume} is identical to volume {source}");
    }
    let check = format!("check the guest's file systems before you use volume {volume}");
    let doubtful = salvaged.lost.bytes.saturating_add(salvaged.unconfirmed.bytes).saturating_add(salvaged.empty.bytes);
    match doubtful < source_size {
        true => format!("all other ranges are identical to volume {source}; {check}"),
        false => format!("no range is known to be identical to volume {source}; {check}"),
    }
}

fn print_doubtful(doubtful: &Doubtful, meaning: &str) {
    if doubtful.bytes == 0 {
        return;
    }
    line!("{} {meaning}", format_bytes(doubtful.bytes));
    lost::print_ranges(&doubtful.ranges);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ranges_are_called_identical_only_if_there_are_any() {
        let [lost, unconfirmed, empty] = [4096; 3].map(|bytes| Doubtful { bytes, ranges: Vec::new() });
        let salvaged = Salvaged { is_exact: false, copied_bytes: 4096, lost, unconfirmed, empty, notes: Vec::new() };
        let report = Report { source: "a".into(), volume: "b".into(), salvaged };
        assert!(conclusion(&report, 4 * 4096).starts_with("all other ranges"));
        assert!(conclusion(&report, 3 * 4096).starts_with("no range"));
    }
}
