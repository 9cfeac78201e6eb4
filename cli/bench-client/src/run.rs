//! The steps of a run: check the space, create and fill the volumes, measure, delete.

use crate::load::{Content, End, Phase};
use crate::progress::{note, show};
use crate::report::{Report, WorkloadResult};
use crate::space::{self, Grant};
use crate::volumes::{Volumes, remove_leftovers};
use crate::workload::{MIB, Pattern, Shape, Workload};
use crate::{Error, error};
use clap::{Args, ValueEnum, value_parser};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::{counted, exact_duration};
use xsan_api::values::{name, seconds, size};
use xsan_api::{ClusterStatus, CreateVolume, PoolStatus};
use xsan_env::{Env, OsRuntime};
use xsan_types::ErrorKind::{Invalid, NotFound};
use xsan_types::format_bytes;

/// How often the pool's free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the space of deleted volumes may take to become free.
const FREED_WITHIN: Duration = Duration::from_secs(30);
/// The requests in flight while the volumes are filled, over all volumes.
const FILL_DEPTH: u32 = 8;

#[derive(Clone, Debug, Args)]
#[allow(missing_docs, reason = "clap would show it as the description of the command")]
pub struct Options {
    /// Workloads to run. Default: all.
    #[arg(value_enum, value_name = "WORKLOAD")]
    workloads: Vec<Workload>,
    /// Pool to measure. Default: as for `xsan volume create`.
    #[arg(long, value_name = "NAME", value_parser = name)]
    pool: Option<String>,
    /// Storage policy for the volumes. Default: the pool's policy.
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
    /// Duration of each measurement.
    #[arg(long = "for", value_name = "TIME", default_value = "30s", value_parser = seconds)]
    time: u32,
    /// Number of volumes, at most 1000. Default: set by the workload.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=1000))]
    volumes: Option<u32>,
    /// Size of each volume, for example 10GiB. Default: set by the workload.
    #[arg(long, value_parser = size)]
    size: Option<u64>,
    /// Requests in flight on each volume, at most 128. Default: set by the workload.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=128))]
    queue_depth: Option<u32>,
}

impl Options {
    fn shape(&self, workload: Workload) -> Shape {
        let default = workload.default_shape();
        let bytes = self.size.unwrap_or(default.volume_bytes);
        Shape {
            volumes: self.volumes.unwrap_or(default.volumes),
            volume_bytes: bytes.div_ceil(MIB).max(1).saturating_mul(MIB),
            queue_depth: self.queue_depth.unwrap_or(default.queue_depth),
        }
    }
}

/// One run of `xsan bench`. Call [`Self::clean_up`] after [`Self::run`] has failed or was dropped.
pub struct Bench {
    client: Client,
    env: Env,
    options: Options,
    volumes: Volumes,
    report: Report,
    /// Until this run has deleted volumes, waiting does not free any space.
    has_deleted: bool,
}

impl Bench {
    /// Selects the pool, deletes the leftovers of killed runs, and checks that every workload fits.
    pub async fn prepare(client: &Client, mut options: Options) -> Result<Self, Error> {
        if options.workloads.is_empty() {
            options.workloads = Workload::value_variants().to_vec();
        }
        let (env, status) = (OsRuntime::current(), client.status().await?);
        let pool = select_pool(client, &status, &options).await?;
        let policy = options.policy.clone().or_else(|| pool.policy.clone());
        let report = Report { pool: pool.name.clone(), scheme: pool.scheme, policy, workloads: Vec::new() };
        let cleaned = remove_leftovers(client, &status).await?;
        let (has_deleted, volumes) = (!cleaned.deleted.is_empty(), Volumes::new(client, &env));
        if has_deleted {
            note(&cleaned.summary());
        }
        let bench = Self { client: client.clone(), env, options, volumes, report, has_deleted };
        for workload in &bench.options.workloads {
            bench.grant(*workload).await?;
        }
        let Report { pool, scheme, policy, .. } = &bench.report;
        let policy = policy.as_ref().map(|policy| format!(", policy {policy}")).unwrap_or_default();
        note(&format!(
            "measuring pool {pool} ({scheme}{policy}) with temporary volumes named {}*",
            bench.volumes.prefix()
        ));
        note("guests on the same hosts and disks will be slower meanwhile; Ctrl-C stops the benchmark");
        if status.health != "ok" {
            note(&format!("warning: the cluster is {}, which affects the results; see `xsan health`", status.health));
        }
        Ok(bench)
    }

    /// Runs all workloads, and deletes the volumes of each.
    pub async fn run(&mut self) -> Result<(), Error> {
        let (content, workloads) = (Content::new(self.env.random()), self.options.workloads.clone());
        let (client, env, pool) = (self.client.clone(), self.env.clone(), self.report.pool.clone());
        for (workload, number) in workloads.iter().copied().zip(1..) {
            let grant = self.grant(workload).await?;
            let label = format!("[{number}/{}] {}", workloads.len(), workload.name());
            let result = tokio::select! {
                biased;
                result = self.measure(workload, grant, &content, &label) => result?,
                Err(error) = watch_space(&client, &env, &pool) => return Err(error),
            };
            self.report.workloads.push(result);
            self.clean_up().await?;
            self.has_deleted = true;
        }
        Ok(())
    }

    /// Deletes the volumes that this run still has.
    pub async fn clean_up(&mut self) -> Result<(), Error> {
        self.volumes.delete_all().await
    }

    /// Removes the progress line. Returns the results so far, and advice if volumes are left.
    pub fn finish(self) -> (Report, Option<String>) {
        show("");
        (self.report, self.volumes.remainder())
    }

    async fn grant(&self, workload: Workload) -> Result<Grant, Error> {
        let (pool, began) = (&self.report.pool, self.env.now());
        loop {
            let status = self.client.status().await?;
            let grant = space::grant(pool, &status.pool(pool)?.space, workload.name(), self.options.shape(workload));
            if grant.is_ok() || !self.has_deleted || self.env.now().since(began) > FREED_WITHIN {
                show("");
                return grant;
            }
            show("waiting for the space of the deleted volumes");
            self.env.sleep(CHECK_INTERVAL).await;
        }
    }

    async fn measure(
        &mut self,
        workload: Workload,
        grant: Grant,
        content: &Content,
        label: &str,
    ) -> Result<WorkloadResult, Error> {
        let (shape, time) = (self.options.shape(workload), Duration::from_secs(self.options.time.into()));
        let [size, total, free] = [shape.volume_bytes, grant.total_bytes, grant.free_bytes].map(format_bytes);
        note(&format!(
            "{label}: filling {} of {size}; uses at most {total} of {free} free",
            counted(shape.volumes, "volume")
        ));
        let (pool, policy) = (Some(self.report.pool.clone()), self.options.policy.clone());
        let template = CreateVolume { size: shape.volume_bytes, pool, policy, ..CreateVolume::default() };
        let mut disks = Vec::new();
        for number in 1..=shape.volumes {
            show(&format!("creating volume {number} of {}", shape.volumes));
            disks.push(self.volumes.create(&template).await?);
        }
        let (depth, end) = (FILL_DEPTH.div_ceil(shape.volumes), End::Filled { total_bytes: shape.data_bytes() });
        Phase::new(&self.env, content, Pattern::SEQUENTIAL_WRITES, depth, end).run(&mut disks, "filling").await?;

        let mut result = WorkloadResult { workload, shape, ended_early: false, operations: Vec::new() };
        for pattern in workload.phases() {
            note(&format!("{label}: measuring {} for {}", pattern.activity(), exact_duration(time.as_secs())));
            // Only one phase of a workload writes, so it gets all the space.
            let end = End::After { time, space_bytes: grant.overwrite_bytes };
            let phase = Phase::new(&self.env, content, *pattern, shape.queue_depth, end);
            result.operations.extend(phase.run(&mut disks, "measuring").await?);
            if phase.ended_early() {
                note(&format!("{label}: the measurement ended early, because it had used its {total}"));
                result.ended_early = true;
            }
        }
        Ok(result)
    }
}

/// The pool in which the daemon would place such a volume.
async fn select_pool<'a>(
    client: &Client,
    status: &'a ClusterStatus,
    options: &Options,
) -> Result<&'a PoolStatus, Error> {
    let mut name = options.pool.clone();
    if let Some(policy) = &options.policy
        && let Some(required) = client.policy(policy).await?.terms.pool
    {
        if name.is_some_and(|name| name != required) {
            let text = format!("policy {policy} places its volumes in pool {required}");
            return Err(error(Invalid, text, "omit --pool, or choose another policy"));
        }
        name = Some(required);
    }
    if let Some(name) = name {
        return Ok(status.pool(&name)?);
    }
    let redundant = || status.pools.iter().find(|pool| pool.scheme.tolerates() > 0);
    let pool = status.pool("default").ok().or_else(redundant).or(status.pools.first());
    pool.ok_or_else(|| error(NotFound, "the cluster has no pool", "see `xsan pool create --help`"))
}

/// Ends only if the pool runs short of space, or cannot be checked.
async fn watch_space(client: &Client, env: &Env, pool: &str) -> Result<!, Error> {
    loop {
        env.sleep(CHECK_INTERVAL).await;
        space::check_spare(pool, &client.status().await?.pool(pool)?.space)?;
    }
}
