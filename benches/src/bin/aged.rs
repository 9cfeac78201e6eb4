//! Measures random writes to a pool that is mostly live and has been overwritten, against the same pool when it was fresh
//! (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;
use xsan_benches::cluster::{Cluster, Testbed, items, number};
use xsan_benches::cpu_seconds;
use xsan_benches::devices::{self, Device};
use xsan_benches::fio::{Done, fio};
use xsan_benches::process::{self, Result, Scratch};

const MIB: u64 = 1 << 20;
const DISKS: usize = 6;
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// Measure random writes to an aged 4+2 pool of six daemons, and print the results beside the targets.
///
/// Exits with 1 if a measurement failed, but not if a target was missed.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// Size of each disk.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(256..=1 << 24))]
    disk_mib: u64,
    /// Live data, as a percentage of the pool's usable capacity.
    #[arg(long, default_value_t = 80, value_parser = value_parser!(u64).range(10..=90))]
    live_percent: u64,
    /// Number of volumes that share the data. One daemon serves them all.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=16))]
    volumes: u64,
    /// Size of each write.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(4..=1024))]
    write_kib: u64,
    /// Queue depth of each volume.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u64).range(1..=256))]
    depth: u64,
    /// How much is overwritten at random before the measurement, as a percentage of the live data.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u64).range(1..=10_000))]
    overwrite_percent: u64,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 15, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
}

/// The worst that the cluster reported while a job ran.
struct Observed {
    /// Of the fullest device.
    free_percent: f64,
    /// The codes of the health problems.
    problems: BTreeSet<String>,
}

impl Observed {
    fn sample(&mut self, cluster: &Cluster) -> Result<()> {
        let status = cluster.xsan(0, "status")?;
        for device in items(&status["nodes"]).iter().flat_map(|node| items(&node["devices"])) {
            let free = 100.0 * (1.0 - number(device, "used")? / number(device, "capacity")?);
            self.free_percent = self.free_percent.min(free);
        }
        let problems = items(&status["problems"]).iter().filter(|problem| problem["severity"] != "notice");
        self.problems.extend(problems.filter_map(|problem| problem["code"].as_str().map(str::to_owned)));
        Ok(())
    }
}

/// Running totals of all daemons.
struct Totals {
    cpu_seconds: f64,
    /// Bytes that guests have written, that cleaning has copied, and that devices have read.
    written: f64,
    copied: f64,
    read: f64,
}

impl Totals {
    fn of(cluster: &Cluster) -> Result<Self> {
        let status = cluster.xsan(0, "status")?;
        // A volume has no engine until a client opens it.
        let engines =
            |field: &str| items(&status["volumes"]).iter().filter_map(|volume| volume["engine"][field].as_f64()).sum();
        let devices = items(&status["nodes"]).iter().flat_map(|node| items(&node["devices"]));
        Ok(Self {
            cpu_seconds: cluster.pids().into_iter().map(cpu_seconds).sum(),
            written: engines("write_bytes"),
            copied: engines("copied_bytes"),
            read: devices.map(|device| number(&device["io"], "read_bytes")).sum::<Result<f64>>()?,
        })
    }

    /// What was done since `before`, for each byte that guests wrote.
    fn cost_since(&self, before: &Self) -> Cost {
        let written = self.written - before.written;
        Cost {
            cpu_seconds_per_gib: (self.cpu_seconds - before.cpu_seconds) / written * (1024 * MIB) as f64,
            copied: (self.copied - before.copied) / written,
            read: (self.read - before.read) / written,
        }
    }
}

struct Cost {
    cpu_seconds_per_gib: f64,
    copied: f64,
    read: f64,
}

/// Runs fio, and samples the cluster's status meanwhile.
fn observe(cluster: &Cluster, uris: &[String], job: &str) -> Result<(Done, Observed, Cost)> {
    let before = Totals::of(cluster)?;
    let mut observed = Observed { free_percent: 100.0, problems: BTreeSet::new() };
    let done = std::thread::scope(|scope| -> Result<Done> {
        let writer = scope.spawn(|| fio(uris, job).map_err(|error| error.to_string()));
        while !writer.is_finished() {
            std::thread::sleep(SAMPLE_EVERY);
            observed.sample(cluster)?;
        }
        Ok(writer.join().map_err(|_| "the thread of fio panicked")??)
    })?;
    Ok((done, observed, Totals::of(cluster)?.cost_since(&before)))
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}

fn measure(options: &Options) -> Result<()> {
    let Options { disk_mib, live_percent, volumes, write_kib, depth, overwrite_percent, seconds, .. } = *options;
    let dir = Scratch::create(&options.testbed.dir, "aged")?;
    let disks = Device::create_blank(options.testbed.devices, &dir, DISKS, disk_mib * MIB)?;
    let mut cluster = Cluster::start(&options.testbed.program, dir.path(), &devices::paths(&disks), "--ec 4+2")?;

    let usable_mib = number(&cluster.xsan(0, "status")?["pools"][0], "usable_bytes")? as u64 / MIB;
    let volume_mib = usable_mib * live_percent / 100 / volumes;
    let mut uris = Vec::new();
    for name in (0..volumes).map(|volume| format!("v{volume}")) {
        cluster.xsan(0, &format!("volume create {name} --size {volume_mib}MiB"))?;
        uris.push(cluster.uri(0, &name));
    }

    let random = format!("--rw=randwrite --norandommap --bs={write_kib}k --iodepth={depth} --end_fsync=1");
    eprintln!("writing to the fresh pool");
    // The limit ends it before cleaning begins, however fast the machine is.
    let (fresh, _, fresh_cost) =
        observe(&cluster, &uris, &format!("{random} --runtime={seconds} --io_size={}m", volume_mib / 2))?;
    eprintln!("filling {} MiB", volume_mib * volumes);
    fio(&uris, "--rw=write --bs=1m --iodepth=8 --end_fsync=1")?;
    eprintln!("overwriting {overwrite_percent} % of it");
    let overwritten_mib = (volume_mib * overwrite_percent).div_ceil(100);
    let (aging, before, _) = observe(&cluster, &uris, &format!("{random} --io_size={overwritten_mib}m"))?;
    eprintln!("writing to the aged pool");
    let (aged, during, aged_cost) = observe(&cluster, &uris, &format!("{random} --time_based --runtime={seconds}"))?;
    cluster.check_running()?;

    let rate = |done: Done| done.iops * write_kib as f64 / 1024.0;
    let problems: Vec<&str> = before.problems.union(&during.problems).map(String::as_str).collect();
    let health = if problems.is_empty() { "ok".to_owned() } else { problems.join(", ") };
    println!(
        "Six disks of {disk_mib} MiB, 4+2, {live_percent} % live, {volumes} x {write_kib} KiB at depth {depth}.\n"
    );
    println!("| | Result | Target |\n|---|--:|--:|");
    println!("| Fresh pool | {:.1} MiB/s | |", rate(fresh));
    println!("| Aged pool | {:.1} MiB/s | |", rate(aged));
    println!("| Aged against fresh | {:.2} | 0.5 |", aged.iops / fresh.iops);
    println!("| Least free space of a device | {:.1} % | 5 % |", before.free_percent.min(during.free_percent));
    println!("| Longest write | {:.2} s | 1 s |", aging.max_ms.max(aged.max_ms) / 1000.0);
    println!("| Health | {health} | ok |");
    println!("| Daemons' CPU time per GiB written, fresh | {:.1} s | |", fresh_cost.cpu_seconds_per_gib);
    println!("| The same, aged | {:.1} s | |", aged_cost.cpu_seconds_per_gib);
    println!("| Bytes copied per byte written, aged | {:.2} | |", aged_cost.copied);
    println!("| Bytes read per byte written, aged | {:.2} | |", aged_cost.read);
    Ok(())
}
