//! The reference pages of health codes and metrics match the daemon. `XSAN_GOLDEN=write` rewrites them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use xsan_api::HealthCode;
use xsan_tests::{Cluster, eventually};

const HEALTH_INTRODUCTION: &str = "\
# Health codes

<!-- Generated from api/src/health_table.rs. To update: XSAN_GOLDEN=write cargo test --workspace --test e2e reference -->

`xsan health` reports each problem with a code, a severity, a message and advice for the specific case. Scripts and alerts should
match the code, because messages can change.

| Severity | Meaning | Cluster health |
|---|---|---|
| info | A lasting limit of the configuration | `ok` |
| notice | A temporary or intended condition | `settling` |
| warning | Data is served, but something needs attention | `degraded` |
| error | Data is at risk | `degraded` |
| error, stalled | Some I/O is blocked or fails | `stalled` |

Each problem names the nodes, devices, pools and volumes that it concerns. The worst problem of an object is its condition.

| Code | Severity | Meaning | What to do | Details |
|---|---|---|---|---|
";

const METRICS_INTRODUCTION: &str = "\
# Metrics

<!-- Generated from the daemon's /metrics. To update: XSAN_GOLDEN=write cargo test --workspace --test e2e reference -->

Scrape every host, as described in [Monitoring](../monitoring.md). Except for node state, the feature version and health problems, no two hosts report the
same quantity, so sums over all hosts are correct. A metric whose value is unknown is omitted. The metrics of a deleted volume disappear.
[Capacity](../operate/capacity.md) explains live, stored and usable space.
";

/// The sections of the metrics page: heading, the host that reports the metrics, and whether a metric belongs to the section.
/// The first section that matches counts.
type Section = (&'static str, &'static str, fn(&str, &str) -> bool);
const SECTIONS: [Section; 13] = [
    ("Health", "The metadata leader reports this metric. Without quorum, every host reports it.", |name, _| {
        name.starts_with("xsan_health_")
    }),
    (
        "Nodes",
        "Every host reports every node, so use `min by (node)`. Without quorum no node is marked down; watch for `METADATA_SILENT`.",
        |name, _| name.starts_with("xsan_node_"),
    ),
    ("Upgrades", "Every host reports these metrics, so use `max`.", |name, _| name.starts_with("xsan_feature_version")),
    ("Daemon", "Each host reports its own daemon.", |name, _| {
        let prefixes = ["xsan_connections_", "xsan_open_files_", "xsan_memory_", "xsan_worker_"];
        prefixes.iter().any(|prefix| name.starts_with(prefix))
    }),
    ("Replication", "The metadata leader of each site reports these metrics.", |name, _| {
        name.starts_with("xsan_replication_")
    }),
    ("Guests", "The metadata leader reports these metrics.", |name, _| name.starts_with("xsan_guest_")),
    ("Devices", "Each host reports its own devices.", |name, _| name.starts_with("xsan_device_")),
    ("Capacity and reservations", "The metadata leader reports these metrics.", |name, kind| {
        kind == "gauge" && ["xsan_volume_", "xsan_pool_", "xsan_reserv"].iter().any(|prefix| name.starts_with(prefix))
    }),
    (
        "Guest I/O",
        "The host that serves a volume reports these metrics, counted since it opened the volume. The `_count` of a histogram is the \
         number of requests.",
        |name, _| name.starts_with("xsan_volume_"),
    ),
    (
        "Jobs",
        "The metadata leader reports these metrics. `exported_job` has the same value as `kind`, for existing queries.",
        |name, _| name.starts_with("xsan_job"),
    ),
    ("Backup schedules", "The metadata leader reports these metrics.", |name, _| name.starts_with("xsan_backup_")),
    ("Pool I/O", "Each host reports its own I/O to a pool.", |name, _| name.starts_with("xsan_pool_")),
    ("Cold tier", "Each host reports its own requests to a pool's bucket.", |name, _| name.starts_with("xsan_tier_")),
];

/// A path in the repository. Cargo runs a test in the directory of its package.
fn repository(path: &str) -> PathBuf {
    Path::new("..").join(path)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn assert_current(page: &str, expected: &str) {
    let path = repository(page);
    if std::env::var_os("XSAN_GOLDEN").is_some_and(|value| value == "write") {
        std::fs::write(&path, expected).expect("the page is written");
    }
    assert!(read(&path) == expected, "{page} is out of date: run this test with XSAN_GOLDEN=write");
}

/// The lines of the Rust files below `path` that are code and not tests or comments.
fn source_lines(path: &Path) -> Vec<String> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).expect("a directory");
        return entries.flat_map(|entry| source_lines(&entry.expect("an entry").path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    let text = read(path);
    let code = text.lines().take_while(|line| *line != "mod tests {");
    code.filter(|line| !line.trim_start().starts_with("//")).map(str::to_owned).collect()
}

/// The code of the crates that report health and metrics.
fn daemon_lines() -> Vec<String> {
    let crates = [
        "daemon/access",
        "daemon/admin",
        "api",
        "daemon/cluster",
        "daemon/control",
        "daemon/serving",
        "daemon/storage",
        "daemon/host",
        "daemon/keys",
        "daemon/notify",
        "daemon/replication",
    ];
    crates.into_iter().flat_map(|name| source_lines(&repository(name).join("src"))).collect()
}

/// The string literals of these lines that consist of one identifier.
fn quoted_words(lines: &[String]) -> impl Iterator<Item = &str> {
    let quoted = lines.iter().flat_map(|line| line.split('"').skip(1).step_by(2));
    quoted.filter(|text| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))
}

#[test]
fn every_health_code_is_used() {
    let source = daemon_lines().concat();
    let unused = Vec::from_iter(HealthCode::ALL.iter().filter(|code| !source.contains(&format!("HealthCode::{code}"))));
    assert!(unused.is_empty(), "nothing reports {unused:?}");
}

#[test]
fn the_page_of_health_codes_is_current() {
    let rows = HealthCode::ALL.iter().map(|code| {
        let entry = code.description();
        let severities = Vec::from_iter(entry.severities.iter().map(ToString::to_string));
        let severity = format!("{}{}", severities.join(" or "), if entry.stalls { ", stalled" } else { "" });
        let (meaning, action, page) = (entry.meaning, entry.action, entry.page);
        assert!(repository("docs").join(page).is_file(), "{code} refers to docs/{page}, which does not exist");
        format!("| `{code}` | {severity} | {meaning} | {action} | [{}](../{page}) |\n", page.trim_end_matches(".md"))
    });
    let mut rows: Vec<String> = rows.collect();
    rows.sort_by_key(|row| row.replace('`', " "));
    assert_current("docs/reference/health-codes.md", &format!("{HEALTH_INTRODUCTION}{}", rows.concat()));
}

#[derive(Clone, Default)]
struct Metric {
    help: String,
    kind: String,
    labels: BTreeSet<String>,
}

/// They need two clusters of hosts.
fn metrics_of_replication() -> BTreeMap<String, Metric> {
    let ([east, west], mut metrics) = ([(); 2].map(|()| xsan_tests::Hosts::started(1)), BTreeMap::new());
    crate::replication::pair(&east, &west);
    east.ok(1, &["volume", "create", "vm1", "--size", "4MiB"]);
    east.ok(1, &["replication", "create", "vm1", "--to", "west", "--volume", "vm1"]);
    eventually("a recovery point", || {
        metrics = scrape(&east.dir(1));
        metrics.retain(|name, _| name.starts_with("xsan_replication_"));
        (metrics.len() >= 3).then_some(()).ok_or_else(|| format!("{:?}", metrics.keys()))
    });
    metrics
}

/// They need a hypervisor.
fn metrics_of_guests() -> BTreeMap<String, Metric> {
    let site = crate::all_guests::Site::with_libvirt_in(&["--nodes", "1"]);
    site.define("web", &["sys"], "", "");
    site.ok("backup schedule set all --all-guests --to nas --every 1d");
    site.ok("virt ha enable web");
    eventually("a recovery point", || {
        let mut metrics = scrape(&site.cluster.dir());
        metrics.retain(|name, _| name.starts_with("xsan_guest_"));
        let seen = format!("{:?}", metrics.keys());
        metrics.contains_key("xsan_guest_last_point_timestamp_seconds").then_some(metrics).ok_or(seen)
    })
}

fn scrape(dir: &std::path::Path) -> BTreeMap<String, Metric> {
    let mut socket = UnixStream::connect(dir.join("admin.sock")).expect("the admin socket");
    socket.write_all(b"GET /metrics HTTP/1.1\r\nhost: xsan\r\nconnection: close\r\n\r\n").expect("a request");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    let (mut metrics, mut current) = (BTreeMap::<String, Metric>::new(), "");
    for line in body.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            current = name;
            help.clone_into(&mut metrics.entry(name.to_owned()).or_default().help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            kind.clone_into(&mut metrics.entry(name.to_owned()).or_default().kind);
        } else if let Some((_, labels)) = line.split_once('{') {
            let labels = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
            let labels = labels.filter(|label| *label != "le").map(|label| format!("`{label}`"));
            metrics.entry(current.to_owned()).or_default().labels.extend(labels);
        }
    }
    metrics
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_of_metrics_is_current() {
    let of_others = BTreeMap::from_iter(metrics_of_replication().into_iter().chain(metrics_of_guests()));
    // A quota, a bucket, a backup schedule, a guest and a health problem make the daemon report all of its metrics.
    let mut cluster = Cluster::new(&["--device-size", "1GiB", "--nodes", "1"]);
    cluster.start();
    let bucket = cluster.dir().with_file_name("bucket");
    std::fs::create_dir(&bucket).expect("a directory");
    cluster.ok(&["pool", "set", "default", "--tier", &bucket.display().to_string()]);
    cluster.ok(&["volume", "create", "vm1", "--size", "64MiB", "--quota", "32MiB"]);
    let backups = bucket.with_file_name("backups");
    std::fs::create_dir(&backups).expect("a directory");
    cluster.ok(&["backup", "schedule", "set", "s", "vm1", "--every", "1d", "--to", &backups.display().to_string()]);
    cluster.ok(&["job", "pause", "moves"]);
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &[1; 4096], 0).await.expect("a write");

    let lines = daemon_lines();
    let in_source: Vec<&str> = quoted_words(&lines).filter(|word| word.starts_with("xsan_")).collect();
    let mut metrics = BTreeMap::new();
    eventually("every metric is reported", || {
        metrics = scrape(&cluster.dir());
        metrics.extend(of_others.clone());
        // The counters of a pool, and those of its bucket, are registered all at once.
        let mut expected = in_source.iter().chain(&["xsan_pool_reads_total", "xsan_tier_puts_total"]);
        expected.find(|name| !metrics.contains_key(**name)).map_or(Ok(()), |name| Err(format!("{name} is missing")))
    });

    let mut page = vec![METRICS_INTRODUCTION.to_owned()];
    for (heading, reporter, belongs) in SECTIONS {
        page.push(format!("\n## {heading}\n{reporter}\n\n| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n"));
        let (own, others): (BTreeMap<_, _>, _) = metrics.into_iter().partition(|(name, it)| belongs(name, &it.kind));
        page.extend(own.into_iter().map(|(name, Metric { help, kind, labels })| {
            format!("| `{name}` | {kind} | {} | {help} |\n", Vec::from_iter(labels).join(", "))
        }));
        metrics = others;
    }
    assert!(metrics.is_empty(), "no section has {:?}", metrics.keys());
    assert_current("docs/reference/metrics.md", &page.concat());
}
