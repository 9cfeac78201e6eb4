//! `xsan grant defaults`: the grants that new volumes get.

use super::{Who, mode};
use crate::arguments::name;
use crate::output::text;
use crate::{Failure, Output, output};
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::{Grant, Grantee};

#[derive(Debug, Subcommand)]
pub enum DefaultsCommand {
    /// Add a default grant. Existing volumes are not changed.
    ///
    /// If the policy of a new volume has default grants, those of its pool do not apply.
    #[command(after_help = "Example:
  xsan grant defaults add --pool default --client hv1")]
    Add {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        who: Who,
        /// Refuse writes.
        #[arg(long)]
        read_only: bool,
    },
    /// Remove a default grant. Existing volumes keep it.
    Remove {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        who: Who,
    },
    /// List default grants.
    List(Target),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Target {
    /// The pool.
    #[arg(long, value_name = "NAME", value_parser = name)]
    pool: Option<String>,
    /// The policy.
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
}

impl Target {
    fn scope(&self) -> &str {
        if self.pool.is_some() { "pool" } else { "policy" }
    }

    fn name(&self) -> &str {
        self.pool.as_deref().or(self.policy.as_deref()).unwrap_or_default()
    }
}

pub(super) async fn run(client: &Client, command: DefaultsCommand, output: Output) -> Result<(), Failure> {
    let defaults = match command {
        DefaultsCommand::Add { target, who, read_only } => {
            client.add_default_grant(target.scope(), target.name(), &Grant { grantee: who.into(), read_only }).await?
        }
        DefaultsCommand::Remove { target, who } => {
            client.remove_default_grant(target.scope(), target.name(), &Grantee::from(who)).await?
        }
        DefaultsCommand::List(target) => client.list_default_grants(target.scope(), target.name()).await?,
    };
    let who = text("new volumes are granted to", |it: &Grant| it.grantee.to_string());
    output::list(output, &defaults.grants, "no default grants", &[who, text("access", |it| mode(it).into())]);
    Ok(())
}
