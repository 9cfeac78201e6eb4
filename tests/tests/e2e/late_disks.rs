//! A host starts without a disk that takes long to open, and serves it when it is ready (docs/design/disks.md#opening-large-disks).

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use xsan_launcher::process::{Background, retry};
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::tools::installed;
use xsan_tests::{Hosts, Ledger, Random, eventually};

/// Three nodes at 2+1 with a volume, of which n3 is killed. Also returns the directory of its shard index.
async fn cluster_without_n3() -> (Hosts, Shared, PathBuf) {
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "5MiB"]);
    let ledger = Arc::new(Mutex::new(Ledger::new(4 << 20)));
    write_some(hosts.dir(2), "vm1", &ledger, &mut Random::of_test(), 2, 2 << 20).await;
    // The handover seals everything.
    hosts.ok(1, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    let node = hosts.ok(1, &["node", "show", "n3"]);
    let index = hosts.dir(3).join(format!("index-{}", node["devices"][0]["id"].as_str().expect("an id")));
    hosts.kill(3);
    (hosts, ledger, index)
}

/// Reads the volume without n2, and so from the disk of n3.
async fn read_from_n3(hosts: &mut Hosts, ledger: &Shared) {
    hosts.wait_until_whole(1);
    hosts.kill(2);
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    read_all_back(&mut guest, ledger, "from the late disk").await;
}

/// Returns the previous size.
fn resize(path: &Path, bytes: u64) -> u64 {
    let file = std::fs::File::options().write(true).open(path).expect("a file");
    let before = file.metadata().expect("its size").len();
    file.set_len(bytes).expect("a sparse file");
    before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_runs_and_stops_while_a_disk_is_scanned_and_shows_the_progress() {
    let (mut hosts, ledger, index) = cluster_without_n3().await;
    let disk = hosts.dir(3).join("device.img");
    std::fs::remove_dir_all(index).expect("deleted");
    // The scan outlasts the test, and the new size is recorded only after it.
    let bytes = resize(&disk, 3 << 40);
    hosts.restart(3);
    hosts.wait_for_problem(3, "DEVICE_MISSING", &["scanning for shards", "serves the disk as soon as it is open"]);
    // After a slow restart, the node can be marked down for a moment, and then has no report.
    eventually("the progress is shown", || match &hosts.ok(3, &["node", "show", "n3"])["unopened"][0] {
        disk if disk["percent"].is_u64() && disk["seconds_left"].is_u64() => Ok(()),
        disk => Err(disk.to_string()),
    });
    // Commands for other disks do not wait for the scan.
    let absent = hosts.run(3, &["device", "add", &disk.with_file_name("absent.img").to_string_lossy()]);
    assert!(absent.code != 0 && absent.stderr.contains("absent.img"), "{absent:?}");

    hosts.signal(3, "TERM");
    hosts.reap(3);
    resize(&disk, bytes);
    hosts.restart(3);
    read_from_n3(&mut hosts, &ledger).await;
}

mod soak {
    use super::*;
    use std::io::Write;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_disk_whose_opening_hangs_is_served_when_it_continues() {
        let (mut hosts, ledger, index) = cluster_without_n3().await;
        // The daemon reads this file when it opens the index, and waits for a writer if it is a pipe.
        let (file, aside) = (index.join("persisted"), index.with_file_name("persisted"));
        std::fs::rename(&file, &aside).expect("moved");
        assert!(std::process::Command::new("mkfifo").arg(&file).status().is_ok_and(|status| status.success()));
        hosts.restart(3);
        hosts.wait_for_problem(3, "DEVICE_MISSING", &["is still being opened"]);

        let mut pipe = std::fs::File::options().write(true).open(&file).expect("the pipe");
        std::fs::rename(&aside, &file).expect("moved back");
        pipe.write_all(&std::fs::read(&file).expect("the count")).expect("written");
        drop(pipe);
        read_from_n3(&mut hosts, &ledger).await;
    }

    #[test]
    fn a_daemon_restarts_while_the_kernel_keeps_its_old_threads_waiting_for_a_disk() {
        restart_during_a_stall("TERM");
    }
}

#[test]
fn a_killed_daemon_frees_its_clients_and_locks_while_the_kernel_waits_for_a_disk() {
    restart_during_a_stall("KILL");
}

struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        // Root mounts without `fusermount3`, which may not be installed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
        let _ = Command::new("fusermount3").arg("-uz").arg(&self.0).output();
    }
}

fn restart_during_a_stall(ending: &str) {
    if !installed(&["nbdkit", "nbdfuse", "/dev/fuse"]) {
        return;
    }
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    let [socket, mount, log] = ["disk.sock", "mount", "disk.log"].map(|name| hosts.dir(3).join(name));
    let (disk, _unmount) = (mount.join("disk"), Unmount(mount.clone()));
    std::fs::create_dir(mount).expect("a directory");
    let start = |command: &mut Command, creates: &Path| {
        let started = Background::start(command, &log).expect("it is installed");
        retry(10, || Ok(creates.metadata()?)).expect("it starts");
        started
    };
    let server = start(Command::new("nbdkit").arg("-fU").arg(&socket).args(["memory", "256M"]), &socket);
    let _fuse = start(Command::new("nbdfuse").arg(&disk).arg("--unix").arg(&socket), &disk);
    // Dropped first, which ends the requests that the others wait for.
    let server = Box::new(server);
    let signal = |name: &str| Command::new("kill").args([name, &server.pid().to_string()]).status().expect("sent");
    hosts.ok(3, &["device", "add", &disk.to_string_lossy()]);
    let online = |hosts: &Hosts, expected: usize| {
        eventually("n3 serves the disks that respond", || {
            let node = hosts.status(1)["nodes"][2].take();
            let disks = node["devices"].as_array().into_iter().flatten().filter(|disk| disk["missing"] == false);
            if node["answers"] == true && disks.count() == expected { Ok(()) } else { Err(node.to_string()) }
        });
    };
    online(&hosts, 2);
    signal("-STOP");
    online(&hosts, 1);
    hosts.signal(3, ending);
    let is_listening = || UnixStream::connect(hosts.dir(3).join("nbd.sock")).is_ok();
    let is_locked = || std::fs::File::open(hosts.dir(3).join("lock")).expect("the lock").try_lock().is_err();
    retry(60, || if is_locked() || is_listening() { Err("they are open".into()) } else { Ok(()) })
        .expect("its files are closed");
    hosts.restart(3);
    online(&hosts, 1);
    signal("-CONT");
    online(&hosts, 2);
}
