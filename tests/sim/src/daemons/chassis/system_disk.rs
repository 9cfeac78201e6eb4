//! A system disk that fails for a while, under the directories and shard indexes that it holds.

use crate::disk::EIO;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use xsan_env::file::MemoryDirectory;
use xsan_env::runtime::BoxFuture;
use xsan_env::scratch::Scratch;
use xsan_env::{AppendFile, Directory};
use xsan_node::format::ShardEntry;
use xsan_node::shard_index::{IndexError, IndexResult};
use xsan_node::{LogPosition, ShardIndex};
use xsan_types::{ShardId, VolumeId};

const ENOSPC: i32 = 28;

type Pending<'a, T> = BoxFuture<'a, io::Result<T>>;
type Page = IndexResult<Vec<(ShardId, ShardEntry)>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::daemons) enum SystemFault {
    Full,
    /// Reads still succeed, as from the page cache.
    WritesFail,
    AllFails,
    /// Writes of files wait until the fault ends. The calls of a shard index cannot wait here, so they succeed.
    Hangs,
}

/// Clones share it.
#[derive(Clone, Default)]
pub(in crate::daemons) struct SystemDisk(watch::Sender<Option<SystemFault>>);

impl SystemDisk {
    pub fn set_fault(&self, fault: Option<SystemFault>) {
        self.0.send_replace(fault);
    }

    fn fault(&self) -> Option<SystemFault> {
        *self.0.borrow()
    }

    /// The end of a write, which has its effect first.
    fn complete<'a>(&self, write: Pending<'a, ()>) -> Pending<'a, ()> {
        let mut fault = self.0.subscribe();
        Box::pin(async move {
            let written = write.await;
            fault.wait_for(|fault| *fault != Some(SystemFault::Hangs)).await.ok();
            written
        })
    }

    pub(super) fn check_write(&self) -> io::Result<()> {
        let errors = self.fault().filter(|fault| *fault != SystemFault::Hangs);
        let errno = errors.map(|fault| if fault == SystemFault::Full { ENOSPC } else { EIO });
        errno.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
    }

    pub(super) fn check_read(&self) -> io::Result<()> {
        if self.fault() == Some(SystemFault::AllFails) { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }

    fn holding<T>(&self, inner: T) -> Stored<T> {
        Stored { inner, disk: self.clone(), is_poisoned: false.into() }
    }

    pub fn directory(&self, files: MemoryDirectory) -> impl Directory + use<> {
        self.holding(files)
    }

    pub(super) fn index(&self, index: Arc<dyn ShardIndex>) -> Box<dyn ShardIndex> {
        Box::new(self.holding(index))
    }
}

/// A directory, an open file or an open index.
struct Stored<T> {
    inner: T,
    disk: SystemDisk,
    is_poisoned: AtomicBool,
}

impl<T> Stored<T> {
    /// Checks a write whose failure makes all later ones fail, until this is opened again.
    fn check_or_poison(&self) -> io::Result<()> {
        self.disk.check_write().inspect_err(|_| self.is_poisoned.store(true, Ordering::Relaxed))?;
        if self.is_poisoned.load(Ordering::Relaxed) { Err(io::Error::other("an earlier write failed")) } else { Ok(()) }
    }
}

fn after<'a, T: 'a>(check: io::Result<()>, start: impl FnOnce() -> Pending<'a, T>) -> Pending<'a, T> {
    match check {
        Ok(()) => start(),
        Err(error) => Box::pin(async { Err(error) }),
    }
}

impl Directory for Stored<MemoryDirectory> {
    fn read(&self, name: &str) -> Pending<'static, Option<Vec<u8>>> {
        after(self.disk.check_read(), || self.inner.read(name))
    }
    fn replace_atomic(&self, name: &str, bytes: Vec<u8>) -> Pending<'static, ()> {
        self.disk.complete(after(self.disk.check_write(), || self.inner.replace_atomic(name, bytes)))
    }
    fn append(&self, name: &str) -> Pending<'static, Box<dyn AppendFile>> {
        let (file, disk) = (after(self.disk.check_read(), || self.inner.append(name)), self.disk.clone());
        Box::pin(async move { Ok(Box::new(disk.holding(file.await?)) as _) })
    }
    fn remove(&self, name: &str) -> Pending<'static, ()> {
        after(self.disk.check_write(), || self.inner.remove(name))
    }
}

impl AppendFile for Stored<Box<dyn AppendFile>> {
    fn append(&mut self, bytes: Vec<u8>) -> Pending<'_, ()> {
        // The page cache takes it, and the sync fails.
        let is_cached = self.disk.fault() == Some(SystemFault::WritesFail);
        after(if is_cached { Ok(()) } else { self.disk.check_write() }, || self.inner.append(bytes))
    }
    fn sync(&mut self) -> Pending<'_, ()> {
        // What was appended has its space.
        let is_full = self.disk.fault() == Some(SystemFault::Full);
        self.disk.complete(after(if is_full { Ok(()) } else { self.check_or_poison() }, || self.inner.sync()))
    }
    fn truncate(&mut self, bytes: u64) -> Pending<'_, ()> {
        after(self.disk.check_read(), || self.inner.truncate(bytes))
    }
    fn bytes(&self) -> u64 {
        self.inner.bytes()
    }
}

impl Stored<Arc<dyn ShardIndex>> {
    fn readable(&self) -> IndexResult<&dyn ShardIndex> {
        self.disk.check_read().map(|()| &*self.inner).map_err(|error| IndexError::Engine(error.into()))
    }

    fn writable(&self) -> IndexResult<&dyn ShardIndex> {
        self.check_or_poison().map(|()| &*self.inner).map_err(|_| IndexError::Stopped)
    }
}

impl ShardIndex for Stored<Arc<dyn ShardIndex>> {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        self.readable()?.get(shard)
    }
    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        self.writable()?.put(shard, entry)
    }
    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        self.writable()?.remove(shards)
    }
    fn page(&self, after: Option<ShardId>, limit: usize) -> Page {
        self.readable()?.page(after, limit)
    }
    fn volume_page(&self, volume: VolumeId, after: Option<ShardId>, limit: usize) -> Page {
        self.readable()?.volume_page(volume, after, limit)
    }
    fn persist(&self) -> IndexResult<()> {
        self.writable()?.persist()
    }
    fn is_new(&self) -> bool {
        self.inner.is_new()
    }
    fn filled(&self) -> IndexResult<()> {
        self.writable()?.filled()
    }
    fn log_position(&self) -> IndexResult<LogPosition> {
        self.readable()?.log_position()
    }
    fn complete_epoch(&self) -> IndexResult<u64> {
        self.readable()?.complete_epoch()
    }
    fn set_complete_epoch(&self, epoch: u64) -> IndexResult<()> {
        self.writable()?.set_complete_epoch(epoch)
    }
    fn set_log_position(&self, position: LogPosition) -> IndexResult<()> {
        self.writable()?.set_log_position(position)
    }
    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        self.readable()?.free_map()
    }
    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        self.writable()?.set_free_map(bytes)
    }
    fn free_map_threshold(&self) -> u64 {
        self.inner.free_map_threshold()
    }
    fn watermarks(&self) -> Arc<Scratch> {
        self.inner.watermarks()
    }
}
