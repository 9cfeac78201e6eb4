//! Stand-ins (docs/design/writes.md#stand-ins): a shard that its position cannot store is kept on other devices until the position has it.
//!
//! [`layout`] says where they go, [`lookup`] finds them for reads and repairs, [`ledger`] is what a volume's owner knows of them.

mod layout;
mod ledger;
mod lookup;

pub(crate) use layout::Layout;
pub(crate) use ledger::{Entry, Ledger};
pub(crate) use lookup::{Failed, Substitutes, retry};

use crate::encode::Encoded;
use crate::pool::Pool;
use crate::put::{Claim, PutFailure};
use crate::view::{Link, View};
use crate::{holes, members};
use futures::future::join_all;
use lsm_block::store::stand_ins::{StandIn, id_of};
use lsm_block::store::{PoolSpace, StoreError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::{DeviceId, SegmentName, ShardIndex};
use xsan_wire::node::{NodeError, PutShard, SpaceClass};

/// Between two attempts to add the stand-ins that a segment lacks.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// When a pool writes stand-ins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StandIns {
    /// New data goes without them while they are waived.
    #[default]
    IfSpace,
    /// Always.
    Required,
}

/// How safe the segments with holes of one volume are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Protection {
    /// Each of them can be read after the loss of any so many failure domains. `None`: there is none, or one is lost.
    pub survives: Option<usize>,
    /// How many lack stand-ins because there was no space.
    pub unprotected: usize,
    /// Writes wait for space for stand-ins.
    pub is_waiting: bool,
}

/// Which space stand-ins may take.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    /// Only that of the witness.
    Waived,
    /// The first half of a device. Data of that size fits with any stand-ins.
    Half,
    Free,
    /// The part of the reserve that copies may use, less so many bytes.
    ForCopies(u64),
    Reserve,
}

/// Whether new data may go without stand-ins. The witness never has space for all of them.
pub(crate) fn are_waived(pool: &Pool, view: &View) -> bool {
    view.map.stand_ins == StandIns::IfSpace && (view.relies_on_witness || *pool.full.waiver.lock() == Some(true))
}

/// The part of a [`PoolSpace`] that describes copies with stand-ins. `online`: how many positions respond, for each group that takes new
/// segments.
pub(crate) fn pool_space(
    pool: &Pool,
    view: &View,
    online: &[usize],
    responds: impl Fn(&DeviceId) -> bool,
) -> PoolSpace {
    let scheme = pool.scheme();
    let Some(fewest) = online.iter().copied().min().filter(|fewest| *fewest < scheme.width()) else {
        return PoolSpace::default();
    };
    let usable = view.links().iter().filter(|link| link.is_eligible && !link.is_witness() && responds(&link.device));
    let domains = usable.map(|link| &link.domain).collect::<BTreeSet<_>>().len();
    let part = |&online: &usize| {
        let holes = scheme.width().saturating_sub(online);
        let in_spare_domains = holes.min(domains.saturating_sub(online));
        let copies = if scheme.k() == 1 { 0 } else { online.min(scheme.tolerates() + 1) };
        (in_spare_domains + (holes - in_spare_domains) * copies) as f64 / online.max(1) as f64
    };
    let survives = domains.saturating_sub(1).max(view.relies_on_witness.into()).min(scheme.tolerates());
    PoolSpace {
        stand_in_part: online.iter().map(part).sum::<f64>() / online.len().max(1) as f64,
        copies_survive: Some(survives),
        bare_copies_survive: are_waived(pool, view).then(|| fewest.saturating_sub(scheme.k())),
        ..PoolSpace::default()
    }
}

/// Stand-ins of one segment that are being written.
struct Placing<'a> {
    pool: &'a Pool,
    segment: SegmentName,
    shard_bytes: u64,
    layout: Layout,
    /// See [`Ledger::is_essential`].
    is_essential: bool,
    /// The holes to write them for.
    wanted: Vec<ShardIndex>,
    refused: BTreeMap<DeviceId, PutFailure>,
}

impl Placing<'_> {
    fn plan(&self, counts: impl Fn(PutFailure) -> bool) -> Vec<(ShardIndex, Arc<Link>)> {
        let refused = self.refused.iter().filter(|(_, why)| counts(**why)).map(|(device, _)| *device).collect();
        self.layout.plan(&self.pool.view(), self.pool.scheme(), &self.wanted, &refused)
    }

    /// Whether more would be written if devices had space.
    fn lacks_space(&self) -> bool {
        !self.plan(|why| why != PutFailure::NoSpace).is_empty()
    }

    /// The next stand-ins to write, on devices that say that they have the space. Empty when no more can be written.
    async fn next_targets(&mut self, space: Space) -> Vec<(ShardIndex, Arc<Link>)> {
        loop {
            let targets = self.plan(|_| true);
            let checks = targets.iter().map(|(_, link)| check_space(self, link, space));
            let answers = join_all(checks).await;
            if answers.iter().all(Result::is_ok) {
                return targets;
            }
            let refusals =
                targets.iter().zip(answers).filter_map(|((_, link), answer)| Some((link.device, answer.err()?)));
            self.refused.extend(refusals);
        }
    }

    /// Writes as many as it can. Each round stores a stand-in or excludes a device, so it ends.
    async fn write(&mut self, shards: &BTreeMap<ShardIndex, Encoded>, space: Space) {
        loop {
            let targets = self.next_targets(space).await;
            if targets.is_empty() {
                return;
            }
            let (pool, segment) = (self.pool, self.segment);
            let puts = targets.iter().map(|(index, link)| put(pool, segment, *index, link, &shards[index], space));
            for ((index, link), answer) in targets.iter().zip(join_all(puts).await) {
                match answer {
                    Ok(()) => drop(self.layout.stand_ins.insert(StandIn { index: *index, device: link.device })),
                    Err(why) => drop(self.refused.insert(link.device, why)),
                }
            }
        }
    }
}

/// A node's answer, or `Unavailable` as soon as the map says that the device is offline.
async fn unless_offline<T>(
    pool: &Pool,
    device: DeviceId,
    answer: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    pool.while_map(|view| view.link(device).is_some_and(|link| link.up), answer)
        .await
        .unwrap_or(Err(NodeError::Unavailable))
}

async fn check_space(placing: &Placing<'_>, link: &Link, space: Space) -> Result<(), PutFailure> {
    let (Placing { pool, is_essential, .. }, bytes) = (placing, placing.shard_bytes);
    if space == Space::Waived && !link.is_witness() {
        return Err(PutFailure::NoSpace);
    }
    let asked = async { pool.ask_for_space(link).await.ok_or(NodeError::Unavailable) };
    let status = unless_offline(pool, link.device, asked).await.ok().filter(|status| !status.failed);
    let status = status.ok_or(PutFailure::Offline)?;
    let has_space = match space {
        // Guests' writes are waiting by then, so journals do not grow, and the seals of a takeover free them.
        Space::Free | Space::Reserve if link.is_witness() && *is_essential => status.takes(bytes),
        // The rest is for journals, without which no guest runs.
        _ if link.is_witness() => status.used + bytes <= status.capacity / 8 * if *is_essential { 5 } else { 4 },
        Space::Waived | Space::Half => status.used + bytes <= status.capacity / 2,
        Space::Free => status.takes(bytes),
        Space::ForCopies(_) | Space::Reserve => status.free() >= bytes,
    };
    if has_space { Ok(()) } else { Err(PutFailure::NoSpace) }
}

async fn put(
    pool: &Pool,
    segment: SegmentName,
    index: ShardIndex,
    link: &Link,
    shard: &Encoded,
    space: Space,
) -> Result<(), PutFailure> {
    let (device, class) = (
        link.device,
        if matches!(space, Space::ForCopies(_) | Space::Reserve) { SpaceClass::Reserve } else { SpaceClass::Free },
    );
    let bytes = shard.data.iter().map(|piece| piece.len() as u64).sum();
    let (epoch, data) = (pool.view().map.epoch, shard.data.clone());
    let request = PutShard { device, shard: id_of(segment, index), epoch, hash: shard.hash, data, space: class };
    let write = async {
        let _claim = match space {
            Space::ForCopies(spared) => Some(pool.claim_reserve(link, bytes, spared).await?),
            _ => None,
        };
        link.node.put_shard(request).await
    };
    match unless_offline(pool, device, write).await {
        Ok(()) => {
            pool.stats.shard_write_bytes.add(bytes);
            Ok(())
        }
        Err(error) => {
            tracing::warn!(%segment, %index, %device, %error, "a stand-in was not written");
            Err(if error == NodeError::NoSpace { PutFailure::NoSpace } else { PutFailure::Offline })
        }
    }
}

/// Deletes the stand-ins of positions that have their shards. Reconcile repeats what is lost.
fn free(pool: &Arc<Pool>, segment: SegmentName, positions: &[ShardIndex]) {
    if positions.is_empty() {
        return;
    }
    let names: Vec<SegmentName> = positions.iter().map(|&index| id_of(segment, index).segment).collect();
    let deleted = members::delete(pool, &names);
    drop(pool.env.spawn("free stand-ins", async move { drop(deleted.await) }));
}

/// The outcome of a seal's writes to the positions.
pub(crate) struct Sealed {
    pub(crate) segment: SegmentName,
    pub(crate) bytes: u64,
    pub(crate) shard_bytes: u64,
    /// The shards that their positions did not store.
    pub(crate) missing: BTreeMap<ShardIndex, Encoded>,
    /// One of those positions had no space.
    pub(crate) is_full: bool,
    pub(crate) claim: Claim,
}

/// Completes a seal by writing the stand-ins of its holes.
///
/// # Errors
/// The source of the segment must be kept: `NoSpace` if it needs stand-ins that do not fit, `TooFew` if it would survive no failure.
pub(crate) async fn complete(pool: &Arc<Pool>, ledger: &Ledger, sealed: Sealed) -> Result<(), StoreError> {
    let Sealed { segment, bytes, shard_bytes, missing, is_full, claim } = sealed;
    let scheme = pool.scheme();
    let holes: Vec<ShardIndex> = missing.keys().copied().collect();
    let layout = Layout { pg: segment.pg, holes: holes.clone(), stand_ins: BTreeSet::new() };
    let (is_copy, sources_survive) = match claim {
        Claim::Copy { sources_survive, .. } => (true, sources_survive),
        _ => (false, 0),
    };
    let view = pool.view();
    let is_waived = are_waived(pool, &view);
    let is_essential = !is_copy && (ledger.is_essential(segment) || is_waived && !ledger.is_waived(segment));
    // Only new data, and data that has no more redundancy already, may go without (P7).
    let may_lack = is_waived && !is_essential && layout.survives(&view, scheme).unwrap_or(0) >= sources_survive;
    let mut placing =
        Placing { pool, segment, shard_bytes, layout, is_essential, wanted: holes.clone(), refused: BTreeMap::new() };
    placing.write(&missing, if may_lack { Space::Waived } else { Space::Free }).await;
    if !may_lack && placing.lacks_space() {
        placing.refused.retain(|_, why| *why != PutFailure::NoSpace);
        let space = match claim {
            // The unsealed segment needs stand-ins too.
            Claim::Copy { unsealed_bytes, .. } => Space::ForCopies(2 * unsealed_bytes / scheme.k() as u64),
            _ => Space::Reserve,
        };
        placing.write(&missing, space).await;
    }
    let view = pool.view();
    let survives = placing.layout.survives(&view, scheme).unwrap_or(0);
    let is_exposed = !holes.is_empty() && survives == 0;
    let lacks_space = placing.lacks_space() || (is_exposed || is_copy) && is_full;
    let waits = lacks_space && (!may_lack || is_copy && is_full);
    // The sources of a copy may have all their shards, so it needs every stand-in that the map has a place for (P7).
    let is_incomplete_copy = is_copy && !placing.plan(|_| false).is_empty();
    // With fewer online domains than replicas, there is no such place.
    let is_weaker = !holes.is_empty() && survives < sources_survive.min(scheme.tolerates());
    let is_too_weak = is_weaker || !lacks_space && (is_incomplete_copy || is_exposed && !view.has_one_domain_left());
    // After a refusal the source keeps the data, which therefore has no single copy.
    let bytes = if waits || is_too_weak { 0 } else { bytes };
    let entry = Entry { layout: placing.layout, bytes, is_unprotected: lacks_space && !waits, tried: None };
    let previous = {
        let mut entries = ledger.entries.lock();
        if claim == Claim::Insisting {
            entries.is_waiting = waits;
        }
        entries.replace(segment, entry)
    };
    // An earlier attempt may have missed other positions.
    let mut stored = previous.map(|entry| entry.layout.holes).unwrap_or_default();
    stored.retain(|index| !holes.contains(index));
    free(pool, segment, &stored);
    if waits {
        Err(StoreError::NoSpace)
    } else if is_too_weak {
        Err(StoreError::TooFew { found: scheme.k(), needed: scheme.k() + 1 })
    } else {
        Ok(())
    }
}

/// Follows an attempt to fill the holes `asked`, of which `left` remain: frees the stand-ins of the others, and adds those that are missing.
pub(crate) async fn after_repair(
    pool: &Arc<Pool>,
    ledger: &Ledger,
    (segment, segment_bytes): (SegmentName, u64),
    asked: &[ShardIndex],
    left: &[ShardIndex],
) {
    let view = pool.view();
    let filled: Vec<ShardIndex> = asked.iter().copied().filter(|hole| !left.contains(hole)).collect();
    if !filled.is_empty() {
        let filled = ledger.entries.lock().note_repaired(segment, filled);
        free(pool, segment, &filled);
    }
    // An online position is about to get its shard.
    let is_offline = |hole: &ShardIndex| view.up_position(segment.pg, hole.0.into()).is_none();
    let wanted: Vec<ShardIndex> = left.iter().copied().filter(is_offline).collect();
    let Some(stripe) = pool.stripe(segment_bytes).ok().filter(|_| !wanted.is_empty()) else { return };
    let known = ledger.entries.lock().get(segment).cloned();
    // All segments need the same device then, so one refusal applies to all. There may be a week's worth of them.
    let refused =
        ledger.entries.lock().witness_refused.filter(|_| known.as_ref().is_some_and(|entry| entry.is_unprotected));
    if known
        .as_ref()
        .and_then(|entry| entry.tried)
        .max(refused)
        .is_some_and(|at| pool.env.now().since(at) < TRY_AGAIN_AFTER)
    {
        return;
    }
    let was_known = known.is_some();
    let stand_ins = known.map(|entry| entry.layout.stand_ins).unwrap_or_default();
    let layout = Layout { pg: segment.pg, holes: left.to_vec(), stand_ins };
    let shard_bytes = stripe.shard_bytes();
    let mut placing =
        Placing { pool, segment, shard_bytes, layout, is_essential: false, wanted, refused: BTreeMap::new() };
    if placing.plan(|_| true).is_empty() {
        return;
    }
    placing.layout.stand_ins = lookup::find(pool, segment).await.stand_ins;
    // They are never taken back, so a host that has not heard from the leader must not fill the devices with them.
    let is_known = view.map.stand_ins == StandIns::Required || pool.full.waiver.lock().is_some();
    let space = match are_waived(pool, &view) {
        true => Space::Waived,
        false if is_known => Space::Free,
        false => Space::Half,
    };
    if !placing.next_targets(space).await.is_empty()
        && let Ok((shards, _memory)) = holes::compute_missing(pool, segment, &stripe, left, &placing.wanted).await
    {
        let shards = placing.wanted.iter().copied().zip(shards).collect();
        placing.write(&shards, space).await;
    }
    let lacks_any = !placing.plan(|_| false).is_empty();
    let is_unprotected = placing.plan(|_| true).is_empty() && placing.lacks_space();
    let entry = Entry {
        layout: placing.layout,
        bytes: segment_bytes,
        is_unprotected,
        tried: lacks_any.then(|| pool.env.now()),
    };
    let mut entries = ledger.entries.lock();
    entries.witness_refused = (is_unprotected && view.relies_on_witness).then(|| pool.env.now());
    // Otherwise it was deleted meanwhile. Reconcile finds what was written after that.
    if !was_known || entries.get(segment).is_some() {
        entries.replace(segment, entry);
    }
}

/// Forgets segments whose shards are being freed, and returns the names of their stand-ins.
pub(crate) fn forget(ledger: &Ledger, segments: &[SegmentName]) -> Vec<SegmentName> {
    let mut entries = ledger.entries.lock();
    let mut names = Vec::new();
    for &segment in segments {
        let holes = entries.remove(segment).into_iter().flat_map(|entry| entry.layout.holes);
        names.extend(holes.map(|hole| id_of(segment, hole).segment));
    }
    names
}
