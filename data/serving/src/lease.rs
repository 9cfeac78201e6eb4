//! Stops an operation whose host has been frozen or cut off for so long that the others no longer expect it to act.

use futures::FutureExt;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::{Env, Moment};
use xsan_types::ErrorKind;

/// Several renewals can fail, or be slow, before a lease expires.
const RENEWALS_PER_TERM: u32 = 6;
/// The pause before each check of the quorum.
const CHECK_AFTER: Duration = Duration::from_millis(100);
/// A host that has not confirmed its quorum for this long was frozen or cut off.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
/// A longer outage ends an operation that has begun, so that its last step is not repeated. Its host is marked down by then.
const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// How long an operation waits for a stable quorum. A command of the metadata waits just as long.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// TCP's first retransmission timeout in a local network.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(250);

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

/// Decides when a host can rely on the state of its caller's connection.
///
/// The packet that closes a connection is lost during an outage. TCP doubles the time between its retransmissions, so it can
/// arrive as long after the outage as that has lasted.
#[derive(Clone, Copy)]
struct Contact {
    /// The last successful check of the quorum.
    confirmed: Moment,
    /// The last such check at which no retransmission could be outstanding.
    settled: Moment,
    /// When the last outage is settled.
    resumes: Option<Moment>,
}

impl Contact {
    fn new(start: Moment) -> Self {
        Self { confirmed: start, settled: start, resumes: None }
    }

    fn confirm(&mut self, now: Moment) {
        if now.since(self.confirmed) >= OUTAGE_MIN {
            self.resumes = Some(now.after(now.since(self.settled) + RETRANSMIT_AFTER));
        }
        self.confirmed = now;
        if self.resumes.is_none_or(|resumes| now >= resumes) {
            self.settled = now;
        }
    }

    fn is_settled(self, now: Moment) -> bool {
        now.since(self.settled) < OUTAGE_MIN
    }

    fn was_interrupted(self, now: Moment) -> bool {
        self.resumes.is_some() || !self.is_settled(now)
    }

    fn is_lost(self, now: Moment) -> bool {
        now.since(self.confirmed) >= OUTAGE_MIN && now.since(self.settled) >= WAIT_MAX
    }
}

/// Runs `operation`, which was requested at `start`. After this host has been frozen or without a quorum, the operation pauses
/// until `is_awaited` is reliable again, and continues only as long as that is true.
///
/// # Errors
/// The operation was dropped; those of `operation`.
pub async fn while_awaited<T, Q: Future<Output = bool>>(
    env: &Env,
    start: Moment,
    is_awaited: impl Fn() -> bool,
    has_quorum: impl Fn() -> Q,
    operation: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let (mut operation, mut contact, entered) = (Box::pin(operation), Contact::new(start), env.now());
    let mut has_begun = false;
    loop {
        let step = poll_fn(|cx| match env.now() {
            now if contact.was_interrupted(now) && !is_awaited() => Poll::Ready(Err(abandoned())),
            // The time before `entered` may have been ordinary work.
            now if contact.is_lost(now) && now.since(entered) >= OUTAGE_MIN => Poll::Ready(Err(expired(WAIT_MAX))),
            now if has_begun && now.since(contact.confirmed) >= OUTAGE_MAX => Poll::Ready(Err(expired(OUTAGE_MAX))),
            now if contact.is_settled(now) => {
                has_begun = true;
                operation.as_mut().poll(cx)
            }
            _ => Poll::Pending,
        });
        let check = async {
            env.sleep(CHECK_AFTER).await;
            env.timeout(OUTAGE_MIN, has_quorum()).await == Some(true)
        };
        let is_confirmed = tokio::select! {
            biased;
            outcome = step => return outcome,
            is_confirmed = check => is_confirmed,
        };
        if is_confirmed {
            contact.confirm(env.now());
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
    ClusterError::Refused {
        kind: ErrorKind::Unavailable,
        message: format!("the operation was stopped, because {reason}; its last step may still take effect"),
        next_step: "check `xsan health` and the volume, and repeat the command if it is still needed".to_owned(),
    }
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
    async fn outages_in_close_succession_count_as_one() {
        let start = OsRuntime::current().now();
        let (mut contact, at) = (Contact::new(start), |tenths| start.after(CHECK_AFTER * tenths));
        for tenths in (20..30).chain(60..150) {
            contact.confirm(at(tenths));
            assert_eq!(contact.is_settled(at(tenths)), tenths > 122, "at {tenths}");
            assert_eq!(contact.is_lost(at(tenths + 10)), (90..=122).contains(&tenths), "at {tenths}");
            assert!(!contact.is_lost(at(tenths)));
        }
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
