//! `xsan job` and `xsan scrub`: background work.

use super::arguments::word;
use super::output::{self, Column, line, number, or_dash, text};
use super::{Failure, Output, stale, tier, warnings};
use clap::Subcommand;
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{HealthCode, Job, JobStatus, NodeStatus, PauseJob, command};
use xsan_env::os;
use xsan_types::format_bytes;

/// The interval of `watch`.
const POLL_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// List background jobs with their progress and estimated time left.
    List,
    /// Print the job list every second until all jobs have finished.
    Watch,
    /// Pause rebalancing, scrubbing, or the copies of instant restores and imports.
    ///
    /// Repair of missing shards continues.
    Pause {
        /// `moves`: rebalancing between devices; no new rebuild starts, but a running one continues. `scrub`:
        /// scrubbing. `fetch`: those copies.
        #[arg(value_parser = word::<Job>(JOBS))]
        job: Job,
    },
    /// Resume rebalancing, scrubbing, or the copies of instant restores and imports.
    Resume {
        /// `moves`: rebalancing and rebuilds. `scrub`: scrubbing. `fetch`: those copies.
        #[arg(value_parser = word::<Job>(JOBS))]
        job: Job,
    },
    #[command(flatten)]
    Requested(super::requested_jobs::RequestedCommand),
}

#[derive(Debug, Subcommand)]
pub enum ScrubCommand {
    /// Start a scrub on all nodes now.
    ///
    /// The scrub is throttled when it slows guest I/O. It also reads all data in cold tiers, for which an S3 provider may charge.
    Start,
    /// Show each node's last scrub, current progress and the damage found.
    Report,
}

const JOBS: &[&str] = &["moves", "scrub", "fetch"];

pub async fn job(client: &Client, command: JobCommand, output: Output) -> Result<(), Failure> {
    match command {
        JobCommand::List => print(&client.status().await?.jobs, output),
        JobCommand::Watch => loop {
            let jobs = client.status().await?.jobs;
            let have_finished = jobs.is_empty() && !stale::is_pending();
            print(&jobs, output);
            if have_finished || output::is_unread() {
                return Ok(());
            }
            os::OsRuntime::current().sleep(POLL_EVERY).await;
        },
        JobCommand::Requested(command) => super::requested_jobs::run(client, command, output).await?,
        JobCommand::Pause { job } => pause(client, job, true, output).await?,
        JobCommand::Resume { job } => pause(client, job, false, output).await?,
    }
    Ok(())
}

async fn pause(client: &Client, job: Job, paused: bool, output: Output) -> Result<(), Failure> {
    let done = client.pause_job(&job.to_string(), &PauseJob { paused }).await?;
    let text = match paused {
        true => format!("{job} paused; resume with `{}`", command!("job resume {}", job)),
        false => format!("{job} resumed"),
    };
    output::done(output, &done, &text);
    Ok(())
}

fn print(jobs: &[JobStatus], output: Output) {
    // A total of 0 is not known yet.
    const COLUMNS: &[Column<JobStatus>] = &[
        text("job", |it| it.job.clone()),
        text("target", |it| it.subject.clone()),
        number("done", |it| {
            or_dash(it.done_bytes.filter(|done| *done > 0 || it.total_bytes > Some(0)).map(format_bytes))
        }),
        number("total", |it| or_dash(it.total_bytes.filter(|total| *total > 0).map(format_bytes))),
        number("rate", |it| or_dash(it.rate.map(|rate| format!("{}/s", format_bytes(rate))))),
        number("time left", |it| or_dash(it.eta_seconds.map(output::duration))),
        text("state", |it| {
            let state = match it.state.as_str() {
                "runs" => "running",
                "waits" => "waiting",
                other => other,
            };
            it.reason.as_ref().map_or_else(|| state.to_owned(), |reason| format!("{state}: {reason}"))
        }),
    ];
    output::list(output, jobs, "no background jobs", COLUMNS);
}

pub async fn scrub(client: &Client, command: ScrubCommand, output: Output) -> Result<(), Failure> {
    match command {
        ScrubCommand::Start => {
            let started = client.start_scrub().await?;
            warnings::warn_of(client, HealthCode::JOB_PAUSED, "scrub").await;
            let silent = match started.silent.is_empty() {
                true => String::new(),
                false => format!(" except on {} (offline, or running an older release)", started.silent.join(", ")),
            };
            let text = format!("scrub started{silent}; follow it with `xsan job watch`, then see `xsan scrub report`");
            output::done(output, &started, &text);
        }
        ScrubCommand::Report => {
            let (status, tiers) = (client.status().await?, client.list_tiers().await.unwrap_or_default());
            let nodes = &status.nodes;
            let reports: BTreeMap<_, _> = nodes.iter().map(|node| (&node.name, &node.scrub)).collect();
            output::show(output, &reports, || {
                report(nodes);
                tiers.iter().for_each(|one| line!("cold tier of pool {}: {}", one.pool, tier::scrub(one)));
                status
                    .problems
                    .iter()
                    .filter(|it| it.code == HealthCode::COLD_DATA_LOST)
                    .for_each(|it| line!("{}", it.message));
            });
        }
    }
    Ok(())
}

fn report(nodes: &[NodeStatus]) {
    let now = os::OsRuntime::current().wall_millis();
    let ago = |millis: u64| match now.saturating_sub(millis) / 60_000 {
        0 => "just now".to_owned(),
        minutes @ 1..120 => format!("{minutes} min ago"),
        minutes @ 120..2880 => format!("{} hours ago", minutes / 60),
        minutes => format!("{} days ago", minutes / 1440),
    };
    let row = |node: &NodeStatus| {
        let Some(scrub) = &node.scrub else { return vec![node.name.clone(), "unknown".into(), "-".into(), "-".into()] };
        let unread = if scrub.unread > 0 { format!(" (shards not read: {})", scrub.unread) } else { String::new() };
        let last = scrub.ended_millis.map_or_else(|| "never".to_owned(), ago) + &unread;
        let now = match scrub.is_running {
            true if scrub.total_bytes == 0 => "running".to_owned(),
            true => format!("{} of {}", format_bytes(scrub.done_bytes), format_bytes(scrub.total_bytes)),
            false => "-".to_owned(),
        };
        vec![node.name.clone(), last, now, scrub.damage.len().to_string()]
    };
    output::table(&["node", "last scrub", "progress", "damaged shards"], &[3], nodes.iter().map(row).collect());
    for (node, damage) in
        nodes.iter().flat_map(|node| node.scrub.iter().flat_map(move |s| s.damage.iter().map(move |d| (node, d))))
    {
        let end = damage.left.as_ref().map_or_else(|| "repaired".to_owned(), |left| format!("NOT repaired: {left}"));
        line!("{}, {}: shard {} on device {}: {end}", ago(damage.at_millis), node.name, damage.shard, damage.device);
    }
}
