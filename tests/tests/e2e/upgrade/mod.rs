//! Rolling restarts and the hold on the feature version, by docs/operate/upgrade.md.

mod grants;
mod previous_release;

use futures::join;
use serde_json::Value;
use std::sync::{Arc, Mutex};
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Ledger, Random, eventually};

/// A command that needs a higher feature version than the previous release supports.
const NEW_FEATURE: [&str; 5] = ["volume", "fence", "idle", "--node=n1", "--yes"];
const HELD: (u64, bool) = (raft_meta::format::FEATURE_VERSION_MIN as u64, true);

/// Stops each host and starts it with `start`, while a guest of the next host writes `bytes` to `vm1`.
async fn roll(
    hosts: &mut Hosts,
    ledger: &Shared,
    random: &mut Random,
    bytes: u64,
    mut start: impl FnMut(&mut Hosts, usize),
) {
    for node in 1..=hosts.count() {
        let serving = 1 + node % hosts.count();
        hosts.ok(serving, &["volume", "attach", "vm1"]);
        let writes = write_some(hosts.dir(serving), "vm1", ledger, random, 2, bytes);
        let restart = async {
            tokio::task::block_in_place(|| {
                hosts.signal(node, "TERM");
                hosts.reap(node);
                start(hosts, node);
            });
        };
        join!(writes, restart);
        hosts.wait_until_whole(serving);
    }
}

/// The feature version as `xsan cluster upgrade` shows it, and whether it is held.
fn feature_version(hosts: &Hosts, at: usize) -> (u64, bool) {
    let shown = hosts.ok(at, &["cluster", "upgrade"]);
    (shown["feature_version"].as_u64().expect("a number"), shown["held"] == true)
}

/// Requires that a command is refused because of the hold, and that the error says how to end it.
fn assert_held(hosts: &Hosts, at: usize, command: &[&str]) {
    let refused = hosts.run(at, command);
    assert_eq!((refused.code, refused.error_code().as_str()), (2, "upgrade_required"), "{command:?}: {refused:?}");
    assert!(refused.stderr.contains("xsan cluster upgrade finalize"), "{command:?}: {refused:?}");
}

/// Repeats a command while it fails as unavailable: a host on a loaded machine may report late.
fn when_available(hosts: &Hosts, at: usize, command: &[&str]) {
    eventually("all hosts respond", || {
        let outcome = hosts.run(at, command);
        assert!([0, 7].contains(&outcome.code), "{command:?}: {outcome:?}");
        if outcome.code == 0 { Ok(()) } else { Err(outcome.stderr) }
    });
}

fn finalize(hosts: &Hosts, at: usize) -> Value {
    when_available(hosts, at, &["cluster", "upgrade", "finalize", "--yes"]);
    hosts.ok(at, &["cluster", "upgrade"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_are_restarted_one_by_one_while_guests_write() {
    let (mut random, mut hosts) = (Random::of_test(), Hosts::started(4));
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(64 << 20)));
    roll(&mut hosts, &ledger, &mut random, 16 << 20, Hosts::restart).await;
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, &ledger, "after all were restarted").await;
    drop(guest);
    hosts.stop();
}

/// A cluster without a pool has not raised its feature version yet, like one that has just been upgraded.
#[test]
fn a_held_feature_version_rises_only_when_the_upgrade_is_finalized() {
    let mut hosts = match Hosts::in_network_without_pool(1, 0) {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    assert_eq!(hosts.ok(1, &["cluster", "upgrade", "hold"])["oldest_release"], "0.3.0");
    hosts.ok(1, &["pool", "create", "p", "--replicas", "1"]);
    hosts.ok(1, &["volume", "create", "idle", "--size", "4MiB", "--quota", "4MiB"]);
    hosts.stop();
    hosts.start();
    assert_held(&hosts, 1, &NEW_FEATURE);
    assert!(hosts.run(1, &["health"]).stdout.contains("UPGRADE_HELD"));
    assert_eq!(hosts.run(1, &["cluster", "upgrade", "finalize"]).code, 2, "it needs a confirmation");
    assert_eq!(feature_version(&hosts, 1), HELD);

    let finalized = finalize(&hosts, 1);
    assert_eq!(finalized["feature_version"], finalized["nodes"][0]["supported_feature_version"]);
    assert!(!hosts.run(1, &["health"]).stdout.contains("UPGRADE_HELD"));
    hosts.ok(1, &NEW_FEATURE);
    let audit = hosts.ok(1, &["audit"]).to_string();
    assert!(audit.contains("POST /v1/upgrade/hold") && audit.contains("POST /v1/upgrade/finalize"), "{audit}");
}

#[test]
fn a_host_that_dies_during_a_hold_can_be_given_up_or_left_out() {
    let mut hosts = match Hosts::in_network_without_pool(4, 0) {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    when_available(&hosts, 1, &["cluster", "upgrade", "hold"]);
    hosts.ok(1, &["pool", "create", "p", "--replicas", "3"]);
    let lose = |hosts: &mut Hosts, node: usize| {
        eventually("the quorum survives the loss of a host", || {
            let status = hosts.status(1);
            // The leader is not listed as a voter.
            let voters = status["nodes"].as_array().expect("nodes").iter().filter(|node| node["metadata"] == "voter");
            if voters.count() >= 2 { Ok(()) } else { Err(status.to_string()) }
        });
        hosts.kill(node);
        eventually("the host is down", || if hosts.state(1, node) == "down" { Ok(()) } else { Err("up".into()) });
    };

    lose(&mut hosts, 4);
    when_available(&hosts, 1, &["node", "remove", "n4", "--accept-data-loss"]);
    assert_eq!(hosts.status(1)["nodes"].as_array().map(Vec::len), Some(3));

    lose(&mut hosts, 3);
    let advises = |command: &[&str], advice: &str| {
        eventually(advice, || match hosts.run(1, command) {
            refused if refused.code != 0 && refused.stderr.contains(advice) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    advises(&["cluster", "upgrade", "finalize", "--yes"], "finalize --without n3`");
    advises(&["cluster", "upgrade", "finalize", "--yes", "--without", "n1"], "is not down");
    assert_eq!(feature_version(&hosts, 1), HELD);
    when_available(&hosts, 1, &["cluster", "upgrade", "finalize", "--yes", "--without", "n3"]);
}
