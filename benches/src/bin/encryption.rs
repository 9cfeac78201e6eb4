//! Measures an encrypted volume against a plain one, on the same six daemons (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::process::{Command, ExitCode};
use xsan_benches::cluster::{Cluster, Testbed};
use xsan_benches::devices::{Device, paths};
use xsan_benches::fio::fio;
use xsan_benches::median;
use xsan_benches::process::{self, Result, Scratch, check_interrupted, run};

const DAEMONS: usize = 6;
const VOLUME_BYTES: u64 = 256 << 20;
/// The name, the fio options, and the lowest ratio that meets the target.
const LOADS: [(&str, &str, f64); 4] = [
    ("4k random reads at depth 32", "--rw=randread --bs=4k --iodepth=32", 0.90),
    ("1M sequential reads at depth 8", "--rw=read --bs=1m --iodepth=8", 0.85),
    ("4k random writes at depth 32", "--rw=randwrite --bs=4k --iodepth=32", 0.90),
    ("1M sequential writes at depth 8", "--rw=write --bs=1m --iodepth=8", 0.85),
];
/// The state that each side must report, and the flags that create its volumes.
const SIDES: [(&str, &str); 2] = [("off", ""), ("encrypted", "--policy encrypted")];

/// Measure the rates of an encrypted volume against a plain one (six daemons, 4+2, TLS).
///
/// Exits with 1 if a measurement failed, but not if a target was missed.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=16))]
    seconds: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}

fn measure(options: &Options) -> Result<()> {
    let dir = Scratch::create(&options.testbed.dir, "xsan-encryption")?;
    let bytes = (512 << 20) + options.seconds * (256 << 20);
    let disks = Device::create_blank(options.testbed.devices, &dir, DAEMONS, bytes)?;
    let program = options.testbed.program.with_key(dir.path())?;
    let cluster = Cluster::start(&program, dir.path(), &paths(&disks), "--ec 4+2")?;
    cluster.xsan(0, "policy create encrypted --encrypt")?;
    for side in SIDES {
        create(&cluster, side.0, side, &format!("--bs=1m --iodepth=8 --size={VOLUME_BYTES}"))?;
    }

    let mut rates = LOADS.map(|_| [Vec::new(), Vec::new()]);
    for round in 1..=options.rounds {
        for ((name, load, _), rates) in LOADS.iter().zip(&mut rates) {
            // Neither side always runs first.
            for side in if round % 2 == 0 { [1, 0] } else { [0, 1] } {
                let iops = rate(&cluster, SIDES[side], load, options.seconds)?;
                check_interrupted()?;
                eprintln!("round {round}/{}: {name}, {}: {iops:.0} IOPS", options.rounds, SIDES[side].0);
                rates[side].push(iops);
            }
        }
    }

    let version = run(Command::new(&program.path).arg("--version"))?;
    let cores = std::thread::available_parallelism()?;
    println!("{}; {cores} cores. Rounds: {} of {} s.\n", version.trim(), options.rounds, options.seconds);
    println!("| Load | Encrypted against plain | Target | Met | Rounds | Medians |\n|---|--:|--:|---|--:|--:|");
    for ((name, _, target), [plain, encrypted]) in LOADS.iter().zip(&rates) {
        let mut ratios: Vec<f64> = encrypted.iter().zip(plain).map(|(encrypted, plain)| encrypted / plain).collect();
        ratios.sort_by(f64::total_cmp);
        let (ratio, lowest, highest) = (median(&ratios), ratios[0], ratios[ratios.len() - 1]);
        let (met, encrypted, plain) = (if ratio >= *target { "yes" } else { "no" }, median(encrypted), median(plain));
        println!(
            "| {name} | {ratio:.2} | ≥ {target:.2} | {met} | {lowest:.2} to {highest:.2} | {encrypted:.0} against {plain:.0} IOPS |"
        );
    }
    Ok(())
}

/// Creates a volume and writes to it, so that opening it is not measured.
fn create(cluster: &Cluster, name: &str, (state, flags): (&str, &str), writes: &str) -> Result<()> {
    cluster.xsan(0, &format!("volume create {name} --size {VOLUME_BYTES} {flags}"))?;
    fio(&[cluster.uri(0, name)], &format!("--rw=write --end_fsync=1 {writes}"))?;
    let found = &cluster.xsan(0, &format!("volume stat {name}"))?["encryption"]["state"];
    if found == state { Ok(()) } else { Err(format!("the encryption of volume {name} is {found}, not {state}").into()) }
}

/// Writes go to a new volume, which is then deleted so that its deferred work does not slow the next measurement.
fn rate(cluster: &Cluster, side: (&str, &str), load: &str, seconds: u64) -> Result<f64> {
    let load = format!("{load} --size={VOLUME_BYTES} --norandommap --end_fsync=1 --time_based --runtime={seconds}");
    if load.contains("read") {
        return Ok(fio(&[cluster.uri(0, side.0)], &load)?.iops);
    }
    create(cluster, "written", side, "--bs=4k --size=4k")?;
    let done = fio(&[cluster.uri(0, "written")], &load)?;
    cluster.xsan(0, "volume delete written --now --force --yes")?;
    Ok(done.iops)
}
