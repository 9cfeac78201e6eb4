//! The volumes that are about to be hot-plugged on this host. QEMU connects to such a disk before libvirt lists it
//! (docs/design/security.md#confinement).

use crate::confinement::Confined;
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::{Moment, Mutex};
use xsan_types::VolumeId;

pub(crate) const OFFERED_FOR: Duration = Duration::from_secs(10 * 60);

struct Offer {
    made: Moment,
    /// The process that has taken it. It may come again, because its first attempt can fail.
    holder: Option<i32>,
}

/// The offers of a host, by the volume and the guest. One without a guest is for the first confined process.
#[derive(Default)]
pub struct Offers(Mutex<BTreeMap<(VolumeId, Option<String>), Offer>>);

impl Offers {
    /// Offers a volume, or renews its offer.
    pub fn make(&self, volume: VolumeId, guest: Option<String>, now: Moment) {
        let mut offers = self.0.lock();
        offers.retain(|_, offer| now.since(offer.made) < OFFERED_FOR);
        offers.insert((volume, guest), Offer { made: now, holder: None });
    }

    /// Ends an offer. A process that has opened the volume keeps it.
    pub fn withdraw(&self, volume: VolumeId, guest: Option<String>) {
        self.0.lock().remove(&(volume, guest));
    }

    /// Whether a volume is offered to `process`. If it `takes` the offer, no other process can.
    pub(crate) fn admits(&self, volume: VolumeId, process: &Confined, now: Moment, takes: bool) -> bool {
        let mut offers = self.0.lock();
        [process.guest_name().cloned(), None].into_iter().any(|guest| {
            let is_open = |offer: &&mut Offer| {
                now.since(offer.made) < OFFERED_FOR && offer.holder.is_none_or(|holder| holder == process.pid)
            };
            let Some(offer) = offers.get_mut(&(volume, guest)).filter(is_open) else { return false };
            offer.holder = offer.holder.or(takes.then_some(process.pid));
            true
        })
    }
}
