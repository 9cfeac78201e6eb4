//! Sizes, durations, rates and counts on the command line.

use xsan_tests::Cluster;

#[test]
fn values_are_accepted_as_typed_and_ambiguous_ones_are_refused_with_an_example() {
    let cluster = Cluster::started();
    let ok = |line: &str| cluster.ok(&line.split(' ').collect::<Vec<_>>());
    let size = || ok("volume stat vm1")["size"].as_u64();

    ok("volume create vm1 --size 10Gi");
    ok("volume resize vm1 --size +10G");
    assert_eq!(size(), Some(20 << 30));
    ok("volume resize vm1 --size -5G --shrink");
    assert_eq!(size(), Some(15 << 30));

    let policy = ok("policy create gold --max-iops 10k --max-bandwidth 100MB/s --burst 1m30s");
    let terms = ["max_iops", "max_bandwidth", "burst_seconds"].map(|field| policy[field].as_u64());
    assert_eq!(terms, [10_000, 100 << 20, 90].map(Some), "{policy}");
    assert_eq!(ok("snapshot create vm1@first")["name"], "first");
    ok("snapshot schedule vm1 --every 1w");
    assert_eq!(ok("volume stat vm1")["schedule"]["every_seconds"], 7 * 86_400);
    ok("snapshot schedule vm1 --every daily");
    assert_eq!(ok("volume stat vm1")["schedule"]["every_seconds"], 86_400);
    ok("pool set default --rebuild-after 30min");
    assert_eq!(ok("pool stat default")["rebuild_after_seconds"], 1800);

    for (line, advice) in [
        ("volume resize vm1 --size -1G", "--shrink"),
        ("volume resize vm1 --size +10", "10GiB"),
        ("volume resize vm1 --size 1,5T", "1.5GiB"),
        ("option set volume vm1 quota=1,5T", "comma"),
        ("volume resize vm1 --size 16E", "100GiB"),
        ("snapshot create vm1 --lock 1M", "30d"),
        ("policy set gold --max-bandwidth 100Mbps", "100MB/s"),
        ("policy set gold --max-iops 10.000", "10k"),
    ] {
        let outcome = cluster.run(&line.split(' ').collect::<Vec<_>>());
        assert!(outcome.code == 2 && outcome.stderr.contains(advice), "{line}: {outcome:?}");
    }
    assert_eq!(size(), Some(15 << 30));
}
