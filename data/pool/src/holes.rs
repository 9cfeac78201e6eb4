//! Missing positions of a sealed segment, rebuilt from any k shards whose hashes were checked first (R6).
//!
//! Shards stream through in steps; only the rebuilt ones are held as a whole. Nothing of them is written before the hash
//! of every source has been found right. If fewer than k shards are whole, all are read into memory and salvaged.

use crate::background::{self, Kind};
use crate::encode::Encoded;
use crate::pool::Shared;
use crate::put::{Claim, put};
use crate::read::{Reading, ShardRead};
use crate::salvage::Found;
use crate::stand_ins::{self, Failed};
use futures::future::{FutureExt, join_all};
use lsm_block::store::stand_ins::original;
use lsm_block::store::{Holes, StoreError, Work};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::SemaphorePermit;
use xsan_env::{Buf, BufMut};
use xsan_erasure::Stripe;
use xsan_types::{PgId, SEGMENT_BYTES_MAX, SegmentName, ShardId, ShardIndex};
use xsan_wire::node::{NodeError, ShardInfo};

/// Bytes of each shard read at once. A request costs more than the work on 64 KiB does. Devices cut longer reads into slices.
const STEP_BYTES: u64 = 512 << 10;
/// The same while guests notice repair: they wait behind less.
const SHORT_STEP_BYTES: u64 = 64 << 10;

fn step_bytes(gives_way: bool) -> u64 {
    if gives_way { SHORT_STEP_BYTES } else { STEP_BYTES }
}

/// See `SegmentStore::survives`.
pub(crate) fn survives(shared: &Shared, pg: PgId, holes: &[ShardIndex]) -> usize {
    let (view, scheme) = (shared.view(), shared.scheme());
    let is_there = |index: &usize| !holes.contains(&ShardIndex(*index as u8)) && view.readable(pg, *index).is_some();
    (0..scheme.width()).filter(is_there).count().saturating_sub(scheme.k())
}

/// What one more loss would end does not rest for guests.
async fn turn(shared: &Arc<Shared>, pg: PgId, holes: &[ShardIndex]) -> background::Permit {
    let work = if survives(shared, pg, holes) == 0 { Work::UrgentRepair } else { Work::Repair };
    background::turn(Arc::clone(shared), Kind::Own(work)).await
}

/// Rebuilds what it can of `holes`, in this process. `owner_gives_way`: guests of the host that has ordered it notice repair.
pub(crate) async fn fill(
    shared: Arc<Shared>,
    segment: SegmentName,
    segment_bytes: u64,
    holes: Holes,
    owner_gives_way: bool,
) -> Result<Holes, StoreError> {
    let stripe = shared.stripe(segment_bytes)?;
    let wanted: BTreeSet<usize> = holes.0.iter().map(|index| usize::from(index.0)).collect();
    if wanted.iter().any(|&index| index >= stripe.scheme().width()) {
        return Err(StoreError::Internal);
    }
    let view = shared.view();
    let (mut possible, mut missing) = (Vec::new(), Vec::new());
    for &index in &wanted {
        // Nothing is read for a device that would refuse it.
        let is_taken = match view.up_position(segment.pg, index) {
            Some(link) => shared.ask_for_room(link).await.is_some_and(|status| status.takes(stripe.shard_bytes())),
            None => false,
        };
        if is_taken { possible.push(index) } else { missing.push(index) }
    }
    // With fewer than k targets, the attempt shows whether stand-ins keep the segment readable.
    let targets = (0..stripe.scheme().width()).filter(|&index| !view.has_lost_target(segment.pg, index)).count();
    if !possible.is_empty() || targets < stripe.k() {
        let _turn = turn(&shared, segment.pg, &holes.0).await;
        let step = step_bytes(owner_gives_way || shared.background.gives_way());
        let held = possible.len() as u64 * stripe.shard_bytes() + stripe.k() as u64 * step;
        let _memory = shared.encode_memory(held).await;
        let reading = Reading { view, ..Reading::in_background(&shared, segment) };
        let mut damaged = Vec::new();
        let rebuilt = rebuild(&reading, &stripe, step, &wanted, &possible, &mut damaged).await;
        have_checked(&reading, damaged);
        let shards = match rebuilt {
            Err(lost @ StoreError::Corrupt { .. }) => {
                return without_arrived(&reading, &stripe, holes, lost).await;
            }
            shards => shards?,
        };
        let puts = possible.into_iter().zip(shards).map(|(index, shard)| {
            let shared = Arc::clone(&shared);
            async move { (index, put(shared, segment, index, shard, Claim::Free).await) }
        });
        for (index, result) in join_all(puts).await {
            match result {
                Ok(()) => shared.stats.holes_filled.inc(),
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
    shared: &Shared,
    segment: SegmentName,
) -> impl Future<Output = impl Iterator<Item = ShardInfo> + use<>> + use<> {
    let view = shared.view();
    let infos = (0..shared.scheme().width()).filter_map(|index| {
        let shard = ShardId { segment, index: ShardIndex(index as u8) };
        Some(view.readable(segment.pg, index)?.ask(move |link| link.node.shard_info(link.device, shard)))
    });
    join_all(infos).map(|infos| infos.into_iter().flatten())
}

/// Whether k positions say that they hold their shards, so that a segment can be read without its stand-ins.
pub(crate) async fn has_k_shards(shared: &Shared, segment: SegmentName) -> bool {
    shard_infos(shared, segment).await.filter(|info| !info.open).count() >= shared.scheme().k()
}

/// The shards `wanted` of a segment with these `holes`, and the memory that they count against.
pub(crate) async fn compute_missing<'a>(
    shared: &'a Arc<Shared>,
    segment: SegmentName,
    stripe: &Stripe,
    holes: &[ShardIndex],
    wanted: &[ShardIndex],
) -> Result<(Vec<Encoded>, SemaphorePermit<'a>), StoreError> {
    let _turn = background::turn(Arc::clone(shared), Kind::Own(Work::Repair)).await;
    let step = step_bytes(shared.background.gives_way());
    let memory = shared.encode_memory(wanted.len() as u64 * stripe.shard_bytes() + stripe.k() as u64 * step).await;
    let except = holes.iter().map(|hole| usize::from(hole.0)).collect();
    let wanted: Vec<usize> = wanted.iter().map(|index| usize::from(index.0)).collect();
    let (reading, mut damaged) = (Reading::in_background(shared, segment), Vec::new());
    let shards = rebuild(&reading, stripe, step, &except, &wanted, &mut damaged).await;
    have_checked(&reading, damaged);
    Ok((shards?, memory))
}

/// One shard or stand-in of `bytes`, computed from others, and its hash. Where it lies is not asked.
pub(crate) async fn compute(
    shared: Arc<Shared>,
    shard: ShardId,
    bytes: u64,
) -> Result<(Vec<Buf>, [u8; 32]), StoreError> {
    let shard = original(shard.segment).unwrap_or(shard);
    let index = usize::from(shard.index.0);
    // Of all segments with such shards the longest: a full one may not fill them.
    let longest = bytes.saturating_mul(shared.scheme().k() as u64).min(SEGMENT_BYTES_MAX);
    let stripe = shared.stripe(longest)?;
    if index >= stripe.scheme().width() || stripe.shard_bytes() != bytes {
        return Err(StoreError::Internal);
    }
    let _turn = turn(&shared, shard.segment.pg, &[shard.index]).await;
    let step = step_bytes(shared.background.gives_way());
    let _memory = shared.encode_memory(bytes + stripe.k() as u64 * step).await;
    let reading = Reading::in_background(&shared, shard.segment);
    let mut damaged = Vec::new();
    let computed = rebuild(&reading, &stripe, step, &BTreeSet::from([index]), &[index], &mut damaged).await?;
    // Not after a failure: nodes whose shards of one segment cannot be mended would have each other try for ever.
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
    async fn read(&self, reading: &Reading, offset: u64, bytes: usize) -> Result<Buf, NodeError> {
        if let Some(salvaged) = &self.salvaged {
            return Ok(reading.shared.bufs.copy_of(&salvaged[offset as usize..][..bytes]));
        }
        let mut read = ShardRead::start(reading, self.index, offset, bytes).ok_or(NodeError::Unavailable)?;
        read.wait(&reading.shared).await
    }
}

/// Why a set of sources did not serve.
enum Failure {
    /// The source at this place of the list does not answer.
    Away(usize),
    /// It cannot be read, or its hash is wrong.
    Damaged(usize),
    Store(StoreError),
}

/// The shards `wanted`, all of them whole; no position of `except` serves as a source, but its stand-ins may. Positions that are
/// `damaged` are added there.
async fn rebuild(
    reading: &Reading,
    stripe: &Stripe,
    step: u64,
    except: &BTreeSet<usize>,
    wanted: &[usize],
    damaged: &mut Vec<usize>,
) -> Result<Vec<Encoded>, StoreError> {
    let error = match rebuild_once(reading, stripe, step, except, wanted, damaged).await {
        Ok(shards) => return Ok(shards),
        Err(error) => error,
    };
    let failed = Failed { segment: reading.segment, error, may_be_outdated: false, may_have_stand_ins: true };
    let attempt = |substitutes| async move {
        let reading = Reading { substitutes, ..reading.clone() };
        rebuild_once(&reading, stripe, step, except, wanted, &mut Vec::new()).await
    };
    Box::pin(stand_ins::retry(&reading.shared, failed, attempt)).await
}

async fn rebuild_once(
    reading: &Reading,
    stripe: &Stripe,
    step: u64,
    except: &BTreeSet<usize>,
    wanted: &[usize],
    damaged: &mut Vec<usize>,
) -> Result<Vec<Encoded>, StoreError> {
    let k = stripe.k();
    let (mut sources, mut away) = find_sources(reading, stripe, except).await;
    let were_enough = sources.len() >= k;
    while let Some(chosen) = sources.get(..k) {
        match rebuild_from(reading, stripe, step, chosen, wanted).await {
            Ok(shards) => return Ok(shards),
            Err(Failure::Away(at)) => {
                sources.remove(at);
                away += 1;
            }
            Err(Failure::Damaged(at)) => damaged.push(sources.remove(at).index),
            Err(Failure::Store(error)) => return Err(error),
        }
    }
    if were_enough
        && let Some(salvaged) = salvage_sources(reading, stripe, except.clone()).await
        && let Ok(shards) = rebuild_from(reading, stripe, step, &salvaged, wanted).await
    {
        return Ok(shards);
    }
    let found = sources.len();
    if away > 0 {
        return Err(StoreError::TooFew { found, needed: k });
    }
    tracing::debug!(segment = %reading.segment, found, needed = k, "too few good shards to rebuild from");
    Err(StoreError::Corrupt { segment: reading.segment, offset: 0 })
}

/// Has nodes find for themselves that their shards are damaged: they mend them then, or tell that they cannot.
fn have_checked(reading: &Reading, damaged: Vec<usize>) {
    for index in damaged {
        let shard = ShardId { segment: reading.segment, index: ShardIndex(index as u8) };
        let Some(places) = reading.view.readable(shard.segment.pg, index) else { continue };
        let check = places.ask(move |link| link.node.verify_shard(link.device, shard));
        // Nobody waits for it: a failing disk may take long.
        drop(reading.shared.env.spawn("damaged source", async move { drop(check.await) }));
    }
}

/// k sources other than `except`, out of all shards that there are. The one that a scrub wants helps: most of it is right.
async fn salvage_sources(reading: &Reading, stripe: &Stripe, except: BTreeSet<usize>) -> Option<Vec<Source>> {
    let (all, _) = find_sources(reading, stripe, &BTreeSet::new()).await;
    let k = stripe.k();
    if all.len() <= k {
        return None;
    }
    let _turn = reading.shared.salvages.turn.acquire().await.ok()?;
    let shards = join_all(all.iter().map(|source| read_as_it_is(reading, stripe, source))).await;
    let shared = Arc::clone(&reading.shared);
    let right = reading.shared.env.behind(move || shared.salvages.run(&shared.codec, k, &shards, &except)).await?;
    tracing::warn!(segment = %reading.segment, "too few shards were intact; salvaged them block by block");
    Some(right.into_iter().map(|(at, bytes)| Source { salvaged: Some(bytes), ..all[at] }).collect())
}

async fn read_as_it_is(reading: &Reading, stripe: &Stripe, source: &Source) -> Found {
    let mut bytes = vec![0; stripe.shard_bytes() as usize];
    let (mut unreadable, mut is_away) = (Vec::new(), false);
    // Short steps: less is missing of one that cannot be read.
    for (offset, step) in (0..).step_by(SHORT_STEP_BYTES as usize).zip(bytes.chunks_mut(SHORT_STEP_BYTES as usize)) {
        // Each question to a silent device would cost a timeout.
        let read = if is_away { Err(NodeError::Unavailable) } else { source.read(reading, offset, step.len()).await };
        match read {
            Ok(found) if found.len() == step.len() => step.copy_from_slice(&found),
            failed => {
                is_away = failed.err() != Some(NodeError::Corrupt);
                unreadable.push(offset as usize..offset as usize + step.len());
            }
        }
    }
    Found { index: source.index, hash: source.hash, bytes, unreadable }
}

/// The positions that hold a finished shard of the right length; and how many could not be asked.
async fn find_sources(reading: &Reading, stripe: &Stripe, except: &BTreeSet<usize>) -> (Vec<Source>, usize) {
    let may_serve = |index: &usize| !except.contains(index) || reading.substitutes.iter().any(|(of, _)| of == index);
    let candidates: Vec<usize> = (0..stripe.scheme().width()).filter(may_serve).collect();
    let infos = candidates.into_iter().map(|index| async move {
        let Some((places, shard)) = reading.source(index) else {
            let is_hole = reading.view.is_hole(reading.segment.pg, index);
            return (index, Err(if is_hole { NodeError::NotFound } else { NodeError::Unavailable }));
        };
        (index, places.ask(move |link| link.node.shard_info(link.device, shard)).await)
    });
    let (mut sources, mut away) = (Vec::new(), 0);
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
            Err(_) => away += 1,
        }
    }
    (sources, away)
}

/// A rebuilt shard, growing.
struct Output {
    index: usize,
    hasher: blake3::Hasher,
    data: Vec<Buf>,
}

/// What is computed from sources, step by step.
struct Rebuilding {
    shared: Arc<Shared>,
    /// Positions of the sources, and what was read of them.
    sources: Vec<(ShardIndex, blake3::Hasher)>,
    outputs: Vec<Output>,
}

impl Rebuilding {
    /// One more piece of every output. `room`: for those that are computed.
    fn step(&mut self, columns: &[Buf], room: Vec<BufMut>) -> Result<(), StoreError> {
        for ((_, hasher), column) in self.sources.iter_mut().zip(columns) {
            hasher.update(column);
        }
        if let [only] = columns {
            // One source means copies: its bytes are theirs.
            self.outputs.iter_mut().for_each(|output| output.data.push(only.clone()));
        } else {
            self.compute(columns, room)?;
        }
        for output in &mut self.outputs {
            if let Some(piece) = output.data.last() {
                output.hasher.update(piece);
            }
        }
        Ok(())
    }

    fn compute(&mut self, columns: &[Buf], mut room: Vec<BufMut>) -> Result<(), StoreError> {
        let present: Vec<(ShardIndex, &[u8])> =
            self.sources.iter().zip(columns).map(|((index, _), column)| (*index, &**column)).collect();
        let mut wanted: Vec<(ShardIndex, &mut [u8])> = Vec::new();
        for (output, piece) in self.outputs.iter().zip(&mut room) {
            let index = ShardIndex(output.index as u8);
            match present.iter().find(|(source, _)| *source == index) {
                Some((_, stand_in)) => piece.copy_from_slice(stand_in),
                None => wanted.push((index, &mut **piece)),
            }
        }
        self.shared.codec.reconstruct(&present, &mut wanted).map_err(|_| StoreError::Internal)?;
        self.outputs.iter_mut().zip(room).for_each(|(output, piece)| output.data.push(piece.freeze()));
        Ok(())
    }
}

/// The shards `wanted` from exactly these sources.
async fn rebuild_from(
    reading: &Reading,
    stripe: &Stripe,
    step: u64,
    sources: &[Source],
    wanted: &[usize],
) -> Result<Vec<Encoded>, Failure> {
    let output = |&index: &usize| Output { index, hasher: blake3::Hasher::new(), data: Vec::new() };
    let mut rebuilding = Rebuilding {
        shared: Arc::clone(&reading.shared),
        sources: sources.iter().map(|source| (ShardIndex(source.index as u8), blake3::Hasher::new())).collect(),
        outputs: wanted.iter().map(output).collect(),
    };
    let mut offset = 0;
    while offset < stripe.shard_bytes() {
        let bytes = step.min(stripe.shard_bytes() - offset) as usize;
        let columns = read_step(reading, sources, offset, bytes).await?;
        let copies = if columns.len() == 1 { 0 } else { wanted.len() };
        let room = (0..copies).map(|_| reading.shared.bufs.get(bytes)).collect();
        let work = move || {
            let done = rebuilding.step(&columns, room);
            // Buffers are given back by the caller: that takes a lock.
            (rebuilding, columns, done)
        };
        let (continued, _columns, done) = reading.shared.env.behind(work).await;
        done.map_err(Failure::Store)?;
        rebuilding = continued;
        offset += bytes as u64;
    }
    for (at, (source, (_, hasher))) in sources.iter().zip(&rebuilding.sources).enumerate() {
        if hasher.finalize() != source.hash {
            reading.shared.stats.bad_sources.inc();
            tracing::warn!(segment = %reading.segment, index = source.index, "a shard's hash is wrong: not used as a source");
            return Err(Failure::Damaged(at));
        }
    }
    let outputs = rebuilding.outputs.into_iter();
    Ok(outputs.map(|output| Encoded { hash: output.hasher.finalize().into(), data: output.data }).collect())
}

/// The same range of every source.
async fn read_step(reading: &Reading, sources: &[Source], offset: u64, bytes: usize) -> Result<Vec<Buf>, Failure> {
    let reads = sources.iter().map(|source| source.read(reading, offset, bytes));
    let mut columns = Vec::with_capacity(sources.len());
    for (at, answer) in join_all(reads).await.into_iter().enumerate() {
        match answer {
            Ok(column) => columns.push(column),
            Err(NodeError::Corrupt) => return Err(Failure::Damaged(at)),
            Err(_) => return Err(Failure::Away(at)),
        }
    }
    Ok(columns)
}
