//! Encryption at rest (docs/design/security.md#encryption): the store sees no plaintext, only guest I/O needs the key,
//! and plain data is converted.

use crate::clock::in_jumping_time;
use crate::rig::{Rig, SIZE, VOLUME, seeds};
use crate::snapshots::bytes_of;
use futures::future::try_join_all;
use lsm_block::index::{Found, Index, PageCache, SegmentKind};
use lsm_block::memory_store::Fault;
use lsm_block::segment::tags::{BlockTag, Tags};
use lsm_block::segment::{Footer, RecordHeader};
use lsm_block::store::Cooling;
use lsm_block::volume::salvage::{Salvage, SalvageProgress};
use lsm_block::{AckPolicy, Encryption, SegmentStore, Snapshot, Tuning, Volume, VolumeConfig, VolumeError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, BlockRange, CheckpointRef, Random, Scheme, SegmentName, ShardIndex, VolumeId, crc32c};

const BLOCK: usize = BLOCK_BYTES as usize;
const BLOCKS: u64 = SIZE / BLOCK_BYTES;
const SECRET: &[u8] = b"a guest's secret";
const CLONE: VolumeId = VolumeId(2);

fn rig(env: &Env, encryption: Encryption) -> Rig {
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    rig.keys.set(encryption);
    rig.store.record_writes();
    rig
}

/// All blocks are equal, and half of each compresses.
fn block() -> Vec<u8> {
    let mut dice = Random::new(1);
    let mut block = SECRET.repeat(BLOCK / 2 / SECRET.len());
    block.resize_with(BLOCK, || dice.word() as u8);
    block
}

fn image() -> Vec<u8> {
    block().repeat(BLOCKS as usize)
}

fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(SECRET.len()).any(|window| window == SECRET)
}

/// Writes the image by every path: rows, bands, the journal, and partial blocks.
async fn fill(rig: &Rig, volume: &Volume) {
    let image = image();
    let write = |offset: u64, length: u64| {
        volume.write(offset, rig.buffers.copy_of(&image[offset as usize..][..length as usize]), false)
    };
    for offset in (0..SIZE).step_by(1 << 19) {
        write(offset, 1 << 19).await.expect("a large write");
    }
    for first in (0..BLOCKS / 2).step_by(64) {
        try_join_all((first..first + 64).step_by(2).map(|at| write(at * BLOCK_BYTES, BLOCK_BYTES))).await.unwrap();
        write(first * BLOCK_BYTES + 512, 2 * BLOCK_BYTES).await.expect("an unaligned write");
    }
}

async fn convert(rig: &Rig, volume: &Volume) {
    rig.keys.set(Encryption::On);
    volume.refresh_encryption();
    for _ in 0..200 {
        if !volume.encryption().is_converting {
            return;
        }
        rig.env.sleep(Duration::from_secs(1)).await;
    }
    panic!("{:?}, {:?}", volume.encryption(), volume.status());
}

async fn until(env: &Env, what: &str, is_true: impl AsyncFn() -> bool) {
    for _ in 0..600 {
        if is_true().await {
            return;
        }
        env.sleep(Duration::from_secs(1)).await;
    }
    panic!("waited in vain until {what}");
}

/// The engine's conditions for reporting a volume as encrypted.
async fn is_clean(volume: &Volume) -> bool {
    volume.encryption().is_complete() && !volume.check_cold_garbage().await
}

async fn open_clone(rig: &Rig, pin: CheckpointRef) -> Arc<Volume> {
    rig.registers.create_clone(CLONE, SIZE, pin);
    Volume::open(VolumeConfig { id: CLONE, ..rig.config(Rig::tuning()) }).await.expect("a clone opens")
}

async fn read_snapshot(rig: &Rig, pin: CheckpointRef) -> Result<Vec<u8>, VolumeError> {
    Snapshot::open(rig.config(Rig::tuning()), pin, SIZE, true).await?.read(0, SIZE).await.map(bytes_of)
}

fn stored_secrets(rig: &Rig, volume: VolumeId) -> usize {
    rig.store.segments(volume).into_iter().filter(|name| has_secret(&rig.store.body(*name).unwrap())).count()
}

/// The tags of an uncompressed segment, of a footer, or of the first record of an append.
fn tags_in(name: SegmentName, bytes: &[u8]) -> Tags {
    if bytes.starts_with(b"XREC") {
        let offset = u64::from_le_bytes(bytes[56..64].try_into().unwrap());
        return RecordHeader::parse(bytes, name, offset).expect("a record").tags;
    }
    Footer::length_at_end(bytes)
        .map_or_default(|length| Footer::decode(&bytes[bytes.len() - length..], name).unwrap().tags)
}

#[test]
fn the_model_holds_if_encryption_is_enabled_at_any_time_and_no_nonce_is_used_twice() {
    in_jumping_time(async |env| {
        // All seeds use the same key, volume, generations and segment numbers, as a recovery of older metadata would.
        let mut used: BTreeMap<_, BlockTag> = BTreeMap::new();
        for seed in 0..seeds(4) {
            let scheme = if seed % 4 == 3 { Scheme::replica(3) } else { Scheme::rs(4, 2) };
            let mut rig = Rig::new(&env, seed, scheme.unwrap(), true, AckPolicy::Replicated);
            let (store, timer) = (rig.store.clone(), env.clone());
            let releasing = tokio::spawn(async move {
                loop {
                    timer.sleep(Duration::from_millis(50)).await;
                    store.release();
                }
            });
            rig.store.record_writes();
            rig.keys.set(if seed % 4 == 0 { Encryption::Strict } else { Encryption::Off });
            let mut volume = rig.open().await;
            for step in 0..120 {
                if step == seed % 4 * 20 && step > 0 {
                    rig.keys.set(Encryption::On);
                    volume.refresh_encryption();
                }
                volume.set_compression(seed % 4 == 2 && step % 40 < 20);
                volume = rig.step(volume, step, seed).await;
            }
            rig.start_all();
            rig.until_whole(&volume).await;
            convert(&rig, &volume).await;
            assert!(volume.encryption().is_complete());
            rig.check(&volume, false, &format!("seed {seed}, end")).await;
            volume.close().await.expect("a clean hand-over");
            releasing.abort();
            for (name, bytes) in rig.store.take_writes() {
                let tags = tags_in(name, &bytes);
                for tag in (0..512).map(|position| tags.get(position)).filter(|tag| !tag.is_plain()) {
                    assert_eq!(*used.entry((tag.salt(), tag.nonce())).or_insert(tag), tag, "a nonce is used twice");
                }
            }
        }
        assert!(used.len() > 5000 && used.keys().map(|(salt, _)| salt).collect::<BTreeSet<_>>().len() > 10);
    });
}

#[test]
fn the_store_is_given_no_plaintext_and_no_checksum_of_it() {
    for (encryption, compresses) in [(Encryption::Off, false), (Encryption::Strict, false), (Encryption::Strict, true)]
    {
        in_jumping_time(async |env| {
            let rig = rig(&env, encryption);
            let volume = rig.open().await;
            volume.set_compression(compresses);
            fill(&rig, &volume).await;
            assert!(compresses || volume.status().counters.row_bytes > SIZE / 2);
            volume.abandon();
            let volume = rig.open().await;
            rig.store.set_cooling(Cooling::After(Duration::from_secs(60)));
            env.sleep(Duration::from_secs(200)).await;
            assert!(!rig.store.objects().is_empty());
            assert!(rig.read_all(&volume).await == image());
            env.sleep(Duration::from_secs(30)).await;
            assert!(volume.status().counters.copied_blocks > 0 && rig.read_all(&volume).await == image());

            let (crc, writes) = (crc32c(&block()), rig.store.take_writes());
            let has_crc = |bytes: &[u8]| bytes.chunks(4).any(|word| word == crc.0.to_le_bytes());
            let mut found = Vec::new();
            volume.index().lookup(BlockRange::between(0, BLOCKS), &mut found).await.expect("a lookup");
            let crc_of = |found| if let Found::Data { place, .. } = found { place.crc.0 } else { panic!("a hole") };
            let distinct = found.into_iter().map(crc_of).collect::<BTreeSet<_>>().len() as u64;
            let leaks = [
                writes.iter().any(|(_, bytes)| has_secret(bytes)),
                writes.iter().any(|(_, bytes)| has_crc(bytes)),
                distinct < BLOCKS,
            ];
            assert_eq!(leaks, [encryption == Encryption::Off; 3]);
            let status = volume.status();
            assert!(!compresses || status.stored_bytes + status.cold.bytes < SIZE * 2 / 3, "{status:?}");
        });
    }
}

#[test]
fn an_altered_or_plain_block_is_refused_although_its_checksums_hold_and_one_without_a_tag_is_lost() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Off);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&block()), false).await.expect("a plain write");
        let plain = volume.pin().await.expect("a snapshot");
        convert(&rig, &volume).await;
        volume.write(0, Buf::copied(&block().repeat(3)), false).await.expect("a write");
        let pin = volume.pin().await.expect("a snapshot");
        rig.keys.set(Encryption::Strict);
        assert!(matches!(read_snapshot(&rig, plain).await, Err(VolumeError::Unauthentic { offset: 0, .. })));

        let config = rig.config(Rig::tuning());
        let index = Index::open(VOLUME, config.store, config.cache, pin).await.expect("an index");
        let is_live = |one: &&lsm_block::index::SegmentRecord| one.kind == SegmentKind::Data && one.live == 3;
        let name = index.segments().iter().find(is_live).expect("its segment").sealed.name;
        let original = rig.store.body(name).expect("its bytes");
        let tags = 3 * BLOCK + 60;
        // Adding the CRC's polynomial changes no checksum.
        for (at, offset) in [(BLOCK + 100, BLOCK_BYTES), (tags + 2 * 32 + 20, 2 * BLOCK_BYTES), (tags + 6, 0)] {
            let mut body = original.to_vec();
            body[at..].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, bits)| *byte ^= bits);
            rig.store.replace_body(name, &body);
            let config = VolumeConfig { cache: Arc::default(), ..rig.config(Rig::tuning()) };
            let read = Snapshot::open(config, pin, SIZE, true).await.unwrap().read(0, SIZE).await;
            assert!(matches!(read, Err(VolumeError::Unauthentic { offset: found, .. }) if found == offset), "{read:?}");
        }

        rig.store.replace_body(name, &original);
        volume.read(0, SIZE).await.expect("a read that caches the tags");
        rig.store.damage(name, tags as u64);
        let lost = volume.unreadable(0, SIZE).await.expect("a check");
        assert_eq!(lost.iter().map(|range| range.end - range.start).sum::<u64>(), 3 * BLOCK_BYTES);
    });
}

#[test]
fn the_search_for_unreadable_data_reports_exactly_the_altered_block() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Strict);
        let volume = rig.open().await;
        volume.write(0, Buf::copied(&block().repeat(3)), false).await.expect("a write");
        let (pin, config) = (volume.pin().await.expect("a snapshot"), rig.config(Rig::tuning()));
        let index = Index::open(VOLUME, config.store, config.cache, pin).await.expect("an index");
        let is_live = |one: &&lsm_block::index::SegmentRecord| one.kind == SegmentKind::Data && one.live == 3;
        let name = index.segments().iter().find(is_live).expect("its segment").sealed.name;
        let mut body = rig.store.body(name).expect("its bytes").to_vec();
        // Adding the CRC's polynomial changes no checksum, so only decryption can detect it.
        body[BLOCK + 100..].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, bits)| *byte ^= bits);
        rig.store.replace_body(name, &body);
        let altered = BLOCK_BYTES..2 * BLOCK_BYTES;
        assert_eq!(volume.unreadable(0, SIZE).await.expect("a check"), [altered]);
    });
}

#[test]
fn only_guest_io_needs_the_key_and_a_missing_or_wrong_one_loses_nothing() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Strict);
        let volume = rig.open().await;
        fill(&rig, &volume).await;
        volume.abandon();
        // The volume is known to be encrypted by its own data.
        rig.keys.set(Encryption::Off);
        rig.keys.set_secret(None);
        let volume = rig.open().await;
        let is_missing =
            |result: Result<(), VolumeError>| matches!(result, Err(VolumeError::MissingKey { volume: VOLUME }));
        assert!(volume.encryption().lacks_key && volume.encryption().needs_own_key);
        assert!(is_missing(volume.read(0, SIZE).await.map(drop)));
        assert!(is_missing(volume.write(0, Buf::copied(&block()), false).await));
        assert!(is_missing(volume.zero(512, 512, false).await));

        rig.store.lose_position(ShardIndex(1));
        rig.until(&volume, |status| rig.store.repairs() > 0 && status.segments_with_holes == 0).await;
        let mut image = image();
        for at in (0..BLOCKS).step_by(3) {
            volume.trim(at * BLOCK_BYTES, BLOCK_BYTES, false).await.expect("a trim");
            image[at as usize * BLOCK..][..BLOCK].fill(0);
        }
        let pin = volume.pin().await.expect("a snapshot");
        env.sleep(Duration::from_secs(120)).await;
        assert!(volume.status().counters.packed_blocks > 0 && volume.status().segments_lost == 0);
        assert_eq!(volume.unreadable(0, SIZE).await.expect("a check"), []);
        assert!(is_missing(read_snapshot(&rig, pin).await.map(drop)));

        rig.keys.set_secret(Some(2));
        assert!(matches!(read_snapshot(&rig, pin).await, Err(VolumeError::Unauthentic { .. })));
        rig.keys.set_secret(Some(1));
        assert!(rig.read_all(&volume).await == image && read_snapshot(&rig, pin).await.unwrap() == image);
        assert!(volume.encryption().is_complete());
    });
}

#[test]
fn plain_data_is_converted_online_and_what_snapshots_keep_of_it_is_reported() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Off);
        let volume = rig.open_tuned(Tuning { checkpoint_bytes: 1 << 20, ..Rig::tuning() }).await;
        fill(&rig, &volume).await;
        let pin = volume.pin().await.expect("a snapshot");
        volume.write(0, Buf::copied(&block()), false).await.expect("a write that stays in the journal");

        rig.keys.set_secret(None);
        rig.keys.set(Encryption::On);
        volume.refresh_encryption();
        assert!(volume.encryption().is_converting);
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(
            (volume.encryption().plain_bytes, volume.status().fetch_waits),
            (SIZE, Some("its encryption key is not available"))
        );
        let before = rig.store.segments(VOLUME);
        rig.keys.set_secret(Some(1));
        rig.store.take_writes();
        convert(&rig, &volume).await;
        let status = volume.encryption();
        assert!(status.plain_bytes == 0 && status.snapshot_plain_bytes >= SIZE && !status.is_complete(), "{status:?}");
        assert!(read_snapshot(&rig, pin).await.unwrap() == image());

        volume.unpin(vec![pin.segment.number]).await.expect("released");
        env.sleep(Duration::from_secs(60)).await;
        assert!(volume.encryption().is_complete() && rig.read_all(&volume).await == image());
        assert!(!rig.store.take_writes().iter().any(|(_, bytes)| has_secret(bytes)));
        assert!(rig.store.segments(VOLUME).iter().all(|name| !before.contains(name)), "data or index pages are left");
    });
}

#[test]
fn a_snapshot_without_data_does_not_delay_the_conversion() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Off);
        let volume = rig.open().await;
        let pin = volume.pin().await.expect("a snapshot");
        rig.keys.set(Encryption::On);
        volume.refresh_encryption();
        convert(&rig, &volume).await;
        assert!(volume.encryption().is_complete(), "{:?}", volume.encryption());
        assert!(read_snapshot(&rig, pin).await.unwrap().iter().all(|byte| *byte == 0));
    });
}

#[test]
fn a_plain_object_that_outlives_the_conversion_is_reported_until_it_is_deleted() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Off);
        rig.store.set_cooling(Cooling::After(Duration::from_secs(60)));
        let volume = rig.open().await;
        fill(&rig, &volume).await;
        until(&env, "data is cold", async || volume.status().cold.live_bytes > 0).await;
        let mut objects = rig.store.objects().into_iter().filter_map(|name| Some((name, rig.store.body(name)?)));
        let (name, body) = objects.find(|(_, body)| has_secret(body)).expect("a plain object");
        convert(&rig, &volume).await;
        until(&env, "the conversion is complete", async || is_clean(&volume).await).await;

        // The same state as after a deletion that the bucket has missed.
        rig.store.store_cold(name, vec![body]).await.expect("an upload");
        assert!(volume.check_cold_garbage().await);
        until(&env, "the deletion is repeated", async || is_clean(&volume).await).await;
        assert!(!rig.store.objects().contains(&name));

        rig.store.set_bucket_offline(true);
        assert!(volume.check_cold_garbage().await, "a bucket that cannot be listed may have plain objects");
    });
}

#[test]
fn overlapping_reads_of_a_snapshot_succeed_after_its_data_went_to_the_cold_tier() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Strict);
        let volume = rig.open().await;
        fill(&rig, &volume).await;
        let pin = volume.pin().await.expect("a pin");
        rig.store.set_cooling(Cooling::After(Duration::from_secs(60)));
        until(&env, "data is cold", async || volume.status().cold.live_bytes >= SIZE).await;
        env.sleep(Duration::from_secs(600)).await;

        // One read is delayed at each of its calls in turn. The next one is delayed at its first calls, until the former has
        // found that the segment is cold.
        for (first, second) in (0..12).flat_map(|first| (0..3).map(move |second| (first, second))) {
            let config = VolumeConfig { cache: Arc::new(PageCache::new(1 << 20)), ..rig.config(Rig::tuning()) };
            let snapshot = Snapshot::open(config, pin, SIZE, true).await.expect("it opens");
            let mut reads = Vec::new();
            for stalled in [first, second] {
                rig.store.plan(stalled, Fault::Stall);
                reads.push(tokio::spawn(snapshot.read(0, BLOCK_BYTES)));
                env.sleep(Duration::from_millis(10)).await;
                rig.store.clear_plans();
            }
            rig.store.release();
            for read in reads {
                let read = read.await.expect("no panic").map(bytes_of);
                assert!(read.is_ok_and(|bytes| bytes == block()), "calls {first} and {second}");
            }
        }
    });
}

#[test]
fn a_rollback_to_plain_data_is_converted_again() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Off);
        let volume = rig.open().await;
        volume.set_compression(true);
        fill(&rig, &volume).await;
        let plain = volume.pin().await.expect("a snapshot");
        convert(&rig, &volume).await;
        let kept = volume.pin().await.expect("a snapshot");
        volume.close().await.expect("a hand-over");
        Volume::roll_back(rig.config(Rig::tuning()), plain, SIZE, kept).await.expect("a rollback");
        let volume = rig.open().await;
        assert_eq!(volume.encryption().plain_bytes, SIZE);
        volume.unpin(vec![plain.segment.number, kept.segment.number]).await.expect("released");
        env.sleep(Duration::from_secs(120)).await;
        assert!(volume.encryption().is_complete() && stored_secrets(&rig, VOLUME) == 0);
        assert!(volume.status().stored_bytes < SIZE * 2 / 3, "it stays compressed");
        assert!(rig.read_all(&volume).await == image());
    });
}

#[test]
fn a_flattened_clone_needs_neither_the_key_nor_the_plain_data_of_its_parent() {
    for encryption in [Encryption::Off, Encryption::On] {
        in_jumping_time(async |env| {
            let rig = rig(&env, encryption);
            let parent = rig.open().await;
            fill(&rig, &parent).await;
            let clone = open_clone(&rig, parent.pin().await.expect("a snapshot")).await;
            convert(&rig, &clone).await;
            assert_eq!(clone.encryption().borrowed_plain_bytes, if encryption == Encryption::Off { SIZE } else { 0 });
            assert!(!clone.encryption().needs_own_key);
            clone.write(512, Buf::copied(&block()[512..]), false).await.expect("a partial write");
            assert!(rig.read_all(&clone).await == image());
            clone.flatten().await.expect("it begins");
            assert!(clone.flattened().await);
            clone.close().await.expect("a hand-over");

            rig.keys.delete(VOLUME);
            let clone = Volume::open(VolumeConfig { id: CLONE, ..rig.config(Rig::tuning()) }).await.expect("it opens");
            convert(&rig, &clone).await;
            assert!(clone.encryption().is_complete() && stored_secrets(&rig, CLONE) == 0);
            assert!(rig.read_all(&clone).await == image());
        });
    }
}

#[test]
fn salvage_decrypts_segments_rows_and_records_and_stops_without_the_key() {
    in_jumping_time(async |env| {
        let rig = rig(&env, Encryption::Strict);
        let volume = rig.open_tuned(Tuning { checkpoint_bytes: 2 << 20, ..Rig::tuning() }).await;
        fill(&rig, &volume).await;
        volume.abandon();
        rig.store.devices().into_iter().for_each(|device| rig.store.stop(device));
        let source = rig.config(Tuning { io_timeout: Duration::from_secs(1), ..Rig::tuning() });
        assert!(Volume::open(source.clone()).await.is_err(), "it is taken, and not recovered");
        rig.store.devices().into_iter().for_each(|device| rig.store.start(device));
        rig.registers.create(CLONE, SIZE);
        let target = Volume::open(VolumeConfig { id: CLONE, ..rig.config(Rig::tuning()) }).await.expect("a target");
        let salvage =
            Salvage { source, origin: None, is_checkpointed: false, is_suspect: false, versions_max: 1 << 20 };
        let progress = tokio::sync::watch::Sender::new(SalvageProgress::default());
        assert!(salvage.run(&target, &progress).await.expect("a salvage").is_exact());
        assert!(rig.read_all(&target).await == image());
        rig.keys.delete(VOLUME);
        assert!(matches!(salvage.run(&target, &progress).await, Err(VolumeError::MissingKey { volume: VOLUME })));
    });
}

#[test]
fn concurrent_reads_share_the_read_of_their_tags_and_later_ones_need_none() {
    in_jumping_time(async |env| {
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), true, AckPolicy::Replicated);
        rig.keys.set(Encryption::Strict);
        let volume = rig.open_tuned(Tuning { read_window: Duration::from_secs(1), ..Rig::tuning() }).await;
        volume.write(0, Buf::copied(&block().repeat(100)), false).await.expect("a write");
        volume.checkpoint().await.expect("a checkpoint");
        let read = |block| volume.read(block * BLOCK_BYTES, BLOCK_BYTES);
        // Reading a hole confirms the journal set, and needs no tag.
        read(100).await.expect("a read");
        let before = rig.store.calls();
        // More reads of nearby blocks would start the readahead.
        try_join_all([71, 3].map(read)).await.expect("reads");
        assert_eq!(rig.store.calls(), before + 3);
        read(3).await.expect("a read");
        assert_eq!(rig.store.calls(), before + 4);
    });
}
