use super::*;
use crate::report::{Account, DeviceReport, NodeReport, Space};
use raft_meta::{AckPolicy, NodeState, Outcome};
use xsan_api::{DeviceIo, EngineStatus};
use xsan_placement::DeviceState;
use xsan_types::{ClusterId, NodeId, Scheme, VolumeId};

const GIB: u64 = 1 << 30;
const POOL: PoolId = PoolId(1);

fn apply(state: &mut MetaState, command: &Command) -> Outcome {
    state.apply(command).expect("applied")
}

/// Adds a pool with one volume.
fn add_pool(state: &mut MetaState, name: &str, scheme: Scheme) {
    let (name, ack): (raft_meta::Name, _) = (name.parse().expect("a name"), AckPolicy::Replicated);
    let create = Command::CreatePool { name: name.clone(), scheme, failure_domain: None, pg_count: Some(120), ack };
    let Outcome::Pool(pool) = apply(state, &create) else { panic!("a pool") };
    apply(state, &Command::CreateVolume { name, pool, size: 1 << 40, ack: None });
}

/// Hosts with disks of these sizes in GiB, and a 2+1 pool. The first disk of host 4 is device 40.
fn cluster(hosts: &[&[u64]]) -> MetaState {
    let mut state = MetaState::new(ClusterId(1), false);
    for (number, disks) in (1_u32..).zip(hosts) {
        let [name, host] = [format!("n{number}"), format!("h{number}")].map(|text| text.parse().expect("a name"));
        let node = NodeId(number);
        apply(&mut state, &Command::AddNode { name, host, rack: None, zone: None });
        for (id, gib) in (u128::from(number) * 10..).zip(*disks) {
            apply(&mut state, &Command::AddDevice { device: DeviceId(id), node, capacity: gib * GIB });
        }
        apply(&mut state, &Command::SetNodeState { node, state: NodeState::Up });
    }
    add_pool(&mut state, "p", Scheme::rs(2, 1).expect("a scheme"));
    state
}

fn set_option(state: &mut MetaState, value: Option<u64>) {
    for command in state.option_commands(Target::Pool(POOL), [(REBUILD_RESERVE, value)].into()) {
        apply(state, &command);
    }
}

/// Four hosts of 100 GiB, of which guests can use 184 GiB.
fn reserving() -> MetaState {
    let mut state = cluster(&[&[100], &[100], &[100], &[100]]);
    set_option(&mut state, Some(1));
    state
}

/// All devices respond, and the volumes have these amounts of live and stored data, in GiB.
fn report(state: &MetaState, volumes: &[(u64, u64)]) -> NodeReport {
    let devices = state.devices.values().map(|record| DeviceReport {
        id: record.id,
        capacity: record.capacity,
        used: 0,
        shards: 0,
        members: 0,
        failed: false,
        lacks_room: false,
        write_through: None,
        io: DeviceIo::default(),
    });
    let mut report = NodeReport { devices: devices.collect(), ..NodeReport::default() };
    for (id, (live, stored)) in (1..).zip(volumes) {
        let space = Space { live_bytes: live * GIB, stored_bytes: stored * GIB, ..Space::default() };
        let volume = serde_json::json!({
            "state": "serving", "size": GIB, "clients": 0, "space": space, "engine": EngineStatus::default(),
        });
        report.volumes.insert(VolumeId(id), serde_json::from_value(volume).expect("a report"));
    }
    report
}

/// The limit after a check of the leader.
fn checked(state: &mut MetaState, volumes: &[(u64, u64)]) -> Option<Limit> {
    let report = report(state, volumes);
    let command = update(state, &Known::new(state, [&report]));
    if let Some(command) = command {
        apply(state, &command);
    }
    assert!(update(state, &Known::new(state, [&report])).is_none(), "a second check changes nothing");
    Limit::of(state, POOL)
}

fn free_gib(state: &mut MetaState, volumes: &[(u64, u64)]) -> u64 {
    checked(state, volumes).expect("a limit").free_bytes.div_ceil(GIB)
}

fn space_gib(state: &MetaState) -> Option<(FailureDomain, u64)> {
    let space = RebuildSpace::of(state, &Known::new(state, &[]), &state.pools[&POOL]);
    space.map(|space| (space.covers, space.capacity_bytes / GIB))
}

#[test]
fn the_largest_failure_domain_is_reserved() {
    let space = |hosts: &[&[u64]]| space_gib(&cluster(hosts));
    assert_eq!(space(&[&[100], &[100], &[100], &[100]]), Some((FailureDomain::Host, 188)));
    assert_eq!(space(&[&[100], &[100], &[100], &[100, 900]]), Some((FailureDomain::Host, 188)));
    assert_eq!(space(&[&[100], &[100], &[100], &[50]]), Some((FailureDomain::Host, 93)), "the smallest fills first");
    assert_eq!(space(&[&[100], &[100], &[100], &[100], &[100]]), Some((FailureDomain::Host, 250)));
}

#[test]
fn a_disk_is_reserved_if_there_is_no_spare_failure_domain() {
    assert_eq!(space_gib(&cluster(&[&[100, 100], &[100, 100], &[100, 100]])), Some((FailureDomain::Device, 188)));
    assert_eq!(space_gib(&cluster(&[&[100], &[100], &[100]])), None);
    let mut state = cluster(&[&[100], &[100], &[100], &[100]]);
    add_pool(&mut state, "wide", Scheme::rs(2, 2).expect("a scheme"));
    assert_eq!(space_gib(&state), None, "a host is marked out for all pools or for none");
}

#[test]
fn only_a_pool_with_the_option_has_a_limit() {
    let mut state = reserving();
    assert_eq!(free_gib(&mut state, &[(0, 0)]), 185);
    assert_eq!(fill_percent(&state, POOL), 75);
    set_option(&mut state, None);
    assert_eq!((Limit::of(&state, POOL), fill_percent(&state, POOL)), (None, 100), "it ends without the leader");
    checked(&mut state, &[(0, 0)]);
    assert_eq!(state.records::<Limit>(None).count(), 0);
}

#[test]
fn garbage_does_not_count_against_the_limit_but_other_pools_do() {
    let mut state = reserving();
    assert_eq!(free_gib(&mut state, &[(160, 250)]), 20);
    assert_eq!(free_gib(&mut state, &[(185, 185)]), 0);
    add_pool(&mut state, "mirror", Scheme::replica(3).expect("a scheme"));
    assert_eq!(free_gib(&mut state, &[(100, 100), (40, 40)]), 5);
}

#[test]
fn cleaning_protects_the_reserve_until_needed_data_has_clearly_filled_it() {
    let mut state = reserving();
    let mut after = |gib| {
        let limit = checked(&mut state, &[(gib, gib)]).expect("a limit");
        (limit.fill_percent, uncovered(&state, &Known::new(&state, &[]), &[DeviceId(40)].into()).is_empty())
    };
    assert_eq!(after(100), (75, true));
    assert_eq!(after(195), (75, true), "overwrites that were not counted yet");
    assert_eq!(after(200), (100, false));
}

#[test]
fn overwrites_that_nothing_has_counted_do_not_use_up_the_reserve() {
    let mut state = reserving();
    checked(&mut state, &[(100, 100)]);
    let (reports, pool, mut usage) = ([], &state.pools[&POOL], Usage::default());
    let account = Account { needed_bytes: 220 * GIB, uncounted_bytes: 40 * GIB, ..Account::default() };
    usage.add(pool, &Space { live_bytes: 220 * GIB, stored_bytes: 220 * GIB, ..Space::default() }, &account, 0);
    let limit = Limit::next(&state, &Known::new(&state, &reports), &usage, pool).expect("a limit");
    assert!(limit.fill_percent < 100, "{limit:?}");
}

#[test]
fn a_loss_does_not_lower_the_limit_until_a_second_reserve_fits() {
    let mut state = cluster(&[&[100], &[100], &[100], &[100], &[100]]);
    set_option(&mut state, Some(1));
    let limit_gib = |state: &mut MetaState, gib| checked(state, &[(gib, gib)]).expect("a limit").limit_bytes / GIB;
    assert_eq!(limit_gib(&mut state, 200), 245);
    state.devices.get_mut(&DeviceId(50)).expect("a device").state = DeviceState::Out;
    state.auto_out.insert(DeviceId(50));
    assert_eq!(limit_gib(&mut state, 10), 245, "the host is offline");
    state.auto_out.remove(&DeviceId(50));
    assert_eq!(limit_gib(&mut state, 200), 245, "it was removed");
    assert_eq!(limit_gib(&mut state, 180), 245, "the pool would be nearly full");
    assert_eq!(limit_gib(&mut state, 100), 184);
}

#[test]
fn the_record_has_a_fixed_encoding() {
    let limit = Limit { limit_bytes: 300, free_bytes: 5, fill_percent: 72 };
    assert_eq!(postcard::to_vec(&limit).expect("encoded"), [0xac, 0x02, 5, 72]);
}

#[test]
fn small_segments_count_with_the_overhead_of_their_shards() {
    let (state, mut usage) = (reserving(), Usage::default());
    let space = Space { live_bytes: GIB, stored_bytes: GIB, stored_segments: 1024, ..Space::default() };
    usage.add(&state.pools[&POOL], &space, &Account { needed_bytes: GIB, ..Account::default() }, 0);
    assert_eq!(usage.needed_bytes(&state.pools[&POOL]), GIB + GIB / 32);
}
