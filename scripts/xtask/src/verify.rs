//! `cargo xtask verify`: everything that must hold before a change is taken. Never writes to the tree.
//!
//! All steps run even if one fails. The tests come last, so that the log ends with the summary of the test runner.

use crate::{formats, tidy, tree};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How a step ended.
enum Outcome {
    Passed,
    Failed,
    /// Could not be checked here; says why. Not a failure: the same tree passes on a machine without network.
    Skipped(String),
}

struct Step {
    name: &'static str,
    took: Duration,
    outcome: Outcome,
}

struct Run<'a> {
    root: &'a Path,
    steps: Vec<Step>,
}

impl Run<'_> {
    fn step(&mut self, name: &'static str, work: impl FnOnce(&Path) -> Outcome) {
        println!("\n== {name}");
        let begin = Instant::now();
        let outcome = work(self.root);
        self.steps.push(Step { name, took: begin.elapsed(), outcome });
    }
}

/// A group of steps that can be run by itself.
#[derive(Clone, Copy)]
pub enum Checks {
    /// Formatting and tidy.
    Style,
    /// Clippy with the features of the shipped program, licences and advisories.
    Release,
    /// The documentation of the code builds without warnings.
    Docs,
    /// All targets compile.
    Build,
    /// Clippy and the test of the optional libvirt bindings.
    Libvirt,
    /// Clippy on all targets, and all tests.
    Tests,
}

/// Runs the steps of `groups` in order.
///
/// # Errors
/// Names the steps that failed.
pub fn verify(groups: &[Checks]) -> Result<(), String> {
    let root = tree::root()?;
    let mut run = Run { root: &root, steps: Vec::new() };
    for group in groups {
        match group {
            Checks::Style => style(&mut run),
            Checks::Release => release(&mut run),
            Checks::Docs => run.step("documentation", documentation),
            Checks::Build => run.step("build", build),
            Checks::Libvirt => run.step("libvirt's bindings", libvirt),
            Checks::Tests => {
                run.step("lints", |root| lints(root, ALL));
                run.step("tests", tests);
            }
        }
    }
    summary(&run.steps)
}

fn style(run: &mut Run) {
    run.step("format", |root| cargo(root, &["fmt", "--all", "--check"]));
    run.step("tidy", |_| match tidy::tidy() {
        Ok(()) => Outcome::Passed,
        Err(message) => {
            println!("{message}");
            Outcome::Failed
        }
    });
}

fn release(run: &mut Run) {
    run.step("lints of the release", |root| cargo(root, &["clippy", "--bin", "xsan", "--", "-D", "warnings"]));
    run.step("licences and sources", |root| {
        deny(root, &["check", "--hide-inclusion-graph", "bans", "licenses", "sources"])
    });
    run.step("advisories", advisories);
}

fn documentation(root: &Path) -> Outcome {
    // Built with private items, so links to them resolve.
    let mut doc = cargo_command(root, &["doc", "--workspace", "--no-deps", "--document-private-items"]);
    outcome_of(doc.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private-intra-doc-links"))
}

/// Every target of the workspace.
const ALL: &[&str] = &["--workspace", "--all-targets"];
/// The test of libvirt's bindings. Selected through the workspace, so that its dependencies are those of [`ALL`].
const LIBVIRT: &[&str] = &["--workspace", "--features", "xsan-virt/libvirt", "--test", "libvirt"];

/// A cargo command with clippy as the compiler of the workspace. One pass then builds and lints, where `cargo clippy` would
/// analyse every crate and every dependency a second time.
fn with_clippy(root: &Path, arguments: &[&str], targets: &[&str]) -> Command {
    let arguments = [arguments, targets].concat();
    println!("RUSTC_WORKSPACE_WRAPPER=clippy-driver cargo {}", arguments.join(" "));
    let mut command = cargo_command(root, &arguments);
    command.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver");
    command
}

fn build(root: &Path) -> Outcome {
    outcome_of(&mut with_clippy(root, &["build", "--keep-going"], ALL))
}

fn libvirt(root: &Path) -> Outcome {
    if !quiet(Command::new("pkg-config").args(["--exists", "libvirt"])) {
        return Outcome::Skipped("libvirt-dev or pkg-config is not installed".to_owned());
    }
    match lints(root, LIBVIRT) {
        Outcome::Passed => outcome_of(&mut with_clippy(root, &["test"], LIBVIRT)),
        failed => failed,
    }
}

/// Fails on any warning. For targets that are already built, cargo repeats the warnings that it has stored.
fn lints(root: &Path, targets: &[&str]) -> Outcome {
    let mut build = with_clippy(root, &["build", "--keep-going", "--message-format=json"], targets);
    let Ok(output) = build.stderr(Stdio::inherit()).output() else { return Outcome::Failed };
    let diagnostics = diagnostics(&String::from_utf8_lossy(&output.stdout));
    diagnostics.iter().for_each(|diagnostic| println!("{diagnostic}"));
    if output.status.success() && diagnostics.is_empty() { Outcome::Passed } else { Outcome::Failed }
}

/// The compiler's warnings and errors among cargo's JSON messages, each once.
fn diagnostics(messages: &str) -> BTreeSet<String> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    messages.filter_map(|message| message["message"]["rendered"].as_str().map(str::to_owned)).collect()
}

/// Formats the tree and renews the hashes in format documents.
///
/// # Errors
/// When a tool is missing or a file cannot be written.
pub fn fix() -> Result<(), String> {
    let root = tree::root()?;
    if let Outcome::Failed = cargo(&root, &["fmt", "--all"]) {
        return Err("cargo fmt failed".to_owned());
    }
    // Read after formatting, which changes the sources that the hashes are taken from.
    for document in formats::fix(&root, &tree::files(&root)?)? {
        println!("renewed the hashes in {document}");
    }
    Ok(())
}

/// Tests at the same time, for each core: one computes at low priority, and most of the others wait for clusters. More
/// would take longer, because a waiting test uses CPU time for its heartbeats and its polls.
const TESTS_PER_CORE: usize = 4;

fn tests(root: &Path) -> Outcome {
    if installed(root, "nextest") {
        let threads = (TESTS_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from)).to_string();
        return outcome_of(&mut with_clippy(
            root,
            &["nextest", "run", "--no-fail-fast", "--test-threads", &threads],
            ALL,
        ));
    }
    println!("cargo-nextest is not installed: using cargo test");
    outcome_of(with_clippy(root, &["test", "--no-fail-fast"], ALL).args(["--", "--skip", "soak::"]))
}

/// Known holes in dependencies, from a database that is fetched; without network from the cached one.
fn advisories(root: &Path) -> Outcome {
    if quiet(&mut cargo_command(root, &["deny", "fetch", "db"])) {
        return deny(root, &["check", "--hide-inclusion-graph", "advisories"]);
    }
    println!("warning: the advisory database could not be fetched; trying the cached one");
    deny(root, &["--offline", "check", "--hide-inclusion-graph", "advisories"])
}

/// Runs cargo-deny and tells "something was found" from "could not look" (no list of packages, no advisory database): only the
/// first ends with a verdict, and fails.
fn deny(root: &Path, arguments: &[&str]) -> Outcome {
    if !installed(root, "deny") {
        return Outcome::Skipped("cargo-deny is not installed (cargo install --locked cargo-deny)".to_owned());
    }
    println!("cargo deny {}", arguments.join(" "));
    let output = match cargo_command(root, &[&["deny"], arguments].concat()).output() {
        Ok(output) => output,
        Err(error) => return Outcome::Skipped(format!("cargo-deny did not start: {error}")),
    };
    let text = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
    print!("{text}");
    if output.status.success() {
        return Outcome::Passed;
    }
    if text.lines().any(|line| line.contains(" FAILED")) {
        return Outcome::Failed;
    }
    let first = text.lines().find(|line| line.contains("ERROR")).unwrap_or("no verdict");
    println!("warning: {}: not checked", arguments.last().unwrap_or(&""));
    Outcome::Skipped(first.chars().skip_while(|c| *c != ']').skip(1).take(90).collect::<String>().trim().to_owned())
}

fn summary(steps: &[Step]) -> Result<(), String> {
    println!("\n== summary");
    for step in steps {
        let word = match &step.outcome {
            Outcome::Passed => "ok".to_owned(),
            Outcome::Failed => "FAILED".to_owned(),
            Outcome::Skipped(why) => format!("skipped: {why}"),
        };
        println!("{:>8.1} s  {:<24} {word}", step.took.as_secs_f64(), step.name);
    }
    let failed: Vec<&str> =
        steps.iter().filter(|step| matches!(step.outcome, Outcome::Failed)).map(|step| step.name).collect();
    if failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", failed.join(", "))) }
}

pub(crate) fn cargo_command(root: &Path, arguments: &[&str]) -> Command {
    // The cargo that started this program, not the first one in PATH.
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    command.args(arguments).current_dir(root).stdin(Stdio::null());
    // Cargo describes this program in them. `ring` watches them: it would be built again, and all that needs it.
    let is_of_package = |name: &str| name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_PKG_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_of_package)) {
        command.env_remove(name);
    }
    command
}

fn cargo(root: &Path, arguments: &[&str]) -> Outcome {
    println!("cargo {}", arguments.join(" "));
    outcome_of(&mut cargo_command(root, arguments))
}

fn outcome_of(command: &mut Command) -> Outcome {
    match command.status() {
        Ok(status) if status.success() => Outcome::Passed,
        Ok(_) => Outcome::Failed,
        Err(error) => {
            println!("could not start {}: {error}", command.get_program().to_string_lossy());
            Outcome::Failed
        }
    }
}

fn quiet(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn installed(root: &Path, subcommand: &str) -> bool {
    quiet(&mut cargo_command(root, &[subcommand, "--version"]))
}
