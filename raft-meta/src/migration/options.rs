//! The options that are older than version 19, when each had its own command and its own field in the snapshot.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::OPTIONS_SINCE;
use crate::options::{
    Changes, ON_FULL, OnFull, QUOTA, REBUILD_AFTER, SHARED, Target, UNPROTECTED_WRITES, UnprotectedWrites,
};
use crate::safeguards::SafeguardCommand;
use crate::state::MetaState;
use xsan_types::PoolId;

impl MetaState {
    /// Applies the old command of an option. Any other command changes nothing but the version.
    pub(super) fn apply_legacy_option(&mut self, command: &Command) -> Result<Outcome, MetaError> {
        let (target, tag, value) = match *command {
            Command::ShareVolume { volume, shared } => {
                self.open_volume(volume)?;
                (Target::Volume(volume), SHARED, shared.then_some(1))
            }
            Command::SetQuota { volume, bytes } => (Target::Volume(volume), QUOTA, bytes),
            Command::SetOnFull { pool, on_full } => {
                (Target::Pool(pool), ON_FULL, (on_full == OnFull::Wait).then_some(1))
            }
            Command::SetRebuildAfter { pool, seconds } => (Target::Pool(pool), REBUILD_AFTER, Some(seconds.into())),
            Command::Safeguard(SafeguardCommand::SetUnprotectedWrites { pool, to }) => {
                (Target::Pool(pool), UNPROTECTED_WRITES, (to == UnprotectedWrites::Wait).then_some(1))
            }
            _ => return Ok(Outcome::Done),
        };
        self.set_options(&target, &Changes::from([(tag, value)]))
    }

    /// Older hosts create a pool with `rebuild-after` = never, and set the default with a second command.
    pub(crate) fn init_pool_options(&mut self, pool: PoolId) {
        if self.version < OPTIONS_SINCE {
            self.options.insert((Target::Pool(pool), REBUILD_AFTER), 0);
        }
        self.export_options(&Target::Pool(pool));
    }

    /// Fills the options from the fields of a snapshot older than version 19.
    pub(super) fn import_options(&mut self) {
        let rebuild_after = |pool| self.rebuild_after.get(pool).map_or(0, |seconds| u64::from(*seconds));
        self.options = (self.shared.iter().map(|id| ((Target::Volume(*id), SHARED), 1)))
            .chain(self.quotas.iter().map(|(id, bytes)| ((Target::Volume(*id), QUOTA), *bytes)))
            .chain(self.waiting_pools.iter().map(|id| ((Target::Pool(*id), ON_FULL), 1)))
            .chain(self.pools.keys().map(|id| ((Target::Pool(*id), REBUILD_AFTER), rebuild_after(id))))
            .chain(self.safeguards.protected_pools.iter().map(|id| ((Target::Pool(*id), UNPROTECTED_WRITES), 1)))
            .collect();
    }

    /// Derives those fields from the options of `target`. Older snapshots contain them, and some are public.
    pub(crate) fn export_options(&mut self, target: &Target) {
        if let Target::Volume(id) = *target {
            let (is_shared, quota) = (self.is_shared(id), self.quota(id));
            self.shared.put(id, is_shared);
            return self.quotas.put(id, quota);
        }
        let pools = self.pools.keys().copied();
        let seconds = |id| Some((id, u32::try_from(self.rebuild_after(id)?.as_secs()).ok()?));
        self.rebuild_after = pools.clone().filter_map(seconds).collect();
        self.waiting_pools = pools.clone().filter(|id| self.flag(Target::Pool(*id), ON_FULL)).collect();
        self.safeguards.protected_pools = pools.filter(|id| self.flag(Target::Pool(*id), UNPROTECTED_WRITES)).collect();
    }
}
