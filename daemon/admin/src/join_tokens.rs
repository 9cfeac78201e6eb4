//! Ends the join tokens that have built the cluster (docs/design/hosts.md#joining).

use crate::cluster::Cluster;
use raft_meta::Command;

/// A token that cannot be revoked now still expires, so that is no reason to fail the request.
pub(crate) async fn revoke_all(cluster: &dyn Cluster) {
    for &number in cluster.view().hosts.tokens.keys() {
        if let Err(error) = cluster.propose(Command::RevokeToken { number }).await {
            tracing::warn!(%error, number, "cannot revoke a join token");
        }
    }
}
