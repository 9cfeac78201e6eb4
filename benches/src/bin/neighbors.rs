//! Measures the latency of one tenant's guest beside another tenant that writes as much as it may (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::process::ExitCode;
use std::time::Duration;
use xsan_benches::fio::fio;
use xsan_benches::median;
use xsan_benches::process::{self, Result, Scratch};
use xsan_benches::servers::{Layout, Xsan};

const DISK_BYTES: u64 = 1 << 30;
const GUEST: &str = "--rw=randrw --bs=4k --iodepth=1 --rate_iops=100 --time_based";
const LARGE: &str = "--rw=randwrite --bs=1m --iodepth=32 --time_based";
const SMALL: &str = "--rw=randwrite --bs=4k --iodepth=32 --time_based";
const FLOOD_VOLUMES: usize = 8;
/// The flood begins so long before the guest, and ends as much later.
const MARGIN_SECONDS: u64 = 1;

/// The name of each case, the value of `tenant-isolation`, and the flood.
const CASES: [(&str, &str, &str); 4] = [
    ("1 MiB, without isolation", "off", LARGE),
    ("4 KiB, without isolation", "off", SMALL),
    ("1 MiB", "normal", LARGE),
    ("4 KiB", "normal", SMALL),
];

/// Measure the p99 latency of a light guest beside a tenant that floods eight volumes on the same host.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    layout: Layout,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 15, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
}

fn measure(options: &Options) -> Result<()> {
    let dir = Scratch::create(&options.layout.testbed.dir, "neighbors")?;
    let xsan = Xsan::start(&options.layout, &dir, DISK_BYTES)?;
    let floods: Vec<String> = (0..FLOOD_VOLUMES).map(|number| format!("loud_{number}")).collect();
    let setup = [
        "grant default deny --yes",
        "tenant create quiet --quota 1GiB",
        "tenant create loud --quota 1GiB",
        "volume create quiet_db --size 64MiB",
    ];
    let volumes = floods.iter().map(|name| format!("volume create {name} --size 64MiB"));
    setup.map(str::to_owned).into_iter().chain(volumes).try_for_each(|command| xsan.run(&command).map(drop))?;
    let (guest, flood) = ([xsan.uri("quiet_db")], Vec::from_iter(floods.iter().map(|name| xsan.uri(name))));
    fio(&guest, "--rw=write --bs=1m --end_fsync=1")?;
    let p99_ms = || fio(&guest, &format!("{GUEST} --runtime={}", options.seconds)).map(|done| done.p99_ms);

    println!("| Flood | Alone, ms | Beside the flood, ms | Ratio | Flood, writes/s |\n|---|--:|--:|--:|--:|");
    for (case, isolation, load) in CASES {
        xsan.run(&format!("option set pool default tenant-isolation={isolation}"))?;
        let round = |_| -> Result<[f64; 4]> {
            let (alone, job) = (p99_ms()?, format!("{load} --runtime={}", options.seconds + 2 * MARGIN_SECONDS));
            std::thread::scope(|scope| {
                let flooding = scope.spawn(|| fio(&flood, &job).map_err(|error| error.to_string()));
                process::pause(Duration::from_secs(MARGIN_SECONDS))?;
                let beside = p99_ms()?;
                Ok([alone, beside, beside / alone, flooding.join().map_err(|_| "fio has panicked")??.iops])
            })
        };
        let rounds: Vec<[f64; 4]> = (0..options.rounds).map(round).collect::<Result<_>>()?;
        let [alone, beside, ratio, rate] =
            [0, 1, 2, 3].map(|column| median(&Vec::from_iter(rounds.iter().map(|round| round[column]))));
        println!("| {case} | {alone:.1} | {beside:.1} | {ratio:.1} | {rate:.0} |");
    }
    Ok(())
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}
