//! `xsan generate`: man pages, the command reference and the OpenAPI document, from their definitions in the code.

use super::{Failure, output};
use crate::version::VERSION;
use clap::{Arg, Command, Subcommand};
use std::path::{Path, PathBuf};

const INTRODUCTION: &str = "# Commands

<!-- Generated from the help text. To update: XSAN_GOLDEN=write cargo test --workspace --test e2e command_reference -->

`xsan COMMAND --help` and the man pages contain the same text. See also [errors and exit codes](../errors.md).
";

#[derive(Debug, Subcommand)]
pub(super) enum GenerateCommand {
    /// Write one man page for each command.
    Man {
        /// An existing directory.
        dir: PathBuf,
    },
    /// Print the command reference in Markdown.
    Reference,
    /// Print the OpenAPI document of the admin API.
    Openapi,
}

pub(super) fn run(xsan: Command, command: GenerateCommand) -> Result<(), Failure> {
    let mut xsan = xsan.disable_help_subcommand(true);
    xsan.build();
    match command {
        GenerateCommand::Man { dir } => {
            man_pages(&xsan, &dir).map_err(Failure::io(format!("cannot write to {}", dir.display())))?;
        }
        GenerateCommand::Openapi => output::put(&format!("{:#}", xsan_admin::server::openapi())),
        GenerateCommand::Reference => {
            let mut blocks = vec![INTRODUCTION.trim_end().to_owned()];
            describe(&xsan, 0, &mut blocks);
            output::put(&blocks.join("\n\n"));
        }
    }
    Ok(())
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
}

fn man_pages(command: &Command, dir: &Path) -> std::io::Result<()> {
    // Without the indentation, man would join the lines of the examples into one paragraph.
    let examples = command.get_after_help().map(|text| text.to_string().replace('\n', "\n "));
    let page = examples.into_iter().fold(command.clone(), Command::after_help);
    clap_mangen::Man::new(page).source(format!("XSAN {}", VERSION)).manual("XSAN Manual").generate_to(dir)?;
    subcommands(command).try_for_each(|subcommand| man_pages(subcommand, dir))
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// Appends the Markdown blocks of `command` and of its subcommands. Global options appear only at depth 0.
fn describe(command: &Command, depth: usize, blocks: &mut Vec<String>) {
    blocks.push(format!("{} {}", "#".repeat(depth.max(1) + 1), full_name(command)));
    blocks.extend(command.get_long_about().or(command.get_about()).map(sentence));
    blocks.push(format!("```text\n{}\n```", command.clone().render_usage()));
    blocks.extend(command.get_visible_aliases().map(|alias| format!("Alias: `{alias}`.")));

    let is_listed = |arg: &&Arg| !arg.is_hide_set() && (depth == 0 || !(arg.is_global_set() || arg.get_id() == "help"));
    blocks.extend(table("Argument", command.get_arguments().filter(is_listed).map(argument)));
    let link = |subcommand: &Command| {
        let name = format!("[{}](#{})", subcommand.get_name(), full_name(subcommand).replace(' ', "-"));
        (name, subcommand.get_about().map(sentence).unwrap_or_default())
    };
    blocks.extend(table("Command", subcommands(command).map(link)));

    let examples = command.get_after_long_help().or(command.get_after_help());
    blocks.extend(examples.map(|text| format!("```text\n{text}\n```")));
    subcommands(command).for_each(|subcommand| describe(subcommand, depth + 1, blocks));
}

/// The name and the description of an argument.
fn argument(arg: &Arg) -> (String, String) {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let name = short.map_or_else(|| format!("`{arg}`"), |short| format!("`-{short}`, `{arg}`"));
    let mut text: Vec<String> = arg.get_long_help().or(arg.get_help()).map(sentence).into_iter().collect();
    if arg.get_action().takes_values() {
        let describe = |value: &clap::builder::PossibleValue| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        };
        let values: Vec<String> =
            arg.get_possible_values().iter().filter(|value| !value.is_hide_set()).map(describe).collect();
        if !values.is_empty() {
            text.push(format!("Values: {}.", values.join(", ")));
        }
        text.extend(arg.get_default_values().iter().map(|value| format!("Default: `{}`.", value.display())));
    }
    text.extend(arg.get_env().map(|variable| format!("Environment variable: `{}`.", variable.display())));
    (name, text.join(" "))
}

/// Restores the final period, which clap removes.
fn sentence(text: &clap::builder::StyledStr) -> String {
    format!("{}.", text.to_string().trim_end().trim_end_matches('.'))
}

/// `None` if there are no rows.
fn table(title: &str, rows: impl Iterator<Item = (String, String)>) -> Option<String> {
    let cell = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows: String = rows.map(|(name, text)| format!("\n| {} | {} |", cell(name), cell(text))).collect();
    (!rows.is_empty()).then(|| format!("| {title} | Description |\n|---|---|{rows}"))
}
