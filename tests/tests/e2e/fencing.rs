//! A client that has lost its volume gets a final answer, and a late command harms no client (docs/design/ownership.md).

mod local;
mod remote;

use crate::qemu::Qemu;
use serde_json::Value;
use xsan_api::DeleteVolume;
use xsan_api::client::{Client, ClientError};
use xsan_env::OsRuntime;
use xsan_mapper::mapping::{Mapping, Source};
use xsan_mapper::relay::Obstacle;
use xsan_mapper::server;
use xsan_tests::tools::installed;
use xsan_tests::{Cluster, Hosts, Outcome, eventually};

fn cluster() -> Hosts {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    hosts
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Waits until health reports a fenced client of a volume. Returns the arguments of the command that it advises.
fn advised_unfence(volume: &str, status: impl Fn() -> Value) -> String {
    let mut advice = String::new();
    eventually("health reports the fenced client", || {
        let problems = status()["problems"].take();
        let is_meant = |it: &&Value| it["code"] == "CLIENT_FENCED" && it["subject"] == volume;
        advice = problems.as_array().into_iter().flatten().find(is_meant).ok_or(problems.to_string())?.to_string();
        Ok(())
    });
    format!("{} --yes", advice.split('`').find_map(|part| part.strip_prefix("xsan ")).expect("a command"))
}

#[track_caller]
fn assert_in_use(outcome: &Outcome) {
    assert!(outcome.code == 2 && outcome.stderr.contains("\"in_use\""), "{outcome:?}");
}

async fn first_byte(hosts: &Hosts, node: usize) -> u8 {
    hosts.connect(node, "vm1#read-only").await.expect("a reader").read(0, 4096).await.expect("a read")[0]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_of_a_migration_quits_and_never_writes_again() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = cluster();
    let mut source = Qemu::at(&hosts, 1, "vm1");
    assert!(source.write(1));
    hosts.ok(2, &["volume", "attach", "vm1", "--standby"]);
    hosts.ok(2, &["volume", "attach", "vm1", "--no-standby"]);
    assert!(hosts.connect(2, "vm1").await.is_err(), "the permission has outlasted its migration");

    hosts.ok(2, &["volume", "attach", "vm1", "--standby"]);
    let mut destination = hosts.connect(2, "vm1").await.expect("it is on standby");
    // The first write on a new connection must not fence the destination.
    hosts.ok(1, &["volume", "resize", "vm1", "--size", "20MiB", "--reconnect"]);
    assert!(source.write(2));
    drop(destination);
    destination = hosts.connect(2, "vm1").await.expect("it is still on standby");
    destination.write(0, &[3; 4096], 0).await.expect("the volume moves");
    let health = hosts.run(2, &["health"]).stdout;
    assert!(!health.contains("TWO_WRITERS"), "the destination is taken for a displaced guest: {health}");
    assert!(!source.write(4), "the source writes while the destination runs");
    destination.disconnect().await.expect("it leaves");
    assert!(!source.write(5), "the source writes after the destination has left");
    source.quit();
    assert_eq!(first_byte(&hosts, 3).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_waiting_write_of_a_guest_that_was_restarted_elsewhere_is_never_applied() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = cluster();
    let mut old = Qemu::at(&hosts, 1, "vm1");
    assert!(old.write(1));
    hosts.signal(1, "STOP");
    old.begin_write(2);
    eventually("n1 is down", || if hosts.state(2, 1) == "down" { Ok(()) } else { Err("not yet".into()) });
    let mut new = Qemu::at(&hosts, 2, "vm1");
    assert!(new.write(3));
    new.quit();
    hosts.signal(1, "CONT");
    assert!(!old.has_succeeded());
    eventually("health explains it", || {
        let health = hosts.run(2, &["health"]).stdout;
        if health.contains("gets I/O errors") { Ok(()) } else { Err(health) }
    });
    assert_eq!(first_byte(&hosts, 1).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_that_was_restarted_elsewhere_also_loses_the_disks_that_its_successor_has_not_written() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = cluster();
    hosts.ok(1, &["volume", "create", "vm2", "--size", "16MiB"]);
    let mut old = Qemu::mirroring(&hosts, 1, ["vm1", "vm2"]);
    assert!(old.write(1));
    hosts.signal(1, "STOP");
    old.begin_write(2);
    eventually("n1 is down", || if hosts.state(2, 1) == "down" { Ok(()) } else { Err("not yet".into()) });
    let unwritten = hosts.connect(2, "vm1").await.expect("a failover");
    let mut written = hosts.connect(2, "vm2").await.expect("a failover");
    written.write(0, &[3; 4096], 0).await.expect("a write");
    for disk in [unwritten, written] {
        disk.disconnect().await.expect("it leaves");
    }
    hosts.signal(1, "CONT");
    assert!(!old.has_succeeded());
    assert_eq!(first_byte(&hosts, 1).await, 1);
    old.quit();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_is_fenced_by_a_release_while_its_node_is_silent_but_not_after_it_has_closed_the_volume() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let hosts = cluster();
    for byte in 1..=2 {
        let mut own = hosts.connect(1, "vm1").await.expect("this process is not fenced");
        own.write(0, &[byte; 4096], 0).await.expect("this process may write");
        own.disconnect().await.expect("it leaves");
        let mut next = Qemu::at(&hosts, 1, "vm1");
        assert!(next.write(3));
        next.quit();
    }
    let mut old = Qemu::at(&hosts, 1, "vm1");
    assert!(old.write(4));
    hosts.signal(1, "STOP");
    old.begin_write(5);
    eventually("n1 is down", || if hosts.state(2, 1) == "down" { Ok(()) } else { Err("not yet".into()) });
    hosts.ok(2, &["volume", "release", "vm1"]);
    assert_eq!(first_byte(&hosts, 2).await, 4);
    hosts.signal(1, "CONT");
    assert!(!old.has_succeeded(), "a released guest has written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_fails_if_a_client_has_come_and_gone_since_its_caller_read_the_counter() {
    let hosts = cluster();
    let client = Client::new(OsRuntime::current(), hosts.dir(2).join("admin.sock"));
    let delayed = client.unless_opened("vm1").await;
    hosts.connect(1, "vm1").await.expect("a guest").disconnect().await.expect("it leaves");
    let delete = async |client: &Client| client.delete_volume("vm1", &DeleteVolume::default()).await;
    let outcome = delete(&delayed).await;
    assert!(matches!(&outcome, Err(ClientError::Refused(it)) if it.kind == "unavailable"), "{outcome:?}");
    delete(&client.unless_opened("vm1").await).await.expect("nobody has opened it since");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_hangs_up_while_its_volume_is_opened_does_not_stop_a_deletion() {
    let hosts = cluster();
    hosts.connect(1, "vm1").await.expect("a guest").disconnect().await.expect("it leaves");
    let client = Client::new(OsRuntime::current(), hosts.dir(3).join("admin.sock")).unless_opened("vm1").await;
    hosts.signal(1, "STOP");
    let opened = tokio::time::timeout(std::time::Duration::from_millis(300), hosts.connect(2, "vm1")).await;
    assert!(opened.is_err(), "the owner has not responded");
    hosts.signal(1, "CONT");
    // It waits for the earlier open.
    first_byte(&hosts, 2).await;
    eventually("the reader has left", || match hosts.run(3, &["volume", "stat", "vm1", "--output", "json"]).stdout {
        stat if serde_json::from_str::<serde_json::Value>(&stat).is_ok_and(|it| it["clients"] == 0) => Ok(()),
        stat => Err(stat),
    });
    client.delete_volume("vm1", &DeleteVolume::default()).await.expect("nobody has used it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_client_with_a_certificate_stays_fenced_until_it_is_unfenced() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    cluster.create_volume("vm1", "16MiB");
    let dir = cluster.home().join("app");
    cluster.ok(&["client", "create", "app", "--dir", &dir.display().to_string()]);
    cluster.ok(&["grant", "add", "vm1", "--client", "app"]);
    let (env, name) = (OsRuntime::current(), "vm1".parse().expect("a name"));
    let source = Source::Network { address: address.to_string(), tls_dir: Some(dir) };
    let identity = server::identify(&env, &source, &name).await.expect("it exists");
    let mapping = Mapping { source, identity, read_only: false, automatic: false };
    let connect = async || server::connect(&env, &name, &mapping, &[]).await.map_err(|(obstacle, _)| obstacle);
    let fence = ["volume", "fence", "vm1", "--yes"];

    let _connection = connect().await.expect("it has a grant");
    assert_in_use(&cluster.run(&fence));
    cluster.kill();
    cluster.start();
    assert_eq!(cluster.ok(&fence)["released"].as_array().map(Vec::len), Some(1));
    assert!(matches!(connect().await, Err(Obstacle::Fenced)));
    assert_eq!(cluster.ok(&["volume", "stat", "vm1"])["fenced_certificates"], serde_json::json!(["app"]));
    assert_eq!(cluster.run(&["volume", "unfence", "vm1", "--client", "other", "--yes"]).code, 4);
    cluster.ok(&["volume", "unfence", "vm1", "--client", "app", "--yes"]);
    connect().await.expect("it may write again");
}
