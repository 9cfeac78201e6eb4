//! File systems of guests: what a program has synced is there after all hosts were killed or lost power at once, and nothing is damaged.

use std::path::PathBuf;
use xsan_tests::file_system::{FileSystem, Kind};
use xsan_tests::{Hosts, Random, eventually};

/// Files that are synced in each file system before the hosts go.
const SYNCED: u64 = 25;

fn socket(hosts: &Hosts, node: usize) -> PathBuf {
    hosts.dir(node).join("nbd.sock")
}

/// One of each kind, on a volume of its own.
fn make(hosts: &Hosts, random: &mut Random) -> Result<Vec<FileSystem>, String> {
    let make = |kind: Kind| {
        hosts.ok(1, &["volume", "create", kind.name(), "--size", "512MiB"]);
        let dir = hosts.dir(1).with_file_name("guests");
        FileSystem::make(kind, kind.name(), &socket(hosts, 1), &dir, random.fork())
    };
    Kind::ALL.into_iter().map(make).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn synced_files_of_ext4_xfs_and_btrfs_survive_when_all_hosts_are_killed_or_lose_power() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::on_machines(4, "none", &mut random);
    let mut guests = match make(&hosts, &mut random) {
        Ok(guests) => guests,
        Err(reason) => {
            xsan_tests::tools::skipped(&format!(
                "file systems of guests cannot be mounted here (root, FUSE, loop devices): {reason}"
            ));
            return hosts.stop();
        }
    };
    // The first round is the harder case: the hosts are killed, and lose power too.
    for round in 1..=xsan_tests::rounds(1) {
        let loses_power = !round.is_multiple_of(2);
        let node = 1 + round as usize % 4;
        let nothing_is_left = random.chance(50);
        (1..=4).for_each(|node| hosts.machine(node).lose_all(nothing_is_left));
        let writing: Vec<_> = guests.into_iter().map(|guest| guest.keep_writing(&socket(&hosts, node))).collect();
        eventually("files are synced", || match writing.iter().map(|guest| guest.synced()).min() {
            Some(SYNCED..) => Ok(()),
            least => Err(format!("{least:?}")),
        });
        hosts.kill_at_once();
        guests = writing.into_iter().map(xsan_tests::file_system::Writing::end).collect();
        for node in 1..=4 {
            if loses_power {
                hosts.machine(node).lose_power();
            }
            hosts.restart(node);
        }
        hosts.wait_until_whole(1);
        for guest in &mut guests {
            let files = guest.check(&socket(&hosts, 1 + node % 4));
            println!(
                "round {round} (power lost: {loses_power}): {}: {files} files are as they must be",
                guest.kind().name()
            );
        }
    }
    hosts.stop();
}
