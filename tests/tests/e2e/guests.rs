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
    let id = back_up(&site);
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

fn back_up(site: &Site) -> String {
    site.ok("virt backup web --to nas --allow-plain")["id"].as_str().expect("an ID").to_owned()
}

#[test]
fn a_rollback_restores_the_suspect_mark_and_leaves_labels_alone() {
    let site = Site::with_libvirt();
    site.write("image", vec![1; 1 << 20]);
    for words in
        ["job pause fetch", "volume import image sys --instant", "volume source give-up sys --accept-data-loss"]
    {
        site.ok(words);
    }
    site.ok("job resume fetch");
    eventually("the source is gone", || site.ok("volume stat sys")["source"].is_null().ok_or_else(String::new));
    define(&site, "web", &["sys"], "");
    site.ok("volume label sys tier=gold old=1");
    site.ok("snapshot schedule --label tier=gold --every 1d");
    site.ok("virt snapshot web --name one");
    let backup = format!("{} --from nas", back_up(&site));
    site.ok("volume label sys --remove old");
    for point in ["one", &backup] {
        site.ok("volume clear-suspect sys");
        let (done, volume) = (site.run(&format!("virt rollback web {point} --yes")), site.ok("volume stat sys"));
        assert!(done.code == 0 && !done.stderr.contains("label"), "{done:?}");
        assert!(volume["suspect"].is_string() && volume["labels"] == json!({ "tier": "gold" }), "{point}: {volume}");
    }
}

#[test]
fn a_rollback_accepts_a_volume_of_another_guest_only_while_it_is_unchanged() {
    let site = site();
    define(&site, "web", &["sys", "base"], "");
    site.define("other", &["base"], "", "");
    site.ok("volume resize base --size 64MiB");
    fill(&site, &["sys", "base"], 1);
    assert!(io(&site, "base", "write -P 1 20M 4k"));
    let roll_back = format!("virt rollback web {} --from nas --yes", back_up(&site));
    fill(&site, &["sys"], 2);
    for (change, undo) in [("write -z -u 20M 4k", "write -P 1 20M 4k"), ("write -P 2 40M 4k", "write -P 0 40M 4k")] {
        assert!(io(&site, "base", change));
        let refused = site.run(&roll_back);
        assert!(refused.stderr.contains("guest other also uses volume base"), "{refused:?}");
        assert!(io(&site, "base", undo));
    }
    site.ok(&roll_back);
    assert!(has_content(&site, "sys", 1));
}

#[test]
fn a_host_runs_one_rollback_of_a_guest_at_a_time() {
    let (site, roll_back) = (site(), "virt rollback web one --yes");
    fill(&site, &["sys"], 1);
    site.ok("virt snapshot web --name one");
    fill(&site, &["sys"], 2);
    site.write("holds", "");
    std::thread::scope(|scope| {
        let first = scope.spawn(|| site.ok(roll_back));
        eventually("it installs the definition", || (!site.read("held").is_empty()).ok_or_else(String::new));
        // Only the first one waits.
        site.write("refuses", "");
        let second = site.run("virt rollback web before-rollback-1 --yes");
        site.remove("holds");
        assert!(second.stderr.contains("another rollback of guest web is running"), "{second:?}");
        first.join().expect("it succeeds");
    });
    assert!(has_content(&site, "sys", 1));
}

#[test]
fn backups_without_the_files_of_a_guest_displace_no_complete_one() {
    let (site, run) = (site(), "backup schedule run nightly --wait");
    fill(&site, &["sys"], 1);
    site.write("web.runs", "");
    site.ok("backup schedule set nightly --guest web --to nas --every 1d --keep 1 --allow-plain");
    site.ok(run);
    site.remove(TPM);
    (0..2).for_each(|_| assert_ne!(site.run(run).code, 0));
    site.ok("backup prune nas --keep 1 --yes");
    let listed = site.ok("backup list nas --guests");
    let lacking = Vec::from_iter(listed.as_array().expect("a list").iter().map(|it| &it["skipped"]));
    assert_eq!(lacking, [&json!([]), &json!(["tpm"])], "{listed}");
}

#[test]
fn a_killed_instant_restore_can_be_repeated() {
    let (site, restore) = (site(), "virt restore web --from nas --name copy --instant");
    fill(&site, &["sys"], 1);
    back_up(&site);
    site.ok("job pause fetch");
    site.write("kills", "");
    assert_ne!(site.run(restore).code, 0);
    let left = site.ok("volume stat sys-copy");
    site.remove("kills");
    site.ok(restore);
    let volume = site.ok("volume stat sys-copy");
    assert!(volume["id"] == left["id"] && !volume["source"].is_null(), "{volume}");
    assert!(io(&site, "sys-copy", "read -P 1 0 64k") && site.read("copy.xml").contains("sys-copy"));
}

#[test]
fn asking_for_a_deleted_guest_leads_to_its_backups() {
    let (site, run) = (site(), "backup schedule run all --wait");
    site.define("other", &["other"], "", "");
    site.ok("backup schedule set all --all-guests --to nas --every 1d --allow-plain");
    site.ok(run);
    site.remove("web.xml");
    let list = format!("backup list {} --guests", site.root.join("nas").display());
    let shown = site.run("virt show web");
    assert!(shown.code == 4 && shown.stderr.contains(&list), "{shown:?}");
    assert!(site.run(&list).stdout.contains("\"web\""));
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
