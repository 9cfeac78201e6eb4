//! Salvage (R4): the newest readable data reaches a new volume, every other byte is listed, and the source stays as it is.

use crate::clock::in_jumping_time;
use crate::lost_index::{BLOCKS, Written, bytes, lose_pages_of, tuning};
use crate::rig::{Rig, SIZE, VOLUME};
use lsm_block::index::{Found, SegmentKind};
use lsm_block::memory_store::MemoryRegisters;
use lsm_block::store::Registers;
use lsm_block::volume::salvage::{Salvage, SalvageProgress, SalvageReport};
use lsm_block::{Piece, Volume, VolumeConfig, VolumeError};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, BlockRange, ChangeToken, Generation, Register, RegisterChange, VolumeId};

const TARGET: VolumeId = VolumeId(2);

fn of(rig: &Rig) -> Salvage {
    Salvage {
        source: rig.config(tuning()),
        origin: None,
        is_checkpointed: false,
        is_suspect: false,
        versions_max: 1 << 20,
    }
}

async fn target(rig: &Rig, size: u64) -> Arc<Volume> {
    rig.registers.create(TARGET, size);
    Volume::open(VolumeConfig { id: TARGET, ..rig.config(Rig::tuning()) }).await.expect("the target opens")
}

/// The report, and the content of the new volume.
async fn run(rig: &Rig, salvage: Salvage) -> (SalvageReport, Vec<u8>) {
    let source = || (rig.registers.get(VOLUME), rig.store.segments(VOLUME), rig.store.members(VOLUME));
    let (before, target) = (source(), target(rig, SIZE).await);
    let progress = watch::Sender::new(SalvageProgress::default());
    let report = salvage.run(&target, &progress).await.expect("a salvage");
    assert_eq!(source(), before, "the source has changed");
    let end = *progress.borrow();
    assert!(end.is_copying && end.done_bytes == end.total_bytes, "{end:?}");
    (report, rig.read_all(&target).await)
}

fn only(range: Range<u64>) -> Vec<Range<u64>> {
    std::iter::once(range).collect()
}

async fn take(registers: &MemoryRegisters, token: u128) -> Register {
    registers.change(VOLUME, Generation(0), 0, ChangeToken(token), RegisterChange::Take).await.expect("taken")
}

impl Written {
    async fn trim(&mut self, blocks: Range<u64>) {
        let Range { start, end } = bytes(blocks);
        self.image[start as usize..end as usize].fill(0);
        self.volume.trim(start, end - start, false).await.expect("a trim");
    }

    /// Ends the owner, and loses all index segments.
    async fn lose_index(&mut self) {
        self.crash();
        let segments = self.volume.index().segments().into_iter().filter(|segment| segment.kind == SegmentKind::Index);
        segments.for_each(|segment| self.rig.store.lose_segment(segment.sealed.name));
        assert!(Volume::open(self.rig.config(tuning())).await.is_err(), "it still opens");
    }
}

#[test]
fn a_volume_that_does_not_open_is_salvaged_from_footers_rows_and_journal() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.volume.set_compression(true);
        // Segments of every length modulo k, for every amount of padding.
        for (round, count) in (2..).zip([300, 1, 2, 3, 4]) {
            written.write(500..500 + count, round).await;
            written.volume.checkpoint().await.expect("a checkpoint");
        }
        assert!(written.volume.status().counters.compressed_segments > 0);
        written.volume.set_compression(false);
        written.rig.until_rows(&written.volume).await;
        written.image[..512 << 10].fill(1);
        written.write(1000..1010, 9).await;
        written.trim(1005..1100).await;
        written.lose_index().await;

        let (report, image) = run(&written.rig, of(&written.rig)).await;
        assert!(image == written.image, "{report:?}");
        assert_eq!(report.unconfirmed.ranges, [bytes(0..1005), bytes(1100..BLOCKS)]);
        assert_eq!((report.empty.ranges, report.lost.bytes), (only(bytes(1005..1100)), 0));
    });
}

#[test]
fn only_the_blocks_of_lost_pages_are_unconfirmed_and_a_trim_elsewhere_stays() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.trim(1400..1410).await;
        written.volume.checkpoint().await.expect("a checkpoint");
        lose_pages_of(&mut written, 100..200).await;
        written.restart().await;
        let gaps = written.volume.unreadable(0, SIZE).await.expect("it is read");
        written.volume.close().await.expect("a hand-over");
        let (report, image) = run(&written.rig, of(&written.rig)).await;
        assert!(image == written.image && !gaps.is_empty(), "{report:?}");
        assert_eq!((report.unconfirmed.ranges, report.empty.bytes, report.lost.bytes), (gaps, 0, 0));
    });
}

#[test]
fn a_damaged_block_is_listed_as_lost_and_neither_it_nor_an_older_version_is_copied() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.write(10..20, 2).await;
        written.volume.checkpoint().await.expect("a checkpoint");
        let (index, mut found) = (Arc::clone(written.volume.index()), Vec::new());
        index.lookup(BlockRange::between(15, 16), &mut found).await.expect("a look-up");
        let [Found::Data { place, .. }] = found[..] else { panic!("{found:?}") };
        written.lose_index().await;
        let segment = index.segment(place.number).expect("it is listed").sealed.name;
        written.rig.store.damage(segment, u64::from(place.position) * BLOCK_BYTES);
        let (report, image) = run(&written.rig, of(&written.rig)).await;
        written.image[15 * BLOCK_BYTES as usize..][..BLOCK_BYTES as usize].fill(0);
        assert!(image == written.image);
        assert_eq!((report.lost.ranges, report.copied_bytes), (only(bytes(15..16)), SIZE - BLOCK_BYTES));
    });
}

#[test]
fn an_outdated_register_hides_no_data_and_confirms_none() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        // The pin keeps the outdated checkpoint readable.
        let outdated = written.volume.pin().await.expect("a snapshot");
        written.restart().await;
        written.write(200..900, 2).await;
        written.volume.close().await.expect("a hand-over");
        let registers = MemoryRegisters::default();
        registers.create(VOLUME, SIZE);
        let Register { generation, version, .. } = take(&registers, 1).await;
        let checkpoint = RegisterChange::Checkpoint(outdated);
        registers.change(VOLUME, generation, version, ChangeToken(2), checkpoint).await.expect("registered");
        let mut salvage = of(&written.rig);
        salvage.source.registers = Arc::new(registers);
        let (report, image) = run(&written.rig, salvage).await;
        assert!(image == written.image);
        assert_eq!(report.unconfirmed.ranges, only(0..SIZE));
        written.restart().await;
    });
}

#[test]
fn an_owner_is_not_fenced_and_its_unread_journal_confirms_nothing() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.write(0..1, 2).await;
        let (report, _) = run(&written.rig, of(&written.rig)).await;
        assert_eq!(report.unconfirmed.ranges, only(0..SIZE));
        written.write(1..2, 2).await;
    });
}

#[test]
fn a_healthy_volume_is_copied_exactly_after_a_rollback_and_a_crash() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        let (first, image) = (written.volume.pin().await.expect("a snapshot"), written.image.clone());
        written.write(0..50, 2).await;
        let kept = written.volume.pin().await.expect("a snapshot");
        written.volume.close().await.expect("a hand-over");
        Volume::roll_back(written.rig.config(tuning()), first, SIZE, kept).await.expect("a rollback");
        written.image = image;
        written.restart().await;
        written.write(40..400, 3).await;
        written.crash();
        take(&written.rig.registers, 1).await;
        let (report, image) = run(&written.rig, of(&written.rig)).await;
        assert!(image == written.image && report.is_exact(), "{report:?}");
    });
}

#[test]
fn a_volume_with_more_versions_than_fit_in_memory_takes_several_passes() {
    in_jumping_time(async |env| {
        const STEP: u64 = 48 << 20;
        let mut written = Written::empty(&env).await;
        written.volume.resize(8 * STEP).await.expect("it grows");
        for (round, at) in (1..).zip([0, 7, 3, 1, 5, 2, 6, 4, 0, 5]) {
            written.volume.write(at * STEP, Buf::copied(&[round; 4096]), false).await.expect("a write");
        }
        written.volume.trim(2 * STEP, 2 * STEP, false).await.expect("a trim");
        written.volume.checkpoint().await.expect("a checkpoint");
        written.lose_index().await;
        let (target, progress) = (target(&written.rig, 8 * STEP).await, watch::Sender::default());
        Salvage { versions_max: 1, ..of(&written.rig) }.run(&target, &progress).await.expect("a salvage");
        for (at, expected) in (0..).zip([9, 4, 0, 0, 8, 10, 7, 2]) {
            let read = target.read(at * STEP, BLOCK_BYTES).await.expect("a read");
            assert_eq!(if let [Piece::Data(data)] = &read[..] { data[0] } else { 0 }, expected, "block {at}");
        }
    });
}

#[test]
fn a_clone_gets_the_rest_from_its_origin_and_nothing_that_its_parent_wrote_later() {
    in_jumping_time(async |env| {
        const CLONE: VolumeId = VolumeId(3);
        let mut written = Written::full(&env).await;
        let (origin, mut expected) = (written.volume.pin().await.expect("a snapshot"), written.image.clone());
        written.write(0..400, 2).await;
        written.volume.close().await.expect("a hand-over");
        let rig = &written.rig;
        rig.registers.create_clone(CLONE, SIZE, origin);
        let source = VolumeConfig { id: CLONE, ..rig.config(tuning()) };
        let clone = Volume::open(source.clone()).await.expect("it opens");
        clone.write(0, Buf::copied(&[7; 4096]), false).await.expect("a write");
        expected[..4096].fill(7);
        clone.close().await.expect("a hand-over");
        rig.store.lose_segment(clone.index().checkpoint().expect("a checkpoint").segment);
        let (report, image) = run(rig, Salvage { source, origin: Some(origin), ..of(rig) }).await;
        assert!(image == expected, "{report:?}");
    });
}

#[test]
fn unsealed_rows_that_are_gone_leave_older_data_that_is_not_confirmed() {
    in_jumping_time(async |env| {
        let mut written = Written::empty(&env).await;
        written.rig.until_rows(&written.volume).await;
        written.volume.flush().await.expect("a flush");
        written.crash();
        let (rig, members) = (&written.rig, written.volume.status().members);
        for device in rig.store.devices().into_iter().filter(|device| members.iter().all(|one| one.device != *device)) {
            rig.store.lose(device);
            rig.store.start(device);
        }
        take(&rig.registers, 1).await;
        let (report, _) = run(rig, of(rig)).await;
        assert!(report.notes.iter().any(|note| note.contains("unsealed writes")), "{report:?}");
        assert_eq!(report.lost.bytes + report.unconfirmed.bytes + report.empty.bytes, SIZE);
    });
}

#[test]
fn nothing_is_confirmed_while_the_only_journal_member_that_kept_its_power_is_offline() {
    in_jumping_time(async |env| {
        let mut written = Written::full(&env).await;
        written.crash();
        let (rig, members) = (&written.rig, written.volume.status().members);
        rig.store.stop(members[0].device);
        for member in &members[1..] {
            rig.store.power_loss(member.device);
            rig.store.start(member.device);
        }
        take(&rig.registers, 1).await;
        let (report, _) = run(rig, of(rig)).await;
        assert!(report.notes.iter().any(|note| note.contains("journal is offline")), "{report:?}");
        assert_eq!(report.lost.bytes + report.unconfirmed.bytes + report.empty.bytes, SIZE);
    });
}

#[test]
fn data_on_offline_hosts_is_not_called_lost() {
    in_jumping_time(async |env| {
        let written = Written::full(&env).await;
        written.volume.close().await.expect("a hand-over");
        let target = target(&written.rig, SIZE).await;
        written.rig.store.devices().into_iter().take(3).for_each(|device| written.rig.store.stop(device));
        let progress = watch::Sender::default();
        let ended = of(&written.rig).run(&target, &progress).await;
        assert!(matches!(ended, Err(VolumeError::TimedOut)) && !progress.borrow().is_copying, "{ended:?}");
    });
}
