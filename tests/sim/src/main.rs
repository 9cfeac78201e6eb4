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
use xsan_sim::daemons::{simulate_hold, simulate_images, simulate_passing_faults};
use xsan_sim::{Canary, Dice, Failure, Options, Report, Shape, first_seen, simulate, simulate_daemons};

/// A long hunt says how far it is.
const TELL_EVERY: Duration = Duration::from_secs(60);

const HELP: &str = "\
xsan-sim: deterministic simulation of an XSAN cluster

  --seeds N        Run N seeds (default: 100)
  --seconds S      Run seeds for S seconds instead
  --from SEED      Start at this seed (default: 1)
  --seed SEED      Run only this seed
  --trace          Print the events of each run
  --logs           Print the logs of the code under test (filter: XSAN_LOG)
  --faults N       Inject N faults per seed (default: 12)
  --beyond         Inject more failures than the scheme tolerates; reads may fail, but must not return wrong data
  --full           Run only seeds whose pools fill up
  --idle           Run only seeds with idle volumes
  --snapshots      Also create snapshots and clones
  --homes          Also move volumes between pools
  --compress       Also switch compression on and off
  --encrypt        Also encrypt all volumes, from the start or online
  --daemons        Simulate complete daemons, including membership and failover; with --beyond, hosts also
                   lose system disks, and a simulated operator follows the advice of `xsan health`
  --hold           Simulate complete daemons whose feature version is held, and then finalized
  --passing        Simulate complete daemons whose data disks and system disks fail for a while
  --images         Simulate complete daemons whose hosts are restored from images
  --scale H V      Count the calls, bytes and memory of idling, a restart and a lost host, with H hosts
                   (at least 4) and V volumes
  --hardware       Measure background jobs on modelled hardware (see below)
  --keep-going     Continue after a seed fails
  --canaries       Break each protocol rule on purpose, and report the first seed that detects it
  --canary NAME    Break only this rule; with --seed, in that run
";

struct Arguments {
    seeds: u64,
    seconds: Option<u64>,
    from: u64,
    seed: Option<u64>,
    logs: bool,
    keep_going: bool,
    full: bool,
    idle: bool,
    daemons: bool,
    /// A scenario of daemons that runs with every seed, and its option.
    scenario: Option<(Run, &'static str)>,
    scale: Option<(u64, u64)>,
    canaries: Vec<Canary>,
    options: Options,
}

fn all_canaries() -> impl Iterator<Item = Canary> {
    Canary::SEEN.into_iter().map(|(canary, _)| canary)
}

fn number(text: Option<String>) -> Result<u64, String> {
    let text = text.ok_or("an option lacks its number; see --help")?;
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    parsed.map_err(|error| format!("`{text}`: {error}"))
}

fn parse() -> Result<Arguments, String> {
    let mut arguments = Arguments {
        seeds: 100,
        seconds: None,
        from: 1,
        seed: None,
        logs: false,
        keep_going: false,
        full: false,
        idle: false,
        daemons: false,
        scenario: None,
        scale: None,
        canaries: Vec::new(),
        options: Options::default(),
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        match word.as_str() {
            "--seeds" => arguments.seeds = number(words.next())?,
            "--seconds" => arguments.seconds = Some(number(words.next())?),
            "--from" => arguments.from = number(words.next())?,
            "--seed" => arguments.seed = Some(number(words.next())?),
            "--faults" => arguments.options.faults = number(words.next())?,
            "--beyond" => arguments.options.beyond = true,
            "--snapshots" => arguments.options.snapshots = true,
            "--compress" => arguments.options.compress = true,
            "--encrypt" => arguments.options.encrypt = true,
            "--homes" => arguments.options.homes = true,
            "--trace" => arguments.options.print = true,
            "--logs" => arguments.logs = true,
            "--full" => arguments.full = true,
            "--idle" => arguments.idle = true,
            "--daemons" => arguments.daemons = true,
            "--hold" => arguments.scenario = Some((simulate_hold, " --hold")),
            "--passing" => arguments.scenario = Some((simulate_passing_faults, " --passing")),
            "--images" => arguments.scenario = Some((simulate_images, " --images")),
            "--scale" => match (number(words.next())?, number(words.next())?) {
                (..4, _) => return Err("--scale needs at least 4 hosts".to_owned()),
                size => arguments.scale = Some(size),
            },
            "--keep-going" => arguments.keep_going = true,
            "--canaries" => arguments.canaries.extend(all_canaries()),
            "--canary" => {
                let name = words.next().unwrap_or_default();
                let named = all_canaries().find(|canary| format!("{canary:?}") == name);
                let unknown =
                    || format!("unknown canary `{name}`; choose one of {:?}", all_canaries().collect::<Vec<_>>());
                arguments.canaries.push(named.ok_or_else(unknown)?);
            }
            _ => return Err(format!("unknown option `{word}`\n\n{HELP}")),
        }
    }
    if arguments.seed.is_some() {
        arguments.options.canary = arguments.canaries.drain(..).next().unwrap_or_default();
        arguments.daemons |= arguments.options.canary.is_of_daemons();
    }
    Ok(arguments)
}

/// What is made of a seed.
type Run = fn(u64, Options) -> Result<Report, Box<Failure>>;

/// The fewest faults with which the seed still fails: one run is the beginning of another with more.
fn least_faults(run: Run, seed: u64, options: Options) -> u64 {
    // A traced run repeats a failure that is known.
    if options.print {
        return options.faults;
    }
    (0..options.faults).find(|&faults| run(seed, Options { faults, ..options }).is_err()).unwrap_or(options.faults)
}

/// Breaks rules in turn. Fails if one is not noticed.
fn break_rules(canaries: &[Canary], from: u64, seeds: u64) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let mut all = true;
    for &canary in canaries {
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
    let arguments = match parse() {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    if !arguments.canaries.is_empty() {
        return break_rules(&arguments.canaries, arguments.from, arguments.seeds);
    }
    if arguments.logs {
        show_logs();
    }
    if let Some((hosts, volumes)) = arguments.scale {
        return count_costs(arguments.seed.unwrap_or(arguments.from), hosts, volumes);
    }
    if !arguments.options.print {
        // A panic of the code under test is a result, told once.
        std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
    }
    let began = Instant::now();
    let mut told = began;
    let (mut runs, mut failures, mut writes, mut errors, mut copied) = (0_u64, 0_u64, 0_u64, 0_u64, 0_u64);
    let (mut packed, mut shared, mut evacuated) = (0, 0, 0);
    let (first, count) = arguments.seed.map_or((arguments.from, arguments.seeds), |seed| (seed, 1));
    let limit = arguments.seconds.map(Duration::from_secs);
    let (run, mode): (Run, _) = match (arguments.scenario, arguments.daemons) {
        (Some(scenario), _) => scenario,
        (None, true) => (simulate_daemons, " --daemons"),
        (None, false) => (simulate, ""),
    };
    for seed in first.. {
        let over = match limit {
            Some(limit) => began.elapsed() >= limit,
            None => seed - first >= count,
        };
        if over {
            break;
        }
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            let rate = runs as f64 * 3600.0 / began.elapsed().as_secs_f64();
            eprintln!("{runs} seeds, {failures} failed, {writes} writes, {rate:.0} seeds per hour; next {seed:#x}");
        }
        let shape = Shape::draw(&mut Dice::new(seed));
        let fills_up = if arguments.daemons { xsan_sim::is_space_seed(seed) } else { shape.room.is_some() };
        if (arguments.full && !fills_up) || (arguments.idle && shape.idle.is_empty()) {
            continue;
        }
        runs += 1;
        match run(seed, arguments.options) {
            Ok(report) => {
                writes += report.writes;
                errors += report.errors;
                copied += report.copied;
                packed += report.packed;
                shared += report.shared;
                evacuated += report.evacuated;
                if arguments.seed.is_some() {
                    println!("{report:?}");
                }
            }
            Err(failure) => {
                failures += 1;
                println!(
                    "FAILED {failure}\n  to reproduce: xsan-sim --seed {seed:#x} --faults {}{mode}{}{}{}{}{} --trace",
                    least_faults(run, seed, arguments.options),
                    if arguments.options.beyond { " --beyond" } else { "" },
                    if arguments.options.snapshots { " --snapshots" } else { "" },
                    if arguments.options.homes { " --homes" } else { "" },
                    if arguments.options.compress { " --compress" } else { "" },
                    if arguments.options.encrypt { " --encrypt" } else { "" }
                );
                if !arguments.keep_going {
                    break;
                }
            }
        }
    }
    let took = began.elapsed();
    println!(
        "{runs} seeds, {failures} failed, {writes} writes, {errors} guest errors, {copied} blocks copied by cleaners, \
         {packed} pinned segments packed, {shared} shared appends, {evacuated} bytes evacuated, {took:.1?}"
    );
    if failures > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
