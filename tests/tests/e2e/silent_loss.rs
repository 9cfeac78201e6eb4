//! A flushed block reads correctly or returns an error, however many hosts were replaced (docs/design/writes.md#lost-rows).

use futures::future::join_all;
use serde_json::json;
use xsan_tests::{Hosts, eventually};

const BLOCK: usize = 4096;
const BLOCKS: usize = 512;
/// A row of the widest scheme here.
const PIECE: usize = 256 << 10;

fn content(block: usize) -> Vec<u8> {
    format!("block {block:>9} ").repeat(BLOCK / 16).into_bytes()
}

/// All but the first writes go to rows, which stay unsealed for ten seconds.
async fn write_and_flush(hosts: &Hosts, node: usize, volume: &str) {
    let mut guest = hosts.connect(node, volume).await.expect("served");
    let all: Vec<u8> = (0..BLOCKS).flat_map(content).collect();
    for (offset, piece) in (0..).step_by(PIECE).zip(all.chunks(PIECE)) {
        guest.write(offset, piece, 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
}

/// Compares every block that can be read, and counts the others.
async fn count_unreadable(hosts: &Hosts, node: usize, volume: &str) -> usize {
    let mut guest = hosts.connect(node, volume).await.expect("served");
    let mut failed = 0;
    for block in 0..BLOCKS {
        match guest.read((block * BLOCK) as u64, BLOCK as u64).await {
            Ok(bytes) => assert!(bytes == content(block), "block {block} of {volume} has reverted"),
            Err(_) => failed += 1,
        }
    }
    failed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_host_recovers_the_flushed_rows_of_the_other() {
    recover_both_ways(Hosts::started(3)).await;
}

/// Only n1 is restarted, so the others keep the release with which the cluster began.
async fn recover_both_ways(mut hosts: Hosts) {
    hosts.signal(1, "TERM");
    hosts.reap(1);
    hosts.restart(1);
    for (volume, owner, successor) in [("vm1", 1, 2), ("vm2", 2, 1)] {
        hosts.wait_until_whole(successor);
        hosts.ok(owner, &["volume", "create", volume, "--size", "2MiB"]);
        write_and_flush(&hosts, owner, volume).await;
        hosts.kill(owner);
        eventually("the volume is recovered", || match hosts.run(successor, &["volume", "attach", volume]) {
            attached if attached.code == 0 => Ok(()),
            attached => Err(attached.stderr),
        });
        assert_eq!(count_unreadable(&hosts, successor, volume).await, 0);
        hosts.restart(owner);
    }
}

mod previous_release {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the previous release: run scripts/test-upgrade"]
    async fn each_release_recovers_the_flushed_rows_of_the_other() {
        super::recover_both_ways(xsan_tests::Hosts::before_upgrade(3)).await;
    }
}

mod soak {
    use super::*;

    /// Short check: `a_successor_calls_flushed_rows_lost_whose_hosts_were_replaced` in `lsm-block`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn flushed_writes_never_revert_when_their_server_and_another_host_are_replaced() {
        let mut hosts = Hosts::with_devices_of(5, "512MiB");
        // Every row is on all hosts. Of six journals, some have their second member on a host that survives.
        hosts.ok(1, &["pool", "create", "wide", "--ec", "4+1"]);
        eventually("five hosts vote", || {
            let nodes = hosts.run(1, &["node", "list"]).stdout;
            if nodes.contains("learner") { Err(nodes) } else { Ok(()) }
        });
        let volumes: Vec<String> = (1..=6).map(|number| format!("vm{number}")).collect();
        for volume in &volumes {
            hosts.ok(1, &["volume", "create", volume, "--size", "2MiB", "--pool", "wide"]);
            hosts.ok(1, &["volume", "attach", volume]);
        }
        join_all(volumes.iter().map(|volume| write_and_flush(&hosts, 1, volume))).await;
        (1..=2).for_each(|node| hosts.signal(node, "STOP"));
        (1..=2).for_each(|node| hosts.kill(node));
        (1..=2).for_each(|node| hosts.wipe(node));

        let mut opened = 0;
        for volume in &volumes {
            let mut opens = false;
            eventually("the volume opens or is called lost", || {
                let attached = hosts.run(3, &["volume", "attach", volume]);
                opens = attached.code == 0;
                if opens || attached.stderr.contains("lost") { Ok(()) } else { Err(attached.stderr) }
            });
            if opens {
                opened += 1;
                assert!(count_unreadable(&hosts, 3, volume).await > 0, "nothing of {volume} was in rows");
                assert_ne!(hosts.ok(3, &["volume", "lost", volume, "--read"])["unreadable"], json!([]));
            }
            eventually("health names the volume", || {
                let health = hosts.run(3, &["health"]).json();
                let mut problems = health.as_array().into_iter().flatten();
                let is_named =
                    problems.any(|problem| problem["code"] == "VOLUME_LOST" && problem["subject"] == **volume);
                if is_named { Ok(()) } else { Err(health.to_string()) }
            });
        }
        assert!(opened > 0, "every journal was lost, so no rows were recovered");
    }
}
