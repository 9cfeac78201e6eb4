//! No more reads and writes a second are reserved than the cluster can keep (docs/design/scheduling.md#iops-reservations).

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::incomplete::IncompleteCommand;
use crate::options::Scope;
use crate::policies::{PolicyCommand, Term};
use crate::pool_changes::PoolCommand;
use crate::snapshots::SnapshotCommand;
use crate::state::MetaState;
use xsan_types::VolumeId;

impl MetaState {
    /// Reads and writes a second that its policy reserves for a volume.
    pub fn reservation(&self, volume: VolumeId) -> Option<u64> {
        self.policy_of(volume)?.1.get(&Term::MinIops).copied().filter(|iops| *iops > 0)
    }

    /// The same of all volumes together, without those in the trash.
    #[must_use]
    pub fn reserved_iops(&self) -> u64 {
        self.volume_names.values().filter_map(|volume| self.reservation(*volume)).fold(0, u64::saturating_add)
    }

    /// Whether more may be reserved after a command.
    /// Not asked of a volume that leaves the trash: nothing may stand between somebody and their data.
    pub(crate) fn may_overbook(&self, command: &Command) -> bool {
        match command {
            Command::Policy(command) => !matches!(command, PolicyCommand::SetReservable { .. }),
            Command::SetOptions { target, .. } => target.scope() == Scope::Policy,
            Command::CreateVolume { .. }
            | Command::Incomplete(IncompleteCommand::Create { .. })
            | Command::Snapshot(SnapshotCommand::Clone { .. })
            | Command::Pool(PoolCommand::Change { .. }) => {
                self.policies.named.values().any(|terms| terms.contains_key(&Term::MinIops))
            }
            _ => false,
        }
    }

    /// Makes a change, unless the cluster is more overbooked by it.
    pub(crate) fn unless_overbooked(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<Outcome, MetaError>,
    ) -> Result<Outcome, MetaError> {
        let too_much = |state: &Self| state.reserved_iops().saturating_sub(state.reservable_iops);
        let mut after = self.clone();
        let outcome = change(&mut after)?;
        // The sums visit every volume, and a new volume without a reservation does not change them.
        let reserves_nothing = matches!(outcome, Outcome::Volume(id) if after.reservation(id).is_none());
        if !reserves_nothing && too_much(&after) > too_much(self) {
            return Err(MetaError::Overbooked { reserved: after.reserved_iops(), reservable: after.reservable_iops });
        }
        *self = after;
        Ok(outcome)
    }
}
