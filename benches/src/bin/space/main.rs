//! A volume with a large index and many small ones, under load in a pool that is 80 % full (benches/README.md).
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it drives real processes")]

mod figures;
mod guest;

use clap::Parser;
use figures::{Counters, Progress, Timings};
use guest::Guest;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};
use xsan_benches::ballast::{BATCH_BLOCKS, COMPRESSED_BLOCK_BYTES, Content, pieces};
use xsan_benches::cluster::{Cluster, Program, number};
use xsan_benches::process::{self, Result, Scratch};
use xsan_benches::usage::peak_resident_mib;
use xsan_types::{BLOCK_BYTES, Random};

const HOSTS: usize = 3;
const FAILING_HOST: usize = 2;
const LARGE: &str = "large";
const SMALL_VOLUMES: usize = 40;
const NEEDED_SHARE: f64 = 0.8;
/// The time between the commands of one thread.
const COMMAND_INTERVAL: Duration = Duration::from_secs(20);
/// Long enough for a failover, or for the pool's figures to become accurate.
const SETTLING: Duration = Duration::from_secs(25);

/// Overwrite, trim, snapshot and migrate volumes in a pool that is 80 % full, with one of three hosts down for a third of the time.
/// Fail on a failed request or a wrong byte.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    program: Program,
    /// Directory for the devices and daemons. What is created there is removed afterwards, except the logs of a failed run.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Size of the large volume. The disks take 8 % of this, and at least 3 GiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..))]
    gib: u64,
    /// Duration of the load, without filling and verifying.
    #[arg(long, default_value_t = 1800)]
    seconds: u64,
    /// Memory budget of each daemon.
    #[arg(long, default_value_t = 1024)]
    budget_mib: u64,
}

#[derive(Default)]
struct Shared {
    program: PathBuf,
    dirs: Vec<PathBuf>,
    has_failed: AtomicBool,
    is_over: AtomicBool,
    /// Keeps commands apart from the failover, which would otherwise determine their longest duration.
    calm: RwLock<()>,
    writes: Timings,
    snapshots: Timings,
    migrations: Timings,
}

impl Shared {
    fn xsan(&self, host: usize, words: &str) -> Result<()> {
        process::run(xsan_launcher::client(&self.program, &self.dirs[host]).args(words.split_whitespace())).map(drop)
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| space(options))
}

fn space(mut options: Options) -> Result<()> {
    let dir = Scratch::create(&options.dir, "xsan-space")?;
    let blocks = (options.gib << 30) / BLOCK_BYTES;
    // The large volume then needs about 40 % of the usable space.
    let disk_bytes = (blocks * COMPRESSED_BLOCK_BYTES * 4 / 3).next_multiple_of(1 << 20).max(1 << 30);
    let disks = (0..HOSTS).map(|host| dir.sparse_file(&format!("disk{host}.img"), disk_bytes));
    options.program.settings.push(format!("memory_budget=\"{}MiB\"", options.budget_mib));
    let mut cluster = Cluster::start(&options.program, dir.path(), &disks.collect::<Result<Vec<_>>>()?, "--ec 2+1")?;
    if let Err(error) = run(&options, &mut cluster, blocks) {
        let logs = options.dir.join(format!("xsan-space-logs-{}", std::process::id()));
        let saved = std::fs::create_dir_all(&logs).and_then(|()| {
            (0..HOSTS).try_for_each(|host| {
                std::fs::copy(cluster.dir(host).join("xsan.log"), logs.join(format!("n{host}.log"))).map(drop)
            })
        });
        if saved.is_ok() {
            println!("the logs are in {}", logs.display());
        }
        return Err(error);
    }
    println!("no request failed, and all data is correct");
    Ok(())
}

fn run(options: &Options, cluster: &mut Cluster, blocks: u64) -> Result<()> {
    let dirs = (0..HOSTS).map(|host| cluster.dir(host)).collect();
    let shared = &Shared { program: options.program.path.clone(), dirs, ..Shared::default() };
    let (mut random, mut counters, mut peaks) = (Random::hashed(1), Counters::default(), [0.0; HOSTS]);
    let mut guests = fill(shared, cluster, blocks, &mut random)?;
    println!("writes of the fill: {}", shared.writes.take());

    let (large, small) = guests.split_at_mut(1);
    let loaded = std::thread::scope(|scope| -> Result<()> {
        let mut threads = Vec::new();
        for group in small.chunks_mut(SMALL_VOLUMES / 2).chain([large]) {
            let own = random.fork();
            threads.push(scope.spawn(move || {
                let result = load(shared, group, own).map_err(|error| error.to_string());
                shared.is_over.store(true, Relaxed);
                result
            }));
        }
        let operated = operate(shared, cluster, options.seconds, &mut counters, &mut peaks);
        shared.is_over.store(true, Relaxed);
        for thread in threads {
            thread.join().map_err(|_| "a guest panicked")??;
        }
        operated
    });
    let verified = loaded.and_then(|()| sweep("verifying", &mut guests, Guest::verify));

    println!("writes and trims: {}", shared.writes.take());
    println!("snapshots of the large volume: {}", shared.snapshots.take());
    println!("migration pauses: {}", shared.migrations.take());
    counters.print();
    record_peaks(cluster, &mut peaks);
    for (host, peak) in peaks.iter().enumerate() {
        println!("peak RSS of n{host}: {peak:.0} MiB, with a budget of {} MiB", options.budget_mib);
    }
    verified?;
    cluster.check_running()?;
    needed_and_usable(cluster).map(drop)
}

/// Creates and fills all volumes. The large one is the first.
fn fill<'a>(shared: &'a Shared, cluster: &Cluster, blocks: u64, random: &mut Random) -> Result<Vec<Guest<'a>>> {
    shared.xsan(0, "policy create compressed --compress")?;
    let content = Content::new(blocks, true, random);
    let mut guests = vec![Guest::create(shared, LARGE.to_owned(), "--policy compressed", 0, content)?];
    sweep("filling the large volume", &mut guests, Guest::fill)?;
    let (needed, usable) = needed_and_usable(cluster)?;
    let each = (NEEDED_SHARE * usable - needed) as u64 / BLOCK_BYTES / SMALL_VOLUMES as u64;
    if each == 0 {
        return Err("the large volume leaves no space for the small ones".into());
    }
    for index in 0..SMALL_VOLUMES {
        guests.push(Guest::create(
            shared,
            format!("small{index}"),
            "",
            index % HOSTS,
            Content::new(each, false, random),
        )?);
    }
    sweep("filling the small volumes", &mut guests[1..], Guest::fill)?;
    needed_and_usable(cluster)?;
    Ok(guests)
}

/// Prints and returns the pool's own figures, because only it knows the size of compressed data and of the index.
fn needed_and_usable(cluster: &Cluster) -> Result<(f64, f64)> {
    process::pause(SETTLING)?;
    process::retry(60, || {
        let pools = cluster.xsan(0, "pool list")?;
        let usable = number(&pools[0], "usable_bytes")?;
        let needed = usable - number(&pools[0], "free_bytes")?;
        println!("needed: {:.1} % of {} MiB", 100.0 * needed / usable, (usable as u64) >> 20);
        Ok((needed, usable))
    })
}

/// Visits all blocks of these volumes in order.
fn sweep<'a>(
    phase: &'static str,
    guests: &mut [Guest<'a>],
    visit: impl Fn(&mut Guest<'a>, Range<u64>) -> Result<()>,
) -> Result<()> {
    let total: u64 = guests.iter().map(|guest| guest.content.blocks).sum();
    let (mut progress, mut done) = (Progress::new(phase), 0);
    for guest in guests {
        for batch in pieces(0..guest.content.blocks, 2 * BATCH_BLOCKS) {
            done += batch.end - batch.start;
            visit(guest, batch)?;
            progress.show(done, total);
        }
    }
    Ok(())
}

/// These volumes have one snapshot among them, so that it adds little to the needed data.
fn load(shared: &Shared, guests: &mut [Guest<'_>], mut random: Random) -> Result<()> {
    let (mut last_command, mut turn, mut snapshot) = (Instant::now(), 0_u64, None::<String>);
    while !shared.is_over.load(Relaxed) {
        let index = random.index(guests.len());
        let guest = &mut guests[index];
        guest.step(&mut random)?;
        if last_command.elapsed() < COMMAND_INTERVAL {
            continue;
        }
        let Ok(_calm) = shared.calm.try_read() else { continue };
        if guest.name == LARGE && turn % 3 == 1 {
            guest.migrate()?;
        } else {
            let began = Instant::now();
            shared.xsan(0, &format!("snapshot create {} --name s{turn}", guest.name))?;
            if guest.name == LARGE {
                shared.snapshots.record(1, began);
            }
            if let Some(old) = snapshot.replace(format!("{}@s{turn}", guest.name)) {
                shared.xsan(0, &format!("snapshot delete {old} --yes"))?;
            }
        }
        (last_command, turn) = (Instant::now(), turn + 1);
    }
    Ok(())
}

/// Samples the daemons, and keeps one of them down for the second third of the time.
fn operate(
    shared: &Shared,
    cluster: &mut Cluster,
    seconds: u64,
    counters: &mut Counters,
    peaks: &mut [f64],
) -> Result<()> {
    let (began, mut progress) = (Instant::now(), Progress::new("load"));
    for third in 1..=3 {
        if third == 2 {
            let _failover = shared.calm.write().unwrap_or_else(PoisonError::into_inner);
            println!("n{FAILING_HOST} is killed");
            record_peaks(cluster, peaks);
            shared.has_failed.store(true, Relaxed);
            cluster.stop(FAILING_HOST, libc::SIGKILL)?;
            process::pause(SETTLING)?;
        } else if third == 3 {
            println!("n{FAILING_HOST} returns");
            cluster.start_again(FAILING_HOST)?;
        }
        while began.elapsed().as_secs() < seconds * third / 3 {
            if shared.is_over.load(Relaxed) {
                return Ok(());
            }
            for host in (0..HOSTS).filter(|&host| third != 2 || host != FAILING_HOST) {
                counters.sample(host, &shared.dirs[host])?;
            }
            process::pause(Duration::from_secs(2))?;
            progress.show(began.elapsed().as_secs(), seconds);
        }
    }
    Ok(())
}

/// A daemon that has ended keeps its earlier peak.
fn record_peaks(cluster: &Cluster, peaks: &mut [f64]) {
    for (peak, pid) in peaks.iter_mut().zip(cluster.pids()) {
        *peak = f64::max(*peak, peak_resident_mib(pid).unwrap_or(0.0));
    }
}
