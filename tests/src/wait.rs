//! Waiting on conditions, always with the same bound.

use crate::Outcome;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Bounds of the pause between two checks of a condition. Most checks run `xsan`, at 20 ms of CPU time each, so the pause grows
/// with the time already waited.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(700);

/// How long anything may take. It only ends a test that has failed, so it suits the slowest machine. The simulator tests how long things
/// take. It is shorter than the ten minutes after which a cluster gives up waiting for a host, so that timer satisfies no wait.
pub const PATIENCE: Duration = Duration::from_mins(5);

/// Repeats `check` until it succeeds, and returns its result.
///
/// # Panics
/// It did not within [`PATIENCE`]; the text says what was waited for and what `check` last saw.
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match check() {
            Ok(result) => return result,
            Err(seen) => assert!(began.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}; last seen: {seen}"),
        }
        // tidy-allow(sleep): the pause between two looks at a condition of another process
        std::thread::sleep((began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Runs a future that must end within [`PATIENCE`].
///
/// # Panics
/// It did not.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap_or_else(|_| panic!("{what}: not within {PATIENCE:?}"))
}

/// Waits for the end of a job with `xsan job wait`, which `run` executes.
///
/// # Panics
/// The job was not canceled, or the exit code does not say so.
pub fn for_canceled_job(run: impl Fn(&[&str]) -> Outcome, id: &str) {
    let waited = run(&["job", "wait", id]);
    assert_eq!((waited.code, waited.error_code().as_str()), (10, "closed"), "{waited:?}");
    let jobs = run(&["job", "history"]).json();
    let is_canceled = jobs.as_array().into_iter().flatten().any(|job| job["id"] == id && job["state"] == "canceled");
    assert!(is_canceled, "job {id}: {jobs}");
}

/// Waits until `status` has a problem with this code whose JSON has all `words`, and returns that JSON.
pub(crate) fn for_problem(status: impl Fn() -> Outcome, code: &str, words: &[&str]) -> String {
    eventually(&format!("{code} with {words:?}"), || {
        let outcome = status();
        let status: Value = serde_json::from_str(&outcome.stdout).map_err(|_| outcome.stderr)?;
        let problems = status["problems"].as_array().into_iter().flatten().filter(|it| it["code"] == code);
        let found = problems.map(Value::to_string).find(|text| words.iter().all(|word| text.contains(word)));
        found.ok_or_else(|| status["problems"].to_string())
    })
}
