//! `xsan api-token`: tokens for the admin API over HTTPS and for the console.

use crate::arguments::{name, seconds, word};
use crate::output::{Column, or_dash, text};
use crate::{Failure, Output, output};
use clap::Subcommand;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{ApiTokenInfo, CreateApiToken, Role};

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it.
    ///
    /// The cluster stores only a hash, so the token cannot be shown again.
    #[command(after_help = "Example:
  (umask 077; xsan api-token create alice --role operator --for 90d > alice.token)")]
    Create {
        /// Name of its user or program, as the audit log shows it.
        #[arg(value_parser = name)]
        name: String,
        /// A viewer reads the status. An operator also manages volumes, snapshots and maintenance. An admin may do everything.
        #[arg(long, value_parser = word::<Role>(&["viewer", "operator", "admin"]))]
        role: Role,
        /// How long it is valid, at most 1825d.
        #[arg(long = "for", value_name = "DURATION", default_value = "30d", value_parser = seconds)]
        seconds: u32,
        /// Limit it to the volumes and the clients of a tenant (see `xsan tenant`).
        #[arg(long, value_name = "NAME", value_parser = name)]
        tenant: Option<String>,
    },
    /// List tokens, including expired and revoked ones.
    List,
    /// Revoke a token, which also ends its console sessions.
    Revoke {
        /// Name of the token.
        #[arg(value_parser = token_name)]
        name: String,
    },
    /// Show the name and the role with which this command is run.
    Whoami,
    /// Print the certificate of the cluster's CA, for --admin-ca and for browsers.
    ///
    /// It is valid only for the names and addresses that the hosts have now. Export it again after you add a host or a name.
    Ca {
        /// Print one that is valid for any name. Use it only for --admin-ca: a browser would let every host impersonate any site.
        #[arg(long)]
        any_name: bool,
    },
}

/// Accepts the token itself too, and keeps its secret out of the request's path, which is logged.
fn token_name(text: &str) -> Result<String, String> {
    name(xsan_api::api_token_name(text).unwrap_or(text))
}

pub async fn run(client: &Client, command: TokenCommand, output: Output) -> Result<(), Failure> {
    match command {
        TokenCommand::Create { name, role, seconds, tenant } => {
            let request = CreateApiToken { name, role, seconds: seconds.into(), tenant };
            let created = client.create_api_token(&request).await?;
            output::show(output, &created, || {
                let (name, expiry) = (&request.name, time_of(created.info.expires_millis));
                output::remark(&format!("API token {name} ({role}) expires {expiry}; it cannot be shown again"));
                output::put(&created.token);
            });
        }
        TokenCommand::List => {
            let tokens = client.list_api_tokens().await?;
            output::list(output, &tokens, "no API tokens; see `xsan api-token create`", COLUMNS);
        }
        TokenCommand::Revoke { name } => {
            let done = client.revoke_api_token(&name).await?;
            output::done(output, &done, &format!("API token {name} revoked"));
        }
        TokenCommand::Whoami => {
            let caller = client.whoami().await?;
            let expiry = caller.expires_millis.map(|millis| format!(", expires {}", time_of(millis)));
            let tenant = caller.tenant.as_ref().map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default();
            output::done(
                output,
                &caller,
                &format!("{caller}, role {}{tenant}{}", caller.role, expiry.unwrap_or_default()),
            );
        }
        TokenCommand::Ca { any_name } => {
            let mut ca = client.show_ca().await?;
            ca.certificate = ca.for_any_name.clone().filter(|_| any_name).unwrap_or(ca.certificate);
            output::done(output, &ca, ca.certificate.trim_end());
        }
    }
    Ok(())
}

const COLUMNS: &[Column<ApiTokenInfo>] = &[
    text("name", |it| it.name.clone()),
    text("role", |it| it.role.to_string()),
    text("state", |it| output::word(&it.state)),
    text("expires", |it| time_of(it.expires_millis)),
    text("created", |it| time_of(it.created_millis)),
    text("created by", |it| it.created_by.clone()),
    text("tenant", |it| or_dash(it.tenant.as_ref())),
];
