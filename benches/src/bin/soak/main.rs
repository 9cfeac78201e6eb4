//! A long mixed load on real daemons. It fails if their memory, descriptors, threads or metadata keep growing, or if LeakSanitizer
//! finds a leak (docs/building.md).
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it drives real processes")]

use clap::Parser;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;
use xsan_benches::cluster::{Cluster, Program};
use xsan_benches::fio::{self, fio};
use xsan_benches::process::{self, Background, Result, Scratch, retry};
use xsan_benches::trend::{SAMPLES_MIN, Trend};
use xsan_benches::usage::RESOURCES;

/// The last daemon is restarted. The others run from start to end, and are measured.
const DAEMONS: usize = 4;
const RESTARTED: usize = DAEMONS - 1;
/// The first two daemons serve volumes.
const SERVING: usize = 2;
const BUSY_VOLUMES: usize = 16;
const RESTART_EVERY: usize = 4;
const DELETED_PER_CYCLE: usize = 2;
/// Small enough for the buffers and indexes of a volume to reach their bounds early.
const VOLUME_MIB: u64 = 4;
/// Preloading needs no special build. The sanitizer initializes itself at the first allocation, which libstdc++ makes while it is
/// loaded. Without that, Rust's runtime would call the sanitizer's `sigaction` too early, and crash.
const LEAK_SANITIZER: &str = "liblsan.so.0 libstdc++.so.6";

/// Run a mixed load on four daemons, and fail if their resources keep growing.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    program: Program,
    /// Directory for the devices and daemons. What is created there is removed afterwards.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Minimum duration of the load. Caches must fill within its first half.
    #[arg(long, default_value_t = 900)]
    seconds: u64,
    /// Instead of checking trends, run the daemons with LeakSanitizer, and fail if they have lost memory when they exit.
    #[arg(long)]
    leaks: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| soak(options))
}

fn soak(mut options: Options) -> Result<()> {
    let dir = Scratch::create(&options.dir, "xsan-soak")?;
    if options.leaks {
        // The lines about threads prove that the check has run.
        let own = std::env::var("LSAN_OPTIONS").unwrap_or_default();
        let settings = format!("log_threads=1:log_path='{}':{own}", dir.path().join("leaks").display());
        options.program.environment = vec![("LD_PRELOAD", LEAK_SANITIZER.to_owned()), ("LSAN_OPTIONS", settings)];
    }
    let devices = (0..DAEMONS).map(|node| dir.sparse_file(&format!("{node}.img"), 4 << 30));
    let mut cluster = Cluster::start(&options.program, dir.path(), &devices.collect::<Result<Vec<_>>>()?, "--ec 2+1")?;
    let samples =
        load(&mut cluster, &options, &dir).map_err(|error| format!("{error}\nlog of n0:\n{}", cluster.log_tail(0)))?;
    if options.leaks { check_leaks(&mut cluster, &dir) } else { check_trends(&samples) }
}

/// For each measured daemon and each of [`RESOURCES`], one value for each cycle.
type Samples = [[Vec<f64>; RESOURCES.len()]; RESTARTED];

fn load(cluster: &mut Cluster, options: &Options, dir: &Scratch) -> Result<Samples> {
    // These connections last for the whole run, so that what they accumulate is seen.
    let mut uris = Vec::new();
    for number in 0..BUSY_VOLUMES {
        cluster.xsan(number % SERVING, &format!("volume create busy{number} --size {VOLUME_MIB}MiB"))?;
        uris.push(cluster.uri(number % SERVING, &format!("busy{number}")));
    }
    // fio ends by itself if this process is killed, because the daemons then close its connections.
    let job = format!(
        "--rw=randrw --bssplit=4k/90:64k/10 --iodepth=2 --fsync=32 --norandommap --size={VOLUME_MIB}m --rate_iops=20 \
         --time_based --runtime=365d --exitall_on_error"
    );
    let guests_log = dir.path().join("fio.log");
    let mut guests = Background::start(&mut fio::command(&uris, &job), &guests_log)?;
    let (began, mut samples, mut cycles) = (Instant::now(), Samples::default(), 0);
    while began.elapsed().as_secs() < options.seconds || cycles < SAMPLES_MIN {
        cycle(cluster, cycles).map_err(|error| format!("cycle {cycles}: {error}"))?;
        cycles += 1;
        cluster.check_running()?;
        if guests.ended()?.is_some() {
            return Err(format!("the guests' I/O failed:\n{:.2000}", std::fs::read_to_string(guests_log)?).into());
        }
        for (node, (series, pid)) in samples.iter_mut().zip(cluster.pids()).enumerate() {
            for (values, resource) in series.iter_mut().zip(&RESOURCES) {
                values.push((resource.measure)(pid, &cluster.dir(node))?);
            }
        }
        if cycles.is_power_of_two() {
            eprintln!("cycle {cycles} ended after {} of {} s", began.elapsed().as_secs(), options.seconds);
        }
    }
    println!("{cycles} cycles in {} s", began.elapsed().as_secs());
    Ok(samples)
}

/// Leaves the cluster with the same volumes and snapshots as before. Names are never reused, so that what is kept by name grows.
fn cycle(cluster: &mut Cluster, number: usize) -> Result<()> {
    let (node, other) = (number % SERVING, (number + 1) % SERVING);
    let (volume, clone, busy) = (format!("v{number}"), format!("c{number}"), format!("busy{}", number % BUSY_VOLUMES));
    let write_and_verify = |node, volume: &str, requests: &str| {
        let job = format!("{requests} --iodepth=8 --size={VOLUME_MIB}m --verify=crc32c --verify_state_save=0");
        fio(&[cluster.uri(node, volume)], &job)
    };
    cluster.xsan(node, &format!("snapshot create {busy} --name s{number}"))?;
    cluster.xsan(node, &format!("volume create {volume} --size {VOLUME_MIB}MiB"))?;
    write_and_verify(node, &volume, "--rw=write --bs=1m")?;
    cluster.xsan(node, &format!("snapshot create {volume} --name base"))?;
    cluster.xsan(other, &format!("volume clone {volume}@base {clone}"))?;
    write_and_verify(other, &clone, "--rw=randwrite --bs=4k --number_ios=128")?;
    // The other daemon takes the volume over.
    cluster.xsan(other, &format!("volume attach {volume}"))?;
    fio(&[cluster.uri(other, &volume), cluster.uri(other, &format!("{volume}@base"))], "--rw=read --bs=64k --size=1m")?;
    cluster.xsan(other, &format!("volume delete {clone} --yes --force --now"))?;
    cluster.xsan(other, &format!("volume delete {volume} --yes --force --now --with-snapshots"))?;
    cluster.xsan(node, &format!("snapshot delete {busy}@s{number} --yes"))?;
    // Clients that go away in the middle of their first message.
    for socket in ["nbd.sock", "admin.sock", &format!("virtio/by-name/{busy}")] {
        UnixStream::connect(cluster.dir(node).join(socket))?.write_all(b"G")?;
    }
    if number % RESTART_EVERY == 1 {
        cluster.restart(
            RESTARTED,
            if (number / RESTART_EVERY).is_multiple_of(2) { libc::SIGKILL } else { libc::SIGTERM },
        )?;
    }
    retry(60, || cluster.xsan(node, "status")).map(drop)
}

fn check_leaks(cluster: &mut Cluster, dir: &Scratch) -> Result<()> {
    for (node, pid) in cluster.pids().into_iter().enumerate() {
        let status = cluster.stop(node, libc::SIGTERM)?;
        let report = std::fs::read_to_string(dir.path().join(format!("leaks.{pid}"))).unwrap_or_default();
        if let Some(at) = report.find("ERROR: LeakSanitizer") {
            let advice = "for complete stacks, repeat the run with LSAN_OPTIONS=fast_unwind_on_malloc=0";
            return Err(format!("n{node} has lost memory; {advice}\n{}", &report[at..]).into());
        }
        if !status.success() || !report.contains("Processing thread") {
            let log = cluster.log_tail(node);
            return Err(format!(
                "n{node} ended ({status}) without a leak check; is liblsan0 installed?\n{report}{log}"
            )
            .into());
        }
        println!("n{node} has lost no memory");
    }
    Ok(())
}

fn check_trends(samples: &Samples) -> Result<()> {
    let mut growing = Vec::new();
    println!("| Daemon | Resource | Medians of the four quarters | Tolerance |\n|---|---|--:|--:|");
    for (node, series) in samples.iter().enumerate() {
        for (values, resource) in series.iter().zip(&RESOURCES) {
            let trend = Trend::of(values).ok_or("too few samples")?;
            let tolerance = (resource.tolerance)((values.len() * DELETED_PER_CYCLE) as f64 / 4.0);
            println!("| n{node} | {} | {:.1?} | {tolerance:.1} |", resource.name, trend.0);
            if trend.keeps_growing(tolerance) {
                growing.push(format!("{} of n{node}", resource.name));
            }
        }
    }
    if growing.is_empty() { Ok(()) } else { Err(format!("these keep growing: {}", growing.join(", ")).into()) }
}
