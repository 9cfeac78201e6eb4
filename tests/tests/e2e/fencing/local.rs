//! The kinds of clients that a host has: processes, virtio disks, mapped devices, readers, and those of other containers.

use super::{advised_unfence, assert_in_use, cluster, first_byte, words};
use crate::qemu::Qemu;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tokio::net::UnixStream;
use xsan_env::OsRuntime;
use xsan_env::net::Stream;
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::vhost::client::{Guest, VirtioDisk};
use xsan_mapper::mapping::{Mapping, Source};
use xsan_mapper::relay::Obstacle;
use xsan_mapper::server;
use xsan_tests::tools::{installed, skipped};
use xsan_tests::{Cluster, Hosts, eventually, within};

async fn virtio_disk(dir: &Path, volume: &str) -> VirtioDisk {
    let socket = dir.join("virtio/by-name").join(volume);
    for _ in 0..300 {
        if let Ok(disk) = Guest::new().expect("memory").connect(&socket).await {
            return disk;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    panic!("{volume} has no virtio disk");
}

async fn writes(disk: &mut VirtioDisk) -> bool {
    disk.begin(0, 1, 0, 4096, &[9; 4096]);
    disk.answered().await.is_ok_and(|(_, is_done)| is_done)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_of_a_node_that_responds_are_fenced_only_by_name() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = cluster();
    let mut old = Qemu::at(&hosts, 1, "vm1");
    assert!(old.write(1));
    let mut reader = hosts.connect(3, "vm1#read-only").await.expect("a reader");
    assert_in_use(&hosts.run(2, &words("volume fence vm1 --yes")));
    assert!(old.write(2));
    hosts.ok(2, &words("volume fence vm1 --node n1 --yes"));
    assert!(!old.write(3));
    advised_unfence("vm1", || hosts.status(2));
    assert_eq!(first_byte(&hosts, 2).await, 2);
    assert!(Qemu::at(&hosts, 1, "vm1").write(4), "a new process on that node");
    reader.read(0, 4096).await.expect("it is on another node");
    // This process now reads at n2 too, which removes its record at n3 for a moment.
    first_byte(&hosts, 2).await;
    hosts.ok(2, &words("volume fence vm1 --node n3 --yes"));
    assert!(reader.read(0, 4096).await.is_err());
    assert!(hosts.connect(3, "vm1#read-only").await.expect("an answer").read(0, 4096).await.is_err());
    assert_eq!(hosts.run(2, &words("volume fence vm1 --node n9 --yes")).code, 4);
    assert_eq!(hosts.run(2, &words("volume fence vm1 --client nobody --yes")).code, 4);

    ["virtio", "mapped"].into_iter().for_each(|name| drop(hosts.ok(1, &["volume", "create", name, "--size", "16MiB"])));
    let mut disk = virtio_disk(&hosts.dir(1), "virtio").await;
    assert!(writes(&mut disk).await);
    hosts.ok(2, &words("volume fence virtio --node n1 --yes"));
    assert!(!writes(&mut virtio_disk(&hosts.dir(1), "virtio").await).await);

    let (env, name, source) =
        (OsRuntime::current(), "mapped".parse().expect("a name"), Source::Node { dir: hosts.dir(1) });
    let identity = server::identify(&env, &source, &name).await.expect("it exists");
    let mapping = Mapping { source, identity, read_only: false, automatic: false };
    let _device = server::connect(&env, &name, &mapping, &[]).await.expect("a device");
    hosts.ok(2, &words("volume fence mapped --node n1 --yes"));
    assert!(matches!(server::connect(&env, &name, &mapping, &[]).await, Err((Obstacle::Fenced, _))));
}

/// Runs a command while n3 is frozen. It must not succeed while n3 counts as running, and must close `reader` when n3 continues.
async fn assert_closed_despite_a_freeze(hosts: &Hosts, mut reader: Client<UnixStream>, command: &str) {
    reader.read(0, 4096).await.expect("it has access");
    hosts.signal(3, "STOP");
    eventually("n1 has a quorum", || {
        Some(hosts.run(1, &words("volume set vm1 --ack persisted")))
            .filter(|it| it.code != 0)
            .map_or(Ok(()), |it| Err(it.stderr))
    });
    hosts.ok(1, &words(command));
    assert_eq!(hosts.state(1, 3), "down");
    hosts.signal(3, "CONT");
    let is_closed = async {
        while reader.read(0, 4096).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    within("n3 closes the connection", is_closed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_named_fence_waits_for_a_silent_node_and_closes_its_readers_when_it_returns() {
    let hosts = cluster();
    hosts.ok(1, &words("volume attach vm1"));
    let reader = hosts.connect(3, "vm1#read-only").await.expect("a reader");
    assert_closed_despite_a_freeze(&hosts, reader, "volume fence vm1 --node n3 --yes").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_succeeds_only_when_every_node_has_closed_the_connections_or_is_down() {
    let hosts = cluster();
    hosts.ok(1, &words("volume attach vm1"));
    let grant = format!("vm1 --socket {}", hosts.dir(3).metadata().expect("a directory").uid());
    hosts.ok(1, &words(&format!("grant add {grant} --read-only --yes")));
    let socket = hosts.dir(3).join("volumes/vm1.sock");
    eventually("n3 has the socket", || socket.exists().then_some(()).ok_or("not yet".into()));
    let stream = UnixStream::connect(socket).await.expect("a socket");
    let reader = Client::connect(stream, &Connect::to("vm1")).await.expect("a reader");
    assert_closed_despite_a_freeze(&hosts, reader, &format!("grant remove {grant}")).await;
}

#[tokio::test]
async fn an_unfence_lets_a_fenced_process_continue_only_if_it_is_forced() {
    let hosts = cluster();
    let _guest = hosts.connect(1, "vm1").await.expect("a guest");
    hosts.ok(1, &words("volume fence vm1 --node n1 --yes"));
    for (command, may_write) in [("volume unfence vm1 --yes", false), ("volume unfence vm1 --force --yes", true)] {
        hosts.ok(2, &words(command));
        let mut guest = hosts.connect(1, "vm1").await.expect("an answer");
        assert_eq!(guest.write(0, &[1; 4096], 0).await.is_ok(), may_write);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_of_a_deleted_volume_reaches_a_new_one_of_its_name() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    let names = ["process", "tcp", "virtio", "reader", "closed"];
    let create = || {
        names.into_iter().for_each(|name| cluster.create_volume(name, "16MiB"));
        cluster.ok(&words("grant add tcp --network 127.0.0.1"));
    };
    let over_tcp =
        async || Client::connect(Stream::connect_tcp(address).await.expect("a socket"), &Connect::to("tcp")).await;
    create();
    let mut guest = Qemu::in_dir(&cluster.dir(), "process");
    assert!(guest.write(1));
    let _clients = (
        over_tcp().await.expect("a client"),
        virtio_disk(&cluster.dir(), "virtio").await,
        cluster.guest("reader#read-only").await,
    );
    cluster.guest("closed").await.disconnect().await.expect("it leaves");
    for name in names.into_iter().rev() {
        cluster.ok(&[
            &["volume", "delete", name, "--yes", "--force"][..],
            if name == "tcp" { &["--now"] } else { &[] },
        ]
        .concat());
    }
    create();
    assert!(!guest.reads(0) && !guest.write(2));
    assert!(!writes(&mut virtio_disk(&cluster.dir(), "virtio").await).await);
    assert!(cluster.guest("reader#read-only").await.read(0, 4096).await.is_err());
    cluster.guest("closed").await.write(0, &[1; 4096], 0).await.expect("it had closed the old volume");
    assert!(Qemu::in_dir(&cluster.dir(), "process").reads(0), "a new process");
    assert!(over_tcp().await.is_err());
    cluster.ok(&words(&advised_unfence("tcp", || cluster.status())));
    over_tcp().await.expect("it is admitted again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reader_of_a_deleted_snapshot_reaches_a_new_one_of_its_name() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    let over_tcp =
        async |name| Client::connect(Stream::connect_tcp(address).await.expect("a socket"), &Connect::to(name)).await;
    cluster.create_volume("v", "16MiB");
    let ok = |cluster: &Cluster, line: &str| drop(cluster.ok(&words(line)));
    ok(&cluster, "grant add v --network 127.0.0.1");
    ok(&cluster, "grant add v --local");
    for name in ["closed", "kept", "process", "tcp"] {
        ok(&cluster, &format!("snapshot create v --name {name}"));
    }
    over_tcp("v@closed").await.expect("a reader").disconnect().await.expect("it leaves");
    let _readers = (
        cluster.guest("v@process").await,
        cluster.guest("v@kept").await,
        over_tcp("v@tcp").await.expect("a reader"),
        over_tcp("v@kept").await.expect("a reader"),
    );
    for name in ["closed", "process", "tcp"] {
        ok(&cluster, &format!("snapshot delete v@{name} --yes"));
        ok(&cluster, &format!("snapshot create v --name {name}"));
    }
    cluster.kill();
    cluster.start();
    assert!(cluster.guest("v@process").await.read(0, 4096).await.is_err());
    assert!(over_tcp("v@tcp").await.is_err());
    for name in ["v@closed", "v@process", "v"] {
        over_tcp(name).await.expect(name).read(0, 4096).await.expect(name);
    }
    assert_eq!(cluster.ok(&words("volume stat v"))["fenced_addresses"], serde_json::json!(["127.0.0.1@tcp"]));
    ok(&cluster, "volume unfence v --client 127.0.0.1@tcp --yes");
    over_tcp("v@tcp").await.expect("it is admitted again");
    assert!(cluster.guest("v@process").await.read(0, 4096).await.is_err());
    ok(&cluster, &advised_unfence("v", || cluster.status()));
    cluster.guest("v@process").await.read(0, 4096).await.expect("the advice works");

    over_tcp("v@kept").await.expect("another reader").disconnect().await.expect("it leaves");
    cluster.guest("v@kept").await.disconnect().await.expect("it has reconnected, and leaves");
    ok(&cluster, "snapshot delete v@kept --yes");
    ok(&cluster, "snapshot create v --name kept");
    assert!(over_tcp("v@kept").await.is_err(), "the first reader from that address may still be idle");
    cluster.guest("v@kept").await.read(0, 4096).await.expect("this process has closed the earlier one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_comparison_continues_with_a_new_snapshot_that_has_the_name_of_its_base() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    let socket = cluster.dir().join("nbd.sock");
    let since = |base: &str| Connect { since: Some(base.to_owned()), ..Connect::to("v@new") };
    let over_tcp =
        async |base| Client::connect(Stream::connect_tcp(address).await.expect("a socket"), &since(base)).await;
    let local = async |base| {
        Client::connect(Stream::connect_unix(&socket).await.expect("a socket"), &since(base)).await.expect("a reader")
    };
    let ok = |cluster: &Cluster, line: &str| drop(cluster.ok(&words(line)));
    cluster.create_volume("v", "16MiB");
    ok(&cluster, "grant add v --network 127.0.0.1");
    ok(&cluster, "grant add v --local");
    for name in ["closed", "old", "new"] {
        ok(&cluster, &format!("snapshot create v --name {name}"));
    }
    over_tcp("closed").await.expect("a reader").disconnect().await.expect("it leaves");
    let mut readers = (local("old").await, over_tcp("old").await.expect("a reader"));
    for name in ["closed", "old"] {
        ok(&cluster, &format!("snapshot delete v@{name} --yes"));
        ok(&cluster, &format!("snapshot create v --name {name}"));
    }
    assert!(readers.0.maps(0, 4096).await.is_err(), "its base was replaced before its first request");

    cluster.kill();
    cluster.start();
    assert!(local("old").await.maps(0, 4096).await.is_err());
    assert!(over_tcp("old").await.is_err());
    over_tcp("closed").await.expect("a reader").maps(0, 4096).await.expect("its earlier comparison was complete");
    cluster.guest("v@new").await.read(0, 4096).await.expect("only the base was replaced");
    ok(&cluster, "volume unfence v --client 127.0.0.1@old --yes");
    over_tcp("old").await.expect("it is admitted again").maps(0, 4096).await.expect("a comparison");
    ok(&cluster, &advised_unfence("v", || cluster.status()));
    local("old").await.maps(0, 4096).await.expect("the advice works");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_served_only_to_a_reader_that_a_quorum_has_recorded() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &words("volume create v --size 16MiB"));
    hosts.ok(1, &words("snapshot create v --name s"));
    let mut recorded = hosts.connect(1, "v@s").await.expect("a reader");
    [2, 3].into_iter().for_each(|node| hosts.signal(node, "STOP"));
    {
        let mut second = Box::pin(hosts.connect(1, "v@s"));
        let early = tokio::time::timeout(std::time::Duration::from_secs(4), &mut second).await;
        [2, 3].into_iter().for_each(|node| hosts.signal(node, "CONT"));
        assert!(early.is_err(), "nothing would fence it from the next snapshot of that name");
        within("the quorum returns", second).await.expect("a reader").read(0, 4096).await.expect("a read");
    }
    recorded.read(0, 4096).await.expect("a read");
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connected_client_that_a_successor_has_overtaken_returns_only_if_it_has_closed_the_volume() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    let over_tcp =
        async |name| Client::connect(Stream::connect_tcp(address).await.expect("a socket"), &Connect::to(name)).await;
    let overtaken = async |name| {
        cluster.create_volume(name, "16MiB");
        cluster.ok(&words(&format!("grant add {name} --network 127.0.0.1")));
        cluster.ok(&words(&format!("grant add {name} --local")));
        let (old, mut successor) = (over_tcp(name).await.expect("a client"), Qemu::in_dir(&cluster.dir(), name));
        assert!(successor.write(2));
        (old, successor)
    };
    let (source, _destination) = overtaken("migrated").await;
    source.disconnect().await.expect("it leaves");
    eventually("its fence is lifted", || match cluster.ok(&words("volume stat migrated"))["fenced_addresses"].take() {
        fenced if fenced == serde_json::json!([]) => Ok(()),
        fenced => Err(fenced.to_string()),
    });
    over_tcp("migrated").await.expect("the guest may migrate back");

    let (source, _destination) = overtaken("named").await;
    source.disconnect().await.expect("it leaves");
    let fence = cluster.run(&words("volume fence named --client 127.0.0.1 --yes"));
    assert_eq!(over_tcp("named").await.is_err(), fence.code == 0, "a fence that succeeds holds: {fence:?}");

    let _clients = overtaken("replaced").await;
    cluster.kill();
    cluster.start();
    assert!(over_tcp("replaced").await.is_err(), "the crash has lost its fence");
}

#[test]
fn the_guest_of_a_restored_volume_continues_until_a_successor_writes() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "16MiB");
    let mut guest = Qemu::in_dir(&cluster.dir(), "vm1");
    for _ in 0..2 {
        assert!(guest.write(1));
        cluster.ok(&words("volume delete vm1 --yes --force"));
        cluster.ok(&words("volume restore vm1"));
    }
    let mut successor = Qemu::in_dir(&cluster.dir(), "vm1");
    assert!(successor.write(2));
    successor.quit();
    assert!(!guest.write(3));
}

/// A daemon in a PID namespace of its own, which ends with it.
struct Container(Child);

impl Container {
    fn start(cluster: &Cluster) -> Self {
        let (daemon, mut unshare) = (cluster.command(), Command::new("unshare"));
        unshare.args(["--pid", "--kill-child", "--mount-proc"]).arg(daemon.get_program()).args(daemon.get_args());
        let container = Self(unshare.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("unshare"));
        eventually("the daemon responds", || {
            Some(cluster.run(&["status"])).filter(|it| it.code != 0).map_or(Ok(()), |it| Err(it.stderr))
        });
        container
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id())).unwrap_or_default();
        // `unshare` ends only after the daemon has, and with it the lock on its directory.
        match Command::new("kill").arg("-TERM").args(children.split_whitespace()).status() {
            Ok(status) if status.success() => {}
            _ => drop(self.0.kill()),
        }
        drop(self.0.wait());
    }
}

#[test]
fn a_guest_that_the_daemon_cannot_see_is_fenced_by_its_successor() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("a kernel");
    let version = Vec::from_iter(release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok()));
    if version < vec![6, 9]
        || !Command::new("unshare")
            .args(["--pid", "--fork", "--mount-proc", "true"])
            .status()
            .is_ok_and(|it| it.success())
    {
        return skipped("no PID namespaces here, or Linux is older than 6.9");
    }
    let cluster = Cluster::new(&["--device-size", "2GiB"]);
    let mut container = Container::start(&cluster);
    cluster.create_volume("vm1", "16MiB");
    let mut old = Qemu::in_dir(&cluster.dir(), "vm1");
    for _ in 0..2 {
        assert!(old.write(1), "it continues after a restart");
        drop(container);
        container = Container::start(&cluster);
    }
    let mut successor = Qemu::in_dir(&cluster.dir(), "vm1");
    assert!(successor.write(2));
    successor.quit();
    assert!(!old.write(3));
    assert!(Qemu::in_dir(&cluster.dir(), "vm1").write(4), "a new process");
}
