//! The records of volumes that have a source (docs/design/sources.md, docs/format/sources.md).

use crate::ClusterError;
use raft_meta::{MetaState, Record, Table};
use serde::{Deserialize, Serialize};
use xsan_api::{ApiError, ErrorCode, SourceIdentity, SourceLocation, command};
use xsan_types::{BLOCK_BYTES, ErrorKind, NodeId, VolumeId};

/// A source, under the ID of its job. It outlives a purged volume until the job has cleaned up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Where it is.
    #[serde(with = "StoredLocation")]
    pub location: SourceLocation,
    /// The node whose paths and addresses these are; `None` if one process runs all nodes.
    pub node: Option<NodeId>,
    /// What it was like when it was first opened there.
    pub identity: SourceIdentity,
    /// The ID of the hold that keeps a backup's data from being pruned.
    pub hold: u128,
    /// What was not copied becomes zeroes.
    pub is_given_up: bool,
}

/// Postcard cannot read the form of the API.
#[derive(Serialize, Deserialize)]
#[serde(remote = "SourceLocation")]
enum StoredLocation {
    Backup { place: String, key_file: Option<String>, id: String },
    Image { path: String, format: Option<String>, trusted: bool, ignore_snapshots: bool },
    Nbd { uri: String },
}

impl Record for Source {
    const TABLE: Table = Table::Sources;
}

impl Source {
    /// The source of a job.
    pub fn of_job(view: &MetaState, job: &str) -> Option<Self> {
        view.record(None, job).ok()?
    }

    /// Its size, rounded up.
    pub fn blocks(&self) -> u64 {
        self.identity.bytes.div_ceil(BLOCK_BYTES)
    }

    /// Whether its location means the same on every host.
    pub fn is_shared(&self) -> bool {
        matches!(self.location, SourceLocation::Backup { .. })
    }
}

/// The record of a volume, with an empty name, that names the job which copies its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedBy(pub String);

impl Record for CopiedBy {
    const TABLE: Table = Table::Sources;
}

/// The job that copies the source of a volume.
pub fn job_of(view: &MetaState, volume: VolumeId) -> Option<String> {
    view.record(Some(volume), "").ok()?.map(|CopiedBy(job)| job)
}

/// The blocks that are unfetched in a new volume. If a record is unreadable, that is all of them, because none may read as zeroes.
pub fn initial_blocks(view: &MetaState, volume: VolumeId) -> u64 {
    if view.record::<CopiedBy>(Some(volume), "") == Ok(None) {
        return 0;
    }
    let source = job_of(view, volume).and_then(|job| Source::of_job(view, &job));
    source.map_or(view.volume(volume).map_or(0, |it| it.register().size / BLOCK_BYTES), |source| source.blocks())
}

/// Refuses what needs a snapshot of a volume that has a source.
///
/// # Errors
/// It has one.
pub fn refuse(view: &MetaState, volume: VolumeId) -> Result<(), ClusterError> {
    let Some((job, volume)) = job_of(view, volume).zip(view.volume(volume)) else { return Ok(()) };
    let message = format!(
        "volume {} is still being copied from its source, and cannot be snapshotted, backed up or replicated until then",
        volume.name
    );
    let next_step = format!("wait for the copy with `{}`", command!("job wait {}", job));
    Err(ApiError::new(ErrorKind::Invalid, message, &next_step).with_code(ErrorCode::Incomplete).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_keep_their_format() {
        let (view, mut records) = (MetaState::new(xsan_types::ClusterId(1), false), raft_meta::Transaction::default());
        let text = str::to_owned;
        let locations = [
            SourceLocation::Backup { place: text("/p"), key_file: Some(text("/k")), id: text("b") },
            SourceLocation::Image { path: text("/i"), format: Some(text("f")), trusted: true, ignore_snapshots: false },
            SourceLocation::Nbd { uri: text("u") },
        ];
        for location in locations {
            let identity = SourceIdentity { bytes: 2, samples: vec![(3, 4)], files: vec![(5, 6)] };
            let source = Source { location, node: Some(NodeId(1)), identity, hold: 7, is_given_up: true };
            records.put(&view, None, "j", &source);
        }
        records.put(&view, Some(VolumeId(8)), "", &CopiedBy(text("j")));
        let bytes = raft_meta::format::encode_command(&records.into());
        let golden = "010033040023016a00011500022f7001022f6b016201010201030401050607010023016a00011401022f6901016601000101020103\
                      0401050607010023016a00010e020175010102010304010506070101082300000102016a";
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
    }
}
