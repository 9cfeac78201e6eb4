//! Parses every command that a message of the program suggests with the real command line.

use super::Cli;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, CommandFactory};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use xsan_api::CommandLine;

const FOLDERS: [&str; 9] = ["api", "backup", "cli", "daemon", "data", "gateway", "libs", "raft-meta", "virt"];

/// The code below `path` without tests and comments. Continued strings are joined.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    if ["tests", "tests.rs", "suggested.rs", "command_line.rs"].iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flat_map(|entry| sources(&entry.expect("an entry").path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let text = std::fs::read_to_string(path).expect("a source file");
    let code = text.lines().take_while(|line| *line != "mod tests {").map(str::trim);
    let code: Vec<&str> = code.filter(|line| !line.starts_with("//")).collect();
    vec![(path.to_owned(), code.join("\n").replace("\\\n", "").replace("(\n", "("))]
}

/// Each text between `start` and `end`, with its file.
fn find(start: &str, end: char) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = FOLDERS.iter().flat_map(|folder| sources(&root.join(folder)));
    let in_file = |(path, code): (PathBuf, String)| {
        let texts = code.split(start).skip(1).filter_map(|rest| rest.split(end).next());
        texts.map(|text| (path.clone(), text.to_owned())).collect::<Vec<_>>()
    };
    files.flat_map(in_file).collect()
}

/// Placeholders such as `SIZE` are no valid values, so every value is accepted.
fn with_any_values(command: Command) -> Command {
    let any =
        |arg: Arg| if arg.get_action().takes_values() { arg.value_parser(clap::value_parser!(String)) } else { arg };
    command.mut_args(any).mut_subcommands(with_any_values)
}

fn parse(cli: &mut Command, line: &str) -> Result<ArgMatches, clap::Error> {
    cli.try_get_matches_from_mut(shlex::split(line).expect("quotes are closed"))
}

fn is_incomplete(error: &clap::Error) -> bool {
    use ErrorKind::{
        DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, MissingRequiredArgument, MissingSubcommand,
    };
    let lacks_value =
        error.get(clap::error::ContextKind::InvalidValue).is_some_and(|value| value.to_string().is_empty());
    let kinds = [DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, MissingRequiredArgument, MissingSubcommand];
    lacks_value || kinds.contains(&error.kind())
}

#[test]
fn every_built_command_parses_and_no_value_becomes_an_option() {
    let (mut cli, templates) = (with_any_values(Cli::command()), find("command!(\"", '"'));
    assert!(templates.len() > 150, "the search finds only {}", templates.len());
    let mut faults = Vec::new();
    for (path, template) in &templates {
        for value in ["a b; c", "--log=x"] {
            let line = CommandLine::of(template, &[&value as &dyn Display; 4]).to_string();
            match parse(&mut cli, &line) {
                Ok(matches) if matches.get_one::<String>("log").is_none() => {}
                Ok(_) => faults.push(format!("{}: `{line}` sets an option", path.display())),
                Err(error) => faults.push(format!("{}: `{line}`: {error}", path.display())),
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// These often only name a command, so arguments may be missing.
#[test]
fn every_other_command_in_a_message_is_constant_and_exists() {
    let (mut cli, mut faults) = (with_any_values(Cli::command()), Vec::new());
    for (path, text) in find("`xsan ", '`').into_iter().filter(|(_, text)| !text.starts_with("COMMAND")) {
        // A name of the metadata starts with a letter or a digit, and needs no quotes.
        if text.contains('{') && !path.ends_with("raft-meta/src/witness.rs") {
            faults.push(format!("{}: build `xsan {text}` with `command!`", path.display()));
        }
        let command = text.split(['|', '>', '<']).next().unwrap_or_default().replace("...", "");
        if let Some(error) = parse(&mut cli, &format!("xsan {command}")).err().filter(|error| !is_incomplete(error)) {
            faults.push(format!("{}: `xsan {text}`: {error}", path.display()));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
