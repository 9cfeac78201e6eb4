//! Postpones the freeing of data that another history of the metadata may need (docs/design/history.md).
//!
//! Requests to free data may arrive at any later time (P5, P7), so postponing one changes no rule of the protocol.

use crate::device::Device;
use crate::format::ShardEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::Env;
use xsan_types::{RegisterView, SegmentName, ShardId, VolumeId};

/// How often a device that keeps garbage asks whether it still has to.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Segments in one log record.
const BATCH_MAX: usize = 256;

/// Decides when a device keeps its garbage.
pub trait GarbagePolicy: Send + Sync + 'static {
    /// Whether it is kept now.
    fn keeps(&self) -> bool;

    /// Whether a name may be written again after its deletion. It is then never kept.
    fn is_reusable(&self, name: SegmentName) -> bool;
}

/// The postponed requests of a device. Each concerns data on the device, which bounds their number.
pub(crate) struct Kept {
    /// Shards with a later allocation were written while garbage was kept, so no other history has them.
    last_allocation: u64,
    segments: BTreeSet<SegmentName>,
    registers: BTreeMap<VolumeId, RegisterView>,
}

impl Device {
    /// Runs `change` if the device keeps garbage, and sees to the release.
    fn if_kept<T>(self: &Arc<Self>, change: impl FnOnce(&mut Kept, &dyn GarbagePolicy) -> T) -> Option<T> {
        let policy = self.garbage_policy.get().filter(|policy| policy.keeps())?;
        let (last_allocation, mut kept) = (self.lock().allocation, self.kept.lock());
        let kept = kept.get_or_insert_with(|| {
            drop(self.env.spawn("kept garbage", release(self.env.clone(), Arc::downgrade(self))));
            Kept { last_allocation, segments: BTreeSet::new(), registers: BTreeMap::new() }
        });
        Some(change(kept, &**policy))
    }

    pub(crate) fn keeps_garbage(&self) -> bool {
        self.garbage_policy.get().is_some_and(|policy| policy.keeps())
    }

    /// A cleaner asks this before it counts on the freeing of newer segments, so the device must tell them apart from now on.
    pub(crate) fn note_asked(self: &Arc<Self>) {
        self.if_kept(|_, _| ());
    }

    /// Postpones the deletion of the segments that have `open` shards, or older `sealed` ones. Returns them.
    pub(crate) fn postpone_deletion(
        self: &Arc<Self>,
        sealed: &BTreeMap<ShardId, ShardEntry>,
        open: &[SegmentName],
    ) -> BTreeSet<SegmentName> {
        let postpone = |kept: &mut Kept, policy: &dyn GarbagePolicy| {
            let older = sealed.iter().filter(|(_, entry)| entry.allocation <= kept.last_allocation);
            let names = older.map(|(shard, _)| shard.segment).chain(open.iter().copied());
            let names: BTreeSet<SegmentName> = names.filter(|name| !policy.is_reusable(*name)).collect();
            kept.segments.extend(&names);
            names
        };
        self.if_kept(postpone).unwrap_or_default()
    }

    /// Postpones the freeing of what a register no longer counts. Returns whether it did.
    pub(crate) fn postpone_register(self: &Arc<Self>, view: RegisterView) -> bool {
        let postpone = |kept: &mut Kept, _: &dyn GarbagePolicy| {
            let order = |view: &RegisterView| (view.deleted, view.generation, view.set);
            let newest = kept.registers.entry(view.volume).or_insert(view);
            *newest = std::cmp::max_by_key(*newest, view, order);
        };
        self.if_kept(postpone).is_some()
    }
}

/// What fails here is repeated by reconciliation, or when the device is opened again.
async fn release(env: Env, device: Weak<Device>) {
    let device = loop {
        env.sleep(CHECK_EVERY).await;
        match device.upgrade().filter(|device| device.check_alive().is_ok()) {
            Some(device) if device.keeps_garbage() => {}
            Some(device) => break device,
            None => return,
        }
    };
    let Some(Kept { segments, registers, .. }) = device.kept.lock().take() else { return };
    for view in registers.into_values() {
        let _ = device.registered(view).await;
    }
    for names in Vec::from_iter(segments).chunks(BATCH_MAX) {
        let _ = device.delete_segments(names.to_vec()).await;
    }
}
