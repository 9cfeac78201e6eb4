//! Clusters that the releases have created, and that `scripts/store-clusters` has stored in `tests/releases`, open with all their data.

use crate::backup_serve::Served;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use xsan_launcher::client;
use xsan_tests::cluster::{Guest, connect, outcome, program};
use xsan_tests::tools::{installed, name, skipped, tool};
use xsan_tests::{Cluster, Hosts, Network, within};

/// The files of a directory by name. There are none if the release lacks the feature.
fn files(dir: &Path) -> BTreeMap<String, PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("an entry"));
    entries.map(|entry| (entry.file_name().into_string().expect("UTF-8"), entry.path())).collect()
}

fn images(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    files(dir).into_iter().map(|(name, path)| (name, std::fs::read(path).expect("an image"))).collect()
}

fn allows_direct_writes(dir: &Path, bytes: usize) -> bool {
    let arguments = ["if=/dev/zero", "of=probe", "oflag=direct", "count=1", &format!("bs={bytes}")];
    outcome(tool("dd").args(arguments).current_dir(dir)).code == 0
}

/// A stored cluster, and what it must contain.
struct Stored {
    root: PathBuf,
    /// The directory of the sockets that are used.
    sockets: PathBuf,
    volumes: BTreeMap<String, Vec<u8>>,
    snapshots: BTreeMap<String, Vec<u8>>,
}

impl Stored {
    fn unpack(cluster: &mut Cluster, archive: &str) -> Option<Self> {
        if !installed(&["tar", "xz"]) {
            return None;
        }
        let root = cluster.unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("releases/{archive}.tar.xz")));
        if !allows_direct_writes(&root, 512) && allows_direct_writes(&root, 4096) {
            skipped("the stored devices need sectors of 512 bytes; set TMPDIR to a directory on such a disk");
            return None;
        }
        let volumes = images(&root.join("expected/volumes"));
        assert!(!volumes.is_empty(), "{archive} has no images");
        let snapshots = images(&root.join("expected/snapshots"));
        Some(Self { root, sockets: cluster.home(), volumes, snapshots })
    }

    fn ok(&self, arguments: &[&str]) -> Value {
        let outcome = outcome(client(&program(), &self.sockets).args(arguments));
        assert_eq!(outcome.code, 0, "xsan {arguments:?}: {outcome:?}");
        outcome.json()
    }

    async fn guest(&self, export: &str) -> Guest {
        let connected = within(export, connect(&self.sockets, export)).await;
        connected.unwrap_or_else(|error| panic!("{export}: {error}"))
    }

    async fn compare(&self, export: &str, expected: &[u8]) {
        let mut guest = self.guest(export).await;
        assert_eq!(guest.size(), expected.len() as u64, "{export}");
        let found = within(export, guest.read(0, expected.len() as u64)).await;
        let found = found.unwrap_or_else(|error| panic!("{export}: {error}"));
        let wrong = || found.iter().zip(expected).position(|(found, expected)| found != expected);
        assert!(found == expected, "{export} differs at byte {:?}", wrong());
        guest.disconnect().await.expect("a clean end");
    }

    async fn compare_all(&self) {
        for (export, expected) in self.volumes.iter().chain(&self.snapshots) {
            self.compare(export, expected).await;
        }
        if self.volumes.contains_key("granted") {
            let grants = json!([{ "grantee": { "kind": "local" }, "read_only": true }]);
            assert_eq!(self.ok(&["grant", "list", "granted"])["grants"], grants);
        }
    }

    fn restore_trash(&mut self) {
        for (volume, image) in images(&self.root.join("expected/trash")) {
            self.ok(&["volume", "restore", &volume]);
            self.volumes.insert(volume, image);
        }
    }

    /// Overwrites parts of blocks that are sealed, that are only in the journal, and that snapshots share.
    async fn write(&mut self) {
        const OFFSET: usize = 10_000;
        let data: Vec<u8> = (0..5_000_u32).flat_map(u32::to_le_bytes).collect();
        for volume in self.volumes.keys() {
            let mut guest = self.guest(volume).await;
            within(volume, guest.write(OFFSET as u64, &data, 0)).await.expect("a write");
            within(volume, guest.flush()).await.expect("a flush");
            guest.disconnect().await.expect("a clean end");
        }
        self.volumes.values_mut().for_each(|image| image[OFFSET..][..data.len()].copy_from_slice(&data));
    }

    /// Restores every backup, and one that is added to a repository of the release.
    async fn compare_backups(&self) {
        for (repository, dir) in files(&self.root.join("expected/backups")) {
            let place = self.root.join("backups").join(repository);
            let key = place.with_extension("key");
            let key = if key.exists() { vec!["--key-file".to_owned(), name(&key)] } else { Vec::new() };
            let (key, place) = (key.iter().map(String::as_str).collect::<Vec<_>>(), name(&place));
            let mut backups = images(&dir);
            // Deriving a key takes long.
            if key.is_empty() {
                let made = self.ok(&["backup", "create", "replicated", "--to", &place]);
                backups.insert(made["id"].as_str().expect("an ID").to_owned(), self.volumes["replicated"].clone());
            }
            for (id, expected) in backups {
                let volume = format!("from-{id}");
                self.ok(&[&["backup", "restore", &id, &volume, "--from", &place, "--allow-plain"][..], &key].concat());
                self.compare(&volume, &expected).await;
                let volume = format!("instant-{id}");
                self.ok(&[
                    &["backup", "restore", &id, &volume, "--from", &place, "--instant", "--allow-plain"][..],
                    &key,
                ]
                .concat());
                self.compare(&volume, &expected).await;
                let socket = format!("{place}.{id:.8}");
                let served = Served::start(&[&[&id, "--from", &place, "--socket", &socket][..], &key].concat(), &[]);
                let size = expected.len() as u64;
                assert!(served.connect().await.read(0, size).await.expect("a read") == expected, "backup {id}");
            }
        }
    }

    async fn compare_and_write(&mut self) {
        self.compare_all().await;
        self.restore_trash();
        self.write().await;
    }
}

async fn dev_directory_opens(release: &str) {
    let mut cluster = Cluster::new(&["--key-file", "cluster.key"]);
    let Some(mut stored) = Stored::unpack(&mut cluster, &format!("{release}-dev")) else { return };
    let key = stored.root.join("cluster.key");
    if !key.exists() {
        stored.ok(&["key", "generate", &name(&key)]);
    }
    cluster.start();
    stored.compare_and_write().await;
    cluster.kill();
    cluster.start();
    cluster.wait_until_whole();
    stored.compare_all().await;
    stored.compare_backups().await;
}

async fn hosts_open(release: &str) {
    let network = match Network::new(3) {
        Ok(network) => network,
        Err(reason) => return skipped(&format!("no network namespaces here: {reason}")),
    };
    let mut cluster = Cluster::new(&["--processes"]);
    let Some(mut stored) = Stored::unpack(&mut cluster, &format!("{release}-hosts")) else { return };
    let mut hosts = Hosts::of(cluster, Some(network));
    hosts.start_together();
    hosts.wait_until_whole(1);
    assert!(hosts.status(1)["feature_version"].as_u64() >= Some(raft_meta::format::FEATURE_VERSION_MIN.into()));
    stored.compare_and_write().await;
    hosts.kill_all();
    hosts.start();
    stored.compare_all().await;
    stored.compare_backups().await;
}

macro_rules! releases {
    ($($module:ident = $release:literal),*) => {
        const RELEASES: &[&str] = &[$($release),*];
        $(mod $module {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_dev_directory_opens_with_all_its_data() {
                super::dev_directory_opens($release).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn hosts_open_with_all_their_data() {
                super::hosts_open($release).await;
            }
        })*
    };
}

releases!(
    of_8ec7a24 = "8ec7a24",
    of_8acb475 = "8acb475",
    of_c4a0cf54 = "c4a0cf54",
    of_86bed269 = "86bed269",
    of_30087bbc = "30087bbc"
);

#[test]
fn every_release_has_stored_clusters() {
    let listed = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/releases"));
    for commit in listed.expect("the list of releases").lines().filter_map(|line| line.split_whitespace().next()) {
        let is_stored = RELEASES.iter().any(|release| commit.starts_with(release));
        assert!(is_stored, "run scripts/store-clusters with the program of {commit}, and add it to this file");
    }
}
