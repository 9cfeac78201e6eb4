//! Pauses a request after an outage of its host, until that knows whether the caller still waits (docs/design/management.md#delayed-requests).

use super::{abandoned, expired};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::{Env, Moment};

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
            // The check must not delay the end of the operation.
            let left = contact.confirmed.after(OUTAGE_MAX).since(env.now());
            let timeout = if left.is_zero() { OUTAGE_MIN } else { left.min(OUTAGE_MIN) };
            env.timeout(timeout, has_quorum()).await == Some(true)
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

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]
mod tests {
    use super::*;
    use xsan_env::OsRuntime;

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
}
