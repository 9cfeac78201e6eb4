//! Requests to a storage node and its answers as bytes. Bytes: docs/protocol/wire.md.

mod answer;
mod calls;
mod part;

pub use answer::{Answer, NodeAnswer, PendingAnswer};
pub use calls::{NodeProxy, NodeRequest, operation};

#[cfg(test)]
mod tests;
