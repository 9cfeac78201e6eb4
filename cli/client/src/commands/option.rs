//! `xsan option`: lists, sets and resets the options of any volume, pool or policy. The daemon knows the options.

use super::arguments::name;
use super::{Failure, Output, output, warnings};
use clap::{Args, Subcommand};
use serde_json::Value;
use xsan_api::client::Client;
use xsan_api::{OptionInfo, SetOptions};

#[derive(Debug, Subcommand)]
pub enum OptionCommand {
    /// List the options of a volume, pool or policy, with their values and defaults.
    List(Object),
    /// Set options. If one value is invalid, nothing is changed.
    #[command(after_help = "Examples:
  xsan option set volume vm1 quota=50GiB shared=true
  xsan option set policy gold max-iops=20k burst=60s")]
    Set {
        #[command(flatten)]
        object: Object,
        /// Options and their new values. See `xsan option list`.
        #[arg(required = true, value_name = "OPTION=VALUE", value_parser = assignment)]
        values: Vec<(String, Value)>,
    },
    /// Reset options to their defaults.
    Reset {
        #[command(flatten)]
        object: Object,
        /// Options to reset.
        #[arg(required = true, value_name = "OPTION")]
        options: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct Object {
    /// Kind of object.
    #[arg(value_parser = ["volume", "pool", "policy"])]
    scope: String,
    /// Name of the volume, pool or policy.
    #[arg(value_parser = name)]
    name: String,
}

fn assignment(text: &str) -> Result<(String, Value), &'static str> {
    let (option, value) = text.split_once('=').ok_or("expected OPTION=VALUE, for example quota=50GiB")?;
    if value.contains(',') {
        return Err("a comma is ambiguous; write a decimal point, as in 1.5T, and separate options with spaces");
    }
    Ok((option.to_owned(), value.into()))
}

pub async fn run(client: &Client, command: OptionCommand, output: Output) -> Result<(), Failure> {
    let (Object { scope, name }, changes): (_, SetOptions) = match command {
        OptionCommand::List(object) => (object, SetOptions::new()),
        OptionCommand::Set { object, values } => (object, values.into_iter().collect()),
        OptionCommand::Reset { object, options } => {
            (object, options.into_iter().map(|name| (name, Value::Null)).collect())
        }
    };
    let before = client.list_options(&scope, &name).await?;
    if changes.is_empty() {
        let row = |option: &OptionInfo| {
            [&option.name, &option.value, &option.default, &option.values].map(String::clone).to_vec()
        };
        let header = ["option", "value", "default", "accepts"];
        output::show(output, &before, || output::table(&header, &[], before.iter().map(row).collect()));
        return Ok(());
    }
    let options = client.set_options(&scope, &name, &changes).await?;
    // One change can cause another: a policy's burst goes with its last limit.
    let changed = options.iter().filter(|option| changes.contains_key(&option.name) || !before.contains(option));
    let mut lines = Vec::new();
    for option in changed {
        let warning = match (option.name.as_str(), option.number) {
            ("quota", Some(quota)) => warnings::exceeded_quota(client, &name, quota).await?,
            _ => String::new(),
        };
        lines.push(format!("{} = {}{warning}", option.name, option.value));
    }
    output::done(output, &options, &format!("{scope} {name}: {}", lines.join(", ")));
    Ok(())
}
