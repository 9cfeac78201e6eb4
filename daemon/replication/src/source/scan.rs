//! Sends the blocks in which a snapshot differs from its base.

use crate::chunks::{CHUNK_BLOCKS, CHUNK_RUNS, Chunk, Run};
use crate::peers::LIMIT_MIN;
use crate::protocol::{Link, Read};
use crate::records::Group;
use crate::site::Site;
use crate::{Result, invalid, overtaken};
use futures::{StreamExt, TryStreamExt, stream};
use lsm_block::{Piece, Snapshot};
use raft_meta::{MetaState, PinId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::BLOCK_BYTES;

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

pub(super) async fn send(
    site: &Site,
    view: &MetaState,
    group: &Group,
    read: Read,
    link: &mut Link,
    opened: &mut Opened,
) -> Result<()> {
    let find = |point| {
        let point = group.point(Some(point)).filter(|_| !group.role.is_replica())?;
        let pin = *point.pins.get(&read.volume)?;
        point.snapshot(view, read.volume, pin.volume).map(|_| pin)
    };
    let (volumes, pin) = (site.serving.volumes(), find(read.point).ok_or_else(overtaken)?);
    let snapshot = match opened.take().filter(|(known, _)| *known == pin) {
        Some((_, snapshot)) => snapshot,
        None => volumes.open_snapshot_with(pin, true).await?,
    };
    *opened = Some((pin, Arc::clone(&snapshot)));
    let base = match read.base.map(|base| find(base).ok_or_else(overtaken)).transpose()? {
        Some(pin) => Some(volumes.open_snapshot_with(pin, false).await?),
        None => None,
    };
    if !read.offset.is_multiple_of(BLOCK_BYTES) || read.offset >= snapshot.size() {
        return invalid("the offset is not a block of the volume", "");
    }
    let scan = Scan {
        snapshot: Arc::clone(&snapshot),
        base,
        at: read.offset / BLOCK_BYTES,
        pending: VecDeque::new(),
        window: FIRST_WINDOW,
    };
    let plans = stream::try_unfold(scan, |mut scan| async move { Ok(scan.next().await?.map(|plan| (plan, scan))) });
    let chunks =
        plans.map_ok(move |(first, runs)| fetch(Arc::clone(&snapshot), first, runs)).try_buffered(CHUNKS_AHEAD);
    let (mut chunks, env, mut sent) = (chunks.boxed(), &site.member().env, 0);
    let (began, mut next) = (env.now(), chunks.try_next().await?);
    while let Some(chunk) = next {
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

struct Scan {
    snapshot: Arc<Snapshot>,
    base: Option<Arc<Snapshot>>,
    /// The first block that is not in a chunk yet.
    at: u64,
    pending: VecDeque<Pending>,
    window: u64,
}

impl Scan {
    /// The first block and the runs of the next chunk.
    async fn next(&mut self) -> Result<Option<(u64, Vec<Run>)>> {
        let (first, left) = (self.at, self.snapshot.size() / BLOCK_BYTES - self.at);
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
        let runs = self.snapshot.changes(base, self.at * BLOCK_BYTES, blocks * BLOCK_BYTES, RUNS_MAX).await?;
        let pending = |run: lsm_block::index::ChangedRun| match run.is_changed {
            true => Pending::Changed(run.blocks),
            false => Pending::Known(Run::Same(run.blocks)),
        };
        Ok(runs.into_iter().map(pending).collect())
    }

    async fn find_holes(&mut self, blocks: u64) -> Result<()> {
        let runs = self.snapshot.allocation(self.at * BLOCK_BYTES, blocks * BLOCK_BYTES, RUNS_MAX).await?;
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
    let mut reads = Vec::new();
    for run in &runs {
        if let Run::Data(blocks) = run {
            reads.push(snapshot.read(at * BLOCK_BYTES, blocks * BLOCK_BYTES));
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
                Piece::Hole(bytes) => chunk.runs.push(Run::Zeroes(bytes / BLOCK_BYTES)),
                Piece::Data(data) => {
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
