//! What the owner of a volume reports about its redundancy.

use super::Space;
use lsm_block::{Health, VolumeStatus};
use raft_meta::{MetaState, Pool};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::{DeviceId, Epoch, Generation, VolumeId};

/// What a process found out about a volume. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Which.
    pub volume: VolumeId,
    /// Of the owner that says so.
    pub generation: Generation,
    /// When devices were asked what they hold of it; `None`: not since it was taken over, or since its data moved.
    pub asked: Option<Asked>,
    /// Devices that lack something of it, or did not say.
    pub lacks: BTreeSet<DeviceId>,
    /// The newest time that devices were asked, if some did not answer then.
    #[serde(default)]
    pub silent: Option<Silent>,
    /// When the volume was handed over, by the wall clock of whoever noted it first: milliseconds since 1970.
    #[serde(default)]
    pub noted_millis: Option<u64>,
    /// The owner has handed it over: this is true until somebody takes it.
    pub is_last: bool,
    /// What it takes.
    #[serde(default)]
    pub space: Option<Space>,
    /// Why it could not be taken over, or what of it is lost.
    #[serde(default)]
    pub fault: Option<Fault>,
    /// Devices were asked, and no more segments miss parts than are lost.
    #[serde(default)]
    pub has_filled_all: bool,
    /// For each placement group with missing shards, the devices of those positions. While data moves they are the old places, so a
    /// rebuild in progress can be told from a second gap. `None`: too many combinations, or an older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gaps: Option<BTreeSet<BTreeSet<DeviceId>>>,
    /// What stand-ins make up for.
    #[serde(default)]
    pub protection: Protection,
    /// The placement groups of its segments, if they are few and all in its pool. Only a final finding has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<BTreeSet<u32>>,
}

/// The map under which devices were asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    /// Its version.
    pub epoch: Epoch,
    /// Where data lay: see [`layout`].
    pub layout: u64,
}

impl Asked {
    /// What counts for data that lies in several pools; `None`: not known of one of them.
    pub fn of_all(pools: impl Iterator<Item = Option<Self>>) -> Option<Self> {
        let together = |one: Self, other: Self| Self {
            epoch: one.epoch.max(other.epoch),
            layout: one.layout.rotate_left(1) ^ other.layout,
        };
        pools.reduce(|one, other| Some(together(one?, other?)))?
    }
}

/// Devices that did not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silent {
    /// The version of the map.
    pub epoch: Epoch,
    /// Which.
    pub devices: BTreeSet<DeviceId>,
}

/// Why a volume cannot be served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Whoever comes back, too little of it is left.
    pub is_lost: bool,
    /// Segments are lost, but no block that the volume uses is known to be unreadable.
    #[serde(default)]
    pub is_unconfirmed: bool,
    /// For people.
    pub why: String,
}

impl Finding {
    /// Which of two counts.
    pub(crate) fn rank(&self) -> (Generation, bool) {
        (self.generation, self.fault.is_some())
    }

    /// Whether it says nothing any more: it was taken over by others since.
    pub fn is_outdated(&self, view: &MetaState) -> bool {
        view.volume(self.volume).is_none_or(|volume| volume.register().generation > self.generation.next())
    }

    /// Whether it replaces what was known.
    pub fn replaces(&self, known: &Self) -> bool {
        // Another copy of the same finding may not have been renewed under the newest maps.
        let is_older_copy = self.is_last
            && known.is_last
            && self.asked.zip(known.asked).is_some_and(|(own, other)| own.epoch < other.epoch);
        self.rank() > known.rank() || self.rank() == known.rank() && !is_older_copy
    }
}

/// A number that changes whenever something may have become of a pool's data that no owner noticed: it was moved, or a device is served by
/// another node, which means that it began empty, or was given up.
pub fn layout(view: &MetaState, pool: &Pool) -> u64 {
    let mut hasher = blake3::Hasher::new();
    let mut devices = BTreeSet::new();
    for device in pool.table.positions.iter().flatten() {
        hasher.update(&device.map_or(0, |device| device.0).to_le_bytes());
        devices.extend(*device);
    }
    for device in devices {
        let node = view.devices.get(&device).map_or(0, |record| record.node.0);
        hasher.update(&node.to_le_bytes()).update(&[u8::from(view.is_given_up(device))]);
        // Left out while it is 0, so that older releases compute the same number.
        // The stamp of a removed device is deleted later, without a new map.
        if let Some(era @ 1..) = view.devices.get(&device).map(|_| view.device_era(device)) {
            hasher.update(&era.to_le_bytes());
        }
    }
    let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Part of a [`Finding`]. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// Every segment that misses shards can be read while any so many failure domains are offline or lost. An online device that
    /// lacks shards does not count among them. `None`: no segment misses any, or it is not known.
    pub survives: Option<usize>,
    /// Segments that have less redundancy than they could, because there was no space for stand-ins.
    pub unprotected: usize,
    /// Writes wait for that space.
    pub is_waiting: bool,
    /// The size of the segments that miss shards and survive no further loss. `None`: it is not known.
    pub single_copy_bytes: Option<u64>,
    /// See [`xsan_pool::VolumeStore::stand_in_bytes`].
    pub stand_in_bytes: u64,
}

impl Protection {
    /// From what a volume's store knows. `is_checked`: the volume has asked the devices under the present layout.
    pub fn of(known: xsan_pool::Protection, status: &VolumeStatus, is_checked: bool) -> Self {
        // The store also knows segments that were written and never listed.
        let has_holes = status.segments_with_holes > 0;
        // A volume that waits may have open rows that cannot be read.
        let is_complete = is_checked && !matches!(status.health, Health::Waiting { .. });
        Self {
            survives: known.survives.filter(|_| has_holes && is_complete),
            unprotected: known.unprotected.min(status.segments_with_holes),
            is_waiting: known.is_waiting && !status.health.is_final(),
            ..Self::default()
        }
    }
}
