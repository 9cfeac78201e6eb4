//! Measures random writes to a pool that is mostly live and has been overwritten, against a fresh pool (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

mod plot;
mod pool;

use clap::{Parser, value_parser};
use pool::{MIB, Measured, Pool};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use xsan_benches::devices::Kind;
use xsan_benches::median;
use xsan_benches::process::{self, Result};
use xsan_benches::servers::Layout;

/// A burst writes this percentage of the pool's usable capacity.
const BURST_PERCENT: u64 = 2;
const BURSTS: usize = 3;
const FRESH_REST: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Distribution {
    /// Zipf with an exponent of 0.99.
    Zipf,
    /// All blocks alike.
    Uniform,
}

/// Measure random writes to an aged 4+2 pool of six nodes, and to a fresh one. Each case gets a column.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    layout: Layout,
    /// Size of each disk.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(256..=1 << 24))]
    disk_mib: u64,
    /// Live data, as percentages of the pool's usable capacity.
    #[arg(long, default_value = "80", value_delimiter = ',', value_parser = value_parser!(u64).range(10..=95))]
    live_percent: Vec<u64>,
    /// How the writes are spread over the blocks.
    #[arg(long, value_enum, default_value = "zipf,uniform", value_delimiter = ',')]
    distribution: Vec<Distribution>,
    /// Number of volumes that share the data. One daemon serves them all.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=16))]
    volumes: u64,
    /// Size of each write.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u64).range(4..=1024))]
    write_kib: u64,
    /// Queue depth of each volume.
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u64).range(1..=256))]
    depth: u64,
    /// How much is overwritten at random before the measurement, as a percentage of the live data.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u64).range(1..=10_000))]
    overwrite_percent: u64,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 15, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Leave out the latencies and the bursts.
    #[arg(long)]
    rates_only: bool,
    /// Plot rate and wear against the live data, as an SVG file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

/// What is measured of a pool, fresh or aged.
struct State {
    top: Measured,
    /// The p99.9 latency in ms at half of the aged pool's top rate, and the requests per second of a burst.
    details: Option<[f64; 2]>,
}

struct Case {
    distribution: Distribution,
    live_percent: u64,
    fresh: State,
    aged: State,
}

fn load(options: &Options, distribution: Distribution) -> String {
    // The second number keeps the same blocks hot in every run of fio.
    let skew = if matches!(distribution, Distribution::Zipf) { "--random_distribution=zipf:0.99:0.5" } else { "" };
    format!("--rw=randwrite --norandommap --bs={}k --iodepth={} {skew}", options.write_kib, options.depth)
}

/// The p99.9 latency in ms at `iops`. `limit` ends the run.
fn latency(options: &Options, pool: &Pool, load: &str, limit: &str, iops: f64) -> Result<f64> {
    let rate = (iops as u64 / options.volumes).max(1);
    Ok(pool.write(&format!("{load} {limit} --rate_iops={rate} --rate_process=poisson"))?.done.p999_ms)
}

/// The median rate of bursts, each after `rest`.
fn burst(options: &Options, pool: &Pool, load: &str, rest: impl Fn() -> Result<()>) -> Result<f64> {
    let mib = (pool.usable_mib * BURST_PERCENT / 100 / options.volumes).max(1);
    let one = |_| rest().and_then(|()| Ok(pool.write(&format!("{load} --io_size={mib}m"))?.done.iops));
    Ok(median(&(0..BURSTS).map(one).collect::<Result<Vec<_>>>()?))
}

fn measure_case(options: &Options, distribution: Distribution, live_percent: u64) -> Result<Case> {
    let start = |layout: &Layout| Pool::start(layout, options.disk_mib * MIB, live_percent, options.volumes);
    let say = |step: &str| eprintln!("{distribution:?}, {live_percent} % live: {step}");
    let (load, pool) = (load(options, distribution), start(&options.layout)?);
    say(&format!("filling, and overwriting {} %", options.overwrite_percent));
    pool.write("--rw=write --bs=1m --iodepth=8")?;
    let aging =
        pool.write(&format!("{load} --io_size={}m", (pool.volume_mib * options.overwrite_percent).div_ceil(100)))?;
    say("writing to the aged pool");
    let limit = format!("--time_based --runtime={}", options.seconds);
    let top = pool.write(&format!("{load} {limit}"))?.with_worst_of(aging);
    let half_rate = top.done.iops / 2.0;
    let mut aged = State { top, details: None };
    if !options.rates_only {
        let latency = latency(options, &pool, &load, &limit, half_rate)?;
        aged.details = Some([latency, burst(options, &pool, &load, || pool.wait_until_idle())?]);
    }
    drop(pool);

    say("writing to a fresh pool");
    let pool = start(&options.layout)?;
    // Both runs together end before the pool needs cleaning, however fast the machine is.
    let limit = format!("--runtime={} --io_size={}m", options.seconds, pool.usable_mib / 3 / options.volumes);
    let mut fresh = State { top: pool.write(&format!("{load} {limit}"))?, details: None };
    if !options.rates_only {
        let latency = latency(options, &pool, &load, &limit, half_rate)?;
        drop(pool);
        // An idle pool discards its free space, so the aged one has written its bursts to holes.
        let mut layout = options.layout.clone();
        if layout.testbed.devices == Kind::Prewritten {
            layout.testbed.devices = Kind::Sparse;
        }
        fresh.details = Some([latency, burst(options, &start(&layout)?, &load, || process::pause(FRESH_REST))?]);
    }
    Ok(Case { distribution, live_percent, fresh, aged })
}

/// The rows of a case's column.
fn cells(Case { fresh, aged, .. }: &Case) -> Vec<(&'static str, String)> {
    let ratio =
        |fresh: f64, aged: f64, digits: usize| format!("{fresh:.digits$} / {aged:.digits$}, {:.2}", aged / fresh);
    let (new, old) = (&fresh.top, &aged.top);
    let copy_cost = (old.cpu_us / new.cpu_us - 1.0) / old.copies;
    let problems: Vec<&str> = old.problems.iter().map(String::as_str).collect();
    let mut cells = vec![
        ("Writes per second", ratio(new.done.iops, old.done.iops, 0)),
        ("CPU µs per write", ratio(new.cpu_us, old.cpu_us, 1)),
        ("Device bytes written per byte", ratio(new.device_bytes, old.device_bytes, 2)),
        ("Copies per write", format!("{:.2}", old.copies)),
        ("Bytes read per byte written", format!("{:.2}", old.read_bytes)),
        (
            "CPU time of a copy against a write",
            if old.copies > 0.1 { format!("{copy_cost:.2}") } else { String::new() },
        ),
        ("Least free space of a device", format!("{:.1} %", old.free_percent)),
        ("Longest write", format!("{:.2} s", old.done.max_ms / 1000.0)),
        ("Health", if problems.is_empty() { "ok".to_owned() } else { problems.join(", ") }),
    ];
    if let Some((new, old)) = fresh.details.zip(aged.details) {
        cells.push(("p99.9 at half of the aged rate, ms", ratio(new[0], old[0], 1)));
        cells.push(("Writes per second in a burst", ratio(new[1], old[1], 0)));
    }
    cells
}

fn measure(options: &Options) -> Result<()> {
    let mut cases = Vec::new();
    for &distribution in &options.distribution {
        for &live_percent in &options.live_percent {
            cases.push(measure_case(options, distribution, live_percent)?);
        }
    }
    let Options { disk_mib, volumes, write_kib, depth, .. } = options;
    println!("Six disks of {disk_mib} MiB, 4+2, {volumes} x {write_kib} KiB at depth {depth}.\n");
    let heads: Vec<_> = cases.iter().map(|case| format!("{:?}, {} %", case.distribution, case.live_percent)).collect();
    println!("| Fresh / aged, ratio | {} |\n|---|{}", heads.join(" | "), "--:|".repeat(heads.len()));
    let columns: Vec<_> = cases.iter().map(cells).collect();
    for (row, (name, _)) in columns[0].iter().enumerate() {
        println!("| {name} | {} |", columns.iter().map(|column| &column[row].1[..]).collect::<Vec<_>>().join(" | "));
    }
    if let Some(file) = &options.plot {
        let point = |Case { live_percent, fresh, aged, .. }: &Case| {
            (*live_percent, [aged.top.done.iops / fresh.top.done.iops, aged.top.device_bytes])
        };
        let line = |cases: &[Case]| (format!("{:?}", cases[0].distribution), cases.iter().map(point).collect());
        std::fs::write(file, plot::svg(&cases.chunks(options.live_percent.len()).map(line).collect::<Vec<_>>()))?;
    }
    Ok(())
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}
