//! Guests that move between two sites (docs/design/replication.md#members).

use crate::all_guests::Site;
use serde_json::Value;
use xsan_tests::{eventually, tools};

const UUID: &str = "33333333-3333-4333-8333-333333333333";
const TPM: &str = "var/lib/libvirt/swtpm/33333333-3333-4333-8333-333333333333/tpm2/tpm2-00.permall";

fn define(site: &Site, name: &str) {
    site.define(name, &["sys"], &format!("<uuid>{UUID}</uuid>"), "<tpm><backend type='emulator'/></tpm>");
}

fn io(site: &Site, volume: &str, command: &str) {
    let uri = site.ok(&format!("volume stat {volume}"))["uri"].as_str().expect("a URI").to_owned();
    let output = tools::tool("qemu-io").args(["-f", "raw", "-c", command, &uri]).output().expect("it runs");
    assert!(output.status.success(), "{command}: {output:?}");
}

fn pair(east: &Site, west: &Site) {
    let invitation = east.ok("replication invite west")["invitation"].as_str().expect("a text").to_owned();
    west.ok(&format!("replication accept east {invitation}"));
}

fn sites() -> [Site; 2] {
    let [east, west] = [(); 2].map(|()| Site::with_libvirt_in(&["--processes", "--nodes", "1"]));
    [&east, &west].iter().for_each(|site| site.write("defines", ""));
    pair(&east, &west);
    [east, west]
}

fn until(site: &Site, command: &str, test: impl Fn(&Value) -> bool) -> Value {
    let mut seen = Value::Null;
    eventually(command, || {
        let outcome = site.run(command);
        seen = if outcome.code == 0 { outcome.json() } else { Value::Null };
        test(&seen).then_some(()).ok_or(format!("{outcome:?}"))
    });
    seen
}

fn newest(group: &Value) -> &Value {
    group["points"].as_array().and_then(|points| points.last()).unwrap_or(&Value::Null)
}

/// The group `dr` protects the guest `web`, whose TPM has the state `first`.
fn protected_guest() -> [Site; 2] {
    let [east, west] = sites();
    define(&east, "web");
    east.write(TPM, "first");
    east.ok("replication create dr --to west --guest web --every 1s");
    until(&east, "virt show web", |it| it["protection"] == "protected");
    [east, west]
}

fn fail_over(from: &Site, to: &Site) {
    from.ok("replication demote dr");
    to.ok("replication promote dr");
}

#[test]
fn a_guest_that_has_run_while_the_peer_was_away_returns_with_its_new_state() {
    let [east, west] = protected_guest();
    fail_over(&east, &west);
    west.ok("replication peer remove east");
    define(&west, "web");
    west.write(TPM, "second");
    // Only a guest that runs shows that its files belong to its disks.
    io(&west, "sys", "write 0 4k");
    let refused = west.run("replication demote dr");
    assert!(refused.stderr.contains("was not seen to run"), "{refused:?}");

    west.write("web.runs", "");
    until(&west, "virt show web", |it| it["state"] == "running");
    west.remove("web.runs");
    west.ok("replication demote dr");
    pair(&east, &west);
    east.ok("replication promote dr");
    east.ok("replication define dr");
    assert_eq!(east.read(TPM), "second");
}

#[test]
fn a_planned_failover_loses_the_state_of_a_guest_only_with_consent() {
    let [east, west] = protected_guest();
    // A site that has not used the guest returns what it has received.
    fail_over(&east, &west);
    fail_over(&west, &east);
    east.ok("replication define dr");

    east.write("web.broken", "");
    east.write(TPM, "second");
    west.ok("replication peer remove east");
    io(&east, "sys", "write 0 4k");
    let refused = east.run("replication demote dr");
    assert!(refused.stderr.contains("would_lose_data") && refused.stderr.contains("--accept-data-loss"), "{refused:?}");
    assert_eq!(east.ok("replication show dr")["role"], "primary");

    east.ok("replication demote dr --accept-data-loss");
    pair(&east, &west);
    west.ok("replication promote dr");
    let group = west.ok("replication show dr");
    assert!(newest(&group)["omissions"][0].is_string(), "the other site knows it too: {group}");
    west.ok("replication define dr");
    assert_eq!(west.read(TPM), "first");
}

#[test]
fn a_guest_fails_over_with_the_name_that_it_has_in_the_point() {
    let [east, west] = protected_guest();
    let old = newest(&west.ok("replication show dr"))["name"].as_str().expect("a name").to_owned();
    fail_over(&east, &west);
    west.ok("replication define dr");
    west.remove("web.xml");
    define(&west, "shop");
    fail_over(&west, &east);
    assert_eq!(east.ok("replication define dr")["name"], "shop");
    assert!(east.read("web.xml").is_empty() && east.read("shop.xml").contains("<name>shop<"));

    assert_eq!(west.ok(&format!("replication promote dr --force --yes --point {old}"))["guest"], "web");
    assert_eq!(west.ok("replication define dr")["name"], "web");
}
