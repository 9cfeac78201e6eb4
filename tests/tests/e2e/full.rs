//! A full pool is a calm state: it opens, reads and trims, dead data makes room by itself, and nothing that was written is locked away.

use xsan_gateway::nbd::proto::command;
use xsan_tests::cluster::Guest;
use xsan_tests::{Cluster, Random, eventually, within};

const PIECE: u64 = 4 << 20;

/// Writes until there is no space, or to the end; answers how far it came.
async fn fill(guest: &mut Guest, byte: u8, end: u64) -> u64 {
    let piece = vec![byte; PIECE as usize];
    let mut written = 0;
    while written < end && within("a write is answered", guest.write(written, &piece, 0)).await.is_ok() {
        written += PIECE;
    }
    written
}

fn small() -> Cluster {
    let mut cluster = Cluster::new(&["--device-size", "96MiB"]);
    cluster.start();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_pool_opens_and_reads_after_every_kind_of_end() {
    let mut cluster = small();
    for name in ["vm1", "vm2"] {
        cluster.create_volume(name, "1GiB");
    }
    let mut other = cluster.guest("vm2").await;
    fill(&mut other, 3, 20 << 20).await;
    let mut guest = cluster.guest("vm1").await;
    let written = fill(&mut guest, 7, 1 << 30).await;
    assert!(written > 100 << 20, "{written} bytes on six devices of 96 MiB");
    guest.flush().await.expect("a flush");
    other.flush().await.expect("a flush");
    drop((guest, other));
    for round in 0..xsan_tests::rounds(2).min(4) {
        if round % 2 == 0 {
            cluster.stop()
        } else {
            cluster.kill()
        }
        cluster.start();
        let mut guest = within("a full volume opens", cluster.guest("vm1")).await;
        let mut other = within("and the other one", cluster.guest("vm2")).await;
        for at in [0, written / 2, written - 4096] {
            assert_eq!(guest.read(at, 4096).await.expect("a read"), vec![7; 4096], "round {round}, at {at}");
        }
        assert_eq!(other.read(0, 4096).await.expect("a read"), vec![3; 4096]);
        // It fills up again what a restart has tidied.
        fill(&mut guest, 7, 1 << 30).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_overwritten_or_trimmed_makes_room_again() {
    let cluster = small();
    cluster.create_volume("vm1", "1GiB");
    let mut guest = cluster.guest("vm1").await;
    let live = 100 << 20;
    for round in 1..8 {
        assert_eq!(fill(&mut guest, round, live).await, live, "round {round} over the same {live} bytes");
    }
    assert_eq!(guest.read(live - 4096, 4096).await.expect("a read"), vec![7; 4096]);
    fill(&mut guest, 8, 1 << 30).await;
    guest.command(command::TRIM, 0, 1 << 30, 0).await.expect("a trim is never refused");
    eventually("the room of what was trimmed is free, though nobody writes", || {
        let used = cluster.used_bytes();
        if used < 50 << 20 { Ok(()) } else { Err(format!("{used} bytes in use")) }
    });
    assert_eq!(fill(&mut guest, 9, live).await, live);
}

mod soak {
    use super::*;

    /// Short check: `a_volume_that_is_overwritten_at_random_never_fills_a_pool_that_is_a_quarter_larger` in `lsm-block`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_volume_is_overwritten_at_random_for_many_times_what_its_pool_holds() {
        let cluster = small();
        cluster.create_volume("vm1", "1GiB");
        let mut guest = cluster.guest("vm1").await;
        // Two thirds of the space, in pieces that leave every segment partly alive.
        let (live, piece) = (180 << 20, 48 << 10);
        assert_eq!(fill(&mut guest, 1, live).await, live);
        let mut random = Random::new(5);
        let mut bytes = vec![1; (live / piece) as usize];
        for round in 0..bytes.len() * 5 {
            let (at, byte) = (random.below(bytes.len() as u64), 1 + (round % 250) as u8);
            let data = vec![byte; piece as usize];
            let written = within("a write is answered", guest.write(at * piece, &data, 0)).await;
            written.unwrap_or_else(|error| panic!("after {round} pieces: {error}"));
            bytes[at as usize] = byte;
        }
        for (at, byte) in bytes.iter().enumerate() {
            let read = guest.read(at as u64 * piece, piece).await.expect("a read");
            assert!(read.iter().all(|found| found == byte), "piece {at} is not {byte}");
        }
    }
}
