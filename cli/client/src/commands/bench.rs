//! `xsan bench`. The work is done by `xsan_bench_client`.

use super::arguments::{name, seconds, size};
use super::image::unless_interrupted;
use super::{Failure, Output, output};
use clap::{Args, value_parser};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_bench_client::{Bench, Options, Report, Workload, remove_leftovers};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  xsan bench                                   # all workloads on the default pool
  xsan bench database --pool fast --for 2m
  xsan bench guests --volumes 100 --output json")]
pub struct BenchArgs {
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
    /// Only delete the volumes that killed benchmarks have left.
    #[arg(long, conflicts_with_all = ["workloads", "pool", "policy", "time", "volumes", "size", "queue_depth"])]
    clean: bool,
}

pub async fn run(client: &Client, args: BenchArgs, output: Output) -> Result<(), Failure> {
    let BenchArgs { workloads, pool, policy, time, volumes, size, queue_depth, clean } = args;
    if clean {
        let cleaned = remove_leftovers(client, &client.status().await?).await?;
        output::done(output, &cleaned, &cleaned.summary());
        return if cleaned.kept.is_empty() { Ok(()) } else { Err(Failure::Unhealthy) };
    }
    let time = Duration::from_secs(time.into());
    let options = Options { workloads, pool, policy, time, volumes, volume_bytes: size, queue_depth };
    let mut bench = Bench::prepare(client, options).await?;
    let outcome = unless_interrupted(async { Ok(bench.run().await?) }).await;
    if outcome.is_err() {
        // The first error is reported, together with any volumes that are left.
        let _ = unless_interrupted(async { Ok(bench.clean_up().await?) }).await;
    }
    let (report, remainder) = bench.finish();
    if !report.workloads.is_empty() {
        output::show(output, &report, || output::table(&Report::HEADER, &Report::NUMBER_COLUMNS, report.rows()));
    }
    outcome.map_err(|failure| remainder.iter().fold(failure, |failure, advice| failure.and(advice)))
}
