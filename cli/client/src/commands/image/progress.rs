//! How far long work is: on a terminal, and nowhere else.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_bench_client::progress::show;
use xsan_env::os;
use xsan_types::format_bytes;

const REPORT_EVERY: Duration = Duration::from_millis(500);

pub(in crate::commands) struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// `total` is in bytes, or 0 if it is unknown.
    pub fn new(total: u64) -> Self {
        Self { done: AtomicU64::new(0), total: AtomicU64::new(total) }
    }

    pub fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    /// Shows the progress while the work lasts.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = self.report() => never,
            done = work => done,
        }
    }

    async fn report(&self) -> ! {
        let env = os::OsRuntime::current();
        let (mut began, mut last) = (env.now(), 0);
        let _cleared = DropGuard::new((), |()| show(""));
        loop {
            env.sleep(REPORT_EVERY).await;
            let (done, total) = (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed));
            if done < std::mem::replace(&mut last, done) {
                // A new step has a rate of its own.
                began = env.now();
                continue;
            }
            show(&sentence(done, total, env.now().since(began)));
        }
    }
}

fn sentence(done: u64, total: u64, time: Duration) -> String {
    let rate = (done as f64 / time.as_secs_f64().max(0.001)) as u64;
    let (so_far, speed) = (format_bytes(done), format_bytes(rate));
    match total {
        0 => format!("{so_far} done, {speed}/s"),
        _ => {
            let left = total.saturating_sub(done).checked_div(rate);
            let left = left.map_or_else(String::new, |seconds| format!(", {seconds} s left"));
            format!("{so_far} of {} done, {speed}/s{left}", format_bytes(total))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_rate() {
        let (gib, seconds) = (1 << 30, Duration::from_secs(4));
        assert_eq!(sentence(gib, 3 * gib, seconds), "1 GiB of 3 GiB done, 256 MiB/s, 8 s left");
        assert_eq!(sentence(gib, 0, seconds), "1 GiB done, 256 MiB/s");
        assert_eq!(sentence(0, gib, seconds), "0 B of 1 GiB done, 0 B/s");
    }
}
