//! A result that requests share, so that its cost does not grow with the number of clients.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use xsan_env::{Env, Moment};

/// The newest result of a fetch. At most one fetch is in flight, and nothing is fetched unless a request needs it.
pub struct Shared<T> {
    /// The waiters are bounded by the connections of the admin API.
    latest: Mutex<Option<Fetched<T>>>,
}

struct Fetched<T> {
    value: Arc<T>,
    version: u64,
    began: Moment,
    ended: Moment,
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self { latest: Mutex::new(None) }
    }
}

impl<T> Shared<T> {
    /// Returns the last result, unless it is older than `max_age` or was fetched for a lower `version`. `fetch` receives that result.
    pub async fn get<F: Future<Output = T>>(
        &self,
        env: &Env,
        version: u64,
        max_age: Duration,
        fetch: impl FnOnce(Option<Arc<T>>) -> F,
    ) -> Arc<T> {
        let asked = env.now();
        let mut latest = self.latest.lock().await;
        // A fetch that this request has waited for counts, however long it took. Otherwise each waiter would repeat a slow one.
        let is_recent = |last: &Fetched<T>| last.ended > asked || asked.since(last.began) < max_age;
        if let Some(last) = latest.as_ref().filter(|last| last.version >= version && is_recent(last)) {
            return Arc::clone(&last.value);
        }
        let began = env.now();
        let value = Arc::new(fetch(latest.as_ref().map(|last| Arc::clone(&last.value))).await);
        *latest = Some(Fetched { value: Arc::clone(&value), version, began, ended: env.now() });
        value
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test makes its own runtime")]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn requests_share_a_fetch_until_it_is_too_old_or_the_version_rises() {
        let (env, shared, fetches) = (xsan_env::OsRuntime::current(), Shared::default(), Cell::new(0));
        let get = async |version, max_age| {
            let fetch = async |_| {
                env.sleep(Duration::from_millis(1)).await;
                fetches.set(fetches.get() + 1);
                fetches.get()
            };
            *shared.get(&env, version, max_age, fetch).await
        };
        // The fetch takes longer than the result may be old.
        assert_eq!(futures::future::join_all((0..10).map(|_| get(0, Duration::ZERO))).await, [1; 10]);
        assert_eq!(get(0, Duration::MAX).await, 1);
        assert_eq!(get(1, Duration::MAX).await, 2);
        assert_eq!(get(1, Duration::ZERO).await, 3);
    }
}
