//! Keeps a delayed request from disturbing a volume that its caller has continued to use (docs/design/management.md#delayed-requests).

use crate::cluster::Cluster;
use crate::commit::{Conditions, RUNNING_MILLIS, renew};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_serving::lease::{until_abandoned, while_awaited, while_renewed};

/// Refuses to begin an effect for which nobody waits. As after any refusal, the request can be repeated.
pub(crate) fn check_awaited(cluster: &dyn Cluster) -> Result<(), ClusterError> {
    match Conditions::current().is_awaited(&cluster.view()) {
        true => Ok(()),
        false => Err(ClusterError::Invalid("the request was not executed, because its caller has left".into())),
    }
}

/// Ends an effect as soon as its caller leaves, even on a healthy host. This is for effects that can wait for another host,
/// and that a new client does not stop.
pub(crate) fn cancellable<T>(
    cluster: &dyn Cluster,
    effect: impl Future<Output = Result<T, ClusterError>>,
) -> impl Future<Output = Result<T, ClusterError>> {
    until_abandoned(|| Conditions::current().is_awaited(&cluster.view()), effect)
}

/// Runs an effect that does harm if it is late, and that no receipt can guard.
pub(crate) fn leased<T>(
    cluster: &dyn Cluster,
    effect: impl Future<Output = Result<T, ClusterError>>,
) -> impl Future<Output = Result<T, ClusterError>> {
    let (env, conditions, effect) = (cluster.env(), Conditions::current(), Box::pin(effect));
    let start = conditions.arrival.unwrap_or_else(|| env.now());
    let effect = async move {
        check_awaited(cluster)?;
        effect.await
    };
    let is_awaited = move || conditions.is_awaited(&cluster.view());
    let effect = Box::pin(while_awaited(env, start, is_awaited, || cluster.catch_up(), effect));
    while_renewed(env, start, Duration::from_millis(RUNNING_MILLIS / 2), || renew(cluster), effect)
}
