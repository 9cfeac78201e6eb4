//! The plan of a cluster recovery: which metadata it takes, and what it concludes from the disks.

use crate::support::*;
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::raft::format::{HardState, LogHeader, encode_log};
use raft_meta::raft::{Configuration, LogEntry, Machine, Member, Origin, Payload};
use raft_meta::recover::{
    Metadata, Plan, Refusal, SegmentTrace, Survey, Traces, Verdict, new_replica_files, plan_keeping,
};
use raft_meta::{Attachment, AttachmentChange, ClientId, Record, Table, Transaction};
use raft_meta::{Authority, Command, HostRecord, MetaState, NodeState, Outcome, ReplicaId, SafeguardCommand};
use serde::{Deserialize, Serialize};
use xsan_types::{Generation, Incarnation, JournalSet, NodeId, PoolId, RegisterChange, VolumeId};

/// Three hosts. The volume is served by n1 under generation 1, with set 1 and a checkpoint in segment 5.
fn cluster(scheme: &str) -> MetaState {
    let mut commands = nodes(3);
    commands.extend([
        create_pool("p", scheme),
        create_volume("vm1"),
        change(0, 0, 1, RegisterChange::Take),
        change(1, 1, 2, RegisterChange::Commit { set: set(1, 1), checkpoint: Some(checkpoint(1, 5, 5)) }),
        Command::VolumeServed { volume: VOLUME, generation: Generation(1), node: Some(NodeId(1)) },
    ]);
    let mut state = state_after(&commands);
    for node in 1..=3 {
        let (address, reason) = (format!("n{node}:7400"), String::new());
        let record = HostRecord { address, public_key: vec![1], replica: node.into(), since_millis: 0, reason };
        state.hosts.nodes.insert(NodeId(node), record);
    }
    state
}

/// A host that has lost its system disk: it has a copy of the metadata, and what the register names.
fn survey(state: &MetaState, node: u32) -> Survey {
    let mut survey = Survey {
        cluster: CLUSTER,
        node: NodeId(node),
        address: None,
        public_key: vec![2],
        replica: u64::from(node) + 100 * (1 + state.recoveries()),
        metadata: Some(Metadata::of_copy(state.clone(), 2, 10)),
        disks: [(device(node), [(VOLUME, Traces::default())].into())].into(),
        stamps: [(device(node), 1)].into(),
    };
    add_set(&mut survey, &set(1, 1));
    add_segment(&mut survey, 1, 5, false);
    survey
}

fn surveys(state: &MetaState) -> Vec<Survey> {
    (1..=3).map(|node| survey(state, node)).collect()
}

fn traces(survey: &mut Survey) -> &mut Traces {
    survey.disks.values_mut().next().unwrap().get_mut(&VOLUME).unwrap()
}

fn add_set(survey: &mut Survey, set: &JournalSet) {
    traces(survey).sets.insert(set.id, Incarnation(7));
}

fn add_segment(survey: &mut Survey, generation: u64, number: u64, is_data: bool) {
    traces(survey).segments.insert((Generation(generation), number), SegmentTrace { pool: PoolId(1), is_data });
}

/// The replica of a node, at index 10 of term 2, with `tail` behind that. Nothing of the tail is known to be committed.
fn replica(state: &MetaState, node: u64, tail: &[Command]) -> Option<Metadata> {
    let configuration = Configuration { voters: (1..=3).map(ReplicaId).collect(), ..Configuration::default() };
    let members = (1..=3).map(|node| (ReplicaId(node.into()), Member { node: NodeId(node), since: 1 })).collect();
    let machine = Machine { index: 10, term: 2, configuration, members, ..Machine::new(state.clone()) };
    let entry = |(index, command)| {
        let origin = Origin { replica: ReplicaId(node), start: 1, sequence: index };
        LogEntry {
            index,
            term: 2,
            payload: Payload::Command { origin, envelope: raft_meta::format::encode_command(command) },
        }
    };
    let entries: Vec<LogEntry> = (11..).zip(tail).map(entry).collect();
    let header = LogHeader { cluster: CLUSTER, replica: ReplicaId(node), start: 1, base_index: 10, base_term: 2 };
    let log = encode_log(&header, &HardState { term: 2, vote: 0, commit: 10 }, &entries);
    let [_, (_, snapshot)] = new_replica_files(&machine, ReplicaId(node));
    Metadata::of_replica(&snapshot, Some(&log)).unwrap()
}

fn machine(plan: &Plan) -> Machine {
    plan.machine(Authority { certificate: "new".into(), key: "new".into() })
}

fn recover(surveys: &[Survey], without: &[&str]) -> (Verdict, MetaState) {
    let without: Vec<String> = without.iter().map(ToString::to_string).collect();
    let plan = plan_keeping(surveys, &without, None, 0).unwrap();
    (plan.summary.volumes[0].state, MetaState::clone(&machine(&plan).state))
}

/// A recovered cluster whose disks showed a newer checkpoint than its metadata.
pub fn state_with_a_held_volume() -> MetaState {
    let mut surveys = surveys(&cluster("2+1"));
    surveys[1..].iter_mut().for_each(|survey| add_segment(survey, 4, 9, false));
    recover(&surveys, &[]).1
}

fn generation(state: &MetaState) -> u64 {
    state.volumes[&VOLUME].register().generation.0
}

#[test]
fn complete_surveys_recover_a_volume_as_it_was_and_fence_every_old_replica() {
    let old = cluster("2+1");
    let mut surveys = surveys(&old);
    // Guest data behind the checkpoint: one disk that can tell is enough.
    surveys.iter_mut().for_each(|survey| add_segment(survey, 1, 6, survey.node == NodeId(2)));
    // This cannot have been complete.
    add_segment(&mut surveys[0], 1, 7, false);
    let (verdict, new) = recover(&surveys, &[]);
    assert_eq!((verdict, generation(&new), new.recoveries()), (Verdict::Current, 2, 1));
    let (before, after) = (old.volumes[&VOLUME].register(), new.volumes[&VOLUME].register());
    assert_eq!((&before.set, before.checkpoint), (&after.set, after.checkpoint));
    assert_eq!(new.fenced_replicas().collect::<Vec<_>>(), [1, 2, 3]);
}

#[test]
fn a_recovery_deletes_api_tokens_and_keeps_volume_keys() {
    #[derive(Serialize, Deserialize)]
    struct Value<const IS_TOKEN: bool>(u8);
    impl<const IS_TOKEN: bool> Record for Value<IS_TOKEN> {
        const TABLE: Table = if IS_TOKEN { Table::ApiTokens } else { Table::VolumeKeys };
    }
    let (mut old, mut changes) = (cluster("2+1"), Transaction::default());
    changes.put(&old, None, "alice", &Value::<true>(1));
    changes.put(&old, Some(VOLUME), "key", &Value::<false>(2));
    ask(&mut old, changes).unwrap();
    let (_, new) = recover(&surveys(&old), &[]);
    assert_eq!((new.records::<Value<true>>(None).count(), new.records::<Value<false>>(Some(VOLUME)).count()), (0, 1));
}

#[test]
fn uncommitted_entries_count_unless_a_later_term_has_replaced_them() {
    let state = cluster("2+1");
    let mut surveys = surveys(&state);
    surveys[0].metadata = replica(&state, 1, &[create_volume("late"), create_volume("later")]);
    assert!(recover(&surveys, &[]).1.volume_named("later").is_some());
    surveys[1].metadata = Some(Metadata::of_copy(state, 3, 11));
    assert!(recover(&surveys, &[]).1.volume_named("late").is_none());
}

#[test]
fn a_volume_with_a_newer_checkpoint_is_held_until_its_suspicion_is_cleared() {
    let mut surveys = surveys(&cluster("2+1"));
    surveys[1..].iter_mut().for_each(|survey| add_segment(survey, 4, 9, false));
    let (verdict, mut state) = recover(&surveys, &[]);
    assert_eq!(verdict, Verdict::Held);
    assert!(generation(&state) > 4);
    assert!(state.suspicion(VOLUME).unwrap().contains("newer data"));
    for refused in [RegisterChange::Take, RegisterChange::Retire] {
        assert!(ask(&mut state, change(0, 0, 9, refused)).is_err());
    }
    ask(&mut state, Command::Safeguard(SafeguardCommand::ClearSuspect { volume: VOLUME })).unwrap();
    ask(&mut state, change(0, 0, 9, RegisterChange::Take)).unwrap();
}

#[test]
fn a_refused_deletion_of_a_held_volume_keeps_its_pins_once_all_replicas_do() {
    let mut pinned = cluster("2+1");
    pinned.apply(&change(1, 2, 3, RegisterChange::Pin)).unwrap();
    let mut surveys = surveys(&pinned);
    surveys[1..].iter_mut().for_each(|survey| add_segment(survey, 4, 9, false));
    for (version, pins) in [(23, 0), (24, 1)] {
        let (_, mut state) = recover(&surveys, &[]);
        state.apply(&Command::RaiseVersion { version }).unwrap();
        assert!(state.apply(&change(0, 0, 9, RegisterChange::Retire)).is_err());
        assert_eq!(state.volumes[&VOLUME].register().pins.len(), pins);
    }
}

#[test]
fn the_owners_log_proves_that_a_checkpoint_or_set_was_never_registered() {
    let state = cluster("2+1");
    let traces: [fn(&mut Survey); 2] =
        [|survey| add_segment(survey, 1, 9, false), |survey| add_set(survey, &set(1, 2))];
    for leave_trace in traces {
        for (survivor, expected) in [(1, Verdict::Current), (2, Verdict::Held)] {
            let mut surveys = surveys(&state);
            surveys.iter_mut().for_each(leave_trace);
            surveys[survivor - 1].metadata = replica(&state, survivor as u64, &[]);
            assert_eq!(recover(&surveys, &[]).0, expected);
        }
    }
}

#[test]
fn all_disk_copies_prove_the_same_unless_a_disk_shows_otherwise() {
    let mut state = cluster("2+1");
    state.apply(&Command::Safeguard(SafeguardCommand::Enable)).unwrap();
    let mut surveys = surveys(&state);
    surveys.iter_mut().for_each(|survey| add_segment(survey, 1, 9, false));
    assert_eq!(recover(&surveys, &[]).0, Verdict::Current);
    assert_eq!(recover(&surveys[..2], &["n3"]).0, Verdict::Held);
    let signs: [fn(&mut Traces); 2] = [|traces| traces.trimmed = 9, |traces| traces.sets.clear()];
    for leave_sign in signs {
        let mut surveys = surveys.clone();
        leave_sign(traces(&mut surveys[1]));
        assert_eq!(recover(&surveys, &[]).0, Verdict::Held);
    }
}

#[test]
fn a_newer_journal_set_on_a_single_disk_holds_the_volume() {
    let mut surveys = surveys(&cluster("2+1"));
    add_set(&mut surveys[0], &set(1, 2));
    assert_eq!(recover(&surveys, &[]).0, Verdict::Held);
}

#[test]
fn the_only_successor_of_a_freed_journal_set_is_adopted_if_no_disk_is_missing() {
    let mut surveys = surveys(&cluster("2+1"));
    for survey in &mut surveys {
        traces(survey).sets.clear();
        add_set(survey, &set(3, 1));
    }
    let (verdict, state) = recover(&surveys, &[]);
    assert_eq!((verdict, &state.volumes[&VOLUME].register().set), (Verdict::Suspect, &Some(set(3, 1))));
    assert_eq!(recover(&surveys[..2], &["n3"]).0, Verdict::Held);
    surveys[..2].iter_mut().for_each(|survey| add_set(survey, &set(3, 2)));
    assert_eq!(recover(&surveys, &[]).0, Verdict::Held);
}

#[test]
fn the_writers_of_a_suspect_volume_are_fenced_and_its_readers_are_not() {
    for (version, fenced) in [(DEFAULTS_SINCE, &["writer"][..]), (DEFAULTS_SINCE - 1, &[])] {
        let mut state = cluster("2+1");
        state.apply(&Command::RaiseVersion { version }).unwrap();
        let attach = |key: &str| AttachmentChange {
            volume: VOLUME,
            client: ClientId { node: Some(NodeId(1)), key: key.into() },
            attachment: Some(Attachment { description: String::new(), since_millis: 0 }),
        };
        state.apply(&Command::Attachments(vec![attach("writer"), attach("ro/reader")])).unwrap();
        assert_eq!(recover(&surveys(&state)[..1], &["n2", "n3"]).1.fences(VOLUME).unwrap(), fenced);
    }
}

#[test]
fn a_volume_is_suspect_if_missing_hosts_could_have_changed_it() {
    let coded = surveys(&cluster("2+1"));
    assert_eq!(recover(&coded[..2], &["n3"]).0, Verdict::Current);
    let (verdict, state) = recover(&coded[..1], &["n2", "n3"]);
    assert_eq!((verdict, state.is_held(VOLUME)), (Verdict::Suspect, false));
    assert!(generation(&state) > 1 << 16, "the missing hosts may have used the next generations");
    assert_eq!(state.nodes[&NodeId(2)].state, NodeState::Down);
    assert_eq!(recover(&surveys(&cluster("replica(3)"))[..2], &["n3"]).0, Verdict::Suspect);
}

#[test]
fn an_older_copy_of_a_disk_counts_as_missing() {
    let mut state = cluster("replica(3)");
    let witness = raft_meta::DiskCommand::Witness { node: NodeId(2), stamps: [(device(2), 2)].into() };
    state.apply(&Command::Safeguard(SafeguardCommand::Disk(witness))).unwrap();
    let summary = plan_keeping(&surveys(&state), &[], None, 0).unwrap().summary;
    assert_eq!(summary.missing_devices, [(device(2), "n2".to_owned())].into());
    assert_eq!(summary.volumes[0].state, Verdict::Suspect);
}

#[test]
fn the_id_of_a_volume_that_only_the_disks_know_is_not_reused() {
    let mut surveys = surveys(&cluster("2+1"));
    let unknown = VolumeId(1 << 40);
    surveys[2].disks.values_mut().next().unwrap().insert(unknown, Traces::default());
    assert_eq!(plan_keeping(&surveys, &[], None, 0).unwrap().summary.unknown_volumes, [unknown].into());
    let (verdict, mut state) = recover(&surveys, &[]);
    assert_eq!(verdict, Verdict::Suspect);
    assert!(matches!(ask(&mut state, create_volume("new")), Ok(Outcome::Volume(id)) if id > unknown));
}

#[test]
fn recovery_is_refused_with_quorum_or_with_hosts_unaccounted_for() {
    let state = cluster("2+1");
    let mut surveys = surveys(&state);
    let refusal =
        |surveys: &[Survey], without: &str| plan_keeping(surveys, &[without.to_owned()], None, 0).unwrap_err();
    assert_eq!(refusal(&surveys[..1], "n3"), Refusal::Waiting(vec!["n2".into()]));
    assert_eq!(refusal(&surveys, "n3"), Refusal::TakesPart("n3".into()));
    assert_eq!(refusal(&surveys, "n4"), Refusal::UnknownNode("n4".into()));
    (surveys[0].metadata, surveys[1].metadata) = (replica(&state, 1, &[]), replica(&state, 2, &[]));
    assert_eq!(refusal(&surveys[..2], "n3"), Refusal::HasQuorum(vec!["n1".into(), "n2".into()]));
}

#[test]
fn a_recovery_that_reached_only_the_coordinator_can_be_repeated() {
    let mut surveys = surveys(&cluster("2+1"));
    let first = machine(&plan_keeping(&surveys, &[], None, 0).unwrap());
    let [(_, log), (_, snapshot)] = new_replica_files(&first, ReplicaId(surveys[0].replica));
    surveys[0].metadata = Metadata::of_replica(&snapshot, Some(&log)).unwrap();
    surveys.iter_mut().for_each(|survey| survey.replica += 100);
    let (verdict, state) = recover(&surveys, &[]);
    assert_eq!((verdict, state.recoveries(), generation(&state)), (Verdict::Current, 2, 3));
    assert!(state.fenced_replicas().any(|replica| replica == 101));
}

#[test]
fn intact_voters_are_recovered_if_a_disk_has_entries_that_all_of_them_lack() {
    let state = cluster("2+1");
    let mut surveys = surveys(&state);
    surveys[..2].iter_mut().for_each(|survey| survey.metadata = replica(&state, survey.node.0.into(), &[]));
    assert!(matches!(plan_keeping(&surveys, &[], None, 0), Err(Refusal::HasQuorum(_))));
    // They have heard of entry 11 of term 2.
    let statement = [0, 0, 0, 0, 1, 2, 11, 0];
    let file = [&b"XSANHIST\x01\0"[..], &xsan_types::crc32c(&statement).0.to_le_bytes(), &statement].concat();
    surveys[0].metadata = Metadata::of_host(surveys[0].metadata.take(), [].into(), Some(&file));
    assert_eq!(recover(&surveys[..2], &["n3"]).0, Verdict::Suspect);
    surveys[2].metadata = Some(Metadata::of_copy(state, 2, 11));
    assert_eq!(recover(&surveys, &[]).0, Verdict::Current);
}

#[test]
fn a_disk_that_conflicts_with_its_host_is_a_history_that_the_operator_keeps_or_discards() {
    let state = cluster("2+1");
    let mut surveys = surveys(&state);
    let mut other = state.clone();
    ask(&mut other, change(1, 2, 3, RegisterChange::Checkpoint(checkpoint(1, 9, 9)))).unwrap();
    let copies = [(device(1), Metadata::of_copy(other, 7, 10))].into();
    surveys[0].metadata = Metadata::of_host(replica(&state, 1, &[]), copies, None);
    assert!(matches!(plan_keeping(&surveys, &[], None, 0), Err(Refusal::Diverged(histories)) if histories.len() == 2));
    for (keep, older) in [("n1".to_owned(), [true, false, false]), (device(1).to_string(), [false, true, true])] {
        let plan = plan_keeping(&surveys, &[], Some(&keep), 0).unwrap();
        assert_eq!([1, 2, 3].map(|number| machine(&plan).state.witnessed_stamp(device(number)) > 1), older);
        assert_eq!(plan.summary.volumes_at_risk.is_empty(), keep == "n1", "one disk has too few shards");
        assert_eq!(plan.summary.volumes[0].state, Verdict::Suspect);
    }
}

#[test]
fn a_replica_supplies_all_definitions_of_a_replicated_guest() {
    #[derive(Serialize, Deserialize)]
    struct Value(u8);
    impl Record for Value {
        const TABLE: Table = Table::Replication;
    }
    let (mut state, mut records) = (cluster("2+1"), Transaction::default());
    let names = ["group/web", "guest/web", "guest/web/0000000000000007"];
    names.iter().for_each(|name| records.put(&state, None, name, &Value(7)));
    state.apply(&records.into()).unwrap();
    let copy = raft_meta::copy::decode(&raft_meta::copy::encode_base(&state, Default::default()), &[]).unwrap();
    assert_eq!(copy.records::<Value>(None).count(), 1);
    let mut all = surveys(&copy);
    all[0].metadata = Some(Metadata::of_copy(copy, 2, 11));
    all[1].metadata = replica(&state, 2, &[]);
    assert_eq!(Vec::from_iter(recover(&all, &[]).1.records::<Value>(None).map(|(name, _)| name)), names);
}

#[test]
fn an_older_replica_supplies_the_secrets_that_the_newest_copy_lacks() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Target(u8);
    impl Record for Target {
        const TABLE: Table = Table::Notifications;
    }
    let (mut state, mut records) = (cluster("2+1"), Transaction::default());
    records.put(&state, None, "target/ops", &Target(7));
    state.apply(&records.into()).unwrap();
    let copy = raft_meta::copy::decode(&raft_meta::copy::encode_base(&state, Default::default()), &[]).unwrap();
    let mut all = surveys(&copy);
    all[0].metadata = Some(Metadata::of_copy(copy, 2, 11));
    assert_eq!(plan_keeping(&all, &[], None, 0).unwrap().summary.lost_targets, ["ops"]);
    all[1].metadata = replica(&state, 2, &[]);
    let plan = plan_keeping(&all, &[], None, 0).unwrap();
    assert!(!plan.summary.source_is_replica && plan.summary.lost_targets.is_empty());
    assert_eq!(machine(&plan).state.record(None, "target/ops"), Ok(Some(Target(7))));
}
