//! Creates a volume, pool or policy with its settings: in one step if all hosts support that, otherwise in several.

use crate::cluster::Cluster;
use crate::commit::commit;
use crate::keys;
use raft_meta::format::CREATION_SINCE;
use raft_meta::{Batch, Command, Creation, NewObject, Outcome, Transaction};
use serde::Serialize;
use std::time::Duration;
use xsan_cluster::error::ClusterError;

const STEP_RETRIES: usize = 10;
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Creates the object together with `records`. A repetition of the request gets `response`.
pub(super) async fn create_with(
    cluster: &dyn Cluster,
    creation: &Creation,
    records: Transaction,
    response: &(impl Serialize + Sync),
) -> Result<Outcome, ClusterError> {
    let needs_batch = !records.is_empty() || matches!(creation.object, NewObject::Clone { .. });
    if creation.is_one_step() || needs_batch || is_atomic(cluster, creation).await? {
        let command = if creation.is_one_step() { creation.first_step() } else { creation.clone().into() };
        return commit(cluster, Batch::from_iter([command, records.into()]), response).await;
    }
    let created = cluster.propose(creation.first_step()).await?;
    for step in creation.further_steps(&cluster.view(), &created) {
        propose_step(cluster, step).await.map_err(|error| unfinished(creation, &error))?;
    }
    Ok(created)
}

/// A step may ask all hosts for their versions again. One slow response must not leave the object without its settings.
async fn propose_step(cluster: &dyn Cluster, step: Command) -> Result<Outcome, ClusterError> {
    for _ in 0..STEP_RETRIES {
        match cluster.propose(step.clone()).await {
            Err(ClusterError::SilentHosts(_)) => cluster.env().sleep(RETRY_AFTER).await,
            outcome => return outcome,
        }
    }
    cluster.propose(step).await
}

/// Only encryption and newer options justify raising the feature version early, which rules out a downgrade.
async fn is_atomic(cluster: &dyn Cluster, creation: &Creation) -> Result<bool, ClusterError> {
    if creation.options.keys().any(|tag| tag.definition().since > CREATION_SINCE) {
        return Ok(true);
    }
    if !keys::enables_encryption(&creation.options) {
        return Ok(cluster.view().version() >= CREATION_SINCE);
    }
    // Older releases create encrypted pools and policies, so that must keep working during an upgrade.
    let is_required = matches!(creation.object, NewObject::Volume { .. });
    match cluster.check_all_know(CREATION_SINCE).await {
        Err(ClusterError::OlderHosts(_) | ClusterError::SilentHosts(_) | ClusterError::Held { .. }) if !is_required => {
            Ok(false)
        }
        checked => checked.map(|()| true),
    }
}

/// The error of a step that follows the creation of the object.
pub(super) fn unfinished(creation: &Creation, error: &ClusterError) -> ClusterError {
    let kind = match creation.object {
        NewObject::Volume { .. } | NewObject::Clone { .. } => "volume",
        NewObject::Pool { .. } | NewObject::PoolWithClasses { .. } | NewObject::PoolInZones { .. } => "pool",
        NewObject::Policy(_) => "policy",
    };
    let name = &creation.name;
    ClusterError::Refused {
        kind: error.kind(),
        message: format!("{kind} {name} was created, but may lack some of the requested settings: {error}"),
        next_step: format!(
            "delete it with `{}`, and create it again",
            xsan_api::CommandLine::new(kind).argument("delete").argument(name)
        ),
    }
}
