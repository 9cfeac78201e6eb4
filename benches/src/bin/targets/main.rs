//! Measures six daemons against qemu-nbd with fio, and prints the results beside XSAN's targets (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

mod jobs;
mod table;

use clap::builder::PossibleValuesParser;
use clap::{Parser, value_parser};
use jobs::{Bench, Job, Sample};
use serde_json::json;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Instant;
use table::{ROWS, Row, Samples};
use xsan_benches::cluster::Testbed;
use xsan_benches::process::{self, Result, check_interrupted, run};

/// Measure six daemons (4+2, TLS) against qemu-nbd, and print the results beside the targets.
///
/// Exits with 1 if a measurement failed, but not if a target was missed.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// Also write OUT.md, and OUT.json with every sample.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Number of rounds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Rows to measure, separated by commas. Default: all.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(ROWS.map(|row| row.name)))]
    rows: Vec<String>,
    /// Size of the volume of the row `large`.
    #[arg(long, default_value_t = 48, value_parser = value_parser!(u64).range(1..=1024))]
    large_gib: u64,
    /// The program `workers` of this package. Default: the one beside the xsan program.
    #[arg(long, value_name = "FILE")]
    workers_program: Option<PathBuf>,
}

impl Options {
    fn workers_program(&self) -> PathBuf {
        self.workers_program.clone().unwrap_or_else(|| self.testbed.program.path.with_file_name("workers"))
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}

fn measure(options: &Options) -> Result<()> {
    let is_selected = |row: &&Row| options.rows.is_empty() || options.rows.iter().any(|name| name == row.name);
    let rows: Vec<&Row> = ROWS.iter().filter(is_selected).collect();
    // In the order of the rows, so that a job runs next to its baseline.
    let mut jobs: Vec<Job> = Vec::new();
    for job in rows.iter().flat_map(|row| row.jobs()) {
        if !jobs.contains(&job) {
            jobs.push(job);
        }
    }
    if jobs.contains(&Job::Workers(1)) && !options.workers_program().exists() {
        let program = options.workers_program();
        return Err(format!("{} does not exist; build it, or pass --workers-program", program.display()).into());
    }
    let (setup, bench) = (describe_setup(options)?, Bench::new(options)?);
    let (mut samples, mut errors, began) = (Samples::new(), Vec::new(), Instant::now());
    for round in 1..=options.rounds {
        // The large volume comes last, so that it disturbs nothing.
        let last = jobs.iter().filter(|job| **job == Job::Large && round == options.rounds);
        for &job in jobs.iter().filter(|job| **job != Job::Large).chain(last) {
            let outcome = bench.run(job);
            check_interrupted()?;
            let sample = outcome.unwrap_or_else(|error| {
                errors.push(format!("{job:?}: {error}"));
                eprintln!("{job:?} failed: {error}");
                Sample::new()
            });
            eprintln!("{:4} s, round {round}/{}: {job:?} {sample:.2?}", began.elapsed().as_secs(), options.rounds);
            samples.entry(job).or_default().push(sample);
            save(options, &setup, &rows, &samples, &errors)?;
        }
        // No job always runs before its baseline.
        jobs.reverse();
    }
    println!("{}", save(options, &setup, &rows, &samples, &errors)?);
    if errors.is_empty() { Ok(()) } else { Err(format!("some measurements failed:\n{}", errors.join("\n")).into()) }
}

/// Writes the results so far, so that an interrupted run keeps them. Returns the Markdown.
fn save(options: &Options, setup: &str, rows: &[&Row], samples: &Samples, errors: &[String]) -> Result<String> {
    let started = rows.iter().filter(|row| row.jobs().all(|job| samples.contains_key(&job)));
    let rows: Vec<_> = started.map(|row| row.evaluate(samples)).collect();
    let markdown = format!("{setup}\n\n{}", table::markdown(&rows));
    if let Some(out) = &options.out {
        let samples: serde_json::Map<_, _> =
            samples.iter().map(|(job, all)| (format!("{job:?}"), json!(all))).collect();
        let report = json!({ "setup": setup, "rows": rows, "samples": samples, "errors": errors });
        for (extension, text) in [("md", &markdown), ("json", &format!("{report:#}\n"))] {
            let path = format!("{}.{extension}", out.display());
            std::fs::write(&path, text).map_err(|error| format!("cannot write {path}: {error}"))?;
        }
    }
    Ok(markdown)
}

fn describe_setup(options: &Options) -> Result<String> {
    let version = |mut command: Command| -> Result<String> {
        Ok(run(command.arg("--version"))?.lines().next().unwrap_or_default().to_owned())
    };
    let xsan = version(Command::new(&options.testbed.program.path))?;
    let (fio, qemu) = (version(Command::new("fio"))?, version(Command::new("qemu-nbd"))?);
    let (cpus, kernel) =
        (std::fs::read_to_string("/proc/cpuinfo")?, std::fs::read_to_string("/proc/sys/kernel/osrelease")?);
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let (cores, model) = (std::thread::available_parallelism()?, model.map_or("unknown CPU", |(_, name)| name));
    let Options { rounds, seconds, large_gib, testbed: Testbed { program, devices, .. }, .. } = options;
    let settings: String = program.settings.iter().map(|setting| format!(", {setting}")).collect();
    Ok(format!(
        "{xsan}{settings}; {cores} cores of {model}, Linux {}, {fio}, {qemu}.\nDevices: {}. Rounds: {rounds} of {seconds} s. Large volume: \
         {large_gib} GiB.",
        kernel.trim(),
        format!("{devices:?}").to_lowercase()
    ))
}
