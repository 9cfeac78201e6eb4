//! `xsan-fuzz`: hunts for bytes that break a decoder, or runs the bytes of a file.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool for people: it runs on the real machine only, and starts itself for every target"
)]

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::Duration;
use xsan_fuzz::guard::{self, BlackBox};
use xsan_fuzz::hunt::{Failure, Hunt, keep};
use xsan_fuzz::targets::ALL;
use xsan_fuzz::{Outcome, Target};

const HELP: &str = "\
cargo xtask fuzz [TARGET] [OPTIONS]    hunts; without TARGET all of them, on every core
cargo xtask fuzz TARGET FILE           runs the bytes of a file: an input that was found

  --seconds S   how long, for all targets together (default 60)
  --seed N      another sequence of inputs (default: 1)
  --learn       adds the inputs that behaved in new ways to the corpus
  --list        names the targets
";

/// The first target hears strangers: it gets so much of the time, the others share what the cores have left.
const FIRST_SHARE: f64 = 2.0 / 3.0;

struct Arguments {
    target: Option<&'static Target>,
    file: Option<PathBuf>,
    seconds: f64,
    seed: u64,
    learn: bool,
}

fn parse(words: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut arguments = Arguments { target: None, file: None, seconds: 60.0, seed: 1, learn: false };
    let mut words = words;
    while let Some(word) = words.next() {
        let mut number = || {
            let text = words.next().ok_or(format!("{word} wants a number"))?;
            text.parse::<f64>().ok().filter(|number| *number >= 0.0).ok_or(format!("{text:?} is no number"))
        };
        match word.as_str() {
            "--seconds" => arguments.seconds = number()?,
            "--seed" => arguments.seed = number()? as u64,
            "--learn" => arguments.learn = true,
            "--list" => {
                ALL.iter().for_each(|target| println!("{}", target.name));
                std::process::exit(0);
            }
            "--help" | "-h" => {
                print!("{HELP}");
                std::process::exit(0);
            }
            _ if arguments.target.is_none() => {
                let target = Target::named(&word).ok_or(format!("there is no target {word:?}: see --list"))?;
                arguments.target = Some(target);
            }
            _ if arguments.file.is_none() => arguments.file = Some(word.into()),
            _ => return Err(format!("what is {word:?}?")),
        }
    }
    Ok(arguments)
}

fn main() -> ExitCode {
    let arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}\n\n{HELP}");
            return ExitCode::FAILURE;
        }
    };
    let good = match (arguments.target, &arguments.file) {
        (Some(target), Some(file)) => replay(target, file),
        (Some(target), None) => hunt(target, &arguments),
        (None, _) => hunt_all(&arguments),
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay(target: &'static Target, file: &Path) -> bool {
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) => {
            eprintln!("{}: {error}", file.display());
            return false;
        }
    };
    guard::listen(true);
    match guard::run(target, &bytes) {
        Ok(Outcome { accepted, .. }) => {
            println!("{}: {}, and nothing broke", target.name, if accepted { "accepted" } else { "refused" });
            true
        }
        Err(what) => {
            println!("{}: {what}", target.name);
            false
        }
    }
}

fn hunt(target: &'static Target, arguments: &Arguments) -> bool {
    let found = std::env::temp_dir().join("xsan-fuzz");
    let under_way = found.join(format!("{}-{}-under-way", target.name, std::process::id()));
    let corpus = target.corpus().expect("the corpus can be read");
    std::fs::create_dir_all(&found).expect("a directory for what is found");
    let mut black_box = BlackBox::new(under_way).expect("a file for the input under way");
    let mut hunt = Hunt::new(target, corpus.into_iter().map(|(_, bytes)| bytes).collect(), arguments.seed);
    match hunt.run(Duration::from_secs_f64(arguments.seconds), &mut black_box) {
        Ok(report) => {
            let rate = report.runs as f64 / report.took.as_secs_f64().max(0.001);
            println!("{:<14} {:>9} runs {rate:>8.0}/s {:>5} shapes", target.name, report.runs, report.shapes);
            if arguments.learn {
                learn(target, &hunt);
            }
            true
        }
        Err(Failure { input, what }) => {
            let path = keep(&found.join(target.name), &input).expect("the input is kept");
            println!("{}: {what}\nagain: cargo xtask fuzz {} {}", target.name, target.name, path.display());
            false
        }
    }
}

/// Adds to the corpus what the hunt went on from.
fn learn(target: &Target, hunt: &Hunt) {
    for input in hunt.finds() {
        keep(&target.corpus_directory(), input).expect("the corpus can be written");
    }
}

/// Every target in a process of its own, so that one that aborts ends alone; as many at a time as there are cores.
fn hunt_all(arguments: &Arguments) -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let first = arguments.seconds * FIRST_SHARE;
    let rest = (arguments.seconds * cores as f64 - first) / (ALL.len() - 1) as f64;
    let waiting = Mutex::new(ALL.iter().enumerate());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let next = waiting.lock().expect("no thread panics").next();
                    let Some((at, target)) = next else { return };
                    let seconds = if at == 0 { first } else { rest };
                    if !hunt_apart(target, seconds, arguments) {
                        failed.lock().expect("no thread panics").push(target.name);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("no thread panics");
    if !failed.is_empty() {
        println!("failed: {}", failed.join(", "));
    }
    failed.is_empty()
}

fn hunt_apart(target: &Target, seconds: f64, arguments: &Arguments) -> bool {
    let program = std::env::current_exe().expect("this program has a path");
    let mut command = Command::new(program);
    command.args([target.name, "--seconds", &seconds.to_string(), "--seed", &arguments.seed.to_string()]);
    if arguments.learn {
        command.arg("--learn");
    }
    let output = command.output().expect("this program starts again");
    let mut out = std::io::stdout().lock();
    out.write_all(&output.stdout).and_then(|()| out.write_all(&output.stderr)).expect("somebody reads");
    if !output.status.success() && output.status.code().is_none() {
        let left = std::env::temp_dir().join("xsan-fuzz");
        writeln!(
            out,
            "{}: ended by {}; its last input: {}/{}-*-under-way",
            target.name,
            output.status,
            left.display(),
            target.name
        )
        .expect("somebody reads");
    }
    output.status.success()
}
