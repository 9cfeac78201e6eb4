//! `xsan explain`: where the time goes that guests wait for a volume.

use super::arguments::{name, seconds};
use super::top::in_words;
use super::{Failure, Output, output};
use clap::Args;
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{ClusterStatus, DeviceIo, EngineStatus, Problem, VolumeInfo};
use xsan_env::os;

/// A device is called slow if it takes so many times as long as the middle one of those with writes as large…
const SLOW_TIMES: u64 = 3;
/// …and more than this.
const SLOW_MICROS: u64 = 1000;

#[derive(Debug, Args)]
pub(super) struct ExplainArgs {
    /// Volume name.
    #[arg(value_parser = name)]
    volume: String,
    /// How long to measure, for example 30s or 1m.
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = seconds)]
    seconds: u32,
}

/// Means, in microseconds.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Explained {
    volume: String,
    reads: u64,
    read_us: u64,
    writes: u64,
    write_us: u64,
    /// Of a write, before it is sent to the journal.
    queue_us: u64,
    /// Until all members of the journal have it.
    journal_us: u64,
    /// Until it is on stable media, if it asked for that.
    flush_us: u64,
    /// The rest: the gateway and the way to the engine.
    gateway_us: u64,
    /// For which its policy held each request back, and which is no part of the others.
    held_us: u64,
    /// The same for which it gave way to reservations.
    gave_way_us: u64,
    devices: Vec<Device>,
    /// In words, the most important first.
    findings: Vec<String>,
}

/// What a device took for each request, whoever asked.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Device {
    node: String,
    device: String,
    read_us: u64,
    write_us: u64,
    write_bytes: u64,
    flush_us: u64,
}

impl Device {
    /// What a write of that size takes others; `None`: too few of them have such writes.
    fn usual(&self, all: &[Device]) -> Option<u64> {
        let is_alike = |other: &&Device| {
            let (least, most) = (self.write_bytes / 2, self.write_bytes.saturating_mul(2));
            other.device != self.device && other.write_us > 0 && (least..=most).contains(&other.write_bytes)
        };
        let mut others: Vec<u64> = all.iter().filter(is_alike).map(|other| other.write_us).collect();
        others.sort_unstable();
        others.get(others.len() / 2).copied().filter(|_| others.len() > 1)
    }
}

pub(super) async fn run(client: &Client, args: ExplainArgs, output: Output) -> Result<(), Failure> {
    let before = client.status().await?;
    before.volume(&args.volume)?;
    if output == Output::Text {
        output::remark(&format!("measuring for {}", output::duration(args.seconds.into())));
    }
    os::OsRuntime::current().sleep(Duration::from_secs(args.seconds.into())).await;
    let after = client.status().await?;
    let volume = after.volume(&args.volume)?;
    let earlier = before.volumes.iter().find(|one| one.id == volume.id && one.generation == volume.generation);
    let mut found = of_volume(earlier, volume);
    found.devices = devices(&before, &after);
    found.findings = stops(&after.problems, volume).chain(findings(&found, volume)).collect();
    output::show(output, &found, || print(&found));
    Ok(())
}

fn mean(sum: u64, count: u64) -> u64 {
    sum.checked_div(count).unwrap_or(0)
}

fn of_volume(before: Option<&VolumeInfo>, now: &VolumeInfo) -> Explained {
    let volume = now.name.clone();
    let (Some(engine), Some(latency)) = (&now.engine, &now.latency_us) else {
        return Explained { volume, ..Explained::default() };
    };
    let old_latency = before.and_then(|before| before.latency_us.clone()).unwrap_or_default();
    let old_engine = before.and_then(|before| before.engine.as_ref());
    let (reads, writes) = (latency.reads.since(&old_latency.reads), latency.writes.since(&old_latency.writes));
    let of_a_write = |field: fn(&EngineStatus) -> u64| {
        mean(field(engine).saturating_sub(old_engine.map_or(0, field)), writes.count())
    };
    let write_us = writes.mean();
    let (queue_us, journal_us) = (of_a_write(|engine| engine.queue_micros), of_a_write(|engine| engine.journal_micros));
    let flush_us = of_a_write(|engine| engine.flush_micros);
    Explained {
        volume,
        reads: reads.count(),
        read_us: reads.mean(),
        writes: writes.count(),
        write_us,
        queue_us,
        journal_us,
        flush_us,
        gateway_us: write_us.saturating_sub(queue_us + journal_us + flush_us),
        held_us: mean(latency.held.saturating_sub(old_latency.held), reads.count() + writes.count()),
        gave_way_us: mean(latency.gave_way.saturating_sub(old_latency.gave_way), reads.count() + writes.count()),
        ..Explained::default()
    }
}

fn devices(before: &ClusterStatus, after: &ClusterStatus) -> Vec<Device> {
    let old = |id: &str| before.devices().find(|(_, old)| old.id == id).map(|(_, old)| old.io).unwrap_or_default();
    let mut found: Vec<Device> = after
        .devices()
        .map(|(node, device)| {
            let (old, now) = (old(&device.id), device.io);
            // A node that was started again counts from nothing.
            let old = if old.writes > now.writes { DeviceIo::default() } else { old };
            let each = |sum: fn(&DeviceIo) -> u64, count: fn(&DeviceIo) -> u64| {
                mean(sum(&now).saturating_sub(sum(&old)), count(&now).saturating_sub(count(&old)))
            };
            Device {
                node: node.name.clone(),
                device: device.id.clone(),
                read_us: each(|io| io.read_micros, |io| io.reads),
                write_us: each(|io| io.write_micros, |io| io.writes),
                write_bytes: each(|io| io.write_bytes, |io| io.writes),
                flush_us: each(|io| io.flush_micros, |io| io.flushes),
            }
        })
        .collect();
    found.sort_by_key(|device| std::cmp::Reverse(device.write_us));
    found
}

/// What keeps the guests of a volume from being served, in the words of `xsan health`.
fn stops<'a>(problems: &'a [Problem], volume: &'a VolumeInfo) -> impl Iterator<Item = String> {
    let concerns_it = |problem: &&Problem| match problem.code.as_str() {
        "METADATA_SILENT" => true,
        "POOL_STALLED" | "TIER_SILENT" => volume.has_data_in(&problem.subject),
        "VOLUME_WAITS" | "VOLUME_LOST" | "QUOTA_REACHED" => problem.subject == volume.name,
        "VOLUME_UNAVAILABLE" => {
            volume.redundancy == "waiting" && (problem.subject == volume.name || problem.subject == volume.pool)
        }
        _ => false,
    };
    problems.iter().filter(concerns_it).map(|problem| problem.message.clone())
}

fn findings(found: &Explained, volume: &VolumeInfo) -> Vec<String> {
    let mut lines = Vec::new();
    if found.reads + found.writes == 0 {
        lines.push("no read or write completed during the measurement".to_owned());
    }
    if found.held_us > found.write_us.max(found.read_us) {
        let policy = volume.policy.as_deref().unwrap_or("its policy");
        lines.push(format!(
            "requests spend most of their time throttled by policy {policy}; see `xsan policy show {policy}`"
        ));
    }
    lines.extend(match (volume.reserved_iops, volume.reservation_missed, found.gave_way_us > 0) {
        (Some(iops), true, _) => {
            Some(format!("the volume has recently received less than its reservation of {iops} IOPS"))
        }
        (Some(iops), false, true) => {
            Some(format!("above its reservation of {iops} IOPS, the volume is throttled like all others"))
        }
        (None, _, true) => {
            Some("the volume is throttled to meet the reservations of other volumes; see `xsan policy list`".to_owned())
        }
        _ => None,
    });
    let parts = [
        (found.queue_us, "writes are queueing: guests submit more at once than the journal accepts"),
        (found.journal_us, "writes mostly wait for the journal; check its disks and the network"),
        (
            found.flush_us,
            "writes mostly wait for disk flushes: the volume uses `--ack persisted`, or its guests request FUA",
        ),
        (found.gateway_us, "writes mostly wait in the gateway; check the CPU load of the host that serves the volume"),
    ];
    if let Some((_, why)) = parts.into_iter().filter(|(micros, _)| *micros * 2 > found.write_us).max() {
        lines.push(why.to_owned());
    }
    for slow in found.devices.iter().filter(|device| device.write_us > SLOW_MICROS) {
        let usual = slow.usual(&found.devices).filter(|usual| slow.write_us > usual.saturating_mul(SLOW_TIMES));
        let Some(usual) = usual else { continue };
        let (took, others) = (in_words(slow.write_us), in_words(usual));
        lines.push(format!(
            "device {} on {} is slow: a write takes {took}, against {others} on other devices",
            short(&slow.device),
            slow.node
        ));
    }
    lines
}

fn short(device: &str) -> &str {
    device.get(..8).unwrap_or(device)
}

fn print(found: &Explained) {
    let line = |what: &str, micros: u64| output::put(&format!("  {what:<34}{:>10}", in_words(micros)));
    output::put(&format!("{}, mean latency {}", counted(found.reads, "read"), in_words(found.read_us)));
    output::put(&format!("{}, mean latency {}", counted(found.writes, "write"), in_words(found.write_us)));
    line("queued for the journal", found.queue_us);
    line("journal replication", found.journal_us);
    line("disk flush", found.flush_us);
    line("gateway and other", found.gateway_us);
    if found.held_us > 0 {
        output::put(&format!("policy limits added {} per request", in_words(found.held_us)));
    }
    if found.gave_way_us > 0 {
        output::put(&format!("throttling for reservations added {} per request", in_words(found.gave_way_us)));
    }
    let row = |device: &Device| {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn device(node: &str, write_us: u64) -> Device {
        let (node, device) = (node.to_owned(), format!("{node}-0123456789"));
        Device { node, device, write_us, write_bytes: 4096, ..Device::default() }
    }

    #[test]
    fn a_slow_disk_is_named_and_equal_ones_are_not() {
        let volume: VolumeInfo = serde_json::from_value(serde_json::json!({
            "name": "vm1", "id": 1, "pool": "p", "size": 1, "ack": "replicated", "state": "serving", "reason": null,
            "node": null, "clients": 1, "generation": 1, "uri": "", "engine": null
        }))
        .expect("a volume");
        let with =
            |devices| Explained { writes: 10, write_us: 9000, journal_us: 8000, devices, ..Explained::default() };
        let lines = findings(&with(vec![device("n3", 9000), device("n1", 500), device("n2", 400)]), &volume);
        assert!(lines.len() == 2 && lines[0].contains("journal") && lines[1].contains("n3"), "{lines:?}");
        // Larger writes take longer.
        let large = Device { write_bytes: 1 << 20, ..device("n3", 9000) };
        assert_eq!(findings(&with(vec![large, device("n1", 500), device("n2", 400)]), &volume).len(), 1);
        let lines = findings(&with(vec![device("n3", 900), device("n1", 800), device("n2", 700)]), &volume);
        assert_eq!(lines.len(), 1);
    }
}
