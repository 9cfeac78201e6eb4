//! Explains a wait that may be due to an interrupted recovery.

use super::Progress;
use std::time::Duration;
use xsan_env::Env;

/// A wait that takes longer is explained.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// Runs `work`, and shows `reason` once if that takes long.
pub async fn explain_wait<T>(
    env: &Env,
    work: impl Future<Output = T>,
    progress: Progress<'_>,
    reason: impl FnOnce() -> String,
) -> T {
    let mut work = std::pin::pin!(work);
    if let Some(result) = env.timeout(EXPLAIN_AFTER, &mut work).await {
        return result;
    }
    progress(&reason());
    work.await
}
