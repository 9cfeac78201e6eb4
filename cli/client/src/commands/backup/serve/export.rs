//! A backup and its overlay as an export of the gateway.

use super::PAYLOAD_BYTES_MAX;
use super::overlay::{Overlay, State, partial_blocks};
use crate::commands::output;
use futures::{StreamExt, TryStreamExt, stream};
use std::future::ready;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Semaphore;
use xsan_backup::Reader;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env, Mutex};
use xsan_gateway::{Export, ExportError, ExportInfo, Exports, OpenError, ReadPiece, StatusExtent, Transport};
use xsan_types::{BLOCK_BYTES, BlockRange, ErrorKind, Lba};

/// Reads of the backup have at most so many blocks, and so many run at a time. Each takes about three times its size.
const FETCH_BLOCKS: u64 = 256;
const FETCHES_AT_ONCE: usize = 12;
/// The blocks of the overlay's map, and the ranges of the backup, in one answer about allocation.
const STATUS_BLOCKS: u64 = 256 << 10;
const STATUS_RANGES: usize = 1024;

pub struct Disk {
    env: Env,
    reader: Reader,
    overlay: Option<Arc<Mutex<Overlay>>>,
    fetches: Semaphore,
    last_error: Mutex<String>,
}

impl Disk {
    pub fn new(env: Env, reader: Reader, overlay: Option<Overlay>) -> Self {
        let overlay = overlay.map(|overlay| Arc::new(Mutex::new(overlay)));
        Self { env, reader, overlay, fetches: Semaphore::new(FETCHES_AT_ONCE), last_error: Mutex::default() }
    }

    /// NBD tells a client only a number, so the cause goes to the terminal, once for repeated requests.
    fn report(&self, text: String) -> ExportError {
        if std::mem::replace(&mut *self.last_error.lock(), text.clone()) != text {
            output::remark(&format!("xsan: {text}"));
        }
        ExportError::Io
    }

    fn unreadable(&self, cause: &xsan_backup::Error) -> ExportError {
        self.report(format!("cannot read the backup: {cause}"))
    }

    async fn with_overlay<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Overlay) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ExportError> {
        let overlay = self.overlay.clone().ok_or(ExportError::ReadOnly)?;
        self.env.blocking(move || work(&mut overlay.lock())).await.map_err(|cause| {
            let error = self.report(format!("cannot use the overlay: {cause}"));
            if xsan_env::error::kind(&cause) == ErrorKind::NoSpace { ExportError::NoSpace } else { error }
        })
    }

    async fn runs(&self, blocks: Range<u64>) -> Result<Vec<(Range<u64>, State)>, ExportError> {
        match self.overlay {
            Some(_) => self.with_overlay(|overlay| overlay.runs(blocks)).await,
            None => Ok(vec![(blocks, State::Backup)]),
        }
    }

    async fn fetch(&self, blocks: Range<u64>) -> Result<Vec<u8>, ExportError> {
        let _turn = self.fetches.acquire().await;
        let range = BlockRange { start: Lba(blocks.start), count: blocks.end - blocks.start };
        self.reader.read(range).await.map_err(|cause| self.unreadable(&cause))
    }

    async fn read(&self, bytes: Range<u64>) -> Result<Vec<ReadPiece>, ExportError> {
        let mut reads = Vec::new();
        for (run, state) in self.runs(blocks_of(&bytes)).await? {
            let starts = run.clone().step_by(FETCH_BLOCKS as usize);
            reads.extend(starts.map(|start| self.read_run(start..run.end.min(start + FETCH_BLOCKS), state, &bytes)));
        }
        stream::iter(reads).buffered(FETCHES_AT_ONCE).try_collect().await
    }

    /// The part of `blocks` that lies in `bytes`.
    async fn read_run(&self, blocks: Range<u64>, state: State, bytes: &Range<u64>) -> Result<ReadPiece, ExportError> {
        let first = blocks.start * BLOCK_BYTES;
        let wanted = bytes.start.saturating_sub(first)..bytes.end.min(blocks.end * BLOCK_BYTES) - first;
        let content = match state {
            State::Zero => return Ok(ReadPiece::Hole(wanted.end - wanted.start)),
            State::Written => self.with_overlay(|overlay| overlay.read(blocks)).await?,
            State::Backup => self.fetch(blocks).await?,
        };
        Ok(ReadPiece::Data(Buf::copied(&content[wanted.start as usize..wanted.end as usize])))
    }

    /// The backup's content of the blocks that a change covers in part, unless the overlay has replaced it.
    async fn edges(&self, bytes: Range<u64>) -> Result<Vec<(u64, Vec<u8>)>, ExportError> {
        let mut edges = Vec::new();
        for block in partial_blocks(bytes) {
            if self.runs(block..block + 1).await?[0].1 == State::Backup {
                edges.push((block, self.fetch(block..block + 1).await?));
            }
        }
        Ok(edges)
    }

    /// Describes the first run of the overlay, by the backup if it is not changed.
    async fn status(&self, bytes: Range<u64>, extents_max: usize) -> Result<Vec<StatusExtent>, ExportError> {
        let blocks = blocks_of(&bytes);
        let runs = self.runs(blocks.start..blocks.end.min(blocks.start + STATUS_BLOCKS)).await?;
        let (run, state) = runs.into_iter().next().ok_or(ExportError::Invalid)?;
        // The block at which each extent ends, and whether it is a hole.
        let ends = if state == State::Backup {
            let data = self.reader.data(Lba(run.start), extents_max.min(STATUS_RANGES)).await;
            let (ranges, until) = data.map_err(|cause| self.unreadable(&cause))?;
            ranges.iter().flat_map(|it| [(it.start.0, true), (it.end().0, false)]).chain([(until.0, true)]).collect()
        } else {
            vec![(run.end, state == State::Zero)]
        };
        let mut at = bytes.start;
        let extent = |(end, hole): (u64, bool)| {
            let end = (end.min(run.end) * BLOCK_BYTES).clamp(at, bytes.end);
            StatusExtent { length: end - std::mem::replace(&mut at, end), hole, zero: hole }
        };
        Ok(ends.into_iter().map(extent).filter(|extent| extent.length > 0).take(extents_max).collect())
    }
}

fn blocks_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

/// The only export, under the name of its volume and as the default one.
pub struct Served {
    disk: Arc<Disk>,
    multi_conn: bool,
}

impl Served {
    pub fn new(disk: Disk) -> Self {
        Self { disk: Arc::new(disk), multi_conn: false }
    }

    fn find(&self, name: &str, transport: Transport) -> Option<Self> {
        let is_known = name.is_empty() || name == self.disk.reader.backup().name;
        is_known.then(|| Self { disk: Arc::clone(&self.disk), multi_conn: transport.multi_conn() })
    }
}

impl Exports for Served {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        let ExportInfo { name, description, .. } = Export::info(self);
        Box::pin(ready(vec![(name, description)]))
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        Box::pin(ready(self.find(name, transport).map(|export| Export::info(&export))))
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        let export = self.find(name, transport).map(|export| Arc::new(export) as Arc<dyn Export>);
        Box::pin(ready(export.ok_or(OpenError::NotFound)))
    }
}

impl Export for Served {
    fn key(&self) -> String {
        self.disk.reader.backup().id.to_string()
    }

    /// A test boot may follow a journal replay whose client is still connected.
    fn is_shared(&self) -> bool {
        true
    }

    fn info(&self) -> ExportInfo {
        let backup = self.disk.reader.backup();
        ExportInfo {
            name: backup.name.clone(),
            description: format!("backup {}", backup.id),
            size: backup.bytes,
            block_min: 1,
            block_preferred: BLOCK_BYTES as u32,
            payload_max: PAYLOAD_BYTES_MAX,
            read_only: self.disk.overlay.is_none(),
            multi_conn: self.multi_conn,
            others: Arc::default(),
        }
    }

    fn read(&self, offset: u64, length: u32) -> BoxFuture<'static, Result<Vec<ReadPiece>, ExportError>> {
        let disk = Arc::clone(&self.disk);
        Box::pin(async move { disk.read(offset..offset + u64::from(length)).await })
    }

    fn write(&self, offset: u64, data: Buf, _fua: bool) -> BoxFuture<'static, Result<(), ExportError>> {
        let disk = Arc::clone(&self.disk);
        Box::pin(async move {
            let edges = disk.edges(offset..offset + data.len() as u64).await?;
            disk.with_overlay(move |overlay| overlay.write(offset, &data, &edges)).await
        })
    }

    /// Nothing outlasts the process.
    fn flush(&self) -> BoxFuture<'static, Result<(), ExportError>> {
        Box::pin(ready(Ok(())))
    }

    /// NBD lets a server ignore a trim.
    fn trim(&self, _offset: u64, _length: u64, _fua: bool) -> BoxFuture<'static, Result<(), ExportError>> {
        Box::pin(ready(Ok(())))
    }

    fn zero(&self, offset: u64, length: u64, _fua: bool) -> BoxFuture<'static, Result<(), ExportError>> {
        let disk = Arc::clone(&self.disk);
        Box::pin(async move {
            let edges = disk.edges(offset..offset + length).await?;
            disk.with_overlay(move |overlay| overlay.zero(offset..offset + length, &edges)).await
        })
    }

    fn status(
        &self,
        offset: u64,
        length: u64,
        extents_max: usize,
    ) -> BoxFuture<'static, Result<Vec<StatusExtent>, ExportError>> {
        let disk = Arc::clone(&self.disk);
        Box::pin(async move { disk.status(offset..offset + length, extents_max).await })
    }
}
