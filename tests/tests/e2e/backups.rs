//! Backups of volumes go to a directory, and come back: `xsan backup`.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Random, eventually};

const MIB: usize = 1 << 20;
const INVALID: i32 = 2;
const UNHEALTHY: i32 = 3;
const NOT_FOUND: i32 = 4;
const NO_SPACE: i32 = 6;
const CORRUPT: i32 = 9;

/// A directory for backups beside the cluster, which goes with it.
pub fn place(cluster: &Cluster) -> String {
    let folder = cluster.dir().with_extension("backups");
    std::fs::create_dir_all(&folder).expect("a folder");
    folder.display().to_string()
}

/// Bytes that cannot be compressed.
pub fn noise(bytes: usize) -> Vec<u8> {
    Random::of_test().bytes(bytes)
}

/// All packs that are there as a whole; others have a `#` in their names. Completion marks are omitted.
pub fn packs(place: &str) -> Vec<PathBuf> {
    let below = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let packs = below(PathBuf::from(place).join("packs")).flat_map(below);
    packs.filter(|pack| !pack.to_string_lossy().contains('#') && !pack.ends_with("ffffffff-0")).collect()
}

pub async fn content(cluster: &Cluster, volume: &str, bytes: usize) -> Vec<u8> {
    let (mut guest, mut content) = (cluster.guest(volume).await, Vec::new());
    while content.len() < bytes {
        content.extend(guest.read(content.len() as u64, 8 << 20).await.expect("a read"));
    }
    content
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_sends_what_has_changed_and_comes_back_as_it_was() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let place = place(&cluster);
    let create = || cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    let mut guest = cluster.guest("vm1").await;
    let mut monday = vec![0; 64 * MIB];
    monday[4 * MIB..12 * MIB].copy_from_slice(&noise(8 * MIB));
    guest.write(4 << 20, &monday[4 * MIB..12 * MIB], 0).await.expect("a write");
    let first = create();
    assert!(first["sent_bytes"].as_u64() >= Some(8 << 20), "{first}");

    let mut tuesday = monday.clone();
    tuesday[8 * MIB..9 * MIB].copy_from_slice(&noise(MIB));
    guest.write(8 << 20, &tuesday[8 * MIB..9 * MIB], 0).await.expect("a write");
    let second = create();
    let sent = second["sent_bytes"].as_u64().expect("a number");
    assert!((1 << 20..2 << 20).contains(&sent), "what has changed, little more: {second}");
    assert_eq!(cluster.ok(&["snapshot", "list", "vm1"]).as_array().map(Vec::len), Some(1), "the next base stays");

    let id = &first["id"].as_str().expect("an id")[..8];
    cluster.ok(&["backup", "restore", id, "monday", "--from", &place]);
    assert!(content(&cluster, "monday", 64 * MIB).await == monday);
    let prune = ["backup", "prune", &place, "--keep", "1"];
    assert_eq!(cluster.run(&prune).code, INVALID, "nobody is there to be asked");
    let pruned = cluster.ok(&[&prune[..], &["--yes"]].concat());
    assert_eq!(pruned["deleted"], serde_json::json!([first["id"]]), "{pruned}");
    cluster.ok(&["backup", "restore", "vm1", "tuesday", "--from", &place]);
    assert!(content(&cluster, "tuesday", 64 * MIB).await == tuesday, "it needs packs of the first one");

    std::fs::rename(&place, format!("{place}.away")).expect("a rename");
    std::fs::create_dir(&place).expect("a folder");
    let unmounted = cluster.run(&["backup", "create", "vm1", "--to", &place]);
    assert!(unmounted.code == NOT_FOUND && unmounted.stderr.contains("that it is mounted"), "{unmounted:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_was_killed_is_gone_on_with() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "512MiB");
    let place = place(&cluster);
    let (mut guest, data) = (cluster.guest("vm1").await, noise(8 * MIB));
    for at in 0..48 {
        guest.write(at * (8 << 20), &data, 0).await.expect("a write");
    }
    let mut killed = Command::new(program());
    killed.arg("--admin").arg(cluster.home().join("admin.sock")).args(["backup", "create", "vm1", "--to", &place]);
    let mut killed = killed.stdin(Stdio::null()).spawn().expect("the program runs");
    eventually("something is sent", || if packs(&place).is_empty() { Err("nothing".into()) } else { Ok(()) });
    killed.kill().expect("it runs");
    killed.wait().expect("it ends");
    assert_eq!(cluster.ok(&["backup", "list", &place]).as_array().map(Vec::len), Some(0), "it was not complete");
    let instant = cluster.ok(&["snapshot", "list", "vm1"])[0]["created_millis"].as_u64().expect("its snapshot");

    guest.write(0, &vec![1; MIB], 0).await.expect("a write");
    cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    let listed = cluster.ok(&["backup", "list", &place]);
    assert_eq!(listed.as_array().map(Vec::len), Some(2), "{listed}");
    assert_eq!(listed[0]["made_at_millis"], instant, "it has the date of its data");
    assert!(listed[0]["sent_bytes"].as_u64() < Some(384 << 20), "what was sent is not sent again: {listed}");
    assert!(listed[1]["sent_bytes"].as_u64() < Some(2 << 20), "{listed}");
    cluster.ok(&["backup", "restore", listed[0]["id"].as_str().expect("an id"), "vm2", "--from", &place]);
    let restored = content(&cluster, "vm2", 384 * MIB).await;
    assert!(restored.chunks(data.len()).all(|piece| piece == data));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_found_and_a_wrong_key_is_refused() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let place = place(&cluster);
    let keys = ["right", "wrong"].map(|name| {
        let path = cluster.dir().with_extension(name);
        std::fs::write(&path, name).expect("a file");
        path.display().to_string()
    });
    let (right, wrong) = (["--key-file", &keys[0]], ["--key-file", &keys[1]]);
    let with = |arguments: &[&str], key: &[&str]| cluster.run(&[arguments, key].concat());
    cluster.guest("vm1").await.write(0, &noise(4 * MIB), 0).await.expect("a write");
    let create = ["backup", "create", "vm1", "--to", &place];
    assert_eq!(with(&create, &right).code, 0);
    for key in [&wrong[..], &[]] {
        let refused = with(&create, key);
        assert!(refused.code == INVALID && refused.stderr.contains("specify the key"), "{refused:?}");
        assert_eq!(with(&["backup", "list", &place], key).code, INVALID);
    }

    let verify = ["backup", "verify", &place, "--full"];
    assert_eq!(with(&verify, &right).code, 0);
    let pack = &packs(&place)[0];
    let mut bytes = std::fs::read(pack).expect("a pack");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(pack, bytes).expect("damage");
    let found = with(&verify, &right);
    assert_eq!((found.code, &found.json()["damaged"][0]["volume"]), (UNHEALTHY, &"vm1".into()), "{found:?}");
    let restore = ["backup", "restore", "vm1", "vm2", "--from", &place];
    let refused = with(&restore, &right);
    assert!(refused.code == CORRUPT && refused.stderr.contains("--full"), "what is altered needs it: {refused:?}");
    assert!(refused.stderr.contains(&right.join(" ")), "the suggested command needs the key: {refused:?}");
    assert_eq!(cluster.run(&["volume", "stat", "vm2"]).code, NOT_FOUND, "it is removed again");
    assert_eq!(with(&[&restore[..], &["--skip-damaged"]].concat(), &right).code, 0);
    assert_eq!(with(&[&create[..], &["--whole"]].concat(), &right).code, 0);
    assert_eq!(with(&["backup", "verify", &place, "--full", "vm1"], &right).code, 0, "the newest is whole");
}

/// Flips a bit in the first pack that a backup has sent.
fn damage(place: &str, id: &str) {
    let pack = packs(place).into_iter().find(|pack| pack.to_string_lossy().contains(id)).expect("a pack");
    let mut bytes = std::fs::read(&pack).expect("a pack");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(pack, bytes).expect("damage");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sound_backup_stays_and_none_is_built_upon_a_damaged_one() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let place = place(&cluster);
    let create = ["backup", "create", "vm1", "--to", &place];
    let mut guest = cluster.guest("vm1").await;
    let mut ids = Vec::new();
    for at in 0..4 {
        guest.write(at << 20, &noise(MIB), 0).await.expect("a write");
        ids.push(cluster.ok(&create)["id"].as_str().expect("an id").to_owned());
    }
    // Those behind it need what it has sent.
    damage(&place, &ids[1]);
    assert_eq!(cluster.run(&["backup", "verify", &place, "--full"]).code, UNHEALTHY);
    let listed = cluster.ok(&["backup", "list", &place]);
    let damaged: Vec<bool> = (0..4).map(|at| listed[at]["damage"].is_string()).collect();
    assert_eq!(damaged, [false, true, true, true], "{listed}");
    let again = cluster.run(&["backup", "verify", &place]);
    let known = again.json()["damaged_before"].as_array().map(Vec::len);
    assert_eq!((again.code, known), (UNHEALTHY, Some(3)), "it reads no content, and says what is known: {again:?}");

    let prune = ["backup", "prune", &place, "--keep", "2", "--yes"];
    let pruned = cluster.run(&prune);
    assert_eq!(pruned.json()["deleted"], serde_json::json!([]), "damaged ones displace none: {pruned:?}");
    assert!(pruned.stderr.contains("3 of the remaining backups are damaged"), "{pruned:?}");
    let made = cluster.run(&create);
    assert!(made.json()["sent_bytes"].as_u64() > Some(4 << 20), "all of it: {made:?}");
    assert!(made.stderr.contains("is not used as a base"), "{made:?}");
    assert_eq!(cluster.run(&["backup", "verify", &place, "--full", "vm1"]).code, 0);

    let pruned = cluster.run(&[&prune[..3], &[ids[1].as_str(), "--yes"]].concat());
    assert_eq!(pruned.json()["deleted"], serde_json::json!([ids[1]]), "{pruned:?}");

    // Nobody has looked, and a pack is missing.
    let id = made.json()["id"].as_str().expect("an id").to_owned();
    std::fs::remove_dir_all(PathBuf::from(&place).join("packs").join(&id)).expect("packs");
    let pruned = cluster.run(&["backup", "prune", &place, "--keep", "1", "--yes"]);
    assert_eq!(pruned.json()["deleted"], serde_json::json!([]), "{pruned:?}");
    cluster.ok(&["backup", "restore", &ids[0], "vm2", "--from", &place]);
}

#[test]
fn a_restored_volume_has_the_settings_and_marks_of_its_backup() {
    let cluster = Cluster::started();
    let (place, image) = (place(&cluster), cluster.dir().with_extension("image"));
    let run = |words: &str| cluster.run(&Vec::from_iter(words.split(' ')));
    let ok = |words: &str| cluster.ok(&Vec::from_iter(words.split(' ')));
    std::fs::write(&image, noise(MIB)).expect("an image");
    ok("job pause fetch");
    ok(&format!("volume import {} db --instant", image.display()));
    ok("volume source give-up db --accept-data-loss");
    ok("job resume fetch");
    for words in
        ["policy create gold --max-iops 9000", "volume set db --policy gold --quota 4MiB", "volume set-shared db"]
    {
        ok(words);
    }
    ok("volume label db app=shop proxmox/owner=1 --description Orders");
    eventually("the source is gone", || ok("volume stat db")["source"].is_null().ok_or(String::new()));
    let id = ok(&format!("backup create db --to {place}"))["id"].as_str().expect("an ID").to_owned();
    ok(&format!("backup repository add nas {place}"));
    let traits = |name: &str| {
        let volume = ok(&format!("volume stat {name}"));
        ["policy", "quota_bytes", "shared", "description", "suspect"].map(|field| volume[field].clone())
    };
    assert!(!traits("db").iter().any(serde_json::Value::is_null), "{:?}", traits("db"));
    for (name, command, option) in
        [("a", "backup", ""), ("b", "backup", " --instant"), ("c", "job", ""), ("d", "job", " --instant")]
    {
        ok(&format!("{command} restore {id} {name} --from nas{option}"));
        assert_eq!(traits(name), traits("db"), "{command}{option}");
        assert_eq!(ok(&format!("volume stat {name}"))["labels"], serde_json::json!({ "app": "shop" }));
    }
    for name in ["db", "a", "b", "c", "d"] {
        ok(&format!("volume set {name} --no-policy"));
    }
    ok("policy delete gold");
    let restored = run(&format!("backup restore {id} e --from nas"));
    assert!(restored.code == 0 && restored.stderr.contains("without policy \"gold\""), "{restored:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_fit_is_not_restored_and_nobody_else_reads_a_backup() {
    let mut cluster = Cluster::new(&["--device-size", "96MiB"]);
    cluster.start();
    cluster.create_volume("vm1", "1GiB");
    let place = place(&cluster);
    let free = || cluster.ok(&["pool", "stat", "default"])["free_bytes"].as_u64().expect("known");
    let (mut guest, piece, end) = (cluster.guest("vm1").await, noise(4 * MIB), free() * 6 / 10);
    for at in (0..end).step_by(piece.len()) {
        guest.write(at, &piece, 0).await.expect("a write");
    }
    cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    let mode = packs(&place)[0].metadata().expect("a pack").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let before = free();
    let refused = cluster.run(&["backup", "restore", "vm1", "vm2", "--from", &place]);
    assert!(refused.code == NO_SPACE && refused.stderr.contains("of free space"), "{refused:?}");
    assert_eq!(cluster.run(&["volume", "stat", "vm2"]).code, NOT_FOUND, "it is removed again");
    assert!(free() + (8 << 20) > before, "nothing was written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_named_snapshot_of_several_volumes_is_backed_up_incrementally_and_is_kept() {
    let cluster = Cluster::started();
    let (place, data) = (place(&cluster), noise(4 * MIB));
    for volume in ["vm1", "data1"] {
        cluster.create_volume(volume, "8MiB");
        cluster.guest(volume).await.write(0, &data, 0).await.expect("a write");
    }
    let create = |what: &str| cluster.ok(&["backup", "create", what, "--with", "data1", "--to", &place]);
    cluster.ok(&["snapshot", "create", "vm1", "--with", "data1", "--name", "frozen"]);
    cluster.guest("data1").await.write(0, &[2; 4096], 0).await.expect("a write");
    let newer = create("vm1");
    assert_eq!(newer["made_at_millis"], newer["with"][0]["made_at_millis"], "one instant");

    let frozen = create("vm1@frozen");
    let of_data = &frozen["with"][0];
    assert!(of_data["sent_bytes"].as_u64() < Some(64 << 10), "its base is the newer backup: {frozen}");
    cluster.ok(&["backup", "restore", of_data["id"].as_str().expect("an ID"), "again", "--from", &place]);
    assert!(content(&cluster, "again", 4 * MIB).await[..4 * MIB] == data);
    assert_eq!(create("vm1@frozen"), frozen, "a second run returns the same backups");
    create("vm1");
    let snapshots = cluster.ok(&["snapshot", "list", "data1"]);
    assert!(snapshots[0]["name"] == "frozen" && snapshots[2].is_null(), "the user's and one base: {snapshots}");
    assert_eq!(cluster.run(&["backup", "create", "vm1@other", "--to", &place]).code, NOT_FOUND);

    cluster.ok(&["volume", "rename", "vm1", "old"]);
    cluster.create_volume("vm1", "8MiB");
    create("vm1");
    let mut list = Command::new(program());
    let table = outcome(list.args(["backup", "list", &place])).stdout;
    assert!(table.to_lowercase().contains("volume id"), "two volumes had the name vm1: {table}");
}

/// A backup whose cost followed the size would take days.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cost_of_a_backup_does_not_depend_on_the_size_of_a_thin_volume() {
    const SIZE: u64 = 1 << 60;
    let cluster = Cluster::started();
    cluster.create_volume("vm1", &SIZE.to_string());
    let (place, mut guest) = (place(&cluster), cluster.guest("vm1").await);
    let offsets = [0, SIZE - 4096, SIZE / 2];
    for offset in offsets {
        guest.write(offset, &[9; 4096], 0).await.expect("a write");
        cluster.ok(&["backup", "create", "vm1", "--to", &place]);
    }
    cluster.ok(&["backup", "verify", &place, "--full"]);
    cluster.ok(&["backup", "restore", "vm1", "vm2", "--from", &place]);
    let mut restored = cluster.guest("vm2").await;
    for offset in offsets {
        assert!(restored.read(offset, 4096).await.expect("a read") == [9; 4096]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_for_several_unreadable_backups_works_as_printed() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "8MiB");
    let (place, mut guest, mut roots) = (place(&cluster), cluster.guest("vm1").await, Vec::new());
    for at in 0..4 {
        guest.write(at << 20, &noise(4096), 0).await.expect("a write");
        let made = cluster.ok(&["backup", "create", "vm1", "--to", &place]);
        roots.push(format!("{place}/backups/{}", made["id"].as_str().expect("an ID")));
    }
    std::fs::remove_file(&roots[0]).expect("a root");
    roots[1..3].iter().for_each(|root| std::fs::write(root, "damaged").expect("a root"));
    let refused = cluster.run(&["backup", "prune", &place, "--keep", "1", "--yes"]);
    let is_named = |root: &String| refused.stderr.contains(&root[root.len() - 32..]);
    assert!(refused.code == CORRUPT && roots[..3].iter().all(is_named), "{refused:?}");
    let missing = &roots[0][roots[0].len() - 32..][..8];
    assert!(cluster.run(&["backup", "list", &place]).stdout.contains(missing));
    let (by_name, newest) = (cluster.run(&["backup", "restore", "vm1", "copy", "--from", &place]), &roots[3]);
    let newest = &newest[newest.len() - 32..][..8];
    assert!(by_name.code == 2 && by_name.stderr.contains(missing) && by_name.stderr.contains(newest), "{by_name:?}");
    cluster.ok(&["backup", "restore", newest, "copy", "--from", &place]);

    let socket = cluster.dir().join("admin.sock");
    let verified = outcome(Command::new(program()).arg("--admin").arg(socket).args(["backup", "verify", &place]));
    let advice = verified.stdout.lines().find_map(|line| line.split_once(": xsan ")).expect("advice").1;
    cluster.ok(&advice.split(' ').chain(["--yes"]).collect::<Vec<_>>());
    assert_eq!(cluster.ok(&["backup", "verify", &place, "--full"])["backups"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_repositories_at_one_location_each_keep_their_own_base() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let root = place(&cluster);
    let (place, shelf) = (format!("{root}/mounted"), format!("{root}/shelf"));
    let create = || {
        std::fs::create_dir_all(&place).expect("a mount point");
        cluster.run(&["backup", "create", "vm1", "--to", &place])
    };
    cluster.guest("vm1").await.write(0, &noise(4 * MIB), 0).await.expect("a write");
    let first = create();
    assert_eq!(first.code, 0, "{first:?}");

    let other = format!("{root}/other");
    std::fs::create_dir(&other).expect("another disk");
    cluster.create_volume("vm2", "1MiB");
    cluster.ok(&["backup", "create", "vm2", "--to", &other]);
    std::fs::rename(&place, &shelf).and_then(|()| std::fs::rename(&other, &place)).expect("it is mounted");
    let second = create();
    assert!(second.code == 0 && !second.stderr.contains("interrupted"), "{second:?}");
    assert!(second.stderr.contains("xsan snapshot delete vm1@"), "{second:?}");
    assert_eq!(cluster.ok(&["backup", "list", &place]).as_array().map(Vec::len), Some(2));

    std::fs::remove_dir_all(&place).and_then(|()| std::fs::rename(&shelf, &place)).expect("the first one is back");
    let third = create().json();
    assert!(third["sent_bytes"].as_u64().is_some_and(|sent| sent < 1 << 20), "it is incremental: {third}");
}
