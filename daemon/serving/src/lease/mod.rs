//! Stops an operation whose host has been frozen or cut off for so long that the others no longer expect it to act.

mod contact;

pub use self::contact::while_awaited;
use futures::FutureExt;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use xsan_cluster::{ClusterError, refused};
use xsan_env::{Env, Moment};
use xsan_types::ErrorKind;

/// Several renewals can fail, or be slow, before a lease expires.
const RENEWALS_PER_TERM: u32 = 6;

/// Runs `operation` until `term` after `start`, or after the start of the last `renew` that returned true in time.
///
/// # Errors
/// The lease has expired, and the operation was dropped; those of `operation`.
pub async fn while_renewed<T, R: Future<Output = bool>>(
    env: &Env,
    start: Moment,
    term: Duration,
    renew: impl Fn() -> R,
    operation: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let (mut operation, mut expiry, mut attempted) = (Box::pin(operation), start.after(term), start);
    loop {
        let renewal = async {
            env.sleep(attempted.after(term / RENEWALS_PER_TERM).since(env.now())).await;
            attempted = env.now();
            env.timeout(expiry.since(attempted), renew()).await == Some(true)
        };
        // The clock is read before every step. After a freeze, a response could wake the operation before a timer fires.
        let step = unless(|| (env.now() >= expiry).then(|| expired(term)), &mut operation);
        let is_renewed = tokio::select! {
            biased;
            outcome = step => return outcome,
            is_renewed = renewal => is_renewed,
        };
        if is_renewed && attempted < expiry {
            expiry = attempted.after(term);
        }
    }
}

/// Runs `operation`, and checks `is_awaited` before every step.
///
/// # Errors
/// The operation was dropped; those of `operation`.
pub fn until_abandoned<T>(
    is_awaited: impl Fn() -> bool,
    operation: impl Future<Output = Result<T, ClusterError>>,
) -> impl Future<Output = Result<T, ClusterError>> {
    unless(move || (!is_awaited()).then(abandoned), Box::pin(operation))
}

/// Runs `operation`, and checks before every step that there is no `obstacle`.
pub(crate) fn unless<T>(
    obstacle: impl Fn() -> Option<ClusterError>,
    mut operation: impl Future<Output = Result<T, ClusterError>> + Unpin,
) -> impl Future<Output = Result<T, ClusterError>> {
    poll_fn(move |cx| obstacle().map_or_else(|| operation.poll_unpin(cx), |error| Poll::Ready(Err(error))))
}

fn abandoned() -> ClusterError {
    stopped("its caller has left")
}

fn expired(term: Duration) -> ClusterError {
    stopped(&format!("this host was stalled or had no quorum for {} s", term.as_secs()))
}

pub(crate) fn stopped(reason: &str) -> ClusterError {
    refused(
        ErrorKind::Unavailable,
        format!("the operation was stopped, because {reason}; its last step may still take effect"),
        "check `xsan health` and the volume, and repeat the command if it is still needed",
    )
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime, and a freeze blocks its thread")]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use xsan_env::OsRuntime;

    const TERM: Duration = Duration::from_millis(60);

    #[tokio::test]
    async fn an_operation_takes_no_further_step_after_a_freeze() {
        let operation = async {
            // tidy-allow(sleep): this is the freeze
            std::thread::sleep(TERM);
            tokio::task::yield_now().await;
            Ok(())
        };
        let env = OsRuntime::current();
        assert!(while_renewed(&env, env.now(), TERM, || ready(true), operation).await.is_err());
    }

    #[tokio::test]
    async fn an_operation_ends_if_renewals_fail_or_hang() {
        let env = OsRuntime::current();
        assert!(while_renewed::<(), _>(&env, env.now(), TERM, || ready(false), pending()).await.is_err());
        assert!(while_renewed::<(), _>(&env, env.now(), TERM, pending, pending()).await.is_err());
    }

    #[tokio::test]
    async fn renewals_let_an_operation_outlast_the_term() {
        let env = OsRuntime::current();
        // A loaded machine can stall the test, so the term grows.
        for term in (0..8).map(|attempt| TERM * (1 << attempt)) {
            let operation = async {
                env.sleep(2 * term).await;
                Ok(())
            };
            if while_renewed(&env, env.now(), term, || ready(true), operation).await.is_ok() {
                return;
            }
        }
        panic!("the lease always expires");
    }
}
