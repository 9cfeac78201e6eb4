//! What nobody touches lies in a pool's bucket alone, and guests have it all the same.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_tests::cluster::{Guest, outcome, program};
use xsan_tests::{Cluster, Fault, Hosts, Random, S3Server, eventually, within};

const MIB: u64 = 1 << 20;
const BYTES: u64 = 64 * MIB;
/// Of one request.
const PART: usize = 16 << 20;
const INVALID: i32 = 2;

async fn read_all(guest: &mut Guest) -> Vec<u8> {
    let mut found = Vec::new();
    while (found.len() as u64) < BYTES {
        found.extend(guest.read(found.len() as u64, PART as u64).await.expect("a read"));
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cold_data_is_read_from_the_bucket_waits_for_it_and_comes_back() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "96MiB"]);
    let mut random = Random::of_test();
    let content: Vec<u8> = random.bytes(BYTES as usize);
    let mut guest = hosts.connect(1, "vm1").await.expect("let in");
    for (number, part) in (0..).zip(content.chunks(PART)) {
        guest.write(number * PART as u64, part, 0).await.expect("a write");
    }

    let pool = hosts.status(1)["pools"][0]["name"].as_str().expect("a name").to_owned();
    let bucket = hosts.dir(1).with_file_name("bucket");
    let place = bucket.display().to_string();
    let set = ["pool", "set", &pool, "--tier", &place, "--cold-after", "1s"];
    let refused = hosts.run(2, &set);
    assert!(refused.code == INVALID && refused.stderr.contains(&place), "there is no such directory: {refused:?}");
    std::fs::create_dir(&bucket).expect("a directory");
    hosts.ok(2, &set);
    let other = bucket.with_extension("other");
    std::fs::create_dir(&other).expect("a directory");
    let refused = hosts.run(2, &["pool", "set", &pool, "--tier", &other.display().to_string()]);
    assert!(refused.code == INVALID, "something may be on its way to the first one: {refused:?}");
    let tier = |hosts: &Hosts| hosts.ok(3, &["tier", "status"])[0].clone();
    let live = |hosts: &Hosts| tier(hosts)["live_bytes"].as_u64().expect("a number");
    eventually("nine tenths are in the bucket", || {
        if live(&hosts) >= BYTES * 9 / 10 { Ok(()) } else { Err(tier(&hosts).to_string()) }
    });

    // What is left when it is not mounted any more: an empty directory, with space.
    let offline = bucket.with_extension("away");
    std::fs::rename(&bucket, &offline).expect("moved");
    std::fs::create_dir(&bucket).expect("a directory");
    guest.write(BYTES, &content[..MIB as usize], 0).await.expect("a write");
    hosts.wait_for_problem(2, "TIER_SILENT", &["uploads"]);
    let mut reading = Box::pin(guest.read(0, MIB));
    assert!(tokio::time::timeout(Duration::from_secs(5), &mut reading).await.is_err(), "it waits");
    eventually("the reason is told", || {
        let health = hosts.run(2, &["health"]).stdout;
        if health.contains("mounted") && health.contains("vm1") { Ok(()) } else { Err(health) }
    });
    std::fs::remove_dir(&bucket).expect("nothing went there");
    std::fs::rename(&offline, &bucket).expect("moved");
    let found = within("the read goes on", reading).await.expect("a read");
    assert!(found == content[..MIB as usize]);
    drop(guest);

    // What an owner leaves when it is killed during an upload. It may be plain data of a volume that is encrypted later.
    let objects = entries(&entries(&bucket)[0]).into_iter().find(|entry| entry.is_dir()).expect("those of the volume");
    let abandoned = objects.join("1-1-1-1#1");
    std::fs::write(&abandoned, &content[..MIB as usize]).expect("written");

    // Whoever serves it.
    let mut guest = hosts.connect(3, "vm1").await.expect("let in");
    assert!(within("all of it is read", read_all(&mut guest)).await == content);
    eventually("the next owner removes an abandoned upload", || {
        if abandoned.exists() { Err("it exists".into()) } else { Ok(()) }
    });
    hosts.ok(1, &["snapshot", "create", "vm1@before"]);
    hosts.ok(1, &["volume", "create", "idle", "--size", "32MiB"]);
    let mut idle = hosts.connect(1, "idle").await.expect("let in");
    idle.write(0, &content[..PART], 0).await.expect("a write");
    hosts.ok(1, &["snapshot", "create", "idle@before"]);
    idle.command(xsan_gateway::nbd::proto::command::TRIM, 0, PART as u64, 0).await.expect("a trim");
    idle.disconnect().await.expect("it leaves");
    eventually("only a snapshot of an idle volume needs its cold data", || {
        let stored = entries(&entries(&bucket)[0]).into_iter().filter(|entry| entry.is_dir()).count();
        (stored == 2).ok_or_else(|| format!("{stored} volumes are in the bucket"))
    });
    hosts.signal(1, "TERM");
    hosts.reap(1);
    hosts.restart(1);
    hosts.wait_until_whole(1);
    guest.write(0, &vec![7; PART], 0).await.expect("a write");
    hosts.ok(1, &["pool", "set", &pool, "--no-tier"]);
    eventually("all of it is back", || match tier(&hosts) {
        tier if tier["bytes"] == 0 && tier["unknown"] == serde_json::json!([]) => Ok(()),
        tier => Err(tier.to_string()),
    });
    hosts.ok(1, &["pool", "set", &pool, "--no-tier"]);
    assert_eq!(hosts.ok(2, &["tier", "status"]), serde_json::json!([]));
    std::fs::remove_dir_all(&bucket).expect("nobody needs it");
    assert!(read_all(&mut guest).await[PART..] == content[PART..]);
    assert!(read_all(&mut hosts.connect(2, "vm1@before").await.expect("let in")).await == content);
    let mut idle = hosts.connect(2, "idle@before").await.expect("let in");
    assert!(idle.read(0, PART as u64).await.expect("a read") == content[..PART]);
    hosts.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_read_cold_data_from_an_s3_server_that_fails_or_lies() {
    read_cold_data_despite([Fault::Cut, Fault::Lying]).await;
}

/// Each fault has a volume of its own: what was read once comes back, and is asked of the server no more.
async fn read_cold_data_despite<const N: usize>(faults: [Fault; N]) {
    let Some(server) = S3Server::start() else { return };
    let (proxy, place) = (server.proxy(), server.place("cold"));
    let mut cluster = Cluster::new(&["--device-size", "2GiB"]);
    cluster.set_environment(server.variables(&proxy));
    cluster.start();
    let mut random = Random::of_test();
    let content: Vec<u8> = random.bytes((12 * MIB) as usize);
    for fault in faults {
        let volume = format!("{fault:?}");
        cluster.create_volume(&volume, "16MiB");
        cluster.guest(&volume).await.write(0, &content, 0).await.expect("a write");
    }
    cluster.ok(&["pool", "set", "default", "--tier", &place, "--cold-after", "1s"]);
    // What is not there for sure stays on devices.
    proxy.fail(Fault::Lying, 0..4);
    // Shards serve reads until they are freed, which may be long after the bucket has their segment.
    eventually("devices hold less than one volume needs", || match cluster.used_bytes() {
        used if used < 12 * MIB * 6 / 4 => Ok(()),
        used => Err(format!("{used} bytes; {}", cluster.ok(&["tier", "status"]))),
    });
    for fault in faults {
        let volume = format!("{fault:?}");
        let mut guest = cluster.guest(&volume).await;
        // A read that gets wrong bytes three times fails.
        proxy.fail(fault, 0..if fault == Fault::Lying { 2 } else { 3 });
        let found = within(&volume, guest.read(0, 12 * MIB)).await.expect("a read");
        assert!(found == content, "{volume}: wrong bytes");
        assert!(proxy.met() > 0, "{volume}: the server was not asked");
    }
    proxy.fail(Fault::Forbidden, 0..0);
    for fault in faults {
        cluster.ok(&["volume", "delete", &format!("{fault:?}"), "--now", "--yes", "--force"]);
    }
    let objects = crate::objects::objects(&place, &server.variables(&proxy)).await;
    eventually("nothing of deleted volumes is left there", || {
        let list = || tokio::runtime::Handle::current().block_on(objects.list(String::new()));
        let left = tokio::task::block_in_place(list).expect("a listing");
        if left.len() == 1 { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path()).collect()
}

/// A cluster whose volume `vm1` is entirely in a directory tier, that directory, and the volume's data.
async fn cold_volume() -> (Cluster, PathBuf, Vec<u8>) {
    let mut cluster = Cluster::new(&["--device-size", "1GiB", "--nodes", "1"]);
    cluster.start();
    cluster.create_volume("vm1", "32MiB");
    let content: Vec<u8> = Random::of_test().bytes(12 * MIB as usize);
    cluster.guest("vm1").await.write(0, &content, 0).await.expect("a write");
    let bucket = cluster.dir().with_file_name("bucket");
    std::fs::create_dir(&bucket).expect("a directory");
    cluster.ok(&["pool", "set", "default", "--tier", &bucket.display().to_string(), "--cold-after", "1s"]);
    eventually("the shards are freed", || match cluster.used_bytes() {
        used if used < 6 * MIB && cluster.ok(&["tier", "status"])[0]["live_bytes"] == 12 * MIB => Ok(()),
        used => Err(format!("{used} bytes; {}", cluster.ok(&["tier", "status"]))),
    });
    cluster.ok(&["pool", "set", "default", "--cold-after", "30d"]);
    (cluster, bucket, content)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_tier_is_private() {
    let (mut cluster, bucket, _) = cold_volume().await;
    cluster.stop();

    let mode = |path: &Path| std::fs::metadata(path).expect("it exists").permissions().mode() & 0o777;
    let top = entries(&bucket).remove(0);
    let volume = entries(&top).into_iter().find(|path| path.is_dir()).expect("the volume's directory");
    let objects = entries(&volume);
    assert_eq!([mode(&top), mode(&volume), mode(&objects[0])], [0o700, 0o700, 0o600]);
    // As an earlier release left it.
    std::fs::set_permissions(&top, std::fs::Permissions::from_mode(0o755)).expect("changed");
    cluster.start();
    eventually("the existing tier is private", || if mode(&top) == 0o700 { Ok(()) } else { Err("it is not".into()) });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_counts_cold_data_in_its_own_bucket_and_names_what_needs_it() {
    let (cluster, bucket, _) = cold_volume().await;
    let other = bucket.with_extension("other");
    std::fs::create_dir(&other).expect("a directory");
    cluster.ok(&["pool", "create", "second", "--replicas", "1"]);
    cluster.ok(&["pool", "set", "second", "--tier", &other.display().to_string()]);
    cluster.ok(&["snapshot", "create", "vm1", "--name", "s"]);
    cluster.ok(&["volume", "clone", "vm1@s", "vm2"]);
    cluster.ok(&["snapshot", "delete", "vm1@s", "--yes"]);
    cluster.guest("vm1").await.write(0, &vec![1; 12 * MIB as usize], 0).await.expect("a write");
    cluster.ok(&["volume", "set", "vm1", "--pool", "second", "--allow-less-redundancy"]);
    eventually("only the clone needs the first bucket", || {
        let mut command = std::process::Command::new(program());
        let text =
            outcome(command.arg("--admin").arg(cluster.home().join("admin.sock")).args(["tier", "status"])).stdout;
        if text.contains("(0 B live)") && text.contains("clones of vm1 keep data there") { Ok(()) } else { Err(text) }
    });
    let tiers = cluster.ok(&["tier", "status"]);
    assert!(tiers[0]["bytes"].as_u64() >= Some(12 * MIB) && tiers[1]["bytes"] == 0, "{tiers}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cold_loss_that_a_read_or_a_scrub_finds_is_known_to_later_owners_until_the_object_is_back() {
    let (mut cluster, bucket, content) = cold_volume().await;
    cluster.stop();
    let volume = entries(&entries(&bucket)[0]).into_iter().find(|path| path.is_dir()).expect("the volume's directory");
    let objects: Vec<_> = entries(&volume).into_iter().map(|it| (std::fs::read(&it).expect("an object"), it)).collect();
    let store = |is_damaged: bool| {
        for (bytes, path) in &objects {
            let mut bytes = bytes.clone();
            bytes[4096] ^= u8::from(is_damaged);
            std::fs::write(path, bytes).expect("written");
        }
    };
    let reports = |cluster: &Cluster, is_lost: bool| {
        eventually(&format!("health reports a loss: {is_lost}"), || {
            let health = cluster.run(&["health"]).stdout;
            if health.contains("COLD_DATA_LOST") == is_lost { Ok(()) } else { Err(health) }
        });
    };
    let scrub = |cluster: &Cluster| {
        cluster.ok(&["scrub", "start"]);
        eventually("the scrub ends", || match cluster.ok(&["tier", "status"])[0]["scrub"].clone() {
            scrub if scrub["read_bytes"].is_null() && scrub["unchecked_volumes"] == 0 => Ok(()),
            scrub => Err(scrub.to_string()),
        });
    };
    store(true);
    cluster.start();
    scrub(&cluster);
    reports(&cluster, true);
    store(false);
    scrub(&cluster);
    reports(&cluster, false);

    cluster.stop();
    store(true);
    cluster.start();
    assert!(cluster.guest("vm1").await.read(0, 12 * MIB).await.is_err());
    reports(&cluster, true);
    cluster.stop();
    // It is stalled, so it does not count as ready.
    cluster.spawn();
    reports(&cluster, true);
    let mut guest = cluster.guest("vm1").await;
    assert!(cluster.ok(&["volume", "stat", "vm1"])["engine"]["segments_lost"].as_u64() > Some(0));
    store(false);
    assert!(guest.read(0, 12 * MIB).await.expect("a read") == content);
    reports(&cluster, false);
}

mod soak {
    use super::*;

    fn reports_loss(hosts: &Hosts, at: usize, is_lost: bool) {
        eventually(&format!("n{at} reports a loss: {is_lost}"), || {
            let health = hosts.run(at, &["health"]).stdout;
            if !health.is_empty() && health.contains("COLD_DATA_LOST") == is_lost { Ok(()) } else { Err(health) }
        });
    }

    /// Runs `start`, and waits for the end of the pass.
    fn scrub(hosts: &Hosts, at: usize, start: impl Fn()) {
        let state = || hosts.ok(at, &["tier", "status"])[0]["scrub"].clone();
        let before = state();
        start();
        eventually("the scrub ends", || match state() {
            scrub if scrub != before && scrub["read_bytes"].is_null() && scrub["unchecked_volumes"] == 0 => Ok(()),
            scrub => Err(scrub.to_string()),
        });
    }

    fn leader(hosts: &Hosts) -> usize {
        let mut leader = None;
        eventually("three voters and a leader", || {
            let status = hosts.status(1);
            let nodes = status["nodes"].as_array().expect("nodes");
            leader = nodes.iter().position(|node| node["metadata"] == "leader");
            let voters = nodes.iter().filter(|node| node["metadata"] == "voter").count();
            if leader.is_some() && voters == 2 { Ok(()) } else { Err(status["nodes"].to_string()) }
        });
        leader.expect("waited for") + 1
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn losses_in_s3_are_found_by_scrubs_and_outlive_the_leader_and_the_owner() {
        let Some(server) = S3Server::start() else { return };
        let (proxy, place) = (server.proxy(), server.place("cold"));
        let mut hosts = Hosts::started(3);
        let url = format!("https://{}", crate::remote::enable_https(&mut hosts));
        let (settings, ca) = (server.configure(&proxy, &mut hosts), hosts.dir(1).with_file_name("ca.pem"));
        let restart = |hosts: &mut Hosts, node| hosts.restart_with(node, "XSAN_S3_ENV_FILE", &settings);
        std::fs::write(&ca, hosts.ok(1, &["api-token", "ca"])["certificate"].as_str().expect("PEM")).expect("written");
        let token = hosts.ok(2, &["api-token", "create", "operator", "--role", "operator"])["token"].clone();
        let as_operator = || {
            let mut command = std::process::Command::new(program());
            command.env("XSAN_ADMIN_TOKEN", token.as_str().expect("a token")).env("XSAN_ADMIN_CA", &ca);
            let started = outcome(command.args(["--admin", &url, "scrub", "start"]));
            assert_eq!(started.code, 0, "{started:?}");
        };

        let first = leader(&hosts);
        let [owner, third] = [first % 3 + 1, (first + 1) % 3 + 1];
        hosts.ok(owner, &["volume", "create", "vm1", "--size", "32MiB"]);
        let content: Vec<u8> = Random::of_test().bytes(12 * MIB as usize);
        let mut guest = hosts.connect(owner, "vm1").await.expect("let in");
        guest.write(0, &content, 0).await.expect("a write");
        let pool = hosts.status(1)["pools"][0]["name"].as_str().expect("a name").to_owned();
        hosts.ok(1, &["pool", "set", &pool, "--tier", &place, "--cold-after", "1s"]);
        eventually("the shards are freed", || {
            let (devices, tier) = (hosts.ok(1, &["device", "list"]), hosts.ok(1, &["tier", "status"]));
            let used: u64 =
                devices.as_array().expect("a list").iter().map(|it| it["used"].as_u64().expect("bytes")).sum();
            if used < 6 * MIB && tier[0]["live_bytes"] == 12 * MIB { Ok(()) } else { Err(format!("{used}; {tier}")) }
        });
        hosts.ok(1, &["pool", "set", &pool, "--cold-after", "30d"]);
        let bucket = crate::objects::objects(&place, &server.variables(&proxy)).await;
        let listed = bucket.list(String::new()).await.expect("a list");
        let name = listed.into_iter().max_by_key(|object| object.bytes).expect("an object").name;
        let intact = bucket.get(name.clone(), None, 64 * MIB).await.expect("a read").expect("it exists");

        // The listing shows that an object is missing.
        scrub(&hosts, 2, as_operator);
        reports_loss(&hosts, 2, false);
        bucket.delete(vec![name.clone()]).await.expect("deleted");
        scrub(&hosts, 2, as_operator);
        reports_loss(&hosts, third, true);

        hosts.kill(owner);
        drop(guest);
        hosts.wait_for_state(third, owner, "down");
        reports_loss(&hosts, third, true);
        let mut guest = hosts.connect(third, "vm1").await.expect("let in");
        assert!(hosts.ok(third, &["volume", "stat", "vm1"])["engine"]["segments_lost"].as_u64() > Some(0));
        restart(&mut hosts, owner);
        hosts.wait_for_state(third, owner, "up");

        let gone = leader(&hosts);
        let other = if gone == owner { first } else { owner };
        hosts.kill(gone);
        hosts.wait_for_state(other, gone, "down");
        reports_loss(&hosts, other, true);
        if gone == third {
            guest = hosts.connect(other, "vm1").await.expect("let in");
        }
        assert!(guest.read(0, 12 * MIB).await.is_err());

        // An object that is back, but damaged, is still lost.
        let as_admin = || drop(hosts.run(other, &["scrub", "start"]));
        let mut damaged = intact.clone();
        damaged[4096] ^= 1;
        for (bytes, is_lost) in [(&damaged, true), (&intact, false)] {
            bucket.put(name.clone(), bytes.clone()).await.expect("stored");
            scrub(&hosts, other, as_admin);
            reports_loss(&hosts, other, is_lost);
        }
        assert!(guest.read(0, 12 * MIB).await.expect("a read") == content);
    }

    /// Short check: the simulator's `no_run_of_wrong_answers_fails_a_read_or_stops_the_tier`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn guests_read_cold_data_whatever_an_s3_server_does() {
        let faults = [Fault::Slow, Fault::Silent, Fault::Forbidden, Fault::Throttled, Fault::Cut, Fault::Lying];
        read_cold_data_despite(faults).await;
    }

    /// Opening a FIFO blocks in the kernel, as on an NFS mount whose server is down.
    /// Short check: `a_snapshot_does_not_wait_for_a_recall_that_hangs` in `lsm-block`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn when_a_directory_tier_hangs_only_its_reads_wait() {
        let (mut cluster, bucket, content) = cold_volume().await;
        cluster.stop();
        let volume =
            entries(&entries(&bucket)[0]).into_iter().find(|path| path.is_dir()).expect("the volume's directory");
        let objects = entries(&volume);
        for object in &objects {
            std::fs::rename(object, object.with_extension("saved")).expect("moved");
            assert!(std::process::Command::new("mkfifo").arg(object).status().expect("it runs").success());
        }
        cluster.start();

        cluster.ok(&["pool", "set", "default", "--no-tier"]);
        let mut guest = cluster.guest("vm1").await;
        guest.write(16 * MIB, &content[..4096], 0).await.expect("a write");
        cluster.wait_for_problem("TIER_SILENT", &["reads", "no response"]);
        cluster.ok(&["snapshot", "create", "vm1", "--name", "hung"]);
        assert!(guest.read(16 * MIB, 4096).await.expect("a read") == content[..4096]);
        drop(guest);
        cluster.stop();

        objects.iter().for_each(|object| std::fs::rename(object.with_extension("saved"), object).expect("moved"));
        cluster.start();
        assert!(cluster.guest("vm1").await.read(0, 12 * MIB).await.expect("a read") == content);
    }

    /// Short check: `a_loss_ends_soon_after_its_bytes_are_written_anew` in `lsm-block`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_loss_is_stated_as_a_fact_only_while_a_block_in_use_is_unreadable() {
        let (mut cluster, bucket, _) = cold_volume().await;
        cluster.stop();
        let volume =
            entries(&entries(&bucket)[0]).into_iter().find(|path| path.is_dir()).expect("the volume's directory");
        for object in entries(&volume) {
            let mut bytes = std::fs::read(&object).expect("an object");
            bytes[4096] ^= 1;
            std::fs::write(object, bytes).expect("written");
        }
        cluster.start();
        let mut guest = cluster.guest("vm1").await;
        let is_confirmed = |wanted: bool| {
            eventually(&format!("the loss is confirmed: {wanted}"), || {
                let volume = cluster.ok(&["volume", "stat", "vm1"]);
                let is_fact = volume["redundancy"] == "lost" && volume["loss_unconfirmed"] != true;
                if is_fact == wanted { Ok(()) } else { Err(volume.to_string()) }
            });
        };
        let lost = cluster.ok(&["volume", "lost", "vm1", "--read"]);
        is_confirmed(true);
        for range in lost["unreadable"].as_array().expect("a list") {
            let [offset, bytes] = ["offset", "bytes"].map(|field| range[field].as_u64().expect("a number"));
            guest.write(offset, &vec![1; bytes as usize], 0).await.expect("a write");
        }
        is_confirmed(false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_works_again_is_not_reported_although_no_upload_is_repeated() {
    let cluster = Cluster::started();
    let (bucket, away) = (cluster.dir().with_extension("bucket"), cluster.dir().with_extension("away"));
    std::fs::create_dir(&bucket).expect("a directory");
    cluster.ok(&["pool", "set", "default", "--tier", &bucket.display().to_string(), "--cold-after", "1s"]);
    cluster.create_volume("vm1", "8MiB");
    let mut guest = cluster.guest("vm1").await;
    std::fs::rename(&bucket, &away).expect("moved");
    guest.write(0, &Random::of_test().bytes(4 << 20), 0).await.expect("a write");
    cluster.wait_for_problem("TIER_SILENT", &["uploads"]);
    drop(guest);
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force", "--now"]);
    std::fs::rename(&away, &bucket).expect("moved");
    eventually("the problem ends", || {
        let health = cluster.run(&["health"]).stdout;
        (!health.contains("TIER_SILENT")).ok_or(health)
    });
}
