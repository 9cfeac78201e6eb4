//! The bounded event log of a process.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::Event;
use xsan_env::{Env, Mutex};

/// The most events that [`Events::after`] returns.
const EVENTS_MAX: usize = 1000;
/// Events that a process keeps; older ones are dropped.
pub const HISTORY_MAX: usize = 10_000;

/// The events of a process.
#[derive(Default)]
pub struct Events {
    known: Mutex<VecDeque<Event>>,
    newest: watch::Sender<u64>,
}

impl Events {
    /// Continues a stored history. It skips events whose numbers do not increase.
    pub fn restore(stored: Vec<Event>) -> Self {
        let (mut known, mut newest) = (VecDeque::new(), 0);
        for event in stored {
            if event.number > newest {
                newest = event.number;
                known.push_back(event);
            }
        }
        known.drain(..known.len().saturating_sub(HISTORY_MAX));
        Self { known: Mutex::new(known), newest: watch::Sender::new(newest) }
    }

    /// The number of the newest event, and its changes.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Calls `read` with all events, the oldest first.
    pub fn inspect<T>(&self, read: impl FnOnce(&VecDeque<Event>) -> T) -> T {
        read(&self.known.lock())
    }

    /// Takes down what happened: kind, subject, message.
    pub fn add(&self, at_millis: u64, happened: Vec<(impl Into<String>, String, String)>) {
        let event = |(kind, subject, message)| Event { kind: Into::into(kind), subject, message, ..Event::default() };
        self.record(at_millis, happened.into_iter().map(event).collect());
    }

    /// Adds events, and gives them their numbers and this time.
    pub fn record(&self, at_millis: u64, happened: Vec<Event>) {
        if happened.is_empty() {
            return;
        }
        let mut known = self.known.lock();
        let mut number = *self.newest.borrow();
        for event in happened {
            number = number.saturating_add(1);
            tracing::info!(kind = event.kind, subject = event.subject, "{}", event.message);
            known.push_back(Event { number, at_millis, ..event });
        }
        let surplus = known.len().saturating_sub(HISTORY_MAX);
        known.drain(..surplus);
        self.newest.send_replace(number);
    }

    /// The newest 1000 events after number `after`; waits up to `patience` for the first one.
    pub async fn after(&self, env: &Env, after: u64, patience: Duration) -> Vec<Event> {
        let mut newest = self.newest.subscribe();
        // Late or never: what is there is told.
        let _ = env.timeout(patience, newest.wait_for(|newest| *newest > after)).await;
        let known = self.known.lock();
        let recent = known.range(known.len().saturating_sub(EVENTS_MAX)..);
        recent.filter(|event| event.number > after).cloned().collect()
    }
}

/// What the leader sees that asks all nodes, and tells them: kind, subject, message.
pub type News = Vec<(String, String, String)>;

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]
    use super::*;
    use std::sync::Arc;

    #[tokio::test]
    async fn who_waits_is_told_and_old_events_are_forgotten() {
        let env = xsan_env::os::OsRuntime::current();
        let events = Arc::new(Events::default());
        let waiting = {
            let (env, events) = (env.clone(), Arc::clone(&events));
            tokio::spawn(async move { events.after(&env, 0, Duration::from_secs(30)).await })
        };
        for number in 0..EVENTS_MAX + 5 {
            events.add(7, vec![("pool_made", format!("p{number}"), String::new())]);
        }
        assert!(!waiting.await.expect("woken").is_empty());
        let all = events.after(&env, 0, Duration::ZERO).await;
        assert_eq!((all.len(), all[0].number), (EVENTS_MAX, 6));
        let last = events.after(&env, EVENTS_MAX as u64 + 4, Duration::ZERO).await;
        assert_eq!((last.len(), last[0].subject.as_str()), (1, "p1004"));
    }
}
