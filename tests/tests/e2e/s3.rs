//! `xsan backup` with a real S3 server, and with what can go wrong on the way there.

use crate::backups::{content, noise};
use std::process::Stdio;
use std::time::{Duration, Instant};
use xsan_tests::{Cluster, Fault, Outcome, Proxy, S3Server, eventually};

const MIB: usize = 1 << 20;
const INVALID: i32 = 2;
const NO_SPACE: i32 = 6;
const UNAVAILABLE: i32 = 7;
const CORRUPT: i32 = 9;

/// The longest that somebody waits to be told that a server says nothing.
const REPORTED_WITHIN: Duration = Duration::from_secs(150);

/// A volume with backups at a place of its own, and changes since.
struct Case<'a> {
    cluster: &'a Cluster,
    server: &'a S3Server,
    proxy: Proxy,
    volume: String,
    restored: String,
    place: String,
}

impl<'a> Case<'a> {
    async fn new(cluster: &'a Cluster, server: &'a S3Server, volume: &str, bytes: usize) -> Self {
        let (place, restored) = (server.place(volume), format!("{volume}-again"));
        let case = Self { cluster, server, proxy: server.proxy(), volume: volume.into(), restored, place };
        cluster.create_volume(volume, "64MiB");
        let mut guest = cluster.guest(volume).await;
        for number in 0..2 {
            guest.write(number << 20, &noise(bytes), 0).await.expect("a write");
            let created = case.run(&case.create());
            assert_eq!(created.code, 0, "{volume}: {created:?}");
        }
        guest.write(8 << 20, &noise(MIB), 0).await.expect("a write");
        case
    }

    fn run(&self, arguments: &[&str]) -> Outcome {
        self.server.run(&self.proxy, self.cluster, arguments)
    }

    fn create(&self) -> [&str; 5] {
        ["backup", "create", &self.volume, "--to", &self.place]
    }

    /// Every command that uses a place, by its name.
    fn commands(&self) -> Vec<(&'static str, Vec<&str>)> {
        let (volume, place) = (&*self.volume, &*self.place);
        vec![
            ("list", vec!["backup", "list", place]),
            ("verify", vec!["backup", "verify", place, "--full"]),
            ("restore", vec!["backup", "restore", volume, &self.restored, "--from", place]),
            ("create", self.create().to_vec()),
            ("prune", vec!["backup", "prune", place, "--keep", "1", "--yes"]),
        ]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_in_a_bucket_comes_back_in_another_cluster() {
    restore_in_another_cluster(false).await;
}

async fn restore_in_another_cluster(is_encrypted: bool) {
    let Some(server) = S3Server::start() else { return };
    let (home, abroad, proxy) = (Cluster::started(), Cluster::started(), server.proxy());
    let key = home.dir().with_extension("key").display().to_string();
    std::fs::write(&key, "a key").expect("a file");
    home.create_volume("vm1", "64MiB");
    let mut disk = vec![0; 64 * MIB];
    disk[4 * MIB..12 * MIB].copy_from_slice(&noise(8 * MIB));
    home.guest("vm1").await.write(4 << 20, &disk[4 * MIB..12 * MIB], 0).await.expect("a write");

    let (kind, key) = if is_encrypted { ("encrypted", &["--key-file", &key][..]) } else { ("plain", &[][..]) };
    let place = server.place(kind);
    let ok = |cluster: &Cluster, arguments: &[&str]| {
        let outcome = server.run(&proxy, cluster, &[arguments, key].concat());
        assert_eq!(outcome.code, 0, "{kind}: {arguments:?}: {outcome:?}");
        outcome.json()
    };
    let first = ok(&home, &["backup", "create", "vm1", "--to", &place]);
    ok(&home, &["backup", "create", "vm1", "--to", &place]);
    assert_eq!(ok(&abroad, &["backup", "list", &place]).as_array().map(Vec::len), Some(2));
    assert_eq!(ok(&abroad, &["backup", "verify", &place, "--full"])["backups"], 2);
    ok(&abroad, &["backup", "restore", "vm1", kind, "--from", &place]);
    assert!(content(&abroad, kind, disk.len()).await == disk, "{kind}");

    // A volume that comes from a backup is one like any other, with backups at the same place.
    ok(&abroad, &["backup", "create", kind, "--to", &place]);
    let pruned = ok(&abroad, &["backup", "prune", &place, "--keep", "1", "--yes"]);
    assert_eq!(pruned["deleted"], serde_json::json!([first["id"]]), "the newest of each volume stay");
    assert_eq!(ok(&home, &["backup", "verify", &place, "--full"])["backups"], 2);

    // Only an id says that the last backup of a volume goes.
    let left = ok(&home, &["backup", "list", &place]);
    let last = left[0]["id"].as_str().expect("an id");
    ok(&home, &["backup", "prune", &place, &last[..8], "--yes"]);
    assert_eq!(ok(&home, &["backup", "list", &place]), serde_json::json!([left[1]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_wait_for_a_server_that_is_slow_or_fails_for_a_moment() {
    let Some(server) = S3Server::start() else { return };
    let cluster = Cluster::started();
    // The first requests go well: whoever has never answered is not waited for.
    let faults = [(Fault::Throttled, 2..4), (Fault::Cut, 2..4), (Fault::Lying, 2..3), (Fault::Slow, 0..u64::MAX)];
    let mut cases = Vec::new();
    for (fault, hit) in faults {
        let bytes = if fault == Fault::Slow { MIB / 4 } else { MIB };
        cases.push((Case::new(&cluster, &server, &format!("{fault:?}").to_lowercase(), bytes).await, fault, hit));
    }
    std::thread::scope(|scope| {
        for (case, fault, hit) in &cases {
            scope.spawn(move || {
                for (command, arguments) in case.commands() {
                    case.proxy.fail(*fault, hit.clone());
                    let outcome = case.run(&arguments);
                    assert_eq!(outcome.code, 0, "{command}, {fault:?}: {outcome:?}");
                }
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_backup_of_a_volume_to_the_same_place_is_refused_until_the_first_one_ends() {
    let Some(server) = S3Server::start() else { return };
    let cluster = Cluster::started();
    let case = Case::new(&cluster, &server, "vm1", MIB).await;
    case.proxy.fail(Fault::Silent, 0..u64::MAX);
    let mut first = cluster.client();
    first.args(case.create()).envs(server.variables(&case.proxy)).stdin(Stdio::null()).stderr(Stdio::null());
    let mut first = first.spawn().expect("the program runs");
    eventually("the first one asks the server", || match case.proxy.met() {
        0 => Err("it does not".into()),
        _ => Ok(()),
    });
    let second = case.run(&case.create());
    assert!(second.code == UNAVAILABLE && second.stderr.contains("another backup"), "{second:?}");
    first.kill().expect("it runs");
    first.wait().expect("it ends");
    case.proxy.fail(Fault::Silent, 0..0);
    assert_eq!(case.run(&case.create()).code, 0, "whoever is killed is not in the way");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archived_packs_do_not_pass_verification() {
    let Some(server) = S3Server::start() else { return };
    let cluster = Cluster::started();
    let case = Case::new(&cluster, &server, "vm1", MIB).await;
    let verify = ["backup", "verify", &case.place];
    case.proxy.fail(Fault::Archived, 0..u64::MAX);
    let found = case.run(&verify);
    assert_eq!((found.code, found.json()["archived_objects"].as_u64()), (3, Some(2)), "{found:?}");
    let refused = case.run(&["backup", "restore", "vm1", "again", "--from", &case.place]);
    assert!(refused.stderr.contains("from the archive"), "{refused:?}");
    case.proxy.fail(Fault::Archived, 0..0);
    assert_eq!(case.run(&verify).code, 0, "they were retrieved");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_refused_half_way_leaves_no_volume() {
    let Some(server) = S3Server::start() else { return };
    let cluster = Cluster::started();
    let case = Case::new(&cluster, &server, "vm1", MIB).await;
    // The list and both backups are read, then the volume is made.
    case.proxy.fail(Fault::Forbidden, 6..u64::MAX);
    let refused = case.run(&["backup", "restore", "vm1", "again", "--from", &case.place]);
    assert!(refused.code == INVALID && refused.stderr.contains("AccessDenied"), "{refused:?}");
    let volumes = cluster.ok(&["volume", "list"]);
    assert_eq!(volumes.as_array().map(Vec::len), Some(1), "{volumes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_uses_a_server_that_goes_on_failing_is_told_what_to_do() {
    let Some(server) = S3Server::start() else { return };
    let cluster = Cluster::started();
    let faults = [
        (Fault::Forbidden, INVALID, "AccessDenied", "credentials"),
        (Fault::Throttled, UNAVAILABLE, "SlowDown", "when the repository is reachable"),
        (Fault::Silent, UNAVAILABLE, "did not respond", "when the repository is reachable"),
        (Fault::Cut, UNAVAILABLE, "the connection closed", "when the repository is reachable"),
        (Fault::Lying, CORRUPT, "", "xsan backup verify"),
        (Fault::Full, NO_SPACE, "StorageFull", "free some space"),
    ];
    let mut cases = Vec::new();
    for (fault, ..) in faults {
        let case = Case::new(&cluster, &server, &format!("{fault:?}").to_lowercase(), MIB).await;
        case.proxy.fail(fault, 0..u64::MAX);
        cases.push(case);
    }
    std::thread::scope(|scope| {
        for (case, (fault, code, what, next)) in cases.iter().zip(faults) {
            for (command, arguments) in case.commands() {
                let reads = ["list", "verify", "restore"].contains(&command);
                let code = if fault == Fault::Full && reads { 0 } else { code };
                scope.spawn(move || {
                    let begun = Instant::now();
                    let outcome = case.run(&arguments);
                    let reported = format!("{command}, {fault:?}, after {:?}: {outcome:?}", begun.elapsed());
                    assert_eq!(outcome.code, code, "{reported}");
                    assert!(code == 0 || outcome.stderr.contains(what) && outcome.stderr.contains(next), "{reported}");
                    assert!(begun.elapsed() < REPORTED_WITHIN, "{reported}");
                    println!("{reported}");
                });
            }
        }
    });
}

mod soak {
    use super::*;

    /// Short check: `backups::damage_is_found_and_a_wrong_key_is_refused`, and the plain variant of this test.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_encrypted_backup_in_a_bucket_comes_back_in_another_cluster() {
        restore_in_another_cluster(true).await;
    }
}
