//! Disks that are lost while their node goes on: told, done without, returned or replaced (docs/design/disks.md).

use serde_json::Value;
use std::path::Path;
use std::sync::{Arc, Mutex};
use xsan_env::os_disk::{Backend, DiskOptions, IoDriver};
use xsan_env::{BufPool, OsRuntime};
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::tools::{LoopDevice, installed, succeed};
use xsan_tests::{Hosts, Ledger, Random, eventually};

const VOLUME_BYTES: u64 = 64 << 20;

async fn read_back(hosts: &Hosts, node: usize, ledger: &Shared, when: &str) {
    let mut guest = hosts.connect(node, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, ledger, when).await;
}

fn device(hosts: &Hosts, at: usize, id: &str) -> Option<Value> {
    hosts.ok(at, &["device", "list"]).as_array().expect("a list").iter().find(|line| line["id"] == *id).cloned()
}

fn wait_until_missing(hosts: &Hosts, at: usize, id: &str, path: &Path) {
    eventually("the missing device is told of", || {
        let health = hosts.run(at, &["health"]);
        let is_informed =
            ["DEVICE_MISSING", id, &path.to_string_lossy()].iter().all(|words| health.stdout.contains(words));
        let is_missing = device(hosts, at, id).is_some_and(|device| device["missing"] == true);
        if is_informed && is_missing && health.code == 3 { Ok(()) } else { Err(format!("{health:?}")) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_goes_on_without_a_lost_disk_and_takes_it_back_or_another_one() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(4);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 24 << 20).await;
    let disk = hosts.dir(2).join("device.img");
    let (path, offline) = (disk.to_string_lossy().into_owned(), disk.with_extension("away"));
    let lost = hosts.ok(2, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();

    hosts.kill(2);
    std::fs::rename(&disk, &offline).expect("unplugged");
    hosts.restart(2);
    wait_until_missing(&hosts, 1, &lost, &disk);
    hosts.wait_for_state(1, 2, "up");
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 8 << 20).await;
    hosts.ok(2, &["volume", "attach", "vm1"]);
    read_back(&hosts, 2, &ledger, "at the node without a disk").await;
    let refused = hosts.run(2, &["device", "add", &path]);
    assert!(refused.code != 0 && refused.stderr.contains("device.img"), "it is not back yet: {refused:?}");

    std::fs::rename(&offline, &disk).expect("plugged in again");
    // That it has appeared need nobody say.
    hosts.wait_until_whole(1);
    write_some(hosts.dir(2), "vm1", &ledger, &mut random, 4, 8 << 20).await;

    // Another disk in its place is touched by nobody who was not told to.
    hosts.kill(2);
    std::fs::rename(&disk, &offline).expect("unplugged");
    std::fs::File::create(&disk).and_then(|file| file.set_len(2 << 30)).expect("a blank file");
    hosts.restart(2);
    wait_until_missing(&hosts, 1, &lost, &disk);
    std::fs::rename(&offline, &disk).expect("plugged in again");
    assert_eq!(hosts.ok(2, &["device", "add", &path])["device"], *lost, "the device that was away");
    hosts.wait_until_whole(1);
    write_some(hosts.dir(2), "vm1", &ledger, &mut random, 4, 4 << 20).await;

    // This time for good.
    hosts.kill(2);
    std::fs::remove_file(&disk).expect("lost");
    hosts.restart(2);
    wait_until_missing(&hosts, 1, &lost, &disk);
    let other = hosts.dir(2).join("other.img");
    std::fs::File::create(&other).and_then(|file| file.set_len(2 << 30)).expect("a blank file");
    let unconfirmed = hosts.run(2, &["device", "remove", &lost]);
    assert!(unconfirmed.code != 0 && unconfirmed.stderr.contains("--yes"), "it cannot be undone: {unconfirmed:?}");
    let replaced = hosts.ok(2, &["device", "replace", &lost, &other.to_string_lossy(), "--yes"]);
    assert!(device(&hosts, 1, &lost).is_none(), "the cluster has forgotten it");
    let found = device(&hosts, 1, replaced["device"].as_str().expect("an id")).expect("listed");
    assert!(found["used"].as_u64().is_some_and(|used| used > 0), "its share was rebuilt there: {found}");
    hosts.wait_until_whole(1);
    eventually("the node's settings have forgotten it", || {
        let settings = std::fs::read_to_string(hosts.dir(2).join("xsan.toml")).expect("settings");
        if settings.contains("other.img") && !settings.contains("device.img") { Ok(()) } else { Err(settings) }
    });
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 4 << 20).await;
    hosts.kill(2);
    hosts.restart(2);
    hosts.wait_until_whole(1);
    hosts.kill(3);
    read_back(&hosts, 1, &ledger, "from the new disk").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_disk_under_the_old_ones_name_takes_its_share() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 32 << 20).await;
    let disk = hosts.dir(3).join("device.img");
    let lost = hosts.ok(3, &["node", "show", "n3"])["device"].as_str().expect("an id").to_owned();

    hosts.kill(3);
    let file = std::fs::File::create(&disk).expect("another disk");
    file.set_len(2 << 30).expect("a blank one");
    hosts.restart(3);
    wait_until_missing(&hosts, 1, &lost, &disk);
    // Nobody formats a disk that it was not told to.
    let added = hosts.ok(3, &["device", "add", &disk.to_string_lossy()]);
    let new = added["device"].as_str().expect("an id").to_owned();
    assert_ne!(new, lost);
    hosts.ok(3, &["device", "remove", &lost, "--yes"]);
    hosts.wait_until_whole(1);
    assert!(device(&hosts, 1, &lost).is_none(), "the cluster has forgotten it");
    hosts.kill(3);
    hosts.restart(3);
    hosts.wait_until_whole(1);
    assert_eq!(device(&hosts, 1, &new).map(|device| device["missing"].clone()), Some(Value::Bool(false)));
    hosts.kill(2);
    read_back(&hosts, 1, &ledger, "from the new disk").await;
}

/// Taken for the disk, the copy would tell a successor that the journal ends where it ended then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_disk_is_refused_until_it_is_accepted() {
    let mut random = Random::of_test();
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 4 << 20).await;
    let disk = hosts.dir(3).join("device.img");
    let (path, copy) = (disk.to_string_lossy().into_owned(), disk.with_extension("copy"));
    let id = hosts.ok(3, &["node", "show", "n3"])["device"].as_str().expect("an id").to_owned();
    // All is sealed then: the copy holds something.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.ok(1, &["volume", "attach", "vm1"]);
    std::fs::copy(&disk, &copy).expect("a copy");
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 48 << 20).await;

    hosts.kill(3);
    let newer = disk.with_extension("newer");
    std::fs::rename(&disk, &newer).and_then(|()| std::fs::rename(&copy, &disk)).expect("the copy in its place");
    hosts.restart(3);
    wait_until_missing(&hosts, 1, &id, &disk);
    let refused = hosts.run(3, &["device", "add", &path]);
    assert!(refused.code != 0 && refused.stderr.contains("an older copy"), "{refused:?}");
    read_back(&hosts, 1, &ledger, "beside the refused copy").await;

    std::fs::rename(&disk, &copy).and_then(|()| std::fs::rename(&newer, &disk)).expect("the disk itself");
    assert_eq!(hosts.ok(3, &["device", "add", &path])["device"], *id);
    hosts.wait_until_whole(1);

    // The way out that the refusal names.
    hosts.kill(3);
    std::fs::rename(&copy, &disk).expect("the copy in its place");
    hosts.restart(3);
    wait_until_missing(&hosts, 1, &id, &disk);
    hosts.ok(3, &["device", "add", &path, "--accept-data-loss"]);
    eventually("the copy is served", || match device(&hosts, 1, &id) {
        Some(device) if device["used"].as_u64() > Some(0) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    read_back(&hosts, 1, &ledger, "with the copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raw_block_device_stores_like_a_file() {
    if !installed(&["losetup", "/dev/loop-control"]) {
        return;
    }
    let mut random = Random::of_test();
    let mut hosts = Hosts::started(3);
    // Beside the directories of the nodes, which go first.
    let disk = LoopDevice::new(hosts.dir(1).with_file_name("disk"), 2 << 30);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "65MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(VOLUME_BYTES)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 16 << 20).await;
    let file = hosts.ok(2, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();
    let raw = hosts.ok(2, &["device", "replace", &file, &disk.path])["device"].as_str().expect("an id").to_owned();
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 4, 32 << 20).await;
    hosts.kill(2);
    hosts.restart(2);
    hosts.wait_until_whole(1);
    let found = device(&hosts, 1, &raw).expect("listed");
    // Only sealed data has to be on this device. How much is sealed by now varies: its share is about 15 MiB.
    assert!(found["used"].as_u64().is_some_and(|used| used > 8 << 20), "it holds its share: {found}");
    let used = hosts.run(2, &["device", "add", &disk.path]);
    assert!(used.code != 0, "it is a device already: {used:?}");
    hosts.kill(3);
    read_back(&hosts, 1, &ledger, "from the block device").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_device_that_has_lost_its_size_is_not_full() {
    if !installed(&["losetup", "/dev/loop-control"]) {
        return;
    }
    let (temp, pool) = (tempfile::tempdir().expect("a directory"), BufPool::new(0, 0));
    for backend in [Backend::Auto, Backend::Threads] {
        let file = temp.path().join("disk");
        let device = LoopDevice::new(file.clone(), 1 << 20);
        let driver = IoDriver::start(&OsRuntime::current(), &pool, backend).expect("disk I/O");
        let disk = driver.open_disk(DiskOptions::existing(&device.path)).await.expect("opened");
        std::fs::File::create(file).expect("truncated");
        succeed("losetup", &["--set-capacity", &device.path]);
        let error = disk.write(4096, pool.get(4096).freeze()).await.expect_err("it is gone");
        assert_ne!(xsan_env::error::kind(&error), xsan_types::ErrorKind::NoSpace, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_programs_see_a_disk_as_used_until_it_is_removed() {
    if !installed(&["wipefs"]) {
        return;
    }
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "5MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(4 << 20)));
    write_some(hosts.dir(1), "vm1", &ledger, &mut Random::of_test(), 4, 1 << 20).await;
    let [old, new] = ["device.img", "new.img"].map(|name| hosts.dir(3).join(name).to_string_lossy().into_owned());
    let id = hosts.ok(3, &["node", "show", "n3"])["device"].as_str().expect("an id").to_owned();
    // It lists what libblkid finds.
    let signatures =
        |path: &str| succeed("wipefs", &["--noheadings", "--output", "LABEL,UUID", path]).replace(['-', ' ', '\n'], "");
    hosts.kill(3);
    assert_eq!(signatures(&old), format!("XSAN{id}"));
    succeed("wipefs", &["--all", &old]);
    assert_eq!(signatures(&old), "");
    hosts.restart(3);
    hosts.wait_until_whole(1);
    assert_eq!(signatures(&old), format!("XSAN{id}"));

    std::fs::File::create(&new).and_then(|file| file.set_len(256 << 20)).expect("a blank file");
    hosts.ok(3, &["device", "replace", &id, &new]);
    assert!(signatures(&new).starts_with("XSAN"));
    eventually("the signature is erased", || Some(signatures(&old)).filter(|it| !it.is_empty()).map_or(Ok(()), Err));
    read_back(&hosts, 1, &ledger, "after wipefs").await;
}

#[test]
fn a_replacement_on_the_wrong_host_is_refused_before_the_new_disk_is_touched() {
    let hosts = Hosts::with_devices_of(3, "64MiB");
    let old = hosts.ok(1, &["node", "show", "n3"])["devices"][0].clone();
    assert_eq!(old["path"].as_str(), hosts.dir(3).join("device.img").to_str());
    let disk = hosts.dir(1).with_file_name("new.img");
    std::fs::File::create(&disk).and_then(|file| file.set_len(64 << 20)).expect("a blank file");
    let id = old["id"].as_str().expect("an id");
    let refused = hosts.run(1, &["device", "replace", id, disk.to_str().expect("UTF-8")]);
    assert!(refused.code == 2 && refused.stderr.contains("run the command on n3"), "{refused:?}");
    assert!(std::fs::read(&disk).expect("the disk")[..1 << 20].iter().all(|byte| *byte == 0));
}

#[test]
fn an_added_disk_is_recorded_in_the_settings_file_that_the_daemon_read() {
    let mut hosts = Hosts::with_devices_of(1, "64MiB");
    hosts.kill_all();
    let (config, disk) = (hosts.dir(1).join("other.toml"), hosts.dir(1).with_file_name("second.img"));
    std::fs::copy(hosts.dir(1).join("xsan.toml"), &config).expect("copied");
    std::fs::File::create(&disk).and_then(|file| file.set_len(64 << 20)).expect("a blank file");
    let mut command = std::process::Command::new(xsan_tests::cluster::program());
    command.args(["node", "run", "--until-stdin-ends", "--config"]).arg(&config).stdin(std::process::Stdio::piped());
    let mut daemon = command.spawn().expect("the daemon starts");
    eventually("the disk is added", || match hosts.run(1, &["device", "add", disk.to_str().expect("UTF-8")]) {
        added if added.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
    // This closes its standard input.
    daemon.wait().expect("the daemon stops");
    assert!(std::fs::read_to_string(config).expect("the settings").contains("second.img"));
}
