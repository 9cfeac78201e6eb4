//! `xsan bench`. The work is done by `xsan_bench_client`.

use super::image::unless_interrupted;
use super::{Failure, Output, output};
use clap::Args;
use xsan_api::client::Client;
use xsan_bench_client::{Bench, Options, Report, remove_leftovers};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  xsan bench                                   # all workloads on the default pool
  xsan bench database --pool fast --for 2m
  xsan bench guests --volumes 100 --output json")]
pub struct BenchArgs {
    #[command(flatten)]
    options: Options,
    /// Only delete the volumes that killed benchmarks have left.
    #[arg(long, conflicts_with_all = ["workloads", "pool", "policy", "time", "volumes", "size", "queue_depth"])]
    clean: bool,
}

pub async fn run(client: &Client, args: BenchArgs, output: Output) -> Result<(), Failure> {
    if args.clean {
        let cleaned = remove_leftovers(client, &client.status().await?).await?;
        output::done(output, &cleaned, &cleaned.summary());
        return if cleaned.kept.is_empty() { Ok(()) } else { Err(Failure::Unhealthy) };
    }
    let mut bench = Bench::prepare(client, args.options).await?;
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
