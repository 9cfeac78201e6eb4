//! Where the latency of a volume goes, computed from two statuses.

use crate::{ApiError, ClusterStatus, DeviceIo, EngineStatus, HealthCode, Problem, VolumeInfo, command};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A device is called slow if its writes take this many times the median of the devices with writes of similar size...
const SLOW_TIMES: u64 = 3;
/// ...and longer than this.
const SLOW_MICROS: u64 = 1000;

/// The mean latencies of a volume between two statuses, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    /// Its name.
    pub volume: String,
    /// Completed reads.
    pub reads: u64,
    /// The latency of a read.
    pub read_us: u64,
    /// Completed writes.
    pub writes: u64,
    /// The latency of a write, which consists of the next four.
    pub write_us: u64,
    /// Until the write is sent to the journal.
    pub queue_us: u64,
    /// Until all journal members have it.
    pub journal_us: u64,
    /// Until it is durable, if it requires that.
    pub flush_us: u64,
    /// The rest: the gateway and the path to the engine.
    pub gateway_us: u64,
    /// The time for which policy limits throttled each request, in addition to its latency.
    pub held_us: u64,
    /// The same for other guests: their reservations, and tenant isolation.
    pub gave_way_us: u64,
    /// The part of that for tenant isolation.
    pub isolated_us: u64,
    /// All devices, the slowest first.
    pub devices: Vec<DeviceLatency>,
    /// The conclusions, the most important first.
    pub findings: Vec<String>,
}

impl Explanation {
    /// Compares two statuses.
    ///
    /// # Errors
    /// The volume does not exist in the later one.
    pub fn between(before: &ClusterStatus, after: &ClusterStatus, volume: &str) -> Result<Self, ApiError> {
        let volume = after.volume(volume)?;
        let earlier = before.volumes.iter().find(|one| one.id == volume.id && one.generation == volume.generation);
        let mut found = of_volume(earlier, volume);
        found.devices = devices(before, after);
        let stops =
            after.problems.iter().filter(|problem| problem.stops(volume)).map(|problem| problem.message.clone());
        found.findings = stops.chain(findings(&found, volume)).collect();
        Ok(found)
    }

    /// The parts of a write's latency, with their names.
    pub fn write_parts(&self) -> [(&'static str, u64); 4] {
        [
            ("queued for the journal", self.queue_us),
            ("journal replication", self.journal_us),
            ("disk flush", self.flush_us),
            ("gateway and other", self.gateway_us),
        ]
    }
}

/// The mean latencies of a device for the requests of all volumes, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceLatency {
    /// The name of its node.
    pub node: String,
    /// Its ID.
    pub device: String,
    /// Its class, if any pool is limited to one. Only devices of one class are compared.
    pub class: Option<String>,
    /// Of a read.
    pub read_us: u64,
    /// Of a write.
    pub write_us: u64,
    /// The mean size of a write.
    pub write_bytes: u64,
    /// Of a flush.
    pub flush_us: u64,
}

impl DeviceLatency {
    /// What a write of that size takes others; `None`: too few of them have such writes.
    fn usual(&self, all: &[DeviceLatency]) -> Option<u64> {
        let is_alike = |other: &&DeviceLatency| {
            let (least, most) = (self.write_bytes / 2, self.write_bytes.saturating_mul(2));
            other.device != self.device
                && other.class == self.class
                && other.write_us > 0
                && (least..=most).contains(&other.write_bytes)
        };
        let mut others: Vec<u64> = all.iter().filter(is_alike).map(|other| other.write_us).collect();
        others.sort_unstable();
        others.get(others.len() / 2).copied().filter(|_| others.len() > 1)
    }
}

fn mean(sum: u64, count: u64) -> u64 {
    sum.checked_div(count).unwrap_or(0)
}

fn of_volume(before: Option<&VolumeInfo>, now: &VolumeInfo) -> Explanation {
    let volume = now.name.clone();
    let (Some(engine), Some(latency)) = (&now.engine, &now.latency_us) else {
        return Explanation { volume, ..Explanation::default() };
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
    Explanation {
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
        isolated_us: mean(latency.isolated.saturating_sub(old_latency.isolated), reads.count() + writes.count()),
        ..Explanation::default()
    }
}

fn devices(before: &ClusterStatus, after: &ClusterStatus) -> Vec<DeviceLatency> {
    let old = |id: &str| before.devices().find(|(_, old)| old.id == id).map(|(_, old)| old.io).unwrap_or_default();
    let uses_classes = after.pools.iter().any(|pool| pool.class.is_some());
    let mut found: Vec<DeviceLatency> = after
        .devices()
        .map(|(node, device)| {
            let (old, now) = (old(&device.id), device.io);
            // A node that was started again counts from nothing.
            let old = if old.writes > now.writes { DeviceIo::default() } else { old };
            let each = |sum: fn(&DeviceIo) -> u64, count: fn(&DeviceIo) -> u64| {
                mean(sum(&now).saturating_sub(sum(&old)), count(&now).saturating_sub(count(&old)))
            };
            DeviceLatency {
                node: node.name.clone(),
                device: device.id.clone(),
                class: device.class.clone().filter(|_| uses_classes),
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

impl Problem {
    /// Whether it keeps the clients of a volume from being served.
    pub fn stops(&self, volume: &VolumeInfo) -> bool {
        match self.code {
            HealthCode::METADATA_SILENT => true,
            HealthCode::TIER_SILENT => volume.has_data_in(&self.subject),
            HealthCode::QUOTA_REACHED => self.subject == volume.name,
            _ => self.stalls() && self.concerns(crate::ObjectKind::Volume, &volume.name),
        }
    }
}

fn findings(found: &Explanation, volume: &VolumeInfo) -> Vec<String> {
    let mut lines = Vec::new();
    if found.reads + found.writes == 0 {
        lines.push("no read or write completed during the measurement".to_owned());
    }
    if found.held_us > found.write_us.max(found.read_us) {
        let policy = volume.policy.as_deref().unwrap_or("its policy");
        lines.push(format!(
            "requests spend most of their time throttled by policy {policy}; see `{}`",
            command!("policy show {}", policy)
        ));
    }
    if found.isolated_us > 0 {
        let cause = "the volume is throttled because its tenant is busy while other guests are late";
        lines.push(format!("{cause}; see the pool option tenant-isolation"));
    }
    lines.extend(match (volume.reserved_iops, volume.reservation_missed, found.gave_way_us > found.isolated_us) {
        (Some(iops), true, _) => {
            Some(format!("the volume has recently received less than its reservation of {iops} IOPS"))
        }
        (Some(iops), false, true) => {
            Some(format!("above its reservation of {iops} IOPS, the volume is throttled like all others"))
        }
        (None, _, true) => {
            Some("the volume is throttled for the reservations of other volumes; see `xsan policy list`".to_owned())
        }
        _ => None,
    });
    let queueing = match volume.engine.as_ref().is_some_and(|engine| engine.is_paced) {
        true => "writes are slowed to the rate at which cleaning frees space; add disks or delete data",
        false => "writes are queueing: guests submit more at once than the journal accepts",
    };
    let parts = [
        (found.queue_us, queueing),
        (
            found.journal_us,
            "writes mostly wait for the journal; check its disks, the network, and the load in `xsan top`",
        ),
        (
            found.flush_us,
            "writes mostly wait for disk flushes: the volume uses `--ack persisted`, or its guests request FUA",
        ),
        (found.gateway_us, "writes mostly wait in the gateway; check the CPU load of the host that serves the volume"),
    ];
    if let Some((_, why)) = parts.into_iter().filter(|(micros, _)| *micros * 2 > found.write_us).max() {
        lines.push(why.to_owned());
    }
    // Without requests there is no latency to explain. Health reports a disk that stays slow.
    for slow in found.devices.iter().filter(|device| found.reads + found.writes > 0 && device.write_us > SLOW_MICROS) {
        let usual = slow.usual(&found.devices).filter(|usual| slow.write_us > usual.saturating_mul(SLOW_TIMES));
        let Some(usual) = usual else { continue };
        let (took, others) = (latency_in_words(slow.write_us), latency_in_words(usual));
        lines.push(format!(
            "device {:.8} on {} was slow during this measurement: a write took {took}, against {others} on other devices",
slow.device, slow.node
        ));
    }
    lines
}

/// A latency for people: `250 µs`, `1.5 ms`, or `-` for 0.
pub fn latency_in_words(micros: u64) -> String {
    match micros {
        0 => "-".to_owned(),
        1..1000 => format!("{micros} µs"),
        _ => format!("{:.1} ms", micros as f64 / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(node: &str, write_us: u64) -> DeviceLatency {
        let (node, device) = (node.to_owned(), format!("{node}-0123456789"));
        DeviceLatency { node, device, write_us, write_bytes: 4096, ..DeviceLatency::default() }
    }

    #[test]
    fn only_the_actual_cause_of_throttling_is_named() {
        for (isolated_us, cause) in [(0, "reservations"), (9, "tenant-isolation")] {
            let found = Explanation { reads: 1, gave_way_us: 9, isolated_us, ..Explanation::default() };
            let mut lines = findings(&found, &VolumeInfo::default());
            lines.retain(|line| line.contains("throttled"));
            assert!(lines.len() == 1 && lines[0].contains(cause), "{lines:?}");
        }
    }

    #[test]
    fn a_slow_disk_is_named_and_equal_ones_are_not() {
        let volume = VolumeInfo::default();
        let with =
            |devices| Explanation { writes: 10, write_us: 9000, journal_us: 8000, devices, ..Explanation::default() };
        let lines = findings(&with(vec![device("n3", 9000), device("n1", 500), device("n2", 400)]), &volume);
        assert!(lines.len() == 2 && lines[0].contains("journal") && lines[1].contains("n3"), "{lines:?}");
        let idle = Explanation {
            devices: vec![device("n3", 9000), device("n1", 500), device("n2", 400)],
            ..Explanation::default()
        };
        assert_eq!(findings(&idle, &volume), ["no read or write completed during the measurement"]);
        let hdd = DeviceLatency { class: Some("hdd".into()), ..device("n3", 9000) };
        assert_eq!(findings(&with(vec![hdd, device("n1", 500), device("n2", 400)]), &volume).len(), 1);
        // Larger writes take longer.
        let large = DeviceLatency { write_bytes: 1 << 20, ..device("n3", 9000) };
        assert_eq!(findings(&with(vec![large, device("n1", 500), device("n2", 400)]), &volume).len(), 1);
        let lines = findings(&with(vec![device("n3", 900), device("n1", 800), device("n2", 700)]), &volume);
        assert_eq!(lines.len(), 1);
        let engine = Some(EngineStatus { is_paced: true, ..EngineStatus::default() });
        let queued = Explanation { queue_us: 8500, journal_us: 500, ..with(Vec::new()) };
        assert!(findings(&queued, &VolumeInfo { engine, ..volume })[0].contains("cleaning"));
    }
}
