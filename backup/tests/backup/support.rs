//! Volumes in memory, and what most tests do with them.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use xsan_backup::{Backup, BackupId, Change, Error, Objects, OnProgress, Repository, Source, Target};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, OsRuntime};
use xsan_types::{BLOCK_BYTES, BlockRange, ClusterId, Lba, Random, VolumeId};

pub const BLOCK: usize = BLOCK_BYTES as usize;

pub fn env() -> Env {
    OsRuntime::current()
}

/// A volume: for each block a number that its content is made of; 0 reads as zeroes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Volume(pub Vec<u64>);

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} blocks", self.0.len())
    }
}

/// Content of a block: every third number gives one that does not compress.
pub fn block(number: u64) -> Vec<u8> {
    match number {
        0 => vec![0; BLOCK],
        _ if number.is_multiple_of(3) => {
            let mut random = Random::new(number);
            [(); BLOCK / 8].map(|()| random.word().to_le_bytes()).as_flattened().to_vec()
        }
        _ => number.to_le_bytes().repeat(BLOCK / 8),
    }
}

impl Volume {
    pub fn bytes(&self) -> u64 {
        self.0.len() as u64 * BLOCK_BYTES
    }

    pub fn content(&self, range: BlockRange) -> Vec<u8> {
        let blocks = &self.0[range.start.0 as usize..range.end().0 as usize];
        blocks.iter().map(|&content| block(content)).collect::<Vec<_>>().concat()
    }

    /// Writes random data to a random range.
    pub fn write(&mut self, random: &mut Random, blocks_max: u64) {
        self.fill(random, blocks_max, |random| random.word() | 1);
    }

    pub fn trim(&mut self, random: &mut Random, blocks_max: u64) {
        self.fill(random, blocks_max, |_| 0);
    }

    fn fill(&mut self, random: &mut Random, blocks_max: u64, mut content: impl FnMut(&mut Random) -> u64) {
        let first = random.below(self.0.len() as u64) as usize;
        let count = 1 + random.below(blocks_max) as usize;
        self.0.iter_mut().skip(first).take(count).for_each(|block| *block = content(random));
    }
}

/// A snapshot as a source, with the changes since `base`.
pub struct Snapshot {
    volume: Volume,
    changes: Vec<Change>,
    pub read_blocks: AtomicU64,
}

impl Snapshot {
    pub fn new(volume: &Volume, base: Option<&Volume>) -> Arc<Self> {
        let mut changes: Vec<Change> = Vec::new();
        for (lba, &content) in (0..).zip(&volume.0) {
            let before = base.map_or(0, |base| base.0.get(lba as usize).copied().unwrap_or(0));
            if content == before {
                continue;
            }
            let has_data = content != 0;
            match changes.last_mut() {
                Some(last) if last.range.end().0 == lba && last.has_data == has_data => last.range.count += 1,
                _ => changes.push(Change { range: BlockRange { start: Lba(lba), count: 1 }, has_data }),
            }
        }
        Arc::new(Self { volume: volume.clone(), changes, read_blocks: AtomicU64::new(0) })
    }
}

impl Source for Snapshot {
    fn bytes(&self) -> u64 {
        self.volume.bytes()
    }

    fn changes(&self, from: Lba) -> BoxFuture<'_, io::Result<Vec<Change>>> {
        let next = self.changes.iter().filter(move |change| change.range.start >= from);
        Box::pin(std::future::ready(Ok(next.take(100).copied().collect())))
    }

    fn read(&self, range: BlockRange) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        self.read_blocks.fetch_add(range.count, Ordering::Relaxed);
        assert!(range.count <= 32, "{range:?}");
        Box::pin(std::future::ready(Ok(self.volume.content(range))))
    }
}

/// A volume that is restored to.
pub struct Empty(Mutex<Vec<Option<Vec<u8>>>>);

impl Empty {
    pub fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(vec![None; (bytes / BLOCK_BYTES) as usize])))
    }

    /// Blocks that are not those of `volume`.
    pub fn differences(&self, volume: &Volume) -> Vec<u64> {
        let blocks = self.0.lock().unwrap();
        assert_eq!(blocks.len(), volume.0.len());
        let differs = |(restored, &content): (&Option<Vec<u8>>, &u64)| match restored {
            Some(restored) => *restored != block(content),
            None => content != 0,
        };
        (0..).zip(blocks.iter().zip(&volume.0)).filter(|(_, pair)| differs(*pair)).map(|(lba, _)| lba).collect()
    }
}

impl Target for Empty {
    fn write(&self, first: Lba, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let mut blocks = self.0.lock().unwrap();
        for (place, block) in blocks[first.0 as usize..].iter_mut().zip(bytes.chunks(BLOCK)) {
            assert!(place.replace(block.to_vec()).is_none(), "written twice behind {first}");
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

pub fn quiet() -> OnProgress {
    Arc::new(|_| {})
}

pub fn new_backup(snapshot: u64, base: Option<BackupId>) -> Backup {
    Backup {
        cluster: ClusterId(7),
        volume: VolumeId(1),
        name: "vm1".into(),
        snapshot: format!("s{snapshot}"),
        made_at: env().wall_millis(),
        base,
        ..Backup::default()
    }
}

/// A backup with what it must give back.
#[derive(Clone, Debug)]
pub struct Kept {
    pub backup: Backup,
    pub volume: Volume,
}

pub async fn back_up(
    repository: &Repository,
    volume: &Volume,
    snapshot: u64,
    base: Option<&Kept>,
) -> Result<Kept, Error> {
    let source = Snapshot::new(volume, base.map(|base| &base.volume));
    let new = new_backup(snapshot, base.map(|base| base.backup.id));
    let backup = repository.back_up(source, new, quiet()).await?;
    Ok(Kept { backup, volume: volume.clone() })
}

pub async fn assert_restores(repository: &Repository, kept: &Kept, context: &str) {
    let target = Empty::new(kept.backup.bytes);
    let restored = repository.restore(kept.backup.id, target.clone(), false, quiet()).await;
    let restored = restored.unwrap_or_else(|error| panic!("{context}: {}: {error}", kept.backup.snapshot));
    assert_eq!(restored, []);
    let differences = target.differences(&kept.volume);
    assert!(differences.is_empty(), "{context}: {}: {differences:?}", kept.backup.snapshot);
}

/// Reads all of a backup at random, as a guest would.
pub async fn assert_reads(repository: &Repository, kept: &Kept, random: &mut Random, context: &str) {
    let reader = repository.reader(kept.backup.id).await.unwrap();
    assert_eq!(reader.backup(), &kept.backup);
    let (blocks, mut at, mut ranges) = (kept.volume.0.len() as u64, 0, Vec::new());
    while at < blocks {
        let count = (1 + random.below(200)).min(blocks - at);
        ranges.insert(random.below(ranges.len() as u64 + 1) as usize, BlockRange { start: Lba(at), count });
        at += count;
    }
    let read = futures::future::try_join_all(ranges.iter().map(|&range| reader.read(range))).await.unwrap();
    for (range, read) in ranges.iter().zip(read) {
        assert!(read == kept.volume.content(*range), "{context}: {range:?}");
    }
    let (mut has_data, mut from) = (vec![false; blocks as usize], Lba(0));
    while from.0 < blocks {
        let limit = 1 + random.below(5) as usize;
        let (ranges, until) = reader.data(from, limit).await.unwrap();
        assert!(until > from && ranges.len() <= limit, "{context}: {from}");
        for range in ranges {
            assert!(from <= range.start && range.end() <= until, "{context}: {range:?}");
            has_data[range.start.0 as usize..range.end().0 as usize].fill(true);
        }
        from = until;
    }
    assert!(has_data.into_iter().eq(kept.volume.0.iter().map(|&content| content != 0)), "{context}");
}

pub async fn repository(objects: Arc<dyn Objects>, pack_blocks: u64) -> Repository {
    Repository::create(env(), objects, None).await.unwrap().with_pack_blocks(pack_blocks)
}
