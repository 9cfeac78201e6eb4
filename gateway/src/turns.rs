//! Whose turn it is: a client's next request is not taken before its export lets it.

use crate::export::Export;
use std::task::{Context, Poll};
use xsan_env::runtime::BoxFuture;

/// The turn of the next request of a connection or queue.
#[derive(Default)]
pub(crate) enum Turn {
    /// The export was not asked yet.
    #[default]
    Unasked,
    Waits(BoxFuture<'static, ()>),
    /// It may be taken.
    Is,
}

impl Turn {
    /// Ready when a request that moves `bytes` may be taken: once for each.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, export: &dyn Export, bytes: u64) -> Poll<()> {
        if matches!(self, Self::Unasked) && bytes > 0 {
            *self = export.throttle(bytes).map_or(Self::Is, Self::Waits);
        }
        if let Self::Waits(turn) = self {
            futures::ready!(turn.as_mut().poll(context));
            *self = Self::Is;
        }
        Poll::Ready(())
    }

    /// The request is taken: the next one needs a turn of its own.
    pub(crate) fn end(&mut self) {
        *self = Self::Unasked;
    }
}
