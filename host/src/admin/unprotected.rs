//! Writes during an outage that find no space for their redundancy (RFC 0035), in the admin API.

use super::server::Admin;
use crate::error::ClusterError;
use raft_meta::{Command, SafeguardCommand, UnprotectedWrites};

/// Changes the setting of a pool.
pub(super) async fn set(admin: &Admin, name: &str, to: UnprotectedWrites) -> Result<(), ClusterError> {
    let pool = admin.cluster.view().pool_named(name).ok_or_else(|| ClusterError::NoPool(name.to_owned()))?.id;
    admin.cluster.propose(Command::Safeguard(SafeguardCommand::SetUnprotectedWrites { pool, to })).await.map(drop)
}
