//! What of a volume is lost. Whoever serves it knows, or finds out by reading.

use crate::error::ClusterError;
use crate::host::Host;
use crate::membership::{FindUnreadable, Lost, Prepare, Reply};
use crate::serving::volumes::{Attached, VolumeManager};
use lsm_block::{VolumeConfig, VolumeError};
use raft_meta::Node;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;
pub use xsan_api::{LostRange, Unreadable};
use xsan_env::Env;
use xsan_types::VolumeId;

/// How long the owner of a volume has to answer.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
/// A volume that was just opened asks its devices after 5 s. Until then it knows of no loss.
const CHECKED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long it reads for one answer. So the work ends soon when nobody asks any more.
const READS_FOR: Duration = Duration::from_millis(500);
/// One such read at a time leaves the disks to guests.
const READ_BYTES: u64 = 1 << 20;

/// What of a volume is lost, as its server knows it. Travels between nodes as JSON: fields are added, never changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LostParts {
    /// Bytes in segments of which too little is left.
    pub ranges: Vec<Range<u64>>,
    /// Segments that miss parts, or were not asked for yet: what of them is lost is not known.
    pub unsure: usize,
    /// Pages of its index are gone.
    #[serde(default)]
    pub is_index_lost: bool,
}

impl LostParts {
    /// What is known of a volume that is served here, after a check that is under way.
    ///
    /// # Errors
    /// The volume's.
    pub async fn of(env: &Env, attached: &Attached) -> Result<Self, VolumeError> {
        let began = env.now();
        loop {
            let status = attached.volume.status();
            let open = if status.unchecked { status.segments } else { status.segments_with_holes };
            let unsure = open.saturating_sub(status.segments_lost);
            if unsure == 0 || env.now().since(began) > CHECKED_WITHIN {
                let ranges = attached.volume.lost().await?;
                return Ok(Self { ranges, unsure, is_index_lost: attached.volume.index().has_lost_pages() });
            }
            env.sleep(LOOK_EVERY).await;
        }
    }
}

/// Reads a volume that is served here for a moment, from a byte on. An error says why it is not known what is lost.
pub(crate) async fn find_unreadable(env: &Env, attached: &Attached, from: u64) -> Result<Unreadable, String> {
    let (began, size) = (env.now(), attached.volume.size());
    let mut found = Unreadable { ranges: Vec::new(), end: from.min(size), size };
    while found.end < size && env.now().since(began) < READS_FOR {
        let end = (found.end + 1).next_multiple_of(READ_BYTES).min(size);
        let ranges = attached.volume.unreadable(found.end, end - found.end).await.map_err(|error| error.to_string())?;
        found.append(Unreadable { ranges: ranges.into_iter().map(LostRange::from).collect(), end, size });
        // Holes are read without a wait.
        xsan_env::yield_now().await;
    }
    Ok(found)
}

impl VolumeManager {
    /// What a volume would be opened with.
    pub(crate) fn config_of(&self, volume: &raft_meta::Volume) -> Result<VolumeConfig, ClusterError> {
        Ok(self.config(volume, self.store(volume)?))
    }
}

impl Host {
    /// Has another node that serves a volume write a checkpoint. Returns whether it did.
    pub(crate) async fn checkpoint_at_owner(&self, volume: VolumeId) -> bool {
        let Some(owner) = self.other_owner(&self.view(), volume) else { return false };
        matches!(self.ask_prepare(owner, &Prepare { volume }, ANSWERED_WITHIN).await, Some(Reply::Done))
    }

    /// A volume, and who has to be asked about it if not this node.
    async fn whom_to_ask(&self, name: &str) -> Result<(VolumeId, Option<Node>), ClusterError> {
        let view = self.newest_view().await?;
        let volume = self.find(&view, name)?;
        let owner = self.other_owner(&view, volume).filter(|_| self.volumes().serving(volume).is_none());
        Ok((volume, owner.and_then(|owner| view.node(owner)).cloned()))
    }

    /// As [`LostParts::of`], wherever the volume is served.
    pub(crate) async fn lost_of(&self, name: &str) -> Result<LostParts, ClusterError> {
        let (volume, owner) = self.whom_to_ask(name).await?;
        let Some(owner) = owner else {
            return Ok(LostParts::of(self.env(), &*self.volumes().attach(volume).await?).await?);
        };
        // It has let the volume go meanwhile, or is of an older release.
        let elsewhere = || ClusterError::ServedElsewhere { name: name.to_owned(), node: owner.name.to_string() };
        self.ask_lost(owner.id, &Lost { volume }, ANSWERED_WITHIN).await.ok_or_else(elsewhere)
    }

    /// The same of a volume that this node serves; `None`: it does not.
    pub(crate) async fn lost_here(&self, volume: VolumeId) -> Option<LostParts> {
        LostParts::of(self.env(), &*self.serving_for_others(volume).await?).await.ok()
    }

    /// As [`find_unreadable`], wherever the volume is served.
    pub(crate) async fn unreadable_of(&self, name: &str, from: u64) -> Result<Unreadable, ClusterError> {
        let (volume, owner) = self.whom_to_ask(name).await?;
        let found = match owner {
            Some(owner) => {
                let told = self.ask_unreadable(owner.id, &FindUnreadable { volume, from }, ANSWERED_WITHIN).await;
                told.unwrap_or_else(|| Err(format!("{} is not responding or runs an older release", owner.name)))
            }
            None => find_unreadable(self.env(), &*self.volumes().attach(volume).await?, from).await,
        };
        found.map_err(|why| ClusterError::Unread { name: name.to_owned(), why })
    }

    /// The same of a volume that this node serves; `None`: it does not.
    pub(crate) async fn unreadable_here(&self, asked: FindUnreadable) -> Option<Result<Unreadable, String>> {
        Some(find_unreadable(self.env(), &*self.serving_for_others(asked.volume).await?, asked.from).await)
    }
}
