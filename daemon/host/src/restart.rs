//! Predicts whether this host's daemon would start again (docs/design/hosts.md#restarts-and-new-addresses).
//! The cluster key has its own check, in `xsan_keys`.

mod obstacles;

pub(crate) use obstacles::Running;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_cluster::report::{Obstacle, StartReport};
use xsan_env::{Env, Moment};

/// A file system that hangs must not keep the host from reporting.
const WAIT_FOR: Duration = Duration::from_millis(200);
/// A check that takes this long would block a start too.
const HANGS_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
struct State {
    running_since: Option<Moment>,
    /// When the last finished check began, and its result.
    last: Option<(Moment, StartReport)>,
}

/// Runs one check at a time, and only on request.
#[derive(Default)]
pub(crate) struct RestartCheck(Arc<watch::Sender<State>>);

impl RestartCheck {
    /// The result of a new check, or of the previous one if that is slow.
    pub async fn report(&self, env: &Env, running: Running) -> StartReport {
        let begin = |state: &mut State| {
            let is_idle = state.running_since.is_none();
            state.running_since.get_or_insert(env.now());
            is_idle
        };
        if self.0.send_if_modified(begin) {
            let (state, runtime, began) = (Arc::clone(&self.0), env.clone(), env.now());
            drop(env.spawn("restart check", async move {
                let report = runtime.blocking(move || running.examine()).await;
                state.send_replace(State { running_since: None, last: Some((began, report)) });
            }));
        }
        let mut changes = self.0.subscribe();
        let finished = async { changes.wait_for(|state| state.running_since.is_none()).await.is_ok() };
        env.timeout(WAIT_FOR, finished).await;
        let state = self.0.borrow();
        if state.running_since.is_none_or(|since| env.now().since(since) < HANGS_AFTER) {
            let Some((began, report)) = &state.last else {
                return StartReport { age_millis: u64::MAX, ..StartReport::default() };
            };
            let age_millis = u64::try_from(env.now().since(*began).as_millis()).unwrap_or(u64::MAX);
            return StartReport { age_millis, ..report.clone() };
        }
        let obstacle = Obstacle {
            cause: "reading its settings, its directory or its HTTPS certificate does not finish".to_owned(),
            remedy: "check the file systems that hold them".to_owned(),
        };
        StartReport { obstacles: vec![obstacle], ..StartReport::default() }
    }
}
