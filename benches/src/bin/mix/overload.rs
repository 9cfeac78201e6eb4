//! Detects when the machine keeps a daemon from running. Such a host really does not respond, so its peers are right to say so.

use crate::world::{HOSTS, World};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A thread is starved if it waits for a CPU for this part of the time.
const STARVED_SHARE: f64 = 0.8;

pub struct Overload {
    /// How long each thread of the daemons had waited for a CPU at the last look.
    waited: BTreeMap<PathBuf, Duration>,
    looked: Instant,
}

impl Overload {
    pub fn new() -> Self {
        Self { waited: BTreeMap::new(), looked: Instant::now() }
    }

    /// Call it about once a second.
    pub fn look(&mut self, world: &World) {
        let threads = (0..HOSTS).filter_map(|host| std::fs::read_dir(format!("/proc/{}/task", world.pid(host))).ok());
        let waited: BTreeMap<_, _> = threads.flatten().filter_map(|thread| waited(thread.ok()?.path())).collect();
        let interval = std::mem::replace(&mut self.looked, Instant::now()).elapsed();
        let is_starved = |(thread, now): (&PathBuf, &Duration)| {
            self.waited.get(thread).is_some_and(|before| now.saturating_sub(*before) > interval.mul_f64(STARVED_SHARE))
        };
        if waited.iter().any(is_starved) {
            world.set_overloaded(interval);
        }
        self.waited = waited;
    }
}

/// `None` if the thread has ended, or is meant to run at a low priority.
fn waited(thread: PathBuf) -> Option<(PathBuf, Duration)> {
    let read = |name| std::fs::read_to_string(thread.join(name)).ok();
    read("comm").filter(|name| name.trim() != "xsan-behind")?;
    let nanos = read("schedstat")?.split_whitespace().nth(1)?.parse().ok()?;
    Some((thread, Duration::from_nanos(nanos)))
}
