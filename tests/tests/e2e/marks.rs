//! Marks and options of volumes.

use std::process::Command;
use xsan_tests::Hosts;
use xsan_tests::cluster::{outcome, program};

#[test]
fn a_volume_is_shared_though_a_host_is_offline() {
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
