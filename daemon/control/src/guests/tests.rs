use super::garbage;
use super::placement::Scene;
use super::protection::{coverage, gaps};
use super::records::{Sighting, gone, seen};
use super::restarts::{STARTS_MAX, Step};
use raft_meta::{AckPolicy, Command, MetaState, Name, NodeState, Transaction};
use xsan_api::GuestState::{self, Paused, Running, Stopped, Undefined};
use xsan_api::{PointKind, Protection};
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::guests::{GuestId, GuestRecord, Parts, PlanId};
use xsan_cluster::points::{Doubt, Evidence, Point, PointKey};
use xsan_cluster::restarts::{Due, Standing};
use xsan_cluster::schedule::Rule;
use xsan_cluster::zone::Zone;
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, Scheme, VolumeId};

const DAY: u64 = 86_400_000;

/// Three nodes, and the volumes `a` and `b`.
fn cluster() -> MetaState {
    let (mut view, mut commands) = (MetaState::new(ClusterId(1), false), Vec::new());
    for number in 1..=3 {
        let (name, node): (Name, _) = (format!("n{number}").parse().unwrap(), NodeId(number));
        commands.push(Command::AddNode { host: name.clone(), name, rack: None, zone: None });
        commands.push(Command::AddDevice { device: DeviceId(number.into()), node, capacity: 1 << 30 });
        commands.push(Command::SetNodeState { node, state: NodeState::Up });
    }
    let (name, scheme, ack) = ("p".parse().unwrap(), Scheme::rs(2, 1).unwrap(), AckPolicy::Replicated);
    commands.push(Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(1), ack });
    commands.extend(["a", "b"].map(|name| Command::CreateVolume {
        name: name.parse().unwrap(),
        pool: PoolId(1),
        size: 4096,
        ack: None,
    }));
    commands.iter().for_each(|command| drop(view.apply(command).unwrap()));
    view
}

fn sighting(state: GuestState, volume: &str) -> Sighting {
    let parts = Parts { disks: vec![("vda".into(), volume.into())], ..Parts::default() };
    Sighting { name: "web".into(), state, parts, ..Sighting::default() }
}

fn store(view: &mut MetaState, id: u64, record: &GuestRecord) {
    let mut records = Transaction::default();
    GuestRecord::set(view, &mut records, GuestId(id), Some(record));
    view.apply(&records.into()).unwrap();
}

fn backup(point: Point, late_seconds: Option<u64>) -> Evidence {
    let (kind, plan, guest, volumes) = (PointKind::Backup, String::new(), Some(GuestId(1)), [].into());
    Evidence { kind, plan, place: None, guest, volumes, point: Some(point), late_seconds, is_working: true }
}

#[test]
fn only_a_host_that_runs_a_guest_takes_its_record_from_another() {
    let mut view = cluster();
    let current = |view: &MetaState, steps: &[(u32, GuestState)]| {
        let step = |old: Option<GuestRecord>, &(node, state): &(u32, GuestState)| match state {
            Undefined => old.map(|old| gone(old, NodeId(node), 1)),
            _ => Some(seen(view, old, NodeId(node), sighting(state, "a"))),
        };
        steps.iter().fold(None, step).map(|it| (it.node.0, it.others.len())).unwrap()
    };
    assert_eq!(current(&view, &[(1, Running), (1, Stopped), (2, Stopped)]), (1, 1), "a standby definition");
    assert_eq!(current(&view, &[(1, Running), (2, Paused), (2, Undefined)]), (1, 0), "a failed migration");
    assert_eq!(current(&view, &[(1, Running), (2, Paused), (1, Undefined), (2, Running)]), (2, 0), "a migration");
    assert_eq!(current(&view, &[(1, Running), (2, Running)]), (1, 1), "a second process that serves no volume");
    view.apply(&Command::SetNodeState { node: NodeId(1), state: NodeState::Down }).unwrap();
    assert_eq!(current(&view, &[(1, Running), (2, Stopped)]), (1, 1));
    assert_eq!(current(&view, &[(1, Running), (2, Running)]), (2, 1), "a restart after a failure");
}

#[test]
fn a_plan_keeps_its_guest_and_accepts_only_a_successor_with_one_of_its_volumes() {
    let (mut view, plan, mut records) = (cluster(), PlanId::Group(1), Transaction::default());
    let on = |view: &MetaState, volume| seen(view, None, NodeId(1), sighting(Stopped, volume));
    let (first, other) = (on(&view, "a"), on(&view, "b"));
    plan.bind(&view, &mut records, Some(("web", GuestId(1))));
    view.apply(&records.into()).unwrap();
    store(&mut view, 1, &GuestRecord { name: "shop".into(), ..first.clone() });
    store(&mut view, 2, &other);
    assert_eq!(plan.guest(&view, "web", &[].into()).unwrap().0, GuestId(1));
    store(&mut view, 1, &gone(first.clone(), NodeId(1), 1));
    assert_eq!(plan.guest(&view, "web", &[].into()).unwrap().0, GuestId(1));
    let unbound = |volume| PlanId::Group(2).guest(&view, "web", &[VolumeId(volume)].into()).map(|(id, _)| id.0);
    assert_eq!([1, 2, 3].map(unbound), [Some(1), Some(2), None], "a namesake is not adopted");
    store(&mut view, 2, &first);
    assert_eq!(plan.guest(&view, "web", &[].into()).unwrap().0, GuestId(2));

    store(&mut view, 3, &gone(other, NodeId(1), 1));
    assert!(garbage::unneeded(&view, DAY).is_empty());
    garbage::unneeded(&view, 9 * DAY).iter().for_each(|command| drop(view.apply(command).unwrap()));
    assert_eq!(Vec::from_iter(GuestRecord::all(&view).map(|(id, _)| id.0)), [1, 2]);
}

#[test]
fn each_part_that_a_point_lacks_is_a_gap() {
    let view = cluster();
    let mut guest = seen(&view, None, NodeId(1), sighting(Running, "a"));
    (guest.parts.has_firmware, guest.parts.has_tpm) = (true, true);
    let (volumes, one) = ([(VolumeId(1), 1)].into(), [VolumeId(1)].into());
    let disks = vec![("vda".into(), VolumeId(1))];
    let point = Point { volumes, disks, has_definition: true, has_firmware: true, has_tpm: true, ..Point::default() };
    let state_of = |id, guest: &GuestRecord, point: Point, late_seconds| {
        coverage(&view, GuestId(id), guest, &backup(point, late_seconds)).0.protection
    };
    let state = |guest: &GuestRecord, point: Point, late_seconds| state_of(1, guest, point, late_seconds);
    assert_eq!(state_of(2, &guest, point.clone(), None), Protection::Partial, "the state of another guest");
    assert_eq!(
        [None, Some(1)].map(|late| state(&guest, point.clone(), late)),
        [Protection::Protected, Protection::Late]
    );
    assert_eq!(
        state(&guest, Point { doubt: Some(Doubt::Unchecked(String::new())), ..point.clone() }, None),
        Protection::Unknown
    );
    for lacking in [
        Point { volumes: [(VolumeId(2), 1)].into(), ..point.clone() },
        Point { disks: Vec::new(), ..point.clone() },
        Point { suspect: one, ..point.clone() },
        Point { has_definition: false, ..point.clone() },
        Point { has_firmware: false, ..point.clone() },
        Point { has_tpm: false, ..point.clone() },
    ] {
        assert_eq!(state(&guest, lacking.clone(), None), Protection::Partial, "{lacking:?}");
    }
    let mut foreign = guest.clone();
    foreign.parts.omissions.push("a file".into());
    for guest in [foreign, seen(&view, Some(guest), NodeId(2), sighting(Stopped, "b"))] {
        assert_eq!(Vec::from_iter(gaps(&view, &guest, &point).iter().map(|gap| gap.is_new)), [false]);
    }
}

#[test]
fn a_guest_with_an_excluded_disk_is_partial_without_a_problem() {
    let view = cluster();
    let mut guest = seen(&view, None, NodeId(1), sighting(Running, "a"));
    guest.parts.exclusions.push("disk scsi1 has backup=0".into());
    let (volumes, disks) = ([(VolumeId(1), 1)].into(), vec![("vda".into(), VolumeId(1))]);
    let evidence = backup(Point { volumes, disks, has_definition: true, ..Point::default() }, None);
    let (found, severity) = coverage(&view, GuestId(1), &guest, &evidence);
    assert_eq!((found.protection, found.gaps, severity), (Protection::Partial, guest.parts.exclusions, None));
}

#[test]
fn incomplete_points_displace_no_complete_one() {
    let mut view = cluster();
    for number in 0..6 {
        let omissions = Vec::from_iter((number >= 3).then(|| "its host is down".to_owned()));
        let (point, mut records) =
            (Point { created_millis: number * DAY, omissions, ..Point::default() }, Transaction::default());
        PointKey::next(&view, GuestId(1)).set(&view, &mut records, Some(&point));
        view.apply(&records.into()).unwrap();
    }
    let (series, rule) =
        (Point::local(&view, Some(GuestId(1))), Rule { every_seconds: 86_400, keep: 2, ..Rule::default() });
    let expired = garbage::expired(&view, &series, (&rule, &Zone::default(), &ClusterTime::of_clock(5 * DAY)));
    assert_eq!(Vec::from_iter(expired.iter().map(|(_, point)| point.created_millis / DAY)), [0, 3]);
}

#[test]
fn a_host_starts_few_guests_at_once_and_slow_ones_do_not_stop_the_others() {
    let (mut view, mut guest) = (cluster(), GuestRecord::default());
    guest.restart.due = Some(Due { is_imported: true, ..Due::default() });
    (0..20).for_each(|id| store(&mut view, id, &guest));
    let standing = Standing { memory_bytes: 1, lacks: [(0, None)].into(), ..Standing::default() };
    let assign = |now_millis| {
        let steps = Scene::new(&view, [(NodeId(2), &standing)].into()).steps(now_millis);
        let assigned = steps.iter().filter_map(|(id, step)| match step {
            Step::Change(guest) => Some((id, guest)),
            _ => None,
        });
        assigned.inspect(|(id, guest)| store(&mut view, id.0, guest)).count()
    };
    assert_eq!([0, 1000, 20_000].map(assign), [STARTS_MAX, 0, STARTS_MAX]);
}
