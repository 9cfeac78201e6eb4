//! `xsan replication`: a copy of volumes at a second site.

mod failover;
mod show;

use crate::arguments::{count, name, rate, seconds};
use crate::consent::confirm;
use crate::{Failure, Output, output};
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{AcceptSite, ChangeReplication, ChangeSite, CreateReplication, InviteSite, ReplicationInfo, command};

#[derive(Debug, Subcommand)]
pub enum ReplicationCommand {
    /// Invite another cluster to keep replicas of this one's volumes.
    #[command(after_help = "Example:
  east# xsan replication invite west
  west# xsan replication accept east INVITATION
  east# xsan replication create shop --to west --guest shop1")]
    Invite {
        /// The name by which this cluster knows the other one.
        #[arg(value_parser = name)]
        peer: String,
        #[command(flatten)]
        own: OwnAddresses,
        /// How long the invitation can be accepted.
        #[arg(long, default_value = "1d", value_name = "DURATION", value_parser = seconds)]
        valid_for: u32,
    },
    /// Accept an invitation. This cluster then keeps replicas of the groups that the other one offers.
    Accept {
        /// The name by which this cluster knows the other one.
        #[arg(value_parser = name)]
        peer: String,
        /// The text that `xsan replication invite` has printed there. Default: read from standard input.
        invitation: Option<String>,
        #[command(flatten)]
        own: OwnAddresses,
        #[command(flatten)]
        settings: PeerSettings,
    },
    /// Replicate a group of volumes. All of them have the same recovery points.
    #[command(
        group = clap::ArgGroup::new("members").required(true).args(["volumes", "label", "guest", "all_guests"]),
        after_help = "Examples:
  xsan replication create db --to west --volume db-data --volume db-wal --every 10s
  xsan replication create web --to west --label app=web
  xsan replication create guests --to west --all-guests --exclude scratch"
    )]
    Create {
        #[command(flatten)]
        group: GroupName,
        /// The peer that gets the replica.
        #[arg(long, value_name = "PEER", value_parser = name)]
        to: String,
        #[command(flatten)]
        settings: GroupSettings,
    },
    /// Change the members or the settings of a group.
    #[command(arg_required_else_help = true)]
    Set {
        #[command(flatten)]
        group: GroupName,
        #[command(flatten)]
        settings: GroupSettings,
        /// For how many days this site keeps the recovery points that it has received. Default: 7.
        #[arg(long, value_name = "DAYS", value_parser = count::<u32>)]
        keep_days: Option<u32>,
        /// For how many months it also keeps the first point of each.
        #[arg(long, value_name = "MONTHS", value_parser = count::<u32>)]
        keep_months: Option<u32>,
        /// For how many years it also keeps the first point of each.
        #[arg(long, value_name = "YEARS", value_parser = count::<u32>)]
        keep_years: Option<u32>,
    },
    /// List the groups, with their roles and the age of their newest recovery points.
    List,
    /// Show a group and its recovery points.
    Show(GroupName),
    #[command(flatten)]
    Site(super::recoveries::SiteCommand),
    /// Clone a recovery point into writable volumes, while replication continues.
    Test {
        #[command(flatten)]
        group: GroupName,
        /// The recovery point. Default: the newest.
        #[arg(long, value_name = "NAME")]
        point: Option<String>,
        /// What the name of a clone adds to that of its volume.
        #[arg(long, default_value = "-test", allow_hyphen_values = true)]
        suffix: String,
    },
    /// Close the volumes of the primary to guests, so that the other site can take over.
    ///
    /// If the other site is a primary already, this one becomes its replica. Writes that only this site has are kept as snapshots.
    Demote(failover::DemoteArgs),
    /// Make this site the primary. Without --force, the other site must be demoted, and nothing is lost.
    #[command(after_help = "Examples:
  east# xsan replication demote shop
  west# xsan replication promote shop
  west# xsan replication promote shop --force     # if east is lost")]
    Promote(failover::PromoteArgs),
    /// Define the guest of a group on this host, with its UEFI variables and TPM state.
    ///
    /// After a failback, the host may have it already. It must then be shut off, and is updated. It is not started.
    #[command(after_help = "Examples:
  xsan replication define shop
  xsan replication define shop --suffix -test     # a copy, on the clones of `xsan replication test`")]
    Define(failover::DefineArgs),
    /// Print the definition of a group's guest, with the disks of this site.
    #[command(after_help = "Example: xsan replication definition shop > shop1.xml")]
    Definition {
        #[command(flatten)]
        group: GroupName,
        /// Use the clones of `xsan replication test`, which have this suffix.
        #[arg(long, allow_hyphen_values = true)]
        suffix: Option<String>,
        /// The definition that this recovery point has. Default: that of the newest, or of the one that was promoted.
        #[arg(long)]
        point: Option<String>,
    },
    /// Stop replicating a group. Its volumes stay at both sites.
    Delete {
        #[command(flatten)]
        group: GroupName,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// List, change and remove the other sites.
    #[command(subcommand)]
    Peer(PeerCommand),
}

#[derive(Debug, Subcommand)]
pub enum PeerCommand {
    /// List the other sites.
    List,
    /// Change the settings of a peer, and what its guests get here.
    Set {
        /// Name of the peer.
        #[arg(value_parser = name)]
        peer: String,
        #[command(flatten)]
        settings: PeerSettings,
    },
    /// End the access of a peer. Its groups stay, and continue after a new invitation.
    Remove {
        /// Name of the peer.
        #[arg(value_parser = name)]
        peer: String,
    },
}

#[derive(Debug, Args)]
pub struct GroupName {
    /// Name of the group.
    #[arg(value_parser = name, value_name = "GROUP")]
    name: String,
}

#[derive(Debug, Args)]
pub struct OwnAddresses {
    /// Where the other cluster reaches this one. Can be repeated. Default: the addresses of this cluster's hosts.
    #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',')]
    addresses: Vec<String>,
}

#[derive(Debug, Args)]
pub struct PeerSettings {
    /// The pool of new replicas. Default: the default pool.
    #[arg(long, value_parser = name)]
    pool: Option<String>,
    /// How much this cluster receives from the peer at most, such as 10MiB/s. 0 ends the limit.
    #[arg(long, value_name = "RATE", value_parser = limit)]
    limit: Option<u64>,
    /// Where this cluster reaches the peer, in place of the addresses that it has given. Can be repeated.
    #[arg(long = "peer-address", value_name = "HOST:PORT", value_delimiter = ',')]
    peer_addresses: Option<Vec<String>>,
    /// The network or bridge that the peer's guests get here in place of theirs, such as prod=dr or br0=network:dr. Repeat
    /// the option for each; they replace the previous ones. Others keep their names.
    #[arg(long = "network", value_name = "THEIRS=OURS", value_parser = xsan_api::values::network_pair)]
    networks: Option<Vec<(String, String)>>,
    /// Whether this site starts the guests that the peer hands over, without a command here.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    accept_handovers: Option<bool>,
}

#[derive(Debug, Args)]
pub struct GroupSettings {
    /// A volume of the group. Can be repeated.
    #[arg(long = "volume", value_name = "NAME", value_parser = name, value_delimiter = ',', conflicts_with_all = ["label", "guest"])]
    volumes: Option<Vec<String>>,
    /// All volumes with these labels, including future ones.
    #[arg(long, value_name = "KEY[=VALUE],...", conflicts_with = "guest")]
    label: Option<String>,
    /// All disks of this guest, including future ones, with its definition, UEFI variables and TPM state.
    #[arg(long, value_name = "NAME")]
    guest: Option<String>,
    /// Give every guest, including future ones, a group of its own, named GROUP-GUEST.
    #[arg(long, conflicts_with_all = ["volumes", "label", "guest"])]
    all_guests: bool,
    /// Omit this guest from --all-guests. Repeat the option for each; they replace the previous list.
    #[arg(long = "exclude", value_name = "GUEST", conflicts_with_all = ["volumes", "label", "guest"])]
    excluded: Option<Vec<String>>,
    /// Omit no guest from --all-guests.
    #[arg(long, conflicts_with_all = ["volumes", "label", "guest", "excluded"])]
    exclude_none: bool,
    /// The time between two recovery points. Default for a new group: 60s.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    every: Option<u32>,
    /// The age of the newest recovery point from which health warns. Default: twice the interval, plus 5m.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    warn_after: Option<u32>,
}

fn limit(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { rate(text) }
}

impl From<PeerSettings> for ChangeSite {
    fn from(PeerSettings { pool, limit, peer_addresses, networks, accept_handovers }: PeerSettings) -> Self {
        let networks = networks.map(FromIterator::from_iter);
        Self { pool, limit_bytes: limit, peer_addresses, networks, accepts_handovers: accept_handovers }
    }
}

impl From<GroupSettings> for ChangeReplication {
    fn from(settings: GroupSettings) -> Self {
        let GroupSettings { volumes, label, guest, all_guests, excluded, exclude_none, every, warn_after } = settings;
        let (excluded_guests, every_seconds, warn_seconds) =
            (excluded.or(exclude_none.then(Vec::new)), every, warn_after);
        Self { volumes, label, guest, all_guests, excluded_guests, every_seconds, warn_seconds, ..Self::default() }
    }
}

pub async fn run(client: &Client, command: ReplicationCommand, output: Output) -> Result<(), Failure> {
    match command {
        ReplicationCommand::Invite { peer, own, valid_for } => {
            let request = InviteSite { name: peer, addresses: own.addresses, valid_seconds: Some(valid_for) };
            let invited = client.invite_site(&request).await?;
            output::show(output, &invited, || {
                output::put(&invited.invitation);
                output::remark(&format!(
                    "This secret is valid until {}, and names {}.\nAt site {}, run `{}`, where PEER is a name for this site.",
                    time_of(invited.expires_millis),
                    invited.addresses.join(", "),
                    request.name,
                    command!("replication accept PEER INVITATION")
                ));
            });
        }
        ReplicationCommand::Accept { peer, invitation, own, settings } => {
            let invitation = crate::secret::or_from_input(invitation, "invitation")?;
            let request = AcceptSite { name: peer, invitation, addresses: own.addresses, settings: settings.into() };
            let peer = client.accept_site(&request).await?;
            let next = command!("replication create GROUP --to PEER --volume NAME");
            output::done(
                output,
                &peer,
                &format!("paired with site {}; to replicate volumes, run `{next}` there", peer.name),
            );
        }
        ReplicationCommand::Create { group, to, settings } => {
            let request = CreateReplication { name: group.name, peer: to, settings: settings.into() };
            let group = client.create_group(&request).await?;
            if group.all_guests {
                let text = format!(
                    "each guest gets a group that is copied to {}; `xsan replication list` shows them",
                    group.peer
                );
                output::done(output, &group, &text);
                return Ok(());
            }
            for disk in &group.skipped_disks {
                output::warning!("disk {disk} is not a volume of this cluster, so it is not replicated");
            }
            let ReplicationInfo { name, peer, volumes, .. } = &group;
            let (volumes, show) = (volumes.join(", "), command!("replication show {}", name));
            output::done(
                output,
                &group,
                &format!("group {name} ({volumes}) is being copied to {peer}; `{show}` there shows the progress"),
            );
        }
        ReplicationCommand::Set { group: GroupName { name }, settings, keep_days, keep_months, keep_years } => {
            let request = ChangeReplication { keep_days, keep_months, keep_years, ..settings.into() };
            let group = client.change_group(&name, &request).await?;
            output::done(output, &group, &format!("group {name} changed"));
        }
        ReplicationCommand::List => {
            let none = "no replication groups; see `xsan replication invite --help`";
            output::list(output, &client.list_groups().await?, none, show::GROUPS);
        }
        ReplicationCommand::Show(group) => {
            let group = client.show_group(&group.name).await?;
            output::show(output, &group, || show::group(&group));
        }
        ReplicationCommand::Test { group, point, suffix } => {
            failover::test(client, &group.name, point, suffix, output).await?
        }
        ReplicationCommand::Site(command) => super::recoveries::site(client, command, output).await?,
        ReplicationCommand::Demote(args) => failover::demote(client, args, output).await?,
        ReplicationCommand::Promote(args) => failover::promote(client, args, output).await?,
        ReplicationCommand::Define(args) => failover::define(client, args, output).await?,
        ReplicationCommand::Definition { group, suffix, point } => {
            failover::definition(client, &group.name, suffix, point, output).await?
        }
        ReplicationCommand::Delete { group: GroupName { name }, yes } => {
            if client.show_group(&name).await?.all_guests {
                confirm(yes, "Stop replicating new guests?")?;
                let done = client.delete_group(&name).await?;
                output::done(output, &done, &format!("{name} deleted; the groups that it has created continue"));
                return Ok(());
            }
            confirm(yes, &format!("Stop replicating group {name}? A new group would have to copy everything again."))?;
            let done = client.delete_group(&name).await?;
            output::done(output, &done, &format!("group {name} deleted at this site; its volumes stay"));
        }
        ReplicationCommand::Peer(PeerCommand::List) => {
            let peers = client.list_sites().await?;
            output::show(output, &peers, || output::rows(&peers, show::PEERS));
        }
        ReplicationCommand::Peer(PeerCommand::Set { peer, settings }) => {
            let changed = client.change_site(&peer, &ChangeSite::from(settings)).await?;
            output::done(output, &changed, &format!("peer {peer} changed"));
        }
        ReplicationCommand::Peer(PeerCommand::Remove { peer }) => {
            let done = client.remove_site(&peer).await?;
            output::done(output, &done, &format!("peer {peer} removed"));
        }
    }
    Ok(())
}
