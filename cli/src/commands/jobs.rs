//! `xsan job` and `xsan scrub`: what the cluster does beside serving guests.

use super::output::line;
use super::{Failure, Output, fetch, output, warn_of};
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use hyper::Method;
use raft_meta::Job;
use std::time::Duration;
use xsan_env::os;
use xsan_host::admin::api::{Done, JobStatus, NodeStatus, PauseJob, ScrubStarted};
use xsan_host::admin::client::Client;
use xsan_types::format_bytes;

/// How often `watch` looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum JobCommand {
    /// List what runs, how far it is, and when it is done.
    List,
    /// The same once a second, until nothing runs any more.
    Watch,
    /// Have work rest. Repair of what guests' data misses goes on.
    Pause {
        /// `moves`: data that moves between devices; no rebuild begins, and one that runs goes on. `scrub`: reading all data again.
        #[arg(value_parser = job_name())]
        job: Job,
    },
    /// Let it go on.
    Resume {
        /// What was paused.
        #[arg(value_parser = job_name())]
        job: Job,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ScrubCommand {
    /// Begin now, on all nodes, as fast as guests let it.
    Start,
    /// Tell when each node has read its data last, how far it is now, and what was damaged.
    Report,
}

fn job_name() -> impl TypedValueParser<Value = Job> {
    PossibleValuesParser::new(["moves", "scrub"]).map(|text| if text == "moves" { Job::Moves } else { Job::Scrub })
}

pub(super) async fn job(client: &Client, command: JobCommand, output: Output) -> Result<(), Failure> {
    match command {
        JobCommand::List => print(&fetch(client).await?.jobs, output),
        JobCommand::Watch => loop {
            let jobs = fetch(client).await?.jobs;
            print(&jobs, output);
            if jobs.is_empty() {
                return Ok(());
            }
            os::OsRuntime::current().sleep(LOOK_EVERY).await;
        },
        JobCommand::Pause { job } => pause(client, job, true, output).await?,
        JobCommand::Resume { job } => pause(client, job, false, output).await?,
    }
    Ok(())
}

async fn pause(client: &Client, job: Job, paused: bool, output: Output) -> Result<(), Failure> {
    let done: Done = client.call(Method::PATCH, &format!("/v1/jobs/{job}"), &PauseJob { paused }).await?;
    let text = match paused {
        true => format!("{job}: paused until `xsan job resume {job}`"),
        false => format!("{job}: goes on"),
    };
    output::done(output, &done, &text);
    Ok(())
}

fn print(jobs: &[JobStatus], output: Output) {
    let bytes = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), format_bytes);
    let row = |job: &JobStatus| {
        let rate = job.rate.map_or_else(|| "-".to_owned(), |rate| format!("{}/s", format_bytes(rate)));
        let left = job.eta_seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds} s"));
        let state = match &job.reason {
            Some(reason) => format!("{}: {reason}", job.state),
            None => job.state.clone(),
        };
        vec![job.job.clone(), job.subject.clone(), bytes(job.done_bytes), bytes(job.total_bytes), rate, left, state]
    };
    match output {
        Output::Json => output::json(&jobs),
        Output::Text if jobs.is_empty() => line!("nothing runs"),
        Output::Text => {
            let header = ["job", "of", "done", "total", "rate", "left", "state"];
            output::table(&header, &[2, 3, 4, 5], jobs.iter().map(row).collect());
        }
    }
}

pub(super) async fn scrub(client: &Client, command: ScrubCommand, output: Output) -> Result<(), Failure> {
    match command {
        ScrubCommand::Start => {
            let started: ScrubStarted = client.call(Method::POST, "/v1/scrub", &Done {}).await?;
            warn_of(client, "JOB_PAUSED", "scrub").await;
            let silent = match started.silent.is_empty() {
                true => String::new(),
                false => format!("; not by {}: away, or of an older release", started.silent.join(", ")),
            };
            let text = format!("all data will be read{silent}: `xsan job watch`, then `xsan scrub report`");
            output::done(output, &started, &text);
        }
        ScrubCommand::Report => {
            let nodes = fetch(client).await?.nodes;
            match output {
                Output::Json => {
                    let told = nodes.iter().map(|node| (&node.name, &node.scrub));
                    output::json(&told.collect::<std::collections::BTreeMap<_, _>>());
                }
                Output::Text => report(&nodes),
            }
        }
    }
    Ok(())
}

fn report(nodes: &[NodeStatus]) {
    let now = os::OsRuntime::current().wall_millis();
    let ago = |millis: u64| match now.saturating_sub(millis) / 60_000 {
        minutes @ ..120 => format!("{minutes} min ago"),
        minutes @ 120..2880 => format!("{} hours ago", minutes / 60),
        minutes => format!("{} days ago", minutes / 1440),
    };
    let row = |node: &NodeStatus| {
        let Some(told) = &node.scrub else { return vec![node.name.clone(), "unknown".into(), "-".into(), "-".into()] };
        let unread = if told.unread > 0 { format!(", but for {} shards", told.unread) } else { String::new() };
        let last = told.ended_millis.map_or_else(|| "never yet".to_owned(), ago) + &unread;
        let now = match told.is_running {
            true => format!("{} of {}", format_bytes(told.done_bytes), format_bytes(told.total_bytes)),
            false => "-".to_owned(),
        };
        vec![node.name.clone(), last, now, told.damage.len().to_string()]
    };
    output::table(&["node", "all read", "reads now", "damaged"], &[3], nodes.iter().map(row).collect());
    for (node, damage) in
        nodes.iter().flat_map(|node| node.scrub.iter().flat_map(move |s| s.damage.iter().map(move |d| (node, d))))
    {
        let end = damage.left.as_ref().map_or_else(|| "mended".to_owned(), |left| format!("NOT mended: {left}"));
        line!("{}, {}: shard {} on device {}: {end}", ago(damage.at_millis), node.name, damage.shard, damage.device);
    }
}
