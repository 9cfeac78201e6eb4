//! Volumes as virtio disks: what QEMU does, without a guest.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use xsan_gateway::vhost::client::{Guest, SLOTS, VirtioDisk};
use xsan_tests::{Cluster, eventually};

const BLOCK: usize = 4096;

fn socket(cluster: &Cluster, volume: &str) -> PathBuf {
    let id = cluster.ok(&["volume", "stat", volume])["id"].as_u64().expect("an id");
    cluster.home().join("virtio").join(format!("v{id}"))
}

async fn connect(guest: Guest, cluster: &Cluster) -> VirtioDisk {
    let socket = socket(cluster, "vm1");
    eventually("the volume has a socket", || UnixStream::connect(&socket).map(drop).map_err(|error| error.to_string()));
    guest.connect(&socket).await.expect("a disk")
}

async fn done(disk: &mut VirtioDisk) -> u16 {
    let (slot, is_done) = disk.answered().await.expect("the disk is there");
    assert!(is_done, "request {slot} failed");
    slot
}

#[tokio::test]
async fn requests_that_were_under_way_when_a_daemon_was_killed_are_answered_by_the_next_one() {
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut disk = connect(Guest::new().expect("memory"), &cluster).await;
    assert_eq!(disk.size, 64 << 20);
    for round in 0..3_u8 {
        for slot in 0..SLOTS {
            disk.begin(slot, 1, u64::from(slot) * BLOCK as u64, BLOCK, &[round * 64 + slot as u8; BLOCK]);
        }
        let mut answered = Vec::new();
        for _ in 0..8 {
            answered.push(done(&mut disk).await);
        }
        cluster.kill();
        let guest = disk.disconnect();
        cluster.start();
        disk = connect(guest, &cluster).await;
        while answered.len() < usize::from(SLOTS) {
            answered.push(done(&mut disk).await);
        }
        answered.sort_unstable();
        assert!(answered.iter().copied().eq(0..SLOTS), "each once: {answered:?}");
        for slot in 0..SLOTS {
            disk.begin(slot, 0, u64::from(slot) * BLOCK as u64, BLOCK, &[]);
        }
        for _ in 0..SLOTS {
            let slot = done(&mut disk).await;
            assert_eq!(disk.data(slot, BLOCK), [round * 64 + slot as u8; BLOCK], "block {slot} in round {round}");
        }
    }
    disk.begin(0, 4, 0, 0, &[]);
    done(&mut disk).await;
    disk.begin(0, 1, 64 << 20, BLOCK, &[1; BLOCK]);
    assert_eq!(disk.answered().await.expect("answered"), (0, false), "behind the end");
}

#[tokio::test]
async fn a_queue_stops_when_all_that_was_taken_from_it_is_answered_and_goes_on_later() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut disk = connect(Guest::new().expect("memory"), &cluster).await;
    let mut answered = 0;
    for round in 1..=3 {
        for slot in 0..SLOTS {
            disk.begin(slot, 1, u64::from(slot) * BLOCK as u64, BLOCK, &[round; BLOCK]);
        }
        let taken = disk.stop().await.expect("an answer");
        while answered < taken {
            done(&mut disk).await;
            answered += 1;
        }
        disk = connect(disk.disconnect(), &cluster).await;
        while answered < u16::from(round) * SLOTS {
            done(&mut disk).await;
            answered += 1;
        }
    }
}
