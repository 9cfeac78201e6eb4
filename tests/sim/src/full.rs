//! A pool that guests have filled, after the faults: everything is served and read, trims are taken, and writes go on when
//! there is space again.

use crate::model::content;
use crate::operations;
use crate::planner::Planner;
use crate::volume::TestVolume;
use crate::world::World;
use lsm_block::VolumeError;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// Time after which every volume of a full pool must be served. Nobody is offline.
const OPEN_MAX: Duration = Duration::from_secs(20);
/// Longest that a trim may take, or a write once there is space.
const CHANGE_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// Of all.
    Trim,
    /// Of one block.
    Write,
}

impl Planner {
    /// Whether all of that holds; the run fails if it does not. Room comes from trims if it can, and then from a volume that
    /// is deleted.
    pub(crate) async fn use_full_pool(&mut self) -> bool {
        if self.world.crowd.is_none() {
            return true;
        }
        if !self.are_served(OPEN_MAX, "though no host is away").await || !self.change_all(Change::Trim).await {
            return false;
        }
        // Trims do not free what snapshots need.
        let has_space = self.world.shape.fits_when_empty() && !self.world.has_snapshots;
        if has_space && !self.change_all(Change::Write).await {
            return false;
        }
        self.note("the volume that has most of the devices is deleted");
        operations::delete_rest(&self.world).await;
        self.change_all(Change::Write).await
    }

    async fn change_all(&mut self, what: Change) -> bool {
        for volume in self.world.volumes.clone() {
            let until = self.world.env.now().after(CHANGE_MAX);
            loop {
                let outcome = change(&self.world, &volume, what).await;
                let is_refused = |error: &VolumeError| what == Change::Trim && error.kind() == ErrorKind::NoSpace;
                if self.world.env.now() > until || outcome.as_ref().is_err_and(is_refused) {
                    let name = &volume.name;
                    self.world.missing(format!("{name}: {what:?} in a full pool, within {CHANGE_MAX:?}: {outcome:?}"));
                    return false;
                }
                if outcome.is_ok() {
                    break;
                }
                self.world.env.sleep(Duration::from_millis(100)).await;
                self.mourn();
            }
        }
        true
    }
}

async fn change(world: &Arc<World>, volume: &TestVolume, what: Change) -> Result<(), VolumeError> {
    let engine = world.engine(volume).ok_or(VolumeError::Closed)?;
    let is_trim = what == Change::Trim;
    let length = if is_trim { engine.size() } else { BLOCK_BYTES };
    let ticket = volume.model().begin(0, length, is_trim);
    match what {
        Change::Trim => engine.trim(0, length, false).await?,
        Change::Write => engine.write(0, Buf::copied(&content(0, length, ticket.stamp)), false).await?,
    }
    if let Err(broken) = volume.model().acknowledge(ticket, false) {
        world.executor.fail(format!("{}: {broken}", volume.name));
    }
    Ok(())
}
