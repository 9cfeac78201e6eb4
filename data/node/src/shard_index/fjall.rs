//! The shard index in fjall, the only file that knows it. Writes go to the operating system's buffers: they survive a crash
//! of the process; the device log carries what power loss could take.

use super::{IndexError, IndexResult, LogPosition, ShardIndex, key_of, shard_of};
use crate::format::ShardEntry;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_env::file::{read_file, write_file};
use xsan_env::scratch::Scratch;
use xsan_env::{Env, Mutex};
use xsan_types::{ShardId, VolumeId};
use xxhash_rust::xxh3::xxh3_128;

/// Several nodes share a process: small caches.
const CACHE_BYTES: u64 = 4 << 20;
const MEMTABLE_BYTES: u64 = 4 << 20;
/// The engine replays its journals when it is opened. This is the smallest limit that it accepts.
const JOURNAL_BYTES: u64 = 64 << 20;
/// Set when the index shows the whole device: one that was cut short while it was filled is filled again.
const MADE: &str = "made";
/// Holds a [`LogPosition`]. Earlier releases neither write nor read it.
const LOG: &str = "log";
/// See [`ShardIndex::complete_epoch`].
const COMPLETE: &str = "complete";
/// That value is written with every shard, and padded to this length. A start takes time for each entry of the journal, but only
/// the journal's bytes can be limited.
const LOG_VALUE_BYTES: usize = 1024;
/// Holds the stored free map. Earlier releases leave it as it is, and it then names a past epoch.
const FREE_MAP: &str = "free";
/// How often the index was made stable: a mark, and a file that never says more than the mark did. The engine (fjall 3.1,
/// `journal/reader.rs`) cuts its journal off at an entry that it cannot read, without an error. The mark is behind the file then.
const PERSISTED: &str = "persisted";

/// A fjall database in its own directory.
pub struct FjallIndex {
    database: Database,
    shards: Keyspace,
    marks: Keyspace,
    new: bool,
    /// See [`PERSISTED`]. Held while the index is made stable.
    persisted: Mutex<u64>,
    directory: PathBuf,
}

fn engine(error: fjall::Error) -> IndexError {
    use std::io::ErrorKind::{OutOfMemory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy, StorageFull, TimedOut};
    let io = match &error {
        fjall::Error::Poisoned => return IndexError::Stopped,
        fjall::Error::Locked => return IndexError::Unavailable(Box::new(error)),
        fjall::Error::Io(io) | fjall::Error::Storage(fjall::LsmError::Io(io)) => io,
        _ => return IndexError::Engine(Box::new(error)),
    };
    // No space, no rights, no descriptors: nothing that making the index anew would repair.
    let is_system = matches!(
        io.kind(),
        OutOfMemory | PermissionDenied | ReadOnlyFilesystem | ResourceBusy | StorageFull | TimedOut
    ) || matches!(xsan_env::error::errno(io), Some(ENFILE | EMFILE));
    if is_system { IndexError::Unavailable(Box::new(error)) } else { IndexError::Engine(Box::new(error)) }
}

const ENFILE: i32 = 23;
const EMFILE: i32 = 24;

/// Whether the lists of tables are as they were written. The engine (lsm-tree 3.1, `version/recovery.rs`) writes their checksum to
/// `current` and does not look at it: a flipped bit could lose tables without a word, or ask for any amount of memory. What is not
/// there or has another form is the engine's to judge.
fn lists_are_intact(directory: &Path) -> IndexResult<bool> {
    let read = |path: PathBuf| read_file(&path).map_err(|error| engine(error.into()));
    for keyspace in 0.. {
        let keyspace = directory.join(format!("keyspaces/{keyspace}"));
        let Some(current) = read(keyspace.join("current"))? else { break };
        // Number of the list, checksum, and 0 for its kind (XXH3).
        let (Some((number, rest)), Some(0)) = (current.split_first_chunk(), current.get(24)) else { continue };
        let Some((checksum, _)) = rest.split_first_chunk() else { continue };
        let list = read(keyspace.join(format!("v{}", u64::from_le_bytes(*number))))?;
        if list.is_some_and(|list| xxh3_128(&list) != u128::from_le_bytes(*checksum)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Hands a full memtable to the engine's worker. Called after every write. Otherwise the engine (fjall 3.1, `worker_pool.rs`) queues
/// a request with each further write, and its worker deadlocks on its own full queue: memtable and journal then grow without limit.
fn rotate_if_full(keyspace: &Keyspace) -> IndexResult<()> {
    if keyspace.tree.active_memtable().size() > MEMTABLE_BYTES {
        keyspace.rotate_memtable().map_err(engine)?;
    }
    Ok(())
}

fn insert(keyspace: &Keyspace, key: &[u8], value: &[u8]) -> IndexResult<()> {
    keyspace.insert(key, value).map_err(engine)?;
    rotate_if_full(keyspace)
}

/// None is noted by earlier releases, and a file that was being written may be empty.
fn count_in(bytes: Option<&[u8]>) -> u64 {
    bytes.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes)
}

impl FjallIndex {
    /// Opens or makes the index in `directory`.
    ///
    /// # Errors
    /// Those of the engine: move the directory away, and the node fills a new index from the device.
    pub async fn open(env: &Env, directory: PathBuf) -> IndexResult<Self> {
        // Where the engine gives up on damaged files with a panic, they are as damaged as with an error.
        env.blocking(move || catch_unwind(|| Self::open_now(&directory)).unwrap_or(Err(IndexError::Damaged))).await
    }

    fn open_now(directory: &Path) -> IndexResult<Self> {
        if !lists_are_intact(directory)? {
            return Err(IndexError::Damaged);
        }
        let builder = Database::builder(directory).cache_size(CACHE_BYTES).max_journaling_size(JOURNAL_BYTES);
        let database = builder.worker_threads(1).open().map_err(engine)?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES);
        let shards = database.keyspace("shards", options).map_err(engine)?;
        // A mark of its own tells an index that was made just now from one that is empty.
        let marks = database.keyspace("marks", options).map_err(engine)?;
        let new = marks.get(MADE).map_err(engine)?.is_none();
        let persisted = count_in(marks.get(PERSISTED).map_err(engine)?.as_deref());
        if persisted < count_in(read_file(&directory.join(PERSISTED)).map_err(|error| engine(error.into()))?.as_deref())
        {
            return Err(IndexError::Damaged);
        }
        Ok(Self { database, shards, marks, new, persisted: Mutex::new(persisted), directory: directory.to_owned() })
    }

    fn range(
        &self,
        from: std::ops::Bound<Vec<u8>>,
        volume: Option<VolumeId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let mut found = Vec::new();
        for guard in self.shards.range((from, std::ops::Bound::Unbounded)) {
            if found.len() == limit {
                break;
            }
            let (key, value) = guard.into_inner().map_err(engine)?;
            let shard = shard_of(&key).ok_or(IndexError::Damaged)?;
            if volume.is_some_and(|volume| volume != shard.segment.volume) {
                break;
            }
            found.push((shard, postcard::from_bytes(&value).map_err(|_| IndexError::Damaged)?));
        }
        Ok(found)
    }
}

impl ShardIndex for FjallIndex {
    fn get(&self, shard: ShardId) -> IndexResult<Option<ShardEntry>> {
        match self.shards.get(key_of(shard)).map_err(engine)? {
            Some(value) => postcard::from_bytes(&value).map(Some).map_err(|_| IndexError::Damaged),
            None => Ok(None),
        }
    }

    fn put(&self, shard: ShardId, entry: &ShardEntry) -> IndexResult<()> {
        let value = postcard::to_vec(entry).map_err(|_| IndexError::Damaged)?;
        insert(&self.shards, &key_of(shard), &value)
    }

    fn remove(&self, shards: &[ShardId]) -> IndexResult<()> {
        for shard in shards {
            self.shards.remove(key_of(*shard)).map_err(engine)?;
            rotate_if_full(&self.shards)?;
        }
        Ok(())
    }

    fn page(&self, after: Option<ShardId>, limit: usize) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let from = after.map_or(std::ops::Bound::Unbounded, |after| std::ops::Bound::Excluded(key_of(after).to_vec()));
        self.range(from, None, limit)
    }

    fn volume_page(
        &self,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: usize,
    ) -> IndexResult<Vec<(ShardId, ShardEntry)>> {
        let from = match after {
            Some(after) => std::ops::Bound::Excluded(key_of(after).to_vec()),
            None => std::ops::Bound::Included(volume.0.to_be_bytes().to_vec()),
        };
        self.range(from, Some(volume), limit)
    }

    fn persist(&self) -> IndexResult<()> {
        let mut persisted = self.persisted.lock();
        *persisted = persisted.saturating_add(1);
        insert(&self.marks, PERSISTED.as_bytes(), &persisted.to_le_bytes())?;
        self.database.persist(PersistMode::SyncAll).map_err(engine)?;
        // A file that is behind or empty only notices less.
        let _ = write_file(&self.directory.join(PERSISTED), &persisted.to_le_bytes());
        Ok(())
    }

    fn is_new(&self) -> bool {
        self.new
    }

    fn filled(&self) -> IndexResult<()> {
        if self.new {
            insert(&self.marks, MADE.as_bytes(), &[1])?;
            self.persist()?;
        }
        Ok(())
    }

    fn log_position(&self) -> IndexResult<LogPosition> {
        let Some(value) = self.marks.get(LOG).map_err(engine)? else { return Ok(LogPosition::default()) };
        let (epoch, frames) = postcard::from_bytes(&value).map_err(|_| IndexError::Damaged)?;
        Ok(LogPosition { epoch, frames })
    }

    fn set_log_position(&self, LogPosition { epoch, frames }: LogPosition) -> IndexResult<()> {
        let mut value = postcard::to_vec(&(epoch, frames)).map_err(|_| IndexError::Damaged)?;
        value.resize(LOG_VALUE_BYTES, 0);
        insert(&self.marks, LOG.as_bytes(), &value)
    }

    fn complete_epoch(&self) -> IndexResult<u64> {
        let Some(value) = self.marks.get(COMPLETE).map_err(engine)? else { return Ok(0) };
        value.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)).ok_or(IndexError::Damaged)
    }

    fn set_complete_epoch(&self, epoch: u64) -> IndexResult<()> {
        insert(&self.marks, COMPLETE.as_bytes(), &epoch.to_le_bytes())
    }

    fn free_map(&self) -> IndexResult<Option<Vec<u8>>> {
        Ok(self.marks.get(FREE_MAP).map_err(engine)?.map(|value| value.to_vec()))
    }

    fn set_free_map(&self, bytes: &[u8]) -> IndexResult<()> {
        insert(&self.marks, FREE_MAP.as_bytes(), bytes)
    }

    fn approximate_len(&self) -> u64 {
        self.shards.approximate_len() as u64
    }

    fn watermarks(&self) -> Arc<Scratch> {
        let open = |directory: PathBuf| {
            let name = format!("watermarks1-{:032x}", xxh3_128(directory.as_os_str().as_encoded_bytes()));
            // The node's directory: nodes in several mount namespaces see each other's, but not what is in it.
            Scratch::open(&name, directory.parent().unwrap_or(&directory))
        };
        let opened = std::path::absolute(&self.directory).and_then(open).inspect_err(|error| {
            tracing::warn!(%error, "cannot use /dev/shm: after a restart of this daemon, a failover waits for all journal copies");
        });
        Arc::new(opened.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test damages files")]
    use super::*;
    use xsan_types::{Generation, PgId, SegmentName};

    #[test]
    fn the_position_of_the_log_is_kept_as_the_format_says() {
        let directory = std::env::temp_dir().join(format!("xsan-index-log-{}", std::process::id()));
        let index = FjallIndex::open_now(&directory).expect("a new index");
        assert_eq!(index.log_position().expect("read"), LogPosition::default(), "as in one of an earlier release");
        let position = LogPosition { epoch: 3, frames: 300 };
        index.set_log_position(position).expect("noted");
        drop(index);
        let index = FjallIndex::open_now(&directory).expect("sound");
        assert_eq!(index.log_position().expect("read"), position);
        let padded = [&[3, 0xac, 2][..], &[0; 1021]].concat();
        assert_eq!(index.marks.get("log").expect("read").as_deref(), Some(&padded[..]));
        index.marks.insert("log", &padded[..3]).expect("written");
        assert_eq!(index.log_position().expect("read"), position, "earlier releases do not pad it");
        drop(index);
        std::fs::remove_dir_all(directory).expect("removed");
    }

    #[test]
    fn no_write_leaves_a_full_memtable() {
        let directory = std::env::temp_dir().join(format!("xsan-index-full-{}", std::process::id()));
        let index = FjallIndex::open_now(&directory).expect("a new index");
        for _ in 0..10 {
            index.set_free_map(&vec![1; 1 << 20]).expect("stored");
            assert!(index.marks.tree.active_memtable().size() <= MEMTABLE_BYTES);
        }
        drop(index);
        std::fs::remove_dir_all(directory).expect("removed");
    }

    #[test]
    fn a_flipped_bit_in_the_journal_loses_no_entry_unnoticed() {
        let directory = std::env::temp_dir().join(format!("xsan-index-journal-{}", std::process::id()));
        let shard = |number| {
            let segment = SegmentName { volume: VolumeId(1), generation: Generation(1), number, pg: PgId::default() };
            ShardId { segment, index: xsan_types::ShardIndex(0) }
        };
        let entry = ShardEntry { bytes: 4096, hash: [7; 32], extents: Vec::new(), allocation: 1 };
        let index = FjallIndex::open_now(&directory).expect("a new index");
        index.filled().expect("marked");
        (1..=2).for_each(|number| index.put(shard(number), &entry).expect("put"));
        index.persist().expect("stable");
        drop(index);
        // Opening cuts off what was allocated ahead.
        drop(FjallIndex::open_now(&directory).expect("sound"));
        let journal = directory.join("0.jnl");
        let bytes = std::fs::read(&journal).expect("the journal");
        assert_eq!(std::fs::read(directory.join("persisted")).expect("the count"), [2, 0, 0, 0, 0, 0, 0, 0]);
        for at in (0..bytes.len()).step_by(3) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            std::fs::write(&journal, damaged).expect("damaged");
            if let Ok(Ok(index)) = catch_unwind(|| FjallIndex::open_now(&directory)) {
                let both = [1, 2].map(|number| (shard(number), entry.clone()));
                assert_eq!(index.page(None, 3).expect("read"), both, "byte {at}");
            }
        }
        std::fs::remove_dir_all(directory).expect("removed");
    }

    #[test]
    fn a_damaged_list_of_tables_is_noticed_and_a_sound_one_is_not() {
        let directory = std::env::temp_dir().join(format!("xsan-index-{}", std::process::id()));
        let index = FjallIndex::open_now(&directory).expect("a new index");
        assert!(index.is_new());
        index.filled().expect("marked");
        drop(index);
        // With an upgrade of the engine that changes the form, every index would be made anew at every start.
        let index = FjallIndex::open_now(&directory).expect("sound");
        assert!(!index.is_new());
        drop(index);
        let keyspace = directory.join("keyspaces/1");
        let current = std::fs::read(keyspace.join("current")).expect("the current list's number");
        let number = u64::from_le_bytes(*current.first_chunk().expect("8 bytes"));
        let list = keyspace.join(format!("v{number}"));
        let bytes = std::fs::read(&list).expect("the list");
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            std::fs::write(&list, damaged).expect("damaged");
            assert!(matches!(FjallIndex::open_now(&directory), Err(IndexError::Damaged)), "byte {at}");
        }
        std::fs::remove_dir_all(directory).expect("removed");
    }
}
