//! Creates a volume, pool or policy with its settings, in one step.

use crate::cluster::Cluster;
use crate::commit::commit;
use raft_meta::{Batch, Creation, Outcome, Transaction};
use serde::Serialize;
use xsan_cluster::error::ClusterError;

/// Creates the object together with `records`. A repetition of the request gets `response`.
pub(super) async fn create_with(
    cluster: &dyn Cluster,
    creation: &Creation,
    records: Transaction,
    response: &(impl Serialize + Sync),
) -> Result<Outcome, ClusterError> {
    let command = if creation.is_one_step() { creation.first_step() } else { creation.clone().into() };
    commit(cluster, Batch::from_iter([command, records.into()]), response).await
}
