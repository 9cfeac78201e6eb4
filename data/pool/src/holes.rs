//! Missing positions of a sealed segment, rebuilt from any k shards whose hashes were checked first (R6).
//!
//! Each source is read in one call, so that a hard disk seeks once. Nothing is written before the hash of every source has been
//! found right. If fewer than k shards are intact, all are read and salvaged.

use crate::background::{Job, RepairPermit};
use crate::encode::Encoded;
use crate::pool::Pool;
use crate::put::{Claim, put};
use crate::read::Reading;
use crate::remains::Remains;
use crate::salvage::Found;
use crate::stand_ins::{self, Failed};
use futures::future::{FutureExt, join, join_all};
use lsm_block::store::stand_ins::original;
use lsm_block::store::{Holes, StoreError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, BufMut};
use xsan_erasure::Stripe;
use xsan_types::{PgId, SEGMENT_BYTES_MAX, SegmentName, ShardId, ShardIndex};
use xsan_wire::node::{HoldShard, NodeError, ShardInfo};

/// See `SegmentStore::survives`.
pub(crate) fn survives(pool: &Pool, pg: PgId, holes: &[ShardIndex]) -> usize {
    let (view, scheme) = (pool.view(), pool.scheme());
    let is_there = |index: &usize| !holes.contains(&ShardIndex(*index as u8)) && view.readable(pg, *index).is_some();
    (0..scheme.width()).filter(is_there).count().saturating_sub(scheme.k())
}

/// The state of the device of a missing position.
enum Target {
    /// It has the shard already, intact and flushed: an earlier owner or a helper was interrupted after it had written it.
    Repaired,
    Ready,
    /// It is offline or full.
    Unusable,
}

async fn ask_target(reading: &Reading, stripe: &Stripe, index: usize) -> Target {
    let Reading { pool, view, segment, .. } = reading;
    let Some(link) = view.up_position(segment.pg, index) else { return Target::Unusable };
    let shard = ShardId { segment: *segment, index: ShardIndex(index as u8) };
    let (info, status) = join(link.node.shard_info(link.device, shard), pool.ask_for_space(link)).await;
    if let Some(ShardInfo { hash, .. }) = info.ok().filter(|info| !info.open && info.bytes == stripe.shard_bytes()) {
        // That shard may be unflushed, incomplete, or about to be freed under an older map. Its stand-ins are deleted next.
        let held = link.node.hold_shard(HoldShard { device: link.device, shard, epoch: view.map.epoch, hash });
        match held.await {
            Ok(()) => return Target::Repaired,
            Err(NodeError::NotFound) => {}
            Err(_) => return Target::Unusable,
        }
    }
    if status.is_some_and(|status| status.takes(stripe.shard_bytes())) { Target::Ready } else { Target::Unusable }
}

/// Rebuilds what it can of `holes`, in this process. It rebuilds nothing if it cannot begin within `patience`.
pub(crate) async fn repair(
    pool: Arc<Pool>,
    segment: SegmentName,
    segment_bytes: u64,
    holes: Holes,
    patience: Option<Duration>,
) -> Result<Holes, StoreError> {
    let stripe = pool.stripe(segment_bytes)?;
    let wanted: BTreeSet<usize> = holes.0.iter().map(|index| usize::from(index.0)).collect();
    if wanted.iter().any(|&index| index >= stripe.scheme().width()) {
        return Err(StoreError::Internal);
    }
    let reading = Reading::in_background(&pool, segment);
    let (mut possible, mut missing) = (Vec::new(), Vec::new());
    for &index in &wanted {
        match ask_target(&reading, &stripe, index).await {
            Target::Repaired => {}
            Target::Ready => possible.push(index),
            // Nothing is read for a device that would refuse it.
            Target::Unusable => missing.push(index),
        }
    }
    // With fewer than k targets, the attempt shows whether stand-ins keep the segment readable.
    let targets =
        (0..stripe.scheme().width()).filter(|&index| !reading.view.has_lost_target(segment.pg, index)).count();
    if !possible.is_empty() || targets < stripe.k() {
        let job = Job { stripe: &stripe, missing: &wanted, outputs: possible.len(), targets: &possible };
        let admission = RepairPermit::acquire(&reading, job);
        let permit = match patience {
            Some(patience) => pool.env.timeout(patience, admission).await,
            None => Some(admission.await),
        };
        let Some(permit) = permit else { return Ok(holes) };
        let mut damaged = Vec::new();
        let rebuilt = rebuild(&reading, &stripe, &permit, &wanted, &possible, &mut damaged).await;
        have_checked(&reading, damaged);
        let shards = match rebuilt {
            Err(lost @ StoreError::Corrupt { .. }) => {
                return without_arrived(&reading, &stripe, holes, lost).await;
            }
            shards => shards?,
        };
        permit.grant.keep_memory(possible.len() as u64 * stripe.shard_bytes());
        let claim = Claim::Repair(permit.priority);
        let puts = possible.into_iter().zip(shards).map(|(index, shard)| {
            let pool = Arc::clone(&pool);
            async move { (index, put(pool, segment, index, shard, claim).await) }
        });
        for (index, result) in join_all(puts).await {
            match result {
                Ok(()) => pool.stats.holes_filled.inc(),
                Err(_) => missing.push(index),
            }
        }
    }
    missing.sort_unstable();
    Ok(Holes(missing.into_iter().map(|index| ShardIndex(index as u8)).collect()))
}

/// The holes that are left, if shards were carried into some since they were noted. Those are sources of the next fill.
/// Otherwise the segment is `lost`, unless an offline holder of one of the holes may still have its shard.
async fn without_arrived(
    reading: &Reading,
    stripe: &Stripe,
    mut holes: Holes,
    lost: StoreError,
) -> Result<Holes, StoreError> {
    let (there, offline) = find_sources(reading, stripe, &BTreeSet::new()).await;
    let (noted, needed) = (holes.0.len(), stripe.k());
    holes.0.retain(|hole| there.iter().all(|source| source.index != usize::from(hole.0)));
    if holes.0.len() < noted {
        Ok(holes)
    } else if offline > 0 && there.len() + offline >= needed {
        Err(StoreError::TooFew { found: there.len().min(needed - 1), needed })
    } else {
        Err(lost)
    }
}

/// Asks the readable positions of a segment about their shards, and returns the answers.
pub(crate) fn shard_infos(
    pool: &Pool,
    segment: SegmentName,
) -> impl Future<Output = impl Iterator<Item = ShardInfo> + use<>> + use<> {
    let view = pool.view();
    let infos = (0..pool.scheme().width()).filter_map(|index| {
        let shard = ShardId { segment, index: ShardIndex(index as u8) };
        Some(view.readable(segment.pg, index)?.ask(move |link| link.node.shard_info(link.device, shard)))
    });
    join_all(infos).map(|infos| infos.into_iter().flatten())
}

/// The shards `wanted` of a segment with these `holes`, and the memory that they count against.
pub(crate) async fn compute_missing(
    pool: &Arc<Pool>,
    segment: SegmentName,
    stripe: &Stripe,
    holes: &[ShardIndex],
    wanted: &[ShardIndex],
) -> Result<(Vec<Encoded>, RepairPermit), StoreError> {
    let except = holes.iter().map(|hole| usize::from(hole.0)).collect();
    let wanted: Vec<usize> = wanted.iter().map(|index| usize::from(index.0)).collect();
    let (reading, mut damaged) = (Reading::in_background(pool, segment), Vec::new());
    let job = Job { stripe, missing: &except, outputs: wanted.len(), targets: &[] };
    let permit = RepairPermit::acquire(&reading, job).await;
    let shards = rebuild(&reading, stripe, &permit, &except, &wanted, &mut damaged).await;
    have_checked(&reading, damaged);
    permit.grant.keep_memory(wanted.len() as u64 * stripe.shard_bytes());
    Ok((shards?, permit))
}

/// One shard or stand-in of `bytes`, computed from others, and its hash. Where it lies is not asked.
pub(crate) async fn compute(pool: Arc<Pool>, shard: ShardId, bytes: u64) -> Result<(Vec<Buf>, [u8; 32]), StoreError> {
    let shard = original(shard.segment).unwrap_or(shard);
    let index = usize::from(shard.index.0);
    // Of all segments with such shards the longest: a full one may not fill them.
    let longest = bytes.saturating_mul(pool.scheme().k() as u64).min(SEGMENT_BYTES_MAX);
    let stripe = pool.stripe(longest)?;
    if index >= stripe.scheme().width() || stripe.shard_bytes() != bytes {
        return Err(StoreError::Internal);
    }
    let (reading, except) = (Reading::in_background(&pool, shard.segment), BTreeSet::from([index]));
    let permit =
        RepairPermit::acquire(&reading, Job { stripe: &stripe, missing: &except, outputs: 1, targets: &[] }).await;
    let mut damaged = Vec::new();
    let computed = rebuild(&reading, &stripe, &permit, &except, &[index], &mut damaged).await?;
    // Not after a failure: nodes whose shards of one segment cannot be repaired would have each other try for ever.
    have_checked(&reading, damaged);
    let Encoded { hash, data } = computed.into_iter().next().ok_or(StoreError::Internal)?;
    Ok((data, hash))
}

/// A shard that may serve.
struct Source {
    index: usize,
    hash: [u8; 32],
    /// Its right bytes, if they are not those on its device.
    salvaged: Option<Vec<u8>>,
}

impl Source {
    async fn read(&self, reading: &Reading, permit: &RepairPermit, bytes: usize) -> Result<Buf, NodeError> {
        match &self.salvaged {
            Some(salvaged) => Ok(reading.pool.bufs.copy_of(salvaged)),
            None => permit.read(reading, self.index, 0, bytes).await,
        }
    }
}

/// Why a set of sources did not serve.
enum Failure {
    /// The source at this place of the list does not answer.
    Offline(usize),
    /// It cannot be read, or its hash is wrong.
    Damaged(usize),
    Store(StoreError),
}

/// The shards `wanted`, all of them whole; no position of `except` serves as a source, but its stand-ins may. Positions that are
/// `damaged` are added there.
async fn rebuild(
    reading: &Reading,
    stripe: &Stripe,
    permit: &RepairPermit,
    except: &BTreeSet<usize>,
    wanted: &[usize],
    damaged: &mut Vec<usize>,
) -> Result<Vec<Encoded>, StoreError> {
    let error = match rebuild_once(reading, stripe, permit, except, wanted, damaged).await {
        Ok(shards) => return Ok(shards),
        Err(error) => error,
    };
    let failed = Failed { segment: reading.segment, error, may_be_outdated: false, may_have_stand_ins: true };
    let attempt = |substitutes| async move {
        let reading = Reading { substitutes, ..reading.clone() };
        rebuild_once(&reading, stripe, permit, except, wanted, &mut Vec::new()).await
    };
    Box::pin(stand_ins::retry(&reading.pool, failed, attempt)).await
}

async fn rebuild_once(
    reading: &Reading,
    stripe: &Stripe,
    permit: &RepairPermit,
    except: &BTreeSet<usize>,
    wanted: &[usize],
    damaged: &mut Vec<usize>,
) -> Result<Vec<Encoded>, StoreError> {
    let k = stripe.k();
    let (mut sources, mut offline) = find_sources(reading, stripe, except).await;
    sources.sort_by_key(|source| !permit.sources.contains(&source.index));
    let were_enough = sources.len() >= k;
    while let Some(chosen) = sources.get(..k) {
        match rebuild_from(reading, stripe, permit, chosen, wanted).await {
            Ok(shards) => return Ok(shards),
            Err(Failure::Offline(at)) => {
                sources.remove(at);
                offline += 1;
            }
            Err(Failure::Damaged(at)) => damaged.push(sources.remove(at).index),
            Err(Failure::Store(error)) => return Err(error),
        }
    }
    if were_enough
        && let Some(salvaged) = salvage_sources(reading, stripe, permit, except.clone()).await
        && let Ok(shards) = rebuild_from(reading, stripe, permit, &salvaged, wanted).await
    {
        return Ok(shards);
    }
    let found = sources.len();
    if offline > 0 {
        return Err(StoreError::TooFew { found, needed: k });
    }
    tracing::debug!(segment = %reading.segment, found, needed = k, "too few good shards to rebuild from");
    Err(StoreError::Corrupt { segment: reading.segment, offset: 0 })
}

/// Has nodes find for themselves that their shards are damaged: they repair them then, or tell that they cannot.
fn have_checked(reading: &Reading, damaged: Vec<usize>) {
    for index in damaged {
        let shard = ShardId { segment: reading.segment, index: ShardIndex(index as u8) };
        let Some(holders) = reading.view.readable(shard.segment.pg, index) else { continue };
        let check = holders.ask(move |link| link.node.verify_shard(link.device, shard));
        // Nobody waits for it: a failing disk may take long.
        drop(reading.pool.env.spawn("damaged source", async move { drop(check.await) }));
    }
}

/// k sources other than `except`, out of all shards that there are. The one that a scrub wants helps: most of it is right.
async fn salvage_sources(
    reading: &Reading,
    stripe: &Stripe,
    permit: &RepairPermit,
    except: BTreeSet<usize>,
) -> Option<Vec<Source>> {
    let (all, _) = find_sources(reading, stripe, &BTreeSet::new()).await;
    let k = stripe.k();
    if all.len() <= k {
        return None;
    }
    let _permit = reading.pool.salvages.permits.acquire().await.ok()?;
    let shards = join_all(all.iter().map(|source| read_as_it_is(reading, stripe, permit, source))).await;
    let pool = Arc::clone(&reading.pool);
    let right = reading.pool.env.behind(move || pool.salvages.run(&pool.codec, k, &shards, &except)).await?;
    tracing::warn!(segment = %reading.segment, "too few shards were intact; salvaged them block by block");
    Some(right.into_iter().map(|(at, bytes)| Source { salvaged: Some(bytes), ..all[at] }).collect())
}

async fn read_as_it_is(reading: &Reading, stripe: &Stripe, permit: &RepairPermit, source: &Source) -> Found {
    let read = |offset, bytes| permit.read(reading, source.index, offset, bytes);
    let Remains { bytes, unreadable, .. } = Remains::read(stripe.shard_bytes() as usize, read).await;
    Found { index: source.index, hash: source.hash, bytes, unreadable }
}

/// The positions that hold a finished shard of the right length; and how many could not be asked.
async fn find_sources(reading: &Reading, stripe: &Stripe, except: &BTreeSet<usize>) -> (Vec<Source>, usize) {
    let may_serve = |index: &usize| !except.contains(index) || reading.substitutes.iter().any(|(of, ..)| of == index);
    let candidates: Vec<usize> = (0..stripe.scheme().width()).filter(may_serve).collect();
    let infos = candidates.into_iter().map(|index| async move {
        let Some((holders, shard)) = reading.source(index) else {
            let is_hole = reading.view.is_hole(reading.segment.pg, index);
            return (index, Err(if is_hole { NodeError::NotFound } else { NodeError::Unavailable }));
        };
        (index, holders.ask(move |link| link.node.shard_info(link.device, shard)).await)
    });
    let (mut sources, mut offline) = (Vec::new(), 0);
    for (index, info) in join_all(infos).await {
        match info {
            Ok(info) if !info.open && info.bytes == stripe.shard_bytes() => {
                sources.push(Source { index, hash: info.hash, salvaged: None });
            }
            Ok(info) => {
                let (bytes, expected) = (info.bytes, stripe.shard_bytes());
                tracing::warn!(segment = %reading.segment, index, bytes, expected, open = info.open, "not a source");
            }
            // It answers and has nothing: whoever comes back, this one brings nothing.
            Err(NodeError::NotFound) => {}
            Err(_) => offline += 1,
        }
    }
    (sources, offline)
}

/// The shards `wanted` from exactly these sources.
async fn rebuild_from(
    reading: &Reading,
    stripe: &Stripe,
    permit: &RepairPermit,
    sources: &[Source],
    wanted: &[usize],
) -> Result<Vec<Encoded>, Failure> {
    let (pool, bytes) = (Arc::clone(&reading.pool), stripe.shard_bytes() as usize);
    let reads = sources.iter().map(|source| source.read(reading, permit, bytes));
    let mut inputs = Vec::with_capacity(sources.len());
    for (at, answer) in join_all(reads).await.into_iter().enumerate() {
        match answer {
            Ok(data) => {
                inputs.push(Loaded { index: ShardIndex(sources[at].index as u8), hash: sources[at].hash, data })
            }
            Err(NodeError::Corrupt) => return Err(Failure::Damaged(at)),
            Err(_) => return Err(Failure::Offline(at)),
        }
    }
    // One source means replicas: its bytes are theirs.
    let is_computed = |index: &ShardIndex| inputs.len() > 1 && inputs.iter().all(|input| input.index != *index);
    let wanted: Vec<ShardIndex> = wanted.iter().map(|&index| ShardIndex(index as u8)).collect();
    let mut outputs: Vec<_> =
        wanted.iter().copied().filter(is_computed).map(|index| (index, pool.bufs.get(bytes))).collect();
    let work = move || {
        let hashes = decode(&pool, &inputs, &mut outputs);
        // Buffers are given back by the caller: that takes a lock.
        (inputs, outputs, hashes)
    };
    let (inputs, outputs, hashes) = reading.pool.env.behind(work).await;
    if let Err(Failure::Damaged(at)) = &hashes {
        reading.pool.stats.bad_sources.inc();
        let index = sources[*at].index;
        tracing::warn!(segment = %reading.segment, index, "a shard's hash is wrong: not used as a source");
    }
    let computed =
        outputs.into_iter().zip(hashes?).map(|((index, data), hash)| Loaded { index, hash, data: data.freeze() });
    let known: Vec<Loaded> = inputs.into_iter().chain(computed).collect();
    let shard = |index: &ShardIndex| {
        let shard = known.iter().find(|shard| shard.index == *index).unwrap_or(&known[0]);
        Encoded { hash: shard.hash, data: vec![shard.data.clone()] }
    };
    Ok(wanted.iter().map(shard).collect())
}

/// A shard in memory, and the hash that it must have.
struct Loaded {
    index: ShardIndex,
    hash: [u8; 32],
    data: Buf,
}

/// Verifies the inputs, computes the outputs from them, and returns the hashes of the outputs.
fn decode(pool: &Pool, inputs: &[Loaded], outputs: &mut [(ShardIndex, BufMut)]) -> Result<Vec<[u8; 32]>, Failure> {
    if let Some(at) = inputs.iter().position(|input| blake3::hash(&input.data) != input.hash) {
        return Err(Failure::Damaged(at));
    }
    if !outputs.is_empty() {
        let present: Vec<(ShardIndex, &[u8])> = inputs.iter().map(|input| (input.index, &*input.data)).collect();
        let mut wanted: Vec<(ShardIndex, &mut [u8])> =
            outputs.iter_mut().map(|(index, data)| (*index, &mut **data)).collect();
        pool.codec.reconstruct(&present, &mut wanted).map_err(|_| Failure::Store(StoreError::Internal))?;
    }
    Ok(outputs.iter().map(|(_, data)| blake3::hash(data).into()).collect())
}
