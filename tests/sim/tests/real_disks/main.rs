//! The real-disk twin of the simulator. A small cluster works on files, through the backends that production uses, and
//! every write and flush that they ask of the kernel is noted. Then all power is lost at moments of that story, just
//! behind flushes, where most must be there.
//!
//! Each disk then holds what a flush has covered, and of all later writes nothing, or any sectors. The cluster opens
//! again from these disks and takes the volume over. What it reads must be what the simulator's model allows (R7).
//!
//! The shard index of each node is lost with the power: it is made anew from the device. (The simulator has indexes
//! that are behind, and the metadata's files.)
//!
//! `XSAN_TEST_CUTS` says how many moments are tried, `XSAN_TEST_SEED` repeats a run's random choices; the order of I/O
//! is the machine's.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this test drives the real backends on the real machine, with its threads and files"
)]

mod cluster;
mod guests;
mod story;

use cluster::{Cluster, VOLUME, VOLUME_BYTES};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use story::{Flushes, Reported, Story};
use tokio::runtime::Handle;
use xsan_env::memory::{Keep, MemoryDisk};
use xsan_env::os_disk::{Backend, DiskOptions, IoDriver};
use xsan_env::{BufPool, Geometry, OsRuntime};
use xsan_node::{FjallIndex, MemoryIndex, ShardIndex};
use xsan_sim::Dice;
use xsan_sim::world::read_bytes;
use xsan_types::Scheme;

const DEVICE_BYTES: u64 = 64 << 20;
/// Owners that the volume has, one after the other; all but the last one crash.
const OWNERS: u64 = 3;

fn number_of(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")))
}

fn seed() -> u64 {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64;
    number_of("XSAN_TEST_SEED").unwrap_or_else(now)
}

/// A directory that goes with the test.
struct Place(PathBuf);

impl Place {
    fn new(name: &str) -> Self {
        // Tests that share a process may ask for the same name.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("xsan-real-disks-{}-{number}-{name}", std::process::id()));
        std::fs::create_dir_all(&path).expect("a directory for the test");
        Self(path)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// What happened to a cluster until it ended.
struct Recording {
    seed: u64,
    scheme: Scheme,
    story: Story,
    geometry: Geometry,
    /// When all disks were formatted.
    formatted: usize,
}

async fn record(seed: u64, backend: Backend, scheme: Scheme) -> Recording {
    let (env, place) = (OsRuntime::current(), Place::new(&format!("{backend:?}-{scheme}")));
    let driver = IoDriver::start(&env, &BufPool::new(0, 0), backend).expect("the machine has it");
    let story = Story::new(VOLUME, VOLUME_BYTES);
    let mut disks = Vec::new();
    for number in 0..scheme.width() {
        let options = DiskOptions::create(place.0.join(format!("device{number}")), DEVICE_BYTES);
        let disk = driver.open_witnessed(options, story.witness(number)).await.expect("a file");
        cluster::format(&env, number, &disk).await;
        let index = FjallIndex::open(&env, place.0.join(format!("index{number}"))).await.expect("a fresh index");
        disks.push((disk, Box::new(index) as Box<dyn ShardIndex>));
    }
    let (formatted, geometry) = (story.now(), disks[0].0.geometry());
    let cluster = Cluster::open(&env, scheme, disks, &story).await.expect("the nodes open");
    let mut dice = Dice::new(seed);
    for owner in 1..=OWNERS {
        let volume = cluster.take_over(Arc::new(story.clone())).await.expect("the volume is taken over");
        let image = read_bytes(&volume, 0, VOLUME_BYTES).await.expect("the volume reads");
        story.guest(Reported::Settled(Arc::new(image)));
        guests::run(&story, &volume, &mut dice, owner < OWNERS).await;
        if owner == OWNERS {
            volume.close().await.expect("handed over");
        }
    }
    cluster.kill().await;
    Recording { seed, scheme, story, geometry, formatted }
}

impl Recording {
    /// Moments to try: all that are just behind a flush, or as many of them as are wanted.
    fn cuts(&self, wanted: u64) -> Vec<usize> {
        let mut cuts: Vec<usize> = self.story.borders().into_iter().filter(|&at| at >= self.formatted).collect();
        let (events, flushes) = (self.story.now(), cuts.len());
        println!("seed {}: {events} events, {flushes} flushes, cuts behind at most {wanted}", self.seed);
        let mut dice = Dice::new(self.seed);
        while cuts.len() as u64 > wanted {
            cuts.swap_remove(dice.below(cuts.len() as u64) as usize);
        }
        cuts
    }

    /// All power is lost at a moment, and once more when the volume has been taken over.
    async fn survives(&self, cut: usize, flushes: Flushes, keep: Keep) -> Result<(), String> {
        let disk = |number: usize| {
            let keep = if let Keep::Seed(seed) = keep { Keep::Seed(seed ^ number as u64) } else { keep };
            self.story.disk(number, self.geometry, cut, flushes, keep)
        };
        let disks: Vec<MemoryDisk> = (0..self.scheme.width()).map(disk).collect();
        let registers = Arc::new(self.story.registers(cut, VOLUME, VOLUME_BYTES));
        let mut model = self.story.model(cut, VOLUME_BYTES);
        for boot in 1..=2 {
            let env = OsRuntime::with_boot_id(Handle::current(), boot).into_env();
            let open = |disk: &MemoryDisk| (disk.open(), Box::<MemoryIndex>::default() as Box<dyn ShardIndex>);
            let cluster = Cluster::open(&env, self.scheme, disks.iter().map(open).collect(), &*registers).await?;
            let volume = cluster.take_over(registers.clone()).await;
            let volume = volume.map_err(|error| format!("the volume does not open: {error}"))?;
            let image = read_bytes(&volume, 0, VOLUME_BYTES).await;
            let image = image.map_err(|error| format!("the volume does not read: {error}"))?;
            model.power_loss();
            model.settle(&image).map_err(|broken| format!("loss of power {boot}: {broken}"))?;
            volume.abandon();
            cluster.kill().await;
            disks.iter().for_each(|disk| disk.power_off(Keep::Nothing));
        }
        Ok(())
    }
}

async fn power_may_go_at_any_moment(backend: Backend, scheme: Scheme) {
    let began = Instant::now();
    let recording = record(seed(), backend, scheme).await;
    let recorded = began.elapsed();
    let cuts = recording.cuts(number_of("XSAN_TEST_CUTS").unwrap_or(40));
    assert!(cuts.len() > 20, "hardly anything was flushed");
    for &cut in &cuts {
        for keep in [Keep::Nothing, Keep::Seed(recording.seed ^ cut as u64)] {
            if let Err(broken) = recording.survives(cut, Flushes::Done, keep).await {
                panic!("seed {}, power is lost after event {cut}, {keep:?} of later writes: {broken}", recording.seed);
            }
        }
    }
    println!("{backend:?}, {scheme}: recorded in {recorded:?}, {} cuts, {:?} in all", cuts.len(), began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_flushed_through_io_uring_survives_a_loss_of_power_at_any_moment() {
    power_may_go_at_any_moment(Backend::Uring, Scheme::rs(4, 2).expect("a scheme")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_flushed_through_threads_survives_a_loss_of_power_at_any_moment() {
    power_may_go_at_any_moment(Backend::Threads, Scheme::rs(2, 1).expect("a scheme")).await;
}

/// All of this would be worth nothing if nobody noticed that the last flush of each disk was answered and not done.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_flush_of_each_disk_that_was_not_done_is_noticed() {
    let first = seed();
    // In some recordings every last flush was for what a later write says again.
    for seed in first..first + 5 {
        let recording = record(seed, Backend::Threads, Scheme::rs(2, 1).expect("a scheme")).await;
        for cut in recording.cuts(20) {
            if let Err(broken) = recording.survives(cut, Flushes::LastOneLost, Keep::Nothing).await {
                println!("seed {seed}: noticed after event {cut}: {broken}");
                return;
            }
        }
    }
    panic!("seeds from {first} on: nobody noticed that flushes were not done");
}
