//! A data disk as the kernel presents it: a path, a kernel device that one descriptor locks, and errors that pass.

use super::lock;
use crate::disk::{EIO, HostStorage};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use xsan_env::disk::{Geometry, IoFuture};
use xsan_env::memory::{Keep, MemoryDisk, Operation};
use xsan_env::{Buf, BufMut, Disk};
use xsan_node::format::{SUPERBLOCK_BYTES, Superblock};
use xsan_types::DeviceId;

pub(in crate::daemons) struct Bay {
    pub storage: HostStorage,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    path: PathBuf,
    is_detached: bool,
    attachment: u64,
    /// The descriptors of earlier generations belong to a dead process or kernel device.
    generation: u64,
    holder: Weak<Descriptor>,
    failing: Option<Operation>,
    /// What the next failed request leaves of the cache.
    cache_loss: Option<Keep>,
}

impl Bay {
    pub(super) fn new(storage: HostStorage, path: PathBuf) -> Arc<Self> {
        Arc::new(Self { storage, state: Mutex::new(State { path, ..State::default() }) })
    }

    /// The device that the disk is formatted as.
    pub fn device(&self) -> DeviceId {
        self.label().expect("a formatted disk")
    }

    fn label(&self) -> Option<DeviceId> {
        Superblock::decode(&self.storage.medium().peek(0, SUPERBLOCK_BYTES)).ok().map(|block| block.device)
    }

    /// Whether udev would name it after this device.
    pub(super) fn shows(&self, device: DeviceId) -> bool {
        !lock(&self.state).is_detached && self.label() == Some(device)
    }

    pub fn path(&self) -> PathBuf {
        lock(&self.state).path.clone()
    }

    /// Requests of this kind fail until [`Bay::repair`].
    pub fn fail(&self, operation: Operation, cache_loss: Option<Keep>) {
        let mut state = lock(&self.state);
        (state.failing, state.cache_loss) = (Some(operation), cache_loss);
    }

    /// The disk vanishes. After [`Bay::repair`] it is another kernel device, at `path`.
    pub fn detach(&self, path: PathBuf, cache_loss: Option<Keep>) {
        self.revoke_descriptors();
        self.storage.medium().power_off(cache_loss.unwrap_or(Keep::All));
        let mut state = lock(&self.state);
        (state.is_detached, state.path, state.attachment) = (true, path, state.attachment + 1);
    }

    pub fn repair(&self) {
        let mut state = lock(&self.state);
        (state.failing, state.cache_loss, state.is_detached) = (None, None, false);
    }

    pub(super) fn revoke_descriptors(&self) {
        let mut state = lock(&self.state);
        (state.generation, state.holder) = (state.generation + 1, Weak::new());
    }

    pub(super) fn open(self: &Arc<Self>, is_exclusive: bool) -> io::Result<Arc<dyn Disk>> {
        let mut state = lock(&self.state);
        if state.is_detached {
            return Err(io::ErrorKind::NotFound.into());
        }
        if is_exclusive && state.holder.strong_count() > 0 {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let State { attachment, generation, .. } = *state;
        let (bay, medium) = (Arc::clone(self), self.storage.medium());
        let descriptor = Arc::new(Descriptor { bay, medium, attachment, generation, is_poisoned: false.into() });
        if is_exclusive {
            state.holder = Arc::downgrade(&descriptor);
        }
        Ok(descriptor)
    }
}

struct Descriptor {
    bay: Arc<Bay>,
    medium: MemoryDisk,
    attachment: u64,
    generation: u64,
    /// A flush has failed (P4).
    is_poisoned: AtomicBool,
}

impl Descriptor {
    fn start<T: 'static>(&self, operation: Operation, start: impl FnOnce(&MemoryDisk) -> IoFuture<T>) -> IoFuture<T> {
        let mut state = lock(&self.bay.state);
        let is_poisoned = operation != Operation::Read && self.is_poisoned.load(Ordering::Relaxed);
        let fails = state.failing.is_some_and(|failing| failing == operation || failing == Operation::Any);
        if !fails && !is_poisoned && state.generation == self.generation {
            return start(&self.medium);
        }
        if let Some(keep) = state.cache_loss.take() {
            self.medium.power_off(keep);
        }
        self.is_poisoned.fetch_or(operation == Operation::Flush, Ordering::Relaxed);
        Box::pin(async { Err(io::Error::from_raw_os_error(EIO)) })
    }
}

impl Disk for Descriptor {
    fn geometry(&self) -> Geometry {
        self.medium.geometry()
    }
    fn attachment(&self) -> u64 {
        self.attachment
    }
    fn is_write_through(&self) -> bool {
        self.medium.is_write_through()
    }
    fn read(&self, offset: u64, into: BufMut) -> IoFuture<BufMut> {
        self.start(Operation::Read, |medium| medium.read(offset, into))
    }
    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        self.write_vectored(offset, vec![data])
    }
    fn write_vectored(&self, offset: u64, data: Vec<Buf>) -> IoFuture<()> {
        self.start(Operation::Write, |medium| medium.write_vectored(offset, data))
    }
    fn flush(&self) -> IoFuture<()> {
        self.start(Operation::Flush, Disk::flush)
    }
    fn discard(&self, offset: u64, bytes: u64) -> IoFuture<()> {
        self.start(Operation::Discard, |medium| medium.discard(offset, bytes))
    }
}
