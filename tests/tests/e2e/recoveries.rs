//! Restarts, failovers, handovers and drills of many guests (docs/design/restarts.md). A script replaces `virsh`; the simulator
//! and scripts/test-guests fail hosts.

use crate::all_guests::Site;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use xsan_tests::eventually;

/// Adds the calls of restarts to the script of [`Site`], and notes them in `log`. A guest does not start while `NAME.fails`
/// exists, and ignores a shutdown and the calls of its agent while `NAME.hangs` does.
const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
case "$1 $2" in
  'list --uuid') for file in *.runs; do [ -e "$file" ] && sed -n 's/.*<uuid>\([^<]*\)<.*/\1/p' "${file%.runs}.xml"; done; exit 0 ;;
  nodeinfo*) echo 'Memory size: 67108864 KiB'; exit 0 ;;
  domcapabilities*) exit 0 ;;
  net-list*) cat networks; exit 0 ;;
  net-create*) echo xsan-drill >>networks; exit 0 ;;
  define*) exec flock . ./basic-virsh "$@" ;;
  list*) exec ./basic-virsh "$@" ;;
esac
file=$(grep -sl "<uuid>$3<" ./*.xml)
name=$(basename "${file:-$3}" .xml)
[ -e "$name.xml" ] || exec ./basic-virsh "$@"
case $1 in
  start) [ -e "$name.fails" ] && { echo 'error: it is broken' >&2; exit 1; }; touch "$name.runs"; cp "$name.xml" "$name.started" ;;
  shutdown) [ -e "$name.hangs" ] || rm "$name.runs" ;;
  destroy) rm "$name.runs" ;;
  undefine) rm "$name.xml" ;;
  domtime) [ ! -e "$name.hangs" ]; exit ;;
  *) exec ./basic-virsh "$1" "$2" "$name" ;;
esac
echo "$1 $name" >>log
touch etc/libvirt/qemu
"#;
const AGENT: &str = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";

fn site(network: &str) -> Site {
    let site = Site::with_libvirt_in(&["--processes", "--nodes", "1"]);
    std::fs::rename(site.root.join("virsh"), site.root.join("basic-virsh")).expect("a rename");
    for (file, content) in
        [("virsh", VIRSH), ("defines", ""), ("networks", &format!("{network}\n")), ("etc/libvirt/qemu/x", "")]
    {
        site.write(file, content);
    }
    std::fs::set_permissions(site.root.join("virsh"), PermissionsExt::from_mode(0o755)).expect("a program");
    site
}

fn uuid(guest: &str) -> String {
    format!("44444444-4444-4444-8444-{:012}", guest.bytes().map(u64::from).sum::<u64>())
}

fn tpm(guest: &str) -> String {
    format!("var/lib/libvirt/swtpm/{}/tpm2/tpm2-00.permall", uuid(guest))
}

/// It has a TPM, and is on the network `prod`.
fn define(site: &Site, guest: &str, devices: &str, runs: bool) {
    let devices = format!(
        "<tpm><backend type='emulator'/></tpm><interface type='network'><source network='prod'/></interface>{devices}"
    );
    site.write(&tpm(guest), "first");
    site.define(guest, &[guest], &format!("<uuid>{}</uuid><memory>1024</memory>", uuid(guest)), &devices);
    if runs {
        site.write(&format!("{guest}.runs"), "");
    }
}

pub(crate) fn until(site: &Site, command: &str, test: impl Fn(&Value) -> bool) {
    eventually(command, || {
        let outcome = site.run(command);
        serde_json::from_str(&outcome.stdout).is_ok_and(|seen| test(&seen)).ok_or(format!("{outcome:?}"))
    });
}

fn all(list: &Value, test: impl Fn(&Value) -> bool) -> bool {
    list.as_array().is_some_and(|items| !items.is_empty() && items.iter().all(test))
}

/// `db` starts before `web`, and `old` is off. The sites call their networks `prod` and `dr`.
fn paired(east: &Site, west: &Site) {
    [("web", "", true), ("db", AGENT, true), ("old", "", false)]
        .iter()
        .for_each(|(guest, devices, runs)| define(east, guest, devices, *runs));
    east.ok("virt ha disable db --order 10");
    let invitation = east.ok("replication invite west")["invitation"].as_str().expect("a text").to_owned();
    west.ok(&format!("replication accept east {invitation} --network prod=dr"));
    east.ok("replication peer set west --network dr=prod");
    east.ok("replication create dr --to west --all-guests --every 1s");
    until(east, "virt list", |guests| all(guests, |it| it["protection"] == "protected"));
}

pub(crate) fn sites() -> [Site; 2] {
    let [east, west] = ["prod", "dr"].map(site);
    paired(&east, &west);
    [east, west]
}

/// The stage of each guest in a report, and the exit code.
fn stages(site: &Site, command: &str) -> (Value, i32) {
    let outcome = site.run(command);
    let items = outcome.json()["items"].as_array().cloned().unwrap_or_else(|| panic!("{outcome:?}"));
    (
        items.iter().map(|it| (it["guest"].as_str().expect("a guest").to_owned(), it["stage"].clone())).collect(),
        outcome.code,
    )
}

/// The calls since the last time.
fn calls(site: &Site) -> String {
    let log = site.read("log");
    site.write("log", "");
    log.replace('\n', ", ")
}

#[test]
fn one_command_takes_over_a_lost_site_and_two_return_its_guests() {
    let [mut east, west] = sites();
    east.cluster.kill();
    ["db", "web"].iter().for_each(|guest| east.remove(&format!("{guest}.runs")));
    eventually("the advice for a lost site", || {
        let refusal = west.run("replication failover --yes").stderr;
        refusal.contains("--force").ok_or(refusal)
    });
    let plan = west.ok("replication failover --force --dry-run");
    assert!(
        all(&plan["items"], |it| it["node"] == "n1"
            && it["data_millis"].is_u64()
            && it["starts"] == (it["guest"] != "old")),
        "{plan}"
    );
    assert_eq!(west.ok("replication show dr-db")["role"], "replica");

    assert_eq!(
        stages(&west, "replication failover --force --yes"),
        (json!({ "db": "started", "web": "started", "old": "done" }), 0)
    );
    assert_eq!((calls(&west).as_str(), west.read(&tpm("old")).as_str()), ("start db, start web, ", "first"));
    assert!(west.read("web.xml").contains("<source network='dr'/>"));
    west.write(&tpm("web"), "second");
    assert_eq!(west.ok("virt ha enable old")[0]["restart"]["attempts"], json!([]));

    east.cluster.start();
    // This site has not polled the other one yet.
    eventually("the refusal at the site that has taken over", || {
        let refusal = west.run("replication handover --yes");
        assert_ne!(refusal.code, 0, "it has returned to outdated data");
        refusal.stderr.contains("run this command at east").ok_or(refusal.stderr)
    });
    assert!(west.run("replication failover dr-db --force --yes --before 1s").stderr.contains("promoted already"));
    assert_eq!(east.run("replication handover --yes").code, 0);
    // The definition that is left at the first site has the old name.
    west.ok("volume rename old older");
    west.write(
        "old.xml",
        west.read("old.xml").replace("name='old'", "name='older'").replace("/old.sock", "/older.sock"),
    );
    until(&east, "volume list", |volumes| volumes.to_string().contains("\"older\""));
    until(&west, "virt list", |guests| all(guests, |it| it["protection"] == "protected"));
    let handover = west.run("replication handover --yes");
    assert!(handover.code == 0 && !handover.stderr.contains("cannot run"), "{handover:?}");
    until(&east, "replication report", |it| it["kind"] == "failover" && it["job"]["state"] == "succeeded");
    until(&east, "virt list", |guests| {
        assert!(![&east, &west].iter().any(|site| site.health().contains("REPLICATION_FAILED")));
        all(guests, |it| it["protection"] == "protected")
    });
    assert_eq!([calls(&west), calls(&east)], ["shutdown web, shutdown db, ", "start db, start web, "]);
    assert!(east.read(&tpm("web")) == "second" && east.read("web.xml").contains("<source network='prod'/>"));
}

#[test]
fn a_guest_that_cannot_move_stops_no_other_and_a_repeated_command_completes_it() {
    let [east, west] = sites();
    define(&east, "evil", "<serial type='file'><source path='/etc/cron.d/a'/></serial>", false);
    until(&east, "virt show evil", |it| it["protection"] == "protected");
    east.write("web.hangs", "");
    let handed = json!({ "db": "done", "evil": "done", "old": "done", "web": "failed" });
    assert_eq!(stages(&east, "replication handover --yes --wait 3s"), (handed, 3));
    assert_eq!(
        west.ok("replication show dr-db")["role"],
        "replica",
        "only a command takes over, unless the site accepts handovers"
    );

    west.write("db.fails", "");
    west.write("networks", "");
    let plan = west.ok("replication failover dr-db --dry-run");
    assert!(plan["items"][0]["waits_for"].as_str().is_some_and(|why| why.contains("no active network dr")), "{plan}");
    west.write("networks", "dr\n");
    let taken = json!({ "db": "failed", "evil": "failed", "old": "done", "web": "failed" });
    assert_eq!(stages(&west, "replication failover --yes"), (taken, 3));
    assert!(west.run("health").has_problem("GUEST_DOWN", "db", &["it is broken"]) && west.read("evil.xml").is_empty());
    west.remove("db.fails");
    east.remove("web.runs");
    assert_eq!(
        east.ok("replication handover dr-web --dry-run")["items"][0]["starts"],
        true,
        "it was ended for the handover"
    );
    assert_eq!(stages(&west, "replication failover dr-db --yes"), (json!({ "db": "started" }), 0));
    assert_eq!(
        (east.ok("replication show dr-web")["role"].clone(), west.ok("replication show dr-evil")["role"].clone()),
        (json!("primary"), json!("primary"))
    );
}

#[test]
fn a_handover_keeps_a_guest_that_cannot_start_and_one_that_is_repeated_starts_the_others() {
    let [east, west] = sites();
    define(&east, "local", "<disk type='file'><source file='/a.img'/><target dev='vdc'/></disk>", true);
    until(&east, "replication show dr-local", |it| !it["age_seconds"].is_null());
    east.write("db.hangs", "");
    std::thread::scope(|scope| {
        scope.spawn(|| east.run("replication handover --yes"));
        until(&east, "replication show dr-web", |it| it["role"] == "demoted");
        let job = east.ok("replication report")["job"]["id"].take();
        east.ok(&format!("job cancel {}", job.as_str().expect("an ID")));
    });
    east.remove("db.runs");
    let handed = json!({ "db": "done", "local": "failed", "old": "done", "web": "done" });
    assert_eq!(stages(&east, "replication handover --yes"), (handed, 3));
    assert!(east.root.join("local.runs").exists());
    until(&west, "replication failover dr-db dr-web --dry-run", |plan| all(&plan["items"], |it| it["starts"] == true));
}

#[test]
fn a_forced_failover_takes_only_the_groups_of_the_site_that_is_lost() {
    let ([mut east, west], north) = (sites(), site("prod"));
    define(&north, "mail", "", true);
    let invitation = north.ok("replication invite west")["invitation"].as_str().expect("a text").to_owned();
    west.ok(&format!("replication accept north {invitation}"));
    north.ok("replication create mail --to west --guest mail --every 1s");
    until(&west, "replication show mail", |it| !it["age_seconds"].is_null());
    assert!(west.run("replication failover --force --yes").stderr.contains("all other sites respond"));
    east.cluster.kill();
    until(&west, "replication failover --force --dry-run", Value::is_object);
    let taken = json!({ "db": "started", "web": "started", "old": "done" });
    assert_eq!(stages(&west, "replication failover --force --yes"), (taken, 0));
}

#[test]
fn a_failover_can_go_back_before_an_attack() {
    let [east, west] = sites();
    let points = || west.ok("replication show dr-web")["points"].as_array().cloned().expect("a list");
    let time = xsan_api::text::time_of(points().last().expect("a point")["millis"].as_u64().expect("a time"))
        .replace(' ', "T");
    // A time is given in whole seconds.
    until(&west, "replication show dr-web", |_| {
        xsan_api::values::time_before(&time, u64::MAX).is_ok_and(|end| now_millis() > end)
    });
    let known = points().len();
    east.write(&tpm("web"), "attacked");
    until(&west, "replication show dr-web", |it| it["points"].as_array().is_some_and(|all| all.len() > known));
    define(&east, "evil", "", true);
    until(&east, "virt show evil", |it| it["protection"] == "protected");
    let (taken, _) = stages(&west, &format!("replication failover dr-web dr-evil --force --yes --before {time}"));
    assert_eq!((taken, west.read(&tpm("web")).as_str()), (json!({ "web": "started", "evil": "failed" }), "first"));
    let (rest, _) = stages(&west, "replication failover --force --yes");
    assert_eq!(rest, json!({ "db": "started", "old": "done", "evil": "failed" }), "it is newer than that time");
    assert_eq!(stages(&west, "replication failover dr-evil --force --yes"), (json!({ "evil": "started" }), 0));
}

fn now_millis() -> u64 {
    u64::try_from(std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis()).expect("a time")
}

fn assert_clean(site: &Site) {
    until(site, "virt list", |guests| !guests.to_string().contains("-drill"));
    assert!(!site.ok("volume list").to_string().contains("drill-") && site.read("db-drill.xml").is_empty());
}

#[test]
fn a_drill_says_which_isolated_copies_boot_and_leaves_nothing() {
    let [east, west] = sites();
    assert_eq!(stages(&west, "drill run"), (json!({ "db": "booted", "web": "started" }), 0));
    let copy = west.read("db-drill.started");
    assert!(
        copy.contains("<source network='xsan-drill'/>") && copy.contains("name='drill-") && !copy.contains(&uuid("db")),
        "{copy}"
    );
    assert_clean(&west);
    assert_eq!(west.ok("replication show dr-db")["role"], "replica");

    east.ok("backup schedule set nightly --all-guests --to nas --every 1d --allow-plain");
    east.ok("backup schedule run nightly --wait");
    assert_eq!(stages(&east, "drill run --backups nightly db"), (json!({ "db": "booted" }), 0));
    assert_clean(&east);

    assert!(west.run("drill schedule --every 1m --network nope").stderr.contains("no active network nope"));
    west.write("db-drill.hangs", "");
    west.ok("drill schedule --every 1m --wait 2s");
    until(&west, "drill show", |it| it["job"]["state"] == "failed");
    assert!(west.health().contains("guest agent has not responded"));
    assert_clean(&west);
}

#[test]
fn turning_restarts_on_says_which_guests_cannot_move() {
    let site = site("prod");
    define(&site, "web", "", true);
    define(&site, "local", "<disk type='file'><source file='/a.img'/><target dev='vdc'/></disk>", true);
    define(&site, "old", "", false);
    site.ok("volume label old purpose=test");
    let reasons = |guests: &Value| {
        guests
            .as_array()
            .expect("a list")
            .iter()
            .map(|it| (it["name"].as_str().expect("a name").to_owned(), it["restart"]["reason"].clone()))
            .collect::<Value>()
    };
    let expected = json!({ "local": "disk vdc is not a volume of this cluster", "old": null, "web": "the other nodes would be no majority" });
    assert_eq!(reasons(&site.ok("virt ha enable --all-guests")), expected);
    assert!(
        site.run("health").has_problem("HA_BLOCKED", "n1", &["local", "web"]) && site.run("virt ha status").code == 3
    );
    assert!(site.run("virt define web").stderr.contains("is defined on n1, which responds"));
    assert_eq!(site.run("what-if --lose n1").json()["guests"].as_array().map(Vec::len), Some(2));

    assert!(site.ok("virt ha disable --label purpose=test")[0]["restart"].is_null());
    assert_eq!(site.ok("virt ha enable old --order 5")[0]["restart"]["order"], 5);
    site.ok("virt ha disable old");
    assert_eq!(site.ok("virt ha enable old")[0]["restart"]["order"], 5, "the order stays");
    assert!(site.ok("virt ha reset old")[0]["restart"].is_null());
    assert_eq!(site.ok("virt ha reset --label purpose=test")[0]["restart"]["order"], 100);
    for command in ["virt ha enable", "snapshot schedule --every 1h --keep 1"] {
        assert!(site.run(&format!("{command} --label a,,b")).stderr.contains("letters, digits"), "{command}");
    }
    site.ok("virt ha disable --all-guests");
    assert!(site.run("virt ha status").code == 0 && !site.health().contains("HA_BLOCKED"));
}
