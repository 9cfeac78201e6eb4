//! The block cache of a host.

use xsan_tests::Cluster;

/// Far enough apart to make no stream.
const OFFSETS: [u64; 4] = [0, 5 << 20, 1 << 20, 7 << 20];

/// Reads a few blocks of a volume. Answers how many it has found in the cache so far, and how many not.
async fn read(cluster: &Cluster, volume: &str) -> [Option<u64>; 2] {
    let mut guest = cluster.guest(volume).await;
    for offset in OFFSETS {
        assert!(guest.read(offset, 4096).await.expect("a read") == [7; 4096]);
    }
    let reported = cluster.ok(&["volume", "stat", volume]);
    ["cache_hits", "cache_misses"].map(|field| reported["engine"][field].as_u64())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_clone_has_read_another_finds_in_memory_unless_there_is_no_cache() {
    for (size, of_second) in [("8MiB", [4, 0]), ("0", [0, 4])] {
        let mut cluster = Cluster::new(&["--block-cache", size]);
        cluster.start();
        cluster.create_volume("golden", "64MiB");
        cluster.guest("golden").await.write(0, &vec![7; 8 << 20], 0).await.expect("a write");
        cluster.ok(&["snapshot", "create", "golden", "--name", "v1"]);
        for (clone, expected) in [("vm1", [0, 4]), ("vm2", of_second)] {
            cluster.ok(&["volume", "clone", "golden@v1", clone]);
            assert_eq!(read(&cluster, clone).await, expected.map(Some), "{clone} with a cache of {size}");
        }
    }
}
