//! Typed access to the options `space-reservation`.

use crate::options::{POLICY_SPACE_RESERVATION, SPACE_RESERVATION, Target};
use crate::state::MetaState;
use xsan_types::VolumeId;

impl MetaState {
    /// The percentage of its size that a volume reserves: its own value, or else that of its policy. It is 0 in the trash.
    pub fn space_reservation(&self, volume: VolumeId) -> u64 {
        let of_policy =
            || self.options.get(&(Target::Policy(self.policy_of(volume)?.0.clone()), POLICY_SPACE_RESERVATION));
        let percent = self.options.get(&(Target::Volume(volume), SPACE_RESERVATION)).or_else(of_policy);
        percent.copied().filter(|_| !self.is_trashed(volume)).unwrap_or(0)
    }

    /// The space that is reserved for a volume and its snapshots, without redundancy. A running resize counts.
    #[must_use]
    pub fn reserved_bytes(&self, volume: VolumeId) -> u64 {
        let found = self.volume(volume).filter(|_| self.space_reservation(volume) > 0);
        found.map_or(0, |found| self.reserved_bytes_at(volume, self.reserved_size(found)))
    }

    pub(crate) fn reserved_bytes_at(&self, volume: VolumeId, size: u64) -> u64 {
        size.saturating_mul(self.space_reservation(volume)).div_ceil(100)
    }

    /// Whether any volume or policy has a space reservation.
    pub fn has_space_reservations(&self) -> bool {
        self.options
            .iter()
            .any(|((_, tag), percent)| [SPACE_RESERVATION, POLICY_SPACE_RESERVATION].contains(tag) && *percent > 0)
    }
}
