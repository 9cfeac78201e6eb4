//! Checks that the memory and the threads of the daemons are bounded, do not keep growing, and fall when the load ends.

use crate::world::World;
use std::time::{Duration, Instant};
use xsan_benches::process::Result;
use xsan_benches::trend::Trend;
use xsan_benches::usage::{MEMORY, Resource, THREADS};

const BUDGET_MIB: f64 = 128.0;
/// In a shorter run, the amount of data is still growing.
const TREND_AFTER: Duration = Duration::from_secs(600);

/// The bounds below depend on them.
pub fn settings() -> [String; 2] {
    [format!("memory_budget=\"{BUDGET_MIB}MiB\""), "workers=2".into()]
}

struct Bound {
    resource: Resource,
    /// The most that the load may add to a new daemon.
    under_load: f64,
    /// The most that may remain of that.
    afterwards: f64,
}

fn bounds() -> [Bound; 2] {
    // The threads for computing and for the kernel's disk I/O depend on the machine.
    let cpus = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    [
        // The budget, and what docs/plan/hardware.md lists outside it: spare buffers, requests in flight and the allocator's arenas.
        Bound { resource: MEMORY, under_load: BUDGET_MIB + 192.0, afterwards: 96.0 },
        Bound { resource: THREADS, under_load: 64.0 + 10.0 * cpus, afterwards: 16.0 },
    ]
}

/// One resource of one daemon.
struct Series {
    host: usize,
    bound: Bound,
    at_start: f64,
    samples: Vec<f64>,
}

impl Series {
    fn measure(&self, world: &World) -> Result<f64> {
        (self.bound.resource.measure)(world.pid(self.host), world.host_dir(self.host))
    }
}

pub struct Resources {
    began: Instant,
    lasted: Duration,
    series: Vec<Series>,
}

impl Resources {
    pub fn new(world: &World) -> Result<Self> {
        let mut series = Vec::new();
        for (host, bound) in (0..world.lasting_hosts()).flat_map(|host| bounds().map(|bound| (host, bound))) {
            let new = Series { host, bound, at_start: 0.0, samples: Vec::new() };
            series.push(Series { at_start: new.measure(world)?, ..new });
        }
        Ok(Self { began: Instant::now(), lasted: Duration::ZERO, series })
    }

    pub fn sample(&mut self, world: &World) -> Result<()> {
        self.lasted = self.began.elapsed();
        for series in &mut self.series {
            series.samples.push(series.measure(world)?);
        }
        Ok(())
    }

    /// Call it when the cluster is idle.
    pub fn check(&self, world: &World) -> Result<()> {
        world.check()?;
        let fallen = world.wait_for("resources to be released", || {
            for series in &self.series {
                let now = series.measure(world)?;
                if now > series.at_start + series.bound.afterwards {
                    return Ok(Some(format!("{} of n{}: {now:.0}", series.bound.resource.name, series.host)));
                }
            }
            Ok(None)
        });
        println!(
            "| Daemon | Resource | At the start | Medians of the four quarters | Peak | Idle |\n|---|---|--:|--:|--:|--:|"
        );
        for series @ Series { host, bound, at_start, samples } in &self.series {
            let (name, trend) = (bound.resource.name, Trend::of(samples));
            let (peak, idle) = (samples.iter().copied().fold(0.0, f64::max), series.measure(world)?);
            let medians = trend.map(|trend| format!("{:.0?}", trend.0)).unwrap_or_default();
            println!("| n{host} | {name} | {at_start:.0} | {medians} | {peak:.0} | {idle:.0} |");
            if peak > at_start + bound.under_load {
                world.report("resources", &format!("{name} of n{host} rose from {at_start:.0} to {peak:.0}"));
            }
            let tolerance = (bound.resource.tolerance)(0.0);
            if self.lasted >= TREND_AFTER && trend.is_some_and(|trend| trend.keeps_growing(tolerance)) {
                world.report("resources", &format!("{name} of n{host} keeps growing: {medians}"));
            }
        }
        fallen
    }
}
