//! Cold segments as objects (docs/design/object-storage.md#cold-tier): one object a segment, byte for byte as it was sealed, under its name.
//!
//! [`Tier`] is the bucket of a pool. [`names`] says what objects are called, [`pieces`] keeps what was read for a moment.
//! What the server says is checked by the pool.
#![forbid(unsafe_code)]

mod missing;
mod names;
mod pieces;
mod reads;

pub use missing::LOST_AFTER;
use missing::Missing;
pub use names::probe_prefix;
pub use pieces::PIECE_BYTES;
use pieces::Pieces;
pub use reads::REPORTED_AFTER;
use reads::Reads;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::metrics::labelled;
use xsan_env::{Buf, Counter, Env, Moment, Mutex, Registry};
use xsan_objects::{Objects, StoreError};
use xsan_pool::{Answer, Bucket};
use xsan_types::{ClusterId, SEGMENT_BYTES_MAX, SegmentName, VolumeId};

/// Requests to a bucket, and bytes.
struct Counters {
    puts: Counter,
    gets: Counter,
    lists: Counter,
    deletes: Counter,
    put_bytes: Counter,
    get_bytes: Counter,
}

impl Counters {
    fn new(registry: &Registry, pool: &str) -> Self {
        let name = |what: &str| labelled(&format!("xsan_tier_{what}_total"), &[("pool", pool)]);
        let counter = |what: &str, help| registry.counter(name(what), help);
        Self {
            puts: counter("puts", "Segments uploaded to the bucket."),
            gets: counter("gets", "Read requests sent to the bucket."),
            lists: counter("lists", "List requests sent to the bucket."),
            deletes: counter("deletes", "Delete requests sent to the bucket, each for up to 1,000 segments."),
            put_bytes: counter("put_bytes", "Bytes uploaded to the bucket."),
            get_bytes: counter("get_bytes", "Bytes downloaded from the bucket."),
        }
    }
}

/// What a process has asked of a bucket since it runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// Segments sent.
    pub puts: u64,
    /// Reads.
    pub gets: u64,
    /// Lists.
    pub lists: u64,
    /// Deletes.
    pub deletes: u64,
    /// Bytes sent.
    pub put_bytes: u64,
    /// Bytes read.
    pub get_bytes: u64,
}

impl std::iter::Sum for Requests {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            puts: sum.puts + one.puts,
            gets: sum.gets + one.gets,
            lists: sum.lists + one.lists,
            deletes: sum.deletes + one.deletes,
            put_bytes: sum.put_bytes + one.put_bytes,
            get_bytes: sum.get_bytes + one.get_bytes,
        })
    }
}

/// Characters of what is said about an error.
const WORDS_MAX: usize = 400;
/// A guest that waits is told why after this time, and the server is asked again.
const READ_WITHIN: Duration = Duration::from_secs(20);

struct Inner {
    env: Env,
    objects: Arc<dyn Objects>,
    cluster: ClusterId,
    pieces: Pieces,
    reads: Reads,
    missing: Mutex<Missing>,
    counters: Counters,
}

/// A pool's bucket. Cheap to clone, clones are the same one.
#[derive(Clone)]
pub struct Tier(Arc<Inner>);

impl Tier {
    /// Segments of `cluster` in `objects`.
    pub fn new(env: &Env, objects: Arc<dyn Objects>, cluster: ClusterId, registry: &Registry, pool: &str) -> Self {
        let (pieces, counters) = (Pieces::new(env, pieces::KEPT_FOR), Counters::new(registry, pool));
        let (reads, missing) = Default::default();
        Self(Arc::new(Inner { env: env.clone(), objects, cluster, pieces, reads, missing, counters }))
    }

    /// Since when reads have failed or waited without a response, and why.
    pub fn read_trouble(&self) -> Option<(Moment, String)> {
        self.0.reads.trouble(self.0.env.now())
    }

    /// What was asked of it so far.
    pub fn requests(&self) -> Requests {
        let Counters { puts, gets, lists, deletes, put_bytes, get_bytes } = &self.0.counters;
        Requests {
            puts: puts.get(),
            gets: gets.get(),
            lists: lists.get(),
            deletes: deletes.get(),
            put_bytes: put_bytes.get(),
            get_bytes: get_bytes.get(),
        }
    }
}

/// What a server says is printed: no more of it than people read, on one line.
pub fn words(error: StoreError) -> String {
    error.to_string().chars().map(|one| if one.is_control() { ' ' } else { one }).take(WORDS_MAX).collect()
}

fn no_response(time: Duration) -> String {
    format!("no response for {} s", time.as_secs())
}

/// Limits the time of a small request.
///
/// # Errors
/// That of the request, or that it got no response.
pub async fn in_time<T>(env: &Env, request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    env.timeout(READ_WITHIN, request).await.unwrap_or_else(|| Err(no_response(READ_WITHIN)))
}

/// Denies other local users access to the objects of a cluster. Earlier releases created them readable by all.
///
/// # Errors
/// The store's.
pub async fn make_private(objects: &dyn Objects, cluster: ClusterId) -> Result<(), StoreError> {
    objects.make_private(names::of_cluster(cluster)).await
}

const MARK: &[u8] = b"Data of an XSAN cluster that is nowhere else. If something here is removed, guests lose data.\n";

/// Makes a place the bucket of a cluster. Without the mark nobody believes that something is not there.
///
/// # Errors
/// What is wrong with the place.
pub async fn mark(objects: &dyn Objects, cluster: ClusterId) -> Result<(), String> {
    objects.put(names::of_mark(cluster), MARK.to_vec()).await.map_err(words)?;
    has_mark(objects, cluster).await
}

/// Looks whether a place is the cluster's bucket. A directory that is not mounted, or a bucket that was emptied, has nothing:
/// that must not look like data that is lost.
///
/// # Errors
/// It is not, or does not answer.
pub async fn has_mark(objects: &dyn Objects, cluster: ClusterId) -> Result<(), String> {
    let name = names::of_mark(cluster);
    match objects.get(name.clone(), None, MARK.len() as u64).await.map_err(words)? {
        Some(found) if found == MARK => Ok(()),
        _ => Err(format!(
            "the marker object {name} is missing or damaged (if the bucket is a directory, check that it is mounted)"
        )),
    }
}

impl Inner {
    async fn check_mark(&self) -> Result<(), String> {
        in_time(&self.env, has_mark(&*self.objects, self.cluster)).await
    }

    async fn get(&self, segment: SegmentName, range: Range<u64>) -> Result<Option<Vec<u8>>, String> {
        self.counters.gets.inc();
        let name = names::of_segment(self.cluster, segment);
        let found = self.objects.get(name, Some(range), SEGMENT_BYTES_MAX).await.map_err(words)?;
        let Some(bytes) = found else { return self.check_mark().await.map(|()| None) };
        self.missing.lock().found(segment);
        self.counters.get_bytes.add(bytes.len() as u64);
        Ok(Some(bytes))
    }

    /// From whole pieces: who reads a little mostly reads on.
    async fn get_pieces(&self, segment: SegmentName, range: Range<u64>) -> Result<Option<Buf>, String> {
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        let mut at = range.start;
        while at < range.end {
            let number = at / PIECE_BYTES;
            let first = number * PIECE_BYTES;
            let read =
                || self.reads.track(&self.env, in_time(&self.env, self.get(segment, first..first + PIECE_BYTES)));
            let Some(piece) = self.pieces.get(segment, number, read).await? else { return Ok(None) };
            let end = range.end.min(first + PIECE_BYTES);
            let Some(part) = piece.get((at - first) as usize..(end - first) as usize) else {
                // An object that is too short is a wrong one: whoever checks says so.
                return Ok(Some(Buf::copied(&bytes)));
            };
            bytes.extend_from_slice(part);
            at = end;
        }
        Ok(Some(Buf::copied(&bytes)))
    }
}

impl Bucket for Tier {
    fn put(&self, segment: SegmentName, body: Vec<Buf>) -> Answer<()> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            // Guests would wait for the copy of a whole segment.
            let join = move || body.iter().map(|piece| &**piece).collect::<Vec<&[u8]>>().concat();
            let bytes = inner.env.compute(join).await;
            // Below a directory that is not mounted there is space as well.
            inner.check_mark().await?;
            inner.counters.puts.inc();
            inner.counters.put_bytes.add(bytes.len() as u64);
            inner.objects.put(names::of_segment(inner.cluster, segment), bytes).await.map_err(words)
        })
    }

    fn get(&self, segment: SegmentName, range: Range<u64>, is_fresh: bool) -> Answer<Option<Buf>> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            if is_fresh {
                inner.pieces.forget(segment);
                let found = inner.get(segment, range).await?;
                let found = inner.env.compute(move || found.map(|bytes| Buf::copied(&bytes))).await;
                inner.check_mark().await?;
                return Ok(found);
            }
            inner.get_pieces(segment, range).await
        })
    }

    fn confirm_missing(&self, segment: SegmentName) -> Result<(), String> {
        if self.0.missing.lock().denied(segment, self.0.env.now()) {
            return Ok(());
        }
        let (name, seconds) = (names::of_segment(self.0.cluster, segment), LOST_AFTER.as_secs());
        Err(format!("the object {name} was not found; it counts as lost if that lasts for {seconds} s"))
    }

    fn probe(&self) -> Answer<()> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.check_mark().await?;
            let name = format!("{}{:016x}", probe_prefix(inner.cluster), inner.env.random());
            inner.objects.put(name.clone(), vec![1]).await.map_err(words)?;
            inner.objects.delete(vec![name]).await.map_err(words)
        })
    }

    fn delete(&self, segments: Vec<SegmentName>) -> Answer<()> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.check_mark().await?;
            inner.counters.deletes.inc();
            let names = segments.into_iter().map(|segment| names::of_segment(inner.cluster, segment)).collect();
            inner.objects.delete(names).await.map_err(words)
        })
    }

    fn list(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.counters.lists.inc();
            let prefix = names::of_volume(inner.cluster, volume);
            // Whoever lists looks for garbage, and an interrupted upload may hold plain data of a volume that is now encrypted.
            // This comes first, so that an upload that completes meanwhile is in one of the two lists.
            let mut unfinished = inner.objects.list_unfinished(prefix.clone()).await.map_err(words)?;
            let segment = |name: &String| names::parse(inner.cluster, volume, name);
            unfinished.retain(|file| segment(&file.object).is_some());
            let abandoned: Vec<_> = unfinished.extract_if(.., |file| file.idle.is_some()).map(|it| it.name).collect();
            if !abandoned.is_empty() {
                inner.objects.delete(abandoned).await.map_err(words)?;
            }
            let listed = inner.objects.list(prefix).await.map_err(words)?;
            inner.check_mark().await?;
            let running = unfinished.into_iter().map(|file| file.object);
            let all: BTreeSet<String> = listed.into_iter().map(|object| object.name).chain(running).collect();
            Ok(all.iter().filter_map(segment).collect())
        })
    }

    fn peek(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            inner.counters.lists.inc();
            let listed = inner.objects.list(names::of_volume(inner.cluster, volume)).await.map_err(words)?;
            inner.check_mark().await?;
            Ok(listed.iter().filter_map(|object| names::parse(inner.cluster, volume, &object.name)).collect())
        })
    }
}
