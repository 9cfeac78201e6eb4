//! Creates the snapshots of an attempt.

use raft_meta::{Command, MetaState, Snapshot, SnapshotCommand};
use serde::{Deserialize, Serialize};
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_serving::Serving;
use xsan_types::{ErrorKind, VolumeId};

/// Snapshots of one instant.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Group {
    pub name: String,
    pub volumes: Vec<VolumeId>,
}

impl Group {
    pub(crate) async fn create(&self, serving: &Serving) -> Result<(), ApiError> {
        Ok(xsan_serving::snapshots::until_named(|| self.pin_and_name(serving)).await?)
    }

    async fn pin_and_name(&self, serving: &Serving) -> Result<(), ClusterError> {
        let (member, view) = (serving.member(), serving.member().view());
        let names: Vec<_> = self.volumes.iter().filter_map(|id| Some(view.volume(*id)?.name.to_string())).collect();
        let pins = match names.as_slice() {
            [] => {
                return Err(ClusterError::Invalid(
                    "all volumes of the schedule are deleted, incomplete or replicas".into(),
                ));
            }
            names => serving.pin_group(names).await?,
        };
        let created_millis = member.recorded_time().await?.millis;
        let snapshot =
            Snapshot { name: self.name.parse()?, created_millis, locked_until_millis: 0, is_scheduled: false };
        member.propose(Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).await.map(drop)
    }

    /// The current names of the volumes. It fails unless each has its snapshot: a backup of the others is no success.
    pub(crate) fn volume_names(&self, view: &MetaState) -> Result<Vec<String>, ApiError> {
        let name = |id: &VolumeId| view.snapshot_named(*id, &self.name).and(view.volume(*id));
        let names: Option<_> = self.volumes.iter().map(|id| Some(name(id)?.name.to_string())).collect();
        names.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "a snapshot was deleted during the backup", ""))
    }
}
