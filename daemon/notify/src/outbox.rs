//! The messages that one target has not accepted yet (docs/design/notifications.md#who-sends). It has no I/O and no clock.

use crate::message::{Message, Origin};
use crate::plan::{Rules, Step, steps};
use crate::records::{Entry, Sent};
use crate::watch::Watch;
use std::collections::VecDeque;
use std::time::Duration;

/// A further message displaces the oldest.
const QUEUED_MAX: usize = 32;

struct Queued {
    key: String,
    entry: Entry,
    message: Option<Message>,
}

pub(crate) struct Outbox {
    pub watch: Watch,
    /// What the target has accepted from any host, as far as this one knows.
    pub delivered: Sent,
    queue: VecDeque<Queued>,
}

impl Outbox {
    pub fn new(delay: Duration) -> Self {
        Self { watch: Watch::new(delay), delivered: Sent::default(), queue: VecDeque::new() }
    }

    /// Adds what other hosts have delivered. What is queued about those incidents is outdated.
    pub fn learn(&mut self, sent: Sent) {
        let is_news = |key: &String| sent.0.get(key) > self.delivered.0.get(key);
        self.queue.retain(|queued| !is_news(&queued.key));
        self.delivered.merge(sent.0);
    }

    /// The target has accepted a message of this host.
    pub fn accept(&mut self, sent: Sent) {
        self.queue.retain(|it| sent.0.get(&it.key).is_none_or(|accepted| accepted.number < it.entry.number));
        self.delivered.merge(sent.0);
    }

    /// Queues what is due after the last check.
    pub fn plan(&mut self, rules: Rules, origin: impl Fn() -> Origin) {
        let mut expected = self.delivered.clone();
        expected.merge(self.queue.iter().map(|it| (it.key.clone(), it.entry.clone())));
        for Step { key, message, entry } in steps(&self.watch, &expected, rules) {
            let message = message.map(|(change, description)| Message::new(origin(), &key, change, description));
            self.queue.push_back(Queued { key, entry, message });
        }
        self.queue.drain(..self.queue.len().saturating_sub(QUEUED_MAX));
    }

    /// The next message, with what [`Self::accept`] is to be told once it is accepted.
    pub fn next(&mut self) -> Option<(Message, Sent)> {
        loop {
            let Queued { key, entry, message } = self.queue.front()?;
            let sent = Sent([(key.clone(), entry.clone())].into());
            match message {
                Some(message) => return Some((message.clone(), sent)),
                None => self.accept(sent),
            }
        }
    }
}
