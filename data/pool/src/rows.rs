//! Segments written band by band straight to k + m extents (P9).
//!
//! Owner: one [`Rows`] per segment. Calls queue jobs in their order; one task at a time works the queue: parity, appends to
//! all positions, then, while the devices write, the hashes. The task ends when there is nothing to do and is started again
//! by the next call, so an idle segment costs no task. What one position refuses fails the segment as a whole: its owner
//! writes the rows again elsewhere.
//!
//! Bounds: what callers wait for, plus at most [`HASH_BYTES_MAX`] of written rows whose hash is not up to date.

use crate::encode::{Body, encode_row};
use crate::hasher::ShardHasher;
use crate::pool::Pool;
use crate::space::insist;
use crate::task::{Pacer, is_worth_moving};
use crate::view::Link;
use futures::future::{FutureExt, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use lsm_block::segment::Band;
use lsm_block::store::{RowWriter, StoreError, StoreResult};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot, watch};
use xsan_env::{Buf, BufMut, Mutex, MutexGuard};
use xsan_types::{
    Appended, BLOCK_BYTES, DeviceId, FlushRequest, Incarnation, SEGMENT_BYTES_MAX, Scheme, SegmentName, ShardId,
    ShardIndex,
};
use xsan_wire::node::{AppendMode, NodeError};

/// Rows written but not hashed, beyond which hashing goes before writing more.
const HASH_BYTES_MAX: usize = 16 << 20;

/// `true`: all positions have also flushed it.
type Done = oneshot::Sender<Result<bool, StoreError>>;

/// Where one shard goes.
struct Position {
    link: Arc<Link>,
    incarnation: Incarnation,
}

/// A segment that is written by rows.
pub(crate) struct Rows(Arc<Inner>);

struct Inner {
    pool: Arc<Pool>,
    segment: SegmentName,
    positions: Vec<Position>,
    state: Mutex<State>,
    wake: Notify,
}

struct State {
    queue: VecDeque<Job>,
    /// The band that was taken last.
    last: Band,
    /// Bytes of every shard that all positions have, without a gap, and whose callers know.
    complete: u64,
    failed: Option<StoreError>,
    finish: FinishState,
    /// The work at rest; taken while the task runs.
    work: Option<Box<Work>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FinishState {
    Open,
    Asked,
    Finished,
}

enum Job {
    Append { band: Band, data: Vec<Buf>, flush: bool, done: Done },
    Finish { last: Band, footer: Buf, done: Done },
}

/// What the task carries along.
struct Work {
    running: FuturesUnordered<futures::future::BoxFuture<'static, (usize, Result<Appended, NodeError>)>>,
    /// Per position.
    contiguous: Vec<u64>,
    flushed: Vec<u64>,
    /// One per position; copies share one.
    hashers: Vec<ShardHasher>,
    /// In order for every shard.
    to_hash: VecDeque<(usize, Buf)>,
    to_hash_bytes: usize,
    waiting: VecDeque<Waiting>,
    finish: Option<(u64, Done)>,
}

/// An append that is not complete.
struct Waiting {
    shard_bytes: u64,
    segment_bytes: u64,
    done: Done,
}

/// Asks a position for the incarnation that must not change until its shard is finished.
async fn position(link: Arc<Link>) -> Result<Position, StoreError> {
    let device = link.device;
    let status = link.node.devices().await.ok().and_then(|all| all.into_iter().find(|status| status.device == device));
    let incarnation = status.filter(|status| !status.failed).ok_or(StoreError::Unavailable { device })?.incarnation;
    Ok(Position { link, incarnation })
}

/// Opens a segment.
pub(crate) fn open(pool: &Arc<Pool>, segment: SegmentName) -> StoreResult<Arc<dyn RowWriter>> {
    let pool = Arc::clone(pool);
    let width = pool.scheme().width();
    let view = pool.view();
    if !crate::loss::takes_rows(&view, pool.scheme(), segment.pg) {
        return Box::pin(std::future::ready(Err(StoreError::TooFew { found: 0, needed: width })));
    }
    let links: Vec<Arc<Link>> = (0..width).filter_map(|index| view.up_position(segment.pg, index).cloned()).collect();
    if links.len() < width {
        return Box::pin(std::future::ready(Err(StoreError::TooFew { found: links.len(), needed: width })));
    }
    Box::pin(async move {
        let positions = join_all(links.into_iter().map(position)).await.into_iter().collect::<Result<_, _>>()?;
        let state = State {
            queue: VecDeque::new(),
            last: Band::new(pool.scheme().k(), 0..0),
            complete: 0,
            failed: None,
            finish: FinishState::Open,
            work: Some(Box::new(Work::new(pool.scheme()))),
        };
        let inner = Inner { pool, segment, positions, state: Mutex::new(state), wake: Notify::new() };
        Ok(Arc::new(Rows(Arc::new(inner))) as Arc<dyn RowWriter>)
    })
}

impl Work {
    fn new(scheme: Scheme) -> Self {
        let width = scheme.width();
        Self {
            running: FuturesUnordered::new(),
            contiguous: vec![0; width],
            flushed: vec![0; width],
            hashers: (0..if scheme.is_replica() { 1 } else { width }).map(|_| ShardHasher::default()).collect(),
            to_hash: VecDeque::new(),
            to_hash_bytes: 0,
            waiting: VecDeque::new(),
            finish: None,
        }
    }

    fn is_idle(&self) -> bool {
        self.running.is_empty() && self.to_hash.is_empty() && self.waiting.is_empty() && self.finish.is_none()
    }
}

impl RowWriter for Rows {
    fn append(&self, band: Band, data: Vec<Buf>, flush: bool) -> StoreResult<bool> {
        let inner = &self.0;
        let bytes: u64 = data.iter().map(|piece| piece.len() as u64).sum();
        let (done, answer) = oneshot::channel();
        let mut state = inner.state.lock();
        if let Some(error) = &state.failed {
            return refuse(error.clone());
        }
        if bytes == 0
            || bytes != u64::from(band.blocks()) * BLOCK_BYTES
            || band.segment_bytes() > SEGMENT_BYTES_MAX
            || band != state.last.next(band.shard_blocks().len() as u32)
            || state.finish != FinishState::Open
        {
            return refuse(StoreError::Internal);
        }
        state.last = band;
        inner.start(state, bytes, Job::Append { band, data, flush, done });
        wait_for(answer)
    }

    fn flush_requests(&self) -> Vec<FlushRequest> {
        let inner = &self.0;
        let (complete, finish) = {
            let state = inner.state.lock();
            (state.complete, state.finish)
        };
        if complete == 0 || finish == FinishState::Finished {
            return Vec::new();
        }
        let request = |(index, position): (usize, &Position)| FlushRequest {
            device: position.link.device,
            incarnation: position.incarnation,
            member: None,
            replicas: Vec::new(),
            shards: vec![(inner.shard(index), complete)],
        };
        inner.positions.iter().enumerate().map(request).collect()
    }

    fn finish(&self, footer: Buf) -> StoreResult<()> {
        let inner = &self.0;
        let (done, answer) = oneshot::channel();
        let mut state = inner.state.lock();
        if let Some(error) = &state.failed {
            return refuse(error.clone());
        }
        let last = state.last;
        let bytes = last.segment_bytes() + footer.len() as u64;
        if state.finish != FinishState::Open
            || last.rest_of_row().blocks() > 0
            || bytes == 0
            || bytes > SEGMENT_BYTES_MAX
        {
            return refuse(StoreError::Internal);
        }
        state.finish = FinishState::Asked;
        inner.start(state, 0, Job::Finish { last, footer, done });
        Box::pin(wait_for(answer).map(|finished| finished.map(drop)))
    }
}

fn refuse<T: Send + 'static>(error: StoreError) -> StoreResult<T> {
    Box::pin(std::future::ready(Err(error)))
}

fn wait_for(answer: oneshot::Receiver<Result<bool, StoreError>>) -> StoreResult<bool> {
    // The task answers everything it takes unless it panics or the runtime goes down.
    Box::pin(answer.map(|answer| answer.unwrap_or(Err(StoreError::Internal))))
}

impl Inner {
    fn shard(&self, index: usize) -> ShardId {
        ShardId { segment: self.segment, index: ShardIndex(index as u8) }
    }

    fn device(&self, index: usize) -> DeviceId {
        self.positions.get(index).map(|position| position.link.device).unwrap_or_default()
    }

    /// Queues a job, and starts the task if none runs.
    fn start(self: &Arc<Self>, mut state: MutexGuard<'_, State>, bytes: u64, job: Job) {
        state.queue.push_back(job);
        let work = state.work.take();
        drop(state);
        match work {
            Some(work) => {
                let env = &self.pool.env;
                // No append is in flight, so a change of the worker, and with it of the connections, reorders none.
                let other = env.on_neighbor(self.segment.number).filter(|_| is_worth_moving(env, bytes));
                other.as_ref().unwrap_or(env).spawn("rows", run(Arc::clone(self), work));
            }
            None => self.wake.notify_one(),
        }
    }
}

/// What a node's refusal means: the segment has to be written elsewhere, whatever it was. Never "closed": that word stops
/// an owner, and only its journal members may say it.
fn row_error(device: DeviceId, error: &NodeError) -> StoreError {
    match error {
        NodeError::NoSpace => StoreError::NoSpace,
        NodeError::Invalid => StoreError::Internal,
        _ => StoreError::Unavailable { device },
    }
}

/// Works until there is nothing to do, or the segment has failed.
async fn run(inner: Arc<Inner>, mut work: Box<Work>) {
    let mut changes = inner.pool.changes();
    let mut pacer = Pacer::default();
    loop {
        if let Err(error) = step(&inner, &mut work, &mut changes, &mut pacer).await {
            return fail(&inner, *work, &error);
        }
        if work.is_idle() {
            let mut state = inner.state.lock();
            if state.queue.is_empty() {
                state.work = Some(work);
                return;
            }
        }
    }
}

/// The most urgent thing: new rows, then answers, then hashes, then waiting.
async fn step(
    inner: &Arc<Inner>,
    work: &mut Work,
    changes: &mut watch::Receiver<u64>,
    pacer: &mut Pacer,
) -> Result<(), StoreError> {
    if work.to_hash_bytes < HASH_BYTES_MAX {
        let job = inner.state.lock().queue.pop_front();
        if let Some(job) = job {
            start_job(inner, work, job, pacer).await?;
            // Other tasks send the appends. They must not wait for the hashes.
            xsan_env::yield_now().await;
            return Ok(());
        }
    }
    if !work.running.is_empty()
        && let Some(Some((index, answer))) = work.running.next().now_or_never()
    {
        return take_answer(inner, work, index, answer);
    }
    if let Some((index, piece)) = work.to_hash.pop_front() {
        work.to_hash_bytes -= piece.len();
        if let Some(hasher) = work.hashers.get_mut(index) {
            hasher.update(&piece, &inner.pool.bufs);
        }
        pacer.spend(piece.len()).await;
        return Ok(());
    }
    if work.running.is_empty() {
        return settle(inner, work, changes).await;
    }
    tokio::select! {
        biased;
        Some((index, answer)) = work.running.next() => take_answer(inner, work, index, answer),
        changed = changes.changed() => {
            changed.map_err(|_| StoreError::Internal)?;
            all_up(inner)
        }
        () = inner.wake.notified() => Ok(()),
    }
}

/// Whether every device is still believed to answer; one that is not may never do.
fn all_up(inner: &Inner) -> Result<(), StoreError> {
    let view = inner.pool.view();
    let is_down = |position: &&Position| !view.link(position.link.device).is_some_and(|link| link.up);
    match inner.positions.iter().find(is_down) {
        Some(position) => Err(StoreError::Unavailable { device: position.link.device }),
        None => Ok(()),
    }
}

async fn start_job(inner: &Arc<Inner>, work: &mut Work, job: Job, pacer: &mut Pacer) -> Result<(), StoreError> {
    match job {
        Job::Append { band, data, flush, done } => {
            let segment_bytes = u64::from(band.blocks()) * BLOCK_BYTES;
            // Before the work: if it fails, the caller is among those who are told.
            work.waiting.push_back(Waiting { shard_bytes: band.shard_bytes().end, segment_bytes, done });
            write(inner, work, band, data, flush, pacer).await
        }
        Job::Finish { last, footer, done } => {
            let shard_bytes = inner.pool.stripe(last.segment_bytes() + footer.len() as u64)?.shard_bytes();
            work.finish = Some((shard_bytes, done));
            // The last row of a segment is only as high as its bytes need: they lie in it as in a band.
            let height = (shard_bytes - last.shard_bytes().end) / BLOCK_BYTES;
            write(inner, work, last.next(height as u32), vec![footer], false, pacer).await
        }
    }
}

/// Encodes a band and starts one append per position. Zeroes follow where `data` ends.
async fn write(
    inner: &Arc<Inner>,
    work: &mut Work,
    band: Band,
    data: Vec<Buf>,
    flush: bool,
    pacer: &mut Pacer,
) -> Result<(), StoreError> {
    let pool = &*inner.pool;
    let body = Body::new(data);
    let mut shards: Vec<Vec<Buf>> = vec![Vec::new(); inner.positions.len()];
    let mut start = 0;
    for part in band.by_row() {
        let units = encode_units(pool, &body, start, part, pacer).await?;
        start += u64::from(part.blocks()) * BLOCK_BYTES;
        for (index, pieces) in units.into_iter().enumerate() {
            for piece in pieces.iter().filter(|_| index < work.hashers.len()) {
                work.to_hash_bytes += piece.len();
                work.to_hash.push_back((index, piece.clone()));
            }
            shards.get_mut(index).ok_or(StoreError::Internal)?.extend(pieces);
        }
    }
    let Range { start: offset, end } = band.shard_bytes();
    for ((index, position), pieces) in inner.positions.iter().enumerate().zip(shards).filter(|_| end > offset) {
        pool.stats.shard_write_bytes.add(end - offset);
        let (incarnation, shard) = (position.incarnation, inner.shard(index));
        let answer = insist(&inner.pool, &position.link, end - offset, move |link, space| {
            link.node.append_shard_with(
                link.device,
                incarnation,
                shard,
                offset,
                pieces.clone(),
                AppendMode { space, flush },
            )
        });
        work.running.push(Box::pin(answer.map(move |answer| (index, answer))));
    }
    Ok(())
}

/// What the k + m shards have of a band that lies in one row, and at `start` of `body`. Data is the caller's memory wherever it
/// is aligned.
async fn encode_units(
    pool: &Pool,
    body: &Body,
    start: u64,
    band: Band,
    pacer: &mut Pacer,
) -> Result<Vec<Vec<Buf>>, StoreError> {
    let (scheme, unit) = (pool.scheme(), band.shard_blocks().len() * BLOCK_BYTES as usize);
    let mut units = Vec::with_capacity(scheme.width());
    for shard in 0..scheme.k() {
        let (pieces, copied) = body.unit(&pool.bufs, start + (shard * unit) as u64, unit);
        units.push(pieces);
        pacer.spend(copied).await;
    }
    if scheme.is_replica() {
        return Ok(vec![units.concat(); scheme.width()]);
    }
    let mut parity: Vec<BufMut> = (scheme.k()..scheme.width()).map(|_| pool.bufs.get(unit)).collect();
    encode_row(&pool.codec, &units, &mut parity)?;
    units.extend(parity.into_iter().map(|shard| vec![shard.freeze()]));
    pacer.spend(scheme.k() * unit).await;
    Ok(units)
}

/// Notes how far a position has come and answers the appends that are complete now.
fn take_answer(
    inner: &Inner,
    work: &mut Work,
    index: usize,
    answer: Result<Appended, NodeError>,
) -> Result<(), StoreError> {
    let appended = answer.map_err(|error| row_error(inner.device(index), &error))?;
    let contiguous = work.contiguous.get_mut(index).ok_or(StoreError::Internal)?;
    *contiguous = appended.length.max(*contiguous);
    let flushed = work.flushed.get_mut(index).ok_or(StoreError::Internal)?;
    *flushed = appended.flushed_length().max(*flushed);
    let everywhere = work.contiguous.iter().copied().min().unwrap_or(0);
    while let Some(first) = work.waiting.front()
        && first.shard_bytes <= everywhere
        && let Some(first) = work.waiting.pop_front()
    {
        inner.state.lock().complete = first.shard_bytes;
        inner.pool.stats.row_appends.inc();
        inner.pool.stats.row_bytes.add(first.segment_bytes);
        // A caller who does not wait any more does not want to know.
        let _ = first.done.send(Ok(work.flushed.iter().all(|length| *length >= first.shard_bytes)));
    }
    Ok(())
}

/// Nothing runs and everything is hashed: either all is complete and may be finished, or somebody has a gap.
async fn settle(inner: &Arc<Inner>, work: &mut Work, changes: &mut watch::Receiver<u64>) -> Result<(), StoreError> {
    let needed = match (&work.finish, work.waiting.front()) {
        (_, Some(waiting)) => waiting.shard_bytes,
        (Some((bytes, _)), None) => *bytes,
        (None, None) => return Ok(()),
    };
    if let Some(index) = work.contiguous.iter().position(|&length| length < needed) {
        return Err(StoreError::Unavailable { device: inner.device(index) });
    }
    let Some((bytes, _)) = &work.finish else { return Ok(()) };
    let bytes = *bytes;
    let calls: Vec<_> = inner
        .positions
        .iter()
        .zip(work.hashers.iter().cycle())
        .enumerate()
        .map(|(index, (position, hasher))| {
            let link = &position.link;
            let hash = hasher.finalize();
            let answer = link.node.finish_shard(link.device, position.incarnation, inner.shard(index), bytes, hash);
            answer.map(move |answer| (index, answer))
        })
        .collect();
    let mut all = join_all(calls);
    let answers = loop {
        tokio::select! {
            biased;
            answers = &mut all => break answers,
            changed = changes.changed() => {
                changed.map_err(|_| StoreError::Internal)?;
                all_up(inner)?;
            }
        }
    };
    for (index, answer) in answers {
        answer.map_err(|error| row_error(inner.device(index), &error))?;
    }
    inner.state.lock().finish = FinishState::Finished;
    inner.pool.stats.rows_finished.inc();
    if let Some((_, done)) = work.finish.take() {
        // As above: whoever has gone does not want to know.
        let _ = done.send(Ok(true));
    }
    Ok(())
}

/// The segment has failed: everybody who waits, and everybody who comes, is told.
fn fail(inner: &Inner, work: Work, error: &StoreError) {
    tracing::warn!(segment = %inner.segment, %error, "a segment written by rows has failed");
    let queued = {
        let mut state = inner.state.lock();
        state.failed = Some(error.clone());
        std::mem::take(&mut state.queue)
    };
    let queued = queued.into_iter().map(|job| match job {
        Job::Append { done, .. } | Job::Finish { done, .. } => done,
    });
    let waiting = work.waiting.into_iter().map(|waiting| waiting.done);
    let finish = work.finish.into_iter().map(|(_, done)| done);
    for done in waiting.chain(finish).chain(queued) {
        // A caller who has gone does not want to know.
        let _ = done.send(Err(error.clone()));
    }
}
