//! Guests that move between two sites (docs/design/replication.md#members).

use crate::all_guests::Site;
use serde_json::{Value, json};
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

const ONE_HOST: [&str; 3] = ["--processes", "--nodes", "1"];

fn sites() -> [Site; 2] {
    let [east, west] = [(); 2].map(|()| Site::with_libvirt_in(&ONE_HOST));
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
    // Unlike a hypervisor, the script does not wake the watcher.
    until(&west, "virt show shop", |it| it["name"] == "shop");
    fail_over(&west, &east);
    assert_eq!(east.ok("replication define dr")["name"], "shop");
    assert!(east.read("web.xml").is_empty() && east.read("shop.xml").contains("<name>shop<"));

    assert_eq!(west.ok(&format!("replication promote dr --force --yes --point {old}"))["guest"], "web");
    assert_eq!(west.ok("replication define dr")["name"], "web");
}

/// Waits until the replica of `sys` is current in a point that lacks these volumes.
fn continues_without(east: &Site, west: &Site, byte: u8, omitted: &Value) {
    io(east, "sys", &format!("write -P {byte} 0 4k"));
    until(west, "replication show dr", |group| {
        let (point, socket) = (newest(group), west.cluster.dir().join("n1/nbd.sock"));
        let uri = format!("nbd+unix:///sys@{}?socket={}", point["name"].as_str().unwrap_or_default(), socket.display());
        let read = ["-r", "-f", "raw", "-c", &format!("read -P {byte} 0 4k"), &uri];
        point["omitted"] == *omitted && tools::tool("qemu-io").args(read).output().expect("it runs").status.success()
    });
}

fn gap(site: &Site, guest: &str, words: &[&str]) {
    eventually("the gap is reported", || {
        let health = site.run("health");
        health.has_problem("PROTECTION_GAP", guest, words).ok_or(health.stdout)
    });
}

#[test]
fn a_disk_that_the_replica_refuses_is_a_named_gap_and_stops_no_other() {
    let [east, west] = sites();
    let give_key = |site: &Site| {
        let key = site.root.join("key");
        crate::encryption::generate_key(&key);
        crate::encryption::add_setting(&site.cluster.dir().join("n1"), &format!("key_file = {key:?}"));
    };
    give_key(&east);
    east.ok("volume create data --size 8MiB --encrypt");
    east.define("web", &["sys", "data"], "", "");
    east.ok("replication create dr --to west --guest web --every 1s");
    continues_without(&east, &west, 1, &json!(["data"]));
    east.cluster.wait_for_problem("REPLICATION_FAILED", &["lack data", "cannot encrypt it"]);
    gap(&east, "web", &["volume data", "missing"]);

    west.ok("volume create data --size 8MiB");
    give_key(&west);
    east.cluster.wait_for_problem("REPLICATION_FAILED", &["lack data", "another volume named data"]);
    continues_without(&east, &west, 2, &json!(["data"]));
    west.ok("volume rename data other");
    until(&east, "virt show web", |it| it["protection"] == "protected");
}

#[test]
fn a_late_group_omits_a_volume_that_the_primary_cannot_open_until_it_can() {
    let [mut east, west] = sites();
    let [key, away] = [east.root.join("key"), east.root.join("away")];
    crate::encryption::generate_key(&key);
    crate::encryption::add_setting(&east.cluster.dir().join("n1"), &format!("key_file = {key:?}"));
    std::fs::copy(&key, west.root.join("key")).expect("a copy");
    crate::encryption::add_setting(&west.cluster.dir().join("n1"), &format!("key_file = {:?}", west.root.join("key")));
    east.ok("volume create data --size 8MiB --encrypt");
    io(&east, "data", "write 0 4k");
    east.define("web", &["sys", "data"], "", "");
    east.ok("replication create dr --to west --guest web --every 1s --warn-after 5s");
    continues_without(&east, &west, 1, &json!([]));
    let whole = newest(&west.ok("replication show dr"))["name"].clone();

    east.cluster.stop();
    std::fs::rename(&key, &away).expect("a rename");
    east.cluster.spawn();
    until(&east, "volume stat sys", Value::is_object);
    continues_without(&east, &west, 2, &json!(["data"]));
    east.cluster.wait_for_problem("REPLICATION_FAILED", &["cannot open volume data"]);
    gap(&east, "web", &["volume data", "missing"]);
    assert!(
        west.ok("replication show dr")["points"].as_array().is_some_and(|all| all.iter().any(|it| it["name"] == whole))
    );

    std::fs::rename(&away, &key).expect("a rename");
    east.ok("key status");
    continues_without(&east, &west, 3, &json!([]));
}

#[test]
fn a_guest_that_shares_a_volume_is_told_its_gap_and_a_remedy_that_works() {
    let [east, _west] = sites();
    east.define("first", &["base"], "", "");
    east.ok("replication create dr --to west --all-guests --every 1s");
    until(&east, "virt show first", |it| it["protection"] == "protected");
    east.define("second", &["own", "base"], "", "");
    east.define("third", &["base"], "", "");
    east.ok("virt list");
    for guest in ["second", "third"] {
        gap(&east, guest, &["volume base is already in group dr-first", "clone"]);
    }
    assert_eq!(east.run("replication demote dr-second").error_code(), "would_lose_data");

    east.ok("snapshot create base@now");
    east.ok("volume clone base@now copy");
    east.define("second", &["own", "copy"], "", "");
    until(&east, "virt show second", |it| it["protection"] == "protected");
}

mod previous_release {
    use super::{ONE_HOST, Site, TPM, define, io, pair, until};
    use xsan_tests::Cluster;
    use xsan_tests::cluster::outcome;

    #[test]
    #[ignore = "needs the previous release: run scripts/test-upgrade"]
    fn the_schedule_and_the_group_of_a_guest_continue_and_protect_it() {
        let [mut east, mut west] = [(); 2].map(|()| {
            let mut cluster = Cluster::new(&ONE_HOST);
            cluster.begin_before_upgrade();
            Site::with_libvirt_on(cluster)
        });
        pair(&east, &west);
        define(&east, "web");
        east.write(TPM, "first");
        for words in [
            "backup schedule set nightly --guest web --to nas --every 1d",
            "backup schedule run nightly --wait",
            "replication create dr --to west --guest web --every 1s",
        ] {
            let mut command = east.cluster.first_program_command();
            command.arg("--admin").arg(east.cluster.dir().join("n1/admin.sock")).current_dir(&east.root);
            let done = outcome(command.args(words.split(' ')));
            assert_eq!(done.code, 0, "{words}: {done:?}");
        }
        until(&west, "replication show dr", |it| it["points"][0].is_object());

        // The group works between the releases too.
        for (byte, is_east) in [(1, true), (2, false)] {
            let cluster = if is_east { &mut east.cluster } else { &mut west.cluster };
            cluster.stop();
            cluster.upgrade();
            cluster.start();
            let before = super::newest(&west.ok("replication show dr"))["name"].clone();
            io(&east, "sys", &format!("write -P {byte} 0 4k"));
            until(&west, "replication show dr", |it| super::newest(it)["name"] != before);
        }
        for site in [&east, &west] {
            until(site, "cluster upgrade finalize --yes", |it| !it.is_null());
        }
        east.write(TPM, "second");
        east.ok("backup schedule run nightly --wait");
        until(&east, "virt show web", |it| {
            let is_protected = |plan: &serde_json::Value| plan["protection"] == "protected";
            it["plans"].as_array().is_some_and(|plans| plans.len() == 2 && plans.iter().all(is_protected))
        });
        west.write("defines", "");
        super::fail_over(&east, &west);
        west.ok("replication define dr");
        assert_eq!(west.read(TPM), "second");
        io(&west, "sys", "read -P 2 0 4k");
    }
}
