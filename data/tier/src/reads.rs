//! Whether reads from the bucket succeed. Only requests to the bucket count: a read from the cache says nothing about it.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::time::Duration;
use xsan_env::{Env, Moment, Mutex};

/// Waiting reads are reported after this time without any response.
pub const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// A guest repeats a read that has failed or timed out, so nobody waits for one that is older.
const FAILED_READ_COUNTS_FOR: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(crate) struct Reads(Mutex<State>);

#[derive(Default)]
struct State {
    started: u64,
    /// The start of each running read, oldest first.
    pending: BTreeMap<u64, Moment>,
    succeeded_at: Moment,
    failed_at: Moment,
    /// Since when reads have failed, and the last error.
    failure: Option<(Moment, String)>,
}

impl State {
    fn failure(&self, now: Moment) -> Option<(Moment, String)> {
        self.failure.clone().filter(|_| now.since(self.failed_at) <= FAILED_READ_COUNTS_FOR)
    }
}

impl Reads {
    pub(crate) async fn track<T>(&self, env: &Env, read: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let started_at = env.now();
        let pending = {
            let mut state = self.0.lock();
            let number = state.started;
            state.started += 1;
            state.pending.insert(number, started_at);
            // Also when the read is cancelled.
            DropGuard::new(number, |number| _ = self.0.lock().pending.remove(&number))
        };
        let result = read.await;
        drop(pending);
        let mut state = self.0.lock();
        let since = state.failure(env.now()).map_or(started_at, |(since, _)| since);
        match &result {
            Ok(_) => (state.succeeded_at, state.failure) = (env.now(), None),
            Err(error) => (state.failed_at, state.failure) = (env.now(), Some((since, error.clone()))),
        }
        result
    }

    pub(crate) fn trouble(&self, now: Moment) -> Option<(Moment, String)> {
        let state = self.0.lock();
        state.failure(now).or_else(|| {
            let since = state.succeeded_at.max(*state.pending.values().next()?);
            (now.since(since) >= REPORTED_AFTER).then(|| (since, crate::no_response(now.since(since))))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_read_that_nobody_repeats_is_no_longer_a_trouble() {
        let (began, second) = (Moment::default(), Duration::from_secs(1));
        let reads = Reads(Mutex::new(State { failure: Some((began, "503".into())), ..State::default() }));
        let is_troubled = |after| reads.trouble(began.after(after)).is_some();
        assert_eq!([second, FAILED_READ_COUNTS_FOR + second].map(is_troubled), [true, false]);
    }
}
