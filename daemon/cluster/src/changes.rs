//! Lets a task that follows the metadata work on the volumes that have changed, instead of on all.

use crate::cold_readers::tier_in_force;
use raft_meta::MetaState;
use std::collections::BTreeSet;
use xsan_types::VolumeId;

/// The version of the metadata that a task has processed.
#[derive(Default)]
pub struct Cursor(Option<MetaState>);

impl Cursor {
    /// Moves to `view`, and returns the volumes that have changed. `None`: any volume may be affected, because this is the first
    /// call or something else has changed.
    pub fn advance(&mut self, view: &MetaState) -> Option<BTreeSet<VolumeId>> {
        let before = self.0.replace(view.clone())?;
        let same_tiers = view.tiers.keys().all(|&pool| tier_in_force(view, pool) == tier_in_force(&before, pool));
        (view.same_cluster(&before) && view.same_tenants(&before) && same_tiers).then(|| view.changed_volumes(&before))
    }
}
