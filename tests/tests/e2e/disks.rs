//! Data disks keep their data when their host is reinstalled or they are moved, and older copies are recognized
//! (docs/design/disks.md#moved-and-replaced-disks).

use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::Outcome;
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::{Hosts, Ledger, Random, eventually};

const DISK_BYTES: u64 = 256 << 20;

/// Three nodes at 2+1, and a volume that `server` serves.
async fn cluster(server: usize, random: &mut Random) -> (Hosts, Shared) {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "17MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(16 << 20)));
    write_some(hosts.dir(2), "vm1", &ledger, random, 4, 16 << 20).await;
    // The handover seals everything.
    hosts.ok(server, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    (hosts, ledger)
}

async fn read_back(hosts: &Hosts, node: usize, ledger: &Shared, when: &str) {
    let mut guest = hosts.connect(node, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, ledger, when).await;
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// A place outside of all node directories.
fn shelf(hosts: &Hosts, name: &str) -> PathBuf {
    hosts.dir(1).with_file_name(name)
}

fn blank(hosts: &Hosts, name: &str) -> PathBuf {
    let path = shelf(hosts, name);
    std::fs::File::create(&path).and_then(|file| file.set_len(DISK_BYTES)).expect("a blank file");
    path
}

fn rename(from: &Path, to: &Path) {
    std::fs::rename(from, to).expect("renamed");
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-r", "--sparse=always"]).arg(from).arg(to).status();
    assert!(copied.is_ok_and(|status| status.success()), "{from:?} is copied");
}

fn devices(hosts: &Hosts, node: usize) -> Vec<Value> {
    hosts.ok(1, &["node", "show", &format!("n{node}")])["devices"].as_array().cloned().unwrap_or_default()
}

/// Restarts a node without its disk, and returns where that is.
fn unplug(hosts: &mut Hosts, node: usize) -> PathBuf {
    let disk = shelf(hosts, &format!("unplugged{node}.img"));
    hosts.kill(node);
    rename(&hosts.dir(node).join("device.img"), &disk);
    hosts.restart(node);
    // A path that cannot be opened has this code too, but names no device.
    hosts.wait_for_problem(1, "DEVICE_MISSING", &[&format!(r#""subject":"n{node}""#), r#""devices":[""#]);
    disk
}

fn assert_refused(outcome: &Outcome, words: &str) {
    assert!(outcome.code != 0 && outcome.stderr.contains(words), "no {words:?} in {outcome:?}");
    assert!(!outcome.stderr.contains("dd if") && !outcome.stderr.contains("wipe the start"), "{outcome:?}");
}

/// A newly installed host.
struct Installation {
    /// The arguments of `cluster init` and `node join` that describe it.
    place: Vec<String>,
    token: String,
}

impl Installation {
    /// Kills n3 and deletes its directory, keeping its first disk as `first.img`. The new host has its address, and is `node`.
    fn after_loss_of_n3(hosts: &mut Hosts, node: usize) -> Self {
        let (listen, dir, name) = (hosts.setting(3, "listen"), hosts.dir(node), format!("n{node}"));
        hosts.kill(3);
        if hosts.dir(3).join("device.img").exists() {
            rename(&hosts.dir(3).join("device.img"), &shelf(hosts, "first.img"));
        }
        std::fs::remove_dir_all(hosts.dir(3)).expect("deleted");
        hosts.wait_for_state(1, 3, "down");
        let place = ["--dir", text(&dir), "--name", &name, "--host", "localhost", "--no-start"];
        let place = place.into_iter().chain(["--listen", &listen, "--address", &listen]).map(Into::into).collect();
        Self { place, token: hosts.ok(1, &["cluster", "token"])["token"].as_str().expect("a token").to_owned() }
    }

    fn run(&self, hosts: &Hosts, command: &[&str], disks: &[&Path]) -> Outcome {
        let mut arguments = command.to_vec();
        arguments.extend(self.place.iter().map(String::as_str));
        arguments.extend(disks.iter().flat_map(|disk| ["--device", text(disk)]));
        hosts.run(1, &arguments)
    }

    fn join(&self, hosts: &Hosts, options: &[&str], disks: &[&Path]) -> Outcome {
        let peer = hosts.setting(1, "address");
        let join = ["node", "join", &self.token, "--peer", &peer];
        self.run(hosts, &[&join[..], options].concat(), disks)
    }

    /// Without consent to a loss: the cluster may first have to check its volumes.
    fn replace(&self, hosts: &mut Hosts, disks: &[&Path]) {
        eventually("the host is admitted", || match self.join(hosts, &["--replace"], disks) {
            joined if joined.code == 0 => Ok(()),
            refused => Err(refused.stderr),
        });
        hosts.restart(3);
    }
}

#[test]
fn a_new_disk_that_misses_the_first_start_of_its_host_is_registered_when_it_appears() {
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    let (host, disk) = (Installation::after_loss_of_n3(&mut hosts, 4), blank(&hosts, "new.img"));
    let joined = host.join(&hosts, &[], &[&disk]);
    assert_eq!(joined.code, 0, "{joined:?}");
    rename(&disk, &shelf(&hosts, "absent.img"));
    hosts.restart(4);
    hosts.wait_for_problem(1, "DEVICE_MISSING", &["new.img"]);
    rename(&shelf(&hosts, "absent.img"), &disk);
    eventually("the device is registered", || match devices(&hosts, 4).len() {
        1 => Ok(()),
        count => Err(format!("{count} devices")),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinstalled_host_keeps_its_disks_and_copies_only_what_it_missed() {
    let mut random = Random::of_test();
    let (mut hosts, ledger) = cluster(1, &mut random).await;
    let before = devices(&hosts, 3).remove(0);
    let (host, first) = (Installation::after_loss_of_n3(&mut hosts, 3), shelf(&hosts, "first.img"));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 1, 256 << 10).await;

    assert_refused(&host.run(&hosts, &["cluster", "init"], &[&first]), "xsan cluster recover");
    assert_refused(&host.join(&hosts, &["--replace"], &[]), "--device-size");
    host.replace(&mut hosts, &[&first]);
    hosts.wait_until_whole(1);
    let after = devices(&hosts, 3).remove(0);
    let (held, written) =
        (before["used"].as_u64().expect("bytes"), after["io"]["write_bytes"].as_u64().expect("bytes"));
    assert!(after["id"] == before["id"] && written < held / 2, "{before} has become {after}");

    // Once more, when only one of two disks is intact.
    let second = blank(&hosts, "second.img");
    hosts.ok(3, &["device", "add", text(&second)]);
    let host = Installation::after_loss_of_n3(&mut hosts, 3);
    let third = blank(&hosts, "third.img");
    host.replace(&mut hosts, &[&third, &first]);
    hosts.wait_until_whole(1);
    hosts.kill(2);
    read_back(&hosts, 1, &ledger, "from the reinstalled host").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_disk_is_adopted_and_failure_domains_are_restored() {
    let (mut hosts, ledger) = cluster(1, &mut Random::of_test()).await;
    let (id, moved) = (devices(&hosts, 3)[0]["id"].clone(), shelf(&hosts, "moved.img"));
    copy(&hosts.dir(3).join("device.img"), &moved);
    assert_refused(&hosts.run(1, &["device", "add", text(&moved)]), "of node n3");

    // The copy moves, so that its former node still has a disk to be refused.
    hosts.kill(3);
    copy(&hosts.dir(3).join("device.img"), &moved);
    hosts.wait_for_state(1, 3, "down");
    assert_eq!(hosts.ok(1, &["device", "add", text(&moved)])["device"], id);
    hosts.restart(3);
    hosts.wait_for_state(1, 3, "up");
    hosts.wait_for_problem(1, "FAILURE_DOMAIN_SHARED", &[]);
    assert_ne!(hosts.status(1)["pools"][0]["survives"], 1, "n1 has two shards of every segment");
    eventually("n3 has closed its disk", || {
        match hosts.run(3, &["device", "add", text(&hosts.dir(3).join("device.img"))]) {
            refused if refused.stderr.contains("of node n1") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    hosts.ok(3, &["device", "add", text(&blank(&hosts, "new.img"))]);
    eventually("the pool survives a host again", || match hosts.status(1) {
        status if status["pools"][0]["survives"] == 1 && !status.to_string().contains("FAILURE_DOMAIN_SHARED") => {
            Ok(())
        }
        status => Err(status["problems"].to_string()),
    });
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.kill(1);
    read_back(&hosts, 2, &ledger, "without the host that adopted the disk").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_host_brings_the_disk_of_a_lost_one() {
    let (mut hosts, ledger) = cluster(1, &mut Random::of_test()).await;
    let id = devices(&hosts, 3)[0]["id"].clone();
    let host = Installation::after_loss_of_n3(&mut hosts, 4);
    let joined = host.join(&hosts, &[], &[&shelf(&hosts, "first.img")]);
    assert_eq!(joined.code, 0, "{joined:?}");
    hosts.restart(4);
    hosts.wait_for_state(1, 4, "up");
    hosts.ok(1, &["node", "remove", "n3", "--yes"]);
    hosts.wait_until_whole(1);
    assert_eq!(devices(&hosts, 4)[0]["id"], id);
    unplug(&mut hosts, 2);
    read_back(&hosts, 1, &ledger, "from the disk in the new host").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blank_disk_does_not_replace_a_needed_one_and_the_old_disk_is_not_mistaken_for_it() {
    let (mut hosts, ledger) = cluster(1, &mut Random::of_test()).await;
    let unplugged = unplug(&mut hosts, 2);
    let host = Installation::after_loss_of_n3(&mut hosts, 3);
    let (old, new) = (shelf(&hosts, "first.img"), blank(&hosts, "new.img"));
    let refused = host.join(&hosts, &["--replace"], &[&new]);
    assert_eq!(refused.error_code(), "would_lose_data", "{refused:?}");
    assert_refused(&refused, "vm1");
    assert_refused(&refused, "--accept-data-loss");
    assert_eq!(hosts.state(1, 3), "down", "nothing was changed");

    hosts.ok(2, &["device", "add", text(&unplugged)]);
    host.replace(&mut hosts, &[&new]);
    hosts.wait_until_whole(1);
    assert_refused(&hosts.run(3, &["device", "add", text(&old)]), "do not wipe the disk");
    hosts.kill(3);
    let aside = shelf(&hosts, "aside.img");
    rename(&new, &aside);
    rename(&old, &new);
    hosts.restart(3);
    hosts.wait_for_problem(1, "DEVICE_MISSING", &["an older copy"]);

    hosts.ok(3, &["device", "add", text(&aside)]);
    hosts.wait_until_whole(1);
    hosts.kill(2);
    read_back(&hosts, 1, &ledger, "from the new disk").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_was_replaced_with_consent_gives_its_data_back_when_it_turns_up() {
    let (mut hosts, ledger) = cluster(1, &mut Random::of_test()).await;
    unplug(&mut hosts, 2);
    let host = Installation::after_loss_of_n3(&mut hosts, 3);
    let new = blank(&hosts, "new.img");
    let joined = host.join(&hosts, &["--replace", "--accept-data-loss"], &[&new]);
    assert_eq!(joined.code, 0, "{joined:?}");
    hosts.restart(3);
    hosts.wait_for_state(1, 3, "up");

    hosts.kill(3);
    rename(&new, &shelf(&hosts, "aside.img"));
    hosts.restart(3);
    hosts.ok(3, &["device", "add", text(&shelf(&hosts, "first.img")), "--accept-data-loss"]);
    read_back(&hosts, 1, &ledger, "from the old disk").await;
}

/// The stamp of a disk (docs/format/stamp.md).
fn stamp_of(disk: &Path) -> u64 {
    let mut value = [0; 8];
    let read = std::fs::File::open(disk)
        .and_then(|file| std::os::unix::fs::FileExt::read_exact_at(&file, &mut value, (32 << 10) + 32));
    read.expect("a disk");
    u64::from_le_bytes(value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_restored_with_its_index_is_refused_and_accepting_it_marks_volumes_suspect() {
    let mut random = Random::of_test();
    let (mut hosts, ledger) = cluster(3, &mut random).await;
    let id = devices(&hosts, 3)[0]["id"].as_str().expect("an id").to_owned();
    let (disk, index) = (hosts.dir(3).join("device.img"), hosts.dir(3).join(format!("index-{id}")));
    let (disk_image, index_image) = (shelf(&hosts, "disk-image"), shelf(&hosts, "index-image"));
    // A guest keeps the volume, and with it a journal member, on n3.
    let mut guest = hosts.connect(3, "vm1").await.expect("the volume is served");
    hosts.signal(3, "STOP");
    copy(&disk, &disk_image);
    copy(&index, &index_image);
    hosts.signal(3, "CONT");
    write_some(hosts.dir(3), "vm1", &ledger, &mut random, 1, 256 << 10).await;
    guest.flush().await.expect("a flush");
    eventually("the metadata has a newer stamp", || {
        let log = hosts.ok(1, &["debug", "meta", text(&hosts.dir(1).join("meta"))]).to_string();
        let stamp = stamp_of(&disk);
        if stamp > stamp_of(&disk_image) && log.contains(&format!("{id}: {stamp}")) {
            Ok(())
        } else {
            Err(format!("{stamp}"))
        }
    });

    // Without the disk of n2 no takeover can replace the journal set.
    hosts.kill(3);
    let unplugged = unplug(&mut hosts, 2);
    std::fs::remove_dir_all(&index).expect("deleted");
    rename(&disk_image, &disk);
    rename(&index_image, &index);
    // Opening the copy must not make it look newer.
    for _ in 0..2 {
        hosts.restart(3);
        hosts.wait_for_problem(1, "DEVICE_MISSING", &["an older copy"]);
        hosts.kill(3);
    }
    hosts.restart(3);
    hosts.wait_for_problem(1, "DEVICE_MISSING", &["an older copy"]);
    let refused = hosts.run(3, &["device", "add", text(&disk)]);
    assert_refused(&refused, "vm1");
    assert_refused(&refused, "--accept-data-loss");

    hosts.ok(3, &["device", "add", text(&disk), "--accept-data-loss"]);
    hosts.ok(2, &["device", "add", text(&unplugged)]);
    hosts.wait_for_problem(1, "VOLUME_SUSPECT", &["vm1"]);
    hosts.ok(1, &["volume", "attach", "vm1"]);
    hosts.ok(1, &["volume", "clear-suspect", "vm1"]);
    hosts.wait_until_whole(1);
    hosts.kill(2);
    read_back(&hosts, 1, &ledger, "with the copy, brought up to date").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_image_from_just_before_a_crash_reverts_no_flushed_write() {
    let (mut hosts, _) = cluster(3, &mut Random::of_test()).await;
    let (dir, image) = (hosts.dir(3), shelf(&hosts, "host-image"));
    let mut guest = hosts.connect(3, "vm1").await.expect("the volume is served");
    guest.write(0, &[1; 4096], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    let mut peer = 0;
    eventually("one other host has a journal member", || {
        let nodes = hosts.ok(1, &["node", "list"]);
        let peers: Vec<usize> = (1..=2).filter(|node| nodes[node - 1]["members"] == 1).collect();
        peer = *peers.first().unwrap_or(&0);
        if peers.len() == 1 { Ok(()) } else { Err(format!("{peers:?}")) }
    });
    hosts.signal(3, "STOP");
    copy(&dir, &image);
    hosts.signal(3, "CONT");
    guest.write(0, &[2; 4096], 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    hosts.kill_at_once();
    // Over the files, so that the directory never ceases to exist.
    copy(&image.join("."), &dir);
    hosts.restart(3);
    hosts.restart(3 - peer);

    let read = async |hosts: &Hosts| hosts.connect(3 - peer, "vm1").await.ok()?.read(0, 4096).await.ok();
    // Without the other member the volume must not open, unless a failover had already copied the journal.
    if let Ok(Some(block)) = tokio::time::timeout(std::time::Duration::from_secs(8), read(&hosts)).await {
        assert!(block == [2; 4096], "a flushed write has reverted");
    }
    hosts.restart(peer);
    let mut block = None;
    for _ in 0..3 {
        block = if block.is_none() { read(&hosts).await } else { block };
    }
    assert!(block.expect("the volume is served") == [2; 4096], "a flushed write has reverted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_restored_with_its_whole_host_is_refused_also_after_a_reinstall() {
    let mut random = Random::of_test();
    let (mut hosts, ledger) = cluster(1, &mut random).await;
    let (dir, image) = (hosts.dir(3), shelf(&hosts, "host-image"));
    hosts.kill(3);
    copy(&dir, &image);
    hosts.restart(3);
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 1, 1 << 20).await;
    hosts.wait_until_whole(1);
    hosts.signal(3, "TERM");
    hosts.reap(3);
    std::fs::remove_dir_all(&dir).expect("deleted");
    rename(&image, &dir);
    eventually("the restored host refuses its disk", || {
        // Its replica of the metadata is older too, and the daemon may end to have it replaced.
        if !hosts.runs(3) {
            hosts.restart(3);
        }
        let health = hosts.run(1, &["health"]).stdout;
        if health.contains("an older copy") { Ok(()) } else { Err(health) }
    });

    let (host, disk) = (Installation::after_loss_of_n3(&mut hosts, 3), shelf(&hosts, "first.img"));
    let joined = host.join(&hosts, &["--replace"], &[&disk]);
    assert!(joined.code == 0 && joined.stderr.contains("an older copy"), "{joined:?}");
    hosts.restart(3);
    hosts.wait_for_problem(1, "DEVICE_MISSING", &["an older copy"]);
    hosts.ok(3, &["device", "add", text(&disk), "--accept-data-loss"]);
    hosts.wait_until_whole(1);
    hosts.kill(2);
    read_back(&hosts, 1, &ledger, "with the copy, brought up to date").await;
}

/// Recording a stamp changes the metadata, whose copy is written to the disks. That must not cause the next stamp.
#[test]
fn changes_of_the_metadata_alone_do_not_advance_stamps() {
    let hosts = Hosts::with_devices_of(1, "256MiB");
    let disk = hosts.dir(1).join("device.img");
    eventually("the first stamp", || if stamp_of(&disk) > 0 { Ok(()) } else { Err("none".into()) });
    hosts.ok(1, &["cluster", "token"]);
    let began = std::time::Instant::now();
    eventually("the interval between two stamps has passed", || {
        assert_eq!(stamp_of(&disk), 1);
        if began.elapsed().as_secs() >= 12 { Ok(()) } else { Err("not yet".into()) }
    });
}
