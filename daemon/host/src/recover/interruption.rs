//! Recognizes a recovery that was interrupted, and tells the operator what to do about it.

use super::Progress;
use crate::join::identity;
use std::path::Path;
use std::time::Duration;
use xsan_env::Env;

/// What the operator does after a recovery was interrupted on any host.
pub const REPEAT: &str = "stop the daemon on every host, then run `xsan cluster recover` again on all of them. \
                          Do not wipe any disk (docs/recover/quorum.md)";
/// This file exists in a node directory while a recovery replaces its replica and its identity.
pub(super) const MARKER: &str = "recovering";
/// A wait that takes longer is explained.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// Whether a recovery has left this node directory without an identity.
#[must_use]
pub fn is_interrupted(dir: &Path) -> bool {
    dir.join(MARKER).exists() && !dir.join(identity::FILE).exists()
}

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
