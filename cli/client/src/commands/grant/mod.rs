//! `xsan grant …`: who may open a volume.

pub(super) mod address;
mod defaults;

use crate::arguments::name;
use crate::consent::confirm;
use crate::{Failure, Output, output};
use clap::{Args, Subcommand, ValueEnum};
use xsan_api::client::Client;
use xsan_api::text::names;
use xsan_api::{ClusterAccess, DefaultAccess, Grant, Grantee, SetDefaultAccess, VolumeAccess, VolumeInfo};

#[derive(Debug, Subcommand)]
pub enum GrantCommand {
    /// Admit a client, a network or a local user to a volume and its snapshots.
    ///
    /// The network always needs a grant. Root, the daemon's user, and a libvirt guest on the hosts that has the volume as a
    /// disk do not. Repeat the command to change between read-only and read-write.
    #[command(after_help = "Examples:
  xsan grant add vm1 --client hv1
  xsan grant add vm1 --network 10.0.5.0/24 --read-only
  xsan grant add vm2 --socket vm2-qemu")]
    Add {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// Whom to admit.
        #[command(flatten)]
        who: Who,
        /// Refuse writes.
        #[arg(long)]
        read_only: bool,
        /// Do not ask for confirmation if this restricts a volume that is in use.
        #[arg(long)]
        yes: bool,
    },
    /// Remove a grant, and close the connections that depend on it.
    ///
    /// The volume stays restricted, even if this was its last grant.
    Remove {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// Whose grant.
        #[command(flatten)]
        who: Who,
    },
    /// Show who may open the volumes.
    List {
        /// Show only this volume.
        #[arg(value_parser = name)]
        volume: Option<String>,
    },
    /// Remove all grants of a volume, so that the cluster's default applies to it.
    Reset {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Manage the grants that the new volumes of a pool or a policy get.
    #[command(subcommand)]
    Defaults(defaults::DefaultsCommand),
    /// Show or set the access of unconfined local programs to volumes that have never had a grant.
    Default {
        /// The new default.
        #[arg(value_enum)]
        access: Option<Access>,
        /// Do not ask for confirmation if this restricts volumes that are in use.
        #[arg(long)]
        yes: bool,
    },
}

/// The cluster's default.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Access {
    /// They may read and write.
    Allow,
    /// Only root and the daemon's user may.
    Deny,
}

/// A grantee.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Who {
    /// TLS connections with a certificate from `xsan client create`.
    #[arg(long, value_name = "NAME", value_parser = name)]
    client: Option<String>,
    /// TCP connections from a network such as 10.0.5.0/24, or from one address.
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    network: Option<String>,
    /// Unconfined programs on the hosts, through nbd.sock and the vhost-user sockets. Guests of libvirt do not need it.
    #[arg(long)]
    local: bool,
    /// One user of the hosts, through the socket volumes/VOLUME.sock in the node's directory.
    #[arg(long, value_name = "USER", value_parser = name)]
    socket: Option<String>,
}

impl From<Who> for Grantee {
    fn from(who: Who) -> Self {
        match (who.client, who.network, who.socket) {
            (Some(name), ..) => Self::Client { name },
            (_, Some(network), _) => Self::Network { network },
            (.., Some(user)) => Self::Socket { user },
            (None, None, None) => Self::Local,
        }
    }
}

pub async fn run(client: &Client, command: GrantCommand, output: Output) -> Result<(), Failure> {
    match command {
        GrantCommand::Add { volume, who, read_only, yes } => {
            let before = confirm_first_grant(client, &volume, yes).await?;
            let grant = Grant { grantee: who.into(), read_only };
            let access = client.add_grant(&volume, &grant).await?;
            let text = format!("granted {} access to volume {volume} for {}", mode(&grant), grant.grantee);
            output::done(output, &access, &text);
            if !read_only && before.grants.iter().any(|old| old.read_only && old.grantee == grant.grantee) {
                output::warning!("this grant was read-only; to restore that, repeat the command with --read-only");
            }
            if matches!(grant.grantee, Grantee::Network { .. } | Grantee::Local)
                && let Some((tenant, _)) = volume.split_once('_')
                && client.show_tenant(tenant).await.is_ok()
            {
                output::warning!(
                    "this also admits the hosts of other tenants there; to admit only tenant {tenant}, grant the \
                     volume with --client instead"
                );
            }
            if let Grantee::Socket { user } = &grant.grantee
                && let Err(error) = xsan_api::user_id(user)
            {
                output::remark(&format!("a host creates the socket only once it has that user; here: {error}"));
            }
        }
        GrantCommand::Defaults(command) => defaults::run(client, command, output).await?,
        GrantCommand::Remove { volume, who } => {
            let grantee = Grantee::from(who);
            let access = client.remove_grant(&volume, &grantee).await?;
            output::done(output, &access, &format!("removed the grant of volume {volume} for {grantee}"));
        }
        GrantCommand::List { volume: Some(volume) } => {
            let access = client.list_grants(&volume).await?;
            output::show(output, &access, || table(std::slice::from_ref(&access)));
        }
        GrantCommand::List { volume: None } => {
            let access = client.list_access().await?;
            output::show(output, &access, || {
                table(&access.volumes);
                output::put(describe(access.default));
            });
        }
        GrantCommand::Reset { volume, yes } => {
            confirm(
                yes,
                &format!(
                    "Volume {volume} will lose its grants. Unless the default is deny, unconfined programs on the hosts can then open it."
                ),
            )?;
            let access = client.reset_grants(&volume).await?;
            let state = if access.restricted { "has no grants" } else { "is open to unconfined programs on the hosts" };
            output::done(output, &access, &format!("volume {volume} {state}"));
        }
        GrantCommand::Default { access, yes } => {
            let before = client.list_access().await?;
            let default = match access {
                None => before.default,
                Some(Access::Allow) => DefaultAccess::Allow,
                Some(Access::Deny) => DefaultAccess::Deny,
            };
            let request = SetDefaultAccess { default };
            if access.is_some() {
                if default == DefaultAccess::Deny && !yes {
                    confirm_denial(client, &before).await?;
                }
                client.set_default_access(&request).await?;
            }
            output::done(output, &request, describe(default));
            let is_local = |volume: &&VolumeAccess| {
                !volume.inherited_local && volume.grants.iter().any(|grant| grant.grantee == Grantee::Local)
            };
            let local: Vec<&str> =
                before.volumes.iter().filter(is_local).map(|volume| volume.volume.as_str()).collect();
            if default == DefaultAccess::Deny && before.default != default && !local.is_empty() {
                output::remark(&format!("the shared sockets keep their grants for {}", names(&local)));
            }
        }
    }
    Ok(())
}

/// Asks before a grant disconnects the clients that rely on the default. Returns who may open the volume so far.
async fn confirm_first_grant(client: &Client, volume: &str, yes: bool) -> Result<VolumeAccess, Failure> {
    let before = client.list_grants(volume).await?;
    if !yes && !before.restricted && is_in_use(&client.volume(volume).await?) {
        confirm(
            yes,
            &format!("Volume {volume} is in use. Its first grant disconnects the clients that rely on the default."),
        )?;
    }
    Ok(before)
}

pub(super) fn is_in_use(volume: &VolumeInfo) -> bool {
    volume.clients > 0 || !volume.disconnected_clients.is_empty()
}

async fn confirm_denial(client: &Client, access: &ClusterAccess) -> Result<(), Failure> {
    let status = client.status().await?;
    let is_open = |name: &&str| {
        access.volumes.iter().any(|volume| volume.volume == *name && (!volume.restricted || volume.inherited_local))
    };
    let in_use = status.volumes.iter().filter(|volume| is_in_use(volume)).map(|volume| volume.name.as_str());
    let affected: Vec<&str> = in_use.filter(is_open).collect();
    let question = format!(
        "Volumes that rely on the default are in use ({}). Their local clients that need a grant will be disconnected.",
        names(&affected)
    );
    confirm(affected.is_empty(), &question)
}

fn describe(default: DefaultAccess) -> &'static str {
    match default {
        DefaultAccess::Allow => {
            "the default is allow: until its first grant, a volume is open to unconfined programs on the hosts, but not to the network"
        }
        DefaultAccess::Deny => {
            "the default is deny: only root, the daemon's user and a volume's own guests on the hosts need no grant"
        }
    }
}

pub(super) fn mode(grant: &Grant) -> &'static str {
    if grant.read_only { "read-only" } else { "read-write" }
}

fn table(volumes: &[VolumeAccess]) {
    let mut rows = Vec::new();
    for access in volumes {
        let mut row = |who: String, mode: &str| rows.push(vec![access.volume.clone(), who, mode.to_owned()]);
        match (access.restricted, access.grants.as_slice()) {
            (false, _) => row(format!("{} (default)", Grantee::Local), "read-write"),
            (true, []) => row("nobody".to_owned(), "-"),
            (true, grants) => grants.iter().for_each(|grant| {
                let is_inactive =
                    matches!(&grant.grantee, Grantee::Client { name } if access.inactive_clients.contains(name));
                let origin = if access.inherited_local && grant.grantee == Grantee::Local { " (default)" } else { "" };
                row(
                    format!("{}{origin}", grant.grantee),
                    if is_inactive { "none: no valid certificate" } else { mode(grant) },
                );
            }),
        }
    }
    output::table(&["volume", "granted to", "access"], &[], rows);
}
