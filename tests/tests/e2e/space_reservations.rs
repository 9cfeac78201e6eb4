//! Space is reserved only if it fits, by docs/operate/capacity.md.

use serde_json::Value;
use xsan_tests::{Cluster, Outcome, eventually};

const MIB: u64 = 1 << 20;
const NO_SPACE: i32 = 6;

fn run(cluster: &Cluster, line: &str) -> Outcome {
    cluster.run(&line.split(' ').collect::<Vec<_>>())
}

fn ok(cluster: &Cluster, line: &str) -> Value {
    cluster.ok(&line.split(' ').collect::<Vec<_>>())
}

fn reserved_mib(cluster: &Cluster, kind: &str, name: &str) -> u64 {
    cluster.ok(&[kind, "stat", name])["space_reservation_bytes"].as_u64().expect("a number") / MIB
}

fn assert_refused(cluster: &Cluster, line: &str) {
    let before = reserved_mib(cluster, "pool", "default");
    let refused = run(cluster, line);
    assert!(refused.code == NO_SPACE && refused.stderr.contains("reservation"), "{line}: {refused:?}");
    assert_eq!(reserved_mib(cluster, "pool", "default"), before, "{line}");
}

/// Four nodes with a 2+1 pool, and a tenth of its usable space in MiB.
fn small_cluster() -> (Cluster, u64) {
    let mut cluster = Cluster::new(&["--nodes", "4", "--device-size", "512MiB"]);
    cluster.start();
    ok(&cluster, "pool delete default");
    ok(&cluster, "pool create default --ec 2+1");
    let usable = ok(&cluster, "pool stat default")["usable_bytes"].as_u64().expect("a number");
    (cluster, usable / 10 / MIB)
}

#[test]
fn a_volume_overrides_its_policy_and_passes_nothing_to_clones_or_the_trash() {
    let (cluster, _) = small_cluster();
    assert_eq!(ok(&cluster, "policy create half --space-reservation 50")["space_reservation_percent"], 50);
    ok(&cluster, "volume create vm1 --size 8MiB --policy half");
    for (value, mib) in [("0", 0), ("none", 4), ("400%", 32)] {
        ok(&cluster, &format!("volume set vm1 --space-reservation {value}"));
        assert_eq!(reserved_mib(&cluster, "volume", "vm1"), mib, "{value}");
    }
    for command in ["volume set vm1", "volume create vm2 --size 8MiB", "policy set half"] {
        for wrong in ["401", "1GiB"] {
            assert_eq!(run(&cluster, &format!("{command} --space-reservation {wrong}")).code, 2, "{command} {wrong}");
        }
    }
    ok(&cluster, "snapshot create vm1@s");
    ok(&cluster, "volume clone vm1@s clone");
    assert_eq!(reserved_mib(&cluster, "volume", "clone"), 0);
    ok(&cluster, "volume set clone --policy half");
    for (line, mib) in [
        ("volume delete clone --yes", 32),
        ("volume restore clone", 36),
        ("policy set half --space-reservation none", 32),
    ] {
        ok(&cluster, line);
        assert_eq!(reserved_mib(&cluster, "pool", "default"), mib, "{line}");
    }
}

#[test]
fn no_request_reserves_more_than_fits() {
    let (cluster, tenth) = small_cluster();
    let size = format!("--size {}MiB", 6 * tenth);
    for line in [
        "pool create copies --replicas 3",
        "policy create thick --space-reservation 100",
        "policy create thin --max-iops 1k",
        "policy create mirrored --pool copies",
        &format!("volume create deleted {size} --space-reservation 100"),
        "volume delete deleted --yes",
        &format!("volume create vm1 {size} --space-reservation 100"),
        &format!("volume create vm2 {size} --policy thin"),
        &format!("volume create vm3 {size}"),
        "snapshot create vm2@s",
    ] {
        ok(&cluster, line);
    }
    for line in [
        "volume set vm2 --space-reservation 100",
        "option set volume vm1 space-reservation=200",
        "volume set vm2 --policy thick",
        "policy set thin --space-reservation 100",
        "pool set default --policy thick",
        &format!("volume create vm4 {size} --space-reservation 100"),
        &format!("volume create vm4 {size} --policy thick"),
        &format!("volume create vm4 {size} --pool copies --space-reservation 50"),
        "volume clone vm2@s vm4 --policy thick",
        &format!("volume resize vm1 --size {}MiB", 11 * tenth),
        "volume restore deleted",
        "volume set vm1 --pool copies --allow-less-redundancy",
        "volume set vm1 --policy mirrored",
    ] {
        assert_refused(&cluster, line);
    }
    ok(&cluster, "volume restore deleted --no-space-reservation");
    ok(&cluster, &format!("volume resize vm1 --size {}MiB", 9 * tenth));
    assert_eq!(reserved_mib(&cluster, "pool", "default"), 9 * tenth);
}

#[test]
fn concurrent_requests_do_not_reserve_the_same_space() {
    let (cluster, tenth) = small_cluster();
    at_once(
        &cluster,
        (0..12).map(|number| format!("volume create vm{number} --size {tenth}MiB --space-reservation 300")),
    );
    assert_eq!(reserved_mib(&cluster, "pool", "default"), 9 * tenth);
}

#[test]
fn concurrent_resizes_do_not_reserve_the_same_space() {
    let (cluster, tenth) = small_cluster();
    at_once(
        &cluster,
        (0..4).map(|number| format!("volume create vm{number} --size {tenth}MiB --space-reservation 100")),
    );
    at_once(&cluster, (0..4).map(|number| format!("volume resize vm{number} --size {}MiB", 5 * tenth)));
    assert_eq!(reserved_mib(&cluster, "pool", "default"), 8 * tenth);
}

#[test]
fn volumes_that_join_a_policy_while_it_gets_a_reservation_do_not_overbook_the_pool() {
    let (cluster, tenth) = small_cluster();
    for round in 0..4 {
        ok(&cluster, &format!("policy create p{round} --compress"));
        let create = |number| format!("volume create vm{round}-{number} --size {}MiB --policy p{round}", 20 * tenth);
        at_once(
            &cluster,
            [format!("policy set p{round} --space-reservation 100")].into_iter().chain((0..3).map(create)),
        );
        assert_eq!(reserved_mib(&cluster, "pool", "default"), 0);
    }
}

fn at_once(cluster: &Cluster, lines: impl Iterator<Item = String>) {
    let socket = cluster.home().join("admin.sock");
    std::thread::scope(|scope| {
        for line in lines {
            let mut command = std::process::Command::new(xsan_tests::cluster::program());
            command.arg("--admin").arg(&socket).args(line.split(' '));
            scope.spawn(move || xsan_tests::cluster::outcome(&mut command));
        }
    });
}

#[test]
fn reservations_that_no_longer_fit_are_reported_and_can_be_lowered() {
    let (cluster, tenth) = small_cluster();
    let warns = || run(&cluster, "health").stdout.contains("SPACE_OVERBOOKED");
    ok(&cluster, &format!("volume create vm1 --size {}MiB --space-reservation 95", 10 * tenth));
    assert!(!warns());
    ok(&cluster, "node drain n4 --no-wait");
    eventually("health warns", || if warns() { Ok(()) } else { Err(ok(&cluster, "pool stat default").to_string()) });
    ok(&cluster, "volume create thin --size 1GiB");
    ok(&cluster, "volume set vm1 --space-reservation 90");
    assert!(warns());
    ok(&cluster, "volume set vm1 --space-reservation 50");
    assert!(!warns());
}
