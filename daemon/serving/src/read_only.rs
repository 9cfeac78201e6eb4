//! The session of a client that may not write. It does not keep its volume on this node: each request goes to wherever
//! the volume is served, so the client does not notice when a guest takes it.

use crate::export::{VolumeExport, export_key};
use crate::ownership::{Demand, Ownership, POLL_EVERY};
use crate::protocol::Allocation;
use crate::volumes::{Attached, may_read_cold_data};
use crate::{remote, routine};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex};
use xsan_gateway::export::ready;
use xsan_gateway::{Export, ExportError, ExportInfo, Outcome, ReadPiece, StatusExtent, Transport};
use xsan_types::{ErrorKind, VolumeId};

/// How long a request is retried.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// How long requests fail before the volume is opened here. A guest to which it is moving records itself within this time.
const OPEN_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct ReadOnlyExport(Arc<Session>);

struct Session {
    ownership: Arc<Ownership>,
    volume: VolumeId,
    /// As of the start of the session.
    info: ExportInfo,
    transport: Transport,
    /// The volume, if it was served here at the last request.
    here: Mutex<Weak<Attached>>,
}

impl ReadOnlyExport {
    pub fn new(ownership: Arc<Ownership>, volume: VolumeId, info: ExportInfo, transport: Transport) -> Self {
        Self(Arc::new(Session { ownership, volume, info, transport, here: Mutex::default() }))
    }
}

impl Session {
    fn here(&self) -> Option<VolumeExport> {
        let mut here = self.here.lock();
        let attached = here.upgrade().or_else(|| self.ownership.served(self.volume))?;
        *here = Arc::downgrade(&attached);
        Some(VolumeExport::for_reader(attached, self.transport))
    }

    /// Performs a request `locally` or `remotely`. The latter returns `None` if no other node has served it.
    async fn request<T, F: Future<Output = Option<Result<T, ExportError>>>>(
        &self,
        locally: impl Fn(&VolumeExport) -> Outcome<T>,
        remotely: impl Fn() -> F,
    ) -> Result<T, ExportError> {
        let (member, volume) = (&self.ownership.member, self.volume);
        let (env, since) = (&member.env, member.env.now());
        while env.now().since(since) < RETRY_FOR {
            let outcome = match self.here() {
                Some(here) => Some(locally(&here).await).filter(|outcome| !matches!(outcome, Err(ExportError::Moved))),
                None => {
                    let _permit = self.ownership.forwarded.acquire().await;
                    remotely().await
                }
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
            *self.here.lock() = Weak::new();
            let view = member.view();
            if view.volume(volume).is_none() || view.is_trashed(volume) {
                return Err(ExportError::Moved);
            }
            if env.now().since(since) >= OPEN_AFTER {
                let open = async {
                    // With a stale view, this node would take the volume from its owner.
                    member.newest_view().await?;
                    routine::open(&self.ownership, volume, Demand::Reader).await
                };
                if matches!(env.timeout(RETRY_FOR, open).await, Some(Err(error)) if error.kind() == ErrorKind::Corrupt)
                {
                    return Err(ExportError::Io);
                }
            }
            env.sleep(POLL_EVERY).await;
        }
        tracing::warn!(%volume, "no node serves the volume of a read-only client");
        Err(ExportError::Unavailable)
    }
}

impl Export for ReadOnlyExport {
    fn key(&self) -> String {
        export_key(self.0.volume)
    }

    fn worker(&self) -> Option<Env> {
        self.0.here()?.worker()
    }

    fn reads_may_stall(&self) -> bool {
        may_read_cold_data(&self.0.ownership.member.view(), self.0.volume)
    }

    fn throttle(&self, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        self.0.here()?.throttle(bytes)
    }

    fn info(&self) -> ExportInfo {
        self.0.info.clone()
    }

    fn read(&self, offset: u64, length: u32) -> Outcome<Vec<ReadPiece>> {
        let session = Arc::clone(&self.0);
        Box::pin(async move {
            let remotely = || remote::read_at_owner(&session.ownership, session.volume, offset, length, RETRY_FOR);
            session.request(|here| here.read(offset, length), remotely).await
        })
    }

    fn status(&self, offset: u64, length: u64, extents_max: usize) -> Outcome<Vec<StatusExtent>> {
        let session = Arc::clone(&self.0);
        Box::pin(async move {
            let remotely = || async {
                let request = Allocation { volume: session.volume, offset, length, extents_max };
                Some(Ok(remote::allocation_at_owner(&session.ownership, request).await))
            };
            session.request(|here| here.status(offset, length, extents_max), remotely).await
        })
    }

    fn flush(&self) -> Outcome<()> {
        ready(Ok(()))
    }
}
