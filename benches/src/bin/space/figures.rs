//! What the run measures.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use xsan_benches::process::Result;
use xsan_types::BLOCK_BYTES;

const COUNTERS: [&str; 3] = ["xsan_volume_copied_bytes_total", "xsan_pool_reads_total", "xsan_pool_shard_reads_total"];

/// The number of operations of one kind, and the longest.
#[derive(Default)]
pub struct Timings {
    count: AtomicU64,
    longest_millis: AtomicU64,
}

impl Timings {
    pub fn record(&self, count: u64, began: Instant) {
        self.count.fetch_add(count, Relaxed);
        self.longest_millis.fetch_max(began.elapsed().as_millis() as u64, Relaxed);
    }

    /// Describes and resets them.
    pub fn take(&self) -> String {
        format!("{}, the longest {} ms", self.count.swap(0, Relaxed), self.longest_millis.swap(0, Relaxed))
    }
}

/// The growth of [`COUNTERS`] since each host's first sample. They restart with a daemon, and when a volume moves.
#[derive(Default)]
pub struct Counters {
    last: BTreeMap<usize, BTreeMap<String, f64>>,
    sums: [f64; 3],
}

impl Counters {
    pub fn sample(&mut self, host: usize, dir: &Path) -> Result<()> {
        let (mut socket, mut text) = (UnixStream::connect(dir.join("admin.sock"))?, String::new());
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        socket.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
        socket.read_to_string(&mut text)?;
        let mut now = BTreeMap::new();
        for line in text.lines() {
            let Some(counter) = COUNTERS.into_iter().position(|name| line.starts_with(name)) else { continue };
            let (series, value) = line.rsplit_once(' ').ok_or("a metric has no value")?;
            let value: f64 = value.parse()?;
            if let Some(last) = self.last.get(&host) {
                self.sums[counter] += value - last.get(series).copied().filter(|&old| old <= value).unwrap_or(0.0);
            }
            now.insert(series.to_owned(), value);
        }
        if !now.is_empty() {
            self.last.insert(host, now);
        }
        Ok(())
    }

    pub fn print(&self) {
        let [bytes, pool_reads, device_reads] = self.sums;
        let blocks = bytes / BLOCK_BYTES as f64;
        println!("copied blocks: {blocks:.0}");
        if blocks > 0.0 {
            println!(
                "reads per copied block: {:.3} of the pool, {:.3} of devices",
                pool_reads / blocks,
                device_reads / blocks
            );
        }
    }
}

/// Prints the progress of a phase every 15 seconds.
pub struct Progress {
    phase: &'static str,
    began: Instant,
    printed: Instant,
}

impl Progress {
    pub fn new(phase: &'static str) -> Self {
        println!("{phase}");
        Self { phase, began: Instant::now(), printed: Instant::now() }
    }

    pub fn show(&mut self, done: u64, total: u64) {
        if self.printed.elapsed() >= Duration::from_secs(15) {
            let share = (done as f64 / total as f64).min(1.0);
            let left = self.began.elapsed().as_secs_f64() * (1.0 - share) / share;
            println!("{}: {:.0} %, {left:.0} s left", self.phase, 100.0 * share);
            self.printed = Instant::now();
        }
    }
}
