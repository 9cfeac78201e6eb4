//! The codes by which programs tell errors of one kind apart (docs/errors.md).

use super::ClusterError;
use raft_meta::{ClassError, MetaError};
use xsan_api::ErrorCode;

pub(super) fn of(error: &ClusterError) -> Option<ErrorCode> {
    use ClusterError as E;
    Some(match error {
        E::HasSnapshots { .. } => ErrorCode::HasSnapshots,
        E::HasClones { .. } => ErrorCode::HasClones,
        E::InUse { .. } | E::RollbackInUse { .. } => ErrorCode::InUse,
        E::WouldLoseData(_) => ErrorCode::WouldLoseData,
        E::Meta(error) => return of_metadata(error),
        _ => return None,
    })
}

fn of_metadata(error: &MetaError) -> Option<ErrorCode> {
    use MetaError as E;
    Some(match error {
        E::DeviceInUse(_) | E::PoolInUse(_) | E::PolicyInUse | E::PoolOfPolicy | E::SnapshotMapped => ErrorCode::InUse,
        E::SnapshotLocked(_) => ErrorCode::Locked,
        E::Incomplete(_) => ErrorCode::Incomplete,
        E::QuotaBytes { .. } | E::QuotaVolumes(_) => ErrorCode::QuotaExceeded,
        E::Placement(_) => ErrorCode::DoesNotFit,
        E::Class(error) if matches!(**error, ClassError::TooFewDomains { .. }) => ErrorCode::DoesNotFit,
        E::RecordChanged | E::Outdated => ErrorCode::Conflict,
        E::Repeated => ErrorCode::InProgress,
        _ => return None,
    })
}
