//! Marks of volumes; and what is new in the metadata waits until all hosts know it.

use std::process::Command;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Outcome, eventually};

fn assert_waits_for(refused: &Outcome, hosts: &[&str]) {
    assert_eq!(refused.code, 7, "later: {refused:?}");
    for name in ["n1", "n2", "n3"] {
        assert_eq!(refused.stderr.contains(name), hosts.contains(&name), "{name} is in the way: {refused:?}");
    }
}

/// The cluster's pool was made by a new command: all hosts have said then that they know it.
#[test]
fn a_volume_is_shared_though_a_host_is_away_that_has_said_that_it_knows_how() {
    let mut hosts = Hosts::started(3);
    let shared = |hosts: &Hosts| hosts.ok(2, &["volume", "stat", "vm1"])["shared"].clone();
    hosts.kill(3);
    assert_eq!(hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--shared"])["shared"], true);
    assert_eq!(shared(&hosts), true);
    hosts.ok(1, &["volume", "set-shared", "vm1", "--none"]);
    assert_eq!(shared(&hosts), false);
}

#[test]
fn the_option_command_and_the_flags_change_the_same_settings() {
    let cluster = xsan_tests::Cluster::started();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let ok = |line: &str| cluster.ok(&line.split(' ').collect::<Vec<_>>());
    let values = |line: &str| {
        let options = ok(line).as_array().expect("a list").clone();
        options.iter().map(|option| option["value"].as_str().expect("text")).collect::<Vec<_>>().join(",")
    };
    ok("volume create vm1 --size 1GiB --quota 64MiB");
    assert_eq!(values("option set volume vm1 shared=true"), "true,64 MiB,false,none");
    assert_eq!(ok("volume stat vm1")["shared"], true);
    for wrong in ["quota=100", "quota=many", "on-full=wait"] {
        assert_eq!(run(&format!("option set volume vm1 shared=false {wrong}")).code, 2, "{wrong}");
    }
    assert_eq!(values("option reset volume vm1 quota"), "true,none,false,none");
    assert_eq!(run("option list volume vm2").code, 4);

    ok("pool set default --on-full wait --rebuild-after never");
    assert_eq!(values("option list pool default"), "wait,never,allow,false,15s,guests,false,normal");
    assert_eq!(values("option reset pool default rebuild-after"), "wait,10m,allow,false,15s,guests,false,normal");

    ok("policy create gold --max-iops 1k --burst 1m");
    assert_eq!(run("option set policy gold min-iops=2k").code, 2, "a reservation above the limit");
    let mut set = Command::new(program());
    set.arg("--admin").arg(cluster.home().join("admin.sock"));
    let printed = outcome(set.args(["option", "set", "policy", "gold", "max-iops=none", "compress=true"])).stdout;
    assert!(printed.contains("burst = never"), "an implied change is shown: {printed}");
    let gold = ok("policy show gold");
    assert!(gold["burst_seconds"].is_null() && gold["compress"] == true, "the burst goes with the last limit: {gold}");
}

/// A host that is away may run an older release. Without it nobody knows whether there is a trash.
#[test]
fn no_volume_is_lost_because_a_host_is_away_that_may_know_no_trash() {
    let mut hosts = match Hosts::in_network_without_pool(3, 0) {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    eventually(60, "the metadata can do without a host", || match hosts.ok(1, &["node", "list"]).to_string() {
        told if told.contains("learner") => Err(told),
        _ => Ok(()),
    });
    // Else it would say what it knows when the pool is made.
    hosts.kill(3);
    let warnings = hosts.ok(1, &["pool", "create", "--replicas", "2"])["warnings"].to_string();
    assert!(warnings.contains("run `xsan pool set replica-2 --rebuild-after 10m`"), "{warnings}");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB"]);
    hosts.ok(1, &["volume", "create", "vm2", "--size", "1GiB"]);
    let refused = hosts.run(1, &["volume", "delete", "vm1", "--yes"]);
    assert_waits_for(&refused, &["n3"]);
    assert!(refused.stderr.contains("--now"), "what to type: {refused:?}");
    hosts.ok(1, &["volume", "delete", "vm1", "--yes", "--now"]);
    hosts.restart(3);
    hosts.wait_until_whole(1, 60);
    assert_eq!(hosts.ok(1, &["volume", "delete", "vm2", "--yes"])["kept_seconds"], 24 * 3600);
    hosts.ok(1, &["pool", "set", "replica-2", "--rebuild-after", "10m"]);
    hosts.kill(3);
    hosts.ok(1, &["volume", "restore", "vm2"]);
    hosts.ok(1, &["volume", "delete", "vm2", "--yes"]);
}
