//! The records of guests, their recovery points and their protection (docs/design/guests.md).

use crate::all_guests::Site;
use serde_json::{Value, json};
use std::process::Command;
use xsan_tests::eventually;

const UUID: &str = "22222222-2222-4222-8222-222222222222";
const TPM: &str = "var/lib/libvirt/swtpm/22222222-2222-4222-8222-222222222222/tpm2/tpm2-00.permall";
const NVRAM: &str = "var/lib/libvirt/qemu/nvram/web_VARS.fd";

/// Defines the guest with [`UUID`], UEFI variables, a TPM and a console's password.
fn define(site: &Site, name: &str, volumes: &[&str], devices: &str) {
    let head = format!("<uuid>{UUID}</uuid><os><nvram>{}</nvram></os>", site.root.join(NVRAM).display());
    let devices = format!("<tpm><backend type='emulator'/></tpm><graphics type='vnc' passwd='hunter2'/>{devices}");
    site.define(name, volumes, &head, &devices);
}

fn site() -> Site {
    let site = Site::with_libvirt();
    site.write("defines", "");
    define(&site, "web", &["sys"], "");
    site
}

/// The process exits, so the volume has no client afterwards.
fn io(site: &Site, volume: &str, command: &str) -> bool {
    let uri = site.ok(&format!("volume stat {volume}"))["uri"].as_str().expect("a URI").to_owned();
    Command::new("qemu-io").args(["-f", "raw", "-c", command, &uri]).output().expect("qemu-io").status.success()
}

/// Gives the files of the guest, and these volumes, content that [`has_content`] recognizes.
fn fill(site: &Site, volumes: &[&str], version: u8) {
    [NVRAM, TPM].iter().for_each(|file| site.write(file, format!("version {version} of the secret in {file}")));
    assert!(volumes.iter().all(|volume| io(site, volume, &format!("write -P {version} 0 64k"))));
}

fn has_content(site: &Site, volume: &str, version: u8) -> bool {
    let has_files = [NVRAM, TPM].iter().all(|file| site.read(file).starts_with(&format!("version {version} ")));
    has_files && io(site, volume, &format!("read -P {version} 0 64k"))
}

fn protection(site: &Site, guest: &str) -> (String, String) {
    let shown = site.ok(&format!("virt show {guest}"));
    (shown["protection"].as_str().expect("a state").to_owned(), shown["reason"].as_str().unwrap_or("").to_owned())
}

fn points(site: &Site) -> Vec<Value> {
    site.ok("virt show web")["points"].as_array().expect("a list").clone()
}

#[test]
fn a_guest_is_protected_only_while_its_newest_backup_has_all_that_it_uses() {
    let (site, run) = (site(), "backup schedule run nightly --wait");
    fill(&site, &["sys"], 1);
    assert_eq!(protection(&site, "web").0, "unprotected");
    site.ok("backup schedule set disks sys --to nas --every 1d");
    site.ok("backup schedule run disks --wait");
    let (state, reason) = protection(&site, "web");
    assert!(state == "partial" && reason.contains("TPM") && !site.health().contains("PROTECTION_GAP"), "{reason}");
    site.ok("backup schedule set nightly --guest web --to nas --every 1d --keep 1 --monthly 3 --allow-plain");
    site.ok(run);
    assert_eq!(site.ok("virt list")[0]["protection"], "protected");

    // The schedule follows a new name and a new disk.
    site.remove("web.xml");
    define(&site, "shop", &["sys", "data"], "");
    eventually("the watcher finds the disk", || site.health().contains("PROTECTION_GAP").ok_or_else(|| site.health()));
    let (state, reason) = protection(&site, "shop");
    assert!(state == "partial" && !site.run("health").has_problem("PROTECTION_GAP", "shop", &[]), "{reason}");
    site.ok(run);
    assert_eq!(
        (protection(&site, "shop").0, site.ok("backup schedule show nightly")["guest"].clone()),
        ("protected".into(), json!("shop"))
    );
    assert_eq!(site.ok("backup list nas --guests").as_array().map(Vec::len), Some(1), "it continues its history");

    // Another volume with the same name is not the one in the backup.
    site.ok("volume rename data old");
    assert!(site.run("health").has_problem("PROTECTION_GAP", "shop", &["data", "renamed"]));
    site.ok("volume create data --size 8MiB");
    assert_eq!(protection(&site, "shop").0, "partial");
    site.ok(run);

    // A guest that has run must have its files.
    site.write("shop.runs", "");
    site.ok(run);
    site.remove("shop.runs");
    site.remove(NVRAM);
    assert_ne!(site.run(run).code, 0);
    assert_eq!(protection(&site, "shop").0, "partial");
    fill(&site, &[], 2);
    site.ok(run);

    site.write("shop.broken", "");
    assert_eq!(protection(&site, "shop").0, "unknown");
    site.remove("shop.broken");
    assert_eq!(protection(&site, "shop").0, "protected");
    site.ok("backup schedule remove disks");
    std::fs::rename(site.root.join("nas"), site.root.join("away")).expect("a rename");
    site.run(run);
    assert_eq!(protection(&site, "shop").0, "unknown");
    std::fs::rename(site.root.join("away"), site.root.join("nas")).expect("a rename");
    site.ok(run);
    std::fs::remove_dir_all(site.root.join("nas/guest-files")).expect("a folder");
    // No run may replace the damaged backup meanwhile.
    site.write("shop.broken", "");
    site.run("backup schedule verify nightly --wait");
    assert_eq!(protection(&site, "shop").0, "unprotected");
}

#[test]
fn a_guest_returns_to_a_point_in_place_with_its_definition_and_files() {
    let site = site();
    fill(&site, &["sys"], 1);
    let (first, id) = (site.read("web.xml"), site.ok("volume stat sys")["id"].clone());
    assert_eq!(site.ok("virt snapshot web --name one")["omissions"], json!([]));
    assert_eq!((site.run("virt snapshot web --name one").code, protection(&site, "web").0.as_str()), (5, "local"));
    define(&site, "web", &["sys", "later"], "");
    fill(&site, &["sys", "later"], 2);
    let second = site.read("web.xml");

    site.write("web.runs", "");
    assert!(site.run("virt rollback web one --yes").stderr.contains("running"));
    site.remove("web.runs");
    site.write("refuses", "");
    assert_ne!(site.run("virt rollback web one --yes").code, 0);
    assert!(!site.ok("volume stat sys")["incomplete"].is_null(), "it cannot start between two instants");
    assert_ne!(site.run("virt delete-snapshot web before-rollback-1 --yes").code, 0);
    site.remove("refuses");
    site.ok("virt rollback web before-rollback-1 --yes");
    assert!(has_content(&site, "sys", 2) && site.read("web.xml") == second, "an interrupted rollback can be undone");
    site.ok("virt delete-snapshot web before-rollback-1 --yes");
    assert_eq!(site.ok("virt rollback web one --yes")["before"], "before-rollback-1");
    assert!(has_content(&site, "sys", 1) && site.read("web.xml") == first);
    assert_eq!(site.ok("volume stat sys")["id"], id);

    assert_eq!(site.run("virt rollback web before-rollback-1 --yes").code, 0);
    assert!(has_content(&site, "sys", 2) && has_content(&site, "later", 2) && site.read("web.xml") == second);
    site.ok("virt delete-snapshot web one --yes");
    assert!(!site.run("snapshot list").stdout.contains("\"one\""));

    // Its state is hidden, and closed to clients.
    assert_eq!(site.ok("volume list").as_array().map(Vec::len), Some(2));
    let state = format!("guest-state-{}", site.ok("virt show web")["id"].as_str().expect("an ID"));
    assert!(!io(&site, &state, "read 0 4k") && site.run(&format!("volume rename {state} mine")).code != 0);
    assert!(site.ok("virt definition web")["definition"] == second && !site.run("status").stdout.contains("hunter2"));
}

#[test]
fn a_guest_returns_to_a_backup_in_place() {
    let site = site();
    fill(&site, &["sys"], 1);
    let id = site.ok("virt backup web --to nas --allow-plain")["id"].as_str().expect("an ID").to_owned();
    site.ok("volume resize sys --size 16MiB");
    fill(&site, &["sys"], 2);
    assert!(io(&site, "sys", "write -P 3 1M 64k"));
    site.define("other", &["other"], "", "");
    assert_eq!(site.run(&format!("virt rollback other {id} --from nas --yes")).code, 2);
    let done = site.run(&format!("virt rollback web {id} --from nas --yes"));
    assert!(done.code == 0 && has_content(&site, "sys", 1), "{done:?}");
    assert!(io(&site, "sys", "read -P 0 1M 64k"));
    assert_eq!(site.ok("volume stat sys")["size"], 8 << 20);
    assert_eq!(site.run("virt rollback web before-rollback-1 --yes").code, 0);
    assert!(has_content(&site, "sys", 2));
}

#[test]
fn schedules_select_guests_and_labels_for_snapshots_and_backups() {
    let site = site();
    fill(&site, &["sys"], 1);
    for volume in ["a", "b"] {
        site.ok(&format!("volume create {volume} --size 8MiB --label tier=gold"));
    }
    site.ok("snapshot schedule --all-guests --every 1h --keep 2 --yearly 1");
    site.ok("snapshot schedule --label tier=gold --every 1h");
    site.ok("snapshot schedule a b --every 1d");
    let snapshots = |volume: &str| site.ok(&format!("snapshot list {volume}")).as_array().map_or(0, Vec::len);
    eventually("each schedule has run", || {
        (points(&site).len() == 1 && snapshots("b") == 2).ok_or_else(|| site.health())
    });
    assert_eq!((&points(&site)[0]["has_definition"], &points(&site)[0]["is_scheduled"]), (&json!(true), &json!(true)));
    site.ok("snapshot schedule --all-guests --keep 5");
    site.ok("snapshot schedule b a --none");
    let listed = site.ok("snapshot schedules");
    let rules = Vec::from_iter(
        listed.as_array().expect("a list").iter().map(|it| (it["keep"].as_u64(), it["yearly"].as_u64())),
    );
    assert!(rules.len() == 2 && rules.contains(&(Some(5), Some(1))), "{listed}");
    assert_eq!((site.ok("backup schedule list"), snapshots("a")), (json!([]), 2));

    site.ok("backup schedule set gold --label tier=gold --to nas --every 1d --keep 1");
    site.ok("backup schedule run gold --wait");
    site.ok("volume create c --size 8MiB --label tier=gold");
    site.ok("backup schedule run gold --wait");
    assert_eq!(site.ok("backup list nas").as_array().map(Vec::len), Some(3));
    assert_eq!(site.run("health").code, 0, "{}", site.health());
}

#[test]
fn a_volume_that_is_restored_under_its_name_returns_to_its_schedule() {
    let site = site();
    site.ok("backup schedule set disks sys --to nas --every 1d");
    site.ok("backup schedule run disks --wait");
    site.ok("volume delete sys --yes --with-snapshots");
    site.ok("volume create sys --size 8MiB");
    assert!(site.health().contains("BACKUP_VOLUME_SKIPPED"), "an empty volume of that name is no successor");
    site.ok("volume rename sys empty");
    site.ok("backup restore sys sys --from nas");
    let listed = || site.ok("backup schedule show disks");
    eventually("it succeeds the deleted one", || {
        (listed()["volumes"] == json!(["sys"])).ok_or_else(|| listed().to_string())
    });
    site.ok("backup schedule run disks --wait");
}

#[test]
fn all_guests_fail_over_with_their_files_and_an_undeleted_disk_returns() {
    let [east, west] = [(); 2].map(|()| Site::with_libvirt_in(&["--processes", "--nodes", "1"]));
    [&east, &west].iter().for_each(|site| site.write("defines", ""));
    define(&east, "web", &["sys", "data"], "");
    fill(&east, &["sys", "data"], 1);
    let invitation = east.ok("replication invite west")["invitation"].as_str().expect("a text").to_owned();
    west.ok(&format!("replication accept east {invitation}"));
    east.define("scratch", &["scratch"], "", "");
    east.ok("replication create dr --to west --all-guests --exclude scratch --every 1s");
    let becomes = |state: &str| {
        eventually(state, || {
            let seen = protection(&east, "web");
            (seen.0 == state).ok_or_else(|| format!("{seen:?}: {}", east.run("replication list").stdout))
        });
    };
    becomes("protected");
    assert_eq!(east.ok("replication show dr")["groups"], json!(["dr-web"]));
    assert_eq!(west.ok("volume list").as_array().map(Vec::len), Some(2), "the state is hidden at the replica too");

    east.write("web.broken", "");
    eventually("the replica knows that the state is older than the disks", || {
        assert!(io(&east, "sys", "write 1M 4k"));
        let group = west.ok("replication show dr-web");
        let is_marked =
            group["points"].as_array().and_then(|all| all.last()).is_some_and(|it| it["omissions"][0].is_string());
        is_marked.ok_or_else(|| group.to_string())
    });
    east.remove("web.broken");
    east.ok("volume delete data --yes --with-snapshots");
    assert_eq!(protection(&east, "web").0, "partial");
    east.ok("volume restore data");
    becomes("protected");

    fill(&east, &["sys", "data"], 2);
    east.ok("replication demote dr-web");
    west.ok("replication promote dr-web");
    west.ok("replication define dr-web");
    assert_eq!((west.run("replication define dr-web").code, east.run("virt snapshot web").code), (5, 2));
    let file = |site: &Site, name: &str| site.read(&format!("{name}.xml"));
    assert!(file(&west, "web").contains(UUID) && file(&west, "web").contains("hunter2"), "{}", file(&west, "web"));
    assert!(has_content(&west, "sys", 2) && has_content(&west, "data", 2), "{}", file(&west, "web"));

    // A failback replaces the files that the first site still has, and keeps them in a point.
    fill(&west, &["sys", "data"], 3);
    west.ok("replication demote dr-web");
    east.ok("replication promote dr-web");
    east.ok("replication define dr-web");
    assert!(has_content(&east, "sys", 3));
    let kept = points(&east).pop().expect("a point");
    east.ok(&format!("virt rollback web {} --yes", kept["name"].as_str().expect("a name")));
    assert!(east.read(TPM).starts_with("version 2 "));
}
