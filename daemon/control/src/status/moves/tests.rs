use crate::status::{Observation, cluster_status};
use raft_meta::{AckPolicy, Command, MetaState, NodeState, Outcome};
use serde_json::json;
use xsan_api::{ClusterStatus, EngineStatus, HealthCode, JobStatus, MetadataRole};
use xsan_cluster::report::{DeviceReport, Facts, NodeFacts, NodeReport, Reports, Space};
use xsan_placement::DeviceState;
use xsan_types::{
    ChangeToken, ClusterId, DeviceId, Generation, Incarnation, JournalSet, NodeId, RegisterChange, Scheme, SetId,
    SetMember, VolumeId,
};

const GIB: u64 = 1 << 30;

/// Five nodes with one device each and a 2+1 pool. Node 5 is down and is being rebuilt. Node 1 repairs the only volume.
fn rebuilding() -> (Facts, VolumeId) {
    let mut state = MetaState::new(ClusterId(1), false);
    for number in 1..=5 {
        let [name, host] = [format!("n{number}"), format!("h{number}")].map(|text| text.parse().expect("a name"));
        let (node, device) = (NodeId(number), DeviceId(number.into()));
        state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
        state.apply(&Command::AddDevice { device, node, capacity: GIB }).expect("added");
        state.apply(&Command::SetNodeState { node, state: NodeState::Up }).expect("up");
    }
    let (name, scheme) = ("p".parse().expect("a name"), Scheme::rs(2, 1).expect("a scheme"));
    let pool =
        Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(32), ack: AckPolicy::Replicated };
    let Ok(Outcome::Pool(pool)) = state.apply(&pool) else { panic!("a pool") };
    let volume = Command::CreateVolume { name: "v".parse().expect("a name"), pool, size: GIB, ack: None };
    let Ok(Outcome::Volume(volume)) = state.apply(&volume) else { panic!("a volume") };
    let members = [1, 2].map(|id| SetMember { device: DeviceId(id), incarnation: Incarnation(1) }).into();
    let set = JournalSet { id: SetId { generation: Generation(1), number: 1 }, members };
    for change in [RegisterChange::Take, RegisterChange::Commit { set, checkpoint: None }] {
        let register = state.volumes[&volume].register();
        let (generation, version) = (register.generation, register.version);
        let token = ChangeToken(u128::from(version) + 1);
        state.apply(&Command::ChangeRegister { volume, generation, version, token, change }).expect("changed");
    }
    state.apply(&Command::SetNodeState { node: NodeId(5), state: NodeState::Down }).expect("down");
    state.apply(&Command::SetDeviceState { device: DeviceId(5), state: DeviceState::Out }).expect("out");
    let plan = crate::rebalance::next_plan(&state, &state.pools[&pool], &Reports::default()).expect("a plan");
    state.apply(&plan).expect("planned");

    let node = |node: &raft_meta::Node| {
        let device = DeviceReport { id: DeviceId(node.id.0.into()), capacity: GIB, ..DeviceReport::default() };
        NodeFacts {
            id: node.id,
            state: node.state,
            since_millis: 0,
            reason: String::new(),
            address: String::new(),
            metadata: Some(MetadataRole::Voter),
            report: (node.state == NodeState::Up).then(|| NodeReport { devices: vec![device], ..Default::default() }),
            while_down: None,
        }
    };
    let nodes = state.nodes.values().map(node).collect();
    let mut facts =
        Facts { view: state.into(), metadata_answers: true, nodes, unplaced: None, io_backend: "", dir: "".into() };
    let engine =
        EngineStatus { segments: 100, segments_with_holes: 30, repair_rate: 1 << 20, ..EngineStatus::default() };
    let space = Space { stored_bytes: GIB, ..Space::default() };
    let served = json!({ "state": "serving", "size": GIB, "clients": 1, "engine": engine, "space": space });
    report(&mut facts, 1).volumes.insert(volume, serde_json::from_value(served).expect("a report"));
    (facts, volume)
}

fn report(facts: &mut Facts, node: usize) -> &mut NodeReport {
    facts.nodes[node - 1].report.as_mut().expect("it is up")
}

fn status(facts: &Facts) -> ClusterStatus {
    cluster_status(&Observation { facts, events: &[], now_millis: 0, nbd: &[], nbd_socket: "".as_ref() })
}

/// The reason of the rebuild, which must be shown as stopped, and the advice of health.
#[track_caller]
fn blocked(facts: &Facts) -> (String, String) {
    let status = status(facts);
    let JobStatus { job, state, rate, eta_seconds, reason, .. } = status.jobs[0].clone();
    assert_eq!((job.as_str(), state.as_str(), rate, eta_seconds), ("rebuild", "waits", None, None), "{reason:?}");
    assert!(!status.moves[0].gives_way);
    let problem =
        status.problems.iter().find(|problem| problem.code == HealthCode::MOVE_WAITS).expect("it is reported");
    let reason = reason.expect("a reason");
    assert!(reason.ends_with(&problem.advice), "{reason}");
    (reason, problem.advice.clone())
}

#[test]
fn a_rebuild_shows_its_priority_and_names_the_option_while_a_device_throttles_it() {
    let (mut facts, _) = rebuilding();
    let reason = |facts: &Facts| status(facts).jobs[0].reason.clone().expect("a reason");
    assert_eq!(reason(&facts), "priority: guests first");
    let pool = facts.view.pool_named("p").expect("the pool").id;
    report(&mut facts, 2).throttled_pools.insert(pool);
    assert!(reason(&facts).ends_with("`xsan option set pool p rebuild-priority=redundancy`"));
}

#[test]
fn a_rebuild_to_a_full_device_stops_at_once_and_says_how_much_space_is_missing() {
    let (mut facts, _) = rebuilding();
    let job = status(&facts).jobs[0].clone();
    assert!(job.state == "runs" && job.eta_seconds.is_some(), "{job:?}");
    report(&mut facts, 2).devices[0].used = GIB;
    let (reason, advice) = blocked(&facts);
    assert!(reason.starts_with("the destination is full: n2 (about ") && reason.contains("MiB more"), "{reason}");
    assert!(advice.contains("`xsan device add PATH`"), "{advice}");
}

#[test]
fn a_rebuild_that_needs_a_second_dead_host_is_neither_running_nor_throttled() {
    let (mut facts, _) = rebuilding();
    (facts.nodes[3].state, facts.nodes[3].report) = (NodeState::Down, None);
    let (_, advice) = blocked(&facts);
    assert!(advice.starts_with("bring n4") && advice.ends_with("NODE_DOWN"), "{advice}");
}

#[test]
fn a_rebuild_with_no_bytes_left_names_the_volume_that_does_not_open() {
    let (mut facts, volume) = rebuilding();
    let owner = report(&mut facts, 1);
    owner.volumes.clear();
    owner.take_overs_waiting.insert(volume, "1 of 2 journal members do not answer".into());
    let (reason, advice) = blocked(&facts);
    assert!(reason.starts_with("volume v ") && advice.starts_with("bring n5 "), "{reason}");
}

#[test]
fn the_progress_of_a_rebuild_is_shared_by_all_offline_devices() {
    let (mut facts, volume) = rebuilding();
    (facts.nodes[3].state, facts.nodes[3].report) = (NodeState::Down, None);
    let groups = &facts.view.pool_named("p").expect("the pool").table.positions;
    let degraded = groups.iter().filter(|group| group.iter().flatten().any(|device| device.0 >= 4)).count();
    let engine = &mut report(&mut facts, 1).volumes.get_mut(&volume).expect("it is served").engine;
    (engine.segments, engine.segments_with_holes) = (32 * 4, degraded * 3);
    let progress = status(&facts).moves.remove(0);
    assert!((24..=25).contains(&(progress.done_bytes * 100 / progress.total_bytes)), "{progress:?}");
}

#[test]
fn a_rebuild_keeps_its_progress_while_the_devices_are_checked_again() {
    let (mut facts, volume) = rebuilding();
    let map_epoch = facts.view.pool_named("p").expect("the pool").map_epoch.0;
    let mut done = |segments_with_holes, unchecked, checked_epoch| {
        let engine = &mut report(&mut facts, 1).volumes.get_mut(&volume).expect("it is served").engine;
        *engine = EngineStatus { segments: 100, segments_with_holes, unchecked, checked_epoch, ..Default::default() };
        status(&facts).moves[0].done_bytes
    };
    for holes in [30, 0] {
        let before = done(holes, false, map_epoch);
        assert!(before > 0);
        assert_eq!(done(holes, true, map_epoch), before);
        assert_eq!(done(holes, true, map_epoch - 1), 0, "a count from before the plan says nothing");
    }
}

#[test]
fn a_rebuild_waits_for_stranded_rows_and_a_takeover_is_advised_only_if_no_disk_can_return() {
    let (mut facts, volume) = rebuilding();
    let served = report(&mut facts, 1).volumes.get_mut(&volume).expect("served");
    (served.state, served.engine.repair_rate) = ("waiting".into(), 0);
    served.wait_for(xsan_cluster::report::WaitCause::UnreadableRows, lsm_block::volume::UNREADABLE_ROWS);
    assert_eq!(blocked(&facts).1, "follow the advice for VOLUME_WAITS");
    let is_advised =
        |facts: &Facts| status(facts).problems.iter().any(|it| it.advice.contains("`xsan volume attach v`"));
    assert!(!is_advised(&facts));
    let device = facts.view.devices_of(facts.nodes[4].id).next().expect("a disk").id;
    std::sync::Arc::make_mut(&mut facts.view).apply(&raft_meta::Command::LoseDevice { device }).expect("given up");
    assert!(is_advised(&facts));
}
