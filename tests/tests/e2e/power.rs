//! The machines below the hosts fail: power goes, disks hang and fill up, everything is lost; clocks differ. What clients see is
//! what one disk could have shown; after a loss of power of all hosts, one that keeps what was flushed.

use std::time::Instant;
use xsan_tests::linearizable::Survival;
use xsan_tests::rounds::{Fault, power_round, round, unless_stuck};
use xsan_tests::{Hosts, Random, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_one_disk_while_hosts_lose_power_or_everything_and_disks_hang_or_fill_up() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::on_machines(4, "none", &mut random);
    let (rounds, mut operations, began) = (xsan_tests::rounds(1), 0, Instant::now());
    // Another fault first in each run.
    let first = random.below(7);
    let is_enough = |operations| operations > rounds as usize * 100;
    // On a busy machine clients do little in a round: then there are more.
    for number in 1..=rounds * 3 + 3 {
        if number > rounds && is_enough(operations) {
            break;
        }
        let mut own = random.fork();
        let faults = Fault::of_machines(first + number, &mut own, &hosts);
        println!("round {number}: {faults:?}");
        let took = Instant::now();
        let round = round(&mut hosts, number, &mut own, faults).await;
        let round = round.unwrap_or_else(|violation| panic!("round {number}: {violation}"));
        let (took, report) = (took.elapsed(), &round.report);
        let (stall, whole) = (round.longest_stall, round.healed_in);
        println!("round {number}: {took:?}: {report:?}, longest stall {stall:?}, whole in {whole:?}");
        operations += report.writes + report.reads;
    }
    println!("{operations} operations in {:?}", began.elapsed());
    assert!(is_enough(operations), "clients that do nothing see nothing");
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_hosts_lose_power_at_once_and_every_block_holds_what_was_flushed_or_newer() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::on_machines(4, "none", &mut random);
    let (rounds, mut all, began) = (xsan_tests::rounds(1), Survival::default(), Instant::now());
    // A round may end before its first flush.
    for number in 1..=rounds + 2 {
        if number > rounds && all.safe > 0 {
            break;
        }
        let mut own = random.fork();
        let round = power_round(&mut hosts, number, &mut own).await;
        let round = round.unwrap_or_else(|loss| panic!("round {number}: {loss}"));
        println!("round {number}: {round:?}");
        all.newest += round.survival.newest;
        all.older += round.survival.older;
        all.safe += round.survival.safe;
    }
    println!("{rounds} rounds in {:?}: {all:?}", began.elapsed());
    assert!(all.safe > 0, "without flushes nothing could be lost that must be there");
    hosts.stop();
}

/// How many rounds a broken flush may go unnoticed: some loss of power leaves everything, and some seal flushes.
const NOTICED_WITHIN: u64 = 10;

/// Lets node 1 serve a volume. It has one of the two journal members; answers the node with the other one.
fn other_member(hosts: &Hosts, volume: &str) -> usize {
    hosts.ok(1, &["volume", "attach", volume]);
    let mut members: Vec<usize> = Vec::new();
    eventually("the volume has two journal members, one of them where it is served", || {
        let status = hosts.status(1);
        let nodes = status["nodes"].as_array().expect("nodes");
        members = (1..).zip(nodes).filter(|(_, node)| node["members"] != 0).map(|(number, _)| number).collect();
        if matches!(members[..], [1, _]) { Ok(()) } else { Err(format!("{members:?}")) }
    });
    members[1]
}

/// A journal member loses power between a write and its flush, and is up again before anybody misses it. Then the other member is
/// lost with all its host had. Answers whether the block holds what was flushed.
async fn a_flushed_write_is_there(rule: &'static str) -> bool {
    let mut hosts = Hosts::on_machines(3, rule, &mut Random::of_test());
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let (server, other) = (1, other_member(&hosts, "vm1"));
    let mut guest = hosts.connect(server, "vm1").await.expect("served");
    // The first write to an idle disk makes its host renew the stamp, which flushes the disk. The next stamp is 10 s later.
    guest.write(4096, &[1; 4096], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    hosts.machine(other).lose_all(true);
    hosts.wait_for_state(server, other, "up");
    guest.write(0, &[7; 4096], 0).await.expect("a write");

    hosts.kill(other);
    hosts.machine(other).lose_power();
    hosts.restart(other);
    eventually("the restarted node answers", || {
        let status = hosts.status(server);
        if status["nodes"][other - 1]["answers"] == true { Ok(()) } else { Err(status["nodes"].to_string()) }
    });
    guest.flush().await.expect("a flush");

    hosts.kill(server);
    hosts.wipe(server);
    eventually("the volume is served again", || match hosts.run(other, &["volume", "attach", "vm1"]) {
        outcome if outcome.code == 0 => Ok(()),
        outcome => Err(outcome.stderr),
    });
    // A takeover that marks the volume suspect fences its writer, which is this process.
    let _ = hosts.run(other, &["volume", "unfence", "vm1", "--force", "--yes"]);
    let mut guest = hosts.connect(other, "vm1").await.expect("served");
    let found = guest.read(0, 4096).await.expect("a read");
    hosts.stop();
    found == [7; 4096]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_after_a_member_lost_power_is_kept_when_the_other_member_is_lost() {
    assert!(a_flushed_write_is_there("none").await);
}

mod soak {
    use super::*;

    /// Short check: the simulator's `a_member_that_hides_its_restart_is_detected`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_hides_its_restart_is_noticed() {
        // The write survives if a stamp or a copy of the metadata flushes it, or if a slow restart makes the owner change its set.
        for _ in 0..NOTICED_WITHIN {
            if !a_flushed_write_is_there("incarnation").await {
                return;
            }
        }
        panic!("the write survived every time");
    }

    /// Short check: `one_flush_of_each_disk_that_was_not_done_is_noticed` in `tests/sim/tests/real_disks`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_answers_flushes_it_has_not_done_is_noticed() {
        let mut random = Random::of_test();
        let mut hosts = Hosts::on_machines(4, "flush", &mut random);
        for number in 1..=NOTICED_WITHIN {
            let mut own = random.fork();
            match unless_stuck(power_round(&mut hosts, number, &mut own)).await {
                Some(Err(loss)) => {
                    println!("noticed in round {number}: {loss}");
                    return;
                }
                Some(Ok(_)) => {}
                None => hosts = Hosts::on_machines(4, "flush", &mut random),
            }
        }
        panic!("nobody noticed in {NOTICED_WITHIN} losses of power that flushes are not done");
    }
}
