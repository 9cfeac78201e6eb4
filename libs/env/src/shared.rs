//! What processes of one host share beside sockets: events, and memory that has a file.

use rustix::event::EventfdFlags;
use rustix::fs::{MemfdFlags, OFlags, SealFlags};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory};

/// Sets `O_NONBLOCK`: the process that created the file may have left it blocking.
fn never_wait(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fcntl_setfl(file, rustix::fs::fcntl_getfl(file)? | OFlags::NONBLOCK)?)
}

/// Another process tells by it that something happened (eventfd).
#[derive(Debug)]
pub struct Event(AsyncFd<File>);

impl Event {
    /// From what the other process sent.
    ///
    /// # Errors
    /// It is no such file.
    #[allow(unsafe_code)]
    pub fn new(SharedFile(file): SharedFile) -> io::Result<Self> {
        never_wait(&file)?;
        // SAFETY: the file is the registration's own, and stays open as long.
        Ok(Self(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?))
    }

    /// Lets the caller's runtime watch it from now on.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn register_here(self) -> io::Result<Self> {
        Self::new(SharedFile(self.0.into_inner()))
    }

    /// Ready once for all that happened since the last time.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn poll_happened(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.0.poll_read_ready(context))?;
            // Else somebody else has taken it.
            if let Ok(read) = guard.try_io(|file| file.get_ref().read(&mut [0; 8])) {
                return Poll::Ready(read.map(drop));
            }
        }
    }
}

/// The other way round: wakes another process.
#[derive(Debug)]
pub struct Signal(File);

impl Signal {
    /// From what the other process sent.
    ///
    /// # Errors
    /// It is no open file.
    pub fn new(SharedFile(file): SharedFile) -> io::Result<Self> {
        never_wait(&file)?;
        Ok(Self(file))
    }

    /// Something happened. A process that has not looked for very long is told already.
    pub fn notify(&self) {
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }
}

/// A file that another process has, too.
#[derive(Debug)]
pub struct SharedFile(pub(crate) File);

impl SharedFile {
    /// A new event: for [`Event`] on one side, and for [`Signal`] on the other.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn event() -> io::Result<Self> {
        Ok(Self(rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?.into()))
    }

    /// Memory without a place in a file system. Its size never changes.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn memory(name: &CStr, bytes: u64) -> io::Result<Self> {
        let file = File::from(rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len(bytes)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(Self(file))
    }

    /// The same file once more.
    ///
    /// # Errors
    /// No descriptor is free.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Whether it can never become shorter. Else who reads memory that it had would be ended by the kernel.
    pub fn cannot_shrink(&self) -> bool {
        rustix::fs::fcntl_get_seals(&self.0).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
    }

    /// Maps a part of it.
    ///
    /// # Errors
    /// It may shrink, or is too short; those of the operating system.
    pub fn map(self, offset: u64, bytes: u64) -> io::Result<SharedMemory> {
        let invalid = |text| io::Error::new(io::ErrorKind::InvalidInput, text);
        if !self.cannot_shrink() {
            return Err(invalid("shared memory must be a memfd that is sealed against shrinking"));
        }
        // The kernel maps pages beyond the end of a file, and raises SIGBUS when they are accessed.
        let length = self.0.metadata()?.len();
        if offset.checked_add(bytes).is_none_or(|end| end > length) {
            return Err(invalid("the memory region extends beyond the end of its file"));
        }
        let bytes = usize::try_from(bytes).map_err(|_| invalid("the memory region is too large"))?;
        let mapped = MmapRegion::from_file(FileOffset::new(self.0, offset), bytes);
        mapped.map(SharedMemory).map_err(io::Error::other)
    }
}

/// Memory that another process changes at any moment: whatever is read of it is copied first.
#[derive(Debug)]
pub struct SharedMemory(MmapRegion<()>);

impl SharedMemory {
    /// Bytes of it.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Copies what is there.
    ///
    /// # Errors
    /// It ends before.
    pub fn read(&self, at: usize, into: &mut [u8]) -> io::Result<()> {
        self.0.as_volatile_slice().read_slice(into, at).map_err(io::Error::other)
    }

    /// Puts these bytes there.
    ///
    /// # Errors
    /// It ends before.
    pub fn write(&self, at: usize, from: &[u8]) -> io::Result<()> {
        self.0.as_volatile_slice().write_slice(from, at).map_err(io::Error::other)
    }

    /// A number that the other process changes. What it wrote before that is seen, too.
    ///
    /// # Errors
    /// It ends before, or the place is odd.
    pub fn load(&self, at: usize) -> io::Result<u16> {
        self.0.as_volatile_slice().load(at, Ordering::Acquire).map_err(io::Error::other)
    }

    /// The other way round.
    ///
    /// # Errors
    /// As there.
    pub fn store(&self, at: usize, value: u16) -> io::Result<()> {
        self.0.as_volatile_slice().store(value, at, Ordering::Release).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test]
    async fn what_happened_is_told_once_however_often_it_happened() {
        let file = SharedFile::event().expect("an event");
        let (signal, event) =
            (Signal::new(file.try_clone().expect("a copy")).expect("one"), Event::new(file).expect("one"));
        signal.notify();
        signal.notify();
        poll_fn(|context| event.poll_happened(context)).await.expect("told");
        let waits = poll_fn(|context| Poll::Ready(event.poll_happened(context).is_pending())).await;
        assert!(waits, "told twice");
    }

    #[test]
    fn a_file_that_may_shrink_is_told_from_one_that_cannot() {
        let sealed = SharedFile::memory(c"test", 4096).expect("a file");
        assert!(sealed.cannot_shrink() && sealed.0.set_len(0).is_err());
        assert!(sealed.map(0, 4096).is_ok());
        let other = SharedFile(File::open("/dev/zero").expect("there"));
        assert!(other.map(0, 4096).is_err());
    }

    #[test]
    fn a_region_that_extends_beyond_its_file_is_refused() {
        let map = |offset, bytes| SharedFile::memory(c"test", 8192).expect("a file").map(offset, bytes);
        assert!(map(4096, 4096).is_ok());
        for (offset, bytes) in [(0, 8193), (4096, 8192), (8192, 4096), (4096, u64::MAX)] {
            assert_eq!(map(offset, bytes).expect_err("too long").kind(), io::ErrorKind::InvalidInput);
        }
    }
}
