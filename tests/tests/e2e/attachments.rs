//! A client that has lost its connection still uses its volume (docs/design/ownership.md#clients).

use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use xsan_env::net::Stream;
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::vhost::client::Guest;
use xsan_tests::tools::{installed, tool};
use xsan_tests::{Cluster, Hosts, Outcome, eventually};

const ROLLBACK: [&str; 4] = ["snapshot", "rollback", "vm1@old", "--yes"];

/// An idle QEMU. It exits when it is dropped, because its input ends.
fn idle_qemu(cluster: &Cluster) -> Child {
    let socket = cluster.dir().join("nbd.sock");
    let disk = format!("driver=nbd,server.type=unix,server.path={},export=vm1,reconnect-delay=1", socket.display());
    let mut qemu = tool("qemu-io");
    let mut qemu =
        qemu.args(["--image-opts", &disk]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("qemu-io");
    writeln!(qemu.stdin.as_ref().expect("its input"), "write -f 0 4k").expect("a command");
    // With a request still in flight, it would reconnect.
    let output = BufReader::new(qemu.stdout.as_mut().expect("its output"));
    assert!(output.lines().map_while(Result::ok).any(|line| line.contains("wrote 4096/4096")), "qemu-io has exited");
    qemu
}

fn qemu_writes(uri: &str) -> std::process::Output {
    tool("qemu-io").args(["-f", "raw", "-c", "write 0 4k", uri]).output().expect("qemu-io")
}

fn with_snapshot(cluster: Cluster) -> Cluster {
    cluster.create_volume("vm1", "16MiB");
    cluster.ok(&["snapshot", "create", "vm1", "--name", "old"]);
    cluster
}

fn disconnected(volume: &Value) -> &[Value] {
    volume["disconnected_clients"].as_array().expect("a list")
}

#[track_caller]
fn assert_refused(outcome: &Outcome) {
    assert!(outcome.code == 2 && outcome.stderr.contains("`xsan volume release vm1`"), "{outcome:?}");
}

#[test]
fn a_guest_that_has_not_reconnected_keeps_its_volume_until_it_exits() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let mut cluster = with_snapshot(Cluster::started());
    let mut qemu = idle_qemu(&cluster);
    cluster.kill();
    cluster.start();
    let volume = cluster.ok(&["volume", "stat", "vm1"]);
    let [client] = disconnected(&volume) else { panic!("{volume}") };
    assert_eq!(client["description"], format!("qemu-io (pid {})", qemu.id()));
    assert!(client["state"] == "running" && volume["clients"] == 0, "{volume}");

    let image = cluster.home().join("vm1.raw").display().to_string();
    std::fs::write(&image, [1; 4096]).expect("an image");
    let exported = format!("{image}.raw");
    for command in [
        &ROLLBACK[..],
        &["volume", "delete", "vm1", "--yes", "--with-snapshots"],
        &["volume", "delete", "vm1", "--yes", "--with-snapshots", "--now"],
        &["volume", "rename", "vm1", "vm2"],
        &["volume", "resize", "vm1", "--size", "8MiB", "--shrink"],
        &["volume", "export", "vm1", &exported],
        &["volume", "import", &image, "vm1", "--existing"],
    ] {
        assert_refused(&cluster.run(command));
    }
    let socket = format!("nbd+unix:///vm1?socket={}", cluster.dir().join("nbd.sock").display());
    assert!(qemu_writes(&socket).status.success());
    let has_conflict = || cluster.status()["problems"].to_string().contains("TWO_WRITERS");
    assert!(has_conflict(), "a second writer at the guest's node is reported");
    qemu.kill().and_then(|()| qemu.wait()).expect("it has exited");
    assert!(!has_conflict());
    cluster.ok(&["volume", "resize", "vm1", "--size", "20MiB"]);
    let rolled_back = cluster.ok(&ROLLBACK);
    assert!(rolled_back["previous_size"] == 20 << 20 && rolled_back["size"] == 16 << 20, "{rolled_back}");
}

#[tokio::test]
async fn virtio_and_tcp_clients_survive_a_clean_restart_and_can_be_released() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    let mut cluster = with_snapshot(cluster);
    cluster.ok(&["grant", "add", "vm1", "--network", "127.0.0.1", "--yes"]);
    let socket = cluster.dir().join("virtio/by-name/vm1");
    eventually("the volume has a socket", || socket.canonicalize().map(drop).map_err(|error| error.to_string()));
    let connect = async || {
        let stream = Stream::connect_tcp(address).await.expect("a connection");
        Client::connect(stream, &Connect::to("vm1")).await.expect("an export")
    };
    let _clients = (Guest::new().expect("memory").connect(&socket).await.expect("a disk"), connect().await);
    cluster.stop();
    cluster.start();
    let until_disconnected = |count: usize| {
        eventually("the clients are counted", || {
            let volume = cluster.ok(&["volume", "stat", "vm1"]);
            if volume["clients"] == 0 && disconnected(&volume).len() == count {
                Ok(())
            } else {
                Err(volume.to_string())
            }
        });
    };
    let mut reader = connect().await;
    reader.read(0, 512).await.expect("a client reads from the guest's address");
    assert_eq!(disconnected(&cluster.ok(&["volume", "stat", "vm1"])).len(), 1, "it may be the guest");
    drop(reader);
    until_disconnected(2);
    connect().await.write(0, &[1; 512], 0).await.expect("the guest has reconnected, writes and ends");
    until_disconnected(1);

    assert_refused(&cluster.run(&ROLLBACK));
    assert_eq!(cluster.run(&["volume", "release", "vm1", "--client", "unknown"]).code, 4);
    assert_eq!(cluster.ok(&["volume", "release", "vm1"])["released"][0]["state"], "running");
    cluster.ok(&ROLLBACK);

    let _guest = connect().await;
    let mut outcome = cluster.run(&["volume", "delete", "vm1", "--yes", "--now"]);
    for _missing_flag in 0..2 {
        let advice = outcome.stderr.rsplit('`').nth(1).expect("a command").to_owned();
        outcome = cluster.run(&advice.split(' ').skip(1).collect::<Vec<_>>());
    }
    assert!(outcome.code == 0 && outcome.json()["kept_seconds"].is_null(), "the advice works as typed: {outcome:?}");
    assert!(outcome.stderr.contains("was in use by NBD client at 127.0.0.1"), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_stays_attached_after_a_handover_and_the_loss_of_its_node() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    let _guest = hosts.connect(1, "vm1").await.expect("a disk");
    hosts.ok(2, &["volume", "attach", "vm1"]);
    let delete = ["volume", "delete", "vm1", "--yes"];
    assert_refused(&hosts.run(3, &delete));
    if installed(&["qemu-io"]) {
        let write_at = |node| qemu_writes(&format!("nbd+unix:///vm1?socket={}/nbd.sock", hosts.dir(node).display()));
        let refused = write_at(3);
        assert!(String::from_utf8_lossy(&refused.stderr).contains("via node n1 is still running"), "{refused:?}");
        let health = hosts.run(3, &["health"]).stdout;
        assert!(health.contains("VOLUME_LOCKED_OUT"), "the problem has ended with the refused process: {health}");
        assert!(write_at(2).status.success(), "the operator has moved the volume there");
        assert!(hosts.run(3, &["health"]).stdout.contains("TWO_WRITERS"));
        eventually("the conflict is an event", || {
            let printed = hosts.run(3, &["events"]);
            let is_conflict = |event: &Value| {
                let has_code = event["kind"] == "volume_write_conflict" || event["problem"]["code"] == "TWO_WRITERS";
                has_code && event["subject"] == "vm1" && event["message"].to_string().contains("n1")
            };
            if printed.events().iter().any(is_conflict) { Ok(()) } else { Err(printed.stdout) }
        });
    }

    hosts.kill(1);
    eventually("the other nodes have a quorum", || {
        let outcome = hosts.run(3, &delete);
        assert_ne!(outcome.code, 0, "the volume was deleted");
        if outcome.stderr.contains("via node n1 may still be connected") { Ok(()) } else { Err(outcome.stderr) }
    });
    assert_eq!(disconnected(&hosts.ok(2, &["volume", "stat", "vm1"]))[0]["state"], "node_offline");
    assert!(!hosts.run(3, &["health"]).stdout.contains("TWO_WRITERS"), "the guest is not known to be running");
    hosts.ok(2, &["volume", "release", "vm1"]);
    hosts.ok(3, &delete);
}
