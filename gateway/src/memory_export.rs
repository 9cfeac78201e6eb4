//! Exports in memory, for tests of the gateway and for measuring the cost of its protocols.
//!
//! They are sparse, and their operations are complete when the call returns.

use crate::export::{Export, ExportInfo, Exports, OpenError, Opened, Outcome, ReadPiece, StatusExtent, Transport};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, BufPool, Mutex, RwLock};

/// Granularity of holes.
const BLOCK: u64 = 4096;

/// Calls counted by a [`MemoryExport`].
#[derive(Debug, Default)]
pub struct Counters {
    /// Flushes.
    pub flushes: AtomicU64,
    /// Changes that asked for FUA.
    pub fua: AtomicU64,
}

/// A volume in memory.
pub struct MemoryExport {
    /// The name it was made with.
    key: String,
    /// Its description, which a test may change.
    pub info: Mutex<ExportInfo>,
    pool: BufPool,
    /// The blocks that hold data, by number.
    blocks: RwLock<BTreeMap<u64, Buf>>,
    /// What was called.
    pub counters: Counters,
}

/// The numbers of the blocks that a range of bytes touches.
fn touched(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK..bytes.end.div_ceil(BLOCK)
}

/// The part of a block that lies in a range of bytes.
fn part(number: u64, bytes: &Range<u64>) -> Range<usize> {
    let within = |offset: u64| offset.saturating_sub(number * BLOCK).min(BLOCK) as usize;
    within(bytes.start)..within(bytes.end)
}

impl MemoryExport {
    /// An empty volume: 512-byte granularity, 4 KiB preferred, payloads up to 32 MiB.
    pub fn new(name: &str, size: u64, multi_conn: bool, pool: BufPool) -> Self {
        let info = ExportInfo {
            name: name.to_owned(),
            description: String::new(),
            size,
            block_min: 512,
            block_preferred: BLOCK as u32,
            payload_max: 32 << 20,
            read_only: false,
            multi_conn,
            others: Arc::default(),
        };
        let (blocks, counters) = Default::default();
        Self { key: name.to_owned(), info: Mutex::new(info), pool, blocks, counters }
    }

    /// A copy of a block, in which `part` is replaced by `data`.
    fn merged(&self, old: Option<&Buf>, part: Range<usize>, data: &[u8]) -> Buf {
        let mut block = self.pool.get(BLOCK as usize);
        if part.len() < block.len() {
            block.copy_from_slice(old.map_or(&[0; BLOCK as usize], |old| old));
        }
        block[part].copy_from_slice(data);
        block.freeze()
    }

    /// The data and the holes of a range, in order.
    fn pieces(&self, bytes: Range<u64>) -> Vec<ReadPiece> {
        let (mut pieces, mut at) = (Vec::new(), bytes.start);
        for (&number, block) in self.blocks.read().range(touched(&bytes)) {
            let (start, part) = (at.max(number * BLOCK), part(number, &bytes));
            pieces.extend((at < start).then(|| ReadPiece::Hole(start - at)));
            at = start + part.len() as u64;
            pieces.push(ReadPiece::Data(block.slice(part)));
        }
        pieces.extend((at < bytes.end).then(|| ReadPiece::Hole(bytes.end - at)));
        pieces
    }

    fn changed(&self, fua: bool) -> Outcome<()> {
        self.counters.fua.fetch_add(u64::from(fua), Ordering::Relaxed);
        Box::pin(ready(Ok(())))
    }
}

impl Export for MemoryExport {
    fn key(&self) -> String {
        self.key.clone()
    }

    fn info(&self) -> ExportInfo {
        self.info.lock().clone()
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        Box::pin(ready(Ok(self.pieces(offset..offset + u64::from(length)))))
    }

    fn write(&self, offset: u64, data: Buf, fua: bool) -> Outcome<()> {
        let (bytes, mut rest, mut blocks) = (offset..offset + data.len() as u64, &data[..], self.blocks.write());
        for number in touched(&bytes) {
            let part = part(number, &bytes);
            let (now, later) = rest.split_at(part.len());
            let block = self.merged(blocks.get(&number), part, now);
            blocks.insert(number, block);
            rest = later;
        }
        self.changed(fua)
    }

    fn flush(&self) -> Outcome<()> {
        self.counters.flushes.fetch_add(1, Ordering::Relaxed);
        Box::pin(ready(Ok(())))
    }

    fn trim(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        let (first, end) = (offset.div_ceil(BLOCK), (offset + length) / BLOCK);
        self.blocks.write().extract_if(first..end.max(first), |_, _| true).for_each(drop);
        self.changed(fua)
    }

    fn zero(&self, offset: u64, length: u64, fua: bool) -> Outcome<()> {
        let (trimmed, bytes) = (self.trim(offset, length, fua), offset..offset + length);
        for (&number, block) in self.blocks.write().range_mut(touched(&bytes)) {
            let part = part(number, &bytes);
            *block = self.merged(Some(block), part.clone(), &[0; BLOCK as usize][part]);
        }
        trimmed
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        let extent = |run: &[ReadPiece]| {
            let hole = run[0].is_hole();
            StatusExtent { length: run.iter().map(ReadPiece::bytes).sum(), hole, zero: hole }
        };
        let pieces = self.pieces(offset..offset + length);
        let runs = pieces.chunk_by(|one, next| one.is_hole() == next.is_hole());
        Box::pin(ready(Ok(runs.take(extents_max).map(extent).collect())))
    }
}

/// A fixed set of exports, found by the names they have now.
#[derive(Default)]
pub struct MemoryExports(Vec<Arc<dyn Export>>);

impl MemoryExports {
    /// The given exports.
    pub fn new(exports: impl IntoIterator<Item = Arc<dyn Export>>) -> Self {
        Self(exports.into_iter().collect())
    }

    fn named(&self, name: &str) -> Option<Arc<dyn Export>> {
        self.0.iter().find(|export| export.info().name == name).cloned()
    }
}

impl Exports for MemoryExports {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        let infos = self.0.iter().map(|export| export.info());
        let mut names: Vec<_> = infos.map(|info| (info.name, info.description)).collect();
        names.sort();
        Box::pin(ready(names))
    }

    fn info(&self, name: &str, _: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        Box::pin(ready(self.named(name).map(|export| export.info())))
    }

    fn open(&self, name: &str, _: Transport) -> BoxFuture<'static, Opened> {
        Box::pin(ready(self.named(name).ok_or(OpenError::NotFound)))
    }
}
