//! Roots, tombstones and drafts: a summary of fixed length, then the runs and what they need.

use super::Fault;
use super::codec::{Reader, decode, put};
use super::compression::{compress, decompress};
use super::guard::{Guarded, HEADER_BYTES, Kind, RepositoryKey, SALT_BYTES, TAG_BYTES};
use super::name::{self, BackupId};
use super::part::STORED_PART_BYTES_MAX;
use crate::index::LBA_END;
use crate::index::needs::{Need, PackSet};
use std::mem::replace;
use std::num::NonZeroU64;
use xsan_types::{BLOCK_BYTES, ClusterId, VolumeId};

const SUMMARY_BYTES: usize = 512;
/// What must be read to know what a root is of.
pub const SUMMARY_END: u64 = (HEADER_BYTES + SUMMARY_BYTES + TAG_BYTES) as u64;
/// The longest volume name, snapshot ID or label.
pub const TEXT_BYTES_MAX: usize = 128;
/// Longest record: a hundred thousand backups that have each sent something that is still needed, with gaps.
pub const RECORD_BYTES_MAX: u64 = 64 << 20;

const GIVEN_UP: u8 = 0;
const BACKUP: u8 = 1;
const PRUNED: u8 = 2;

/// One backup, as lists show it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// Its identity.
    pub id: BackupId,
    /// The cluster and volume that it is of.
    pub cluster: ClusterId,
    /// See `cluster`.
    pub volume: VolumeId,
    /// The volume's name at that time.
    pub name: String,
    /// Identity of the snapshot: whatever has the same one must have the same content, for ever. A name that people give is none.
    /// It should end with `@` and a number that grows with each snapshot of the volume, which then orders its backups.
    pub snapshot: String,
    /// Size of the volume.
    pub bytes: u64,
    /// When its snapshot was made, in milliseconds since 1970; for people.
    pub made_at: u64,
    /// The backup that it needed only the difference to.
    pub base: Option<BackupId>,
    /// Bytes that it added to the store, without those that an earlier try had sent.
    pub sent_bytes: u64,
    /// The series that it belongs to, such as a schedule.
    pub label: Option<String>,
    /// What it records of its origin.
    pub provenance: Provenance,
}

/// What a backup records of its origin. Earlier releases recorded nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// Higher than that of every backup that the repository had when this one began.
    pub sequence: Option<NonZeroU64>,
    /// Whether its volume was encrypted.
    pub was_encrypted: Option<bool>,
    /// Whether its volume admitted only those with a grant.
    pub was_restricted: Option<bool>,
}

/// Part of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartRef {
    /// First block of its first extent.
    pub first: u64,
    /// Bytes as stored.
    pub bytes: u64,
}

/// A run, which backups share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The backup that wrote it; it wrote no other.
    pub writer: BackupId,
    /// Its parts, by number.
    pub parts: Vec<PartRef>,
    /// Blocks that it tells of.
    pub blocks: u64,
    /// Packs that it points to.
    pub needs: Vec<Need>,
}

/// Content of a root or of a draft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// What it is of.
    pub backup: Backup,
    /// Newest first. Of a draft: those of the base.
    pub runs: Vec<Run>,
    /// Of a draft: others whose packs it uses. Of a root: its [traits](Self::traits), because older releases ignore this list
    /// there, and refuse any further field.
    pub drafts: Vec<BackupId>,
}

impl Record {
    /// The root of a backup.
    pub fn root(backup: Backup, runs: Vec<Run>, traits: &str) -> Self {
        let word = |bytes: &[u8]| BackupId(bytes.iter().rfold(0, |word, byte| word << 8 | u128::from(*byte)));
        Self { backup, runs, drafts: traits.as_bytes().chunks(size_of::<u128>()).map(word).collect() }
    }

    /// The settings and marks of the volume of a root.
    pub fn traits(&self) -> Vec<u8> {
        self.drafts.iter().flat_map(|word| word.0.to_le_bytes()).take_while(|byte| *byte != 0).collect()
    }
}

/// What stands under the name of a root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Root<T> {
    /// A backup.
    Backup(T),
    /// It was never completed, and never will be.
    GivenUp,
    /// It was pruned.
    Pruned,
}

impl<T> Root<T> {
    /// The backup, if it is one.
    pub fn backup(self) -> Option<T> {
        match self {
            Self::Backup(backup) => Some(backup),
            _ => None,
        }
    }
}

/// A root or a draft, as it is stored.
pub fn encode(key: &RepositoryKey, kind: Kind, record: &Record, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    let mut object = Guarded::new(key, kind, &name_of(kind, record.backup.id), salt, SUMMARY_BYTES);
    object.piece(0, |into| put_summary(&record.backup, into));
    let mut rest = Vec::new();
    put(&mut rest, &(Vec::from_iter(record.runs.iter().map(encode_run)), &record.drafts));
    object.piece(1, |into| compress(&rest, true, into));
    object.finish()
}

/// What takes the place of a root that was pruned, or that shall never be written.
pub fn encode_tombstone(key: &RepositoryKey, id: BackupId, pruned: bool, salt: [u8; SALT_BYTES]) -> Vec<u8> {
    let mut object = Guarded::new(key, Kind::Root, &name::root(id), salt, SUMMARY_BYTES);
    object.piece(0, |into| {
        into.push(if pruned { PRUNED } else { GIVEN_UP });
        into.resize(HEADER_BYTES + SUMMARY_BYTES, 0);
    });
    object.finish()
}

/// What a root is of, from its first [`SUMMARY_END`] bytes.
pub fn read_summary(key: &RepositoryKey, id: BackupId, start: &[u8]) -> Result<Root<Backup>, Fault> {
    let opened = key.open(Kind::Root, &name::root(id), start)?;
    summary(id, &opened_summary(&opened, start)?)
}

/// A whole root.
pub fn read_root(key: &RepositoryKey, id: BackupId, object: Vec<u8>) -> Result<Root<Record>, Fault> {
    read(key, Kind::Root, id, object)
}

/// A draft.
pub fn read_draft(key: &RepositoryKey, id: BackupId, object: Vec<u8>) -> Result<Record, Fault> {
    read(key, Kind::Draft, id, object)?.backup().ok_or(Fault::Value("a state"))
}

fn name_of(kind: Kind, id: BackupId) -> String {
    if kind == Kind::Draft { name::draft(id) } else { name::root(id) }
}

fn opened_summary(key: &super::guard::ObjectKey, object: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut piece = object.get(HEADER_BYTES..SUMMARY_END as usize).ok_or(Fault::Short)?.to_vec();
    key.unlock(0, &mut piece).map(<[u8]>::to_vec)
}

fn read(key: &RepositoryKey, kind: Kind, id: BackupId, mut object: Vec<u8>) -> Result<Root<Record>, Fault> {
    let opened = key.open(kind, &name_of(kind, id), &object)?;
    let backup = match summary(id, &opened_summary(&opened, &object)?)? {
        Root::Backup(backup) => backup,
        Root::GivenUp => return Ok(Root::GivenUp),
        Root::Pruned => return Ok(Root::Pruned),
    };
    let rest = decompress(opened.unlock(1, &mut object[SUMMARY_END as usize..])?, RECORD_BYTES_MAX as usize)?;
    let (runs, drafts): (Vec<StoredRun>, _) = decode(&rest)?;
    Ok(Root::Backup(Record { backup, runs: runs.into_iter().map(decode_run).collect::<Result<_, _>>()?, drafts }))
}

fn put_summary(backup: &Backup, into: &mut Vec<u8>) {
    let start = into.len();
    let numbers = [backup.volume.0, backup.bytes, backup.made_at, backup.sent_bytes].map(u64::to_le_bytes);
    // No backup has identity 0: it is drawn from 2^128.
    put(into, &(BACKUP, backup.cluster.0.to_le_bytes(), numbers, backup.base.unwrap_or_default()));
    // From the label on, absent values equal the padding, which older releases write and do not read.
    put(into, &(&backup.name, &backup.snapshot, backup.label.as_deref().unwrap_or_default()));
    let Provenance { sequence, was_encrypted, was_restricted } = backup.provenance;
    into.extend_from_slice(&sequence.map_or(0, NonZeroU64::get).to_le_bytes());
    into.extend([was_encrypted, was_restricted].map(|was| was.map_or(0, |was| 1 + u8::from(was))));
    assert!(into.len() - start <= SUMMARY_BYTES, "texts are held against their bound first");
    into.resize(start + SUMMARY_BYTES, 0);
}

fn summary(id: BackupId, bytes: &[u8]) -> Result<Root<Backup>, Fault> {
    let mut reader = Reader(bytes);
    match reader.read()? {
        BACKUP => {}
        GIVEN_UP => return Ok(Root::GivenUp),
        PRUNED => return Ok(Root::Pruned),
        _ => return Err(Fault::Value("a state")),
    }
    let cluster = ClusterId(u128::from_le_bytes(reader.read()?));
    let [volume, bytes, made_at, sent_bytes] = reader.read::<[_; 4]>()?.map(u64::from_le_bytes);
    if !bytes.is_multiple_of(BLOCK_BYTES) || bytes / BLOCK_BYTES > LBA_END {
        return Err(Fault::Value("a size"));
    }
    let (volume, base) = (VolumeId(volume), Some(reader.read::<BackupId>()?).filter(|base| base.0 != 0));
    let (name, snapshot) = reader.read()?;
    let label = Some(reader.read::<String>()?).filter(|label| !label.is_empty());
    let sequence = NonZeroU64::new(u64::from_le_bytes(reader.read()?));
    let [was_encrypted, was_restricted] = reader.read::<[u8; 2]>()?.map(|was| (was > 0).then_some(was > 1));
    let provenance = Provenance { sequence, was_encrypted, was_restricted };
    let backup = Backup { id, cluster, volume, name, snapshot, bytes, made_at, base, sent_bytes, label, provenance };
    Ok(Root::Backup(backup))
}

/// The writer and the blocks of a run, the gap and the size of each part, and the packs that it needs of each sender.
type StoredRun = (BackupId, u64, Vec<(u64, u64)>, Vec<(BackupId, StoredPacks)>);
/// For each range, the distance from the last pack of the previous one to its first pack, and from there to its last.
type StoredPacks = Vec<(u32, u32)>;

fn encode_run(run: &Run) -> StoredRun {
    let mut before = 0;
    let parts = run.parts.iter().map(|part| (part.first - replace(&mut before, part.first), part.bytes));
    let need = |Need { sender, packs }: &Need| {
        let mut end = 0;
        (*sender, packs.ranges().iter().map(|&(first, last)| (first - replace(&mut end, last), last - first)).collect())
    };
    (run.writer, run.blocks, parts.collect(), run.needs.iter().map(need).collect())
}

fn decode_run((writer, blocks, parts, needs): StoredRun) -> Result<Run, Fault> {
    if blocks > LBA_END || parts.is_empty() || u32::try_from(parts.len()).is_err() {
        return Err(Fault::Value("a run"));
    }
    let (mut run, mut first) = (Run { writer, parts: Vec::new(), blocks, needs: Vec::new() }, 0_u64);
    for (gap, bytes) in parts {
        let is_possible = ((HEADER_BYTES + TAG_BYTES) as u64..=STORED_PART_BYTES_MAX).contains(&bytes);
        first =
            first.checked_add(gap).filter(|&it| it < LBA_END && is_possible).ok_or(Fault::Value("an index part"))?;
        run.parts.push(PartRef { first, bytes });
    }
    for (sender, ranges) in needs {
        let (mut packs, mut last) = (PackSet::default(), 0_u32);
        for (gap, more) in ranges {
            let first = last.checked_add(gap).ok_or(Fault::Value("a pack"))?;
            last = first.checked_add(more).ok_or(Fault::Value("a pack"))?;
            packs.add(first, last);
        }
        run.needs.push(Need { sender, packs });
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> RepositoryKey {
        RepositoryKey { id: 1, secret: [4; 32], encrypts: true }
    }

    fn record() -> Record {
        let id = BackupId(5);
        let need =
            |sender, ranges: &[(u32, u32)]| Need { sender: BackupId(sender), packs: PackSet::new(ranges.to_vec()) };
        let run = |writer, needs| Run {
            writer: BackupId(writer),
            parts: vec![PartRef { first: 0, bytes: 60 }, PartRef { first: 1 << 40, bytes: 2 << 20 }],
            blocks: 1 << 41,
            needs,
        };
        let backup = Backup {
            id,
            cluster: ClusterId(0xc1),
            volume: VolumeId(17),
            name: "vm1".into(),
            snapshot: "g3/n455".into(),
            bytes: 1 << 40,
            made_at: 1_766_000_000_000,
            base: Some(BackupId(4)),
            sent_bytes: 4711,
            label: Some("nightly".into()),
            provenance: Provenance {
                sequence: NonZeroU64::new(0x102),
                was_encrypted: Some(true),
                was_restricted: None,
            },
        };
        let runs = vec![run(5, vec![need(5, &[(0, 0)]), need(2, &[(0, 2), (5, u32::MAX)])]), run(3, vec![])];
        Record { backup, runs, drafts: vec![BackupId(8)] }
    }

    #[test]
    fn records_come_back() {
        let (key, record) = (key(), record());
        let root = encode(&key, Kind::Root, &record, [0; SALT_BYTES]);
        assert_eq!(read_root(&key, BackupId(5), root.clone()), Ok(Root::Backup(record.clone())));
        let start = &root[..SUMMARY_END as usize];
        assert_eq!(read_summary(&key, BackupId(5), start), Ok(Root::Backup(record.backup.clone())));
        assert_eq!(read_root(&key, BackupId(6), root.clone()), Err(Fault::Content));
        assert_eq!(read_draft(&key, BackupId(5), root), Err(Fault::Magic));
        let draft = encode(&key, Kind::Draft, &record, [0; SALT_BYTES]);
        assert_eq!(read_draft(&key, BackupId(5), draft), Ok(record));
    }

    #[test]
    fn the_traits_end_a_root_as_a_list_that_older_releases_ignore() {
        let (key, text) = (RepositoryKey { encrypts: false, ..key() }, r#"{"policy":"silver"}"#);
        let root = encode(&key, Kind::Root, &Record::root(record().backup, Vec::new(), text), [0; SALT_BYTES]);
        let rest = decompress(&root[SUMMARY_END as usize..root.len() - TAG_BYTES], 100).unwrap();
        assert_eq!(rest, [&[0, 2], text.as_bytes(), &[0; 13]].concat());
        assert_eq!(read_root(&key, BackupId(5), root).unwrap().backup().unwrap().traits(), text.as_bytes());
    }

    #[test]
    fn the_provenance_follows_the_label_and_fits_beside_the_longest_texts() {
        let mut bytes = Vec::new();
        put_summary(&record().backup, &mut bytes);
        assert_eq!(bytes[77..95], *b"\x07nightly\x02\x01\0\0\0\0\0\0\x02\0");
        let text = "x".repeat(TEXT_BYTES_MAX);
        let mut longest = Backup { name: text.clone(), snapshot: text.clone(), label: Some(text), ..record().backup };
        longest.provenance.was_restricted = Some(true);
        bytes.clear();
        put_summary(&longest, &mut bytes);
        assert_eq!(bytes[463..466], [2, 2, 0]);
        assert_eq!(summary(longest.id, &bytes), Ok(Root::Backup(longest)));
    }

    proptest::proptest! {
        #[test]
        fn whatever_is_listed_ends_no_process(rest in proptest::collection::vec(proptest::num::u8::ANY, 0..200), runs in 0u8..3) {
            let key = key();
            let mut object = Guarded::new(&key, Kind::Root, &name::root(BackupId(5)), [0; SALT_BYTES], 0);
            object.piece(0, |into| put_summary(&record().backup, into));
            object.piece(1, |into| compress(&[&[runs], &rest[..]].concat(), false, into));
            if let Ok(Root::Backup(record)) = read_root(&key, BackupId(5), object.finish()) {
                // It can be written again.
                encode(&key, Kind::Root, &record, [0; SALT_BYTES]);
            }
        }
    }

    #[test]
    fn tombstones_say_why() {
        for (pruned, expected) in [(true, Root::Pruned), (false, Root::GivenUp)] {
            let stone = encode_tombstone(&key(), BackupId(5), pruned, [0; SALT_BYTES]);
            assert_eq!(stone.len() as u64, SUMMARY_END);
            assert_eq!(read_root(&key(), BackupId(5), stone), Ok(expected));
        }
    }
}
