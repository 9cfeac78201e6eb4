//! `xsan health` reports only what it has observed.

use serde_json::Value;
use xsan_tests::{Cluster, eventually};

/// The message about missing shards, if there is one.
fn degraded(status: &Value) -> Option<&str> {
    let problems = status["problems"].as_array()?;
    problems.iter().find(|problem| problem["code"] == "POSITIONS_MISSING")?["message"].as_str()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_that_is_not_running_says_what_it_waits_for() {
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    cluster.ok(&["node", "stop", "n2"]);
    cluster.guest("vm1").await.write(0, &vec![1; 1 << 20], 0).await.expect("a write");
    // The clean shutdown seals the data without n2, and leaves the volume idle.
    cluster.stop();
    cluster.start();
    eventually("repair waits for n2", || {
        let status = cluster.status();
        let is_reported = degraded(&status).is_some_and(|text| text.contains("n2"));
        if is_reported && status["volumes"][0]["repair_waits"] == "offline" { Ok(()) } else { Err(status.to_string()) }
    });

    // The device is back, but no repair runs until the leader opens the volume some seconds later.
    cluster.ok(&["node", "start", "n2"]);
    eventually("the volume is repaired", || {
        let status = cluster.status();
        let volume = &status["volumes"][0];
        if let Some(text) = degraded(&status) {
            assert_eq!(text.ends_with("repair is in progress"), volume["repair_waits"].is_null(), "{status}");
        }
        if volume["repair_waits"] == "queued" {
            assert_eq!(status["jobs"][0]["state"], "waits", "{status}");
        }
        if volume["redundancy"] == "whole" { Ok(()) } else { Err(status.to_string()) }
    });
}
