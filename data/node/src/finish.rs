//! Calls that run to their end even if nobody waits: a device write under way must be accounted for before its place can
//! be given to somebody else.

use futures::FutureExt;
use futures::future::{Either, select};
use std::future::poll_fn;
use std::mem::DropGuard;
use std::task::{Poll, ready};
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;
use xsan_wire::node::NodeError;

/// Continues `call` as a task if the result is dropped before it is done.
pub(crate) fn finishing<T: Send + 'static>(
    env: &Env,
    call: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, T> {
    let env = env.clone();
    let mut unfinished = DropGuard::new(Some(Box::pin(call)), move |call| {
        drop(call.map(|call| env.spawn("node-finish", call.map(drop))));
    });
    Box::pin(poll_fn(move |context| {
        let output = ready!(unfinished.as_mut().expect("not polled after its end").poll_unpin(context));
        *unfinished = None;
        Poll::Ready(output)
    }))
}

/// Runs `call` as a task of its own. For everything that takes the log's lock or leads a flush: a caller that does not
/// poll for a while must not hold up the others.
pub(crate) fn spawned<T: Send + 'static>(
    env: &Env,
    call: impl Future<Output = Result<T, NodeError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, NodeError>> {
    let (done, outcome) = tokio::sync::oneshot::channel();
    drop(env.spawn("node-call", async move {
        let _ = done.send(call.await);
    }));
    // Without an outcome the world is ending.
    Box::pin(async move { outcome.await.unwrap_or(Err(NodeError::Unavailable)) })
}

/// The same for a call that only reads: it ends when nobody waits for it any more.
pub(crate) fn spawned_while_wanted<T: Send + 'static>(
    env: &Env,
    call: impl Future<Output = Result<T, NodeError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, NodeError>> {
    let (wanted, given_up) = tokio::sync::oneshot::channel::<()>();
    let outcome = spawned(env, async move {
        match select(given_up, std::pin::pin!(call)).await {
            Either::Left(_) => Err(NodeError::Unavailable),
            Either::Right((outcome, _)) => outcome,
        }
    });
    Box::pin(async move {
        let _wanted = wanted;
        outcome.await
    })
}
