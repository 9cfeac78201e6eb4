//! `xsan tenant`: sets of volumes with their own tokens and a quota.

use crate::arguments::{count, name, size};
use crate::consent::confirm;
use crate::output::{Column, joined, number, or_dash, text, yes_or_no};
use crate::{Failure, Output, output};
use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::{CreateTenant, TenantInfo, TenantSettings, command};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// Create a tenant. It owns the volumes and the NBD clients whose names start with its name and an underscore.
    #[command(after_help = "Example:
  xsan tenant create acme --quota 2TiB
  xsan api-token create acme-ci --role operator --tenant acme")]
    Create {
        /// Up to 20 lowercase letters, digits and hyphens.
        #[arg(value_parser = name, requires = "quota")]
        name: String,
        /// Give it the existing volumes and clients that have such names.
        #[arg(long)]
        adopt: bool,
        #[command(flatten)]
        limits: Limits,
    },
    /// Change the limits of a tenant. Its existing volumes are not changed.
    Set {
        /// Name of the tenant.
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// List tenants with their usage and their limits.
    List,
    /// Delete a tenant that has no volumes or clients, and revoke its tokens.
    Delete {
        /// Name of the tenant.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct Limits {
    /// Limit on the sum of the sizes of its volumes and snapshots, including the trash.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    quota: Option<u64>,
    /// Limit on its volumes, including the trash. Default for a new tenant: 100.
    #[arg(long, value_name = "COUNT", value_parser = count::<u64>)]
    max_volumes: Option<u64>,
    /// The pools that it may use, its default first. Can be repeated. Default for a new tenant: the default pool.
    #[arg(long, value_name = "NAME", value_parser = name, value_delimiter = ',')]
    pool: Option<Vec<String>>,
    /// The policy of its new volumes, for example to limit their I/O.
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
    /// Give its new volumes the policy of their pool.
    #[arg(long, conflicts_with = "policy")]
    no_policy: bool,
    /// The backup repositories that it may use. Can be repeated.
    #[arg(long, value_name = "NAME", value_parser = name, value_delimiter = ',')]
    repository: Option<Vec<String>>,
    /// Let it use no repository.
    #[arg(long, conflicts_with = "repository")]
    no_repository: bool,
    /// Whether it may delete its volumes permanently. Default for a new tenant: no.
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    may_purge: Option<bool>,
}

impl From<Limits> for TenantSettings {
    fn from(limits: Limits) -> Self {
        Self {
            quota_bytes: limits.quota,
            max_volumes: limits.max_volumes,
            pools: limits.pool,
            policy: limits.policy.or(limits.no_policy.then(String::new)),
            repositories: limits.repository.or(limits.no_repository.then(Vec::new)),
            may_purge: limits.may_purge,
        }
    }
}

pub async fn run(client: &Client, command: TenantCommand, output: Output) -> Result<(), Failure> {
    match command {
        TenantCommand::Create { name, adopt, limits } => {
            let text = format!(
                "tenant {name} created; give it a token with `{}`",
                command!("api-token create NAME --role operator --tenant {}", name)
            );
            let tenant = client.create_tenant(&CreateTenant { name, adopt, settings: limits.into() }).await?;
            output::done(output, &tenant, &text);
        }
        TenantCommand::Set { name, limits } => {
            let tenant = client.change_tenant(&name, &TenantSettings::from(limits)).await?;
            let (used, quota) = (format_bytes(tenant.used_bytes), format_bytes(tenant.quota_bytes));
            output::done(output, &tenant, &format!("tenant {name} changed; it uses {used} of {quota}"));
        }
        TenantCommand::List => {
            output::list(output, &client.list_tenants().await?, "no tenants; see `xsan tenant create`", COLUMNS);
        }
        TenantCommand::Delete { name, yes } => {
            confirm(yes, &format!("Delete tenant {name}, and revoke its tokens?"))?;
            let done = client.delete_tenant(&name).await?;
            output::done(output, &done, &format!("tenant {name} deleted"));
        }
    }
    Ok(())
}

const COLUMNS: &[Column<TenantInfo>] = &[
    text("tenant", |it| it.name.clone()),
    number("used", |it| format_bytes(it.used_bytes)),
    number("quota", |it| format_bytes(it.quota_bytes)),
    number("volumes", |it| format!("{} of {}", it.volumes, it.max_volumes)),
    text("pools", |it| joined(&it.pools)),
    text("policy", |it| or_dash(it.policy.as_ref())),
    text("repositories", |it| joined(&it.repositories)),
    text("may purge", |it| yes_or_no(it.may_purge)),
];
