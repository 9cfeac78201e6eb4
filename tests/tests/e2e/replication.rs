//! `xsan replication` between two clusters of processes.

use crate::encryption::add_setting;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use xsan_tests::{Hosts, Outcome, Random, eventually, tools};

const NO_SPACE: i32 = 6;

fn run(site: &Hosts, words: &str) -> Outcome {
    site.run(1, &words.split(' ').collect::<Vec<_>>())
}

fn ok(site: &Hosts, words: &str) -> Value {
    site.ok(1, &words.split(' ').collect::<Vec<_>>())
}

fn refused(site: &Hosts, words: &str, text: &str) {
    let outcome = run(site, words);
    assert!(outcome.code != 0 && outcome.stderr.contains(text), "{words}: {outcome:?}");
}

/// Runs a command of qemu-io, and returns its output if it fails.
fn io(site: &Hosts, export: &str, command: &str) -> Result<(), String> {
    let uri = format!("nbd+unix:///{export}?socket={}", site.dir(1).join("nbd.sock").display());
    let mode = if command.starts_with("read") { "-r" } else { "-n" };
    let output = tools::tool("qemu-io").args([mode, "-f", "raw", "-c", command, &uri]).output().expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(()) } else { Err(text) }
}

fn group_until(site: &Hosts, what: &str, test: impl Fn(&Value) -> bool) -> Value {
    let mut group = Value::Null;
    eventually(what, || {
        let outcome = run(site, "replication show db");
        group = if outcome.code == 0 { outcome.json() } else { Value::Null };
        test(&group).then_some(()).ok_or(format!("{outcome:?}"))
    });
    group
}

/// Waits until the newest recovery point passes a read, and returns its name.
fn arrives(site: &Hosts, volume: &str, read: &str) -> String {
    let mut point = String::new();
    eventually(read, || {
        let group = group_until(site, "a recovery point", |group| group["points"][0].is_object());
        point = group["points"].as_array().and_then(|all| all.last()?["name"].as_str()).unwrap_or_default().into();
        io(site, &format!("{volume}@{point}"), read)
    });
    point
}

pub(crate) fn pair(east: &Hosts, west: &Hosts) -> String {
    let invitation = ok(east, "replication invite west")["invitation"].as_str().expect("a text").to_owned();
    ok(west, &format!("replication accept east {invitation}"));
    invitation
}

#[test]
fn a_second_site_takes_over_and_gives_back_only_what_has_changed() {
    let (mut east, west) = (Hosts::started(3), Hosts::started(3));
    let expired =
        ok(&east, "replication invite west --valid-for 1s")["invitation"].as_str().expect("a text").to_owned();
    eventually("the invitation expires", || {
        let outcome = run(&west, &format!("replication accept east {expired}"));
        outcome.stderr.contains("has expired").then_some(()).ok_or(format!("{outcome:?}"))
    });
    refused(&west, &format!("replication accept east {}", &expired[..90]), "truncated");
    refused(&east, &format!("replication accept east {expired}"), "its own invitation");
    let invitation = pair(&east, &west);
    refused(&west, &format!("replication accept east {expired}"), "unknown");
    for site in [&west, &east] {
        assert!(!ok(site, "audit").to_string().contains(&invitation[20..60]));
    }

    for volume in ["data", "log"] {
        ok(&east, &format!("volume create {volume} --size 16TiB --label app=db"));
        io(&east, volume, "write -P 1 0 2M").expect("written");
    }
    ok(&west, "volume create log --size 4MiB");
    ok(&east, "replication create db --to west --label app=db --every 1s");
    west.wait_for_problem(1, "REPLICATION_FAILED", &["another volume named log"]);
    east.wait_for_problem(1, "REPLICATION_FAILED", &["another volume named log"]);
    arrives(&west, "data", "read -P 1 0 2M");
    assert_eq!(ok(&west, "replication show db")["points"][0]["omitted"], json!(["log"]));
    ok(&west, "volume rename log other");
    let first = arrives(&west, "log", "read -P 1 0 2M");
    assert!(io(&west, "log", "write 0 4k").is_err_and(|text| text.contains("not its primary")));
    for command in ["volume resize log --size 17TiB", "volume delete log --yes", "snapshot create log"] {
        refused(&west, command, "not its primary");
    }
    refused(&west, &format!("snapshot delete log@{first} --yes"), "recovery point");
    refused(&west, "replication promote db", "still the primary");

    // An unchanged group stays young without a new point.
    let created = ok(&west, "replication show db")["points"][1]["millis"].as_u64().expect("a time");
    let is_later = || SystemTime::now() > UNIX_EPOCH + Duration::from_millis(created + 6000);
    for (site, points) in [(&west, 2), (&east, 1)] {
        let group = group_until(site, "a later round", |it| is_later() && it["age_seconds"].as_u64() <= Some(3));
        assert_eq!(group["points"].as_array().map(Vec::len), Some(points), "{group}");
    }

    ok(&east, "volume create extra --size 4MiB --label app=db");
    ok(&east, "volume resize extra --size 8MiB");
    io(&east, "extra", "write -P 2 7M 4k").expect("written");
    io(&east, "data", "discard 0 1M").expect("trimmed");
    io(&east, "data", "write -P 2 15T 4k").expect("written");
    arrives(&west, "data", "read -P 2 15T 4k");
    assert_eq!(ok(&west, "replication test db")["clones"], json!(["data-test", "extra-test", "log-test"]));
    for (volume, command) in
        [("data-test", "read -P 0 0 1M"), ("extra-test", "read -P 2 7M 4k"), ("log-test", "write 0 4k")]
    {
        io(&west, volume, command).expect(command);
    }

    // The first site is lost with a write that it has not sent.
    ok(&east, "replication peer remove west");
    io(&east, "log", "write -P 3 0 4k").expect("written");
    east.kill_all();
    refused(&west, "replication promote db", "--force");
    ok(&west, "replication promote db --force --yes");
    let problems = west.status(1)["problems"].to_string();
    assert!(!problems.contains("REPLICATION_CONFLICT"), "the first site is not known to run: {problems}");
    io(&west, "log", "read -P 1 0 4k").expect("the last point");
    io(&west, "data", "write -P 4 0 4k").expect("written");

    east.start();
    pair(&east, &west);
    east.wait_for_problem(1, "REPLICATION_CONFLICT", &["both this site and west"]);
    west.wait_for_problem(1, "REPLICATION_CONFLICT", &["both this site and east"]);
    east.kill_all();
    west.wait_for_problem(1, "REPLICATION_CONFLICT", &["if it is lost, run `xsan replication promote db --force`"]);
    ok(&west, "replication promote db --force --yes");
    let problems = west.status(1)["problems"].to_string();
    assert!(!problems.contains("REPLICATION_CONFLICT"), "the operator has declared that site lost: {problems}");
    (1..=3).for_each(|node| east.restart(node));
    east.wait_for_problem(1, "REPLICATION_CONFLICT", &["both this site and west"]);
    west.wait_for_problem(1, "REPLICATION_CONFLICT", &["both this site and east"]);

    ok(&east, "replication demote db");
    arrives(&east, "data", "read -P 4 0 4k");
    let diverged = ok(&east, "replication show db")["diverged"].clone();
    let kept = diverged.as_array().into_iter().flatten().filter_map(Value::as_str).find(|it| it.starts_with("log@"));
    io(&east, kept.expect("a snapshot"), "read -P 3 0 4k").expect("the write that diverged");

    io(&west, "log", "write -P 5 4k 4k").expect("written");
    ok(&west, "replication demote db");
    assert!(io(&west, "log", "write 0 4k").is_err());
    ok(&east, "replication promote db");
    io(&east, "log", "read -P 5 4k 4k").and(io(&east, "log", "read -P 1 0 4k")).expect("all writes of the second site");
    io(&east, "log", "write -P 6 0 4k").expect("written");
    arrives(&west, "log", "read -P 6 0 4k");
    assert_eq!(ok(&west, "replication show db")["diverged"], json!([]));

    // An older point has its names and its members.
    let older = arrives(&west, "log", "read -P 6 0 4k");
    for command in ["rename log swap", "rename data log", "create late --size 4MiB --label app=db"] {
        ok(&east, &format!("volume {command}"));
    }
    arrives(&west, "late", "read 0 4k");
    let promoted = ok(&west, &format!("replication promote db --force --yes --point {older}"));
    assert_eq!(promoted["volumes"], json!(["data", "extra", "log"]));
    io(&west, "log", "read -P 6 0 4k").expect("the volume of that name");
    assert!(!ok(&west, "volume list --label app=db").to_string().contains("\"late\""));
}

/// Makes the `virsh` of host 2 know only this guest.
fn define(site: &Hosts, name: &str, volumes: &[&str]) {
    let disk = |(volume, target): (&&str, &str)| {
        let disk = site.ok(2, &["virt", "xml", volume, "--target", target]);
        disk["xml"].as_str().expect("a disk").to_owned()
    };
    let disks: String = volumes.iter().zip(["vda", "vdb"]).map(disk).collect();
    let xml = format!("<domain><name>{name}</name><devices>{disks}</devices></domain>");
    let script = format!(
        "#!/bin/sh\ncase \" $* \" in *' {name} '*) ;; *) exit 1 ;; esac\n\
         case $1 in domstate) echo running ;; dumpxml) cat <<'E'\n{xml}\nE\n;; *) exit 1 ;; esac\n"
    );
    let bin = site.dir(1).with_extension("bin");
    std::fs::create_dir_all(&bin).expect("created");
    std::fs::write(bin.join("new"), script).expect("written");
    std::fs::set_permissions(bin.join("new"), PermissionsExt::from_mode(0o755)).expect("executable");
    std::fs::rename(bin.join("new"), bin.join("virsh")).expect("renamed");
}

fn start_libvirt(site: &mut Hosts) {
    let path = format!("{}:/usr/bin:/bin", site.dir(1).with_extension("bin").display());
    site.kill(2);
    site.restart_with(2, "PATH", path.as_ref());
    site.wait_until_whole(1);
}

#[test]
fn each_point_keeps_its_guests_definition_and_a_lost_guest_is_reported() {
    let (mut east, west) = (Hosts::started(3), Hosts::with_devices_of(3, "256MiB"));
    for (volume, byte) in ["a", "b", "c"].into_iter().zip(1..) {
        let ack = if volume == "b" { "persisted" } else { "replicated" };
        ok(&east, &format!("volume create {volume} --size 4MiB --ack {ack}"));
        io(&east, volume, &format!("write -P {byte} 0 4k")).expect("written");
    }
    ok(&east, "volume set-shared a");
    define(&east, "web", &["a", "b"]);
    start_libvirt(&mut east);
    pair(&east, &west);
    ok(&east, "replication create db --to west --guest web --every 1s --warn-after 1h");
    let old = arrives(&west, "b", "read -P 2 0 4k");
    let settings = ["a", "b"].map(|volume| ok(&west, &format!("volume stat {volume}")));
    assert_eq!(settings.map(|it| [it["shared"] == true, it["ack"] == "persisted"]), [[true, false], [false, true]]);

    define(&east, "renamed", &["a", "c"]);
    east.wait_for_problem(1, "REPLICATION_FAILED", &["guest web was not found", "replication set db --guest NAME"]);
    io(&east, "a", "write -P 4 0 4k").expect("written");
    let unfollowed = arrives(&west, "a", "read -P 4 0 4k");
    ok(&east, "replication set db --guest renamed");
    assert!(ok(&east, "replication show db")["error"].is_null(), "the advice works at once");
    let new = arrives(&west, "c", "read -P 3 0 4k");

    let disks = |words: &str| ok(&west, &format!("replication definition db{words}"))["disks"].take();
    let with = |second: &str| json!([["vda", "a"], ["vdb", second]]);
    assert_eq!([disks(""), disks(&format!(" --point {unfollowed}"))], [with("c"), with("b")]);
    ok(&west, &format!("replication test db --point {old}"));
    assert_eq!(disks(&format!(" --point {old} --suffix -test")), json!([["vda", "a-test"], ["vdb", "b-test"]]));
    east.kill_all();
    ok(&west, &format!("replication promote db --force --yes --point {old}"));
    assert_eq!([disks(""), disks(&format!(" --point {new}"))], [with("b"), with("c")]);
    assert_eq!(ok(&west, "volume stat a")["shared"], true);
    let device = ok(&west, "device list")[0]["path"].take();
    let has = |text| {
        tools::tool("grep").args(["-qzF", text, device.as_str().expect("a path")]).status().expect("grep").success()
    };
    assert!(has("group/db") && !has("<name>web</name>"), "definitions can have passwords, so no data disk has them");
}

#[test]
fn an_encrypted_guest_arrives_encrypted_and_a_silent_peer_does_not_fill_its_pool() {
    let (mut east, mut west) = (Hosts::with_devices_of(3, "256MiB"), Hosts::started(3));
    let give_key = |site: &Hosts| {
        let key = site.dir(1).with_extension("key");
        ok(site, &format!("key generate {}", key.display()));
        (1..=3).for_each(|node| add_setting(&site.dir(node), &format!("key_file = {key:?}")));
    };
    give_key(&east);
    ok(&east, "volume create sys --size 1GiB --encrypt");
    define(&east, "web1", &["sys"]);
    start_libvirt(&mut east);
    io(&east, "sys", "write -P 1 0 260M").expect("written");

    pair(&east, &west);
    ok(&east, "replication create db --to west --guest web1 --every 1s --warn-after 1h");
    west.wait_for_problem(1, "REPLICATION_FAILED", &["cannot encrypt it"]);
    assert_eq!(ok(&west, "volume list"), json!([]));
    give_key(&west);
    arrives(&west, "sys", "read -P 1 259M 1M");
    assert_eq!(ok(&west, "volume stat sys")["encryption"]["state"], "encrypted");
    let definition = ok(&west, "replication definition db")["definition"].as_str().expect("XML").to_owned();
    assert!(definition.contains("web1") && definition.contains(&tools::name(&west.dir(1))), "{definition}");

    // A failure that the first site has not seen to end would outlast the connection.
    eventually("the first site learns that the key has arrived", || match east.status(1)["problems"].to_string() {
        problems if problems.contains("REPLICATION_FAILED") => Err(problems),
        _ => Ok(()),
    });
    west.kill_all();
    // The second site must not learn this limit: it would be late, and so not healthy, until it has all data again.
    ok(&east, "replication set db --warn-after 2s");
    east.wait_for_problem(1, "REPLICATION_LATE", &["cannot reach site west"]);
    ok(&east, "replication set db --warn-after 1h");
    eventually("an overwrite that needs the space of the hold", || io(&east, "sys", "write -P 2 0 260M"));
    assert_eq!(ok(&east, "replication show db")["points"], json!([]));
    west.start();
    arrives(&west, "sys", "read -P 2 259M 1M");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cold_data_of_a_moving_guest_arrives_and_a_full_replica_resumes() {
    const MIB: usize = 1 << 20;
    let (east, west) = (Hosts::started(3), Hosts::with_devices_of(3, "192MiB"));
    let mut content = Random::of_test().bytes(16 * MIB);
    let write = async |node, bytes: &[u8]| {
        let mut guest = east.connect(node, "vm").await.expect("it opens");
        guest.write(0, bytes, 0).await.and(guest.flush().await).expect("written");
        drop(guest.disconnect().await);
    };
    let has = |content: &[u8]| {
        let (file, group) = (west.dir(1).with_extension("raw"), ok(&west, "replication show db"));
        let point = group["points"].as_array().and_then(|all| all.last()?["name"].as_str()).ok_or(group.to_string())?;
        ok(&west, &format!("volume export vm@{point} {} --force", file.display()));
        (std::fs::read(file).expect("exported") == content).then_some(()).ok_or(group.to_string())
    };
    let has_error = |site, text| group_until(site, text, |it| it["error"].as_str().is_some_and(|it| it.contains(text)));
    ok(&east, "volume create vm --size 16MiB --label app=db");
    write(1, &content).await;
    let (bucket, pool) = (east.dir(1).with_file_name("bucket"), ok(&east, "volume stat vm")["pool"].take());
    std::fs::create_dir(&bucket).expect("a directory");
    ok(&east, &format!("pool set {} --tier {} --cold-after 1s", pool.as_str().expect("a name"), bucket.display()));
    eventually("the data is cold", || {
        let tier = ok(&east, "tier status");
        (tier[0]["live_bytes"].as_u64() >= Some(8 << 20)).then_some(()).ok_or(tier.to_string())
    });

    pair(&east, &west);
    ok(&west, "replication peer set east --limit 2MiB");
    ok(&east, "replication create db --to west --label app=db --every 1s");
    group_until(&west, "a transfer", |group| group["transfer"].is_object() || group["points"][0].is_object());
    for node in [2, 3] {
        content[..4096].fill(node as u8);
        write(node, &content[..4096]).await;
    }
    ok(&west, "replication peer set east --limit 1GiB");
    eventually("the last write arrives", || has(&content));

    ok(&west, "volume create filler --size 1GiB");
    assert!(io(&west, "filler", "write 0 512M").is_err_and(|text| text.contains("No space")));
    let changed = Random::of_test().fork().bytes(16 * MIB);
    write(1, &changed).await;
    has_error(&west, "the pool of the replica is too full");
    has(&content).expect("the last point is intact");
    ok(&west, "volume delete filler --yes --now");
    eventually("the transfer resumes", || has(&changed));

    // A reservation fills a pool without any data.
    group_until(&west, "no error", |group| group["error"].is_null());
    let (pool, mut count) = (ok(&west, "volume stat vm")["pool"].take(), 0_usize);
    // The space of the filler may still be returning, and a transfer may pass before the next check.
    eventually("the replica refuses a change", || {
        let free = ok(&west, &format!("pool stat {}", pool.as_str().expect("a name")))["free_bytes"].as_u64();
        if let mib @ 8.. = free.ok_or("a host has not reported its space")? >> 20 {
            let command = format!("volume create r{count} --size {}MiB --space-reservation 100", mib * 97 / 100);
            let created = run(&west, &command);
            assert!([0, NO_SPACE].contains(&created.code), "{command}: {created:?}");
            count += usize::from(created.code == 0);
        }
        io(&east, "vm", "write 0 4k")?;
        let error = ok(&west, "replication show db")["error"].to_string();
        error.contains("too full").then_some(()).ok_or(error)
    });
    for number in 0..count {
        ok(&west, &format!("volume delete r{number} --yes --now"));
    }

    // The primary itself says why it cuts no point.
    ok(&east, "volume label vm --remove app");
    has_error(&west, "the group has no volumes");
    assert_eq!(has_error(&east, "no volumes")["error"], "the group has no volumes");
}

#[test]
fn a_member_that_does_not_fit_is_omitted_until_there_is_space_and_the_history_gives_way_to_guests() {
    let (east, west) = (Hosts::started(3), Hosts::with_devices_of(3, "128MiB"));
    ok(&west, "volume create guest --size 1GiB");
    io(&west, "guest", "write -P 9 0 100M").expect("written");
    for (volume, size) in [("small", "1M"), ("big", "110M")] {
        ok(&east, &format!("volume create {volume} --size 1GiB --label app=db"));
        io(&east, volume, &format!("write -P 1 0 {size}")).expect("written");
    }
    pair(&east, &west);
    ok(&east, "replication create db --to west --label app=db --every 1s");
    arrives(&west, "small", "read -P 1 0 1M");
    east.wait_for_problem(1, "REPLICATION_FAILED", &["too full for big"]);
    assert_eq!(ok(&west, "replication show db")["points"][0]["omitted"], json!(["big"]));

    ok(&west, "volume delete guest --yes --now");
    arrives(&west, "big", "read -P 1 109M 1M");
    for byte in 2..4 {
        io(&east, "big", &format!("write -P {byte} 0 20M")).expect("written");
        arrives(&west, "big", &format!("read -P {byte} 19M 1M"));
    }
    ok(&west, "volume create guest --size 1GiB");
    for at in (0..36).step_by(3) {
        eventually("a write that needs the space of the history", || io(&west, "guest", &format!("write {at}M 3M")));
    }
    assert!(run(&west, "events").stdout.contains("because its pool is nearly full"));
    arrives(&west, "big", "read -P 3 0 20M");
}
