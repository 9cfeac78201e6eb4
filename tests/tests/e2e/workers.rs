//! Daemons with several workers (docs/operate/workers.md).

use crate::metrics::series;
use std::path::Path;
use std::time::Duration;
use xsan_tests::cluster::connect;
use xsan_tests::{Cluster, eventually};

/// The value of a metric for each worker.
fn per_worker(dir: &Path, metric: &str) -> Vec<f64> {
    let prefix = format!("xsan_worker_{metric}{{");
    series(dir).into_iter().filter(|(name, _)| name.starts_with(&prefix)).map(|(_, value)| value).collect()
}

/// How often the threads of a process that are not workers have slept.
fn control_sleeps(pid: i32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the daemon runs").flatten();
    let statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    let sleeps = |status: String| {
        status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse::<u64>().ok()
    };
    statuses.filter(|status| status.starts_with("Name:\txsan\n")).filter_map(sleeps).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn light_volumes_come_to_share_a_worker_while_guests_use_them() {
    let mut cluster = Cluster::new(&["--processes", "--nodes", "3", "--device-size", "1GiB", "--workers", "2"]);
    cluster.start();
    let mut guests = Vec::new();
    for name in ["vm1", "vm2"] {
        cluster.create_volume(name, "64MiB");
        let mut guest = connect(&cluster.home(), name).await.expect("a connection");
        guest.write(0, &[1; 4096], 0).await.expect("a write");
        guest.write(1 << 20, &vec![2; 1 << 20], 0).await.expect("a write");
        assert_eq!(guest.read(1 << 20, 1 << 20).await.expect("a read"), vec![2; 1 << 20]);
        guests.push(guest);
    }
    for round in 1_u64.. {
        let data = round.to_le_bytes().repeat(512);
        for (guest, block) in (0..16).map(|request| (request % 2, request as u64 * 4096)) {
            guests[guest].write(block, &data, 0).await.expect("a write");
            assert_eq!(guests[guest].read(block, 4096).await.expect("a read"), data);
            // The pause keeps the load light.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        match per_worker(&cluster.home(), "volumes") {
            volumes if volumes == [2.0, 0.0] => break,
            volumes => assert!(round < 300, "{volumes:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guest_requests_do_not_wake_the_control_thread() {
    const WRITES: u64 = 500;
    let mut cluster = Cluster::new(&["--nodes", "1", "--device-size", "1GiB"]);
    cluster.start();
    cluster.create_volume("vm1", "64MiB");
    let admin = tokio::net::UnixStream::connect(cluster.dir().join("admin.sock")).await.expect("the admin socket");
    let pid = admin.peer_cred().ok().and_then(|peer| peer.pid()).expect("the daemon's process id");
    let mut guest = cluster.guest("vm1").await;
    let before = control_sleeps(pid);
    for block in 0..WRITES {
        guest.write(block * 4096, &[1; 4096], 0).await.expect("a write");
    }
    let sleeps = control_sleeps(pid).saturating_sub(before);
    assert!(before > 0 && sleeps < WRITES, "{sleeps} wake-ups after {before}");

    let volumes = || per_worker(&cluster.dir(), "volumes");
    assert_eq!((volumes().len(), volumes().iter().sum()), (xsan_env::workers::default_count(), 1.0));
    drop(guest);
    eventually("the volume is deleted and has released its worker", || {
        let _ = cluster.run(&["volume", "delete", "vm1", "--yes", "--force", "--now"]);
        if volumes().contains(&1.0) { Err(format!("{:?}", volumes())) } else { Ok(()) }
    });
}
