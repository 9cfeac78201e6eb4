//! A log whose checksums hold and whose content cannot be: refused by name, never a panic in the middle of a take-over.

use crate::rig::{Rig, VOLUME};
use lsm_block::segment::{EntryKind, Footer, FooterEntry};
use lsm_block::store::{Registers, SegmentStore};
use lsm_block::volume::SIZE_MAX;
use lsm_block::{AckPolicy, StoreError, Volume, VolumeError};
use xsan_env::Buf;
use xsan_env::os::OsRuntime;
use xsan_types::{
    BLOCK_BYTES, ChangeToken, Crc32c, Generation, JournalSet, Lba, PgId, PoolId, RegisterChange, Scheme, SealedSegment,
    SegmentName, Sequence, SetId, SetMember, Version, VolumeId, crc32c,
};

const SEGMENT: SegmentName =
    SegmentName { volume: VOLUME, generation: Generation(1), number: 1, pg: PgId { pool: PoolId(1), index: 0 } };

/// Takes a volume over whose only journal member tells of one sealed segment: of one block, with a footer that tells of `blocks`.
async fn take_over(blocks: u32, line: impl Fn(SealedSegment) -> SealedSegment) -> Result<(), VolumeError> {
    let rig = Rig::new(&OsRuntime::current(), 1, Scheme::replica(1).unwrap(), false, AckPolicy::Replicated);
    let version = Version { generation: Generation(1), sequence: Sequence(1) };
    let entry = FooterEntry { kind: EntryKind::Data, lba: Lba(0), count: blocks.into(), version };
    let crcs = vec![crc32c(&[7; 4096]); blocks as usize];
    let footer = Footer { segment: SEGMENT, entries: vec![entry], crcs, ..Footer::default() }.encode();
    let body = vec![Buf::copied(&[7; 4096]), Buf::copied(&footer)];
    rig.store.seal(SEGMENT, body).await.expect("sealed");
    let footer_crc: Crc32c = crc32c(&footer);
    let sealed = SealedSegment { name: SEGMENT, bytes: 8192, footer_offset: 4096, footer_crc, holes: 0 };

    let id = SetId { generation: Generation(1), number: 1 };
    let device = rig.store.devices()[0];
    let made = rig.store.create_member(device, VOLUME, id, vec![line(sealed)]).await.expect("a member");
    let members = vec![SetMember { device, incarnation: made.incarnation }];
    let change = |version, change| {
        let generation = Generation(u64::from(version > 1));
        rig.registers.change(VOLUME, generation, version, ChangeToken(version.into()), change)
    };
    let taken = change(1, RegisterChange::Take).await.expect("taken");
    change(taken.version, RegisterChange::Set(Some(JournalSet { id, members }))).await.expect("registered");

    let volume = Volume::open(rig.config(Rig::tuning())).await?;
    assert_eq!(volume.read(0, BLOCK_BYTES).await?.len(), 1);
    volume.close().await
}

#[tokio::test]
async fn a_segment_that_tells_of_blocks_it_does_not_have_is_refused() {
    take_over(1, |line| line).await.expect("a sound segment is taken over");
    let result = take_over(2, |line| line).await;
    assert!(matches!(result, Err(VolumeError::Footer { .. })), "{result:?}");
    // Such a line is that of a compressed segment, and this one has no pages.
    let result = take_over(1, |line| SealedSegment { footer_offset: 12288, ..line }).await;
    assert!(matches!(result, Err(VolumeError::Store(StoreError::Corrupt { .. }))), "{result:?}");
}

#[tokio::test]
async fn what_lies_beyond_the_index_is_refused_and_the_volume_goes_on() {
    let rig = Rig::new(&OsRuntime::current(), 1, Scheme::replica(1).unwrap(), false, AckPolicy::Replicated);
    let huge = VolumeId(2);
    rig.registers.create(huge, 2 * SIZE_MAX);
    let volume = Volume::open(lsm_block::VolumeConfig { id: huge, ..rig.config(Rig::tuning()) }).await.expect("open");
    let block = || Buf::copied(&[1; 4096]);
    assert!(matches!(volume.write(SIZE_MAX, block(), false).await, Err(VolumeError::Invalid)));
    assert!(matches!(volume.zero(SIZE_MAX, BLOCK_BYTES, false).await, Err(VolumeError::Invalid)));
    volume.write(SIZE_MAX - BLOCK_BYTES, block(), false).await.expect("the last block that is served");
    volume.resize(SIZE_MAX / 2).await.expect("it shrinks to what can be served");
    volume.close().await.expect("a clean hand-over");
}
