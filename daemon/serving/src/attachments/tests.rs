use super::identity::{Identity, program};
use super::table::{Key, Table};
use raft_meta::format::{DEFAULTS_SINCE, FEATURE_VERSION_MIN};
use raft_meta::{Attachment, Command, MetaState, Served};
use xsan_gateway::observer::Departure::{self, Interrupted, Left};
use xsan_types::{Generation, NodeId, VolumeId};

const VOLUME: VolumeId = VolumeId(1);

fn metadata(version: u16) -> MetaState {
    let mut state = crate::testing::cluster(1, "replica(1)");
    state.apply(&Command::RaiseVersion { version }).unwrap();
    state
}

fn serve_at(view: &mut MetaState, node: u32) {
    view.hosts.served.insert(VOLUME, Served { node: NodeId(node), generation: Generation(1) });
}

fn table(node: u32) -> Table {
    Table::new(Some(NodeId(node)))
}

fn process() -> Identity {
    Identity::Process("process".into())
}

fn remote() -> Identity {
    Identity::Anonymous("tcp/10.0.0.7".into())
}

fn connect(table: &mut Table, view: &MetaState, identity: Identity) -> Key {
    table.connect(view, VOLUME, identity, Attachment { description: "guest".into(), since_millis: 1 }).0
}

fn end(table: &mut Table, view: &MetaState, key: &Key, departure: Departure) {
    table.ended(view, key, departure);
    table.disconnect(view, key);
}

/// Applies the table's changes to the metadata, and returns their number.
fn record(table: &mut Table, view: &mut MetaState) -> usize {
    let changes = table.changes(view, true);
    if !changes.is_empty() {
        view.apply(&Command::Attachments(changes.clone())).unwrap();
    }
    let count = changes.len();
    table.applied(changes);
    count
}

#[test]
fn a_client_stays_attached_across_a_restart_until_it_leaves() {
    let (mut view, mut before) = (metadata(FEATURE_VERSION_MIN), table(1));
    connect(&mut before, &view, process());
    assert_eq!(record(&mut before, &mut view), 1);

    let mut after = table(1);
    assert_eq!(after.disconnected(&view, VOLUME).len(), 1);
    let key = connect(&mut after, &view, process());
    assert_eq!((after.disconnected(&view, VOLUME).len(), record(&mut after, &mut view)), (0, 0));
    end(&mut after, &view, &key, Left);
    assert!(after.disconnected(&view, VOLUME).is_empty(), "before the metadata has changed");
    assert_eq!((record(&mut after, &mut view), record(&mut after, &mut view)), (1, 0));
    assert!(view.attachments.is_empty() && after.is_empty());
}

#[test]
fn a_reader_neither_continues_a_guest_nor_conflicts_with_one() {
    let (view, mut table) = (metadata(FEATURE_VERSION_MIN), table(1));
    for identity in [remote(), process().read_only()] {
        let key = connect(&mut table, &view, identity);
        end(&mut table, &view, &key, Interrupted);
    }
    connect(&mut table, &view, remote().read_only());
    assert_eq!(table.disconnected(&view, VOLUME).len(), 2);
    let writer = connect(&mut table, &view, Identity::Process("writer".into()));
    assert!(table.overwritten_by(&view, &writer).is_empty());

    end(&mut table, &view, &writer, Interrupted);
    connect(&mut table, &view, Identity::Process("writer".into()).read_only());
    assert!(!table.is_attached(&view, &writer), "the process has returned as a reader");
}

#[test]
fn only_a_client_that_came_after_a_guest_and_has_not_written_is_provisional() {
    let (mut view, mut first, mut second) = (metadata(FEATURE_VERSION_MIN), table(1), table(2));
    connect(&mut first, &view, process());
    record(&mut first, &mut view);
    connect(&mut second, &view, Identity::Process("tool".into()));
    record(&mut second, &mut view);
    assert!(!first.is_provisional(VOLUME) && second.is_provisional(VOLUME));

    let mut restarted = table(1);
    connect(&mut restarted, &view, process());
    assert!(!restarted.is_provisional(VOLUME), "the guest was attached before");
    let mut third = table(3);
    connect(&mut third, &view, remote());
    assert!(!third.is_provisional(VOLUME), "it may have written to another disk");

    let attachment = Attachment { description: "guest".into(), since_millis: 1 };
    let (other_disk, _) = second.connect(&view, VolumeId(2), Identity::Process("tool".into()), attachment);
    second.writes(&view, &other_disk);
    assert!(!second.is_provisional(VOLUME), "a guest keeps all of its disks");
}

#[test]
fn reconnects_cause_no_metadata_writes() {
    for (identity, departure) in [(process as fn() -> Identity, Interrupted), (process, Left), (remote, Left)] {
        let (mut view, mut table) = (metadata(FEATURE_VERSION_MIN), table(1));
        for round in 0..3 {
            let key = connect(&mut table, &view, identity());
            assert_eq!(record(&mut table, &mut view), usize::from(round == 0));
            end(&mut table, &view, &key, departure);
        }
    }
}

#[test]
fn a_record_admits_its_client_until_its_removal_is_proposed() {
    let (mut view, mut table) = (metadata(FEATURE_VERSION_MIN), table(1));
    let [first, second] = [(); 2].map(|()| connect(&mut table, &view, remote()));
    end(&mut table, &view, &first, Left);
    record(&mut table, &mut view);
    let attachment = Attachment { description: "guest".into(), since_millis: 2 };
    end(&mut table, &view, &second, Left);
    assert_eq!(table.connect(&view, VOLUME, remote(), attachment.clone()), (second.clone(), true));

    let guest = connect(&mut table, &view, process());
    record(&mut table, &mut view);
    end(&mut table, &view, &guest, Left);
    assert_eq!(table.changes(&view, true).len(), 1);
    assert!(!table.connect(&view, VOLUME, process(), attachment).1);
}

#[test]
fn a_connected_reader_that_a_writer_of_another_node_has_replaced_is_recorded_again() {
    let (mut view, mut owner, mut other) = (metadata(FEATURE_VERSION_MIN), table(1), table(2));
    serve_at(&mut view, 1);
    let reader = connect(&mut other, &view, remote().read_only());
    record(&mut other, &mut view);
    let writer = connect(&mut owner, &view, process());
    owner.writes(&view, &writer);
    record(&mut owner, &mut view);
    record(&mut other, &mut view);
    assert!(view.attachments[&VOLUME].contains_key(&reader.1));
}

#[test]
fn after_a_failover_only_a_writer_replaces_an_anonymous_client() {
    let (mut view, mut old, mut new) = (metadata(FEATURE_VERSION_MIN), table(1), table(2));
    let guest = connect(&mut old, &view, remote());
    record(&mut old, &mut view);

    serve_at(&mut view, 2);
    let tool = connect(&mut new, &view, remote());
    record(&mut new, &mut view);
    end(&mut new, &view, &tool, Left);
    record(&mut new, &mut view);
    assert_eq!((view.attachments[&VOLUME].len(), new.disconnected(&view, VOLUME).len()), (1, 1));

    // A guest that only reads is counted once, however often its daemon restarts.
    let mut new = table(2);
    let reconnected = connect(&mut new, &view, remote());
    assert_eq!((new.disconnected(&view, VOLUME).len(), record(&mut new, &mut view)), (0, 0));
    new.writes(&view, &reconnected);
    record(&mut new, &mut view);
    // The old owner was only stalled, and notices late.
    assert_eq!(record(&mut old, &mut view), 0);
    end(&mut old, &view, &guest, Interrupted);
    assert_eq!((old.disconnected(&view, VOLUME).len(), record(&mut old, &mut view)), (0, 0));
    assert_eq!(view.attachments[&VOLUME].keys().collect::<Vec<_>>(), [&reconnected.1]);
    end(&mut new, &view, &reconnected, Left);
    assert!(new.disconnected(&view, VOLUME).is_empty());
}

#[test]
fn a_connected_client_that_another_node_has_released_is_recorded_again() {
    let (mut view, mut owner, mut other) = (metadata(FEATURE_VERSION_MIN), table(1), table(2));
    serve_at(&mut view, 1);
    let guest = connect(&mut owner, &view, remote());
    record(&mut owner, &mut view);
    other.release(guest);
    assert_eq!((record(&mut other, &mut view), record(&mut owner, &mut view)), (1, 1));
    assert_eq!(view.attachments[&VOLUME].len(), 1);
}

#[test]
fn a_connected_address_that_a_later_writer_has_overtaken_is_fenced_unless_it_closes_the_volume() {
    for (departures, is_lifted) in [([Left, Left], true), ([Interrupted, Left], false), ([Left, Interrupted], false)] {
        let (mut view, mut table) = (metadata(DEFAULTS_SINCE), table(1));
        let earlier = [(); 2].map(|()| connect(&mut table, &view, remote()));
        record(&mut table, &mut view);
        let writer = connect(&mut table, &view, process());
        record(&mut table, &mut view);
        let fences = table.overtake(&view, VOLUME, view.former_writers(VOLUME, &writer.1, false));
        assert_eq!(fences, [earlier[0].1.fence()], "a crash of the daemon must not lose the fence");
        for (key, departure) in earlier.iter().zip(departures) {
            assert!(table.needless.is_empty());
            end(&mut table, &view, key, departure);
        }
        assert_eq!(table.needless.len(), usize::from(is_lifted));
    }
}

#[test]
fn a_writer_keeps_the_record_of_another_address_that_it_has_not_fenced() {
    let (mut view, mut table) = (metadata(DEFAULTS_SINCE), table(1));
    let source = connect(&mut table, &view, remote());
    record(&mut table, &mut view);
    let destination = connect(&mut table, &view, Identity::Anonymous("tcp/10.0.0.8".into()));
    record(&mut table, &mut view);
    end(&mut table, &view, &destination, Interrupted);
    assert!(!table.writes(&view, &source) && table.is_attached(&view, &destination));
}

#[test]
fn a_client_at_localhost_has_the_identity_of_its_host() {
    let mut view = metadata(DEFAULTS_SINCE);
    let (node, address) = (NodeId(1), "10.0.0.1:7400".to_owned());
    view.hosts.nodes.insert(
        node,
        raft_meta::HostRecord { address, public_key: Vec::new(), replica: 1, since_millis: 0, reason: String::new() },
    );
    let of = |peer| Identity::of(&view, Some(node), VOLUME, peer, false).unwrap().client(Some(node)).fence();
    let peers =
        ["tcp:127.0.0.1:5", "tcp:[::ffff:10.0.0.7]:5", "tcp:127.0.0.1:5,client=app", "unix:pid=0,uid=0,pidfd=b:9"];
    assert_eq!(peers.map(of), ["tcp/10.0.0.1", "tcp/10.0.0.7", "client=app", "pidfd=b:9"]);
}

#[test]
fn a_client_is_described_by_its_guest_or_its_program() {
    let of = |line: &str| program(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    assert_eq!(of("/usr/bin/qemu-system-x86_64 -name guest=a,,b\n,debug-threads=on -S"), "guest a,b?");
    assert_eq!((of("/bin/nbdcopy -name x"), program(&[])), ("nbdcopy".into(), "process".into()));
    assert!(of(&"é".repeat(200)).len() + " (pid 4194304)".len() <= raft_meta::ATTACHMENT_TEXT_MAX);
}

#[test]
fn a_host_forgets_only_the_fences_of_its_own_processes_that_have_exited() {
    let own = xsan_env::process::Process::with_id(std::process::id().try_into().unwrap()).unwrap();
    let running = own.to_string();
    // An earlier process with the same ID, and that of another boot or host.
    let exited = format!("{}:1", running.rsplit_once(':').unwrap().0);
    let kept = [format!("x{exited}"), running, "tcp/10.0.0.7".into()];
    let (mut view, mut fences) = (metadata(DEFAULTS_SINCE), raft_meta::Transaction::default());
    fences.fence(&view, VOLUME, kept.iter().cloned().chain([exited]));
    view.apply(&fences.into()).unwrap();
    view.apply(&super::forget::changes(&view, Some(VOLUME), &own).into()).unwrap();
    assert_eq!(view.fences(VOLUME).unwrap(), kept);
}

#[test]
fn the_mappers_that_a_daemon_cannot_see_share_their_fence() {
    let (view, node) = (metadata(DEFAULTS_SINCE), Some(NodeId(1)));
    let fences = |is_device| {
        let of = |peer| Identity::of(&view, node, VOLUME, peer, is_device).unwrap().client(node).fence();
        ["unix:pid=0,pidfd=b:1", "unix:pid=0,pidfd=b:2"].map(of)
    };
    assert!(fences(true)[0] == fences(true)[1] && fences(false)[0] != fences(false)[1]);
}
