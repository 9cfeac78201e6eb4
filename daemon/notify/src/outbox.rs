//! The messages that one target has not accepted yet (docs/design/notifications.md#who-sends). It has no I/O and no clock.

use crate::message::{Message, Origin};
use crate::plan::{Rules, Step, steps};
use crate::records::{Entry, Sent};
use crate::watch::Watch;
use std::collections::VecDeque;

/// A further message displaces the oldest.
const QUEUED_MAX: usize = 32;

struct Queued {
    key: String,
    entry: Entry,
    message: Option<Message>,
}

#[derive(Default)]
pub(crate) struct Outbox {
    pub watch: Watch,
    /// What the target has accepted from any host, as far as this one knows.
    pub delivered: Sent,
    queue: VecDeque<Queued>,
}

impl Outbox {
    /// Adds what other hosts have delivered, and drops the messages that this has overtaken.
    pub fn learn(&mut self, sent: Sent) {
        self.delivered.merge(sent.0);
        let delivered = &self.delivered.0;
        self.queue.retain(|it| delivered.get(&it.key).is_none_or(|known| known.number < it.entry.number));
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

    /// The next message, with what [`Self::learn`] is to be told once it is accepted.
    pub fn next(&mut self) -> Option<(Message, Sent)> {
        loop {
            let Queued { key, entry, message } = self.queue.front()?;
            let sent = Sent([(key.clone(), entry.clone())].into());
            match message {
                Some(message) => return Some((message.clone(), sent)),
                None => self.learn(sent),
            }
        }
    }
}
