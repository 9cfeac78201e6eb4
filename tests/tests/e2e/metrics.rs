//! What Prometheus and `xsan top` are told.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use xsan_api::HealthCode;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Hosts, eventually};

const RULES: &str = include_str!("../../../packaging/monitoring/xsan.rules.yml");
const DASHBOARD: &str = include_str!("../../../packaging/monitoring/xsan.dashboard.json");

/// The answer to a request without a body, headers included.
fn ask(mut stream: impl Read + Write, request: &str) -> String {
    stream
        .write_all(format!("{request} HTTP/1.1\r\nhost: xsan\r\nconnection: close\r\n\r\n").as_bytes())
        .expect("asked");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

/// All series with their values, as a node or cluster in this directory tells them.
pub fn series(dir: &Path) -> BTreeMap<String, f64> {
    let answer = ask(UnixStream::connect(dir.join("admin.sock")).expect("its socket"), "GET /metrics");
    let (_, text) = answer.split_once("\r\n\r\n").expect("a body");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let one = |line: &str| {
        let (name, value) = line.rsplit_once(' ').expect("a value");
        (name.to_owned(), value.parse().expect("a number"))
    };
    lines.map(one).collect()
}

fn families(series: &BTreeMap<String, f64>) -> BTreeSet<&str> {
    series.keys().map(|name| name.split('{').next().unwrap_or(name)).collect()
}

/// Parts of a text that consist of these characters.
fn words(text: &str, of: fn(char) -> bool) -> impl Iterator<Item = &str> {
    text.split(move |c| !of(c))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_and_dashboard_ask_only_for_what_is_told() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &[1; 4096], 0).await.expect("a write");
    // So that `xsan health` lists something.
    cluster.ok(&["job", "pause", "moves"]);
    let reported = series(&cluster.dir());
    assert!(!reported.keys().any(|name| name.contains("{job=") || name.contains(",job=")), "Prometheus reserves `job`");
    assert!(reported.keys().any(|name| name.contains(r#"kind="move""#) && name.contains(r#"exported_job="move""#)));
    let reported = families(&reported);
    let is_of_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    for (file, text) in [("rules", RULES), ("dashboard", DASHBOARD)] {
        let asked: BTreeSet<&str> = words(text, is_of_name).filter(|word| word.starts_with("xsan_")).collect();
        assert!(asked.len() > 3, "{file}: {asked:?}");
        let unknown: Vec<_> = asked.difference(&reported).collect();
        assert!(unknown.is_empty(), "{file}: nobody tells {unknown:?}; there is {reported:?}");
    }
    serde_json::from_str::<serde_json::Value>(DASHBOARD).expect("JSON");
    let is_of_code = |c: char| c.is_ascii_uppercase() || c == '_';
    let codes = RULES.lines().filter(|line| line.contains("{code=")).flat_map(|line| words(line, is_of_code));
    let codes: Vec<&str> = codes.filter(|word| word.len() > 3).collect();
    assert!(codes.len() > 3, "{codes:?}");
    for code in &codes {
        assert!(HealthCode::ALL.iter().any(|known| known.as_str() == *code), "no problem has the code {code}");
    }
    let (_, others) = RULES.split_once("code!~").expect("a rule for all other errors");
    for code in words(others.lines().next().expect("a line"), is_of_code).filter(|word| word.len() > 3) {
        assert!(codes.contains(&code), "no rule covers the error {code}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_has_its_figures_until_it_is_gone() {
    let cluster = Cluster::started();
    cluster.ok(&["volume", "create", "vm1", "--size", "64MiB", "--quota", "32MiB"]);
    let mut guest = cluster.guest("vm1").await;
    for block in 0..3 {
        guest.write(block * 4096, &[1; 4096], 0).await.expect("a write");
    }
    guest.read(0, 8192).await.expect("a read");
    guest.flush().await.expect("a flush");
    let reported = series(&cluster.dir());
    let of_vm1 = |what: &str| reported.get(&format!("xsan_volume_{what}{{volume=\"vm1\",pool=\"default\"}}")).copied();
    let figures = [
        ("write_duration_seconds_count", 3.0),
        ("write_bytes_total", 12288.0),
        ("read_duration_seconds_count", 1.0),
        ("read_bytes_total", 8192.0),
        ("flushes_total", 1.0),
        ("size_bytes", f64::from(64 << 20)),
        ("quota_bytes", f64::from(32 << 20)),
        ("live_bytes", 12288.0),
    ];
    for (what, value) in figures {
        assert_eq!(of_vm1(what), Some(value), "{what} in {reported:?}");
    }
    assert!(of_vm1("write_duration_seconds_sum").is_some_and(|seconds| seconds > 0.0 && seconds < 30.0));
    drop(guest);
    cluster.ok(&["volume", "delete", "vm1", "--yes", "--force"]);
    let left: Vec<String> = series(&cluster.dir()).into_keys().filter(|name| name.contains("vm1")).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn the_network_hears_metrics_and_nothing_else() {
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");
    let mut cluster = Cluster::new(&["--device-size", "1GiB", "--nodes", "1", "--metrics-listen", &free.to_string()]);
    cluster.start();
    let ask = |request: &str| ask(TcpStream::connect(free).expect("it listens"), request);
    let reported = ask("GET /metrics");
    assert!(reported.starts_with("HTTP/1.1 200") && reported.contains("\nxsan_node_up{node=\"n1\"} 1\n"), "{reported}");
    for request in ["GET /", "GET /v1/status", "POST /v1/scrub", "DELETE /v1/pools/default"] {
        let refused = ask(request);
        assert!(refused.starts_with("HTTP/1.1 404"), "{request}: {refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_asks_every_host_counts_nothing_twice() {
    let mut hosts = Hosts::started(3);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    guest.write(0, &[1; 4096], 0).await.expect("a write");
    let reported_by =
        |nodes: &[usize]| -> Vec<(String, f64)> { nodes.iter().flat_map(|&node| series(&hosts.dir(node))).collect() };
    // While another one begins to lead, nobody may.
    eventually("one of them tells of the cluster", || {
        let reported = reported_by(&[1, 2, 3]);
        let count = |name: &str| reported.iter().filter(|(reported, _)| reported.starts_with(name)).count();
        let once = ["xsan_volume_size_bytes", "xsan_volume_write_bytes_total", "xsan_pool_usable_bytes"].map(count);
        let each = ["xsan_device_capacity_bytes", "xsan_device_write_bytes_total"].map(count);
        if (once, each) == ([1; 3], [3; 2]) { Ok(()) } else { Err(format!("{once:?}, {each:?}")) }
    });
    drop(guest);
    hosts.kill(3);
    let reported_by =
        |nodes: &[usize]| -> Vec<(String, f64)> { nodes.iter().flat_map(|&node| series(&hosts.dir(node))).collect() };
    eventually("both know that n3 is down, one tells what that means", || {
        let reported = reported_by(&[1, 2]);
        let count = |name: &str, wanted: f64| {
            reported.iter().filter(|(reported, at)| reported.starts_with(name) && *at == wanted).count()
        };
        let seen = (count("xsan_node_up{node=\"n3\"}", 0.0), count("xsan_health_problems{code=\"NODE_DOWN\"", 1.0));
        if seen == (2, 1) { Ok(()) } else { Err(format!("{seen:?}")) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_host_says_which_volumes_are_used_and_how_long_their_guests_wait() {
    let hosts = Hosts::started(3);
    for name in ["vm1", "idle"] {
        hosts.ok(1, &["volume", "create", name, "--size", "64MiB"]);
    }
    let _served = hosts.connect(1, "idle").await.expect("served");
    let mut guest = hosts.connect(2, "vm1").await.expect("served");
    let ends = Arc::new(AtomicBool::new(false));
    let until = Arc::clone(&ends);
    let writes = tokio::spawn(async move {
        while !until.load(Ordering::Relaxed) {
            guest.write(0, &[1; 8192], 0).await.expect("a write");
        }
    });
    let found = tokio::task::block_in_place(|| hosts.ok(3, &["top"]));
    let mut people = Command::new(program());
    people.arg("--admin").arg(hosts.dir(3).join("admin.sock")).args(["top", "--sort", "latency"]);
    let text = tokio::task::block_in_place(|| outcome(&mut people)).stdout;
    ends.store(true, Ordering::Relaxed);
    writes.await.expect("no panic");
    let [vm1] = found.as_array().expect("a list").as_slice() else { panic!("only one is used: {found}") };
    assert_eq!((&vm1["volume"], &vm1["node"]), (&"vm1".into(), &"n2".into()));
    let number = |of: &str, what: &str| vm1[of][what].as_u64().expect("a number");
    assert!(number("writes", "per_second") > 0 && number("reads", "per_second") == 0, "{vm1}");
    let (mean, most) = (number("writes", "mean_us"), number("writes", "p99_us"));
    assert!(mean > 0 && most > 0, "{vm1}");
    assert!(text.contains("vm1") && text.contains("n2") && !text.contains("idle"), "{text}");
}
