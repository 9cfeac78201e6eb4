//! A member that was closed in order is whole after a reboot (docs/design/hosts.md#a-clean-stop).

use crate::{Bench, EIO, boot, bytes, member, run, segment};
use xsan_env::memory::{Keep, Operation};
use xsan_node::Node;
use xsan_types::{MemberRef, MemberState};
use xsan_wire::node::{NodeApi, SpaceClass};

const BYTES: u64 = 64 << 20;

async fn with_unflushed_replica(node: &Node) -> MemberRef {
    let at = member(node).await.unwrap();
    node.append(at, segment(1), 0, bytes(1, 4096), SpaceClass::Free).await.unwrap();
    at
}

/// The member's state, and the length that it knows to have written.
async fn report(node: &Node, at: MemberRef) -> (MemberState, u64) {
    let closed = NodeApi::close(node, at.device, at.volume, at.set.generation.next()).await.unwrap();
    (closed[0].state, closed[0].replicas.first().map_or(0, |replica| replica.complete))
}

#[test]
fn a_member_stays_whole_through_clean_stops_and_crashes_but_not_through_a_power_loss() {
    run(|env| async move {
        let bench = Bench::new(&env, BYTES).await;
        let mut node = bench.open(&boot(1)).await;
        let at = with_unflushed_replica(&node).await;
        let (whole, flushed) = ((MemberState::Whole, 4096), (MemberState::Flushed, 0));
        let stops = [(true, 2, whole), (false, 2, whole), (true, 3, whole), (false, 4, flushed), (true, 5, flushed)];
        let mut last_boot = 1;
        for (is_clean, next_boot, expected) in stops {
            if is_clean {
                node.close().await
            } else {
                node.kill().await
            }
            if std::mem::replace(&mut last_boot, next_boot) != next_boot {
                bench.disk.power_off(Keep::Nothing);
            }
            node = bench.open(&boot(next_boot)).await;
            assert_eq!(report(&node, at).await, expected, "in boot {next_boot}, clean: {is_clean}");
        }
    });
}

#[test]
fn a_member_that_is_called_whole_has_its_bytes_wherever_the_stop_fails() {
    run(|env| async move {
        let mut states = Vec::new();
        for (operation, nth) in
            [Operation::Write, Operation::Flush].into_iter().flat_map(|it| (1..=3).map(move |n| (it, n)))
        {
            let bench = Bench::new(&env, BYTES).await;
            let node = bench.open(&boot(1)).await;
            let at = with_unflushed_replica(&node).await;
            bench.disk.fail_nth(operation, nth, EIO);
            node.close().await;
            bench.disk.power_off(Keep::Nothing);
            bench.disk.heal();
            let node = bench.open(&boot(2)).await;
            let (state, _) = report(&node, at).await;
            if state == MemberState::Whole {
                let read = node.read_replica(at.device, at.volume, at.set, segment(1), 0, 4096).await.unwrap();
                assert!(read[..] == [1; 4096], "{operation:?} {nth}");
            }
            states.push(state);
        }
        assert!(states.contains(&MemberState::Whole) && states.contains(&MemberState::Flushed), "{states:?}");
    });
}
