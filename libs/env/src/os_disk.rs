//! Disks of the operating system: a file or a raw block device under O_DIRECT.
//!
//! An [`IoDriver`] (one per process) runs the requests of all its disks: through an io_uring ring for each worker, or where that is
//! forbidden or would block, through threads for each disk. Bound: the callers' own admission; at most 1024 requests of a ring
//! are in the kernel, the others wait in its list.
#![allow(unsafe_code)]

mod file;
mod request;
#[cfg(any(test, feature = "faults"))]
mod witness;
mod write_cache;

pub(crate) use file::DiskFile;
pub use file::DiskOptions;
pub(crate) use request::{Next, Request, Step};
#[cfg(any(test, feature = "faults"))]
pub use witness::{Call, Witness};

use crate::buf::{Buf, BufMut, BufPool};
use crate::disk::{Disk, Geometry, IoFuture, ready};
use crate::exit_monitor::as_disk_thread;
use crate::runtime::Env;
use crate::threads::Threads;
use crate::uring::Uring;
use crate::workers::Work;
use request::Body;
use std::io;
use std::sync::{Arc, OnceLock};

/// How requests reach the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// io_uring where the kernel allows it, else threads (with one warning). `XSAN_IO_BACKEND` (`uring`, `threads`)
    /// decides instead if it is set.
    #[default]
    Auto,
    /// io_uring or an error.
    Uring,
    /// Threads that read and write, separate ones for each disk.
    Threads,
}

/// Runs the requests of all disks opened through it; cheap to clone. It ends when the last clone and the last disk are gone.
#[derive(Clone)]
pub struct IoDriver {
    engines: Arc<Engines>,
}

struct Engines {
    env: Env,
    pool: BufPool,
    /// Used wherever a worker has no ring. `None`: each disk has threads instead.
    common: Option<Engine>,
    /// Each is started by its worker at the first use. Empty without `common`.
    rings: Box<[OnceLock<Engine>]>,
}

impl Engines {
    fn for_disk(&self, file: &DiskFile) -> io::Result<Engine> {
        match self.local().or(self.common.as_ref()).filter(|_| !file.blocks_rings) {
            Some(ring) => Ok(ring.clone()),
            None => Ok(Engine::Threads(Threads::start()?)),
        }
    }

    /// The ring of the worker that calls.
    fn local(&self) -> Option<&Engine> {
        let (common, worker) = (self.common.as_ref()?, self.env.current_worker()?);
        Some(self.rings.get(worker)?.get_or_init(|| match Uring::start(&self.env, &self.pool) {
            Ok(ring) => Engine::Uring(ring),
            Err(error) => {
                tracing::warn!(worker, %error, "cannot create a worker's io_uring ring; it uses the common one, which is slower");
                common.clone()
            }
        }))
    }
}

#[derive(Clone)]
pub(crate) enum Engine {
    Uring(Uring),
    Threads(Threads),
}

impl IoDriver {
    /// Starts a driver; to be called inside the tokio runtime that `env` stands for. The arena of `pool` is registered
    /// with the kernel if the memlock limit allows it (else one warning, and a little more CPU per request).
    ///
    /// # Errors
    /// When the wanted backend cannot be had.
    pub fn start(env: &Env, pool: &BufPool, backend: Backend) -> io::Result<Self> {
        let common = match forced(backend, std::env::var("XSAN_IO_BACKEND").ok().as_deref())? {
            Backend::Threads => None,
            Backend::Uring => Some(Engine::Uring(Uring::start(env, pool)?)),
            Backend::Auto => match Uring::start(env, pool) {
                Ok(uring) => Some(Engine::Uring(uring)),
                Err(error) => {
                    tracing::warn!(%error, "io_uring is unavailable; disk I/O uses a thread pool, which needs more CPU");
                    None
                }
            },
        };
        let rings = if common.is_some() { env.workers() } else { 0 };
        let rings = (0..rings).map(|_| OnceLock::new()).collect();
        let engines = Engines { env: env.clone(), pool: pool.clone(), common, rings };
        Ok(Self { engines: Arc::new(engines) })
    }

    /// `uring` or `threads`.
    pub fn backend(&self) -> &'static str {
        if self.engines.common.is_some() { "uring" } else { "threads" }
    }

    /// Opens a disk for this process alone.
    ///
    /// # Errors
    /// `ResourceBusy` when another process (or another handle of this one) has it, `NotFound` without `create_bytes`,
    /// and those of the operating system.
    pub async fn open_disk(&self, options: DiskOptions) -> io::Result<Arc<dyn Disk>> {
        #[cfg(any(test, feature = "faults"))]
        let path = options.path.clone();
        let file = DiskFile::open(&self.engines.env, options).await?;
        let disk = self.assign(file).await?;
        #[cfg(any(test, feature = "faults"))]
        if let Some(faults) = crate::faults::Faults::of_process() {
            return crate::faults::HeldDisk::open(&self.engines.env, faults, disk, &path).await;
        }
        Ok(disk)
    }

    /// As [`IoDriver::open_disk`], without faults that are made; `witness` is told of every system call that changes the disk.
    ///
    /// # Errors
    /// As [`IoDriver::open_disk`].
    #[cfg(any(test, feature = "faults"))]
    pub async fn open_witnessed(&self, options: DiskOptions, witness: Arc<dyn Witness>) -> io::Result<Arc<dyn Disk>> {
        let mut file = DiskFile::open(&self.engines.env, options).await?;
        file.witness = Some(witness);
        self.assign(file).await
    }

    /// Assigns an open file to a worker.
    async fn assign(&self, file: DiskFile) -> io::Result<Arc<dyn Disk>> {
        if let Some(cache) = &file.write_cache {
            cache.follow(&self.engines.env);
        }
        let (env, engines) = (self.engines.env.assign_near(Work::Disk, file.numa_node), Arc::clone(&self.engines));
        let (assigned, file) = env.run("disk ring", async move { (engines.for_disk(&file), file) }).await;
        Ok(Arc::new(OsDisk { env, file: Arc::new(file), engines: Arc::clone(&self.engines), assigned: assigned? }))
    }
}

/// The backend to use, given the value of `XSAN_IO_BACKEND`.
fn forced(backend: Backend, variable: Option<&str>) -> io::Result<Backend> {
    match (backend, variable) {
        (Backend::Auto, Some("uring")) => Ok(Backend::Uring),
        (Backend::Auto, Some("threads")) => Ok(Backend::Threads),
        (Backend::Auto, Some(other)) if !other.is_empty() => {
            let text = format!("XSAN_IO_BACKEND is {other:?}, not `uring` or `threads`");
            Err(io::Error::new(io::ErrorKind::InvalidInput, text))
        }
        (backend, _) => Ok(backend),
    }
}

/// An opened disk.
struct OsDisk {
    env: Env,
    file: Arc<DiskFile>,
    engines: Arc<Engines>,
    /// Its threads, or the ring for callers that have none.
    assigned: Engine,
}

impl OsDisk {
    fn start(&self, offset: u64, bytes: u64, body: Body) -> Arc<Request> {
        let request = Request::new(&self.file, offset, bytes, body);
        let engine = match &self.assigned {
            Engine::Uring(_) => self.engines.local().unwrap_or(&self.assigned),
            threads => threads,
        };
        match engine {
            Engine::Uring(uring) => uring.submit(Arc::clone(&request)),
            Engine::Threads(threads) => threads.submit(Arc::clone(&request)),
        }
        request
    }

    fn write_body(&self, offset: u64, bytes: u64, body: Body) -> IoFuture<()> {
        if let Err(error) = self.file.check_poison() {
            return ready(Err(error));
        }
        self.start(offset, bytes, body).done()
    }
}

impl Disk for OsDisk {
    fn geometry(&self) -> Geometry {
        self.file.geometry
    }

    fn physical_sector(&self) -> u32 {
        self.file.physical_sector
    }

    fn is_write_through(&self) -> bool {
        self.file.write_cache.as_ref().is_some_and(|cache| cache.is_write_through())
    }

    fn announce_change(&self) {
        let (env, file) = (self.env.clone(), Arc::clone(&self.file));
        drop(self.env.spawn("announce a change", async move {
            env.blocking(move || as_disk_thread(|| file.announce_change())).await;
        }));
    }

    fn attachment(&self) -> u64 {
        self.file.attachment
    }

    fn read(&self, offset: u64, into: BufMut) -> IoFuture<BufMut> {
        let bytes = into.len() as u64;
        if let Err(error) = self.file.geometry.check("read", offset, bytes, std::iter::once(&*into)) {
            return ready(Err(error));
        }
        self.start(offset, bytes, Body::Read(into)).filled()
    }

    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        let bytes = data.len() as u64;
        if let Err(error) = self.file.geometry.check("write", offset, bytes, std::iter::once(&*data)) {
            return ready(Err(error));
        }
        self.write_body(offset, bytes, Body::Write(data))
    }

    fn write_vectored(&self, offset: u64, mut data: Vec<Buf>) -> IoFuture<()> {
        let bytes = data.iter().map(|piece| piece.len() as u64).sum();
        if let Err(error) = self.file.geometry.check("write", offset, bytes, data.iter().map(|piece| &**piece)) {
            return ready(Err(error));
        }
        let body = if data.len() == 1 { Body::Write(data.swap_remove(0)) } else { Body::Gather(data) };
        self.write_body(offset, bytes, body)
    }

    fn flush(&self) -> IoFuture<()> {
        if !self.is_write_through() || self.file.check_poison().is_err() {
            return self.write_body(0, 0, Body::Flush);
        }
        // The kernel completes it without the disk, whereas a ring would pass it to a thread. If the cache was just turned on, this
        // blocks for a real flush.
        let request = Request::new(&self.file, 0, 0, Body::Flush);
        // SAFETY: no engine has the request.
        unsafe { request.run_blocking() };
        request.done()
    }

    fn discard(&self, offset: u64, bytes: u64) -> IoFuture<()> {
        if let Err(error) = self.file.geometry.check("discard", offset, bytes, std::iter::empty()) {
            return ready(Err(error));
        }
        if let Err(error) = self.file.check_poison() {
            return ready(Err(error));
        }
        let request = Request::new(&self.file, offset, bytes, Body::Discard);
        let (env, work) = (self.env.clone(), Arc::clone(&request));
        // The ring has no call for devices, and it may take long.
        drop(self.env.spawn("discard", async move {
            // SAFETY: no engine has the request.
            env.blocking(move || as_disk_thread(|| unsafe { work.run_blocking() })).await;
        }));
        request.done()
    }
}

#[cfg(test)]
mod tests;
