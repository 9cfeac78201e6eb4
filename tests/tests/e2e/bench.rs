//! `xsan bench`.

use std::process::{Child, Stdio};
use xsan_tests::tools::succeed;
use xsan_tests::{Cluster, eventually};

const NO_SPACE: i32 = 6;
const CLOSED: i32 = 10;

/// A run that lasts until it is stopped: its policy keeps it from using up its space.
struct Running(Child);

impl Running {
    fn start(cluster: &Cluster) -> Self {
        let arguments = ["bench", "database", "--size", "1MiB", "--for", "5m", "--policy", "slow"];
        Self(cluster.client().args(arguments).stderr(Stdio::null()).spawn().expect("it starts"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Waits until the cluster has exactly these volumes: the name of a user's, and whether a benchmark's is in use.
fn wait_for_volumes(cluster: &Cluster, expected: &[&str]) {
    eventually("the expected volumes exist", || {
        let status = cluster.status();
        let volumes = status["volumes"].as_array().expect("volumes").iter();
        let mut found: Vec<&str> = volumes
            .map(|volume| match &volume["incomplete"] {
                mark if mark["operation"] != "benchmark" => volume["name"].as_str().expect("a name"),
                mark if mark["running"] == false => "left",
                _ => "running",
            })
            .collect();
        found.sort_unstable();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn a_benchmark_reports_its_results_and_deletes_only_its_own_and_abandoned_volumes() {
    const USERS: &str = "bench-0123abcd-1";
    let cluster = Cluster::started();
    cluster.create_volume(USERS, "1GiB");
    let refused = cluster.run(&["bench", "streaming", "--size", "4GiB"]);
    assert!(refused.code == NO_SPACE && refused.stderr.contains("needs 8 GiB"), "{refused:?}");

    cluster.ok(&["policy", "create", "slow", "--max-iops", "20"]);
    let (killed, mut concurrent) = (Running::start(&cluster), Running::start(&cluster));
    wait_for_volumes(&cluster, &[USERS, "running", "running"]);
    drop(killed);
    wait_for_volumes(&cluster, &[USERS, "left", "running"]);

    let report = cluster.ok(&["bench", "guests", "--volumes", "3", "--size", "4MiB", "--for", "1s"]);
    let result = &report["workloads"][0];
    assert!(report["pool"] == "default" && result["workload"] == "guests" && result["volumes"] == 3, "{report}");
    let operations = result["operations"].as_array().expect("operations");
    assert!(!operations.is_empty(), "{report}");
    for measured in operations {
        let [p50, p99] = ["p50", "p99"].map(|name| measured["latency_us"][name].as_u64().expect("a latency"));
        assert!(measured["iops"].as_f64() > Some(0.0) && 0 < p50 && p50 <= p99, "{measured}");
    }
    wait_for_volumes(&cluster, &[USERS, "running"]);

    succeed("kill", &["-INT", &concurrent.0.id().to_string()]);
    assert_eq!(concurrent.0.wait().expect("it ends").code(), Some(CLOSED));
    wait_for_volumes(&cluster, &[USERS]);
    assert_eq!(cluster.ok(&["volume", "trash"]), serde_json::json!([]));

    a_killed_measurement_is_cleaned_up(&cluster);
}

fn a_killed_measurement_is_cleaned_up(cluster: &Cluster) {
    let marked = || {
        let status = cluster.status();
        let volumes = status["volumes"].as_array().expect("volumes");
        volumes.iter().find(|volume| volume["incomplete"]["operation"] == "benchmark").cloned()
    };
    // It is repeated if the kill comes too late: the volume has no mark while its snapshot is taken.
    eventually("the volume of a killed measurement is deleted", || {
        let command = cluster.client().args(["policy", "reservable", "--measure"]).stderr(Stdio::null()).spawn();
        let mut measurement = Running(command.expect("it starts"));
        eventually("it measures", || {
            match marked().is_some() || measurement.0.try_wait().expect("a state").is_some() {
                true => Ok(()),
                false => Err("no volume has the mark".to_owned()),
            }
        });
        drop(measurement);
        eventually("it is known to have ended", || match marked() {
            Some(volume) if volume["incomplete"]["running"] != false => Err(volume.to_string()),
            _ => Ok(()),
        });
        let cleaned = cluster.run(&["bench", "--clean"]);
        let report: serde_json::Value = serde_json::from_str(&cleaned.stdout).unwrap_or_default();
        let name = report["deleted"][0].as_str().ok_or_else(|| format!("{cleaned:?}"))?;
        for kind in ["volume", "policy"] {
            assert!(!cluster.ok(&[kind, "list"]).to_string().contains(name), "the {kind} {name} is left");
        }
        Ok(())
    });
}

#[test]
fn a_power_cut_test_names_the_disk_that_has_lost_flushed_blocks_and_refuses_a_used_one() {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};
    use xsan_tests::cluster::{outcome, program};
    let dir = tempfile::tempdir_in("/var/tmp").expect("a directory");
    let [good, bad, early, record] = ["good", "bad", "early", "record"].map(|name| dir.path().join(name));
    for disk in [&good, &bad] {
        std::fs::File::create(disk).and_then(|file| file.set_len(64 << 20)).expect("a disk");
    }
    let bench = |option: &str, path: &std::path::Path| {
        let mut command = Command::new(program());
        command.args(["bench", "--output", "json", option]).arg(path);
        command
    };
    let mut writer = bench("--power-cut", &good).arg(&bad).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut lines = Vec::new();
    for line in BufReader::new(writer.stdout.take().expect("a pipe")).lines().map_while(Result::ok) {
        if line == "[1,64]" {
            // The disk keeps nothing that is written after this copy.
            signal(&writer, "STOP");
            std::fs::copy(&bad, &early).expect("copied");
            signal(&writer, "CONT");
        }
        lines.push(line);
        if ["[0,6400]", "[1,6400]"].iter().all(|last| lines.iter().any(|line| line == last)) {
            writer.kill().expect("killed");
        }
    }
    writer.wait().expect("it ends");
    std::fs::write(&record, lines.join("\r\n") + "\r\n[0,9").expect("written");
    assert_eq!(outcome(&mut bench("--verify-power-cut", &record)).code, 0);
    std::fs::rename(&early, &bad).expect("renamed");
    let verified = outcome(&mut bench("--verify-power-cut", &record));
    let results = [0, 1].map(|disk| verified.json()["disks"][disk]["result"].clone());
    assert_eq!((verified.code, results), (3, ["intact".into(), "lost".into()]), "{verified:?}");

    std::fs::write(&good, vec![1; 32 << 20]).expect("written");
    assert_eq!(outcome(&mut bench("--power-cut", &good)).code, 5);
    assert_eq!(outcome(&mut bench("--verify-power-cut", &good)).code, 2);
}

fn signal(writer: &std::process::Child, name: &str) {
    xsan_tests::tools::succeed("kill", &["-s", name, &writer.id().to_string()]);
}
