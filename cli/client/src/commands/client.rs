//! `xsan client …`: NBD clients and their certificates.

mod files;

use self::files::Files;
use crate::arguments::{absolute, name};
use crate::consent::confirm;
use crate::output::{Column, number, or_dash, text};
use crate::{Failure, Output, output};
use clap::{Args, Subcommand};
use serde_json::json;
use std::path::PathBuf;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{ClientInfo, CreateClient, IssuedCertificate, RotateClient, command};

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create a client, and write its key and certificates.
    ///
    /// QEMU, libvirt and libnbd read the directory as it is. The key is created here and is not sent to the cluster.
    #[command(after_help = "Example:
  xsan client create hv1 --dir /etc/pki/libvirt-nbd --owner libvirt-qemu
  xsan grant add vm1 --client hv1")]
    Create(Issue),
    /// List the clients and their certificates.
    List,
    /// Write a new key and certificate for a client.
    ///
    /// Its earlier certificates stay valid until `xsan client retire`. This also gives a revoked client its access back.
    Rotate(Issue),
    /// Revoke all certificates of a client except the newest.
    ///
    /// A guest uses the certificate that it was started with. Restart or migrate the guests first.
    Retire(Confirmed),
    /// Revoke all certificates of a client, and close its connections.
    ///
    /// Its grants remain, and apply again after `xsan client rotate`.
    Revoke {
        /// The client.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Delete a client and its grants, and close its connections.
    Delete(Confirmed),
}

/// The arguments of a command that issues a certificate.
#[derive(Debug, Args)]
pub struct Issue {
    /// The client.
    #[arg(value_parser = name)]
    name: String,
    /// Directory for ca-cert.pem, client-cert.pem and client-key.pem. Default: ./NAME.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The user who may read the key, such as libvirt-qemu. Default: the owner of the key that is replaced, or you.
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
}

/// The arguments of a command that asks for confirmation.
#[derive(Debug, Args)]
pub struct Confirmed {
    /// The client.
    #[arg(value_parser = name)]
    name: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub async fn run(client: &Client, command: ClientCommand, output: Output) -> Result<(), Failure> {
    match command {
        ClientCommand::Create(args) => issue(client, args, true, output).await?,
        ClientCommand::Rotate(args) => issue(client, args, false, output).await?,
        ClientCommand::List => {
            let clients = client.list_clients().await?;
            output::list(output, &clients, "no clients; create one with `xsan client create NAME`", COLUMNS);
        }
        ClientCommand::Retire(Confirmed { name, yes }) => {
            confirm(yes, &format!("Guests that use an earlier certificate of client {name} will lose their disks."))?;
            let info = client.retire_certificates(&name).await?;
            output::done(output, &info, &format!("the earlier certificates of client {name} are revoked"));
        }
        ClientCommand::Revoke { name } => {
            let info = client.revoke_client(&name).await?;
            let text = format!("client {name} revoked; each host closes its connections when it receives the change");
            output::done(output, &info, &text);
        }
        ClientCommand::Delete(Confirmed { name, yes }) => {
            confirm(yes, &format!("Client {name} will lose its certificates and all its grants."))?;
            let done = client.delete_client(&name).await?;
            output::done(output, &done, &format!("client {name} deleted"));
        }
    }
    Ok(())
}

async fn issue(
    client: &Client,
    Issue { name, dir, owner }: Issue,
    is_new: bool,
    output: Output,
) -> Result<(), Failure> {
    let dir = absolute(&dir.unwrap_or_else(|| name.clone().into()))?;
    // First, so that no certificate is issued whose key cannot be stored.
    let files = Files::prepare(&dir, owner.as_deref(), is_new)?;
    let public_key = files.public_key.clone();
    let issued: IssuedCertificate = match is_new {
        true => client.create_client(&CreateClient { name: name.clone(), public_key }).await?,
        false => client.rotate_client(&name, &RotateClient { public_key }).await?,
    };
    files
        .install(&issued)
        .map_err(|failure| failure.and(&format!("then run `{}`", command!("client rotate {}", name))))?;
    let next = match (is_new, issued.client.certificates.len()) {
        (true, _) => format!("\nadmit it with `{}`", command!("grant add VOLUME --client {}", name)),
        (false, 1) => String::new(),
        (false, _) => format!("\nrestart or migrate its guests, then run `{}`", command!("client retire {}", name)),
    };
    let text = format!("the key and certificates of client {name} are in {}{next}", dir.display());
    output::done(output, &json!({ "client": issued.client, "dir": dir.display().to_string() }), &text);
    Ok(())
}

const COLUMNS: &[Column<ClientInfo>] = &[
    text("client", |it| it.name.clone()),
    text("state", |it| it.state.clone()),
    number("certificates", |it| it.certificates.len().to_string()),
    text("newest issued", |it| or_dash(it.certificates.last().map(|newest| time_of(newest.issued_millis)))),
    text("newest SHA-256", |it| or_dash(it.certificates.last().map(|newest| format!("{:.16}", newest.fingerprint)))),
];
