//! `xsan-sim`: hunts for seeds that break a promise, or tells the story of one.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool for people: measures real time around the runs, not inside of them"
)]

mod hardware_command;

use std::process::ExitCode;
use std::time::{Duration, Instant};
use xsan_sim::arguments::{Arguments, HELP, Mode, all_canaries};
use xsan_sim::daemons::{Coverage, Longest, simulate_features, simulate_liveness, simulate_needless_restarts};
use xsan_sim::{Canary, Dice, Failure, Options, Report, Shape, first_seen, simulate};

/// A long hunt says how far it is.
const REPORT_EVERY: Duration = Duration::from_secs(60);

fn run(arguments: &Arguments, seed: u64, faults: u64) -> Result<Report, Box<Failure>> {
    let options = Options { faults, ..arguments.options };
    match arguments.mode {
        Mode::Daemons => simulate_features(seed, options, arguments.features(seed)),
        Mode::Scenario(run, _) => run(seed, options),
        _ => simulate(seed, options),
    }
}

/// The fewest faults with which the seed still fails: one run is the beginning of another with more.
fn least_faults(arguments: &Arguments, seed: u64) -> u64 {
    let Options { faults, print, .. } = arguments.options;
    // A traced run repeats a failure that is known.
    if print { faults } else { (0..faults).find(|&faults| run(arguments, seed, faults).is_err()).unwrap_or(faults) }
}

/// Prints the longest waits of each case.
fn check_liveness(arguments: &Arguments) -> ExitCode {
    let (seed, seconds) = (arguments.seed.unwrap_or(1), arguments.lasts.as_secs());
    let (began, mut cases, mut failures) = (Instant::now(), 0, 0);
    for &case in &arguments.cases {
        cases += 1;
        let (mode, outcome) = match arguments.mode {
            Mode::Needless => (
                "--needless".to_owned(),
                simulate_needless_restarts(case, seed, arguments.options.print).map(|()| None),
            ),
            _ => (
                format!("--liveness --lasts {seconds}"),
                simulate_liveness(case, seed, arguments.lasts, arguments.options.print).map(Some),
            ),
        };
        match outcome {
            Ok(None) => {}
            Ok(Some(Longest { pause, start })) => {
                let (name, pause, start) = (case.to_string(), pause.as_secs_f64(), start.as_secs_f64());
                println!("{name:22} longest request {pause:.2} s, longest start {start:.2} s");
            }
            Err(failure) => {
                failures += 1;
                println!("FAILED {case}: {}", failure.what);
                println!("  to reproduce: xsan-sim {mode} --cases {case} --seed {seed:#x} --trace");
                if !arguments.keep_going {
                    break;
                }
            }
        }
    }
    println!("{cases} cases, {failures} failed, {:.1?}", began.elapsed());
    if failures > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Breaks rules in turn. Fails if one is not noticed.
fn break_rules(only: Canary, from: u64, seeds: u64) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let mut all = true;
    for canary in all_canaries().filter(|canary| [Canary::Off, *canary].contains(&only)) {
        let seen = first_seen(canary, from..from + seeds);
        all &= seen.is_some();
        match seen {
            Some(failure) => println!("{canary:?}: {failure}"),
            None => println!("{canary:?}: NOT DETECTED within {seeds} seeds"),
        }
    }
    if all { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the cost of each phase, and the memory of this process, which includes the simulated disks and connections.
fn count_costs(seed: u64, hosts: u64, volumes: u64) -> ExitCode {
    let print = |cost| {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or("unknown");
        println!("{cost}\n  resident memory afterwards: {}", resident.trim());
    };
    println!("{hosts} hosts, {volumes} volumes");
    match xsan_sim::daemons::simulate_scale(seed, hosts, volumes, print) {
        Ok(_) => ExitCode::SUCCESS,
        Err(failure) => {
            println!("FAILED {failure}");
            ExitCode::FAILURE
        }
    }
}

fn show_logs() {
    let filter = tracing_subscriber::EnvFilter::try_from_env("XSAN_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("debug"));
    // It fails only if the option is repeated.
    let _ = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).try_init();
}

fn main() -> ExitCode {
    if std::env::args().any(|word| word == "--help" || word == "-h") {
        print!("{HELP}\n{}", hardware_command::HELP);
        return ExitCode::SUCCESS;
    }
    if std::env::args().any(|word| word == "--hardware") {
        return hardware_command::run();
    }
    let arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    if arguments.logs {
        show_logs();
    }
    if !arguments.options.print {
        // A panic of the code under test is a result, told once.
        std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
    }
    match arguments.mode {
        Mode::Canaries => break_rules(arguments.options.canary, arguments.from, arguments.seeds),
        Mode::Scale { hosts, volumes } => count_costs(arguments.seed.unwrap_or(1), hosts, volumes),
        Mode::Liveness | Mode::Needless => check_liveness(&arguments),
        Mode::Storage | Mode::Daemons | Mode::Scenario(..) => search(&arguments),
    }
}

fn search(arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let mut reported = began;
    let (mut runs, mut failures, mut writes, mut errors, mut copied) = (0_u64, 0_u64, 0_u64, 0_u64, 0_u64);
    let (mut hot, mut packed, mut shared, mut evacuated) = (0, 0, 0, 0);
    let (first, count) = arguments.seed.map_or((arguments.from, arguments.seeds), |seed| (seed, 1));
    let limit = arguments.seconds.map(Duration::from_secs);
    let (has_features, mut coverage) = (matches!(arguments.mode, Mode::Daemons), Coverage::default());
    for seed in first.. {
        let over = match limit {
            Some(limit) => began.elapsed() >= limit,
            None => seed - first >= count,
        };
        if over {
            break;
        }
        if reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            let rate = runs as f64 * 3600.0 / began.elapsed().as_secs_f64();
            eprintln!("{runs} seeds, {failures} failed, {writes} writes, {rate:.0} seeds per hour; next {seed:#x}");
        }
        let shape = Shape::draw(&mut Dice::new(seed));
        if !has_features && (arguments.full && shape.space.is_none() || arguments.idle && shape.idle.is_empty()) {
            continue;
        }
        runs += 1;
        if has_features {
            println!("seed {seed:#x}: {}", arguments.features(seed));
            coverage.add(arguments.features(seed));
        }
        match run(arguments, seed, arguments.options.faults) {
            Ok(report) => {
                writes += report.writes;
                errors += report.errors;
                copied += report.copied;
                hot += report.hot;
                packed += report.packed;
                shared += report.shared;
                evacuated += report.evacuated;
                if arguments.seed.is_some() {
                    println!("{report:?}");
                }
            }
            Err(failure) => {
                failures += 1;
                println!("FAILED {failure}");
                println!("  to reproduce: xsan-sim {} --trace", arguments.replay(seed, least_faults(arguments, seed)));
                if !arguments.keep_going {
                    break;
                }
            }
        }
    }
    if has_features && runs > 1 {
        println!("{coverage}");
    }
    let took = began.elapsed();
    println!(
        "{runs} seeds, {failures} failed, {writes} writes, {errors} guest errors, {copied} blocks copied by cleaners, \
         {hot} hot bytes, {packed} pinned segments packed, {shared} shared appends, {evacuated} bytes evacuated, {took:.1?}"
    );
    if failures > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
