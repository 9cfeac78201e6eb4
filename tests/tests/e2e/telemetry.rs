//! The history, the health of disks and the shared status (docs/design/management.md#telemetry).

use raft_meta::MetaState;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use xsan_admin::cluster::{Cluster, Daemon, SelectVolume};
use xsan_admin::server::{Admin, serve};
use xsan_api::client::Client;
use xsan_api::{DiskHealth, DiskKind, Overview, Smart, SmartState, VolumeBackups};
use xsan_cluster::report::Reports;
use xsan_cluster::{ClusterError, Done, Events, Facts};
use xsan_env::net::{Listener, UnixOptions};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, OsRuntime};
use xsan_host::{DevOptions, Host, dev};
use xsan_tests::{Hosts, within};

/// Predicts the failure of the disk that the node was created with.
const SMARTCTL: &str = r#"#!/bin/sh
case $4 in
  */device.img) echo '{"smart_status":{"passed":false,"nvme":{"value":4}}}'; exit 8 ;;
  *) echo '{"smart_status":{"passed":true}}' ;;
esac
"#;

fn smart_of_n2(overview: &Overview) -> &Smart {
    &overview.disks.iter().find(|disk| disk.node == "n2").expect("it has a disk").smart
}

async fn pause() {
    OsRuntime::current().sleep(Duration::from_millis(200)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_host_shows_the_history_and_a_failing_disk_is_replaced_as_advised() {
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    let [first, second, third] =
        [1, 2, 3].map(|node| Client::new(OsRuntime::current(), hosts.dir(node).join("admin.sock")));
    let history = async |client: &Client| client.cluster_history().await.expect("a history");
    let overview_with = async |what: &str, holds: fn(&Overview) -> bool| {
        let poll = async {
            loop {
                match first.overview().await.expect("an overview") {
                    overview if holds(&overview) => return overview,
                    _ => pause().await,
                }
            }
        };
        within(what, poll).await
    };
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    let mut guest = hosts.connect(2, "vm1").await.expect("a connection");
    let point = within("the history has a complete step with writes", async {
        loop {
            guest.write(0, &[1; 4096], 0).await.expect("a write");
            match history(&first).await.points.into_iter().find(|point| !point.partial && point.write_iops > 0) {
                Some(point) => return point,
                None => pause().await,
            }
        }
    })
    .await;
    drop(guest);
    assert!(point.write_bytes_per_second.abs_diff(point.write_iops * 4096) <= 2048, "{point:?}");
    assert!(point.write_latency_us.is_some() && point.read_latency_us.is_none(), "{point:?}");
    assert!(history(&third).await.points.contains(&point));
    let disks = hosts.ok(1, &["device", "health"]);
    let disks: Vec<DiskHealth> = serde_json::from_value(disks).expect("disks");
    assert!(disks.iter().all(|disk| (disk.kind, disk.smart.state) == (DiskKind::File, SmartState::NotChecked)));
    assert!(disks.iter().any(|disk| disk.write_latency_us.is_some()), "{disks:?}");

    let schemes = hosts.ok(1, &["pool", "schemes"])["schemes"].as_array().expect("a list").clone();
    let recommended = schemes.iter().find(|scheme| scheme["recommended"] == true).expect("one is recommended");
    assert_eq!((&recommended["option"], &recommended["can_rebuild"]), (&json!("--ec 2+1"), &json!(false)));
    assert_eq!(recommended["usable_bytes"], hosts.status(1)["pools"][0]["usable_bytes"]);
    assert!(schemes.iter().any(|scheme| scheme["option"] == "--ec 2+2" && scheme["refusal"].is_string()));

    let place = hosts.dir(1).with_file_name("nas");
    std::fs::create_dir(&place).expect("a directory");
    hosts.ok(1, &["backup", "schedule", "set", "daily", "vm1", "--every", "1d", "--to", &place.to_string_lossy()]);
    overview_with("a backup", |it| it.status.backup_schedules.iter().any(|it| it.last_success.is_some())).await;
    let found: VolumeBackups = first.volume_backups("vm1").await.expect("the backups");
    assert!(found.backups.len() == 1 && found.errors.is_empty(), "{found:?}");

    hosts.kill(2);
    let degraded = overview_with("n2 is missed", |overview| overview.status.health == "degraded").await;
    assert_eq!(smart_of_n2(&degraded).reason.as_deref(), Some("its node does not respond"));
    let smartctl = hosts.dir(2).with_file_name("smartctl");
    std::fs::write(&smartctl, SMARTCTL).expect("a script");
    std::fs::set_permissions(&smartctl, PermissionsExt::from_mode(0o755)).expect("a mode");
    hosts.restart_with(2, "XSAN_SMARTCTL", &smartctl);
    let is_only_failing =
        |overview: &Overview| smart_of_n2(overview).state == SmartState::Failing && overview.status.reasons.len() == 1;
    overview_with("the disk of n2 is failing", is_only_failing).await;
    let lost = history(&second).await.points.into_iter().find(|lost| lost.at_millis == point.at_millis);
    assert!(lost.expect("the others have that step").partial, "n2 has lost its history");

    let health = hosts.run(3, &["health"]);
    let problems = health.json();
    let failing = problems.as_array().expect("a list").iter().find(|problem| problem["code"] == "DEVICE_FAILING");
    let advice = failing.and_then(|problem| problem["advice"].as_str()).expect("it is reported");
    assert!(health.code == 3 && advice.starts_with("on n2,"), "{health:?}");
    let blank = hosts.dir(2).join("new.img");
    std::fs::File::create(&blank).and_then(|file| file.set_len(256 << 20)).expect("a blank file");
    let command = advice.split('`').nth(1).expect("a command").split(' ').skip(1);
    let blank = blank.to_string_lossy();
    hosts.ok(2, &command.map(|word| if word == "PATH" { &*blank } else { word }).collect::<Vec<_>>());
    hosts.wait_until_whole(1);
}

/// Counts how often the admin API asks all nodes.
struct Counting {
    cluster: Arc<Host>,
    calls: AtomicU64,
}

impl Cluster for Counting {
    fn env(&self) -> &Env {
        self.cluster.env()
    }
    fn view(&self) -> Arc<MetaState> {
        self.cluster.view()
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.cluster.changes()
    }
    fn events(&self) -> &Events {
        self.cluster.events()
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        self.cluster.local_reports()
    }
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.cluster.collect_facts(select)
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        self.cluster.scrub()
    }
    fn stop_node(&self, name: String, crash: bool) -> Done<'_, ()> {
        self.cluster.stop_node(name, crash)
    }
    fn start_node(&self, name: String) -> Done<'_, ()> {
        self.cluster.start_node(name)
    }
    fn daemon(&self) -> Result<&Daemon, ClusterError> {
        self.cluster.daemon()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_consoles_cause_the_fetches_of_one_and_see_their_own_changes() {
    let (env, unused) = (OsRuntime::current(), xsan_tests::Cluster::new(&[]));
    let options =
        DevOptions { nodes: Some(3), device_bytes: Some(256 << 20), dir: unused.dir(), ..DevOptions::default() };
    let cluster = dev::open(&env, options).await.expect("a cluster");
    let counting = Arc::new(Counting { cluster, calls: AtomicU64::new(0) });
    let socket = unused.dir().join("admin.sock");
    let listener = Listener::unix(&socket, &UnixOptions { mode: 0o600, group: None }).await.expect("a socket");
    let nbd = Arc::new(vec!["nbd+unix:///VOLUME?socket=/run/nbd.sock".to_owned()]);
    let server = env.spawn("admin", serve(Admin { cluster: Arc::<Counting>::clone(&counting), nbd }, listener));
    let client = Client::new(env, socket);

    assert!(client.overview().await.expect("an overview").status.volumes.is_empty());
    client
        .create_volume(&xsan_api::CreateVolume { name: "vm1".into(), size: 1 << 20, ..Default::default() })
        .await
        .expect("a volume");
    assert_eq!(client.overview().await.expect("an overview").status.volumes.len(), 1);

    let (began, before) = (Instant::now(), counting.calls.load(Ordering::Relaxed));
    let console = async || {
        let shared = ["overview", "overview/what-if?lose=n1,n2", "overview/trash", "schemes", "history?range=day"];
        for path in shared.into_iter().chain(["volumes/vm1/activity", "volumes/vm1/libvirt"]) {
            client.send("GET", &format!("/v1/{path}"), Vec::new()).await.expect(path);
        }
    };
    futures::future::join_all((0..10).map(|_| console())).await;
    let calls = counting.calls.load(Ordering::Relaxed) - before;
    assert!(calls <= began.elapsed().as_secs() / 2 + 1, "{calls} fetches in {:?}", began.elapsed());
    client.status().await.expect("a status");
    assert_eq!(counting.calls.load(Ordering::Relaxed), before + calls + 1, "the released route is not shared");
    server.abort();
    counting.cluster.close().await;
}
