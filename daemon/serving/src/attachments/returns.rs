//! The fenced clients that have tried to open their volume at this node, for health. No I/O.

use super::table::Key;
use raft_meta::fences::is_lasting;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::report::LockedOut;
use xsan_env::Moment;

/// How long a client without a connection is remembered after its last attempt.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// How long a process may run before it is reported. The source of a migration reconnects in order to quit.
const EXITS_WITHIN: Duration = Duration::from_secs(5);
/// The most clients that are remembered. The oldest attempt is forgotten first.
const CLIENTS_MAX: usize = 256;

struct Return {
    description: String,
    first: Moment,
    last: Moment,
    /// Each of its connections holds a clone.
    presence: Arc<()>,
}

#[derive(Default)]
pub(super) struct Returns(BTreeMap<Key, Return>);

impl Returns {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The client is reported for as long as the result is kept, and for a while after `now`.
    pub fn note(&mut self, key: Key, description: String, now: Moment) -> Arc<()> {
        if self.0.len() >= CLIENTS_MAX && !self.0.contains_key(&key) {
            let oldest = self.0.iter().min_by_key(|(_, it)| it.last).map(|(key, _)| key.clone());
            self.0.retain(|key, _| Some(key) != oldest.as_ref());
        }
        let new = || Return { description, first: now, last: now, presence: Arc::default() };
        let known = self.0.entry(key).or_insert_with(new);
        known.last = now;
        Arc::clone(&known.presence)
    }

    /// Forgets the clients that no longer have a relevant fence, and returns the others.
    pub fn report(&mut self, now: Moment, fence_of: impl Fn(&Key) -> Option<String>) -> Vec<LockedOut> {
        let is_present = |it: &Return| Arc::strong_count(&it.presence) > 1 || now.since(it.last) < REMEMBERED_FOR;
        self.0.retain(|key, it| is_present(it) && fence_of(key).is_some());
        let due = self.0.iter().filter(|(key, it)| is_lasting(key.1.identity()) || now.since(it.first) >= EXITS_WITHIN);
        due.map(|(key, it)| LockedOut {
            volume: key.0,
            client: it.description.clone(),
            fence: fence_of(key),
            tried_millis_ago: Some(now.since(it.last).as_millis() as u64),
        })
        .collect()
    }
}
