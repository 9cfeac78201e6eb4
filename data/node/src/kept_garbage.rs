//! Postpones the freeing of data that another history of the metadata may need (docs/design/history.md).
//!
//! Requests to free data may arrive at any later time (P5, P7), so postponing one changes no rule of the protocol.

use crate::allocator::sum;
use crate::device::Device;
use crate::format::ShardEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::Env;
use xsan_types::{RegisterView, SegmentName, ShardId, VolumeId};
use xsan_wire::node::{DeviceStatus, NodeError};

/// How often a device that keeps garbage asks whether it still has to.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Segments in one log record.
const BATCH_MAX: usize = 256;
/// Shards in one lookup.
const PAGE_MAX: usize = 1024;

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
    /// With the bytes that each takes.
    segments: BTreeMap<SegmentName, u64>,
    registers: BTreeMap<VolumeId, RegisterView>,
    /// What those segments and the deleted volumes take.
    bytes: u64,
}

impl Kept {
    fn is_deleted(&self, volume: VolumeId) -> bool {
        self.registers.get(&volume).is_some_and(|view| view.deleted)
    }
}

impl Device {
    /// Runs `change` if the device keeps garbage, and sees to the release.
    fn if_kept<T>(self: &Arc<Self>, change: impl FnOnce(&mut Kept, &dyn GarbagePolicy) -> T) -> Option<T> {
        let policy = self.garbage_policy.get().filter(|policy| policy.keeps())?;
        let (last_allocation, mut kept) = (self.lock().allocation, self.kept());
        let kept = kept.get_or_insert_with(|| {
            drop(self.env.spawn("kept garbage", release(self.env.clone(), Arc::downgrade(self))));
            Kept { last_allocation, segments: BTreeMap::new(), registers: BTreeMap::new(), bytes: 0 }
        });
        Some(change(kept, &**policy))
    }

    fn kept(&self) -> std::sync::MutexGuard<'_, Option<Kept>> {
        self.kept.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub(crate) fn keeps_garbage(&self) -> bool {
        self.garbage_policy.get().is_some_and(|policy| policy.keeps())
    }

    /// Kept garbage counts as free, because cleaning would only add to it. Under pressure it counts as used, because writers must
    /// wait until it is freed.
    pub(crate) fn status(&self) -> DeviceStatus {
        let (actual, kept) = (self.actual_status(), self.kept().as_ref().map(|kept| kept.bytes));
        let hidden = kept.filter(|_| actual.pressure() <= 0.0).unwrap_or(0);
        DeviceStatus { used: actual.used.saturating_sub(hidden), ..actual }
    }

    /// Postpones the deletion of the segments that have `open` shards, or older `sealed` ones. Returns them.
    pub(crate) fn postpone_deletion(
        self: &Arc<Self>,
        sealed: &BTreeMap<ShardId, ShardEntry>,
        open: &[SegmentName],
    ) -> BTreeSet<SegmentName> {
        let postpone = |kept: &mut Kept, policy: &dyn GarbagePolicy| {
            let older = sealed.iter().filter(|(_, entry)| entry.allocation <= kept.last_allocation);
            let mut names: BTreeMap<SegmentName, u64> = open.iter().map(|name| (*name, 0)).collect();
            older.for_each(|(shard, entry)| *names.entry(shard.segment).or_default() += sum(&entry.extents));
            names.retain(|name, _| !policy.is_reusable(*name));
            for (name, bytes) in names.iter().filter(|(name, _)| !kept.is_deleted(name.volume)).collect::<Vec<_>>() {
                kept.bytes = kept.bytes + bytes - kept.segments.insert(*name, *bytes).unwrap_or(0);
            }
            names.into_keys().collect()
        };
        self.if_kept(postpone).unwrap_or_default()
    }

    /// Postpones the freeing of a deleted volume. Returns whether it did. The caller holds the tenancy.
    pub(crate) async fn postpone_volume(self: &Arc<Self>, view: RegisterView) -> Result<bool, NodeError> {
        let volume = view.volume;
        match self.if_kept(|kept, _| kept.is_deleted(volume)) {
            Some(false) => {}
            is_postponed => return Ok(is_postponed.is_some()),
        }
        let (mut bytes, mut after) = (0, None);
        loop {
            let page = self.index_call(move |index| index.volume_page(volume, after, PAGE_MAX)).await?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            bytes += page.iter().map(|(_, entry)| sum(&entry.extents)).sum::<u64>();
        }
        let postpone = |kept: &mut Kept, _: &dyn GarbagePolicy| {
            let counted = kept.segments.iter().filter(|(name, _)| name.volume == volume).map(|(_, bytes)| bytes);
            kept.bytes = kept.bytes + bytes - counted.sum::<u64>();
            kept.segments.retain(|name, _| name.volume != volume);
            kept.registers.insert(volume, view);
        };
        Ok(self.if_kept(postpone).is_some())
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
    let Some(Kept { segments, registers, .. }) = device.kept().take() else { return };
    for view in registers.into_values() {
        let _ = device.registered(view).await;
    }
    for names in Vec::from_iter(segments.into_keys()).chunks(BATCH_MAX) {
        let _ = device.delete_segments(names.to_vec()).await;
    }
}
