//! A cold tier counts only once other hosts have read from it (docs/design/object-storage.md#readers-of-a-cold-tier).

use xsan_tests::Hosts;

/// Each daemon finds another directory there: the link `nas` in its own.
const SET_TIER: [&str; 7] = ["pool", "set", "default", "--tier", "/proc/self/cwd/nas", "--cold-after", "1s"];

/// Shows a node the shared directory, or the empty one below the mount point.
fn mount(hosts: &Hosts, node: usize, is_mounted: bool) {
    let dir = hosts.dir(node);
    let target = if is_mounted { dir.with_file_name("share") } else { dir.join("below") };
    std::fs::create_dir_all(&target).expect("a directory");
    std::os::unix::fs::symlink(target, dir.join("next")).expect("a link");
    std::fs::rename(dir.join("next"), dir.join("nas")).expect("replaced");
}

fn mounted_on(nodes: &[usize]) -> Hosts {
    let mut hosts = Hosts::started(3);
    hosts.stop();
    for node in 1..=3 {
        mount(&hosts, node, nodes.contains(&node));
        hosts.restart_in_own_dir(node);
    }
    hosts.wait_until_whole(1);
    hosts
}

#[test]
fn a_directory_that_a_host_does_not_share_is_refused() {
    let mut hosts = mounted_on(&[1, 2]);
    let refused = hosts.run(1, &SET_TIER);
    assert!(refused.code == 2 && refused.stderr.contains("n3") && !refused.stderr.contains("n2"), "{refused:?}");
    assert_eq!(hosts.ok(1, &["tier", "status"]).as_array().map(Vec::len), Some(0));
    mount(&hosts, 3, true);
    hosts.ok(1, &SET_TIER);
    hosts.stop();
}

mod soak {
    use super::*;
    use std::path::Path;
    use xsan_tests::{Random, eventually};

    const BYTES: u64 = 16 << 20;

    fn wait_for(hosts: &Hosts, what: &str, is_so: impl Fn(&serde_json::Value) -> bool) {
        eventually(what, || match hosts.ok(2, &["tier", "status"])[0].clone() {
            tier if is_so(&tier) => Ok(()),
            tier => Err(tier.to_string()),
        });
    }

    fn count_files(dir: &Path) -> usize {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| if entry.path().is_dir() { count_files(&entry.path()) } else { 1 }).sum()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_that_only_one_host_could_read_stays_on_the_hosts_or_is_recalled() {
        let mut hosts = mounted_on(&[1, 2, 3]);
        // The holder is not the leader, which recalls the data of idle volumes.
        let holder =
            (1..=3).find(|node| hosts.status(1)["nodes"][node - 1]["metadata"] != "leader").expect("a follower");
        let others: Vec<usize> = (1..=3).filter(|node| *node != holder).collect();
        hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
        hosts.ok(1, &SET_TIER);
        others.iter().for_each(|node| mount(&hosts, *node, false));
        let content = Random::of_test().bytes(BYTES as usize);
        let mut guest = hosts.connect(holder, "vm1").await.expect("the volume is served");
        guest.write(0, &content, 0).await.expect("a write");
        wait_for(&hosts, "the tier is found to be unshared", |tier| {
            assert_eq!(tier["live_bytes"], 0, "no other host has read it");
            tier["is_unshared"] == true
        });
        assert!(hosts.run(holder, &["health"]).stdout.contains("TIER_UNSHARED"));

        others.iter().for_each(|node| mount(&hosts, *node, true));
        wait_for(&hosts, "uploads resume", |tier| tier["live_bytes"].as_u64() >= Some(BYTES * 9 / 10));
        assert!(!hosts.run(holder, &["health"]).stdout.contains("TIER_UNSHARED"));
        guest.disconnect().await.expect("disconnected");
        hosts.ok(others[0], &["volume", "attach", "vm1"]);

        others.iter().for_each(|node| mount(&hosts, *node, false));
        wait_for(&hosts, "the data is recalled", |tier| tier["bytes"] == 0 && tier["unknown"][0].is_null());
        hosts.kill(holder);
        let mut guest = hosts.connect(others[1], "vm1").await.expect("the volume is served");
        assert!(guest.read(0, BYTES).await.expect("a read") == content);
        assert_eq!(others.iter().map(|node| count_files(&hosts.dir(*node).join("below"))).sum::<usize>(), 0);
        drop(guest);
        hosts.stop();
    }
}
