//! Recovery from journals that are written by hand: damaged ones, and those of an older release (docs/design/writes.md#takeover).

use crate::clock::in_jumping_time;
use crate::rig::{Rig, VOLUME};
use lsm_block::memory_store::MemoryRegisters;
use lsm_block::segment::{Band, Durability, Entry, EntryKind, RecordHeader, RowsRef};
use lsm_block::store::{Outage, Registers, SegmentStore};
use lsm_block::{AckPolicy, Volume, VolumeConfig, VolumeError};
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};
use xsan_types::{
    BLOCK_BYTES, ChangeToken, DeviceId, FlushRequest, Generation, JournalSet, Lba, MemberRef, PgId, PoolId, Register,
    RegisterChange, RegisterError, Scheme, SegmentName, Sequence, SetId, SetMember, VolumeId, crc32c,
};

const BLOCK: usize = BLOCK_BYTES as usize;
const HEADER: usize = 512;
const RECORD: usize = HEADER + BLOCK;
const PG: PgId = PgId { pool: PoolId(1), index: 0 };
const JOURNAL: SegmentName = SegmentName { volume: VOLUME, generation: Generation(1), number: 1, pg: PG };
const ROWS: SegmentName = SegmentName { number: 2, ..JOURNAL };

fn first_header() -> RecordHeader {
    RecordHeader { segment: JOURNAL, header_bytes: HEADER as u32, ..RecordHeader::default() }
}

/// Three records, each flushed before the next. Record n fills block n with n + 1.
fn three_records() -> Vec<u8> {
    let record = |at: usize| {
        let mut bytes = vec![at as u8 + 1; RECORD];
        let entry = Entry { kind: EntryKind::Data, lba: Lba(at as u64), count: 1, sequence: Sequence(at as u64 + 1) };
        let durability = Durability { flushed_bytes: (at * RECORD) as u32, ..Durability::default() };
        let header =
            RecordHeader { offset: (at * RECORD) as u64, first_block: at as u32, durability, ..first_header() };
        RecordHeader { entries: vec![entry], crcs: vec![crc32c(&bytes[HEADER..])], ..header }.encode(&mut bytes);
        bytes
    };
    (0..3).flat_map(record).collect()
}

fn flipped(at: usize) -> Vec<u8> {
    let mut bytes = three_records();
    bytes[at] ^= 1;
    bytes
}

/// A volume on four devices at 2+2. The first N are its journal members, and have flushed these bytes.
async fn with_journals<const N: usize>(env: &Env, journals: [Vec<u8>; N]) -> (Rig, Vec<DeviceId>) {
    let rig = Rig::new(env, 1, Scheme::rs(2, 2).unwrap(), false, AckPolicy::Replicated);
    let (devices, set) = (rig.store.devices(), SetId { generation: Generation(1), number: 1 });
    let mut members = Vec::new();
    for (&device, bytes) in devices.iter().zip(journals) {
        let incarnation = rig.store.create_member(device, VOLUME, set, Vec::new()).await.expect("a member").incarnation;
        let member = MemberRef { device, volume: VOLUME, set, incarnation };
        if !bytes.is_empty() {
            rig.store.append(member, JOURNAL, 0, Buf::copied(&bytes), false).await.expect("an append");
        }
        let flush =
            FlushRequest { device, incarnation, member: Some(member), replicas: Vec::new(), shards: Vec::new() };
        rig.store.flush(flush).await.expect("a flush");
        members.push(SetMember { device, incarnation });
    }
    let change = |generation, version, token, change| {
        rig.registers.change(VOLUME, generation, version, ChangeToken(token), change)
    };
    let taken = change(Generation(0), 0, 1, RegisterChange::Take).await.expect("taken");
    let set = RegisterChange::Set(Some(JournalSet { id: set, members }));
    change(taken.generation, taken.version, 2, set).await.expect("registered");
    (rig, devices)
}

/// The first byte of each of the first three blocks after a take-over, and whether the volume is suspect.
async fn recovered(rig: &Rig) -> ([u8; 3], bool) {
    let image = rig.read_all(&rig.open().await).await;
    ([0, 1, 2].map(|block| image[block * BLOCK]), rig.registers.suspicion(VOLUME).is_some())
}

#[test]
fn a_take_over_waits_for_an_offline_member_when_a_restarted_one_lacks_a_record() {
    in_jumping_time(async |env| {
        let damaged = [0, 30, HEADER].map(|at| flipped(2 * RECORD + at));
        let vanished = [&three_records()[..2 * RECORD], &[0; RECORD]].concat();
        for bytes in damaged.into_iter().chain([vanished]) {
            let (rig, devices) = with_journals(&env, [bytes, three_records()]).await;
            rig.store.start(devices[0]);
            rig.store.stop(devices[1]);
            assert!(Volume::open(rig.config(Rig::tuning())).await.is_err(), "it goes on without the record");
            rig.store.start(devices[1]);
            assert_eq!(recovered(&rig).await, ([1, 2, 3], false));
        }
    });
}

#[test]
fn damage_to_a_record_that_was_never_acknowledged_does_not_close_the_volume() {
    in_jumping_time(async |env| {
        let journals = [flipped(2 * RECORD + HEADER), three_records()[..2 * RECORD].to_vec()];
        let (mut rig, _) = with_journals(&env, journals).await;
        rig.restart_all();
        assert_eq!(recovered(&rig).await, ([1, 2, 0], false));
    });
}

#[test]
fn a_member_that_lost_power_opens_the_volume_as_suspect_when_a_live_one_is_unreadable() {
    in_jumping_time(async |env| {
        let (rig, devices) = with_journals(&env, [three_records(), three_records()[..2 * RECORD].to_vec()]).await;
        rig.store.set_bad_sectors(devices[0], 0..3 * RECORD as u64);
        rig.store.power_loss(devices[1]);
        rig.store.start(devices[1]);
        assert_eq!(recovered(&rig).await, ([1, 2, 0], true));
    });
}

#[test]
fn an_intact_restarted_member_is_enough() {
    in_jumping_time(async |env| {
        let (rig, devices) = with_journals(&env, [three_records(), three_records()]).await;
        rig.store.start(devices[0]);
        rig.store.stop(devices[1]);
        assert_eq!(recovered(&rig).await, ([1, 2, 3], false));
    });
}

#[test]
fn after_a_power_loss_damage_to_flushed_records_marks_the_volume_and_a_torn_last_record_does_not() {
    in_jumping_time(async |env| {
        for (record, expected) in [(1, ([1, 0, 0], true)), (2, ([1, 2, 0], false))] {
            let bytes = flipped(record * RECORD + HEADER);
            let (mut rig, _) = with_journals(&env, [bytes.clone(), bytes]).await;
            rig.store.power_loss_everywhere();
            rig.restart_all();
            assert_eq!(recovered(&rig).await, expected);
        }
    });
}

#[test]
fn after_a_crash_a_record_that_is_damaged_on_every_member_is_an_error() {
    in_jumping_time(async |env| {
        let damaged = flipped(2 * RECORD + HEADER);
        let (mut rig, _) = with_journals(&env, [damaged.clone(), damaged]).await;
        rig.restart_all();
        let opened = Volume::open(rig.config(Rig::tuning())).await;
        assert!(matches!(opened, Err(VolumeError::ReplicaDamaged { .. })));
    });
}

#[test]
fn an_unreadable_sector_does_not_hide_the_proof_that_later_records_were_flushed() {
    in_jumping_time(async |env| {
        let (mut rig, devices) = with_journals(&env, [three_records(), three_records()]).await;
        devices.iter().for_each(|&device| rig.store.set_bad_sectors(device, RECORD as u64..(RECORD + HEADER) as u64));
        rig.store.power_loss_everywhere();
        rig.restart_all();
        assert_eq!(recovered(&rig).await, ([1, 0, 0], true));
    });
}

#[test]
fn bad_sectors_at_different_places_of_all_members_lose_no_record() {
    let sectors = || (RECORD as u64 - 512..2 * RECORD as u64 + 1024).step_by(512);
    for places in sectors().flat_map(|one| sectors().filter(move |other| *other != one).map(move |other| [one, other]))
    {
        in_jumping_time(async |env| {
            let (rig, devices) = with_journals(&env, [three_records(), three_records()]).await;
            devices.iter().zip(places).for_each(|(&device, at)| rig.store.set_bad_sectors(device, at..at + 512));
            assert_eq!(recovered(&rig).await, ([1, 2, 3], false), "{places:?}");
        });
    }
}

#[test]
fn a_last_record_that_no_member_can_read_is_not_dropped_silently() {
    in_jumping_time(async |env| {
        for (unreadable, expected) in [(1, ([1, 2, 3], false)), (2, ([1, 2, 0], true))] {
            let (mut rig, devices) = with_journals(&env, [three_records(), three_records()]).await;
            let last = (2 * RECORD + HEADER) as u64..3 * RECORD as u64;
            devices[..unreadable].iter().for_each(|&device| rig.store.set_bad_sectors(device, last.clone()));
            rig.store.power_loss_everywhere();
            rig.restart_all();
            assert_eq!(recovered(&rig).await, expected);
        }
    });
}

#[test]
fn a_damaged_last_record_marks_the_volume_after_a_power_loss_if_a_member_is_lost() {
    in_jumping_time(async |env| {
        let damaged = flipped(2 * RECORD + HEADER);
        let (mut rig, devices) = with_journals(&env, [damaged.clone(), damaged, three_records()]).await;
        rig.store.power_loss_everywhere();
        rig.store.lose(devices[2]);
        rig.restart_all();
        assert_eq!(recovered(&rig).await, ([1, 2, 0], true));
    });
}

#[test]
fn the_last_member_left_after_a_power_loss_is_not_believed_silently() {
    in_jumping_time(async |env| {
        for (records, expected) in [(2, [1, 2, 0]), (0, [0; 3])] {
            let older = three_records()[..records * RECORD].to_vec();
            let (mut rig, devices) = with_journals(&env, [older, three_records()]).await;
            rig.store.power_loss_everywhere();
            rig.store.lose(devices[1]);
            rig.restart_all();
            assert_eq!(recovered(&rig).await, (expected, true));
        }
    });
}

/// A record as an older release wrote it, together with a row of sevens that no position has yet.
async fn with_older_record(env: &Env) -> (Rig, Vec<DeviceId>) {
    let entry = Entry { kind: EntryKind::Data, lba: Lba(0), count: 32, sequence: Sequence(1) };
    let rows = Some(RowsRef { number: ROWS.number, pg: PG, first_block: 0, is_whole_rows: true });
    let mut bytes = vec![0; HEADER];
    RecordHeader { rows, entries: vec![entry], crcs: vec![crc32c(&[7; BLOCK]); 32], ..first_header() }
        .encode(&mut bytes);
    with_journals(env, [bytes.clone(), bytes]).await
}

#[test]
fn a_record_of_an_older_release_is_absent_if_a_position_never_had_its_row() {
    in_jumping_time(async |env| {
        let (rig, devices) = with_older_record(&env).await;
        rig.store.open_rows(ROWS).await.expect("a row segment");
        rig.store.stop(devices[3]);
        assert_eq!(recovered(&rig).await, ([0; 3], false));
    });
}

#[test]
fn rows_of_an_older_release_are_waited_for_and_mark_the_volume_if_they_are_gone() {
    in_jumping_time(async |env| {
        for are_replaced in [false, true] {
            let (mut rig, devices) = with_older_record(&env).await;
            let rows = rig.store.open_rows(ROWS).await.expect("a row segment");
            rows.append(Band::new(2, 0..16), vec![Buf::copied(&vec![7; 32 * BLOCK])], false).await.expect("a row");
            devices[1..].iter().for_each(|&device| rig.store.stop(device));
            assert!(Volume::open(rig.config(Rig::tuning())).await.is_err(), "it goes on without them");
            devices[1..].iter().filter(|_| are_replaced).for_each(|&device| rig.store.lose(device));
            rig.restart_all();
            assert_eq!(recovered(&rig).await, if are_replaced { ([0; 3], true) } else { ([7; 3], false) });
        }
    });
}

/// Registers that know the extent of a power loss.
struct AfterOutage(MemoryRegisters, Outage);

impl Registers for AfterOutage {
    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<xsan_types::CheckpointRef> {
        self.0.last_known_checkpoint(volume)
    }

    fn source_blocks(&self, volume: VolumeId) -> u64 {
        self.0.source_blocks(volume)
    }

    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        self.0.read(volume)
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        self.0.change(volume, generation, version, token, change)
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        self.0.mark_suspect(volume, reason)
    }

    fn outage(&self, _: VolumeId, _: Vec<SetMember>) -> BoxFuture<'static, Outage> {
        Box::pin(std::future::ready(self.1))
    }
}

/// As [`recovered`], after a power loss from which the last member has not returned; `None` if the takeover waits for it.
async fn without_last_member<const N: usize>(
    env: &Env,
    journals: [Vec<u8>; N],
    outage: Outage,
) -> Option<([u8; 3], bool)> {
    without_last_member_with(env, journals, outage, AckPolicy::Replicated).await
}

async fn without_last_member_with<const N: usize>(
    env: &Env,
    journals: [Vec<u8>; N],
    outage: Outage,
    ack: AckPolicy,
) -> Option<([u8; 3], bool)> {
    let (mut rig, devices) = with_journals(env, journals).await;
    rig.store.power_loss_everywhere();
    rig.restart_all();
    rig.store.stop(devices[N - 1]);
    let registers = Arc::new(AfterOutage(rig.registers.clone(), outage));
    let config = VolumeConfig { registers, ack, ..rig.config(Rig::tuning()) };
    let image = rig.read_all(&Volume::open(config).await.ok()?).await;
    Some(([0, 1, 2].map(|block| image[block * BLOCK]), rig.registers.suspicion(VOLUME).is_some()))
}

#[test]
fn a_silent_member_is_left_out_only_after_a_proven_power_cut_and_no_loss_goes_unnoticed() {
    in_jumping_time(async |env| {
        let (intact, cut) =
            (|| [(); 3].map(|()| three_records()), Outage { is_beyond_tolerance: true, ..Outage::default() });
        assert_eq!(without_last_member(&env, intact(), Outage::default()).await, None);
        assert_eq!(without_last_member(&env, intact(), cut).await, Some(([1, 2, 3], false)));
        let survived = Outage { has_surviving_clients: true, ..cut };
        assert_eq!(without_last_member(&env, intact(), survived).await, Some(([1, 2, 3], true)));
        for is_suspect in [false, true] {
            let outage = Outage { is_suspect, ..survived };
            let found = without_last_member_with(&env, intact(), outage, AckPolicy::Persisted).await;
            assert_eq!(found, Some(([1, 2, 3], is_suspect)), "only restored members lack persisted writes");
        }
        let pair = [three_records(), three_records()];
        assert_eq!(without_last_member(&env, pair, cut).await, Some(([1, 2, 3], true)), "one copy is left");
        let damaged = [flipped(RECORD + HEADER), flipped(RECORD + HEADER), three_records()];
        assert_eq!(without_last_member(&env, damaged, cut).await, None, "only the silent member has a flushed record");
    });
}
