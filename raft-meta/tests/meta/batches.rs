//! Batches, and their receipts and quotas.

use crate::golden::golden;
use crate::support::{VOLUME, ask, create_volume, name, state_after, whole_cluster};
use raft_meta::receipts::{NewReceipt, RECEIPTS_MAX, Receipt, StoredResponse};
use raft_meta::{
    Batch, Command, Creation, Labels, MetaError, MetaState, NEW_VOLUME, NewObject, Quota, ReservedSize,
    SnapshotCommand, Transaction, Usage, format,
};
use xsan_types::{PoolId, VolumeId};

fn receipt(caller: &str, key: &str) -> Option<NewReceipt> {
    let response = StoredResponse::Json("{}".into());
    Some(NewReceipt { caller: caller.into(), key: key.into(), digest: [7; 16], at_millis: 5, response })
}

/// Creates a volume with records, as one of at most two of its tenant.
fn creation(state: &MetaState, volume: &str, key: &str) -> Batch {
    let mut records = Transaction::default();
    records.put(
        state,
        Some(NEW_VOLUME),
        "",
        &Labels { description: "d".into(), labels: [("k".into(), "v".into())].into() },
    );
    records.put(state, Some(NEW_VOLUME), "", &ReservedSize(4096));
    let mut batch = Batch::from_iter([create_volume(volume), records.into()]);
    batch.quota = Some(Quota { prefix: name("t_"), limit: Usage { bytes: u64::MAX, volumes: 2 } });
    batch.receipt = receipt("c", key);
    batch
}

#[test]
fn concurrent_batches_neither_repeat_a_request_nor_exceed_a_quota() {
    let mut state = state_after(&whole_cluster());
    let batches =
        [("t_a", "1"), ("t_b", "1"), ("t_c", "2"), ("t_d", "3")].map(|(volume, key)| creation(&state, volume, key));
    let errors = batches.map(|batch| ask(&mut state, batch).err());
    assert_eq!(errors, [None, Some(MetaError::Repeated), None, Some(MetaError::QuotaVolumes(2))]);
    assert_eq!(state.labels(VolumeId(3), None).description, "d");
    assert_eq!(state.record::<Receipt>(None, "c/2").unwrap().unwrap().created, Some(3));
}

#[test]
fn a_caller_displaces_only_its_own_oldest_receipt() {
    let mut state = state_after(&whole_cluster());
    for (caller, key) in [("ab", 0)].into_iter().chain((0..=RECEIPTS_MAX).rev().map(|key| ("a", key))) {
        let mut batch = Batch::default();
        batch.receipt = receipt(caller, &key.to_string());
        state.apply(&batch.into()).unwrap();
    }
    assert_eq!(state.records::<Receipt>(None).count(), RECEIPTS_MAX + 1);
    assert_eq!(state.record::<Receipt>(None, &format!("a/{RECEIPTS_MAX}")), Ok(None));
}

#[test]
fn a_batch_keeps_its_format_and_cannot_be_nested() {
    let mut state = state_after(&whole_cluster());
    let mut batch = creation(&state, "t_a", "1");
    state.apply(&batch.clone().into()).unwrap();
    let stored = golden("snapshot-automation-v24.bin", || format::encode_snapshot(&state, 20));
    assert_eq!(format::decode_snapshot(&stored).unwrap().0, state);
    let object = NewObject::Clone {
        volume: VOLUME,
        snapshot: name("s"),
        size: Some(4096),
        pool: Some(PoolId(2)),
        policy: Some(name("p")),
    };
    batch.push(Creation { name: name("c"), object, options: [].into() });
    batch.push(Command::Snapshot(SnapshotCommand::StopFlattening { volume: VOLUME }));
    let command = Command::from(batch);
    assert_eq!(command.version(), 24);
    crate::golden::assert_commands("batch-command-v1.bin", std::slice::from_ref(&command));
    assert_eq!(format::decode_command(&format::encode_command(&command), 0).unwrap(), command);

    let empty = format::encode_command(&Batch::default().into());
    assert!(format::decode_command(&[&empty[..3], &[1, 4], &empty[2..], &[0, 0]].concat(), 0).is_err());
}

#[test]
fn the_expectation_of_a_snapshot_keeps_its_format() {
    let pin = raft_meta::PinId { volume: VOLUME, root: 300 };
    let command = Command::Snapshot(SnapshotCommand::Expect { pin, name: name("s") });
    assert_eq!(command.version(), 24);
    crate::golden::assert_commands("expect-snapshot-v1.bin", std::slice::from_ref(&command));
}
