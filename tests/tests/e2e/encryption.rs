//! Encryption at rest, by docs/use/encryption.md. The recovery of an encrypted volume is in `recover.rs`.

use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::load::{Writer, read_all_back, write_some};
use xsan_tests::{Cluster, Hosts, Ledger, Random, eventually, within};

const MIB: usize = 1 << 20;
const SECRET: &str = "the combination of the safe is 4-8-15-16-23-42. ";
const PUBLIC: &str = "the shop is open from nine until five o'clock. ";

/// Adds a key to a file, and returns its ID.
pub(crate) fn generate_key(file: &Path) -> String {
    let made = outcome(Command::new(program()).args(["--output", "json", "key", "generate"]).arg(file));
    made.json()["id"].as_str().expect("an ID").to_owned()
}

/// Adds a line to the settings of the node in `dir`.
pub(crate) fn add_setting(dir: &Path, line: &str) {
    let file = dir.join("xsan.toml");
    let settings = std::fs::read_to_string(&file).expect("settings");
    std::fs::write(file, format!("{line}\n{settings}")).expect("written");
}

/// The files below `dir` that contain `text`.
pub(crate) fn files_with(dir: &Path, text: &str) -> String {
    let found = outcome(Command::new("grep").env("LC_ALL", "C").args(["-rlzaF", "-D", "skip", text]).arg(dir));
    // The daemon deletes files meanwhile.
    let is_complete = found.stderr.lines().all(|line| line.ends_with("No such file or directory"));
    assert!(found.code <= 2 && is_complete, "{found:?}");
    found.stdout
}

/// Compressible text, and noise that makes it fill segments.
fn content(random: &mut Random, text: &str, bytes: usize) -> Vec<u8> {
    let mut content = random.bytes(bytes);
    for block in content.chunks_mut(4096) {
        block.iter_mut().zip(text.bytes().cycle().take(2048)).for_each(|(byte, letter)| *byte = letter);
    }
    content
}

async fn check(cluster: &Cluster, contents: &[(String, Vec<u8>)]) {
    for (name, data) in contents {
        let mut guest = cluster.guest(name).await;
        assert!(guest.read(0, data.len() as u64).await.expect("a read") == *data, "{name}");
        guest.disconnect().await.expect("disconnected");
    }
}

fn wait_for(what: &str, get: impl Fn() -> Value, holds: impl Fn(&Value) -> bool) {
    eventually(what, || Some(get()).filter(|found| !holds(found)).map_or(Ok(()), |found| Err(found.to_string())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_of_an_encrypted_volume_is_in_no_file_after_cleaning_repair_and_tiering() {
    let (mut random, outside) = (Random::of_test(), tempfile::tempdir().expect("a directory"));
    let key = outside.path().join("cluster.key");
    generate_key(&key);
    let mut cluster = Cluster::new(&["--nodes", "3", "--device-size", "384MiB", "--key-file", &key.to_string_lossy()]);
    cluster.start();
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let stat = |name: &str| cluster.ok(&["volume", "stat", name]);
    cluster.ok(&["policy", "create", "secret", "--compress", "--encrypt"]);
    cluster.ok(&["policy", "create", "public", "--compress"]);
    cluster.ok(&["pool", "create", "other", "--ec", "2+1"]);
    std::fs::create_dir(path("bucket")).expect("a directory");

    let mut contents = Vec::new();
    for (name, text) in [("secret", SECRET), ("public", PUBLIC)] {
        cluster.ok(&["volume", "create", name, "--size", "16MiB", "--policy", name]);
        let data = content(&mut random, text, 16 * MIB);
        cluster.guest(name).await.write(0, &data, 0).await.expect("a write");
        cluster.ok(&["snapshot", "create", name, "--name", "first"]);
        contents.push((format!("{name}@first"), data.clone()));
        // The clone has no policy.
        let clone = format!("{name}-clone");
        cluster.ok(&["volume", "clone", &format!("{name}@first"), &clone]);
        contents.extend([(name.to_owned(), data.clone()), (clone, data)]);
    }
    // These small writes go through the journals, and need repair afterwards.
    cluster.ok(&["node", "stop", "n3"]);
    for (name, data) in contents.iter_mut().filter(|(name, _)| !name.contains('@')) {
        let (mut guest, text) = (cluster.guest(name).await, if name.starts_with("secret") { SECRET } else { PUBLIC });
        for offset in (100..data.len()).step_by(MIB) {
            let new = content(&mut random, text, 10_000);
            guest.write(offset as u64, &new, 0).await.expect("a write");
            data[offset..][..new.len()].copy_from_slice(&new);
        }
        cluster.ok(&["snapshot", "create", name, "--name", "degraded"]);
        cluster.ok(&["snapshot", "delete", &format!("{name}@degraded"), "--yes"]);
    }
    cluster.ok(&["node", "start", "n3"]);
    cluster.wait_until_whole();

    check(&cluster, &contents).await;
    let purge = ["volume", "delete", "secret", "--now", "--with-snapshots", "--force", "--yes"];
    assert_eq!(cluster.run(&purge).code, 2, "its clone needs its key");
    cluster.ok(&["volume", "salvage", "secret-clone", "rescued"]);
    contents.push(("rescued".into(), contents[2].1.clone()));

    let own = cluster.ok(&["volume", "create", "own", "--size", "4MiB", "--pool", "other", "--encrypt"]);
    assert_eq!(own["encryption"]["state"], "encrypted");
    cluster.ok(&["volume", "delete", "own", "--now", "--yes"]);

    // The cleaner copies all live data, into a pool that does not encrypt, and from there to the bucket.
    for clone in ["secret-clone", "public-clone"] {
        cluster.ok(&["volume", "flatten", clone]);
    }
    cluster.ok(&["volume", "set", "secret", "--pool", "other", "--no-policy", "--allow-less-redundancy"]);
    wait_for("the clone is flattened", || stat("secret-clone"), |volume| volume["flattens"] == false);
    wait_for("the volume has moved", || stat("secret"), |volume| !volume["pool_move"]["waits_for"].is_null());
    assert!(stat("secret")["engine"]["copied_bytes"].as_u64() > Some(0));
    // The devices discard what goes to the bucket, so only now is the plain text certain to be on them.
    assert!(files_with(&cluster.dir(), PUBLIC).contains("device.img"));
    assert_eq!(files_with(&cluster.dir(), SECRET), "");
    for pool in ["default", "other"] {
        cluster.ok(&["pool", "set", pool, "--tier", &path("bucket"), "--cold-after", "1s"]);
    }
    for (name, state) in [("secret", "encrypted"), ("secret-clone", "encrypted"), ("public", "off")] {
        wait_for("data is in the bucket", || stat(name), |volume| volume["cold_bytes"].as_u64() > Some(0));
        assert_eq!(stat(name)["encryption"]["state"], state, "{name}");
    }
    assert!(files_with(&cluster.dir().join("bucket"), PUBLIC).contains("bucket"));
    assert_eq!(files_with(&cluster.dir().join("bucket"), SECRET), "");
    check(&cluster, &contents).await;

    assert_eq!(cluster.run(&["option", "set", "volume", "secret", "encrypt=false"]).code, 2);
    let (image, backups) = (outside.path().join("secret.raw"), outside.path().join("backups"));
    std::fs::create_dir(&backups).expect("a directory");
    cluster.ok(&["volume", "export", "secret@first", &image.to_string_lossy(), "--allow-plain"]);
    cluster.ok(&["backup", "create", "secret@first", "--to", &backups.to_string_lossy(), "--allow-plain"]);
    let restore = cluster.run(&[
        "backup",
        "restore",
        "secret",
        "restored",
        "--from",
        &backups.to_string_lossy(),
        "--pool",
        "other",
    ]);
    assert!(restore.code == 2 && restore.stderr.contains("--allow-plain"), "{restore:?}");
    let elsewhere =
        Cluster::started().run(&["backup", "restore", "secret", "new", "--from", &backups.to_string_lossy()]);
    assert!(elsewhere.code == 2 && elsewhere.stderr.contains("secret was encrypted"), "{elsewhere:?}");
    cluster.stop();
    // The parent directory also has the log.
    let all = cluster.dir().join("..");
    let key = std::fs::read_to_string(key).expect("the key");
    assert_eq!(files_with(&all, &format!("{SECRET}\n{}", key.lines().last().expect("a line"))), "");

    // The flattened clone no longer needs its parent's key.
    cluster.start();
    cluster.ok(&purge);
    check(&cluster, &contents[2..3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_volume_leaves_the_cluster_in_plain_text_only_on_request() {
    let outside = tempfile::tempdir().expect("a directory");
    let key = outside.path().join("cluster.key");
    generate_key(&key);
    let mut cluster = Cluster::new(&["--nodes", "3", "--device-size", "384MiB", "--key-file", &key.to_string_lossy()]);
    cluster.start();
    let run = |words: &str| outcome(cluster.client().args(words.split(' ')).current_dir(outside.path()));
    let ok = |words: &str| assert_eq!(run(words).code, 0, "{words}");
    let refuse = |words: &str| {
        let refused = run(words);
        assert!(refused.code != 0 && refused.stderr.contains("--allow-plain"), "{words}: {refused:?}");
    };
    for name in ["manual", "scheduled", "other", "keyed"] {
        std::fs::create_dir(outside.path().join(name)).expect("a directory");
    }
    ok("volume create secret --size 4MiB --encrypt");
    ok("volume create later --size 4MiB");
    cluster.guest("secret").await.write(0, SECRET.as_bytes(), 0).await.expect("a write");
    ok("snapshot create secret --name s");
    ok("volume clone secret@s clone");

    refuse("volume export secret@s image.raw");
    for what in ["secret", "secret@s", "clone", "later --with secret"] {
        refuse(&format!("backup create {what} --to manual"));
    }
    refuse("backup schedule set a secret --to scheduled --every 1d");
    for name in ["manual", "scheduled"] {
        assert_eq!(outside.path().join(name).read_dir().expect("a directory").count(), 0, "no repository is created");
    }
    ok("backup create secret --to keyed --key-file cluster.key");

    // A series that exists continues, but admits no other volume.
    ok("backup create secret --to manual --allow-plain");
    ok("backup create secret --to manual");
    refuse("backup create clone --to manual");

    ok("backup schedule set a later --to scheduled --every 1d");
    ok("backup schedule run a --wait");
    ok("option set volume later encrypt=true");
    refuse("backup schedule run a --wait");
    assert!(run("health").stdout.contains("BACKUP_UNENCRYPTED"));
    ok("backup schedule set a --allow-plain");
    ok("backup schedule set a --keep 3");
    ok("backup schedule run a --wait");
    refuse("backup schedule set a --to other");

    if !xsan_tests::tools::installed(&["qemu-img"]) {
        return;
    }
    ok("volume export secret@s image.qcow2 --allow-plain");
    ok("volume create target --size 4MiB --encrypt");
    let import = |options: &[&str]| {
        let image = std::fs::File::open(outside.path().join("image.qcow2")).expect("the image");
        let mut command = cluster.client();
        command.args(["volume", "import", "-", "target", "--existing"]).args(options).current_dir(outside.path());
        command.stdin(image).output().expect("it runs").status.code()
    };
    assert_eq!(import(&[]), Some(2), "a piped image is unpacked in plain text");
    assert_eq!(import(&["--temp-dir", "."]), Some(0));
}

fn key_file(hosts: &Hosts, node: usize) -> PathBuf {
    hosts.dir(node).with_extension("key")
}

fn give_keys(hosts: &Hosts, from: &Path) {
    for node in 1..=3 {
        std::fs::copy(from, key_file(hosts, node)).expect("copied");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_are_encrypted_online_repaired_without_the_key_and_survive_its_rotation() {
    let (mut random, mut hosts) = (Random::of_test(), Hosts::with_devices_of(3, "512MiB"));
    let ledgers = ["busy", "idle"].map(|name| (name, Arc::new(Mutex::new(Ledger::new(8 * MIB as u64)))));
    for (name, ledger) in &ledgers {
        hosts.ok(1, &["volume", "create", name, "--size", "8MiB"]);
        write_some(hosts.dir(1), name, ledger, &mut random, 2, 8 * MIB as u64).await;
    }
    hosts.ok(1, &["snapshot", "create", "idle", "--name", "plain"]);
    hosts.stop();
    hosts.start();

    // The key is supplied without a restart.
    let encrypt = ["pool", "set", "default", "--encrypt"];
    let keys = hosts.dir(1).with_file_name("keys");
    let old = generate_key(&keys);
    give_keys(&hosts, &keys);
    for node in [1, 2] {
        add_setting(&hosts.dir(node), &format!("key_file = {:?}", key_file(&hosts, node)));
    }
    let refused = hosts.run(1, &encrypt);
    assert!(refused.code == 2 && refused.stderr.contains("n3: neither key_file nor"), "{refused:?}");
    assert_eq!(hosts.run(1, &["volume", "create", "new", "--size", "4MiB", "--encrypt"]).code, 2);
    assert_eq!(hosts.run(1, &["volume", "stat", "new"]).error_code(), "not_found");
    add_setting(&hosts.dir(3), &format!("key_command = ['cat', {:?}]", key_file(&hosts, 3)));

    let (budget, ledger) = (Arc::new(AtomicU64::new(48 * MIB as u64)), Arc::clone(&ledgers[0].1));
    let writer =
        Writer { dir: hosts.dir(2), volume: "busy".into(), ledger, random: random.fork(), budget: Arc::clone(&budget) };
    let load = tokio::spawn(writer.run());
    wait_for(
        "the guest writes",
        || budget.load(Ordering::Relaxed).into(),
        |left| left.as_u64() < Some(47 * MIB as u64),
    );
    hosts.ok(1, &encrypt);
    within("the guest", load).await.expect("no wrong read").1.expect("no request fails");
    let encryption = |name: &str| hosts.ok(3, &["volume", "stat", name])["encryption"].clone();
    wait_for("the busy volume is converted", || encryption("busy"), |found| found["state"] == "encrypted");
    wait_for(
        "only the snapshot is left",
        || encryption("idle"),
        |found| found["waits_for"].to_string().contains("snapshots"),
    );
    assert!(
        encryption("idle")["state"] == "encrypting"
            && hosts.ok(3, &["job", "list"]).to_string().contains("\"encrypt\"")
    );
    assert_eq!(hosts.run(3, &["compliance"]).code, 3);
    hosts.ok(1, &["snapshot", "delete", "idle@plain", "--yes"]);
    wait_for("the idle volume is converted", || encryption("idle"), |found| found["state"] == "encrypted");

    // n3 misses writes, and then all hosts start with a wrong key.
    hosts.kill(3);
    write_some(hosts.dir(2), "busy", &ledgers[0].1, &mut random, 2, 4 * MIB as u64).await;
    hosts.ok(2, &["snapshot", "create", "busy", "--name", "degraded"]);
    hosts.stop();
    let wrong = keys.with_extension("wrong");
    generate_key(&wrong);
    give_keys(&hosts, &wrong);
    (1..=3).for_each(|node| hosts.restart(node));
    let problems = || serde_json::from_str::<Value>(&hosts.run(1, &["status"]).stdout).unwrap_or_default();
    wait_for("all is repaired, and only the key is missing", problems, |status| {
        let codes = status["problems"].as_array().into_iter().flatten().filter(|found| found["severity"] != "info");
        let volumes = status["volumes"].as_array().into_iter().flatten();
        codes.map(|found| &found["code"]).eq(["KEY_MISSING"; 3]) && volumes.map(|it| &it["redundancy"]).eq(["whole"; 2])
    });
    let (status, stat) = (hosts.run(1, &["status"]), hosts.ok(2, &["volume", "stat", "idle"]));
    assert!(status.code == 3 && stat["condition"]["code"] == "KEY_MISSING" && stat["reason"].is_string(), "{stat}");

    // A host without the key takes no volume from one that has it.
    std::fs::copy(&keys, key_file(&hosts, 1)).expect("copied");
    assert_eq!(hosts.run(1, &["key", "status"]).code, 3);
    let mut guest = hosts.connect(1, "busy").await.expect("opened");
    let refused = hosts.run(2, &["volume", "attach", "busy"]);
    assert!(refused.code == 7 && refused.stderr.contains(&format!("but not key {old}")), "{refused:?}");
    let image = keys.with_extension("raw").display().to_string();
    let refused = hosts.run(2, &["volume", "export", "idle", &image]);
    assert!(refused.code == 7 && refused.stderr.contains("lacks the cluster key"), "{refused:?}");
    read_all_back(&mut guest, &ledgers[0].1, "with the key again").await;
    let outlook = || hosts.run(1, &["what-if", "--lose", "n1"]).json();
    wait_for("n1 is needed for its key", outlook, |found| {
        found["reasons"].to_string().contains("no remaining node has the cluster key")
    });
    // Its daemon still has the key.
    std::fs::remove_file(key_file(&hosts, 1)).expect("removed");
    let maintenance = hosts.run(1, &["node", "maintenance", "n1", "--for", "5m"]);
    assert!(maintenance.code == 3 && maintenance.stdout.contains("restart without the cluster key"), "{maintenance:?}");
    hosts.ok(1, &["node", "maintenance", "n1", "--end"]);
    let warnings = || Value::from(hosts.run(1, &["health"]).stdout.matches("would restart without it").count());
    wait_for("health warns of n1, but not again of n2 and n3", warnings, |count| count.as_u64() == Some(1));

    give_keys(&hosts, &keys);
    hosts.ok(1, &["key", "status"]);
    wait_for("the warning ends", warnings, |count| count.as_u64() == Some(0));
    let new = generate_key(&keys);
    std::fs::copy(&keys, key_file(&hosts, 1)).expect("copied");
    let refused = hosts.run(1, &["key", "rotate"]);
    assert!(refused.code == 2 && refused.stderr.contains(&format!("but not key {new}")), "{refused:?}");
    give_keys(&hosts, &keys);
    let rotation = hosts.ok(1, &["key", "rotate"]);
    assert!(rotation["current"] == new && rotation["retired"][0] == old && rotation["rewrapped"] == 2, "{rotation}");
    read_all_back(&mut guest, &ledgers[0].1, "during the rotation").await;
    drop(guest);

    let text = std::fs::read_to_string(&keys).expect("the keys");
    std::fs::write(&keys, text.lines().last().expect("the new key")).expect("written");
    give_keys(&hosts, &keys);
    hosts.stop();
    (1..=3).for_each(|node| hosts.restart(node));
    hosts.wait_until_whole(1);
    // The shards that were repaired without the key are needed now.
    hosts.kill(1);
    for (name, ledger) in &ledgers {
        let mut guest = within("the volume opens", hosts.connect(3, name)).await.expect("opened");
        read_all_back(&mut guest, ledger, "without the old key").await;
    }
}
