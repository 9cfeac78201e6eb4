//! Mapped devices without a kernel: the test sends the requests to the relay. `scripts/test-devices` has a real kernel.

use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use xsan_env::os::OsRuntime;
use xsan_gateway::client::Client;
use xsan_mapper::mapping::{ExportName, Mapping, Source};
use xsan_mapper::relay::{self, Obstacle};
use xsan_mapper::server;
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{installed, tool};
use xsan_tests::{Cluster, Hosts, eventually};

const TIMEOUT: Duration = Duration::from_secs(120);

struct Device {
    kernel: Client<DuplexStream>,
    /// The volume's size at the last attempt to connect, or why that has failed.
    connection: watch::Receiver<Result<u64, String>>,
}

async fn mapping_of(source: Source, name: &str) -> (ExportName, Mapping) {
    let name = name.parse().expect("a name");
    let identity = server::identify(&OsRuntime::current(), &source, &name).await.expect("it exists");
    (name, Mapping { source, identity, read_only: false, automatic: false })
}

async fn map(source: Source, name: &str) -> Device {
    let ((name, mapping), (report, connection)) = (mapping_of(source, name).await, watch::channel(Ok(0)));
    let (kernel, own) = relay::kernel_substitute().await.expect("a pipe");
    tokio::spawn(async move {
        let env = OsRuntime::current();
        let connect = || async {
            let connected = server::connect(&env, &name, &mapping, &[]).await;
            report.send_modify(|it| *it = connected.as_ref().map(|it| it.1.size).map_err(|it| it.1.message.clone()));
            connected.map(|(channel, _)| channel).map_err(|(obstacle, _)| obstacle)
        };
        relay::run(&env, &relay::Backlog::default(), own, None, connect).await
    });
    Device { kernel, connection }
}

impl Device {
    async fn write(&mut self, block: u64, byte: u8) -> Option<u32> {
        let data = [byte; 4096];
        let written = tokio::time::timeout(TIMEOUT, self.kernel.write(block * 4096, &data, 0)).await;
        written.expect("the write ends").err().map(|error| error.errno().expect("the relay runs"))
    }

    async fn holds(&mut self, block: u64, byte: u8) -> bool {
        let read = tokio::time::timeout(TIMEOUT, self.kernel.read(block * 4096, 4096)).await;
        read.expect("the read ends").expect("no error") == [byte; 4096]
    }
}

async fn until(connection: &watch::Receiver<Result<u64, String>>, holds: impl FnMut(&Result<u64, String>) -> bool) {
    let is_reached = tokio::time::timeout(TIMEOUT, connection.clone().wait_for(holds)).await.is_ok();
    assert!(is_reached, "{:?}", *connection.borrow());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_outlasts_crashes_and_a_lost_quorum_and_follows_only_its_own_volume() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "data", "--size", "16MiB"]);
    let mut device = map(Source::Node { dir: hosts.dir(1) }, "data").await;
    let connection = device.connection.clone();
    assert_eq!(device.write(0, 1).await, None);
    hosts.ok(2, &["volume", "resize", "data", "--size", "32MiB"]);
    until(&connection, |size| *size == Ok(32 << 20)).await;

    hosts.kill_at_once();
    let write = tokio::spawn(async move { (device.write(5000, 2).await, device) });
    until(&connection, Result::is_err).await;
    for node in 1..=3 {
        assert!(node == 3 || !write.is_finished(), "the write waits for the quorum");
        hosts.restart(node);
    }
    let (error, mut device) = write.await.expect("it ends");
    assert!(error.is_none() && device.holds(0, 1).await && device.holds(5000, 2).await);

    hosts.ok(1, &["volume", "delete", "data", "--yes", "--force"]);
    hosts.ok(1, &["volume", "create", "data", "--size", "16MiB"]);
    let write = tokio::spawn(async move { (device.write(1, 3).await, device) });
    until(&connection, |it| it.as_ref().is_err_and(|reason| reason.contains("another volume"))).await;
    assert_eq!(hosts.ok(1, &["volume", "stat", "data"])["generation"], 0, "the new volume was not even opened");
    hosts.ok(1, &["volume", "rename", "data", "new"]);
    hosts.ok(1, &["volume", "restore", "data"]);
    let (error, mut device) = write.await.expect("it ends");
    assert!(error.is_none() && device.holds(0, 1).await && device.holds(1, 3).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_device_fails_on_every_node_and_its_volume_stays_readable() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "data", "--size", "16MiB"]);
    let mut device = map(Source::Node { dir: hosts.dir(3) }, "data").await;
    assert_eq!(device.write(0, 1).await, None);
    let fence = ["volume", "fence", "data", "--yes"];
    assert_eq!(hosts.run(1, &fence).code, 2, "its node responds");
    assert_eq!(device.write(0, 2).await, None);
    hosts.kill(3);
    assert_eq!(hosts.ok(1, &fence)["released"][0]["node"], "n3");
    hosts.restart(3);
    assert_eq!(device.write(0, 3).await, Some(5));

    let (name, mapping) = mapping_of(Source::Node { dir: hosts.dir(1) }, "data").await;
    let env = OsRuntime::current();
    assert!(matches!(server::connect(&env, &name, &mapping, &[]).await, Err((Obstacle::Fenced, _))));
    let mut reader = hosts.connect(1, "data#read-only").await.expect("a reader");
    assert_eq!(reader.read(0, 4096).await.expect("data"), [2; 4096]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_write_of_a_migration_source_fails_and_is_never_applied() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "tpm", "--size", "4MiB"]);
    let mut source = map(Source::Node { dir: hosts.dir(1) }, "tpm").await;
    assert_eq!(source.write(0, 1).await, None);
    hosts.ok(2, &["volume", "attach", "tpm", "--standby"]);
    // Clients are told apart by their process.
    let uri = format!("nbd+unix:///tpm?socket={}", hosts.dir(2).join("nbd.sock").display());
    let destination = |command| outcome(tool("qemu-io").args(["-f", "raw", "-c", command, &uri]));
    assert_eq!(destination("write -P 2 0 4k").code, 0);
    assert_eq!(source.write(0, 3).await, Some(5), "also when nobody uses the volume any more");
    assert_eq!(destination("read -P 2 0 4k").code, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_outside_the_cluster_needs_a_grant() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    cluster.create_volume("data", "16MiB");
    let dir = cluster.home().join("app");
    cluster.ok(&["client", "create", "app", "--dir", &dir.display().to_string()]);
    cluster.ok(&["grant", "add", "data", "--client", "app"]);
    let source = |tls_dir| Source::Network { address: address.to_string(), tls_dir };
    let plain = server::identify(&OsRuntime::current(), &source(None), &"data".parse().expect("a name")).await;
    assert!(plain.is_err_and(|(_, error)| error.message.contains("no grant")));
    let mut device = map(source(Some(dir)), "data").await;
    assert_eq!(device.write(0, 1).await, None);
    assert_eq!(cluster.ok(&["volume", "stat", "data"])["mapped_devices"][0]["host"], "127.0.0.1");
    cluster.kill();
    cluster.start();
    assert!(device.holds(0, 1).await);
    cluster.ok(&["grant", "add", "data", "--client", "app", "--read-only"]);
    assert_eq!(device.write(0, 2).await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_host_takes_a_snapshot_from_its_device() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "data", "--size", "16MiB"]);
    for name in ["mapped", "other"] {
        hosts.ok(1, &["snapshot", "create", "data", "--name", name]);
    }
    let mut device = map(Source::Node { dir: hosts.dir(3) }, "data@mapped").await;
    assert!(device.holds(0, 0).await);
    let wait_until_listed = |hosts: &Hosts| {
        eventually("the device is listed", || {
            match hosts.ok(1, &["volume", "stat", "data"])["mapped_devices"][0].clone() {
                device if device["name"] == "data@mapped" && device["host"] == "n3" => Ok(()),
                device => Err(device.to_string()),
            }
        });
    };
    let is_refused =
        |hosts: &Hosts, command: &[&str]| hosts.run(1, command).stderr.contains("xsan volume unmap data@mapped");
    let delete = ["snapshot", "delete", "data@mapped", "--yes"];
    wait_until_listed(&hosts);
    assert!(is_refused(&hosts, &delete));
    assert!(is_refused(&hosts, &["volume", "delete", "data", "--with-snapshots", "--yes"]));
    assert!(is_refused(&hosts, &["volume", "rename", "data", "new"]));
    hosts.ok(1, &["snapshot", "rollback", "data@other", "--yes"]);
    hosts.ok(1, &["snapshot", "delete", "data@other", "--yes"]);

    hosts.signal(3, "STOP");
    eventually("the device of a silent host counts", || is_refused(&hosts, &delete).then_some(()).ok_or(String::new()));
    hosts.ok(1, &["volume", "release", "data"]);
    hosts.signal(3, "CONT");
    wait_until_listed(&hosts);

    hosts.kill(3);
    hosts.restart(3);
    assert!(device.holds(0, 0).await && is_refused(&hosts, &delete));
    let Device { kernel, mut connection } = device;
    drop(kernel);
    while connection.changed().await.is_ok() {}
    hosts.ok(3, &delete);

    let mut device = map(Source::Node { dir: hosts.dir(3) }, "data@before-rollback-1").await;
    assert!(device.holds(0, 0).await);
    hosts.ok(3, &["volume", "delete", "data", "--with-snapshots", "--yes", "--now", "--force"]);
}
