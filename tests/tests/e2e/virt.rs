//! Volumes as disks of libvirt's guests. libvirt itself is not on every machine: a program in the place of `virsh` has one guest, which
//! is off, and keeps the disks that it is given.

use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Hosts, Outcome, eventually};

const VIRSH: &str = r#"#!/bin/sh
disks=${0%/*}/disks state=${0%/*}/state
case $1 in
  list) echo web1 ;;
  domstate) cat "$state" ;;
  resume) echo running >"$state" ;;
  qemu-monitor-command) grep -q 'I/O' "$state" && echo '{"return":{"status":"io-error"}}' || echo '{"return":{"status":"paused"}}' ;;
  event) exec tail -n +1 -s 0.1 -f "${0%/*}/events" --pid="$PPID" ;;
  dumpxml)
    if [ "$3" != web1 ]; then echo "error: failed to get domain '$3'" >&2; exit 1; fi
    echo '<domain><devices>'; cat "$disks"; echo '</devices></domain>' ;;
  attach-device) { tr -d '\n'; echo; } >>"$disks" ;;
  detach-device) grep -vF "$(cat)" "$disks" >"$disks.new"; mv "$disks.new" "$disks" ;;
  *) echo "error: unknown command: '$1'" >&2; exit 1 ;;
esac
"#;

/// Disks that are not volumes, one on each line.
const OTHER_DISKS: &str = "<disk type='file'><source file='/srv/system.img'/><target dev='vda'/></disk>
<disk type='network'><source protocol='nbd' name='data1'><host socket='/nowhere/nbd.sock'/></source><target dev='sda'/></disk>
";

fn with_virsh(cluster: &Cluster) -> PathBuf {
    let folder = cluster.home().join("bin");
    std::fs::create_dir_all(&folder).expect("a folder");
    let program = folder.join("virsh");
    std::fs::write(&program, VIRSH).expect("a program");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("one that runs");
    std::fs::write(folder.join("disks"), OTHER_DISKS).expect("its disks");
    std::fs::write(folder.join("state"), "shut off\n").expect("it is off");
    std::fs::write(folder.join("events"), "").expect("nothing has happened");
    folder
}

fn path_with(programs: &Path) -> String {
    format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default())
}

/// `xsan virt …` where programs are looked for in `path`.
fn command(cluster: &Cluster, path: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(["--output", "json", "virt"]).args(arguments);
    command.env("XSAN_ADMIN", cluster.home().join("admin.sock")).env("PATH", path);
    command
}

fn virt(cluster: &Cluster, path: &str, arguments: &[&str]) -> Outcome {
    outcome(&mut command(cluster, path, arguments))
}

#[test]
fn a_guest_gets_a_volume_as_a_disk_and_gives_it_back() {
    let cluster = Cluster::started();
    let programs = with_virsh(&cluster);
    let path = path_with(&programs);
    let ask = |arguments: &[&str]| virt(&cluster, &path, arguments);
    cluster.create_volume("data1", "64MiB");
    assert_eq!(ask(&["list", "--disks"]).json(), json!([]));

    let attached = ask(&["attach", "web1", "data1"]).json();
    let xml = attached["xml"].as_str().expect("what libvirt was given");
    assert!(xml.contains("<reconnect delay='300'/>") && xml.contains("nbd.sock'"), "{xml}");
    let disk = json!([{ "domain": "web1", "volume": "data1", "target": "vdb", "now": false, "config": true, "state": "shut off", "missing": false }]);
    assert_eq!(ask(&["list", "--disks"]).json(), disk);

    let code = |arguments: &[&str]| ask(arguments).code;
    assert_eq!(code(&["attach", "web1", "data1"]), 5, "two disks with the same data");
    assert_eq!((code(&["attach", "web2", "data1"]), code(&["attach", "web1", "data2"])), (4, 4));
    assert_eq!(ask(&["list", "--disks"]).json(), disk, "what was refused has changed nothing");

    assert_eq!(ask(&["resize", "web1", "data1", "--size", "128MiB"]).code, 0);
    assert_eq!(cluster.ok(&["volume", "stat", "data1"])["size"], Value::from(128 << 20));
    cluster.ok(&["volume", "delete", "data1", "--yes"]);
    let listed = ask(&["list", "--disks"]).json();
    assert!(listed[0]["volume"] == "data1" && listed[0]["missing"] == true && listed[1].is_null(), "{listed}");
    cluster.create_volume("data1", "64MiB");
    assert_eq!(ask(&["list", "--disks"]).json()[0]["missing"], false);
    assert_eq!((code(&["detach", "web1", "data1"]), code(&["detach", "web1", "data1"])), (0, 4));
    assert_eq!(ask(&["list", "--disks"]).json(), json!([]));
}

#[test]
fn a_host_without_libvirt_is_told_what_to_install() {
    let cluster = Cluster::started();
    let refused = virt(&cluster, "/nowhere", &["list", "--disks"]);
    assert_eq!(refused.code, 4, "{refused:?}");
    assert!(refused.stderr.contains("libvirt-clients"), "{refused:?}");
}

#[test]
fn guests_that_were_paused_when_their_disk_was_offline_go_on() {
    let cluster = Cluster::started();
    let programs = with_virsh(&cluster);
    let (path, state) = (path_with(&programs), programs.join("state"));
    let pause = |reason: &str| std::fs::write(&state, format!("paused ({reason})\n")).expect("paused");
    cluster.create_volume("data1", "64MiB");
    assert_eq!(virt(&cluster, &path, &["attach", "web1", "data1"]).code, 0);

    pause("user");
    assert_eq!(virt(&cluster, &path, &["resume"]).stdout, "", "somebody wanted it so");
    pause("I/O error");
    assert_eq!(virt(&cluster, &path, &["resume"]).json(), json!({ "domain": "web1" }));

    let mut following =
        command(&cluster, &path, &["resume", "--follow"]).stdout(Stdio::piped()).spawn().expect("a process");
    let mut lines = BufReader::new(following.stdout.take().expect("its output")).lines();
    for _ in 0..2 {
        pause("I/O error");
        let event = OpenOptions::new().append(true).open(programs.join("events"));
        writeln!(event.expect("a file"), "event 'lifecycle' for domain 'web1': Suspended I/O Error").expect("told");
        eventually("the guest goes on", || match std::fs::read_to_string(&state) {
            Ok(state) if state == "running\n" => Ok(()),
            state => Err(format!("{state:?}")),
        });
    }
    assert_eq!(lines.next().expect("a line").expect("text"), r#"{"domain":"web1"}"#);
    following.kill().and_then(|()| following.wait()).expect("it has ended");
}

/// Runs the shipped hook as libvirt does, for a guest with these disks.
fn hook(programs: &Path, operation: &str, disks: &str) -> Outcome {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/libvirt-hook");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", r#"printf %s "$1" | "$0" web1 "$2" begin -"#]).arg(script);
    command.args([&format!("<domain><devices>{disks}</devices></domain>"), operation]);
    let outcome = outcome(command.env_clear().env("PATH", programs));
    assert_eq!(outcome.stdout, "", "libvirt would use it as the guest's definition");
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hook_prepares_a_migration_and_never_affects_other_guests() {
    let mut hosts = Hosts::started(3);
    let programs = hosts.dir(2).join("bin");
    std::fs::create_dir(&programs).expect("a folder");
    assert_eq!(hook(&programs, "migrate", OTHER_DISKS).code, 0, "the hook outlives a removed package");
    std::os::unix::fs::symlink(program(), programs.join("xsan")).expect("a link");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut source = hosts.connect(1, "vm1").await.expect("the guest's disk");
    source.write(0, &[1; 4096], 0).await.expect("a write");
    let element = || hosts.run(2, &["virt", "xml", "vm1"]);
    eventually("the destination knows the volume", || (element().code == 0).then_some(()).ok_or("not yet".into()));
    let disks = format!("{OTHER_DISKS}{}", element().json()["xml"].as_str().expect("an element"));

    assert_eq!(hook(&programs, "prepare", &disks).code, 0);
    assert!(hosts.connect(2, "vm1").await.is_err(), "a second start of the guest gets no standby");
    assert_eq!(hook(&programs, "migrate", &disks).code, 0);
    let mut destination = hosts.connect(2, "vm1").await.expect("on standby");
    assert_eq!(destination.read(0, 4096).await.expect("a read"), [1; 4096]);
    destination.disconnect().await.expect("the migration is cancelled");
    let released = hook(&programs, "release", &format!("{disks}{}", disks.replace("'vm1'", "'vm1@missing'")));
    assert!(released.code == 0 && released.stderr.is_empty(), "{released:?}");
    assert!(hosts.connect(2, "vm1").await.is_err(), "the permission ends with the migration");
    source.write(0, &[2; 4096], 0).await.expect("the guest keeps its disk");

    hosts.kill(2);
    assert_eq!(hook(&programs, "release", &disks).code, 0, "a guest stops without the daemon");
    let cancelled = hook(&programs, "migrate", &disks);
    assert!(cancelled.code != 0 && cancelled.stderr.contains("cannot prepare volume vm1"), "{cancelled:?}");
    assert_eq!((hook(&programs, "migrate", OTHER_DISKS).code, hook(&programs, "reconnect", &disks).code), (0, 0));
}

#[test]
fn a_virtio_disk_limits_its_queues_and_is_not_attached_a_second_time() {
    let cluster = Cluster::started();
    cluster.create_volume("data1", "64MiB");
    let element = cluster.ok(&["virt", "xml", "data1", "--virtio"]);
    assert!(element["xml"].as_str().is_some_and(|xml| xml.contains(" queues='16'")), "{element}");

    let threaded = cluster.ok(&["virt", "xml", "data1", "--iothread", "2"]);
    assert!(threaded["xml"].as_str().is_some_and(|xml| xml.contains("<driver name='qemu' iothread='2' ")));

    let large = ["virt", "xml", "data1", "--sector-size", "4096"];
    assert!(cluster.ok(&large)["xml"].as_str().is_some_and(|xml| xml.contains("logical_block_size='4096'")));
    assert_eq!(cluster.run(&[&large[..], &["--virtio"]].concat()).code, 2);

    let programs = with_virsh(&cluster);
    std::fs::write(programs.join("disks"), element["xml"].as_str().expect("text")).expect("the guest's disk");
    let refused = virt(&cluster, &path_with(&programs), &["attach", "web1", "data1"]);
    assert!(refused.code == 5 && refused.stderr.contains("virtio disk vda of guest web1"), "{refused:?}");
}

#[test]
fn virtio_disks_are_managed_like_nbd_disks_and_follow_the_name() {
    let cluster = Cluster::started();
    let programs = with_virsh(&cluster);
    let path = path_with(&programs);
    let ask = |arguments: &[&str]| virt(&cluster, &path, arguments);
    cluster.create_volume("vm1", "64MiB");
    let attach = ["attach", "web1", "vm1", "--virtio"];
    let refused = ask(&attach);
    assert!(refused.code == 2 && refused.stderr.contains("needs shared memory"), "{refused:?}");
    let memory = "<memoryBacking><access mode='shared'/></memoryBacking>\n";
    std::fs::write(programs.join("disks"), memory).expect("a definition");
    let refused = ask(&attach);
    assert!(refused.code == 2 && refused.stderr.contains("in a memfd"), "{refused:?}");
    let memory = memory.replace("<access", "<source type='memfd'/><access");
    std::fs::write(programs.join("disks"), memory).expect("a definition");
    assert!(ask(&attach).json()["xml"].as_str().is_some_and(|xml| xml.contains("/virtio/by-name/vm1'")));
    let disk = ask(&["list", "--disks"]).json()[0].clone();
    assert!(disk["volume"] == "vm1" && disk["virtio"] == true, "{disk}");
    assert_eq!(ask(&["resize", "web1", "vm1", "--size", "128MiB"]).json()["size"], 128 << 20);

    cluster.ok(&["volume", "rename", "vm1", "broken"]);
    assert_eq!(ask(&["list", "--disks"]).json()[0]["missing"], true);
    cluster.create_volume("vm1", "64MiB");
    let sockets = cluster.dir().join("virtio");
    eventually("the name leads to the new volume", || match std::fs::read_link(sockets.join("by-name/vm1")) {
        Ok(target) if target == Path::new("../v2") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(ask(&["list", "--disks"]).json()[0]["missing"], false);
    assert_eq!(ask(&["detach", "web1", "vm1"]).code, 0);
    assert_eq!(ask(&["list", "--disks"]).json(), json!([]));

    // As earlier releases printed it.
    let by_id = format!("<disk type='vhostuser'><source path='{}/v1'/><target dev='vda'/></disk>\n", sockets.display());
    std::fs::write(programs.join("disks"), by_id).expect("a definition");
    let disk = ask(&["list", "--disks"]).json()[0].clone();
    assert!(disk["volume"] == "broken" && disk["by_id"] == true, "{disk}");
    assert_eq!(ask(&["detach", "web1", "broken"]).code, 0);
    assert_eq!(ask(&["list", "--disks"]).json(), json!([]));
}
