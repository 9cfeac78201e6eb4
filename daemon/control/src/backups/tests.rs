use super::*;
use raft_meta::{AckPolicy, Command, Name, TrashCommand};
use xsan_api::{HealthCode, SetBackupSchedule};
use xsan_types::{ClusterId, DeviceId, PoolId, Scheme};

const HOUR: u64 = 3_600_000;
/// Half past noon.
const NOON: u64 = 20_000 * 24 * HOUR + 12 * HOUR + HOUR / 2 + 123;

struct World(MetaState);

impl World {
    /// Three nodes and a volume.
    fn new() -> Self {
        let mut world = Self(MetaState::new(ClusterId(1), false));
        for number in 1..=3 {
            let (name, node): (Name, _) = (format!("n{number}").parse().unwrap(), NodeId(number));
            world.apply(Command::AddNode { host: name.clone(), name, rack: None, zone: None });
            world.apply(Command::AddDevice { device: DeviceId(number.into()), node, capacity: 1 << 30 });
            world.apply(Command::SetNodeState { node, state: NodeState::Up });
        }
        let (name, scheme, ack) = ("vm1".parse::<Name>().unwrap(), Scheme::rs(2, 1).unwrap(), AckPolicy::Replicated);
        world.apply(Command::CreatePool { name: name.clone(), scheme, failure_domain: None, pg_count: Some(1), ack });
        world.apply(Command::CreateVolume { name, pool: PoolId(1), size: 4096, ack: None });
        world
    }

    fn apply(&mut self, command: impl Into<Command>) {
        self.0.apply(&command.into()).unwrap();
    }

    fn daily(&mut self, id: u32, place: &str, at_seconds: Option<u32>) {
        let (volumes, place) = (Some(vec!["vm1".into()]), Some(place.into()));
        let request =
            SetBackupSchedule { volumes, place, every_seconds: Some(86_400), at_seconds, ..Default::default() };
        let mut settings = settings::merge(&self.0, None, request, (&mut Default::default(), false), NOON).unwrap();
        settings.repository = "r".into();
        self.apply(BackupCommand::Set { name: format!("s{id}").parse().unwrap(), id, settings, now_millis: NOON });
    }

    /// Starts the next attempt, if one is due.
    fn start(&mut self, now_millis: u64) -> Option<(u32, NodeId)> {
        let Step::Propose(command @ Command::Backup(BackupCommand::Start { id, attempt })) =
            next_step(&self.0, now_millis, false)
        else {
            return None;
        };
        self.apply(command);
        Some((id, attempt.node))
    }

    fn finish(&mut self, is_ok: bool) {
        let (number, error) = (self.0.backup_schedules["s1"].attempts, (!is_ok).then(|| "no".to_owned()));
        self.apply(BackupCommand::Finish { id: 1, number, seconds: 0, sent_bytes: is_ok.then_some(1), error });
    }

    fn codes(&self, now_millis: u64) -> Vec<HealthCode> {
        status::problems(&self.0, now_millis).into_iter().map(|problem| problem.code).collect()
    }
}

#[test]
fn a_schedule_of_an_older_release_may_store_plain_text_only_if_it_did_before() {
    use raft_meta::options::{ENCRYPT, Target};
    for was_encrypted in [false, true] {
        let (mut world, mut records) = (World::new(), raft_meta::Transaction::default());
        let encrypt =
            || Command::SetOptions { target: Target::Volume(VolumeId(1)), changes: [(ENCRYPT, Some(1))].into() };
        if let Some(raise) = world.0.raise_command(raft_meta::format::FEATURE_VERSION) {
            world.apply(raise);
        }
        world.daily(1, "/nas", None);
        if was_encrypted {
            world.apply(encrypt());
        }
        plain::record_inherited(&world.0, &mut records, &"s1".parse().unwrap());
        world.apply(records);
        world.apply(encrypt());
        assert_eq!(plain::is_allowed(&world.0, &world.0.backup_schedules["s1"]), was_encrypted);
    }
}

#[test]
fn a_schedule_shows_its_time_of_day_and_that_its_retention_is_paused() {
    let (mut world, time) = (World::new(), xsan_cluster::clock::ClusterTime::of_clock(NOON));
    let paused = xsan_cluster::clock::ClusterTime { jumps: None, ..time };
    let code = |world: &World, time| crate::health::clocks::retention(&world.0, time).map(|problem| problem.code);
    assert_eq!(code(&world, &paused), None);
    world.daily(1, "/nas", Some(7200));
    assert_eq!(status::infos(&world.0, NOON)[0].at_seconds, Some(7200));
    assert_eq!([code(&world, &time), code(&world, &paused)], [None, Some(HealthCode::RETENTION_PAUSED)]);
}

#[test]
fn a_verification_is_due_after_its_interval_resumes_on_another_node_and_delays_no_backup() {
    use xsan_cluster::backup_tasks::Verification;
    let mut world = World::new();
    world.daily(1, "/nas", None);
    let (mut records, set) = (raft_meta::Transaction::default(), verification::merge(None, Some(86_400), None, NOON));
    Verification::set(&world.0, &mut records, 1, set.unwrap().as_ref());
    world.apply(records);
    let step = |world: &mut World, now| {
        while let Step::Propose(records) = verification::next_step(&world.0, now, false, None) {
            world.apply(records);
        }
        Verification::of(&world.0, 1).unwrap()
    };
    let due = NOON + 24 * HOUR;
    assert_eq!(step(&mut world, due).running, None, "there is no backup");
    world.start(NOON).unwrap();
    world.finish(true);
    assert_eq!(step(&mut world, due - 1).running, None);
    let first = step(&mut world, due);
    assert!(world.start(due).is_some());
    world.finish(true);
    let node = first.running.unwrap().node;
    world.apply(Command::SetNodeState { node, state: NodeState::Down });
    assert_eq!(step(&mut world, due + HOUR).running, None);
    assert_eq!(world.codes(due + HOUR), [HealthCode::BACKUP_VERIFY_FAILED]);
    let second = step(&mut world, due + HOUR + 10_000);
    assert!(second.running.unwrap().node != node && second.pass == first.pass);
    assert_eq!(world.codes(due + 7 * HOUR), [HealthCode::BACKUP_VERIFY_FAILED, HealthCode::BACKUP_VERIFY_LATE]);
    world.apply(BackupCommand::Remove { name: "s1".parse().unwrap() });
    assert_eq!(Verification::of(&world.0, 1), None);
}

#[test]
fn a_schedule_runs_at_its_time_of_day_and_once_after_an_outage() {
    let mut world = World::new();
    assert_eq!(next_step(&world.0, NOON, false), Step::Wait(None), "nothing polls without a schedule");
    world.daily(1, "/nas", Some(2 * 3600));
    let two = NOON - 123 + 13 * HOUR + HOUR / 2;
    assert_eq!(next_step(&world.0, two - 5, false), Step::Wait(Some(Duration::from_millis(5))));
    for now in [two, two + 24 * HOUR, two + 241 * HOUR] {
        assert!(world.start(now).is_some());
        world.finish(true);
        assert_eq!(world.start(now + 22 * HOUR), None);
    }
    assert!(world.start(two + 264 * HOUR).is_some(), "a late run does not shift the later ones");
}

#[test]
fn a_schedule_keeps_its_local_time_of_day_when_summer_time_ends() {
    let mut world = World::new();
    world.daily(1, "/nas", Some(4 * 3600));
    let mut zone = raft_meta::Transaction::default();
    zone.set_time_zone(&world.0, raft_meta::ScheduleId::Backups(1), Some("Europe/Berlin"));
    world.apply(zone);
    // Summer time ends on day 20,023.
    for day in 20_001..20_030 {
        let due = (day * 24 + if day < 20_023 { 2 } else { 3 }) * HOUR;
        assert!(world.start(due - 1).is_none() && world.start(due).is_some(), "day {day}");
        world.finish(true);
    }
}

#[test]
fn a_clock_that_was_far_ahead_does_not_stop_backups() {
    let mut world = World::new();
    world.daily(1, "/nas", None);
    for is_ok in [true, false] {
        assert!(world.start(NOON + 9000 * HOUR).is_some());
        world.finish(is_ok);
        assert!(world.start(NOON + 48 * HOUR * u64::from(!is_ok)).is_some());
        world.finish(true);
    }
}

#[test]
fn a_failure_is_reported_and_retried_on_another_node_after_a_growing_delay() {
    let mut world = World::new();
    world.daily(1, "/nas", None);
    let (mut now, mut node) = (NOON, world.start(NOON).unwrap().1);
    for seconds in [10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600] {
        world.finish(false);
        now += seconds * 1000;
        assert_eq!(world.start(now - 1), None);
        let next = world.start(now).unwrap().1;
        assert_ne!(std::mem::replace(&mut node, next), next);
    }
    assert_eq!(world.codes(now), [HealthCode::BACKUP_FAILED]);
    world.finish(false);
    world.apply(BackupCommand::Request { name: "s1".parse().unwrap() });
    assert!(world.start(now).is_some(), "a request does not wait");
    world.finish(true);
    assert!(world.codes(now).is_empty() && world.start(now + HOUR).is_none());
}

#[test]
fn an_attempt_on_a_failed_node_is_replaced_and_one_that_hangs_becomes_late() {
    let mut world = World::new();
    world.daily(1, "/nas", None);
    let (_, node) = world.start(NOON).unwrap();
    assert_eq!(world.start(NOON), None);
    world.apply(Command::SetNodeState { node, state: NodeState::Down });
    let Step::Propose(failure) = next_step(&world.0, NOON, false) else { panic!("the attempt continues") };
    world.apply(failure);
    assert_eq!(world.start(NOON), None, "the backup may have crashed the node");
    assert_ne!(world.start(NOON + 10_000).unwrap().1, node);
    assert_eq!(world.codes(NOON + 6 * HOUR), [HealthCode::BACKUP_FAILED]);
    assert_eq!(world.codes(NOON + 7 * HOUR), [HealthCode::BACKUP_FAILED, HealthCode::BACKUP_LATE]);
}

#[test]
fn a_location_that_hangs_takes_one_slot_of_each_node() {
    let mut world = World::new();
    (1..=20).for_each(|id| world.daily(id, "/hung", None));
    let mut nodes: Vec<_> = std::iter::from_fn(|| world.start(NOON)).map(|(_, node)| node.0).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 2, 3]);
    (21..=40).for_each(|id| world.daily(id, &format!("/nas{id}"), None));
    assert_eq!(std::iter::from_fn(|| world.start(NOON)).count(), 3 * (ATTEMPTS_PER_NODE - 1));
}

#[test]
fn a_volume_in_the_trash_is_skipped_and_reported() {
    let mut world = World::new();
    world.daily(1, "/nas", None);
    world.apply(TrashCommand::Put { volume: VolumeId(1), now_millis: NOON, seconds: 1 });
    assert_eq!(next_step(&world.0, NOON, false), Step::Wait(None));
    assert_eq!(world.codes(NOON + 99 * HOUR), [HealthCode::BACKUP_VOLUME_SKIPPED]);
    world.apply(Command::CreateVolume { name: "vm1".parse().unwrap(), pool: PoolId(1), size: 4096, ack: None });
    assert!(status::problems(&world.0, NOON)[0].advice.contains("`xsan backup schedule set s1 vm1`"));
}

#[test]
fn no_attempt_is_announced_while_all_nodes_of_a_schedule_are_offline() {
    let mut world = World::new();
    world.daily(1, "/nas", None);
    world.start(NOON).unwrap();
    world.finish(false);
    (1..=3).for_each(|node| world.apply(Command::SetNodeState { node: NodeId(node), state: NodeState::Down }));
    for now in [NOON, NOON + HOUR] {
        assert!(status::problems(&world.0, now)[0].advice.contains(NoNode::Offline.in_text()));
    }
}

#[test]
fn a_schedule_whose_nodes_were_all_removed_is_reported_at_once() {
    let mut world = World::new();
    world.daily(1, "/nas", Some(0));
    world.0.backup_schedules.values_mut().for_each(|schedule| schedule.settings.nodes = [NodeId(3)].into());
    assert!(world.codes(NOON).is_empty());
    world.0.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Removed;
    assert_eq!(world.codes(NOON), [HealthCode::BACKUP_NO_NODE]);
    assert_eq!(status::infos(&world.0, NOON)[0].next_millis, None);
}

#[test]
fn a_restore_is_plain_only_if_its_original_is_known_to_be() {
    let (world, [existing, gone]) = (World::new(), [1, 2].map(|id| Some(VolumeId(id))));
    let encrypts = |original, recorded| plain::was_encrypted(&world.0, original, recorded);
    assert!(!encrypts(existing, None) && !encrypts(gone, Some(false)));
    assert!(encrypts(existing, Some(true)) && encrypts(gone, None) && encrypts(None, None));
}

#[test]
fn a_schedule_that_withholds_a_volume_has_failed_only_for_that_one() {
    use raft_meta::options::{ENCRYPT, Target};
    let (mut world, mut records) = (World::new(), raft_meta::Transaction::default());
    if let Some(raise) = world.0.raise_command(raft_meta::format::FEATURE_VERSION) {
        world.apply(raise);
    }
    world.apply(Command::CreateVolume { name: "vm2".parse().unwrap(), pool: PoolId(1), size: 4096, ack: None });
    world.daily(1, "/nas", None);
    let (name, mut settings) = ("s1".parse::<Name>().unwrap(), world.0.backup_schedules["s1"].settings.clone());
    settings.volumes.insert(VolumeId(2));
    world.apply(BackupCommand::Set { name: name.clone(), id: 1, settings, now_millis: NOON });
    plain::record_inherited(&world.0, &mut records, &name);
    world.apply(records);
    world.apply(Command::SetOptions { target: Target::Volume(VolumeId(2)), changes: [(ENCRYPT, Some(1))].into() });
    let now = NOON + 24 * HOUR;
    world.start(now).expect("it is due");
    world.apply(BackupCommand::Finish { id: 1, number: 1, seconds: 0, sent_bytes: Some(1), error: Some("no".into()) });
    let failed = status::problems(&world.0, now).into_iter().find(|it| it.code == HealthCode::BACKUP_FAILED);
    assert_eq!(failed.expect("it is reported").objects.volumes, ["vm2"]);
}
