//! Reads. The common one lies inside one unit: one shard read of exactly its blocks, a checksum, and the device's own
//! buffer is the answer. Everything else (several units, late, offline, damaged) is built around that.

use crate::degraded::{self, Column, Own};
use crate::load::InFlight;
use crate::pool::Pool;
use crate::stand_ins::{self, Failed, Substitutes};
use crate::view::{Holders, View};
use crate::{bucket, repair};
use futures::future::{Either, join_all, poll_immediate, select};
use lsm_block::store::{Check, SegmentRead, StoreError, StoreResult, WantedBy};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Moment};
use xsan_erasure::{Piece, Stripe};
use xsan_types::{BLOCK_BYTES, Crc32c, SegmentName, ShardId, ShardIndex, crc32c};
use xsan_wire::node::{NodeError, NodeResult};

/// Rounds that a late read waits for its turn to ask the others.
const HEDGE_ROUNDS_MAX: usize = 16;
/// Background reads queue behind whole shards. If they were hedged as early as others, a busy pool would read much of it k times.
const BACKGROUND_LATE_AFTER: Duration = Duration::from_secs(1);

/// A copy on another host is read only if the local one has so many more reads in flight.
const REMOTE_PENALTY: u32 = 32;
/// The same for a copy in another zone.
const ZONE_PENALTY: u32 = 256;

/// Bytes of a block.
pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;

/// What all parts of one read share.
#[derive(Clone)]
pub(crate) struct Reading {
    pub(crate) pool: Arc<Pool>,
    pub(crate) view: Arc<View>,
    pub(crate) segment: SegmentName,
    /// First byte in the segment, for errors.
    pub(crate) offset: u64,
    /// Who waits for it.
    pub(crate) wanted_by: WantedBy,
    /// Holders of stand-ins. Empty at the first attempt.
    pub(crate) substitutes: Substitutes,
}

impl Reading {
    /// Of a whole segment, for repair.
    pub(crate) fn in_background(pool: &Arc<Pool>, segment: SegmentName) -> Self {
        let (view, wanted_by) = (pool.view(), WantedBy::Background);
        Self { pool: Arc::clone(pool), view, segment, offset: 0, wanted_by, substitutes: Vec::new() }
    }

    /// Whom to ask for the shard of a position, and under which id; `None`: none of them is up.
    pub(crate) fn source(&self, index: usize) -> Option<(Holders<'_>, ShardId)> {
        let (segment, position) = (self.segment, ShardIndex(index as u8));
        match self.substitutes.iter().find(|(of, ..)| *of == index) {
            Some((_, holder, id)) => Some((Holders::only(holder, self.view.map.epoch), *id)),
            None => Some((self.view.readable(segment.pg, index)?, ShardId { segment, index: position })),
        }
    }
}

/// A range of one shard, as much of it as one read wants.
pub(crate) struct Unit {
    /// Position in the group; for `replica(n)` the copy that is asked first.
    pub(crate) index: usize,
    /// First byte in the shard, a multiple of 4096.
    pub(crate) offset: u64,
    /// Bytes, a multiple of 4096.
    pub(crate) bytes: usize,
    /// `Unverified` also if one checksum goes over several units: whoever puts them together checks.
    pub(crate) check: Check,
    /// The bytes that each checksum covers.
    item_bytes: usize,
}

impl Unit {
    /// Its checksums, one for each item.
    pub(crate) fn crcs(&self) -> &[Crc32c] {
        match &self.check {
            Check::Blocks(crcs) => crcs,
            Check::Whole(crc) => std::slice::from_ref(crc),
            Check::Unverified => &[],
        }
    }

    /// The bytes of the unit that a checksum covers.
    pub(crate) fn range(&self, item: usize) -> Range<usize> {
        item * self.item_bytes..(item + 1) * self.item_bytes
    }

    /// Whether a checksum holds for `bytes`, which begin at `start` in the unit.
    pub(crate) fn item_holds(&self, item: usize, bytes: &[u8], start: usize) -> bool {
        let covered = self.range(item);
        bytes.get(covered.start - start..covered.end - start).is_some_and(|bytes| crc32c(bytes) == self.crcs()[item])
    }

    /// Whole blocks of the unit that the checksum proves.
    pub(crate) fn proven(&self, item: usize) -> Range<usize> {
        let range = self.range(item);
        range.start..range.end / BLOCK * BLOCK
    }

    pub(crate) fn holds(&self, bytes: &[u8]) -> bool {
        (0..self.crcs().len()).all(|item| self.item_holds(item, bytes, 0))
    }

    /// Whole blocks of it. One checksum over the unit is left to whoever joins the parts.
    pub(crate) fn part(&self, range: Range<usize>) -> Self {
        let check = match &self.check {
            Check::Blocks(crcs) => Check::Blocks(crcs[range.start / BLOCK..range.end / BLOCK].to_vec()),
            Check::Whole(_) | Check::Unverified => Check::Unverified,
        };
        Self { offset: self.offset + range.start as u64, bytes: range.len(), check, ..*self }
    }
}

/// A started read of one shard.
pub(crate) struct ShardRead {
    answer: NodeResult<Buf>,
    bytes: usize,
    started: Option<Moment>,
    load: InFlight,
}

impl ShardRead {
    /// Asks the device of a position, or where the position was before it moved; `None`: none of them is up.
    pub(crate) fn start(reading: &Reading, index: usize, offset: u64, bytes: usize) -> Option<Self> {
        let (holders, shard) = reading.source(index)?;
        let (pool, link) = (&reading.pool, holders.first);
        pool.stats.shard_reads.inc();
        pool.stats.shard_read_bytes.add(bytes as u64);
        // Background reads wait behind whole shards: their times say nothing of the device.
        let is_bulk = reading.wanted_by == WantedBy::Background;
        let started = (!is_bulk && link.load.is_sampled()).then(|| pool.env.now());
        let priority = pool.full.cleaning_priority();
        // A read has at most a segment's 64 MiB.
        let answer = holders.ask(move |link| match is_bulk {
            true => link.node.read_shard_with(link.device, shard, offset, bytes as u32, priority),
            false => link.node.read_shard(link.device, shard, offset, bytes as u32),
        });
        Some(Self { answer, bytes, started, load: link.load.begin_read() })
    }

    /// The answer, however long it takes. The wait can be dropped and begun again.
    pub(crate) async fn wait(&mut self, pool: &Pool) -> Result<Buf, NodeError> {
        let answer = self.answer.as_mut().await;
        if let Some(started) = self.started.take()
            && self.load.record(pool.env.now().since(started))
        {
            pool.refresh_late_after();
        }
        match answer {
            // Fewer bytes than asked for are no bytes.
            Ok(buf) if buf.len() != self.bytes => Err(NodeError::Corrupt),
            answer => answer,
        }
    }
}

/// What came of asking the first device.
pub(crate) enum Attempt {
    /// Verified bytes.
    Good(Buf),
    /// Bytes that are not what was written.
    Wrong(Buf),
    /// The device refused.
    Failed(NodeError),
    /// There is no device, or it is not up.
    Offline,
    /// Not answered in the time its peers need.
    Late(ShardRead),
}

/// Waits for the first device for as long as its peers would need.
async fn attempt(reading: &Reading, unit: &Unit, read: Option<ShardRead>) -> Attempt {
    let Some(mut read) = read else { return Attempt::Offline };
    let pool = &*reading.pool;
    let answer = if read.load.is_late() {
        // Others wait for this device already: no use in waiting as well.
        poll_immediate(read.wait(pool)).await
    } else if reading.wanted_by == WantedBy::Background {
        pool.env.timeout(BACKGROUND_LATE_AFTER, read.wait(pool)).await
    } else {
        pool.env.timeout(pool.late_after(), read.wait(pool)).await
    };
    match answer {
        Some(answer) => judge(unit, answer),
        None => Attempt::Late(read),
    }
}

fn judge(unit: &Unit, answer: Result<Buf, NodeError>) -> Attempt {
    match answer {
        Ok(buf) if unit.holds(&buf) => Attempt::Good(buf),
        Ok(buf) => Attempt::Wrong(buf),
        Err(error) => Attempt::Failed(error),
    }
}

/// Makes verified bytes out of whatever came of the first attempt.
async fn complete(reading: &Reading, unit: &Unit, attempt: Attempt, have: &[Column]) -> Result<Buf, StoreError> {
    match attempt {
        Attempt::Late(read) => hedge(reading, unit, read, have).await,
        attempt => settle(reading, unit, attempt, have).await,
    }
}

/// Makes verified bytes out of an attempt that is over.
async fn settle(reading: &Reading, unit: &Unit, attempt: Attempt, have: &[Column]) -> Result<Buf, StoreError> {
    let own = match attempt {
        Attempt::Good(buf) => return Ok(buf),
        Attempt::Wrong(buf) => Own::Wrong(buf),
        Attempt::Failed(NodeError::Corrupt) => Own::Unreadable,
        Attempt::Failed(NodeError::NotFound) => Own::Missing,
        Attempt::Offline if reading.view.is_hole(reading.segment.pg, unit.index) => Own::Missing,
        Attempt::Failed(_) | Attempt::Offline | Attempt::Late(_) => Own::Offline,
    };
    degraded::rebuild(reading, unit, own, have).await
}

/// Reads a unit from its own device, however long that takes, or else from the others.
pub(crate) async fn read_unit(reading: &Reading, unit: &Unit, have: &[Column]) -> Result<Buf, StoreError> {
    let attempt = match start(reading, unit) {
        Some(mut read) => judge(unit, read.wait(&reading.pool).await),
        None => Attempt::Offline,
    };
    settle(reading, unit, attempt, have).await
}

/// Asks the other devices as well and takes what verifies first.
async fn hedge(reading: &Reading, unit: &Unit, mut first: ShardRead, have: &[Column]) -> Result<Buf, StoreError> {
    let pool = &*reading.pool;
    let (started, load) = (first.started, Arc::clone(&*first.load));
    // Guests do not wait for a device that is called late: each of their reads there becomes k more.
    let late = (reading.wanted_by != WantedBy::Background).then(|| load.mark_late());
    // Only so many reads may be hedged: when everything is slow, asking more often makes it slower.
    // But a device that stalls for good earns nothing more for those that wait for it.
    for _ in 0..HEDGE_ROUNDS_MAX {
        if pool.hedges.spend() {
            break;
        }
        if let Some(answer) = pool.env.timeout(pool.late_after(), first.wait(pool)).await {
            return settle(reading, unit, judge(unit, answer), have).await;
        }
    }
    pool.stats.hedges.inc();
    let rebuilt = pin!(degraded::rebuild(reading, unit, Own::Offline, have));
    let waiting = pin!(first.wait(pool));
    let (own, rebuilt) = match select(waiting, rebuilt).await {
        Either::Left((answer, rebuilt)) => {
            drop(late);
            if load.inflight() > 1 {
                pool.hedges.note_waste();
            }
            match judge(unit, answer) {
                Attempt::Good(buf) => return Ok(buf),
                own => (own, rebuilt.await),
            }
        }
        Either::Right((Ok(buf), _)) => {
            pool.stats.hedge_wins.inc();
            // The late one is not waited for any more: what it took so far is the least it would have taken.
            if let Some(started) = started {
                load.record(pool.env.now().since(started));
            }
            return Ok(buf);
        }
        Either::Right((failed, waiting)) => (judge(unit, waiting.await), failed),
    };
    match (own, rebuilt) {
        (Attempt::Wrong(wrong), Ok(right)) => {
            repair::differences(reading, unit.index, unit.offset, Some(&wrong), &right);
            Ok(right)
        }
        (_, Ok(right)) => Ok(right),
        (Attempt::Failed(NodeError::Unavailable), failed) => failed,
        // That error counts the late device as offline. It has answered since.
        (own, Err(_)) => settle(reading, unit, own, have).await,
    }
}

/// A read of a segment; see `SegmentStore::read`. The devices are asked before this returns.
pub(crate) fn read(pool: &Arc<Pool>, read: SegmentRead) -> StoreResult<Buf> {
    pool.stats.reads.inc();
    pool.hedges.earn();
    read_from(pool, read, Vec::new())
}

/// Reads from the positions, the bucket or stand-ins.
pub(crate) fn anywhere(pool: &Arc<Pool>, read: SegmentRead) -> StoreResult<Buf> {
    let bucket = pool.cold.bucket().filter(|_| read.may_be_cold);
    let (pool, has_asked_bucket) = (Arc::clone(pool), bucket.is_some());
    let first = match bucket {
        None => self::read(&pool, read.clone()),
        Some(bucket) => bucket::read(&pool, bucket, read.clone()),
    };
    Box::pin(async move {
        let error = match first.await {
            Ok(buf) => return Ok(buf),
            Err(error @ StoreError::Corrupt { .. }) if has_asked_bucket && read.is_cold => return Err(error),
            Err(error) => error,
        };
        // The bucket calls a segment corrupt that is nowhere.
        let may_be_outdated =
            error == StoreError::NotFound || has_asked_bucket && matches!(error, StoreError::Corrupt { .. });
        // Open rows are never cold, and are read by blocks: pages and footers have one checksum.
        let may_have_stand_ins = read.may_be_cold || matches!(read.check, Check::Whole(_));
        let failed = Failed { segment: read.segment, error, may_be_outdated, may_have_stand_ins };
        Box::pin(stand_ins::retry(&pool, failed, |substitutes| read_from(&pool, read.clone(), substitutes))).await
    })
}

fn read_from(pool: &Arc<Pool>, read: SegmentRead, substitutes: Substitutes) -> StoreResult<Buf> {
    let Ok(stripe) = validate(pool, &read) else { return Box::pin(std::future::ready(Err(StoreError::Internal))) };
    let reading = Reading {
        pool: Arc::clone(pool),
        view: pool.view(),
        segment: read.segment,
        offset: read.offset,
        wanted_by: read.wanted_by,
        substitutes,
    };
    let bytes = (read.length as usize).next_multiple_of(BLOCK);
    // Shards are padded to whole blocks; the geometry ends with the segment.
    let mapped = (bytes as u64).min(read.segment_bytes - read.offset);
    let Ok(mut pieces) = stripe.map(read.offset, mapped) else {
        return Box::pin(std::future::ready(Err(StoreError::Internal)));
    };
    let Some(piece) = pieces.next() else { return Box::pin(std::future::ready(Ok(Buf::new()))) };
    if piece.bytes == mapped {
        read_one(reading, piece, bytes, read.length as usize, read.check)
    } else {
        read_many(reading, stripe, read)
    }
}

fn validate(pool: &Pool, read: &SegmentRead) -> Result<Stripe, StoreError> {
    let is_inside = read.offset.checked_add(read.length.into()).is_some_and(|end| end <= read.segment_bytes);
    let length = read.length as usize;
    let check_fits = match &read.check {
        Check::Blocks(crcs) => length.is_multiple_of(BLOCK) && crcs.len() == length / BLOCK,
        Check::Whole(_) | Check::Unverified => true,
    };
    if !is_inside || !read.offset.is_multiple_of(BLOCK_BYTES) || !check_fits {
        return Err(StoreError::Internal);
    }
    pool.stripe(read.segment_bytes)
}

/// The position to ask for a piece: that of its shard, or for copies the least busy device that is up, preferably a near one.
fn position_of(reading: &Reading, piece: &Piece) -> usize {
    let scheme = reading.pool.scheme();
    if !scheme.is_replica() {
        return piece.shard.0.into();
    }
    let width = scheme.width();
    // A block stays with one copy while nobody is busy, so that a device's own cache sees it again.
    let start = crate::plan::hash(reading.segment.number, piece.shard_offset >> 16) as usize % width;
    let has_zones = (0..width).any(|index| reading.source(index).is_some_and(|source| source.0.first.is_nearby));
    let remote_penalty = if has_zones { ZONE_PENALTY } else { REMOTE_PENALTY };
    let busy = |index: usize| {
        let link = reading.source(index)?.0.first;
        let penalty = match (link.is_local, link.is_nearby) {
            (true, _) => 0,
            (_, true) => REMOTE_PENALTY,
            _ => remote_penalty,
        };
        Some((link.load.is_late(), link.load.inflight() + penalty))
    };
    let around = (0..width).map(|step| (start + step) % width);
    around.filter_map(|index| Some((busy(index)?, index))).min_by_key(|&(busy, _)| busy).map_or(0, |(_, index)| index)
}

fn start(reading: &Reading, unit: &Unit) -> Option<ShardRead> {
    ShardRead::start(reading, unit.index, unit.offset, unit.bytes)
}

/// The common case: all bytes lie in one unit.
fn read_one(reading: Reading, piece: Piece, bytes: usize, length: usize, check: Check) -> StoreResult<Buf> {
    let item_bytes = if matches!(check, Check::Whole(_)) { length } else { BLOCK };
    let unit = Unit { index: position_of(&reading, &piece), offset: piece.shard_offset, bytes, check, item_bytes };
    let first = start(&reading, &unit);
    Box::pin(async move {
        let buf = match attempt(&reading, &unit, first).await {
            Attempt::Good(buf) => buf,
            other => {
                count_degraded(&reading, std::slice::from_ref(&other));
                // Boxed: what hardly ever runs must not make every read's future large.
                Box::pin(complete(&reading, &unit, other, &[])).await?
            }
        };
        reading.pool.stats.read_bytes.add(length as u64);
        Ok(if buf.len() == length { buf } else { buf.slice(..length) })
    })
}

/// Counts reads for which something was offline or damaged; late is counted as hedged.
fn count_degraded(reading: &Reading, attempts: &[Attempt]) {
    if attempts.iter().any(|attempt| !matches!(attempt, Attempt::Good(_) | Attempt::Late(_))) {
        reading.pool.stats.degraded_reads.inc();
    }
}

/// A piece of the answer: where it lies in the answer, in which unit and where in that.
struct Place {
    answer: usize,
    unit: usize,
    inside: usize,
    bytes: usize,
}

/// Cuts a read into one range per shard: what a shard holds of consecutive rows is consecutive.
fn cut(reading: &Reading, stripe: &Stripe, read: &SegmentRead) -> Result<(Vec<Unit>, Vec<Place>), StoreError> {
    let bytes = u64::from(read.length).next_multiple_of(BLOCK_BYTES).min(read.segment_bytes - read.offset);
    let pieces = stripe.map(read.offset, bytes).map_err(|_| StoreError::Internal)?;
    let (mut units, mut holders): (Vec<Unit>, Vec<Place>) = (Vec::new(), Vec::new());
    let mut answer = 0usize;
    for piece in pieces {
        let length = piece.bytes as usize;
        let padded = length.next_multiple_of(BLOCK);
        let index = position_of(reading, &piece);
        let unit = match units.iter().position(|unit| unit.index == index) {
            Some(at) => at,
            None => {
                let check = match read.check {
                    Check::Blocks(_) => Check::Blocks(Vec::new()),
                    Check::Whole(_) | Check::Unverified => Check::Unverified,
                };
                units.push(Unit { index, offset: piece.shard_offset, bytes: 0, check, item_bytes: BLOCK });
                units.len() - 1
            }
        };
        let entry = units.get_mut(unit).ok_or(StoreError::Internal)?;
        assert_eq!(entry.offset + entry.bytes as u64, piece.shard_offset, "rows follow each other in a shard");
        if let (Check::Blocks(crcs), Check::Blocks(all)) = (&mut entry.check, &read.check) {
            crcs.extend_from_slice(&all[answer / BLOCK..(answer + length) / BLOCK]);
        }
        holders.push(Place { answer, unit, inside: entry.bytes, bytes: length });
        entry.bytes += padded;
        answer += length;
    }
    Ok((units, holders))
}

/// A read of several units: all devices at once, then one buffer.
fn read_many(reading: Reading, stripe: Stripe, read: SegmentRead) -> StoreResult<Buf> {
    let (units, holders) = match cut(&reading, &stripe, &read) {
        Ok(cut) => cut,
        Err(error) => return Box::pin(std::future::ready(Err(error))),
    };
    let first: Vec<Option<ShardRead>> = units.iter().map(|unit| start(&reading, unit)).collect();
    Box::pin(async move {
        let attempts = join_all(units.iter().zip(first).map(|(unit, first)| attempt(&reading, unit, first))).await;
        let bufs = Box::pin(complete_all(&reading, &units, attempts)).await?;
        let length = read.length as usize;
        let mut answer = reading.pool.bufs.get(holders.iter().map(|place| place.bytes).sum());
        for place in &holders {
            let bytes = bufs.get(place.unit).and_then(|buf| buf.get(place.inside..place.inside + place.bytes));
            let bytes = bytes.ok_or(StoreError::Internal)?;
            answer[place.answer..place.answer + place.bytes].copy_from_slice(bytes);
        }
        answer.truncate(length);
        let mut answer = answer.freeze();
        if let Check::Whole(crc) = read.check
            && crc32c(&answer) != crc
        {
            reading.pool.stats.degraded_reads.inc();
            answer = Box::pin(degraded::untangle(&reading, &stripe, &units, &read, crc)).await?;
        }
        reading.pool.stats.read_bytes.add(length as u64);
        Ok(answer)
    })
}

/// Verified bytes of every unit; those that are there already serve to rebuild those that are not.
async fn complete_all(reading: &Reading, units: &[Unit], attempts: Vec<Attempt>) -> Result<Vec<Buf>, StoreError> {
    let column = |(unit, attempt): (&Unit, &Attempt)| match attempt {
        Attempt::Good(buf) => Some(Column { index: unit.index, offset: unit.offset, buf: buf.clone() }),
        _ => None,
    };
    let have: Vec<Column> = units.iter().zip(&attempts).filter_map(column).collect();
    count_degraded(reading, &attempts);
    let completed = units.iter().zip(attempts).map(|(unit, attempt)| complete(reading, unit, attempt, &have));
    join_all(completed).await.into_iter().collect()
}
