//! Hosts that come back after their data was rebuilt on the others, or meanwhile (docs/design/disks.md#returning-disks).

use serde_json::{Value, json};
use xsan_gateway::nbd::proto::command;
use xsan_tests::damage::Damage;
use xsan_tests::{Hosts, Random, eventually};

const MIB: u64 = 1 << 20;

/// Four hosts, and a volume in a pool that can do without one of them.
fn hosts_with_volume(device_size: &str) -> Hosts {
    let hosts = Hosts::with_devices_of(4, device_size);
    hosts.ok(1, &["pool", "create", "narrow", "--ec", "2+1", "--rebuild-after", "1s"]);
    hosts.ok(1, &["pool", "delete", "default", "--yes"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--pool", "narrow"]);
    hosts
}

/// The volume has `bytes` of this filling and nothing else.
async fn fill(hosts: &Hosts, bytes: u64, filling: u8) {
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    guest.command(command::TRIM, 0, bytes, 0).await.expect("a trim");
    for offset in (0..bytes).step_by(MIB as usize) {
        guest.write(offset, &vec![filling; MIB as usize], 0).await.expect("a write");
    }
}

async fn expect(hosts: &Hosts, bytes: u64, filling: u8) {
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    for offset in (0..bytes).step_by(MIB as usize) {
        assert!(guest.read(offset, MIB).await.expect("a read") == vec![filling; MIB as usize], "at {offset}");
    }
}

fn n4(hosts: &Hosts) -> Value {
    hosts.ok(1, &["node", "show", "n4"])
}

fn wait_until_n4_is_rebuilt(hosts: &Hosts) {
    eventually("what n4 held is on the others", || match &n4(hosts)["rebuild"] {
        rebuild if *rebuild == json!({ "state": "done" }) => Ok(()),
        rebuild => Err(rebuild.to_string()),
    });
}

/// `before`: the status while all four had their share.
fn wait_until_n4_has_its_share(hosts: &Hosts, before: &Value) {
    eventually("n4 has its share again", || match hosts.status(1) {
        now if now["jobs"] == json!([]) && now["pools"][0]["raw_bytes"] == before["pools"][0]["raw_bytes"] => Ok(()),
        now => Err(now["jobs"].to_string()),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_returns_after_its_rebuild_is_not_sent_what_it_still_has() {
    let mut hosts = hosts_with_volume("2GiB");
    fill(&hosts, 192 * MIB, 7).await;
    // All is sealed then.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    let (status, before) = (hosts.status(1), n4(&hosts)["devices"][0].clone());
    // Frozen: a process that starts frees nothing at first anyway.
    hosts.signal(4, "STOP");
    wait_until_n4_is_rebuilt(&hosts);
    hosts.signal(4, "CONT");
    wait_until_n4_has_its_share(&hosts, &status);
    let bytes = |reported: &Value| reported.as_u64().expect("a number");
    let written = bytes(&n4(&hosts)["devices"][0]["io"]["write_bytes"]) - bytes(&before["io"]["write_bytes"]);
    println!("{written} bytes were written anew, {} were held", before["used"]);
    assert!(written < bytes(&before["used"]) / 4, "{written} bytes were written anew: {before}");
    hosts.kill(3);
    expect(&hosts, 192 * MIB, 7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_returns_full_of_garbage_of_idle_volumes_gets_its_share() {
    // More than half of each device.
    let (mut hosts, bytes) = (hosts_with_volume("384MiB"), 520 * MIB);
    fill(&hosts, bytes, 1).await;
    hosts.wait_until_whole(1);
    let status = hosts.status(1);
    hosts.kill(4);
    wait_until_n4_is_rebuilt(&hosts);
    fill(&hosts, bytes, 2).await;
    // Its server hands it over.
    hosts.signal(1, "TERM");
    hosts.reap(1);
    hosts.restart(1);
    eventually("nobody needs to look after the volume", || match hosts.run(2, &["volume", "list"]) {
        reported if reported.code == 0 && reported.json()[0]["redundancy"] == "whole" => Ok(()),
        reported => Err(reported.stdout),
    });
    hosts.restart(4);
    wait_until_n4_has_its_share(&hosts, &status);
    expect(&hosts, bytes, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_data_on_a_returning_host_does_not_make_the_pool_look_full() {
    let mut hosts = Hosts::with_devices_of(3, "128MiB");
    hosts.ok(1, &["pool", "create", "narrow", "--ec", "2+1"]);
    hosts.ok(1, &["pool", "delete", "default", "--yes"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB", "--pool", "narrow"]);
    fill(&hosts, 128 * MIB, 1).await;
    hosts.kill(3);
    hosts.connect(1, "vm1").await.expect("served").command(command::TRIM, 0, 128 * MIB, 0).await.expect("a trim");
    fill(&hosts, 48 * MIB, 2).await;
    eventually("the trim is counted", || match &hosts.status(1)["pools"][0] {
        pool if pool["live_bytes"] == 48 * MIB => Ok(()),
        pool => Err(pool.to_string()),
    });
    hosts.restart(3);
    eventually("the volume is repaired", || {
        let status = hosts.status(1);
        assert!(!status["problems"].to_string().contains("POOL_FULL"), "{}", status["reasons"]);
        if status["volumes"][0]["redundancy"] == "whole" { Ok(()) } else { Err(status["reasons"].to_string()) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_offline_while_another_returns_is_not_called_rebuilt() {
    let mut hosts = hosts_with_volume("2GiB");
    fill(&hosts, 32 * MIB, 7).await;
    hosts.kill(4);
    wait_until_n4_is_rebuilt(&hosts);
    hosts.ok(1, &["pool", "set", "narrow", "--rebuild-after", "1h"]);
    hosts.kill(3);
    hosts.restart(4);
    eventually("the move back waits for n3", || {
        let jobs = hosts.status(1)["jobs"].clone();
        let of_n3 = |job: &&Value| job["subject"].as_str().is_some_and(|subject| subject.ends_with(" of n3"));
        match jobs.as_array().and_then(|jobs| jobs.iter().find(of_n3)) {
            Some(job) if job["job"] == "move" && job["state"] == "waits" => Ok(()),
            _ => Err(jobs.to_string()),
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_that_waits_for_paused_moves_is_a_job_that_can_be_watched_to_its_end() {
    let hosts = hosts_with_volume("256MiB");
    hosts.ok(1, &["job", "pause", "moves"]);
    let drain = hosts.run(1, &["node", "drain", "n4", "--no-wait"]);
    assert!(drain.code == 0 && drain.stderr.contains("xsan job resume moves"), "{drain:?}");
    let jobs = hosts.ok(1, &["job", "list"]);
    assert_eq!((&jobs[0]["subject"], &jobs[0]["state"]), (&json!("node n4"), &json!("paused")), "{jobs}");
    hosts.ok(1, &["job", "resume", "moves"]);
    let watched = hosts.run(1, &["job", "watch"]);
    assert_eq!((watched.code, &n4(&hosts)["devices"][0]["state"]), (0, &json!("empty")), "{watched:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_a_new_disk_waits_for_a_lost_host_no_longer_than_a_rebuild_would() {
    let mut hosts = hosts_with_volume("256MiB");
    fill(&hosts, 64 * MIB, 7).await;
    hosts.wait_until_whole(1);
    let raw_bytes = hosts.status(1)["pools"][0]["raw_bytes"].as_u64();
    // So that no rebuild ends the move.
    hosts.ok(1, &["node", "maintenance", "n4", "--for", "1h"]);
    hosts.kill(4);
    add_disk(&hosts, 1);
    eventually("the move has ended", || match hosts.status(1) {
        now if now["moves"] == json!([]) && now["pools"][0]["raw_bytes"].as_u64() > raw_bytes => Ok(()),
        now => Err(format!("{} {}", now["jobs"], now["pools"][0])),
    });
    assert_eq!(n4(&hosts)["devices"][0]["state"], "in");
    expect(&hosts, 64 * MIB, 7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_cannot_be_read_is_noticed_and_rebuilt_though_nobody_uses_it() {
    let mut hosts = hosts_with_volume("256MiB");
    fill(&hosts, 64 * MIB, 7).await;
    // All is sealed then.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    hosts.ok(1, &["job", "pause", "moves"]);
    std::fs::write(hosts.dir(4).join("device.img"), []).expect("cut off");
    eventually("the pool does not count on it", || match &hosts.status(1)["pools"][0] {
        pool if pool["state"] == "without a disk of n4" && pool["survives"] == 0 => Ok(()),
        pool => Err(pool.to_string()),
    });
    assert_eq!(hosts.run(1, &["what-if", "--lose", "n3"]).json()["survives"], false);
    hosts.ok(1, &["job", "resume", "moves"]);
    eventually("another host may be lost", || match hosts.run(1, &["what-if", "--lose", "n3"]) {
        reported if reported.json()["survives"] == true => Ok(()),
        reported => Err(format!("{} {}", reported.stdout, hosts.status(1)["jobs"])),
    });
    hosts.kill(3);
    expect(&hosts, 64 * MIB, 7).await;
}

#[test]
fn a_disk_without_superblocks_is_counted_on_when_they_are_back_and_not_when_they_are_written_anew() {
    let hosts = Hosts::started(3);
    let (disk, mut random) = (hosts.dir(3).join("device.img"), Random::of_test());
    let has_failed = || hosts.run(3, &["health"]).stdout.contains("DEVICE_FAILED");
    let mut damage = || {
        let damage = [0, 64 << 10].map(|copy| Damage::flip(&disk, copy..copy + 4096, 1, &mut random));
        eventually("health tells of it", || has_failed().then_some(()).ok_or_else(String::new));
        damage
    };
    damage().into_iter().for_each(Damage::undo);
    hosts.wait_until_whole(1);
    damage();
    hosts.ok(3, &["scrub", "start"]);
    eventually("the probe finds the new ones", || {
        let log = std::fs::read_to_string(hosts.dir(3).join("xsan.log")).expect("its log");
        if log.matches("the superblock is readable again").count() == 2 { Ok(()) } else { Err(log) }
    });
    assert!(has_failed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_was_given_up_is_reported_as_such() {
    let mut hosts = hosts_with_volume("256MiB");
    hosts.ok(1, &["job", "pause", "moves"]);
    let (device, aside) = (n4(&hosts)["device"].clone(), hosts.dir(4).join("aside"));
    hosts.kill(4);
    std::fs::rename(hosts.dir(4).join("device.img"), &aside).expect("put aside");
    hosts.restart(4);
    let health_says = |words: &str| {
        eventually(words, || match hosts.run(4, &["health"]).stdout {
            reported if reported.contains(words) && !reported.contains("NODE_") => Ok(()),
            reported => Err(reported),
        });
    };
    health_says("when the disk is back");
    // If the node's report is late, the command does not see that the disk is missing, and only drains it.
    eventually("the disk is marked lost", || {
        hosts.ok(4, &["device", "remove", device.as_str().expect("an id"), "--yes", "--no-wait"]);
        Some(n4(&hosts)).filter(|node| node["devices"][0]["given_up"] == true).ok_or_else(|| "it is not".to_owned())
    });
    // A lost disk stays lost, and is no obstacle.
    hosts.ok(4, &["node", "drain", "n4", "--cancel"]);
    health_says("cannot be added again");
    let refused = hosts.run(4, &["device", "add", &aside.to_string_lossy()]);
    assert!(refused.code != 0 && refused.stderr.contains("was marked lost"), "{refused:?}");

    let client = xsan_api::client::Client::new(xsan_env::OsRuntime::current(), hosts.dir(1).join("admin.sock"));
    let started = client
        .start_removal(device.as_str().expect("an id"), &xsan_api::RemoveDevice::default())
        .await
        .expect("started");
    health_says(&format!("job {} is removing it", started.job.expect("moves are paused").id));
    eventually("the job says why it waits", || match hosts.ok(1, &["job", "history"]).to_string() {
        jobs if jobs.contains("is paused") => Ok(()),
        jobs => Err(jobs),
    });
}

fn add_disk(hosts: &Hosts, node: usize) {
    let disk = hosts.dir(node).join("new.img");
    std::fs::File::create(&disk).and_then(|file| file.set_len(256 * MIB)).expect("a blank file");
    hosts.ok(node, &["device", "add", &disk.to_string_lossy()]);
}

/// What the volume has before a host is lost.
const BEFORE: u64 = 256 * MIB;

/// While moves are paused, the guest takes all space that the hosts but n4 have.
async fn fill_up_and_resume(hosts: &Hosts) {
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    let writes = tokio::spawn(async move {
        let mut offset = BEFORE;
        while guest.write(offset, &vec![8; MIB as usize], 0).await.is_ok() {
            offset += MIB;
        }
    });
    tokio::task::block_in_place(|| {
        eventually("a write waits for n4 or is refused", || match hosts.run(1, &["health"]).stdout {
            reported if writes.is_finished() || reported.contains("WRITES_WAIT_FOR_REDUNDANCY") => Ok(()),
            reported => Err(reported),
        });
    });
    writes.abort();
    hosts.ok(1, &["job", "resume", "moves"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_is_named_when_room_is_short() {
    let hosts = hosts_with_volume("256MiB");
    hosts.ok(1, &["node", "drain", "n4"]);
    assert!(!hosts.run(1, &["health"]).stdout.contains("NODE_DRAINED"));
    fill(&hosts, 370 * MIB, 7).await;
    eventually("health names it", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("xsan node drain n4 --cancel") => Ok(()),
        reported => Err(reported),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_that_lacks_space_says_so_and_goes_on_with_new_disks() {
    let mut hosts = hosts_with_volume("256MiB");
    fill(&hosts, BEFORE, 7).await;
    hosts.wait_until_whole(1);
    hosts.ok(1, &["job", "pause", "moves"]);
    hosts.ok(1, &["node", "drain", "n4", "--no-wait"]);
    hosts.kill(4);
    fill_up_and_resume(&hosts).await;
    eventually("the rebuild says why it waits", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("the destination is full") && reported.contains("add a host") => Ok(()),
        reported => Err(reported),
    });
    eventually("NODE_DOWN says that the rebuild waits", || match hosts.run(1, &["health"]).stdout {
        reported if reported.contains("the rebuild is waiting") && !reported.contains("node drain n4") => Ok(()),
        reported => Err(reported),
    });
    (1..=3).for_each(|node| add_disk(&hosts, node));
    eventually("all is whole, and there is room again", || match hosts.status(1) {
        now if now["volumes"][0]["redundancy"] == "whole"
            && now["pools"][0]["free_bytes"].as_u64() > Some(64 * MIB) =>
        {
            Ok(())
        }
        now => Err(format!("{} {}", now["jobs"], now["pools"][0])),
    });
    hosts.kill(3);
    expect(&hosts, BEFORE, 7).await;
}

/// Makes a file reject all writes until it is dropped, also through descriptors that are open.
struct Immutable(std::path::PathBuf);

impl Immutable {
    /// `None` without the rights of root, or on a file system that lacks the attribute.
    fn new(path: std::path::PathBuf) -> Option<Self> {
        let open = std::fs::OpenOptions::new().write(true).open(&path).expect("the disk");
        let immutable = Self(path);
        // The last byte of a device that is nearly empty is 0.
        let last = open.metadata().expect("its size").len() - 1;
        (immutable.set("+i") && std::os::unix::fs::FileExt::write_at(&open, &[0], last).is_err()).then_some(immutable)
    }

    fn set(&self, attribute: &str) -> bool {
        std::process::Command::new("chattr").arg(attribute).arg(&self.0).output().is_ok_and(|it| it.status.success())
    }
}

impl Drop for Immutable {
    fn drop(&mut self) {
        self.set("-i");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_rejected_writes_for_a_while_returns_without_a_restart() {
    let mut hosts = Hosts::with_devices_of(3, "512MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    let disk = hosts.dir(3).join("device.img");
    let Some(fault) = Immutable::new(disk.clone()) else {
        return xsan_tests::tools::skipped("chattr +i has no effect here");
    };
    fill(&hosts, 16 * MIB, 7).await;
    hosts.wait_for_problem(1, "DEVICE_FAILED", &[]);
    let refused = hosts.run(3, &["device", "add", &disk.display().to_string()]);
    assert!(refused.stderr.contains("cannot be reopened yet"), "{refused:?}");
    drop(fault);
    eventually("the disk is served", || match hosts.run(1, &["health"]).stdout {
        health if health.contains("DEVICE_FAILED") || health.contains("DEVICE_MISSING") => Err(health),
        _ => Ok(()),
    });
    hosts.wait_until_whole(1);
    hosts.kill(2);
    expect(&hosts, 16 * MIB, 7).await;
}

mod soak {
    use super::*;

    /// Short check: `survival::damage_that_a_read_cannot_repair_is_reported_and_the_offline_host_is_not_discarded`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn damage_that_a_rebuild_meets_is_told_and_repaired_when_the_lost_host_returns() {
        let mut hosts = hosts_with_volume("384MiB");
        // So many segments that some lie on both n1 and n4.
        fill(&hosts, 256 * MIB, 7).await;
        // All is sealed then.
        hosts.ok(2, &["volume", "attach", "vm1"]);
        hosts.wait_until_whole(1);
        let area = 384 * MIB - hosts.ok(1, &["node", "show", "n1"])["capacity"].as_u64().expect("a number");
        Damage::flip(&hosts.dir(1).join("device.img"), area..u64::MAX, 600, &mut Random::of_test());
        // Of each damaged shard of n1 whether it was repaired. No scrub is due.
        let repaired = |hosts: &Hosts| -> Vec<bool> {
            let damage = hosts.ok(1, &["scrub", "report"])["n1"]["damage"].clone();
            damage.as_array().into_iter().flatten().map(|one| one["left"].is_null()).collect()
        };
        hosts.kill(4);
        hosts.wait_for_problem(1, "DATA_DAMAGED", &[]);
        hosts.restart(4);
        eventually("it is mended", || match repaired(&hosts) {
            repaired if !repaired.is_empty() && !repaired.contains(&false) => Ok(()),
            repaired => Err(format!("{repaired:?}")),
        });
        expect(&hosts, 256 * MIB, 7).await;
    }

    /// Short check: the simulator's `guests_go_on_and_pools_heal_whatever_happens_to_daemons`, which ends with this loss.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_volume_keeps_no_disk_from_being_replaced_and_no_other_volume_from_being_whole() {
        let mut hosts = hosts_with_volume("512MiB");
        // So many segments that some lie on both n3 and n4.
        fill(&hosts, 256 * MIB, 7).await;
        // All is sealed then.
        hosts.ok(2, &["volume", "attach", "vm1"]);
        hosts.wait_until_whole(1);
        hosts.ok(1, &["job", "pause", "moves"]);
        let lost = [3, 4].map(|node| {
            hosts.kill(node);
            std::fs::remove_file(hosts.dir(node).join("device.img")).expect("lost");
            hosts.restart(node);
            let mut device = String::new();
            eventually("it runs without its disk", || {
                let reported = hosts.ok(1, &["node", "show", &format!("n{node}")]);
                reported["device"].as_str().expect("an id").clone_into(&mut device);
                if reported["state"] == "up" && reported["devices"][0]["missing"] == true {
                    Ok(())
                } else {
                    Err(reported.to_string())
                }
            });
            device
        });
        (3..=4).for_each(|node| add_disk(&hosts, node));
        for device in &lost {
            hosts.ok(1, &["device", "remove", device, "--accept-data-loss", "--no-wait"]);
        }
        hosts.ok(1, &["job", "resume", "moves"]);
        eventually("the pool has forgotten them", || match hosts.status(1) {
            now if now["pools"][0]["away"] == json!([]) && now["volumes"][0]["redundancy"] == "lost" => Ok(()),
            now => Err(now["reasons"].to_string()),
        });
        hosts.ok(1, &["volume", "create", "vm2", "--size", "16MiB", "--pool", "narrow"]);
        hosts.connect(1, "vm2").await.expect("served").write(0, &[7; 4096], 0).await.expect("a write");
        eventually("another volume is whole", || match &hosts.status(1)["volumes"] {
            volumes if volumes[0]["redundancy"] == "lost" && volumes[1]["redundancy"] == "whole" => Ok(()),
            volumes => Err(volumes.to_string()),
        });
    }

    /// Short check: `a_rebuild_reverts_when_its_device_returns_but_not_without_end` in `raft-meta`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rebuild_that_lacks_space_reverts_when_its_host_returns() {
        let mut hosts = hosts_with_volume("256MiB");
        fill(&hosts, BEFORE, 7).await;
        hosts.wait_until_whole(1);
        let raw_bytes = hosts.status(1)["pools"][0]["raw_bytes"].clone();
        hosts.kill(4);
        eventually("n4 is set aside", || match n4(&hosts) {
            reported if reported["devices"][0]["state"] != "in" => Ok(()),
            reported => Err(reported["rebuild"].to_string()),
        });
        // Within the two seconds before the rebuild is planned. On a machine too slow for that it finds space.
        hosts.ok(1, &["job", "pause", "moves"]);
        fill_up_and_resume(&hosts).await;
        eventually("the rebuild is planned", || match hosts.status(1) {
            now if now["moves"] != json!([]) || n4(&hosts)["rebuild"]["state"] == "done" => Ok(()),
            now => Err(now["jobs"].to_string()),
        });
        hosts.restart(4);
        eventually("n4 has its share, and no data moves", || match hosts.status(1) {
            now if now["moves"] == json!([]) && now["pools"][0]["raw_bytes"] == raw_bytes => Ok(()),
            now => Err(now["jobs"].to_string()),
        });
        // In the full pool, new data may have no stand-ins.
        eventually("the volume is repaired", || match &hosts.status(1)["volumes"][0] {
            volume if volume["redundancy"] == "whole" => Ok(()),
            volume => Err(volume.to_string()),
        });
        hosts.kill(3);
        expect(&hosts, BEFORE, 7).await;
    }
}
