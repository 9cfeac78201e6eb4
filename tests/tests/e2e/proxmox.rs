//! The storage plugin for Proxmox VE on real daemons. The cases are in `virt/proxmox/tests/plugin.t`.

use xsan_tests::Hosts;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::tools::{installed, tool};

#[test]
fn the_plugin_follows_a_guest_from_its_creation_through_a_migration_and_the_failure_of_its_host() {
    if !installed(&["perl", "nbdfuse", "qemu-system-x86_64"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    let mut perl = tool("perl");
    perl.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../virt/proxmox"));
    perl.args(["-T", "-Iplugin", "-Itests/lib", "tests/plugin.t"]);
    perl.arg(program().canonicalize().expect("the program"))
        .arg(hosts.dir(1).parent().expect("the cluster's directory"));
    for node in 1..=3 {
        perl.arg(hosts.dir(node)).arg(hosts.pid(node).expect("it runs").to_string());
    }
    let ran = outcome(&mut perl);
    (1..=3).for_each(|node| hosts.signal(node, "CONT"));
    assert_eq!(ran.code, 0, "{}\n{}", ran.stdout, ran.stderr);
    hosts.stop();
}
