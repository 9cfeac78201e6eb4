//! The project's own chores: `cargo xtask verify | build | test | lint | doc | tidy | fix | sim | fuzz`.
//!
//! One entry point, the same on a desk and in CI. `verify` and `tidy` never write to the tree; `fix` does.
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool for people: it runs on the real machine only, never in the simulator"
)]

mod formats;
mod fuzz;
mod graph;
mod imports;
mod modules;
mod rules;
mod scrub;
mod sim;
mod tidy;
mod tree;
mod verify;

use std::process::ExitCode;
use verify::Checks::{Build, Docs, Libvirt, Release, Style, Tests};

const HELP: &str = "\
usage: cargo xtask COMMAND

  verify [--fast]   everything that must hold before a change is taken: formatting, tidy, lints, documentation,
                    licences and advisories, tests. Never writes to the tree. --fast leaves out documentation and
                    licences.
  build             only the build of all targets, with clippy as the compiler.
  test              only that build's lints, and the tests. For one crate, use scripts/check.
  lint              only formatting, tidy, the lints of the shipped program, licences, advisories, and libvirt's bindings.
  doc               only the documentation of the code.
  tidy              only the rules of the tree: crate graph, format documents, sizes, banned words and calls.
  sim [OPTIONS]     hunts for seeds that break a promise, or tells the story of one (`sim --help`; also --hours H).
  fuzz [OPTIONS]    hunts for bytes that break a decoder, or runs those of a file (`fuzz --help`; tests/fuzz/README.md).
  fix               what can be repaired without thought: formatting and the hashes in format documents.
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        ["verify"] => verify::verify(&[Style, Release, Docs, Libvirt, Build, Tests]),
        ["verify", "--fast"] => verify::verify(&[Style, Build, Tests]),
        ["build"] => verify::verify(&[Build]),
        ["test"] => verify::verify(&[Tests]),
        ["lint"] => verify::verify(&[Style, Release, Libvirt]),
        ["doc"] => verify::verify(&[Docs]),
        ["tidy"] => tidy::tidy(),
        ["fix"] => verify::fix(),
        ["sim", rest @ ..] => tree::root().and_then(|root| sim::sim(&root, rest)),
        ["fuzz", rest @ ..] => tree::root().and_then(|root| fuzz::fuzz(&root, rest)),
        ["help" | "--help" | "-h"] => {
            print!("{HELP}");
            Ok(())
        }
        _ => Err(format!("unknown command `{}`\n\n{HELP}", words.join(" "))),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}
