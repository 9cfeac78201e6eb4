//! Volumes with a source (docs/design/sources.md).
//!
//! | Module | Purpose |
//! |---|---|
//! | `link` | a source as this host reaches it |
//! | `remote` | reading it through another host |
//! | `fetch` | the reads of one attached volume |
//! | `copy`, `pace` | the copy of the remaining blocks |

mod copy;
mod fetch;
mod link;
mod pace;
mod remote;

pub use self::fetch::FetchState;

use self::fetch::Fetch;
use self::link::Link;
use crate::volumes::Attached;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use xsan_api::{SourceError, SourceFault};
use xsan_cluster::rpc::Handlers;
use xsan_cluster::sources::{Source, job_of};
use xsan_cluster::{Member, request};
use xsan_env::Mutex;
use xsan_env::runtime::BoxFuture;
use xsan_types::VolumeId;

/// The longest read of a source: 4 MiB.
pub const READ_BLOCKS_MAX: u64 = 1024;

/// An operation on a source. Dropping it cancels the operation.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, SourceError>>;

/// A source that is open. All ranges are in blocks, and the last block is padded with zeroes.
pub trait OpenSource: Send + Sync {
    /// Reads at most [`READ_BLOCKS_MAX`] blocks.
    fn read(&self, blocks: Range<u64>) -> Pending<'_, Vec<u8>>;
    /// The next range that may have data. The blocks from `from` to its start are zeroes. It may be empty, but ends after `from`.
    fn next_data(&self, from: u64) -> Pending<'_, Range<u64>>;
    /// Confirms in one round trip that the source is there, and unchanged as far as that can be seen.
    fn check(&self) -> Pending<'_, ()>;
}

/// Opens a source with the files, credentials and network of this host.
pub type Opener = Box<dyn Fn(Source) -> Pending<'static, Arc<dyn OpenSource>> + Send + Sync>;

/// Makes the owner of a volume copy its source for a few more seconds, or pause.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct CopySource {
    pub volume: VolumeId,
    pub is_paused: bool,
}
request!(CopySource -> FetchState);

/// The sources that this process reads.
pub struct Sources {
    member: Member,
    opener: Arc<OnceLock<Opener>>,
    /// By the ID of their job.
    links: Mutex<BTreeMap<String, Arc<Link>>>,
    fetches: Mutex<BTreeMap<VolumeId, Arc<Fetch>>>,
}

impl Sources {
    pub(crate) fn new(member: &Member) -> Arc<Self> {
        let (opener, links, fetches) = Default::default();
        Arc::new(Self { member: member.clone(), opener, links, fetches })
    }

    /// Until this is called, sources are unreachable. Only the first call has an effect.
    pub fn open_with(&self, opener: Opener) {
        self.opener.get_or_init(|| opener);
    }

    pub(crate) fn register(self: &Arc<Self>, handlers: &mut Handlers) {
        handlers.on(self, |this, _, request: remote::ReadSource| async move {
            let link = this.link(&request.job).ok().filter(|link| link.is_local())?;
            Some(request.answer(&link).await)
        });
    }

    /// Lets a volume that was just attached read its source, if it needs one.
    pub(crate) fn connect(self: &Arc<Self>, attached: &Arc<Attached>) {
        if !attached.volume.unfetched_bounds().is_empty() {
            let fetch = Fetch::connect(Arc::downgrade(self), attached);
            self.fetches.lock().insert(attached.id, fetch);
        }
    }

    /// Handles [`CopySource`].
    pub(crate) async fn copy(&self, attached: &Arc<Attached>, is_paused: bool) -> FetchState {
        let fetch = self.fetches.lock().get(&attached.id).filter(|fetch| fetch.is_of(attached)).cloned();
        match fetch {
            Some(fetch) => fetch.proceed(attached, is_paused),
            None => FetchState { is_done: attached.volume.release_source().await.is_ok(), ..FetchState::default() },
        }
    }

    fn link_of(&self, volume: VolumeId) -> Result<Arc<Link>, SourceError> {
        self.link(&job_of(&self.member.view(), volume).unwrap_or_default())
    }

    fn link(&self, job: &str) -> Result<Arc<Link>, SourceError> {
        let source = Source::of_job(&self.member.view(), job);
        let source = source.ok_or_else(|| SourceFault::Unusable.because("the metadata has no record of it"))?;
        let mut links = self.links.lock();
        if let Some(link) = links.get(job).filter(|link| link.source == source) {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(Link::new(&self.member, &self.opener, job, source));
        links.insert(job.to_owned(), Arc::clone(&link));
        Ok(link)
    }

    /// Closes the sources that are no longer needed, until it is aborted.
    pub(crate) async fn close_unneeded(self: Arc<Self>) {
        let mut applied = self.member.consensus.subscribe();
        while applied.changed().await.is_ok() {
            let view = self.member.view();
            self.links.lock().retain(|job, link| Source::of_job(&view, job).as_ref() == Some(&link.source));
            let ended = Vec::from_iter(self.fetches.lock().extract_if(.., |it, _| job_of(&view, *it).is_none()));
            ended.into_iter().for_each(|(_, fetch)| fetch.close());
        }
    }
}
