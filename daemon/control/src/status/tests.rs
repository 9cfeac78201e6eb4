use super::*;
use crate::alarms::Alarms;
use crate::survival::data_loss;
use crate::survival::tests::Cluster;
use raft_meta::options::{ENCRYPT, QUOTA, Target};
use raft_meta::{Command, MissingKey, NodeState, Outcome, SnapshotCommand, Transaction, TrashCommand};
use serde_json::json;
use xsan_api::{HealthCode, ObjectCondition, ObjectKind, Problem, Severity};
use xsan_cluster::report::{FaultReport, LinkFault, NodeReport, Space, VolumeReport};
use xsan_types::{
    ChangeToken, CheckpointRef, Crc32c, DeviceId, Generation, NodeId, PgId, RegisterChange, SegmentName, VolumeId,
};

fn status(facts: &Facts) -> ClusterStatus {
    cluster_status(&Observation { facts, events: &[], now_millis: 0, nbd: &[], nbd_socket: Path::new("nbd.sock") })
}

fn codes(status: &ClusterStatus) -> Vec<HealthCode> {
    status.problems.iter().map(|problem| problem.code.clone()).collect()
}

fn label(condition: &Option<ObjectCondition>) -> &str {
    condition.as_ref().map_or("", |condition| &condition.label)
}

fn report(facts: &mut Facts, number: usize) -> &mut NodeReport {
    facts.nodes[number - 1].report.as_mut().expect("a report")
}

fn served(facts: &mut Facts, volume: VolumeId) -> &mut VolumeReport {
    report(facts, 1).volumes.get_mut(&volume).expect("served")
}

/// Checks the state of the cluster, and that the status of all volumes and that of volume `v` give the same reason.
fn assert_unusable(facts: &Facts, health: &str, expected: &str) {
    let (status, details) = (status(facts), volume_details(facts, "v", 0, Path::new("")).expect("a volume"));
    assert_eq!((status.health.as_str(), label(&status.volumes[0].condition)), (health, expected));
    assert!(details.volume.reason.is_some() && details.volume.condition == status.volumes[0].condition);
}

fn set_option(cluster: &mut Cluster, tag: raft_meta::options::Tag, value: u64) {
    let (target, changes) = (Target::Volume(cluster.volume), [(tag, Some(value))].into());
    cluster.state.apply(&Command::SetOptions { target, changes }).expect("set");
}

/// Makes `c` a clone of the volume.
fn add_clone(cluster: &mut Cluster) -> VolumeId {
    let (state, volume) = (&mut cluster.state, cluster.volume);
    let pg = PgId { pool: state.volumes[&volume].pool, index: 0 };
    let segment = SegmentName { volume, generation: Generation(1), number: 1, pg };
    let checkpoint = CheckpointRef {
        segment,
        segment_bytes: 4096,
        root_offset: 0,
        root_bytes: 4096,
        root_crc: Crc32c(0),
        border: 1,
    };
    for change in [RegisterChange::Checkpoint(checkpoint), RegisterChange::Pin] {
        let register = state.volumes[&volume].register();
        let (generation, version) = (register.generation, register.version);
        let token = ChangeToken(u128::from(version) + 1);
        state.apply(&Command::ChangeRegister { volume, generation, version, token, change }).expect("changed");
    }
    let name: raft_meta::Name = "c".parse().expect("a name");
    let snapshot =
        raft_meta::Snapshot { name: name.clone(), created_millis: 0, locked_until_millis: 0, is_scheduled: false };
    let pins = vec![raft_meta::PinId { volume, root: 1 }];
    state.apply(&Command::Snapshot(SnapshotCommand::Name { pins, snapshot })).expect("a snapshot");
    match state.apply(&Command::Snapshot(SnapshotCommand::Clone { volume, snapshot: name.clone(), name })) {
        Ok(Outcome::Volume(clone)) => clone,
        other => panic!("{other:?}"),
    }
}

fn put_in_trash(cluster: &mut Cluster) {
    let command = TrashCommand::Put { volume: cluster.volume, now_millis: 0, seconds: 600 };
    cluster.state.apply(&command.into()).expect("in the trash");
}

#[test]
fn cleaning_is_listed_while_it_slows_guests_and_the_cluster_stays_ok() {
    let mut cluster = Cluster::new(3, "2+1");
    (cluster.gaps, cluster.lacks) = (Some(Vec::new()), Some(Vec::new()));
    let mut facts = cluster.facts();
    assert!(status(&facts).jobs.is_empty());
    report(&mut facts, 1).volumes.get_mut(&cluster.volume).expect("it is served").engine.is_paced = true;
    let status = status(&facts);
    assert_eq!((status.health.as_str(), status.jobs[0].job.as_str()), ("ok", "clean"));
}

#[test]
fn the_cluster_is_ok_only_if_the_trashed_parent_of_a_clone_has_its_redundancy() {
    let mut cluster = Cluster::new(3, "2+1");
    let clone = add_clone(&mut cluster);
    put_in_trash(&mut cluster);
    let cases = [
        (Some(vec![]), "ok", "whole", None),
        (None, "settling", "unchecked", Some("check")),
        (Some(vec![2]), "degraded", "mending", Some("repair")),
    ];
    for (lacks, health, redundancy, job) in cases {
        cluster.gaps = Some(lacks.iter().filter(|lacks| !lacks.is_empty()).cloned().collect());
        cluster.lacks = lacks;
        let mut facts = cluster.facts();
        // The clone's own data is intact.
        let own = report(&mut facts, 1);
        let engine = xsan_api::EngineStatus { checked_epoch: u64::MAX, ..Default::default() };
        own.volumes.insert(clone, VolumeReport { engine, ..own.volumes[&cluster.volume].clone() });
        let status = status(&facts);
        assert_eq!((status.health.as_str(), status.volumes[0].redundancy.as_str()), (health, redundancy));
        assert_eq!((status.volumes.len(), status.jobs.first().map(|job| job.job.as_str())), (1, job));
        assert_eq!(status.pools[0].survives == Some(1), health == "ok");
    }
}

#[test]
fn a_volume_in_the_trash_counts_unless_it_is_lost_and_no_guest_can_read_it() {
    let mut cluster = Cluster::new(3, "2+1");
    (cluster.lacks, cluster.gaps) = (Some(vec![2]), Some(vec![vec![2]]));
    put_in_trash(&mut cluster);
    let mut facts = cluster.facts();
    assert!(status(&facts).reasons[0].starts_with("volume v (in the trash) is degraded"));
    served(&mut facts, cluster.volume).engine.segments_lost = 1;
    report(&mut facts, 1).findings[0].fault = serde_json::from_value(json!({ "is_lost": true, "why": "" })).ok();
    let status = status(&facts);
    assert_eq!((status.health.as_str(), status.pools[0].survives), ("ok", Some(1)));
}

#[test]
fn deleting_a_lost_parent_and_its_clone_ends_the_problem() {
    let mut cluster = Cluster::new(3, "2+1");
    let clone = add_clone(&mut cluster);
    put_in_trash(&mut cluster);
    let with_loss = |cluster: &Cluster| {
        let mut facts = cluster.facts();
        served(&mut facts, cluster.volume).engine.segments_lost = 1;
        report(&mut facts, 1).findings[0].fault = serde_json::from_value(json!({ "is_lost": true, "why": "" })).ok();
        status(&facts)
    };
    assert_eq!(label(&with_loss(&cluster).volumes[0].condition), "data possibly lost");
    cluster.state.apply(&TrashCommand::Put { volume: clone, now_millis: 0, seconds: 600 }.into()).expect("deleted");
    let status = with_loss(&cluster);
    assert_eq!((status.health.as_str(), status.pools[0].state.as_str()), ("ok", "whole"));
}

#[test]
fn a_volume_without_its_key_is_not_healthy() {
    let mut cluster = Cluster::new(3, "2+1");
    set_option(&mut cluster, ENCRYPT, 1);
    for node in 1..=3 {
        assert!(status(&cluster.facts()).volumes[0].condition.is_none(), "another node has the key");
        let mut missing = Transaction::default();
        missing.put(&cluster.state, None, &MissingKey::name(Some(NodeId(node))), &MissingKey("no file".into()));
        cluster.state.apply(&missing.into()).expect("recorded");
    }
    assert_unusable(&cluster.facts(), "stalled", "key missing");
}

#[test]
fn a_full_pool_is_not_healthy_although_no_write_is_failing() {
    let cluster = Cluster::new(3, "2+1");
    let mut facts = cluster.facts();
    (1..=3).for_each(|node| report(&mut facts, node).devices[0].used = (1 << 30) - (32 << 20));
    let space = |live_bytes| Some(Space { live_bytes, stored_bytes: 1900 << 20, ..Space::default() });
    served(&mut facts, cluster.volume).space = space(1 << 30);
    assert_eq!(status(&facts).health, "ok", "cleaning frees space");
    served(&mut facts, cluster.volume).space = space(1900 << 20);
    assert_unusable(&facts, "degraded", "pool full");
    let status = status(&facts);
    assert_eq!(
        [label(&status.pools[0].condition), label(&status.nodes[1].devices[0].condition)],
        ["pool full", "disk full"]
    );
}

#[test]
fn a_change_of_any_option_of_a_volume_or_a_pool_is_an_event() {
    let cluster = Cluster::new(3, "2+1");
    let (volume, pool) = (cluster.volume, cluster.state.volume(cluster.volume).expect("a volume").pool);
    for (target, tag, value, text) in [
        (Target::Volume(volume), QUOTA, 1 << 20, "quota set to 1 MiB"),
        (Target::Volume(volume), raft_meta::options::SPACE_RESERVATION, 50, "space-reservation set to 50%"),
        (Target::Pool(pool), raft_meta::options::BOOT_WAIT, 420, "boot-wait set to 7m"),
    ] {
        let mut now = cluster.state.clone();
        now.apply(&Command::SetOptions { target, changes: [(tag, Some(value))].into() }).expect("set");
        let events = crate::events::differences(&cluster.state, &now);
        assert!(matches!(&events[..], [(_, _, message)] if message.ends_with(text)), "{events:?}");
    }
}

#[test]
fn a_quota_is_an_error_once_it_rejects_writes() {
    let mut cluster = Cluster::new(3, "2+1");
    set_option(&mut cluster, QUOTA, 1 << 20);
    let mut facts = cluster.facts();
    served(&mut facts, cluster.volume).space = Some(Space { live_bytes: 1 << 20, ..Space::default() });
    assert_eq!(status(&facts).health, "degraded");
    served(&mut facts, cluster.volume).exceeds_quota = true;
    assert_unusable(&facts, "stalled", "quota reached");
}

#[test]
fn every_object_takes_the_condition_of_its_worst_problem() {
    let mut cluster = Cluster::new(3, "2+1");
    cluster.down = vec![3];
    let mut status = status(&cluster.facts());
    let labels = |status: &ClusterStatus| {
        let (node, pool, volume) = (&status.nodes[2], &status.pools[0], &status.volumes[0]);
        [&node.condition, &node.devices[0].condition, &pool.condition, &volume.condition].map(|it| label(it).to_owned())
    };
    assert_eq!(labels(&status), ["down", "offline", "degraded", "degraded"]);
    status.problems.insert(
        0,
        Problem::new(HealthCode::Other("VOLUME_NEW_TROUBLE".into()), Severity::Error, "v", "why".into(), ""),
    );
    status.problems.push(
        Problem::new(HealthCode::Other("OTHER".into()), Severity::Notice, "p", String::new(), "")
            .about(ObjectKind::Pool, ["p"]),
    );
    apply_problems(&mut status);
    assert_eq!(labels(&status), ["down", "offline", "degraded", "new trouble"]);
    assert_eq!(status.volumes[0].reason.as_deref(), Some("why"));
}

#[test]
fn a_node_that_went_down_in_the_future_has_no_down_time() {
    let mut cluster = Cluster::new(3, "2+1");
    cluster.down = vec![3];
    let mut facts = cluster.facts();
    facts.nodes[2].since_millis = 3_600_000;
    let problems = status(&facts).problems;
    assert!(problems.iter().any(|problem| problem.message.contains("down for an unknown time")), "{problems:?}");
}

#[test]
fn an_unanswered_request_does_not_prove_that_guests_are_blocked() {
    let mut cluster = Cluster::new(3, "2+1");
    cluster.down = vec![2, 3];
    let mut facts = cluster.facts();
    assert!(codes(&status(&facts)).contains(&HealthCode::POOL_STALLED));
    facts.nodes[1].state = NodeState::Up;
    let status = status(&facts);
    assert_eq!((status.health.as_str(), status.pools[0].survives), ("degraded", Some(0)), "{:?}", status.reasons);
    assert!(codes(&status).contains(&HealthCode::NODE_SILENT));
}

#[test]
fn the_writer_of_an_incomplete_volume_is_not_called_a_guest() {
    let mut cluster = Cluster::new(3, "2+1");
    let advice = |cluster: &Cluster| {
        let (mut facts, state) = (cluster.facts(), xsan_api::ClientState::Unknown);
        let client = xsan_api::DisconnectedClient {
            id: "1".into(),
            description: "c".into(),
            node: None,
            since_millis: 0,
            state,
        };
        report(&mut facts, 1).volumes.clear();
        report(&mut facts, 1).disconnected.insert(cluster.volume, vec![client]);
        status(&facts).problems.into_iter().find(|it| it.code == HealthCode::VOLUME_UNSERVED).expect("reported").advice
    };
    assert!(advice(&cluster).contains("restart them"));
    let mark = raft_meta::Incomplete { token: 1, operation: "restore".into() };
    let command = raft_meta::IncompleteCommand::Mark { volume: cluster.volume, mark, replaces: None };
    cluster.state.apply(&command.into()).expect("marked");
    assert!(advice(&cluster).starts_with("no guest"));
}

#[test]
fn a_clean_handover_is_not_reported_as_a_failure() {
    let cluster = Cluster::new(3, "2+1");
    let mut facts = cluster.facts();
    report(&mut facts, 1).volumes.clear();
    assert!(codes(&status(&facts)).contains(&HealthCode::VOLUME_UNSERVED));
    report(&mut facts, 1).in_transition.insert(cluster.volume);
    assert_eq!(status(&facts).health, "settling");
    // It has ended after the metadata was read.
    let owner = report(&mut facts, 1);
    owner.in_transition.clear();
    owner.findings[0].is_last = true;
    assert_eq!(status(&facts).health, "settling");
}

#[test]
fn no_link_is_broken_because_a_host_was_frozen() {
    let mut facts = Cluster::new(3, "2+1").facts();
    report(&mut facts, 1).links.faults.insert(NodeId(3), FaultReport { fault: LinkFault::Unreachable, seconds: 20 });
    assert_eq!(codes(&status(&facts)), [HealthCode::LINK_BROKEN]);
    report(&mut facts, 3).links.has_resumed = true;
    assert_eq!(status(&facts).health, "ok");
    report(&mut facts, 3).links.has_resumed = false;
    report(&mut facts, 2).links.returned.insert(NodeId(3));
    assert_eq!(status(&facts).health, "ok");
}

#[test]
fn no_check_is_promised_for_a_volume_that_cannot_be_opened() {
    let mut cluster = Cluster::new(3, "2+1");
    (cluster.down, cluster.lacks) = (vec![3], None);
    let mut facts = cluster.facts();
    let owner = report(&mut facts, 1);
    owner.volumes.clear();
    owner.take_overs_waiting.insert(cluster.volume, "n3 does not answer".into());
    let at_risk = data_loss(&facts, &[DeviceId(3)].into());
    assert!(at_risk[0].why.ends_with("n3 does not answer"), "{}", at_risk[0].why);
}

/// Stops the third host, and gives up and removes its disk.
fn remove_third_disk(cluster: &mut Cluster) {
    let device = DeviceId(3);
    for command in [Command::LoseDevice { device }, Command::RemoveLostDevice { device }] {
        cluster.state.apply(&command).expect("removed");
    }
    cluster.down = vec![3];
}

#[test]
fn positions_on_a_removed_disk_are_missing_in_status_jobs_and_events() {
    let mut cluster = Cluster::new(3, "2+1");
    remove_third_disk(&mut cluster);
    let facts = cluster.facts();
    let status = status(&facts);
    assert!(status.volumes[0].lacks.is_empty(), "it has only the names of nodes");
    assert_eq!(status.volumes[0].lacking_places(), ["a removed disk"]);
    assert!(status.jobs.iter().any(|job| job.job == "repair" && job.state == "waits"), "{:?}", status.jobs);
    assert_eq!(alarms(&mut Alarms::default(), &facts), ["redundancy_lost"]);
}

fn alarms(raised: &mut Alarms, facts: &Facts) -> Vec<String> {
    raised.update(&status(facts)).into_iter().map(|(kind, ..)| kind).collect()
}

#[test]
fn redundancy_is_back_only_when_all_volumes_were_checked() {
    let (mut cluster, raised) = (Cluster::new(3, "2+1"), &mut Alarms::default());
    for (down, lacks, expected) in [
        (vec![], Some(vec![]), None),
        (vec![3], Some(vec![]), Some("redundancy_lost")),
        (vec![3], None, None),
        (vec![], None, None),
        (vec![], Some(vec![]), Some("redundancy_back")),
        (vec![], Some(vec![]), None),
    ] {
        (cluster.down, cluster.lacks) = (down, lacks);
        assert_eq!(alarms(raised, &cluster.facts()), expected.as_slice(), "{:?} {:?}", cluster.down, cluster.lacks);
    }
}

#[test]
fn redundancy_is_back_although_a_volume_has_reached_its_quota() {
    let (mut cluster, raised) = (Cluster::new(3, "2+1"), &mut Alarms::default());
    set_option(&mut cluster, QUOTA, 1 << 20);
    for (down, expected) in [(vec![3], "redundancy_lost"), (vec![], "redundancy_back")] {
        (cluster.down, cluster.lacks) = (down, Some(vec![]));
        let mut facts = cluster.facts();
        let owner = served(&mut facts, cluster.volume);
        (owner.space, owner.exceeds_quota) = (Some(Space { live_bytes: 1 << 20, ..Space::default() }), true);
        assert_eq!(alarms(raised, &facts), [expected]);
    }
}

#[test]
fn a_full_device_has_space_again_only_when_its_node_reports_that() {
    let (cluster, raised) = (Cluster::new(3, "2+1"), &mut Alarms::default());
    let mut facts = cluster.facts();
    (1..=3).for_each(|node| report(&mut facts, node).devices[0].used = (1 << 30) - (32 << 20));
    let owner = served(&mut facts, cluster.volume);
    owner.space = Some(Space { live_bytes: 1900 << 20, stored_bytes: 1900 << 20, ..Space::default() });
    owner.state = "waiting".into();
    owner.wait_for(xsan_cluster::report::WaitCause::NoSpace, "any wording");
    assert_eq!(alarms(raised, &facts), ["device_full", "device_full", "device_full", "volume_full"]);
    assert!(alarms(raised, &facts).is_empty());
    facts.nodes[2].report = None;
    assert!(!alarms(raised, &facts).contains(&"device_has_room".to_owned()));
    assert_eq!(alarms(raised, &cluster.facts()).iter().filter(|kind| *kind == "device_has_room").count(), 3);
}

#[test]
fn damage_on_a_failed_device_is_not_reported_again() {
    let cluster = Cluster::new(3, "2+1");
    let mut facts = cluster.facts();
    let (device, volume, left) = (DeviceId(2), cluster.volume, Some("unreadable".to_owned()));
    let damage = vec![xsan_api::Damage { at_millis: 0, device, volume, shard: String::new(), id: None, left }];
    report(&mut facts, 2).scrub = Some(xsan_api::ScrubReport { damage, ..Default::default() });
    assert!(codes(&status(&facts)).contains(&HealthCode::DATA_DAMAGED));
    report(&mut facts, 2).devices[0].failed = true;
    let status = status(&facts);
    assert!(!codes(&status).contains(&HealthCode::DATA_DAMAGED), "{:?}", status.reasons);
    assert_eq!(status.volumes[0].redundancy, "lacking");
}

#[test]
fn the_advice_for_an_undersized_pool_names_the_next_step() {
    let mut cluster = Cluster::new(3, "2+1");
    remove_third_disk(&mut cluster);
    let advises = |cluster: &Cluster, command: &str| {
        let problems = status(&cluster.facts()).problems;
        problems.iter().any(|problem| problem.code == HealthCode::POOL_UNDERSIZED && problem.advice.contains(command))
    };
    assert!(advises(&cluster, "--pool NEW"));
    put_in_trash(&mut cluster);
    assert!(advises(&cluster, "`xsan volume delete v --now`") && !advises(&cluster, "--pool NEW"));
}

fn mark_suspect(cluster: &mut Cluster) {
    let command = raft_meta::SafeguardCommand::MarkSuspect { volume: cluster.volume, reason: "why".into() };
    cluster.state.apply(&Command::Safeguard(command)).expect("marked");
}

#[test]
fn the_trash_shows_which_volumes_are_lost_or_suspect() {
    let mut cluster = Cluster::new(3, "2+1");
    put_in_trash(&mut cluster);
    let shown = |facts: &Facts| {
        let (known, volume) = (Known::new(&facts.view, facts.reports()), facts.view.trashed_named("v"));
        label(&trash_condition(&facts.view, &known, volume.expect("in the trash"))).to_owned()
    };
    assert_eq!(shown(&cluster.facts()), "");
    mark_suspect(&mut cluster);
    let mut facts = cluster.facts();
    assert_eq!(shown(&facts), "suspect");
    served(&mut facts, cluster.volume).engine.segments_lost = 1;
    report(&mut facts, 1).findings[0].fault = serde_json::from_value(json!({ "is_lost": true, "why": "" })).ok();
    assert_eq!(shown(&facts), "data lost");
}

#[test]
fn a_loss_raises_the_alarm_at_once_and_is_stated_as_a_fact_only_when_confirmed() {
    let mut cluster = Cluster::new(3, "2+1");
    let with_loss = |cluster: &Cluster, is_unconfirmed: bool| {
        let mut facts = cluster.facts();
        served(&mut facts, cluster.volume).engine.segments_lost = 1;
        let fault = json!({ "is_lost": true, "is_unconfirmed": is_unconfirmed, "why": "" });
        report(&mut facts, 1).findings[0].fault = serde_json::from_value(fault).ok();
        facts
    };
    let cases =
        [(true, "data possibly lost", "1 of 1 volumes possibly lost"), (false, "data lost", "1 of 1 volumes lost")];
    let raised = &mut Alarms::default();
    for (is_unconfirmed, expected, pool) in cases {
        let facts = with_loss(&cluster, is_unconfirmed);
        assert_eq!([alarms(raised, &facts), alarms(raised, &facts)].concat(), ["data_lost"]);
        let status = status(&facts);
        let volume = &status.volumes[0];
        assert!(codes(&status).contains(&HealthCode::VOLUME_LOST));
        assert_eq!((status.health.as_str(), volume.redundancy.as_str()), ("stalled", "lost"));
        assert_eq!((status.data_alarm(), label(&volume.condition)), (Some(expected), expected));
        assert_eq!((volume.loss_unconfirmed, status.pools[0].state.as_str()), (is_unconfirmed, pool));
    }
    put_in_trash(&mut cluster);
    let facts = with_loss(&cluster, true);
    let (known, volume) = (Known::new(&facts.view, facts.reports()), facts.view.trashed_named("v"));
    assert_eq!(label(&trash_condition(&facts.view, &known, volume.expect("in the trash"))), "data possibly lost");
}

#[test]
fn a_suspect_volume_raises_the_alarm_and_has_one_event() {
    use crate::events::{differences, unreported_suspects};
    let mut cluster = Cluster::new(3, "2+1");
    let before = cluster.state.clone();
    assert_eq!(status(&cluster.facts()).data_alarm(), None);
    mark_suspect(&mut cluster);
    let status = status(&cluster.facts());
    assert_eq!(status.data_alarm(), Some("data suspect"));
    let happened = differences(&before, &cluster.state);
    assert_eq!(happened, [("volume_suspect", "v".to_owned(), status.reasons[0].clone())]);
    assert_eq!(differences(&cluster.state, &before)[0].0, "volume_suspect_cleared");
    // A daemon that starts after a recovery has not seen the change.
    assert_eq!(unreported_suspects(&cluster.state, &[].into()), happened);
    let (kind, subject, message) = happened[0].clone();
    let log = [Event { number: 1, at_millis: 0, kind: kind.into(), subject, message, ..Event::default() }].into();
    assert!(unreported_suspects(&cluster.state, &log).is_empty());
}

#[test]
fn a_cluster_of_three_hosts_is_not_told_to_add_a_third() {
    for (hosts, is_informed) in [(2, true), (3, false)] {
        let mut facts = Cluster::new(hosts, "2").facts();
        facts.nodes[1..].iter_mut().for_each(|node| node.metadata = Some(xsan_api::MetadataRole::Learner));
        let problem = status(&facts).problems.into_iter().find(|problem| problem.code == HealthCode::SINGLE_VOTER);
        assert_eq!(problem.expect("one voter").advice.contains("add a third host"), is_informed);
    }
}

#[test]
fn a_cold_loss_is_a_problem_until_no_guest_can_read_the_volume() {
    let mut cluster = Cluster::new(3, "2+1");
    let pool = cluster.state.volumes[&cluster.volume].pool;
    cluster.state.tiers.insert(pool, raft_meta::Tier { place: "/cold".into(), cold_after_seconds: 60 });
    let loss = xsan_cluster::cold::ColdLosses::change(&cluster.state, cluster.volume, |losses| {
        losses.insert(1, 0..1);
    });
    cluster.state.apply(&loss.expect("a change").into()).expect("recorded");
    assert_eq!(status(&cluster.facts()).data_alarm(), Some("data possibly lost"));
    put_in_trash(&mut cluster);
    assert_eq!(status(&cluster.facts()).health, "ok");
    assert_eq!(tiers::infos(&cluster.facts())[0].lost, ["v"]);
}

#[test]
fn only_failures_count_as_flapping() {
    use raft_meta::detector::Reason;
    let mut cluster = Cluster::new(3, "2+1");
    cluster.down = vec![3];
    let facts = cluster.facts();
    for (reason, is_flapping) in [(Reason::Left, false), (Reason::Silent(std::time::Duration::from_secs(3)), true)] {
        let message = format!("node n3 was up and is down: {reason}");
        let event = |number| Event {
            number,
            at_millis: 0,
            kind: "node_state".into(),
            subject: "n3".into(),
            message: message.clone(),
            ..Event::default()
        };
        let events = [1, 2, 3].map(event);
        let seen = Observation { facts: &facts, events: &events, now_millis: 0, nbd: &[], nbd_socket: Path::new("") };
        let down = cluster_status(&seen).problems.into_iter().find(|problem| problem.code == HealthCode::NODE_DOWN);
        assert_eq!(down.expect("n3 is down").message.contains("flapping"), is_flapping);
    }
}

#[test]
fn no_advice_brings_back_a_host_whose_disks_were_given_up() {
    let mut cluster = Cluster::new(4, "2+1");
    cluster.down = vec![4];
    let advises_return = |cluster: &Cluster| {
        let is_return = |advice: &str| advice.starts_with("bring ") || advice.starts_with("run `xsan node start");
        let problems = status(&cluster.facts()).problems;
        problems.iter().any(|problem| problem.code == HealthCode::POSITIONS_MISSING && is_return(&problem.advice))
    };
    assert!(advises_return(&cluster));
    cluster.state.apply(&Command::LoseDevice { device: DeviceId(4) }).expect("given up");
    assert!(!advises_return(&cluster));

    let mut facts = cluster.facts();
    facts.nodes.iter_mut().for_each(|node| node.address = "192.0.2.1:7000".into());
    let down = status(&facts).problems.into_iter().find(|problem| problem.code == HealthCode::NODE_DOWN);
    assert!(down.expect("n4 is down").advice.starts_with("its disks were given up"));
}

#[test]
fn giving_up_the_last_disk_of_a_node_is_not_recorded_as_a_drain() {
    let mut cluster = Cluster::new(4, "2+1");
    let before = cluster.state.clone();
    cluster.state.apply(&Command::LoseDevice { device: DeviceId(4) }).expect("given up");
    let events = crate::events::differences(&before, &cluster.state);
    assert!(events.iter().any(|event| event.2 == "node n4 was up and is without usable disks"), "{events:?}");
}

#[test]
fn a_dead_host_is_not_blamed_for_a_wait_that_another_one_has_caused() {
    let cluster = Cluster { down: vec![3], ..Cluster::new(3, "2+1") };
    let mut facts = cluster.facts();
    let served = report(&mut facts, 1).volumes.get_mut(&cluster.volume).expect("served");
    served.wait_for(xsan_cluster::report::WaitCause::TooFewShards, "any wording");
    served.state = "waiting".into();
    assert!(codes(&status(&facts)).contains(&HealthCode::VOLUME_UNAVAILABLE));
    report(&mut facts, 2).links.has_resumed = true;
    let status = status(&facts);
    assert!(!codes(&status).contains(&HealthCode::VOLUME_UNAVAILABLE));
    let waits = status.problems.iter().find(|problem| problem.code == HealthCode::VOLUME_WAITS).expect("it waits");
    assert!(!waits.message.contains("n3") && !waits.advice.contains("--accept-data-loss"), "{waits:?}");
}
