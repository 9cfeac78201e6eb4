//! The cluster runs backup schedules (docs/design/management.md#scheduled-backups).

use crate::backups::noise;
use serde_json::Value;
use xsan_tests::{Cluster, Hosts, eventually};

const MIB: usize = 1 << 20;

fn expect(holds: bool, seen: &Value) -> Result<(), String> {
    if holds { Ok(()) } else { Err(seen.to_string()) }
}

fn arguments(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn health_reports_the_damage_that_a_verification_finds_until_the_backup_is_deleted() {
    let cluster = Cluster::started();
    let place = cluster.dir().with_extension("nas").display().to_string();
    std::fs::create_dir(&place).expect("a directory");
    let image = format!("{place}.raw");
    std::fs::write(&image, noise(MIB)).expect("an image");
    cluster.ok(&["volume", "import", &image, "vm1"]);
    cluster.ok(&[arguments("backup schedule set db vm1 --every 1d --to"), vec![&place]].concat());
    let show = || cluster.ok(&arguments("backup schedule show db"));
    eventually("the first backup", || expect(!show()["last_success"].is_null(), &show()));
    let damaged = cluster.ok(&["backup", "list", &place])[0]["id"].as_str().expect("an ID").to_owned();
    std::fs::remove_dir_all(format!("{place}/packs")).expect("its data");

    assert_eq!(cluster.run(&["backup", "verify", &place]).code, 3);
    cluster.wait_for_problem("BACKUP_FAILED", &["1 earlier backup"]);
    cluster.ok(&["backup", "prune", &place, &damaged, "--yes"]);
    cluster.ok(&arguments("backup schedule run db --wait"));
    cluster.ok(&["backup", "verify", &place]);
    assert!(!cluster.run(&["health"]).stdout.contains("BACKUP_"));
}

#[test]
fn a_schedule_verifies_its_backups_and_the_advice_for_damage_works() {
    let cluster = Cluster::started();
    let place = cluster.dir().with_extension("nas").display().to_string();
    std::fs::create_dir(&place).expect("a directory");
    let image = format!("{place}.raw");
    std::fs::write(&image, noise(MIB)).expect("an image");
    cluster.ok(&["volume", "import", &image, "vm1"]);
    cluster.create_volume("vm2", "8MiB");
    let set = cluster.ok(&[arguments("backup schedule set db vm1 vm2 --every 1d --to"), vec![&place]].concat());
    assert_eq!(set["schedule"]["verification"]["every_seconds"], 7 * 86_400, "{set}");
    let show = || cluster.ok(&arguments("backup schedule show db"));
    eventually("the first backup", || expect(!show()["last_success"].is_null(), &show()));
    let verify = || cluster.run(&arguments("backup schedule verify db --wait"));
    let found = |done: xsan_tests::Outcome| (done.code, done.json()["damaged"].as_u64());

    let listed = cluster.ok(&["backup", "list", &place]);
    let backup = listed.as_array().expect("a list").iter().find(|backup| backup["volume"] == "vm1").expect("a backup");
    let id = backup["id"].as_str().expect("an ID");
    let packs = std::fs::read_dir(format!("{place}/packs/{id}")).expect("its packs").flatten();
    let pack = packs.map(|entry| entry.path()).min().expect("a pack");
    let mut bytes = std::fs::read(&pack).expect("a pack");
    bytes[MIB / 2] ^= 1;
    std::fs::write(&pack, bytes).expect("damage");
    assert_eq!(found(verify()), (0, Some(0)), "a quick verification does not read the data");
    assert_eq!(show()["verification"]["last_result"]["backups"], 2);
    cluster.ok(&arguments("backup schedule set db --verify-depth full"));
    assert_eq!(found(verify()), (3, Some(1)));
    let health = || cluster.run(&["health"]).stdout;
    let advice = format!("`xsan backup verify {place} --full` shows");
    assert!(health().contains("BACKUP_VERIFY_FAILED") && health().contains(&advice), "{}", health());
    eventually("a new backup replaces it", || expect(show()["last_success"]["attempt"] == 2, &show()));
    cluster.ok(&["backup", "prune", &place, id, "--yes"]);
    assert_eq!(found(verify()), (0, Some(0)));
    assert!(!health().contains("BACKUP_VERIFY"), "{}", health());

    std::fs::rename(&place, format!("{place}.unmounted")).expect("a rename");
    assert_ne!(verify().code, 0);
    assert!(cluster.run(&["health"]).has_problem("BACKUP_VERIFY_FAILED", "db", &[]), "{}", health());
    std::fs::rename(format!("{place}.unmounted"), &place).expect("a rename");
    cluster.ok(&arguments("backup schedule set db --verify-every never"));
    assert!(!health().contains("BACKUP_VERIFY") && verify().stderr.contains("is off"));
}

#[test]
fn a_schedule_prunes_only_its_own_backups_and_reports_a_missing_repository() {
    let cluster = Cluster::started();
    let place = cluster.dir().with_extension("nas").display().to_string();
    std::fs::create_dir(&place).expect("a directory");
    ["vm1", "vm2"].iter().for_each(|name| cluster.create_volume(name, "16MiB"));
    let manual = cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    let set = [arguments("backup schedule set db vm1 vm2 --every 1d --keep 1 --to"), vec![&place]].concat();
    assert_ne!(cluster.run(&[&set[..], &["--key-file", "/nonexistent"]].concat()).code, 0);
    cluster.ok(&set);
    let run = arguments("backup schedule run db --wait");
    cluster.ok(&run);
    cluster.ok(&arguments("volume rename vm2 log"));
    cluster.ok(&arguments("volume rename vm1 old"));
    cluster.ok(&run);
    let listed = cluster.ok(&["backup", "list", &place]);
    let backups = listed.as_array().expect("a list");
    assert!(backups.len() == 3 && backups.iter().any(|backup| backup["id"] == manual["id"]), "{listed}");
    let refused = cluster.run(&["backup", "restore", "vm1", "copy", "--from", &place]);
    assert!(refused.code == 2 && refused.stderr.contains("named old"), "vm1 has newer backups: {refused:?}");

    // As if the share were not mounted.
    std::fs::rename(&place, format!("{place}.unmounted")).expect("a rename");
    std::fs::create_dir(&place).expect("a directory");
    assert_ne!(cluster.run(&run).code, 0);
    assert!(cluster.run(&["health"]).stdout.contains("BACKUP_FAILED"));
    std::fs::remove_dir(&place).expect("nothing was written to the mount point");
    std::fs::rename(format!("{place}.unmounted"), &place).expect("a rename");
    cluster.ok(&run);
    assert!(!cluster.run(&["health"]).stdout.contains("BACKUP_"));

    cluster.ok(&arguments("backup schedule remove db"));
    eventually("its snapshots are deleted", || {
        let snapshots = cluster.ok(&arguments("snapshot list log"));
        expect(snapshots.as_array().is_some_and(Vec::is_empty), &snapshots)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_was_prepared_for_a_schedule_does_not_replace_its_backups() {
    let cluster = Cluster::started();
    let place = cluster.dir().with_extension("nas").display().to_string();
    std::fs::create_dir(&place).expect("a directory");
    cluster.create_volume("vm1", "16MiB");
    let set = cluster.ok(&[arguments("backup schedule set db vm1 --every 1d --keep 1 --to"), vec![&place]].concat());
    let show = || cluster.ok(&arguments("backup schedule show db"));
    eventually("the first backup", || expect(!show()["last_success"].is_null(), &show()));
    let id = &set["schedule"]["label"].as_str().expect("a label")[3..];
    let next = show()["last_success"]["attempt"].as_u64().expect("a number") + 1;
    cluster.ok(&["snapshot", "create", &format!("vm1@backup-schedule-{id}-{next}")]);
    let data = noise(MIB);
    cluster.guest("vm1").await.write(0, &data, 0).await.expect("a write");

    let run = arguments("backup schedule run db --wait");
    if cluster.run(&run).code != 0 {
        cluster.ok(&run);
    }
    cluster.ok(&["backup", "restore", "vm1", "restored", "--from", &place]);
    assert!(cluster.guest("restored").await.read(0, 1 << 20).await.expect("a read") == data);
}

mod soak {
    use super::*;

    /// Short check: the simulator's `a_backup_schedule_survives_the_faults_of_daemons`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn another_host_completes_the_backup_of_a_host_that_was_killed() {
        let mut hosts = Hosts::started(3);
        let place = hosts.dir(1).with_file_name("nas");
        std::fs::create_dir(&place).expect("a directory");
        let (drafts, place) = (place.join("drafts"), place.display().to_string());
        hosts.ok(1, &arguments("volume create vm1 --size 64MiB"));
        let show = |hosts: &Hosts, at| hosts.ok(at, &arguments("backup schedule show nightly"));
        // A backup may finish before its host is frozen; then the test tries again.
        let (victim, other, content) = loop {
            let (mut guest, content) = (hosts.connect(1, "vm1").await.expect("a connection"), noise(8 * MIB));
            guest.write(0, &content, 0).await.expect("a write");
            drop(guest);
            let _ = hosts.run(1, &arguments("backup schedule remove nightly"));
            hosts.ok(
                1,
                &["backup", "schedule", "set", "nightly", "vm1", "--every", "1d", "--keep", "1", "--to", &place],
            );
            let mut seen = Value::Null;
            eventually("the backup sends data", || {
                let has_draft = std::fs::read_dir(&drafts).is_ok_and(|mut drafts| drafts.next().is_some());
                seen = show(&hosts, 1);
                expect(has_draft || !seen["last_success"].is_null(), &seen)
            });
            let Some(node) = seen["running"]["node"].as_str() else { continue };
            let victim: usize = node[1..].parse().expect("a number");
            hosts.signal(victim, "STOP");
            if show(&hosts, victim % 3 + 1)["last_success"].is_null() {
                let requested = hosts.ok(victim % 3 + 1, &arguments("backup schedule run nightly"));
                // The host may have been marked down meanwhile.
                let is_replaced = !show(&hosts, victim % 3 + 1)["last_failure"].is_null();
                assert!(requested["already_running"] == true || is_replaced, "no second backup: {requested}");
                break (victim, victim % 3 + 1, content);
            }
            hosts.signal(victim, "CONT");
        };
        hosts.kill(victim);
        eventually("another host stores the backup", || {
            let seen = show(&hosts, other);
            expect(!seen["last_success"].is_null(), &seen)
        });
        assert_eq!(
            hosts.ok(other, &arguments("snapshot list vm1")).as_array().map(Vec::len),
            Some(1),
            "only the base stays"
        );
        hosts.ok(other, &["backup", "restore", "vm1", "restored", "--from", &place]);
        let mut guest = hosts.connect(other, "restored").await.expect("a connection");
        assert!(guest.read(0, 8 << 20).await.expect("a read") == content);
    }
}
