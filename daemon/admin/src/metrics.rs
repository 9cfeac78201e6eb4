//! The metrics for Prometheus. It scrapes every process, so each reports only what it counts itself, and the metadata leader
//! reports what concerns the whole cluster.

use super::handler::{Admin, Routes};
use super::status::cluster_status;
use crate::cluster::Cluster;
use axum::Router;
use axum::http::header::{CONNECTION, CONTENT_TYPE, HeaderName};
use axum::routing::get;
use raft_meta::{MetaState, NodeState};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_api::op;
use xsan_api::{ClusterStatus, JobStatus, Problem};
use xsan_cluster::report::Reports;
use xsan_cluster::report::{DeviceReport, VolumeReport};
use xsan_env::Listener;
use xsan_env::metrics::{Sample, Value, labelled, render};
use xsan_env::workers::WorkerLoad;
use xsan_https::listener::{self, METRICS};
use xsan_types::{NodeId, VolumeId};

/// Kinds of jobs.
const JOBS: [&str; 11] =
    ["move", "rebuild", "change-pool", "flatten", "encrypt", "recall", "check", "repair", "scrub", "clean", "backup"];

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::metrics(), metrics)
}

async fn metrics(admin: Admin) -> ([(HeaderName, &'static str); 2], String) {
    // So that nobody keeps a connection who asks every few seconds.
    let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8"), (CONNECTION, "close")];
    (headers, text(&*admin.cluster).await)
}

/// Serves `/metrics` without authentication, until the task is aborted.
pub async fn serve(cluster: Arc<dyn Cluster>, listener: Listener) {
    let env = cluster.env().clone();
    let router = Router::new().route("/metrics", get(metrics)).with_state(Admin { cluster, nbd: Arc::default() });
    listener::serve(env, listener, router, &METRICS).await;
}

async fn text(cluster: &dyn Cluster) -> String {
    let view = cluster.view();
    let mut reported = Samples(cluster.daemon().map_or_default(|daemon| daemon.registry.snapshot()));
    reported.nodes(&view);
    reported.feature_version(&view);
    reported.process();
    reported.workers(&cluster.env().worker_loads());
    let Reports { nodes, others } = cluster.local_reports().await;
    for (node, report) in &nodes {
        report.devices.iter().for_each(|device| reported.device(&view, *node, device));
    }
    for (id, volume) in nodes.values().chain(&others).flat_map(|report| &report.volumes) {
        reported.guests(&view, *id, volume);
    }
    nodes.values().chain(&others).filter_map(|report| report.memory).for_each(|memory| reported.memory(&memory));
    // Where nobody leads, everybody says that something is wrong.
    let leads = cluster.leads();
    if leads || !cluster.catch_up().await {
        let status = cluster_status(cluster, &[]).await;
        reported.problems(&status.problems);
        if leads {
            reported.space(&status);
            reported.jobs(&status.jobs);
            status.backup_schedules.iter().for_each(|schedule| reported.backups(schedule));
            status.guests.iter().for_each(|guest| reported.guest(guest));
            reported.gauge(
                "xsan_reservable_iops",
                &[],
                "IOPS that policies can reserve in total.",
                view.reservable_iops,
            );
            reported.gauge("xsan_reserved_iops", &[], "IOPS that policies currently reserve.", view.reserved_iops());
        }
    }
    render(&reported.0)
}

struct Samples(Vec<Sample>);

impl Samples {
    fn add(&mut self, family: &str, labels: &[(&str, &str)], help: &'static str, value: Value) {
        self.0.push(Sample { name: labelled(family, labels), help, value });
    }

    /// An unknown value is left out.
    fn gauge(&mut self, family: &str, labels: &[(&str, &str)], help: &'static str, value: impl Into<Option<u64>>) {
        if let Some(value) = value.into() {
            self.add(family, labels, help, Value::Gauge(i64::try_from(value).unwrap_or(i64::MAX)));
        }
    }

    fn nodes(&mut self, view: &MetaState) {
        for node in view.nodes.values().filter(|node| node.state != NodeState::Removed) {
            let is_up = node.state != NodeState::Down && node.state != NodeState::Joining;
            let help = "1 if the node is up according to this host, otherwise 0.";
            self.gauge("xsan_node_up", &[("node", node.name.as_str())], help, u64::from(is_up));
        }
    }

    fn feature_version(&mut self, view: &MetaState) {
        self.gauge("xsan_feature_version", &[], "Feature version of the cluster.", u64::from(view.version()));
        let help = "1 if the feature version is held, otherwise 0.";
        self.gauge("xsan_feature_version_held", &[], help, u64::from(xsan_cluster::upgrade::is_held(view)));
    }

    fn process(&mut self) {
        let limit = xsan_env::descriptors::limit() as u64;
        self.gauge("xsan_open_files_limit", &[], "Number of files and connections that the daemon may open.", limit);
        for (service, count) in xsan_env::descriptors::refusals() {
            let help = "Connections refused or closed because of a limit.";
            self.add("xsan_connections_refused_total", &[("service", service)], help, Value::Counter(count));
        }
    }

    fn memory(&mut self, memory: &xsan_api::MemoryStatus) {
        self.gauge("xsan_memory_budget_bytes", &[], "Memory budget of the daemon.", memory.budget_bytes);
        for (name, bytes) in memory.uses() {
            self.gauge("xsan_memory_used_bytes", &[("use", name)], "Used part of the memory budget.", bytes);
        }
    }

    fn workers(&mut self, loads: &[WorkerLoad]) {
        for (number, load) in loads.iter().enumerate() {
            let (number, node) = (number.to_string(), load.numa_node.map_or_else(String::new, |node| node.to_string()));
            let labels = [("worker", number.as_str()), ("numa_node", node.as_str())];
            let help = "Time in which the worker had work. A rate near 1 means that it is saturated.";
            self.add("xsan_worker_busy_seconds_total", &labels, help, Value::Counter(load.busy.as_secs()));
            let mut gauge = |family, help, value: usize| self.gauge(family, &labels, help, value as u64);
            gauge("xsan_worker_volumes", "Open volumes and snapshots that the worker serves.", load.volumes);
            gauge("xsan_worker_disks", "Disks that are assigned to the worker.", load.disks);
            gauge("xsan_worker_connections", "Connections from other hosts that the worker serves.", load.connections);
        }
    }

    fn device(&mut self, view: &MetaState, node: NodeId, device: &DeviceReport) {
        let (node, id) = (view.node(node).map_or("", |node| node.name.as_str()), device.id.to_string());
        let labels = [("node", node), ("device", id.as_str())];
        let mut gauge = |family, help, value: u64| self.gauge(family, &labels, help, value);
        gauge("xsan_device_capacity_bytes", "Capacity of the device for shards and journals.", device.capacity);
        gauge("xsan_device_used_bytes", "Used capacity of the device.", device.used);
        gauge(
            "xsan_device_failed",
            "1 if the device rejects writes or cannot be read, otherwise 0.",
            device.failed.into(),
        );
        let mut counter = |family, help, value| self.add(family, &labels, help, Value::Counter(value));
        counter("xsan_device_reads_total", "Read requests to the device.", device.io.reads);
        counter("xsan_device_read_bytes_total", "Bytes read from the device.", device.io.read_bytes);
        counter("xsan_device_writes_total", "Write requests to the device.", device.io.writes);
        counter("xsan_device_write_bytes_total", "Bytes written to the device.", device.io.write_bytes);
        counter("xsan_device_flushes_total", "Flush requests to the device.", device.io.flushes);
    }

    fn guests(&mut self, view: &MetaState, id: VolumeId, reported: &VolumeReport) {
        // What is only looked after has no guests, and what is closed has them elsewhere.
        let record =
            view.volume(id).filter(|_| !reported.is_idle_repair && reported.state != "closed" && !view.is_trashed(id));
        let Some(record) = record else { return };
        let pool = view.pools.get(&record.pool).map_or("", |pool| pool.name.as_str());
        let labels = [("volume", record.name.as_str()), ("pool", pool)];
        let mut add = |family, help, value| self.add(family, &labels, help, value);
        let (reads, writes) = (reported.latency_us.reads.clone(), reported.latency_us.writes.clone());
        let help = "Latency of guest reads, excluding time throttled.";
        add("xsan_volume_read_duration_seconds", help, Value::Histogram(reads));
        let help = "Latency of guest writes, excluding time throttled.";
        add("xsan_volume_write_duration_seconds", help, Value::Histogram(writes));
        let help = "Time that requests were throttled by the volume's limits, summed over requests.";
        add("xsan_volume_held_seconds_total", help, Value::Counter(reported.latency_us.held / 1_000_000));
        let help = "Time that requests were throttled for reservations or tenant isolation, summed over requests.";
        add("xsan_volume_gave_way_seconds_total", help, Value::Counter(reported.latency_us.gave_way / 1_000_000));
        let engine = &reported.engine;
        add("xsan_volume_read_bytes_total", "Bytes read by guests.", Value::Counter(engine.read_bytes));
        add("xsan_volume_write_bytes_total", "Bytes written by guests.", Value::Counter(engine.write_bytes));
        add("xsan_volume_flushes_total", "Flush requests from guests.", Value::Counter(engine.flushes));
        add("xsan_volume_cache_hits_total", "Blocks found in the read cache.", Value::Counter(engine.cache_hits));
        let help = "Blocks not found in the read cache.";
        add("xsan_volume_cache_misses_total", help, Value::Counter(engine.cache_misses));
        add("xsan_volume_copied_bytes_total", "Bytes copied by cleaning.", Value::Counter(engine.copied_bytes));
        let help = "Time for which writes were delayed so that cleaning could keep up.";
        add("xsan_volume_paced_seconds_total", help, Value::Counter(engine.paced_micros / 1_000_000));
    }

    fn problems(&mut self, problems: &[Problem]) {
        let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
        for problem in problems {
            *counts.entry((problem.code.as_str(), problem.severity.as_str())).or_default() += 1;
        }
        for ((code, severity), count) in counts {
            let labels = [("code", code), ("severity", severity)];
            self.gauge("xsan_health_problems", &labels, "Number of problems that `xsan health` reports.", count);
        }
    }

    fn space(&mut self, status: &ClusterStatus) {
        for group in &status.replication {
            let labels = [("group", group.name.as_str()), ("peer", group.peer.as_str())];
            let mut gauge = |family, help, value: Option<u64>| self.gauge(family, &labels, help, value);
            let is_primary = group.role == xsan_api::ReplicationRole::Primary;
            gauge(
                "xsan_replication_primary",
                "Whether this site is the primary of the group.",
                Some(is_primary.into()),
            );
            gauge("xsan_replication_age_seconds", "Age of the replica's newest recovery point.", group.age_seconds);
            gauge(
                "xsan_replication_held_bytes",
                "Space that the snapshots of a primary's volumes keep.",
                group.held_bytes,
            );
        }
        for volume in &status.volumes {
            let labels = [("volume", volume.name.as_str()), ("pool", volume.pool.as_str())];
            let mut gauge = |family, help, value: Option<u64>| self.gauge(family, &labels, help, value);
            gauge("xsan_volume_size_bytes", "Provisioned size of the volume.", Some(volume.size));
            let help = "Upper bound of the data that guests have written and not trimmed.";
            gauge("xsan_volume_live_bytes", help, volume.live_bytes);
            let help = "Space that the volume uses, including garbage and snapshots, excluding redundancy.";
            gauge("xsan_volume_stored_bytes", help, volume.stored_bytes);
            gauge(
                "xsan_volume_saved_bytes",
                "Space saved by compression of the volume's live data.",
                volume.saved_bytes,
            );
            gauge("xsan_volume_quota_bytes", "Quota on the volume's live data.", volume.quota_bytes);
        }
        for pool in &status.pools {
            let labels = [("pool", pool.name.as_str())];
            let mut gauge = |family, help, value: Option<u64>| self.gauge(family, &labels, help, value);
            gauge(
                "xsan_pool_usable_bytes",
                "Usable capacity of the pool, after redundancy and the reserve.",
                pool.space.usable_bytes,
            );
            gauge(
                "xsan_pool_free_bytes",
                "Free space in the pool, after redundancy and the reserve.",
                pool.space.free_bytes,
            );
            let help = "Data that the pool can hold while the loss of a failure domain or disk can still be rebuilt; 0 if none can.";
            gauge("xsan_pool_rebuildable_bytes", help, Some(pool.space.rebuildable_bytes.unwrap_or(0)));
            let help = "Data that can still be added while that loss can be rebuilt.";
            gauge(
                "xsan_pool_rebuildable_free_bytes",
                help,
                pool.space.rebuild_covers.map_or(Some(0), |_| pool.space.rebuildable_free_bytes),
            );
            let help = "Failure domains that the pool can lose when it is healthy.";
            gauge("xsan_pool_tolerated_failures", help, Some(pool.tolerates as u64));
            let help = "Failure domains that the pool can currently lose.";
            gauge("xsan_pool_survivable_failures", help, pool.survives.map(|count| count as u64));
        }
    }

    fn guest(&mut self, guest: &xsan_api::GuestInfo) {
        let [protection, state] = [guest.protection.to_string(), guest.state.to_string()];
        let own = [("guest", guest.name.as_str()), ("id", &guest.id)];
        let more = [("node", guest.node.as_deref().unwrap_or("")), ("state", &state), ("protection", &protection)];
        self.gauge("xsan_guest_info", &[&own[..], &more].concat(), "Always 1; the labels describe a guest.", 1);
        let is_protected = guest.protection == xsan_api::Protection::Protected;
        let help = "1 if a recent backup or replica has everything that the guest uses.";
        self.gauge("xsan_guest_protected", &own, help, u64::from(is_protected));
        if let Some(restart) = &guest.restart {
            let help = "Always 1; the state of a guest whose restarts are on, as `xsan virt ha status` shows it.";
            self.gauge(
                "xsan_guest_restart_info",
                &[&own[..], &[("state", &restart.state.to_string())]].concat(),
                help,
                1,
            );
        }
        let remote = guest.plans.iter().filter(|plan| plan.kind != xsan_api::PointKind::Snapshot);
        let help = "Time of the guest's newest backup or replica, in seconds since 1970; 0 if there is none.";
        let newest = remote.filter_map(|plan| plan.point_millis).max().unwrap_or(0);
        self.gauge("xsan_guest_last_point_timestamp_seconds", &own, help, newest / 1000);
        for volume in std::collections::BTreeSet::from_iter(guest.disks.iter().map(|disk| disk.volume.as_str())) {
            let help = "Always 1; joins the metrics of a volume to its guest.";
            self.gauge("xsan_guest_volume_info", &[&own[..], &[("volume", volume)]].concat(), help, 1);
        }
    }

    fn backups(&mut self, schedule: &xsan_api::BackupScheduleInfo) {
        let mut gauge = |family, help, value: u64| self.gauge(family, &[("schedule", &schedule.name)], help, value);
        let started = schedule.last_success.as_ref().map_or(0, |run| run.started_millis / 1000);
        let help = "Start of the schedule's last successful backup, in seconds since 1970; 0 if there is none.";
        gauge("xsan_backup_last_success_timestamp_seconds", help, started);
        let help = "Time since a late backup was due; 0 if it is not late.";
        gauge("xsan_backup_late_seconds", help, schedule.late_seconds.unwrap_or(0));
        gauge("xsan_backup_failures", "Consecutive failed attempts of the schedule.", schedule.failures.into());
        let failed = schedule.guests.iter().filter(|guest| guest.error.is_some()).count();
        gauge("xsan_backup_failed_guests", "Guests of the schedule whose last backup had an error.", failed as u64);
        let Some(verification) = &schedule.verification else { return };
        let (started, damaged) = verification.last_result.as_ref().map_or((0, 0), |it| (it.started_millis, it.damaged));
        let help = "Start of the schedule's last complete verification, in seconds since 1970; 0 if there is none.";
        gauge("xsan_backup_last_verification_timestamp_seconds", help, started / 1000);
        gauge("xsan_backup_damaged", "Damaged backups that the schedule's last verification has found.", damaged);
        let help = "Time since a late verification was due; 0 if it is not late.";
        gauge("xsan_backup_verification_late_seconds", help, verification.late_seconds.unwrap_or(0));
    }

    fn jobs(&mut self, jobs: &[JobStatus]) {
        // Told also while there are none: a line that begins at 0 shows the first one.
        let mut counts: BTreeMap<(&str, &str), u64> = JOBS.map(|job| ((job, "runs"), 0)).into();
        let mut bytes: BTreeMap<&str, (u64, u64)> = JOBS.map(|job| (job, (0, 0))).into();
        for job in jobs {
            *counts.entry((&job.job, &job.state)).or_default() += 1;
            let (done, total) = bytes.entry(&job.job).or_default();
            *done = done.saturating_add(job.done_bytes.unwrap_or(0));
            *total = total.saturating_add(job.total_bytes.unwrap_or(0));
        }
        // `job` is Prometheus's own label. It stored that of earlier releases as `exported_job`, which existing queries use.
        for ((job, state), count) in counts {
            self.gauge(
                "xsan_jobs",
                &[("kind", job), ("exported_job", job), ("state", state)],
                "Number of jobs that `xsan job list` shows.",
                count,
            );
        }
        for (job, (done, total)) in bytes {
            let labels = [("kind", job), ("exported_job", job)];
            self.gauge("xsan_job_done_bytes", &labels, "Bytes completed by the current jobs of this kind.", done);
            self.gauge("xsan_job_total_bytes", &labels, "Total bytes of the current jobs of this kind.", total);
        }
    }
}
