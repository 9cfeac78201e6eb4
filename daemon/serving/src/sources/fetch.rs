//! One attached volume that has unfetched blocks: its reads of the source, and the task that copies the rest.

use super::link::{Link, REOPEN_AFTER};
use super::{Sources, copy};
use crate::volumes::Attached;
use lsm_block::VolumeError;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use xsan_api::{SourceError, SourceFault};
use xsan_env::runtime::AbortOnDrop;
use xsan_env::{Buf, Moment, Mutex};
use xsan_types::BLOCK_BYTES;

/// The copy ends so long after the last request of its job.
const COPY_FOR: Duration = Duration::from_secs(10);
/// How long a read tries an unreachable source, as it does offline data. The gateway then repeats it, unless its client has a time limit.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// The blocks of guests' reads that may wait to be stored: 16 MiB. Further ones are left to the copy.
const STORING_BLOCKS_MAX: usize = 4096;

/// What the owner of a volume knows of its copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FetchState {
    /// The bytes of the address range that may still be unfetched.
    pub left_bytes: u64,
    /// Why they are not being copied, or not all of them.
    pub obstacle: Option<String>,
    /// The source has changed while it was being read, so the volume may have some of its new content.
    pub has_changed: bool,
    /// A registered checkpoint has no unfetched block.
    pub is_done: bool,
}

/// The running copy.
struct Task {
    link: Arc<Link>,
    until: Moment,
    _handle: AbortOnDrop,
}

pub(super) struct Fetch {
    sources: Weak<Sources>,
    attached: Weak<Attached>,
    progress: Arc<copy::Progress>,
    task: Mutex<Option<Task>>,
    /// The job has paused the copy.
    is_paused: Mutex<bool>,
    storing: Arc<Semaphore>,
}

impl Fetch {
    pub fn connect(sources: Weak<Sources>, attached: &Arc<Attached>) -> Arc<Self> {
        let bounds = attached.volume.unfetched_bounds();
        let state = FetchState { left_bytes: (bounds.end - bounds.start) * BLOCK_BYTES, ..FetchState::default() };
        let this = Arc::new(Self {
            sources,
            attached: Arc::downgrade(attached),
            progress: Arc::new(copy::Progress { state: Mutex::new(state), guest_at: Mutex::new(attached.env.now()) }),
            task: Mutex::default(),
            is_paused: Mutex::default(),
            storing: Arc::new(Semaphore::new(STORING_BLOCKS_MAX)),
        });
        let reader = Arc::clone(&this);
        attached.volume.set_source(Box::new(move |blocks| Box::pin(Arc::clone(&reader).read(blocks))));
        this
    }

    pub fn is_of(&self, attached: &Arc<Attached>) -> bool {
        std::ptr::eq(self.attached.as_ptr(), Arc::as_ptr(attached))
    }

    /// The volume keeps this until it is detached, but must not keep the source open.
    pub fn close(&self) {
        drop(self.task.lock().take());
    }

    fn link(&self, attached: &Attached) -> Result<Arc<Link>, SourceError> {
        let sources = self.sources.upgrade().ok_or_else(|| SourceFault::Unreachable.because("the daemon is stopping"));
        sources?.link_of(attached.id)
    }

    /// A guest's read.
    async fn read(self: Arc<Self>, blocks: Range<u64>) -> Result<Buf, VolumeError> {
        let attached = self.attached.upgrade().ok_or(VolumeError::Closed)?;
        let (env, began) = (&attached.env, attached.env.now());
        let data = loop {
            *self.progress.guest_at.lock() = env.now();
            // An admin may move the source or give it up meanwhile.
            let error = match async { self.link(&attached)?.read(blocks.clone()).await }.await {
                Ok(bytes) => break Buf::copied(&bytes),
                Err(error) => error,
            };
            let may_return = error.fault == SourceFault::Unreachable;
            if !may_return || env.now().since(began) >= RETRY_FOR {
                return Err(VolumeError::Source { reason: error.error.message, may_return });
            }
            if env.timeout(REOPEN_AFTER, attached.volume.stopped()).await.is_some() {
                return Err(VolumeError::Closed);
            }
        };
        let permit = Arc::clone(&self.storing).try_acquire_many_owned((blocks.end - blocks.start) as u32);
        if let Some(permit) = permit.ok().filter(|_| !*self.is_paused.lock() && !attached.waits_for_space()) {
            let (attached, data) = (Arc::clone(&attached), data.clone());
            drop(env.spawn("store fetched blocks", async move {
                // The copy reports what keeps it from storing them.
                let _ = attached.fill(blocks.start, &data).await;
                drop(permit);
            }));
        }
        Ok(data)
    }

    /// Lets the copy run for a while, or pauses it.
    pub fn proceed(self: &Arc<Self>, attached: &Arc<Attached>, is_paused: bool) -> FetchState {
        *self.is_paused.lock() = is_paused;
        let mut state = self.progress.state.lock().clone();
        let mut task = self.task.lock();
        let link = match self.link(attached) {
            Ok(link) => link,
            Err(error) => return FetchState { obstacle: Some(error.error.message), ..state },
        };
        state.has_changed = link.has_changed() || task.as_ref().is_some_and(|task| task.link.has_changed());
        let now = attached.env.now();
        match &mut *task {
            _ if is_paused && state.left_bytes > 0 => *task = None,
            Some(task) if Arc::ptr_eq(&task.link, &link) && now < task.until => task.until = now.after(COPY_FOR),
            _ => *task = Some(self.start(attached, link)),
        }
        state
    }

    fn start(self: &Arc<Self>, attached: &Arc<Attached>, link: Arc<Link>) -> Task {
        let copy = copy::Copy::new(Arc::clone(attached), Arc::clone(&link), Arc::clone(&self.progress));
        let (this, env) = (Arc::downgrade(self), attached.env.clone());
        let until = move || this.upgrade().and_then(|this| this.task.lock().as_ref().map(|task| task.until));
        let unwanted = async move {
            env.sleep(COPY_FOR).await;
            while let Some(until) = until().filter(|until| env.now() < *until) {
                env.sleep(until.since(env.now())).await;
            }
        };
        let handle = attached.spawn("copy source", async move {
            tokio::select! {
                biased;
                () = unwanted => {}
                () = copy.run() => {}
            }
        });
        Task { link, until: attached.env.now().after(COPY_FOR), _handle: AbortOnDrop(handle) }
    }
}
