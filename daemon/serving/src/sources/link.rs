//! A source as this host reaches it. It is opened on demand, and again after a failure.

use super::remote::Remote;
use super::{OpenSource, Opener, Pending, READ_BLOCKS_MAX};
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Weak;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use xsan_api::{SourceError, SourceFault};
use xsan_cluster::Member;
use xsan_cluster::sources::Source;
use xsan_env::Moment;
use xsan_types::BLOCK_BYTES;

/// A source that takes longer for one request counts as unreachable.
pub(super) const RESPOND_WITHIN: Duration = Duration::from_secs(20);
/// A source that could not be opened is not tried again for so long.
pub(super) const REOPEN_AFTER: Duration = Duration::from_secs(1);

/// How often at most damage closes the connection of a source that has some.
const RECONNECT_EVERY: Duration = Duration::from_mins(1);
/// Requests for the allocation map that fail take at most this fraction of the time.
const FAILED_MAP_DIVISOR: u32 = 10;

enum State {
    Closed,
    Open(Arc<dyn OpenSource>),
    Failed(Moment, SourceError),
}

impl State {
    /// Does nothing if the source was opened again since.
    fn close(&mut self, opened: &Weak<dyn OpenSource>) {
        if matches!(self, Self::Open(current) if Arc::downgrade(current).ptr_eq(opened)) {
            *self = Self::Closed;
        }
    }
}

pub(super) struct Link {
    member: Member,
    opener: Arc<OnceLock<Opener>>,
    job: String,
    pub source: Source,
    state: Mutex<State>,
    /// Until then, the samples show whether the connection works, because the source is known to be damaged.
    reconnects_at: xsan_env::Mutex<Moment>,
    /// Until then, the allocation map is not asked for.
    maps_at: xsan_env::Mutex<Moment>,
    /// It was seen to change while it was being read.
    has_changed: watch::Sender<bool>,
}

impl Link {
    pub fn new(member: &Member, opener: &Arc<OnceLock<Opener>>, job: &str, source: Source) -> Self {
        let (member, opener, state) = (member.clone(), Arc::clone(opener), Mutex::new(State::Closed));
        let (reconnects_at, maps_at) = Default::default();
        Self {
            member,
            opener,
            job: job.to_owned(),
            source,
            state,
            reconnects_at,
            maps_at,
            has_changed: watch::Sender::new(false),
        }
    }

    /// Whether its paths and addresses are those of this host.
    pub fn is_local(&self) -> bool {
        self.source.node.is_none_or(|node| self.member.is(node))
    }

    pub fn has_changed(&self) -> bool {
        *self.has_changed.borrow()
    }

    async fn open_here(&self) -> Result<Arc<dyn OpenSource>, SourceError> {
        let opener = self.opener.get().ok_or_else(|| SourceFault::Unreachable.because("the daemon is starting"))?;
        self.in_time(opener(self.source.clone())).await
    }

    async fn open(&self) -> Result<Arc<dyn OpenSource>, SourceError> {
        let Some(node) = self.source.node.filter(|_| !self.is_local()) else { return self.open_here().await };
        let remote = Arc::new(Remote { member: self.member.clone(), node, job: self.job.clone() });
        if !self.source.is_shared() {
            return Ok(remote);
        }
        match self.open_here().await {
            Ok(opened) => Ok(opened),
            // Only that host may have the key or the mount, so only its failure can be final.
            Err(own) => match remote.check().await {
                Ok(()) => Ok(remote),
                Err(other) if other.fault == SourceFault::Unreachable && other.error.message != own.error.message => {
                    Err(SourceFault::Unreachable.because(format!("{}; {}", own.error.message, other.error.message)))
                }
                Err(other) => Err(other),
            },
        }
    }

    async fn in_time<T>(&self, operation: Pending<'_, T>) -> Result<T, SourceError> {
        let late = || SourceFault::Unreachable.because(format!("no response within {} s", RESPOND_WITHIN.as_secs()));
        self.member.env.timeout(RESPOND_WITHIN, operation).await.unwrap_or_else(|| Err(late()))
    }

    async fn opened(&self) -> Result<Arc<dyn OpenSource>, SourceError> {
        let (env, mut state) = (&self.member.env, self.state.lock().await);
        match &*state {
            State::Open(opened) => return Ok(Arc::clone(opened)),
            State::Failed(at, error) if env.now().since(*at) < REOPEN_AFTER => return Err(error.clone()),
            _ => {}
        }
        let opened = self.open().await;
        *state = opened.clone().map_or_else(|error| State::Failed(env.now(), error), State::Open);
        opened
    }

    /// Waits for an operation, and closes the source if it has failed as a whole.
    async fn finish<T>(&self, opened: &Arc<dyn OpenSource>, operation: Pending<'_, T>) -> Result<T, SourceError> {
        let result = self.in_time(operation).await;
        if let Some(error) = result.as_ref().err().filter(|error| error.fault != SourceFault::Damaged) {
            self.has_changed.send_modify(|has_changed| *has_changed |= error.fault == SourceFault::Changed);
            // Another caller may be opening it again.
            if let Ok(mut state) = self.state.try_lock() {
                state.close(&Arc::downgrade(opened));
            }
        }
        result
    }

    /// An I/O error counts as damage only if a new connection repeats it: whatever is behind the old one may have broken.
    /// The damage of a backup is proven by its checks, and another host has reconnected by itself.
    async fn read_part(&self, blocks: Range<u64>) -> Result<Vec<u8>, SourceError> {
        let opened = self.opened().await?;
        let error = match self.finish(&opened, opened.read(blocks.clone())).await {
            Err(error) if error.fault == SourceFault::Damaged && self.is_local() && !self.source.is_shared() => error,
            result => return result,
        };
        if self.member.env.now() < *self.reconnects_at.lock() {
            return self.finish(&opened, opened.check()).await.and(Err(error));
        }
        // The server may accept one client at a time, so the old connection ends before the wait for the lock.
        let old = Arc::downgrade(&opened);
        drop(opened);
        self.state.lock().await.close(&old);
        let opened = self.opened().await?;
        let result = self.finish(&opened, opened.read(blocks)).await;
        if result.as_ref().is_err_and(|error| error.fault == SourceFault::Damaged) {
            *self.reconnects_at.lock() = self.member.env.now().after(RECONNECT_EVERY);
        }
        result
    }

    /// Reads any number of blocks.
    pub async fn read(&self, Range { start, end }: Range<u64>) -> Result<Vec<u8>, SourceError> {
        if self.source.is_given_up {
            return Ok(vec![0; ((end - start) * BLOCK_BYTES) as usize]);
        }
        let read = |start: u64| async move {
            let end = end.min(start + READ_BLOCKS_MAX);
            let bytes = self.read_part(start..end).await?;
            let is_complete = bytes.len() as u64 == (end - start) * BLOCK_BYTES;
            is_complete.then_some(bytes).ok_or_else(|| SourceFault::Damaged.because("a read has the wrong length"))
        };
        let mut parts = try_join_all((start..end).step_by(READ_BLOCKS_MAX as usize).map(read)).await?;
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat() })
    }

    /// See [`OpenSource::next_data`]. Where the source cannot tell, the range has `unknown` blocks.
    pub async fn next_data(&self, from: u64, unknown: u64) -> Result<Range<u64>, SourceError> {
        if self.source.is_given_up {
            return Ok(u64::MAX..u64::MAX);
        }
        let (opened, began) = (self.opened().await?, self.member.env.now());
        if began >= *self.maps_at.lock() {
            match self.finish(&opened, opened.next_data(from)).await {
                Ok(data) if from <= data.start && from < data.end => return Ok(data),
                Err(error) if !matches!(error.fault, SourceFault::Damaged | SourceFault::Unreachable) => {
                    return Err(error);
                }
                _ => *self.maps_at.lock() = began.after(self.member.env.now().since(began) * FAILED_MAP_DIVISOR),
            }
        }
        Ok(from..from + unknown)
    }

    /// See [`OpenSource::check`].
    pub async fn check(&self) -> Result<(), SourceError> {
        if self.source.is_given_up {
            return Ok(());
        }
        let opened = self.opened().await?;
        self.finish(&opened, opened.check()).await
    }
}
