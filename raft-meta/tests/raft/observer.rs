//! A host keeps its metadata while its replica cannot write (docs/design/metadata.md#the-system-disk).

use crate::shell::add_node;
use crate::world::{Sabotage, Setup, Start, World};
use raft_meta::copy::{decode, encode_base};
use raft_meta::{Consensus, MetaError, Outcome, RaftGroup};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_env::file::FaultAt;

const ENOSPC: i32 = 28;

/// Runs `test` with three voters. The disk of the one at `full` has no space until the flag is cleared. The first one leads.
fn with_a_full_disk<F: Future<Output = ()> + Send + 'static>(
    full: usize,
    test: impl FnOnce(World, RaftGroup, Arc<AtomicBool>) -> F + Send + 'static,
) {
    let world = World::new(Setup { seed: 1, nodes: 3, sabotage: Sabotage::Nothing });
    let (main, watch) = (world.clone(), world.clone());
    let run = async move {
        main.start(0, Start::Create).await;
        for at in 1..3 {
            main.start(at, Start::Join).await;
            let node = main.state().slots[at].node;
            while main.group(0).unwrap().add_learner(main.group(at).unwrap().replica(), node).await.is_err() {
                main.sleep_millis(50).await;
            }
        }
        let group = main.group(full).unwrap();
        group.status().wait_for(|it| it.configuration.voters.len() == 3 && !it.configuration.is_joint()).await.unwrap();
        let (is_full, disk) = (Arc::new(AtomicBool::new(true)), main.state().slots[full].disk.clone());
        let (filler, flag) = (main.clone(), Arc::clone(&is_full));
        main.spawn(async move {
            while flag.load(Ordering::Relaxed) {
                disk.fail_nth(1, FaultAt::Before, ENOSPC);
                filler.sleep_millis(10).await;
            }
            disk.heal();
        });
        main.sleep_millis(20).await;
        test(main, group, is_full).await;
    };
    world.executor.run(run, move || watch.check()).unwrap();
    world.executor.kill_all();
}

async fn add_nodes(group: &RaftGroup, numbers: std::ops::Range<u32>) {
    for number in numbers {
        assert_eq!(group.propose(add_node(number)).await, Ok(Outcome::Node(xsan_types::NodeId(number))));
    }
}

#[test]
fn a_leader_or_follower_without_space_proposes_and_reads_and_later_votes_again() {
    for full in 0..2 {
        with_a_full_disk(full, move |world, group, is_full| async move {
            let other = world.group(2).unwrap();
            add_nodes(&group, 4..100).await;
            assert!(group.condition().is_out_of_space);
            // The leader cuts its log meanwhile, so a snapshot is needed.
            world.state().blocked.extend((0..3).map(|from| (from, full)));
            add_nodes(&other, 100..200).await;
            world.state().blocked.clear();
            group.read_barrier().await.unwrap();
            assert_eq!(group.view(), other.view());

            is_full.store(false, Ordering::Relaxed);
            world.crash(1 - full, true);
            world.sleep_millis(10_000).await;
            add_nodes(&group, 200..203).await;
        });
    }
}

#[test]
fn a_replica_without_space_is_no_part_of_a_quorum() {
    with_a_full_disk(1, |world, group, _| async move {
        add_nodes(&group, 4..6).await;
        world.crash(2, true);
        assert_eq!(group.propose(add_node(6)).await, Err(MetaError::NoAnswer));
        assert!(world.leader().is_none() && group.read_barrier().await.is_err());
    });
}

#[test]
fn the_copy_on_a_disk_gets_each_command_once_when_the_replica_catches_up() {
    with_a_full_disk(1, |world, group, is_full| async move {
        let (position, base) = (group.position(), encode_base(&group.view(), group.position()));
        add_nodes(&group, 4..7).await;
        is_full.store(false, Ordering::Relaxed);
        world.sleep_millis(5_000).await;
        add_nodes(&group, 7..9).await;
        let commands = group.update_after(position).unwrap().commands.expect("no snapshot was needed");
        assert_eq!(decode(&base, &[commands]).unwrap().nodes, group.view().nodes);
    });
}
