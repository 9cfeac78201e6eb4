//! Measures the gain of each write path between real daemons, by turning it off (benches/README.md).

use clap::{Parser, value_parser};
use std::collections::BTreeMap;
use std::process::ExitCode;
use xsan_benches::cluster::{Cluster, Testbed};
use xsan_benches::devices::{Device, paths};
use xsan_benches::fio::fio;
use xsan_benches::median;
use xsan_benches::process::{self, Result, Scratch};

const PATHS: [&str; 4] = ["rows", "bands", "choice", "shared"];
/// The name, the number of volumes, and the fio options.
const LOADS: [(&str, usize, &str); 5] = [
    ("4 KiB, depth 32", 1, "--bs=4k --iodepth=32"),
    ("the same with a flush after 8 writes", 1, "--bs=4k --iodepth=32 --fsync=8"),
    ("4 KiB, 32 volumes, depth 2", 32, "--bs=4k --iodepth=2"),
    ("64 KiB, depth 16", 1, "--bs=64k --iodepth=16"),
    ("1 MiB, depth 8", 1, "--bs=1m --iodepth=8"),
];

/// Measure random writes to a 4+2 pool of six daemons with all write paths, and with each of them turned off.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Duration of each measurement. A volume needs more than a second to choose its path.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u64).range(1..=16))]
    seconds: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| {
        let dir = Scratch::create(&options.testbed.dir, "write-paths")?;
        let disks = Device::create_blank(options.testbed.devices, &dir, 6, options.seconds.max(4) * (256 << 20))?;
        let mut order: Vec<Option<&str>> = PATHS.map(Some).into();
        order.insert(PATHS.len() / 2, None);
        let mut rounds: BTreeMap<_, Vec<Vec<f64>>> = BTreeMap::new();
        for round in 1..=options.rounds {
            for &off in &order {
                let rates = rates(&options, &dir, &disks, off)?;
                eprintln!("round {round}/{}, {} off: {rates:.0?} IOPS", options.rounds, off.unwrap_or("nothing"));
                rounds.entry(off).or_default().push(rates);
            }
            order.reverse();
        }
        println!("| Load | IOPS | {} |\n|---|--:|{}", PATHS.join(" | "), "--:|".repeat(PATHS.len()));
        for (at, (name, ..)) in LOADS.iter().enumerate() {
            let rates = |off| rounds[&off].iter().map(|rates| rates[at]);
            let gain = |path| median(&Vec::from_iter(rates(None).zip(rates(Some(path))).map(|(on, off)| on / off)));
            let gains = PATHS.map(|path| format!("{:.2}", gain(path))).join(" | ");
            println!("| {name} | {:.0} | {gains} |", median(&Vec::from_iter(rates(None))));
        }
        Ok(())
    })
}

/// The rate of each load on a new cluster.
fn rates(options: &Options, dir: &Scratch, disks: &[Device], off: Option<&str>) -> Result<Vec<f64>> {
    let mut program = options.testbed.program.clone();
    program.environment.extend(off.map(|path| ("XSAN_WRITE_PATH_OFF", path.to_owned())));
    disks.iter().try_for_each(Device::reset)?;
    let cluster = Cluster::start(&program, dir.path(), &paths(disks), "--ec 4+2")?;
    let rate = |(_, volumes, load): &(&str, usize, &str)| {
        let names: Vec<String> = (0..*volumes).map(|number| format!("v{number}")).collect();
        names.iter().try_for_each(|name| cluster.xsan(0, &format!("volume create {name} --size 16GiB")).map(drop))?;
        let uris: Vec<String> = names.iter().map(|name| cluster.uri(0, name)).collect();
        // Opening a volume is not measured.
        fio(&uris, "--rw=write --bs=4k --size=4k")?;
        let timed = format!("--rw=randwrite --norandommap --end_fsync=1 --time_based --runtime={}", options.seconds);
        let done = fio(&uris, &format!("{timed} {load}"))?;
        // Their deferred work must not slow the next load.
        for name in names {
            cluster.xsan(0, &format!("volume delete {name} --now --force --yes"))?;
        }
        Ok(done.iops)
    };
    LOADS.iter().map(rate).collect()
}
