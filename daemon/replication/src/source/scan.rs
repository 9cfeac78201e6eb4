//! Sends the blocks in which a snapshot differs from its base.

use crate::chunks::{CHUNK_BLOCKS, CHUNK_RUNS, Chunk, Run};
use crate::digests::{self, Digest, WINDOW_BLOCKS_MAX, read_around, unless_lost};
use crate::peers::LIMIT_MIN;
use crate::protocol::{Digests, Link, Read};
use crate::records::{Group, Key, PointId, volume_name};
use crate::site::Site;
use crate::{Result, invalid, overtaken, refused};
use futures::{StreamExt, TryStreamExt, stream};
use lsm_block::index::{ChangedRun, StatusRun};
use lsm_block::{Piece, Snapshot};
use raft_meta::{MetaState, PinId};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::command;
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// Then the peer must ask again, so that it is checked again.
const READ_FOR: Duration = Duration::from_secs(10);
/// The blocks of a read's first lookup. It is small, because only the first chunk may take longer than [`READ_FOR`].
const FIRST_WINDOW: u64 = 1 << 14;
/// Later lookups double up to these sizes: after a chunk with data, and after one without.
const WINDOW_BLOCKS: (u64, u64) = (1 << 20, 1 << 25);
/// Holes in the data add runs later, at most one per block.
const RUNS_MAX: usize = CHUNK_RUNS / 2;
const CHUNKS_AHEAD: usize = 4;
const READS_PER_CHUNK: usize = 16;

/// The snapshot of a connection's last read. Opening it reads its live list, which has millions of lines at 16 TiB.
pub(super) type Opened = Option<(PinId, Arc<Snapshot>)>;

fn find(view: &MetaState, group: &Group, point: PointId, volume: Key) -> Result<PinId> {
    let point = group.point(Some(point)).filter(|_| !group.role.is_replica()).ok_or_else(overtaken)?;
    let pin = point.pins.get(&volume).filter(|pin| point.snapshot(view, volume, pin.volume).is_some());
    pin.copied().ok_or_else(overtaken)
}

async fn open(site: &Site, pin: PinId, opened: &mut Opened) -> Result<Arc<Snapshot>> {
    let snapshot = match opened.take().filter(|(known, _)| *known == pin) {
        Some((_, snapshot)) => snapshot,
        None => site.serving.volumes().open_snapshot_with(pin, true).await?,
    };
    Ok(Arc::clone(&opened.insert((pin, snapshot)).1))
}

async fn read_blocks(snapshot: &Arc<Snapshot>, blocks: Range<u64>) -> Result<Option<Vec<Piece>>> {
    unless_lost(snapshot.read(blocks.start * BLOCK_BYTES, (blocks.end - blocks.start) * BLOCK_BYTES).await)
}

fn outside<T>() -> Result<T> {
    invalid("the blocks are outside the volume, out of order, or too many", "")
}

pub(super) async fn digests(
    site: &Site,
    view: &MetaState,
    group: &Group,
    Digests { point, volume, blocks, unit, .. }: &Digests,
    opened: &mut Opened,
) -> Result<Vec<Digest>> {
    let snapshot = open(site, find(view, group, *point, *volume)?, opened).await?;
    let first = blocks.first().map_or(0, |range| range.start);
    let window = first..first.saturating_add(WINDOW_BLOCKS_MAX).min(snapshot.size() / BLOCK_BYTES);
    if !digests::are_within(blocks, &window) || !digests::UNITS.contains(unit) {
        return outside();
    }
    digests::of(&|blocks| read_blocks(&snapshot, blocks), blocks, *unit).await
}

pub(super) async fn send(
    site: &Site,
    view: &MetaState,
    group: &Group,
    read: &Read,
    link: &mut Link,
    opened: &mut Opened,
) -> Result<()> {
    let pin = find(view, group, read.point, read.volume)?;
    let snapshot = open(site, pin, opened).await?;
    let base = match read.base.map(|base| find(view, group, base, read.volume)).transpose()? {
        // Without it, everything counts as changed.
        Some(pin) => unless_lost(site.serving.volumes().open_snapshot_with(pin, false).await)?,
        None => None,
    };
    let (at, blocks) = (read.offset / BLOCK_BYTES, snapshot.size() / BLOCK_BYTES);
    let end = read.end.unwrap_or(blocks);
    let is_listed_well = |only: &Vec<_>| end - at <= WINDOW_BLOCKS_MAX && digests::are_within(only, &(at..end));
    if !read.offset.is_multiple_of(BLOCK_BYTES) || at >= end || end > blocks || !read.only.iter().all(is_listed_well) {
        return outside();
    }
    let pending = read.only.as_ref().map_or_default(|only| listed(only, at..end));
    let scan = Scan { snapshot: Arc::clone(&snapshot), base, at, end, pending, window: FIRST_WINDOW };
    let plans = stream::try_unfold(scan, |mut scan| async move { Ok(scan.next().await?.map(|plan| (plan, scan))) });
    let chunks =
        plans.map_ok(move |(first, runs)| fetch(Arc::clone(&snapshot), first, runs)).try_buffered(CHUNKS_AHEAD);
    let (mut chunks, env, mut sent) = (chunks.boxed(), &site.member().env, 0);
    let (began, mut next) = (env.now(), chunks.try_next().await?);
    while let Some(chunk) = next {
        if chunk.runs.iter().any(|run| matches!(run, Run::Lost(_))) {
            // The blocks of a released snapshot are gone too.
            let view = site.member().newest_view().await?;
            find(&view, group, read.point, read.volume)?;
            if read.end.is_none() {
                let name = volume_name(&view, pin.volume).unwrap_or_default();
                let next_step = format!("see `{}`", command!("volume lost {} --read", name));
                return Err(refused(ErrorKind::Corrupt, format!("volume {name} has unreadable blocks"), next_step));
            }
        }
        let bytes = chunk.encode();
        link.send_chunk(&bytes).await?;
        sent += bytes.len() as u64;
        if let Some(limit) = read.limit {
            let due = began.after(Duration::from_secs_f64(sent as f64 / limit.max(LIMIT_MIN) as f64));
            env.sleep(due.since(env.now())).await;
        }
        let left = began.after(READ_FOR).since(env.now());
        next = if left.is_zero() { None } else { env.timeout(left, chunks.try_next()).await.unwrap_or(Ok(None))? };
    }
    Ok(())
}

/// A run that is not in a chunk yet.
#[derive(Clone, Copy)]
enum Pending {
    Known(Run),
    /// They differ, and may be holes.
    Changed(u64),
}

/// The runs of `window` if only these blocks differ.
fn listed(only: &[Range<u64>], window: Range<u64>) -> VecDeque<Pending> {
    let (mut at, mut pending) = (window.start, VecDeque::new());
    for range in only.iter().chain([&(window.end..window.end)]) {
        pending.extend((range.start > at).then(|| Pending::Known(Run::Same(range.start - at))));
        pending.extend((!range.is_empty()).then(|| Pending::Changed(range.end - range.start)));
        at = range.end;
    }
    pending
}

/// Looks up as many of `blocks` as precede a lost index page. `None`: the first ones are at such a page.
async fn before_loss<T, F>(mut blocks: u64, look_up: impl Fn(u64) -> F) -> Result<Option<T>>
where
    F: Future<Output = Result<T, lsm_block::VolumeError>>,
{
    loop {
        match unless_lost(look_up(blocks * BLOCK_BYTES).await)? {
            None if blocks > CHUNK_BLOCKS => blocks /= 2,
            found => return Ok(found),
        }
    }
}

struct Scan {
    snapshot: Arc<Snapshot>,
    base: Option<Arc<Snapshot>>,
    /// The first block that is not in a chunk yet.
    at: u64,
    end: u64,
    pending: VecDeque<Pending>,
    window: u64,
}

impl Scan {
    /// The first block and the runs of the next chunk.
    async fn next(&mut self) -> Result<Option<(u64, Vec<Run>)>> {
        let (first, left) = (self.at, self.end - self.at);
        if left == 0 {
            return Ok(None);
        }
        if self.pending.is_empty() {
            self.pending = self.compare(left.min(self.window)).await?;
            self.window *= 2;
        }
        let (mut runs, mut free) = (Vec::new(), CHUNK_BLOCKS);
        while free > 0
            && runs.len() < RUNS_MAX
            && let Some(pending) = self.pending.pop_front()
        {
            let run = match pending {
                // A large trim must not be read.
                Pending::Changed(blocks) if blocks > CHUNK_BLOCKS => {
                    self.find_holes(blocks).await?;
                    continue;
                }
                Pending::Changed(blocks) | Pending::Known(Run::Data(blocks)) => {
                    if blocks > free {
                        self.pending.push_front(Pending::Known(Run::Data(blocks - free)));
                    }
                    let taken = blocks.min(free);
                    free -= taken;
                    Run::Data(taken)
                }
                Pending::Known(run) => run,
            };
            self.at += run.blocks();
            runs.push(run);
        }
        self.window = self.window.min(if free == CHUNK_BLOCKS { WINDOW_BLOCKS.1 } else { WINDOW_BLOCKS.0 });
        Ok(Some((first, runs)))
    }

    async fn compare(&self, blocks: u64) -> Result<VecDeque<Pending>> {
        let Some(base) = &self.base else { return Ok([Pending::Changed(blocks)].into()) };
        let runs = before_loss(blocks, |bytes| self.snapshot.changes(base, self.at * BLOCK_BYTES, bytes, RUNS_MAX));
        let Some(runs) = runs.await? else { return Ok([Pending::Changed(blocks.min(CHUNK_BLOCKS))].into()) };
        let pending = |run: ChangedRun| match run.is_changed {
            true => Pending::Changed(run.blocks),
            false => Pending::Known(Run::Same(run.blocks)),
        };
        Ok(runs.into_iter().map(pending).collect())
    }

    async fn find_holes(&mut self, blocks: u64) -> Result<()> {
        let runs = before_loss(blocks, |bytes| self.snapshot.allocation(self.at * BLOCK_BYTES, bytes, RUNS_MAX));
        let runs = runs.await?.unwrap_or_else(|| vec![StatusRun { blocks: CHUNK_BLOCKS, hole: false }]);
        let rest = blocks - runs.iter().map(|run| run.blocks).sum::<u64>();
        if rest > 0 {
            self.pending.push_front(Pending::Changed(rest));
        }
        for run in runs.into_iter().rev() {
            self.pending.push_front(Pending::Known(if run.hole {
                Run::Zeroes(run.blocks)
            } else {
                Run::Data(run.blocks)
            }));
        }
        Ok(())
    }
}

async fn fetch(snapshot: Arc<Snapshot>, mut at: u64, runs: Vec<Run>) -> Result<Chunk> {
    let (read, mut reads) = (|blocks| read_blocks(&snapshot, blocks), Vec::new());
    for run in &runs {
        if let Run::Data(blocks) = run {
            reads.push(read_around(&read, at..at + blocks));
        }
        at += run.blocks();
    }
    let (mut reads, mut chunk) = (stream::iter(reads).buffered(READS_PER_CHUNK), Chunk::default());
    for run in runs {
        if !matches!(run, Run::Data(_)) {
            chunk.runs.push(run);
            continue;
        }
        for piece in reads.try_next().await?.unwrap_or_default() {
            match piece {
                None => chunk.runs.push(Run::Lost(1)),
                Some(Piece::Hole(bytes)) => chunk.runs.push(Run::Zeroes(bytes / BLOCK_BYTES)),
                Some(Piece::Data(data)) => {
                    let blocks = data.len() as u64 / BLOCK_BYTES;
                    match chunk.runs.last_mut() {
                        Some(Run::Data(before)) => *before += blocks,
                        _ => chunk.runs.push(Run::Data(blocks)),
                    }
                    chunk.data.extend_from_slice(&data);
                }
            }
        }
    }
    Ok(chunk)
}
