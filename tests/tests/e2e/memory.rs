//! The memory budget of a host.

use xsan_tests::Cluster;
use xsan_tests::cluster::connect;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_the_budget_and_its_use_and_too_small_a_budget_is_refused() {
    for processes in [&[][..], &["--processes"]] {
        let mut cluster =
            Cluster::new(&[&["--nodes", "1", "--memory-budget", "200MiB", "--workers", "3"], processes].concat());
        cluster.start();
        let memory = |field: &str| cluster.status()["nodes"][0]["memory"][field].as_u64().expect(field);
        assert_eq!((memory("budget_bytes"), memory("index_cache_bytes")), (200 << 20, 0));
        assert_eq!(cluster.status()["nodes"][0]["workers"], 3);
        cluster.create_volume("vm1", "64MiB");
        let dir = if processes.is_empty() { cluster.dir() } else { cluster.dir().join("n1") };
        let mut guest = connect(&dir, "vm1").await.expect("a connection");
        guest.write(0, &vec![7; 1 << 20], 0).await.expect("a write");
        assert!(memory("index_delta_bytes") > 0);
        cluster.ok(&["snapshot", "create", "vm1", "--name", "v1"]);
        assert!(memory("index_cache_bytes") > 0 && memory("shard_location_bytes") > 0);
    }
    let mut cluster = Cluster::new(&["--memory-budget", "64MiB"]);
    assert!(cluster.try_start().is_err());
    assert!(cluster.log().contains("64 MiB is too small: use 128 MiB to"), "{}", cluster.log());
}
