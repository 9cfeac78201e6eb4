//! Sends notifications of incidents by mail and to webhooks (docs/design/notifications.md).
//!
//! | Module | Purpose |
//! |---|---|
//! | `records` | what the metadata stores (docs/format/notifications.md) |
//! | [`settings`] | the administrative operations, and the problem of a failing target. Pure |
//! | `watch`, `plan` | how long each sign has lasted, and which messages are due. Pure |
//! | `message` | the text of a message, and its form for each kind of webhook. Pure |
//! | `notifier`, `outbox` | the task and the queue of each target |
//! | `transport` | SMTP and HTTP |
#![forbid(unsafe_code)]

mod message;
mod notifier;
mod outbox;
mod plan;
mod records;
pub mod settings;
#[cfg(test)]
mod tests;
mod transport;
mod watch;

pub use {
    message::{Change, Message},
    notifier::{Deliver, Notified, Notifier},
    records::Target,
    transport::{Delivery, Retry, Transport, Undelivered},
};
