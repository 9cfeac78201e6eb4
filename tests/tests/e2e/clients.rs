//! Clients of a volume: what a restart of the gateway is to them, and who may write.

use std::process::{Child, Stdio};
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{installed, tool};
use xsan_tests::{Cluster, Hosts, eventually, rounds};

/// A program that is ended with its test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// QEMU's block layer, as it writes for a guest whose daemon may be offline for a minute.
fn writing(cluster: &Cluster) -> Running {
    let socket = cluster.dir().join("nbd.sock");
    let disk = format!("driver=nbd,server.type=unix,server.path={},export=vm1,reconnect-delay=60", socket.display());
    let mut bench = tool("qemu-img");
    bench.args(["bench", "-w", "-d", "16", "-s", "65536", "-c", "99999999", "--image-opts", &disk]);
    Running(bench.stdout(Stdio::null()).spawn().expect("qemu-img runs"))
}

fn written(cluster: &Cluster) -> u64 {
    cluster.ok(&["volume", "stat", "vm1"])["engine"]["writes"].as_u64().unwrap_or(0)
}

#[test]
fn a_clean_restart_under_load_is_a_pause_for_guests_and_no_error() {
    if !installed(&["qemu-img"]) {
        return;
    }
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut guest = writing(&cluster);
    for restart in 0..=rounds(2) {
        let before = written(&cluster);
        eventually("the guest writes", || {
            assert!(guest.0.try_wait().expect("a child").is_none(), "it was given an error by restart {restart}");
            if written(&cluster) > before + 50 { Ok(()) } else { Err("nothing yet".into()) }
        });
        cluster.stop();
        cluster.start();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_reads_and_may_write_only_to_a_shared_volume() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let uri = format!("nbd+unix:///vm1?socket={}", cluster.dir().join("nbd.sock").display());
    let second = |command: &str| outcome(tool("qemu-io").args(["-f", "raw", "-c", command, &uri]));
    let mut first = cluster.guest("vm1").await;
    first.write(0, &[1; 4096], 0).await.expect("a write");
    assert_eq!(second("read -P 1 0 4k").code, 0, "a backup, say");
    let mut refused = tool("qemu-io");
    refused.args(["-f", "raw", "-c", "write -P 2 0 4k", &uri]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut refused = refused.spawn().expect("qemu-io runs");
    eventually("the second writer is told of", || {
        let health = cluster.run(&["health"]);
        let of_both = health.stdout.matches("unix:pid=").count() == 2;
        if of_both && health.stdout.contains("TWO_WRITERS") { Ok(()) } else { Err(health.stdout) }
    });
    while refused.try_wait().expect("a child").is_none() {
        first.write(0, &[1; 4096], 0).await.expect("the first goes on");
    }
    let refused = refused.wait_with_output().expect("its words");
    assert!(!refused.status.success() && format!("{refused:?}").contains("not permitted"), "{refused:?}");
    assert!(first.read(0, 4096).await.expect("a read").iter().all(|byte| *byte == 1));
    cluster.ok(&["volume", "set-shared", "vm1"]);
    assert_eq!(second("write -P 2 0 4k").code, 0);
    first.write(4096, &[1; 4096], 0).await.expect("both may");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_goes_on_writing_to_a_volume_that_is_not_shared_any_more() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    cluster.ok(&["volume", "set-shared", "vm1"]);
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &[1; 4096], 0).await.expect("a write");
    cluster.ok(&["volume", "set-shared", "vm1", "--none"]);
    let cut = guest.write(0, &[2; 4096], 0).await.expect_err("it must ask for the right anew");
    assert_eq!(cut.errno(), None, "no answer: {cut}");
    let mut again = cluster.guest("vm1").await;
    again.write(0, &[2; 4096], 0).await.expect("nobody else wants it");
    cluster.ok(&["volume", "set-shared", "vm1", "--none"]);
    again.write(0, &[3; 4096], 0).await.expect("nothing has changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_reported_all_that_was_done_for_it_before_its_volume_moves() {
    let hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut guest = hosts.connect(1, "vm1").await.expect("let in");
    guest.write(0, &[0; 4096], 0).await.expect("a write");
    let writing = tokio::spawn(async move {
        let (mut sent, mut answered) = (0_u64, 0_u64);
        loop {
            // Always some on the way. When nothing more can be sent, there may still be answers.
            while sent < answered + 32 {
                sent += 1;
                let block = sent.to_le_bytes().repeat(512);
                let request = guest.write_request(0, &block, 0);
                let _ = guest.send(request).await;
            }
            match guest.wait_any().await {
                Ok(_) => answered += 1,
                Err(_) => return answered,
            }
        }
    });
    hosts.ok(2, &["volume", "attach", "vm1"]);
    let answered = writing.await.expect("its connection has ended");
    let block = hosts.connect(2, "vm1").await.expect("let in").read(0, 4096).await.expect("a read");
    assert_eq!(block, answered.to_le_bytes().repeat(512), "the last write that was answered is the last that was done");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_are_told_to_connect_again_see_the_new_size() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut guest = cluster.guest("vm1").await;
    cluster.ok(&["volume", "resize", "vm1", "--size", "96MiB"]);
    guest.write(0, &[1; 4096], 0).await.expect("nobody is cut off unasked");
    cluster.ok(&["volume", "resize", "vm1", "--size", "128MiB", "--reconnect"]);
    let cut = guest.read(0, 4096).await.expect_err("its connection has ended");
    assert_eq!(cut.errno(), None, "no answer: {cut}");
    let mut again = cluster.guest("vm1").await;
    assert_eq!(again.size(), 128 << 20);
    assert!(again.read(0, 4096).await.expect("a read").iter().all(|byte| *byte == 1));
}
