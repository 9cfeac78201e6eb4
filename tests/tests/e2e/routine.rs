//! Only a client that may write keeps a volume on its host (docs/design/ownership.md#owners).

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use xsan_gateway::nbd::proto::export_flag;
use xsan_tests::tools::{installed, tool};
use xsan_tests::{Hosts, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_starts_while_another_host_takes_a_snapshot_and_both_succeed() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "other", "--size", "8MiB"]);
    for round in 0..8 {
        let volume = format!("vm{round}");
        hosts.ok(1, &["volume", "create", &volume, "--size", "8MiB"]);
        let mut snapshot = tool(&xsan_tests::cluster::program().to_string_lossy());
        snapshot.arg("--admin").arg(hosts.dir(2).join("admin.sock")).args(["snapshot", "create", &volume]);
        snapshot.args((round % 2 == 1).then_some("--with=other")).stdout(Stdio::null()).stderr(Stdio::piped());
        let snapshot = snapshot.spawn().expect("a process");
        // The guest comes at another phase of the snapshot in each round.
        tokio::time::sleep(std::time::Duration::from_millis(15 * round)).await;
        let mut guest = hosts.connect(1, &volume).await.expect("the guest is admitted");
        guest.write(0, &[1; 4096], 0).await.expect("a write");
        let snapshot = snapshot.wait_with_output().expect("it ends");
        assert!(snapshot.status.success(), "round {round}: {snapshot:?}");
        guest.write(0, &[2; 4096], 0).await.expect("the guest has kept its volume");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_client_follows_its_volume_and_only_a_writer_locks_a_guest_out() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "8MiB"]);
    let mut reader = hosts.connect(2, "vm1#read-only").await.expect("admitted");
    assert_ne!(reader.description().flags & export_flag::READ_ONLY, 0);
    assert_eq!(reader.read(0, 4096).await.expect("a read"), [0; 4096]);
    assert_eq!(hosts.server_of(3, "vm1").as_deref(), Some("n2"));

    let mut guest = hosts.connect(1, "vm1").await.expect("the reader yields");
    let mut late = hosts.connect(3, "vm1#read-only").await.expect("admitted beside the guest");
    for byte in 1..4 {
        guest.write(0, &[byte; 4096], 0).await.expect("a write");
        for reader in [&mut reader, &mut late] {
            assert_eq!(reader.read(1, 4095).await.expect("a forwarded read"), [byte; 4095]);
        }
    }
    let extents = late.block_status(0, 8 << 20, 0).await.expect("a forwarded map");
    assert_eq!(extents.iter().map(|(length, _)| *length).collect::<Vec<_>>(), [4096, (8 << 20) - 4096]);
    assert_eq!(hosts.ok(1, &["volume", "stat", "vm1"])["clients"], 3);
    assert!(late.write(0, &[9; 4096], 0).await.is_err());
    assert_eq!(hosts.server_of(3, "vm1").as_deref(), Some("n1"));

    if !installed(&["qemu-io"]) {
        return;
    }
    hosts.ok(2, &["volume", "attach", "vm1"]);
    let uri = format!("nbd+unix:///vm1?socket={}/nbd.sock", hosts.dir(2).display());
    let mut rival = tool("qemu-io")
        .args(["-f", "raw", &uri])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("qemu-io");
    // If it wrote, the guest would be fenced.
    writeln!(rival.stdin.as_ref().expect("its input"), "read 0 4k").expect("a command");
    let output = BufReader::new(rival.stdout.as_mut().expect("its output"));
    assert!(output.lines().map_while(Result::ok).any(|line| line.contains("read 4096/4096")), "qemu-io has exited");
    assert_eq!(late.read(0, 4096).await.expect("it follows again"), [3; 4096]);
    assert!(hosts.connect(1, "vm1").await.is_err());
    let health = hosts.run(3, &["health"]);
    assert!(health.has_problem("VOLUME_LOCKED_OUT", "vm1", &["n2", "`xsan volume attach vm1` on n1"]), "{health:?}");

    // It exits when its input ends.
    rival.wait().expect("it ends");
    hosts.ok(1, &["volume", "attach", "vm1"]);
    let _guest = hosts.connect(1, "vm1").await.expect("the advice works");
    assert!(!hosts.run(3, &["health"]).stdout.contains("VOLUME_LOCKED_OUT"));

    hosts.ok(2, &["volume", "resize", "vm1", "--size", "16MiB", "--reconnect"]);
    for reader in [&mut reader, &mut late] {
        let disconnected = async { while reader.read(0, 4096).await.is_ok() {} };
        xsan_tests::within("the reader is disconnected, so that it sees the new size", disconnected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tool_that_opens_a_volume_while_the_daemon_of_its_guest_is_down_yields_to_the_guest() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "8MiB"]);
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    guest.write(0, &[1; 4096], 0).await.expect("a write");
    // A client does not wait for a slow commit of its attachment, but later commits follow that one.
    hosts.ok(2, &["volume", "create", "other", "--size", "8MiB"]);
    hosts.kill(2);
    eventually("n2 is down", || if hosts.state(1, 2) == "down" { Ok(()) } else { Err("not yet".into()) });

    let uri = format!("nbd+unix:///vm1?socket={}/nbd.sock", hosts.dir(1).display());
    let mut reader = tool("qemu-io");
    let mut reader =
        reader.args(["-r", "-f", "raw", &uri]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("qemu-io");
    eventually("the tool has the volume", || match hosts.run(1, &["volume", "stat", "vm1"]) {
        stat if stat.code == 0 && stat.json()["node"] == "n1" && stat.json()["clients"] == 1 => Ok(()),
        stat => Err(format!("{stat:?}")),
    });
    hosts.restart(2);
    eventually("n2 is up", || {
        if hosts.state(2, 2) == "up" && hosts.state(1, 2) == "up" { Ok(()) } else { Err("not yet".into()) }
    });
    let mut guest = hosts.connect(2, "vm1").await.expect("the tool yields");
    assert_eq!(guest.read(0, 4096).await.expect("a read"), [1; 4096]);
    guest.write(0, &[2; 4096], 0).await.expect("a write");
    // It exits when its input ends.
    reader.wait().expect("it ends");
}
