//! What becomes of the data of devices that are offline (docs/design/disks.md#marking-out), and what of it people have paused.

use crate::command::Outcome;
use crate::error::MetaError;
use crate::format::RETURNS_SINCE;
use crate::options::{REBUILD_AFTER, REBUILD_PRIORITY, Target};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, Epoch, NodeId, PoolId};

/// Work of the cluster that people may pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Job {
    /// Data that moves between devices, or is rebuilt because some are offline for long.
    Moves,
    /// Shards that are read again.
    Scrub,
    /// The copies of instant restores and imports.
    Fetch,
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl MetaState {
    /// Whether somebody has paused it.
    pub fn is_paused(&self, job: Job) -> bool {
        self.paused.contains(&job)
    }

    pub(crate) fn pause(&mut self, job: Job, is_paused: bool) -> Outcome {
        match is_paused {
            true => self.paused.insert(job),
            false => self.paused.remove(&job),
        };
        Outcome::Done
    }

    /// How long devices may be offline before a pool's data on them is rebuilt elsewhere; `None`: as long as nobody says so.
    pub fn rebuild_after(&self, pool: PoolId) -> Option<Duration> {
        self.option(Target::Pool(pool), REBUILD_AFTER).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// Whether the rebuilds and moves of a pool take precedence over guests.
    pub fn prefers_redundancy(&self, pool: PoolId) -> bool {
        self.flag(Target::Pool(pool), REBUILD_PRIORITY)
    }

    /// How long a node in maintenance may be offline; `None`: it is in none.
    pub fn maintenance(&self, node: NodeId) -> Option<Duration> {
        self.maintenance.get(&node).map(|seconds| Duration::from_secs((*seconds).into()))
    }

    pub(crate) fn set_maintenance(&mut self, node: NodeId, seconds: u32) -> Result<Outcome, MetaError> {
        self.node(node).ok_or(MetaError::NoNode(node))?;
        match seconds {
            0 => self.maintenance.remove(&node),
            _ => self.maintenance.insert(node, seconds),
        };
        Ok(Outcome::Done)
    }

    pub(crate) fn auto_out(&mut self, devices: &BTreeSet<DeviceId>, epoch: Epoch) -> Result<Outcome, MetaError> {
        if let Some(unknown) = devices.iter().find(|device| !self.devices.contains_key(device)) {
            return Err(MetaError::NoDevice(*unknown));
        }
        if self.epoch != epoch {
            // Somebody may have come back since that was decided.
            return Err(MetaError::Outdated);
        }
        for id in devices {
            let record = self.devices.get_mut(id).filter(|record| record.state == DeviceState::In);
            if let Some(record) = record {
                record.state = DeviceState::Out;
                self.auto_out.insert(*id);
                self.remember_positions(*id);
            }
        }
        self.bump_epoch();
        Ok(Outcome::Done)
    }

    /// Whether a device was marked out automatically, and no move of this pool has been planned with it since.
    pub fn has_former_positions(&self, pool: PoolId, device: DeviceId) -> bool {
        self.former_positions.get(&pool).and_then(|former| former.get(&device)).is_some_and(|held| !held.is_empty())
    }

    /// Whether the move of a pool gives a device that was marked out automatically its share back.
    pub fn has_return(&self, pool: PoolId) -> bool {
        let next = self.pools.get(&pool).and_then(|pool| pool.next.as_ref());
        // A move that has reverted may leave some of its positions to the next one.
        let gets_share = |(device, left): (&DeviceId, &BTreeSet<_>)| {
            left.is_empty() || !self.auto_out.contains(device) && next.is_some_and(|next| next.holds(*device))
        };
        self.former_positions.get(&pool).is_some_and(|former| former.iter().any(gets_share))
    }

    fn remember_positions(&mut self, device: DeviceId) {
        if self.version < RETURNS_SINCE {
            return;
        }
        for pool in self.pools.values().filter(|pool| pool.places().holds(device)) {
            let former = self.former_positions.entry(pool.id).or_default();
            // It may have come and gone again without a move in between.
            former.entry(device).or_default().extend(pool.places().positions_of(device));
        }
    }

    /// Forgets devices that were drained or removed or are of another class, and those whose share is back.
    pub(crate) fn prune_former_positions(&mut self) {
        let is_in = |device: &DeviceId| self.devices.get(device).is_some_and(|record| record.state == DeviceState::In);
        let mut all = std::mem::take(&mut self.former_positions);
        all.retain(|pool, former| {
            let moves = self.pools.get(pool).is_some_and(|pool| pool.next.is_some());
            former.retain(|device, held| {
                (is_in(device) || self.auto_out.contains(device))
                    && self.is_eligible(*pool, *device)
                    && (moves || !held.is_empty())
            });
            !former.is_empty()
        });
        self.former_positions = all;
    }

    /// Another host has the devices of a node that is gone: they take data again.
    pub(crate) fn mark_in_again(&mut self, node: NodeId) {
        for device in self.devices.values_mut().filter(|device| device.node == node) {
            if self.auto_out.remove(&device.id) {
                device.state = DeviceState::In;
            }
        }
    }
}
