//! `xsan virt backup` and `xsan virt restore`. A script replaces `virsh`; it has one running guest.

use crate::backups::{content, noise};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Outcome, eventually};

const MIB: usize = 1 << 20;

/// It logs each freeze and thaw with the number of snapshots. A freeze lasts while the file `hold` exists, and `holder` has the
/// ID of the process that has asked for it.
const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
log() { echo "$1 $("$XSAN" snapshot list | grep -c backup-)" >>log; }
case $1 in
  domstate) cat state 2>/dev/null || echo 'running (booted)' ;;
  dumpxml) cat domain.xml ;;
  dominfo) if [ -e saved ]; then echo 'Managed save:   yes'; else echo 'Managed save:   no'; fi ;;
  list) ;;
  define) if [ -e refuse ]; then echo 'error: unsupported configuration' >&2; exit 1; fi; cat >defined ;;
  domfsfreeze)
    if [ -e no-agent ]; then echo 'error: argument unsupported: QEMU guest agent is not configured' >&2; exit 1; fi
    if [ -e foreign ]; then echo 'error: the agent is in frozen state' >&2; exit 1; fi
    echo "$PPID" >holder
    log freeze
    while [ -e hold ]; do sleep 0.05; done
    echo 'Froze 2 filesystem(s)' ;;
  domfsthaw)
    if [ -e no-thaw ]; then echo 'error: Guest agent is not responding' >&2; exit 1; fi
    log thaw
    echo 'Thawed 2 filesystem(s)' ;;
  *) echo "error: unknown command: '$1'" >&2; exit 1 ;;
esac
"#;

/// The guest `web1`, with the NBD disk `sys`, the virtio disk `data`, an image file and a CD-ROM.
struct Guest {
    cluster: Cluster,
    dir: PathBuf,
}

impl Guest {
    fn new() -> Self {
        let mut cluster = Cluster::new(&["--device-size", "2GiB"]);
        let dir = cluster.dir().with_extension("guest");
        let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap_or_default());
        let admin = cluster.home().join("admin.sock").display().to_string();
        cluster.set_environment([("PATH", path), ("XSAN", program().display().to_string()), ("XSAN_ADMIN", admin)]);
        cluster.start();
        std::fs::create_dir_all(dir.join("repository")).expect("a folder");
        std::fs::write(dir.join("virsh"), VIRSH).expect("a program");
        std::fs::set_permissions(dir.join("virsh"), PermissionsExt::from_mode(0o755)).expect("one that runs");
        std::fs::write(dir.join("key"), "a passphrase\n").expect("a key");
        let disk = |volume: &str, options: &[&str]| {
            cluster.create_volume(volume, "8MiB");
            cluster.ok(&[&["virt", "xml", volume], options].concat())["xml"].as_str().expect("a disk").to_owned()
        };
        let xml = format!(
            "<domain><name>web1</name><devices>{}{}<disk type='file'><source file='/a.img'/><target dev='vdc'/></disk>\
             <disk type='file' device='cdrom'><target dev='sda'/></disk></devices></domain>\n",
            disk("sys", &[]),
            disk("data", &["--target", "vdb", "--virtio"])
        );
        std::fs::write(dir.join("domain.xml"), xml).expect("a definition");
        Self { cluster, dir }
    }

    fn command(&self, words: &str) -> Command {
        let mut command = self.cluster.client();
        command.args(words.split(' ')).args(["--key-file", "key"]).current_dir(&self.dir);
        command.env("PATH", format!("{}:{}", self.dir.display(), std::env::var("PATH").unwrap_or_default()));
        command.env("XSAN", program()).env("XSAN_ADMIN", self.cluster.home().join("admin.sock"));
        command.env("XSAN_HYPERVISOR_ROOT", &self.dir);
        command
    }

    fn run(&self, words: &str) -> Outcome {
        outcome(&mut self.command(words))
    }

    fn ok(&self, words: &str) -> Value {
        let done = self.run(words);
        assert_eq!(done.code, 0, "{words}: {done:?}");
        done.json()
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.dir.join(file), text).expect("a file");
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.join(file)).unwrap_or_default()
    }

    /// Kills the holder of a freeze that is in progress, and its `virsh`. Call it when the backup is dead.
    fn kill_holder(&self) {
        let kill = format!("kill -s KILL -- -{}", self.read("holder").trim());
        assert!(Command::new("sh").args(["-c", &kill]).status().expect("a shell").success());
        std::fs::remove_file(self.dir.join("hold")).expect("a file");
    }

    fn freeze_records(&self) -> usize {
        let entries = std::fs::read_dir(self.cluster.home()).expect("a directory").flatten();
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("frozen-guest-")).count()
    }

    fn wait_for_log(&self, expected: &str) {
        eventually(expected, || if self.read("log").contains(expected) { Ok(()) } else { Err(self.read("log")) });
    }
}

const BACK_UP: &str = "virt backup web1 --to repository";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_is_frozen_for_its_snapshots_and_is_restored_with_its_definition() {
    let guest = Guest::new();
    let disks = [("sys", noise(MIB)), ("data", vec![7; MIB])];
    for (volume, data) in &disks {
        guest.cluster.guest(volume).await.write(0, data, 0).await.expect("a write");
    }
    let first = guest.run(BACK_UP);
    assert!(first.stderr.contains("disk vdc of guest web1 is not a volume"), "{first:?}");
    assert_eq!((&first.json()["consistency"], &first.json()["skipped"]), (&json!("frozen"), &json!(["vdc"])));
    assert_eq!(guest.read("log"), "freeze 0\nthaw 2\n");

    std::fs::write(guest.dir.join("no-agent"), "").expect("a file");
    assert_eq!(guest.run(&format!("{BACK_UP} --require-freeze")).code, 7);
    let second = guest.run(BACK_UP);
    assert!(
        second.stderr.contains("no guest agent") && second.json()["consistency"] == "crash-consistent",
        "{second:?}"
    );

    guest.ok("backup create sys --to repository");
    let pruned = guest.ok("backup prune repository --keep 1 --yes");
    assert_eq!(pruned["deleted_guests"], json!([first.json()["id"]]), "{pruned}");
    assert_eq!(guest.ok("backup list repository --guests"), json!([second.json()]));
    guest.ok("backup verify repository");
    assert_eq!(guest.ok("backup definition web1 --from repository")["xml"], guest.read("domain.xml"));

    let restore = "virt restore web1 --from repository --xml new.xml";
    assert_eq!(guest.run(restore).code, 5, "the volumes exist");
    guest.ok(&format!("{restore} --suffix -new"));
    for (volume, data) in &disks {
        assert!(content(&guest.cluster, &format!("{volume}-new"), MIB).await[..MIB] == data[..]);
    }
    let virtio = guest.cluster.ok(&["virt", "xml", "data-new", "--virtio"]);
    let source = virtio["xml"].as_str().and_then(|xml| xml.lines().find(|line| line.contains("<source")));
    let xml = guest.read("new.xml");
    assert!(xml.contains("name='sys-new'") && xml.contains(source.expect("a source")), "{xml}");

    let disk = second.json()["disks"][1]["backup"].as_str().expect("an ID").to_owned();
    std::fs::remove_file(guest.dir.join("repository/backups").join(disk)).expect("a root");
    let found = guest.run("backup verify repository");
    assert_eq!((found.code, &found.json()["damaged_guests"][0]["guest"]), (3, &json!("web1")), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_changes_only_locations_needs_no_grant_and_can_be_repeated() {
    let (guest, data) = (Guest::new(), noise(MIB));
    guest.cluster.create_volume("base", "8MiB");
    guest.cluster.guest("base").await.write(0, &data, 0).await.expect("a write");
    let socket = guest.cluster.home().join("nbd.sock");
    let source = |name: &str, socket: &str| {
        format!("<source protocol='nbd' name='{name}'><host transport='unix' socket='{socket}'/></source>")
    };
    let own = |name| source(name, &socket.display().to_string());
    let gone = format!("<disk type='network'>{}<target dev='vdd'/></disk>", own("sys@old"));
    let foreign = format!("<disk type='network'>{}<target dev='vde'/></disk>", source("sys", "/nowhere/nbd.sock"));
    let (old, new) = (guest.dir.join("vars"), guest.dir.join("var/lib/libvirt/qemu/varstore/web1.json"));
    let xml = (guest.read("domain.xml"))
        .replace("<devices>", &format!("<os><varstore path='{}'/></os><devices>{gone}{foreign}", old.display()))
        .replace("<serial>", &format!("<backingStore type='network'>{}</backingStore><serial>", own("base")));
    for (file, text) in
        [("domain.xml", &*xml), ("vars", "{}"), ("state", "shut off (unknown)"), ("saved", ""), ("refuse", "")]
    {
        guest.write(file, text);
    }
    assert_eq!(guest.ok(BACK_UP)["consistency"], "crash-consistent", "it has saved memory");
    std::fs::remove_file(guest.dir.join("saved")).expect("a file");
    let backup = guest.ok(BACK_UP);
    assert_eq!((&backup["consistency"], &backup["skipped"]), (&json!("shut-off"), &json!(["vdd", "vde", "vdc"])));

    guest.cluster.ok(&["grant", "default", "deny"]);
    guest.write("domain.xml", "");
    let restore = "virt restore web1 --from repository --suffix -2";
    let refuse = |words: &str| {
        let refused = outcome(guest.command(words).env("TMPDIR", &guest.dir));
        assert!(refused.stderr.contains("repeat this command"), "{refused:?}");
    };
    refuse(restore);
    assert_eq!(guest.cluster.ok(&["volume", "stat", "base-2"])["incomplete"]["operation"], "guest restore");
    // Neither repetition needs the data.
    for pack in crate::backups::packs(&guest.dir.join("repository").display().to_string()) {
        std::fs::remove_file(pack).expect("a pack");
    }
    refuse(restore);
    let saved = std::fs::read_dir(&guest.dir).expect("a folder").flatten().map(|entry| entry.file_name());
    let saved = saved.filter_map(|name| name.into_string().ok()).find(|name| name.starts_with("xsan-guest-"));
    let expected =
        ["name='sys'>\n", "name='base'", "by-name/data'"].iter().fold(xml.replace(&gone, ""), |xml, place| {
            let (name, rest) = place.rsplit_once('\'').expect("a quote");
            xml.replace(place, &format!("{name}-2'{rest}"))
        });
    let expected = expected.replace(&old.display().to_string(), &new.display().to_string());
    assert_eq!(guest.read(&saved.expect("the definition")), expected);
    assert_eq!(std::fs::read(&new).expect("the variables"), b"{}");

    // The command was interrupted just after the definition, or the user has defined the guest.
    guest.write("domain.xml", &expected);
    assert_eq!(guest.ok(restore)["volumes"], json!(["sys-2", "base-2", "data-2"]));
    guest.cluster.ok(&["grant", "add", "base-2", "--local"]);
    assert!(content(&guest.cluster, "base-2", MIB).await[..MIB] == data[..]);
    guest.ok(BACK_UP);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_freezes_its_guest_and_stores_its_definition() {
    let guest = Guest::new();
    let show = || guest.cluster.ok(&["backup", "schedule", "show", "web"]);
    let run = || guest.cluster.run(&["backup", "schedule", "run", "web", "--wait"]);
    let set = guest.ok("backup schedule set web --guest web1 --to repository --every 1d --keep 1");
    assert_eq!(set["schedule"]["volumes"], json!(["sys", "data"]));
    eventually("a backup", || if show()["last_success"].is_null() { Err(show().to_string()) } else { Ok(()) });
    assert_eq!(guest.read("log"), "freeze 0\nthaw 2\n");
    assert_eq!(guest.ok("backup list repository --guests")[0]["consistency"], "frozen");
    assert_eq!(guest.ok("backup definition web1 --from repository")["xml"], guest.read("domain.xml"));

    std::fs::write(guest.dir.join("no-agent"), "").expect("a file");
    guest.cluster.ok(&["volume", "rename", "data", "other"]);
    assert!(run().stderr.contains("its volume data was renamed or deleted"));
    let listed = guest.ok("backup list repository --guests");
    let states = [0, 1, 2].map(|number| listed[number]["consistency"].as_str());
    assert_eq!(states, [Some("frozen"), Some("crash-consistent"), None], "the last complete one stays: {listed}");
    assert!(guest.cluster.run(&["health"]).stdout.contains("disk vdb of guest web1 is not in the guest's backup"));
    guest.ok("backup schedule set web --freeze required");
    assert!(run().stderr.contains("no guest agent"));

    let _client = guest.cluster.guest("sys").await;
    std::fs::write(guest.dir.join("state"), "shut off (unknown)").expect("a file");
    guest.ok("backup schedule set web --freeze if-possible");
    eventually("a guest that runs elsewhere is reported", || match run() {
        done if done.stderr.contains("backed up, but guest web1 was neither frozen nor stored") => Ok(()),
        done => Err(format!("{done:?}")),
    });
}

#[test]
fn a_guest_is_thawed_however_its_backup_ends() {
    let guest = Guest::new();
    for signal in ["INT", "TERM", "HUP", "KILL"] {
        std::fs::write(guest.dir.join("log"), "").expect("a file");
        std::fs::write(guest.dir.join("hold"), "").expect("a file");
        let mut backup = guest.command(BACK_UP).process_group(0).stderr(Stdio::null()).spawn().expect("it starts");
        guest.wait_for_log("freeze");
        // A terminal signals the whole process group.
        let kill = format!("kill -s {signal} -- -{}", backup.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().expect("a shell").success());
        std::fs::remove_file(guest.dir.join("hold")).expect("a file");
        backup.wait().expect("it ends");
        assert!(signal == "KILL" || guest.read("log").contains("thaw"), "{signal}: it waits for the thaw");
        guest.wait_for_log("thaw");
    }
}

#[test]
fn a_guest_is_thawed_after_its_daemon_was_killed_together_with_the_holder() {
    let mut guest = Guest::new();
    let dir = guest.dir.clone();
    let create = |file: &str| std::fs::write(dir.join(file), "").expect("a file");
    create("foreign");
    assert!(guest.run(BACK_UP).stderr.contains("already frozen"));
    assert_eq!((guest.freeze_records(), guest.read("log").as_str()), (0, ""), "the freeze is another program's");
    std::fs::remove_file(dir.join("foreign")).expect("a file");

    create("hold");
    guest.ok("backup schedule set web --guest web1 --to repository --every 1d");
    guest.wait_for_log("freeze");
    guest.cluster.kill();
    guest.kill_holder();
    // Later attempts of the schedule neither freeze nor thaw.
    create("no-agent");
    create("no-thaw");
    let mut stop_post = Command::new(program());
    stop_post.args(["virt", "thaw-abandoned"]).arg(guest.cluster.home());
    stop_post.env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").unwrap_or_default()));
    eventually("the unit's command fails to thaw the guest", || match outcome(&mut stop_post) {
        failed if failed.stderr.contains("frozen: web1") => Ok(()),
        other => Err(format!("{other:?}")),
    });

    guest.cluster.start();
    let reports = |is_frozen: bool| {
        eventually(&format!("health reports a frozen guest: {is_frozen}"), || {
            let health = guest.cluster.run(&["health"]).stdout;
            let is_reported = health.contains("GUEST_FROZEN") && health.contains("`virsh domfsthaw web1`");
            let is_settled = guest.freeze_records() <= usize::from(is_frozen);
            if is_settled && is_reported == is_frozen { Ok(()) } else { Err(health) }
        });
    };
    reports(true);
    std::fs::remove_file(dir.join("no-thaw")).expect("a file");
    reports(false);
    assert_eq!(guest.read("log").matches("thaw").count(), 1);
}

mod soak {
    use super::{PermissionsExt, Value, eventually};
    use std::path::{Path, PathBuf};
    use xsan_tests::Hosts;

    /// The host has the guest if the file `state` exists. A freeze lasts while `hold` exists.
    const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
[ -e state ] || { echo "error: failed to get domain 'web1'" >&2; exit 1; }
case $1 in
  domstate) cat state ;;
  dumpxml) cat domain.xml ;;
  domfsfreeze)
    echo "$PPID" >holder
    echo freeze >>log
    while [ -e hold ]; do sleep 0.05; done
    echo 'Froze 2 filesystem(s)' ;;
  domfsthaw)
    grep -q running state || { echo 'error: domain is not running' >&2; exit 1; }
    echo thaw >>log
    echo 'Thawed 2 filesystem(s)' ;;
esac
"#;

    fn folder(hosts: &Hosts, node: usize) -> PathBuf {
        hosts.dir(node).with_extension("libvirt")
    }

    fn restart(hosts: &mut Hosts, node: usize) {
        let path = format!("{}:{}", folder(hosts, node).display(), std::env::var("PATH").unwrap_or_default());
        hosts.restart_with(node, "PATH", Path::new(&path));
    }

    fn write(hosts: &Hosts, node: usize, file: &str, text: &str) {
        std::fs::write(folder(hosts, node).join(file), text).expect("written");
    }

    fn read(hosts: &Hosts, node: usize, file: &str) -> String {
        std::fs::read_to_string(folder(hosts, node).join(file)).unwrap_or_default()
    }

    fn wait_for_log(hosts: &Hosts, node: usize, expected: &str) {
        eventually(expected, || match read(hosts, node, "log") {
            log if log.starts_with(expected) => Ok(()),
            log => Err(log),
        });
    }

    #[test]
    fn a_schedule_follows_its_guest_between_hosts() {
        let mut hosts = Hosts::started(3);
        hosts.stop();
        for node in 1..=3 {
            std::fs::create_dir(folder(&hosts, node)).expect("a folder");
            write(&hosts, node, "virsh", VIRSH);
            std::fs::set_permissions(folder(&hosts, node).join("virsh"), PermissionsExt::from_mode(0o755))
                .expect("set");
            restart(&mut hosts, node);
        }
        hosts.wait_until_whole(1);
        for volume in ["sys", "data"] {
            hosts.ok(1, &["volume", "create", volume, "--size", "8MiB"]);
        }
        for node in [2, 3] {
            let disks = [("sys", "vda"), ("data", "vdb")].map(|(volume, target)| {
                hosts.ok(node, &["virt", "xml", volume, "--target", target])["xml"].as_str().expect("XML").to_owned()
            });
            let xml = format!("<domain><name>web1</name><devices>{}</devices></domain>", disks.concat());
            write(&hosts, node, "domain.xml", &xml);
        }
        write(&hosts, 2, "state", "running (booted)");
        write(&hosts, 3, "state", "shut off (unknown)");
        let place = hosts.dir(1).with_file_name("nas").display().to_string();
        std::fs::create_dir(&place).expect("a folder");
        let run = |hosts: &Hosts| hosts.run(1, &["backup", "schedule", "run", "web", "--wait"]);
        let newest = |hosts: &Hosts| -> (Value, Value) {
            let listed = hosts.ok(1, &["backup", "list", &place, "--guests"]);
            let consistency = listed.as_array().and_then(|all| all.last()).expect("a backup")["consistency"].clone();
            (consistency, hosts.ok(1, &["backup", "definition", "web1", "--from", &place])["xml"].clone())
        };
        let backs_up = |hosts: &Hosts, consistency: &str, node| {
            let done = run(hosts);
            assert_eq!(done.code, 0, "{done:?}");
            assert_eq!(newest(hosts), (Value::from(consistency), Value::from(read(hosts, node, "domain.xml"))));
        };
        let set = "backup schedule set web --guest web1 --node n1 --time-zone CET --every 1d --keep 2 --to";
        hosts.ok(1, &[set.split(' ').collect(), vec![place.as_str()]].concat());
        backs_up(&hosts, "frozen", 2);
        assert_eq!(read(&hosts, 3, "log"), "");

        write(&hosts, 2, "state", "shut off (migrated)");
        write(&hosts, 3, "state", "running (migrated)");
        backs_up(&hosts, "frozen", 3);
        assert_eq!(read(&hosts, 3, "log"), "freeze\nthaw\n");

        // It migrates while it is frozen.
        write(&hosts, 3, "hold", "");
        hosts.ok(1, &["backup", "schedule", "run", "web"]);
        wait_for_log(&hosts, 3, "freeze\nthaw\nfreeze\n");
        write(&hosts, 3, "state", "shut off (migrated)");
        write(&hosts, 2, "state", "running (migrated)");
        std::fs::remove_file(folder(&hosts, 3).join("hold")).expect("a file");
        let reports = |hosts: &Hosts, text: &str| {
            eventually(text, || match hosts.run(1, &["health"]).stdout {
                health if health.contains(text) => Ok(()),
                health => Err(health),
            });
        };
        reports(&hosts, "`virsh domfsthaw web1` on its new host");

        // Its host's daemon is killed together with the holder. The volumes are backed up anyway.
        write(&hosts, 2, "log", "");
        write(&hosts, 2, "hold", "");
        hosts.ok(1, &["backup", "schedule", "run", "web"]);
        wait_for_log(&hosts, 2, "freeze\n");
        hosts.kill(2);
        let kill = format!("kill -s KILL -- -{}", read(&hosts, 2, "holder").trim());
        assert!(std::process::Command::new("sh").args(["-c", &kill]).status().expect("a shell").success());
        std::fs::remove_file(folder(&hosts, 2).join("hold")).expect("a file");
        restart(&mut hosts, 2);
        wait_for_log(&hosts, 2, "freeze\nthaw\n");
        reports(&hosts, "the volumes were backed up, but the daemon or the hypervisor did not respond");
        hosts.wait_for_state(1, 2, "up");
        backs_up(&hosts, "frozen", 2);
    }
}
