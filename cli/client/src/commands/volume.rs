//! `xsan volume …`

use super::arguments::{NewSize, SnapshotName, name, new_size, size, snapshot_name};
use super::grant::address::{Admitted, warn_without_grant};
use super::labels::{self, LabelArgs, LabelFilter, NewLabels};
use super::settings::{self, CHANGE, VolumeSettings};
use super::{Failure, Output, image, lost, output, policy, refused, trash, warnings};
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::option_table::SPACE_RESERVATION;
use xsan_api::{
    ChangeVolume, ClearQuery, CloneSnapshot, CreateVolume, DeleteVolume, Done, OptionInfo, ReleaseClients,
    RestoreVolume, SetAck, SetAddress, SetPool, ShareVolume, command, parse_percent,
};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a thin-provisioned volume.
    #[command(after_help = "Example:
  xsan volume create vm1 --size 1TiB")]
    Create(Box<CreateArgs>),
    /// Create a volume from a disk image (qcow2, vmdk, vhdx, raw and others), or volumes from an OVA.
    #[command(after_help = "Examples:
  xsan volume import debian-12-genericcloud-amd64.qcow2 vm1 --size 20GiB
  xsan volume import /dev/vg0/vm2 vm2 --pool fast
  xsan volume import disk.qcow2.xz vm3
  xsan volume import appliance.ova vm4              # further disks become vm4-disk2, vm4-disk3, ...
  ssh old-host 'zstd -c </dev/vg0/vm5' | xsan volume import - vm5

The volume is not served to guests until the import has finished.")]
    Import(image::ImportArgs),
    /// Export a volume or snapshot to a disk image.
    #[command(after_help = "Examples:
  xsan volume export vm1 vm1.qcow2                  # the guest is shut down
  xsan volume export vm1@first vm1.qcow2            # the guest is running: export a snapshot
  xsan volume export vm1 - | ssh backup 'zstd > vm1.raw.zst'")]
    Export(image::ExportArgs),
    /// List volumes with their state and space usage.
    List(LabelFilter),
    /// List the volumes that have certain labels.
    #[command(after_help = "Example:
  xsan volume find team=db backup")]
    Find {
        /// A label that they must have, with any value or with this one. Default: all volumes.
        #[arg(value_name = "KEY[=VALUE]")]
        labels: Vec<String>,
    },
    /// Show or change the labels and the description of a volume or a snapshot.
    #[command(after_help = "Examples:
  xsan volume label vm1 team=db --description 'Billing database'
  xsan volume label vm1@monday --remove team")]
    Label(LabelArgs),
    /// Show the settings, state and space usage of a volume.
    #[command(visible_alias = "show")]
    Stat(VolumeName),
    /// Move or give up the source of a volume that is still being restored or imported with `--instant`.
    #[command(subcommand)]
    Source(super::sources::SourceCommand),
    /// Serve a volume whose import, restore or salvage did not finish. Some of its data is missing.
    Accept(VolumeName),
    /// Clear the suspect mark of a volume after you have checked or restored its data.
    ClearSuspect {
        /// Clear the mark even if a cluster recovery has kept newer data of the volume on the disks. That data is
        /// discarded.
        #[arg(long)]
        accept_data_loss: bool,
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// List the byte ranges of a volume that are affected by data loss.
    ///
    /// Too few shards remain to reconstruct these ranges. The rest of the volume stays available. The exit code is 0
    /// whenever the list could be made; `xsan health` exits with 3 while data is lost.
    Lost {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Read the entire volume and list exactly the unreadable ranges. The guest can keep running.
        #[arg(long)]
        read: bool,
    },
    /// Copy the readable data of a damaged volume to a new volume.
    ///
    /// Lists the ranges whose content is doubtful. Also works on a volume that cannot be opened. Exits with 3 if the
    /// copy is complete but has doubtful ranges.
    #[command(after_help = "Example:
  xsan volume salvage vm1 vm1-salvaged --output json > vm1-salvage.json")]
    Salvage(super::salvage::SalvageArgs),
    /// Resize a volume.
    ///
    /// Mapped devices follow at once. Other NBD clients see the new size when they reconnect. For a running libvirt guest, use `xsan virt resize`.
    #[command(after_help = "Examples:
  xsan volume resize vm1 --size 200GiB
  xsan volume resize vm1 --size +10G")]
    Resize {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// New size, for example 200GiB, or a change such as +10G or -10G.
        #[arg(long, value_parser = new_size, allow_hyphen_values = true)]
        size: NewSize,
        /// Allow a smaller size. Data beyond the new end is discarded.
        #[arg(long)]
        shrink: bool,
        /// Disconnect the volume's clients, so that they see the new size. Use this only if they reconnect
        /// automatically (QEMU: `reconnect-delay`); other clients lose their disk.
        #[arg(long)]
        reconnect: bool,
    },
    /// Change the pool, quota, space reservation, policy or write acknowledgement of a volume online.
    #[command(
        override_usage = "xsan volume set <OPTIONS> <NAME>",
        group = clap::ArgGroup::new(CHANGE).required(true).multiple(true).args(["policy", "no_policy", "pool", "ack"]),
        after_help = "Examples:
  xsan volume set vm1 --quota 50GiB
  xsan volume set vm1 --no-quota
  xsan volume set vm1 --space-reservation 100
  xsan volume set vm1 --policy gold            # see `xsan policy create --help`
  xsan volume set vm1 --pool ec-4-2            # `xsan job list` shows the progress"
    )]
    Set(SetArgs),
    /// Set or remove the service address of a volume.
    ///
    /// NBD clients on the network connect to this IP address. It follows the volume on failover, and serves only the
    /// machines that have a grant.
    #[command(after_help = "Examples:
  xsan volume set-address vm1 10.0.0.50/24 --client hv1
  xsan volume set-address vm1 10.0.0.50/24 --network 10.0.0.7
  xsan volume set-address vm1 --none")]
    SetAddress {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// An unused IP address with its prefix length.
        #[arg(value_name = "ADDR/PREFIX", required_unless_present = "none", conflicts_with = "none")]
        address: Option<String>,
        /// Network interface for the address; it must have this name on every host. If omitted, the volume
        /// keeps its setting.
        #[arg(long, conflicts_with = "none")]
        interface: Option<String>,
        /// Use the interface in the address's subnet. This is the default for a volume without an address.
        #[arg(long, conflicts_with_all = ["interface", "none"])]
        no_interface: bool,
        #[command(flatten)]
        admitted: Box<Admitted>,
        /// Remove the address and disconnect the clients that use it.
        #[arg(long, conflicts_with = "Admitted")]
        none: bool,
        /// Do not ask for confirmation if this restricts a volume that is in use.
        #[arg(long)]
        yes: bool,
    },
    /// Allow multiple clients to write to a volume at the same time.
    ///
    /// Use this only for cluster file systems (OCFS2, GFS2) and applications that coordinate their writes. Concurrent
    /// writers corrupt any other file system.
    #[command(after_help = "Examples:
  xsan volume set-shared vm1
  xsan volume set-shared vm1 --none")]
    SetShared {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Allow only one writer again.
        #[arg(long)]
        none: bool,
    },
    /// Rename a volume.
    Rename {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// New name.
        #[arg(value_parser = name)]
        new_name: String,
    },
    /// Serve a volume from this node.
    ///
    /// Clients that are connected through another node are disconnected.
    #[command(after_help = "\
Before a live migration without XSAN's libvirt hook, run on the destination host:
  xsan volume attach vm1 --standby")]
    Attach {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Prepare for live migration. For ten minutes, or until this daemon restarts, clients can open the volume here
        /// while another node serves it. Their first write moves it here.
        #[arg(long)]
        standby: bool,
        /// End that preparation, for example after a migration has failed.
        #[arg(long, conflicts_with = "standby")]
        no_standby: bool,
    },
    /// Release the disconnected clients of a volume.
    ///
    /// A client that lost its connection without closing the volume still counts as using it, and blocks a rollback,
    /// deletion or export. Release it only if it is gone or no longer uses the volume. It is also fenced, unless it
    /// only reads or is a process on a node that is up.
    Release {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Release only this client. `xsan volume stat` shows the IDs.
        #[arg(long, value_name = "ID")]
        client: Option<String>,
    },
    /// Keep the clients that do not respond, or named ones, from using a volume again.
    ///
    /// Use this before you start a guest or mount a file system elsewhere after its host has failed. If that host returns
    /// without a reboot, its guest or device cannot use the volume. Without --node or --client, the command fails if any
    /// client can still write. Asks for confirmation.
    Fence(super::fence::Fence),
    /// Let the fenced clients of a volume use it again.
    ///
    /// First make sure that their old guests and devices have stopped, because their waiting writes would be applied. A
    /// fenced IP address or certificate needs this; a new process on a host of the cluster does not. A client that has
    /// already got errors must be restarted, or open the volume again. Asks for confirmation.
    Unfence(super::fence::Unfence),
    /// Move a volume to the trash.
    ///
    /// The volume can be restored for one day, or until its pool runs low on free space. Asks for confirmation.
    #[command(after_help = "Examples:
  xsan volume delete vm1
  xsan volume restore vm1                           # undo the deletion
  xsan volume delete vm1 --now                      # delete permanently and free the space")]
    Delete {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
        /// Delete the volume even if it has clients, and disconnect them. They are fenced from any new volume of
        /// the same name.
        #[arg(long)]
        force: bool,
        /// Also delete the volume's snapshots.
        #[arg(long)]
        with_snapshots: bool,
        /// Delete the volume permanently. Also works on a volume in the trash.
        #[arg(long)]
        now: bool,
    },
    /// Restore a deleted volume and its snapshots from the trash.
    #[command(after_help = "Examples:
  xsan volume restore vm1
  xsan volume restore vm1 --as vm1-old              # the name vm1 is in use again")]
    Restore {
        /// Name of the volume in the trash.
        #[arg(value_parser = name)]
        name: String,
        /// Restore the volume under a different name.
        #[arg(long = "as", value_parser = name, value_name = "NEW")]
        new_name: Option<String>,
        /// Set the volume's space reservation to 0, for example because it no longer fits.
        #[arg(long)]
        no_space_reservation: bool,
    },
    /// List the deleted volumes in the trash.
    Trash,
    /// Create a writable clone of a snapshot, without copying data.
    #[command(after_help = "Example:
  xsan snapshot create golden --name v1 && xsan volume clone golden@v1 vm7")]
    Clone {
        /// Snapshot to clone.
        #[arg(value_parser = snapshot_name, value_name = "VOLUME@SNAPSHOT")]
        which: SnapshotName,
        /// Name of the new volume.
        #[arg(value_parser = name)]
        name: String,
        /// A larger size than that of the snapshot.
        #[arg(long, value_parser = size)]
        size: Option<u64>,
        /// Pool for the data that the clone writes. Default: that of its parent.
        #[arg(long, value_name = "NAME", value_parser = name)]
        pool: Option<String>,
        /// Storage policy. Default: the pool's policy.
        #[arg(long, value_name = "NAME", value_parser = name)]
        policy: Option<String>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Make a clone independent of its parent by copying the data that they share.
    Flatten(VolumeName),
}

#[derive(Debug, Args)]
pub struct VolumeName {
    /// Volume name.
    #[arg(value_parser = name)]
    name: String,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Volume name: letters, digits, `.`, `_` and `-`.
    #[arg(value_parser = name)]
    name: String,
    /// Volume size, for example 100GiB.
    #[arg(long, value_parser = size)]
    size: u64,
    /// Pool for the volume, unless its policy selects one. Default: the pool named `default`, otherwise the oldest
    /// pool with redundancy.
    #[arg(long)]
    pool: Option<String>,
    /// When writes are acknowledged. `replicated` (the default): once all journal replicas have them; they are
    /// durable after the next flush. `persisted`: once they are durable.
    #[arg(long, value_name = "MODE", value_parser = ["replicated", "persisted"])]
    ack: Option<String>,
    /// Service address for NBD clients on the network, for example 10.0.0.50/24. It follows the volume on failover.
    #[arg(long, value_name = "ADDR/PREFIX")]
    address: Option<String>,
    /// Network interface for the service address; it must have this name on every host. Default: the interface in
    /// the address's subnet.
    #[arg(long, requires = "address")]
    interface: Option<String>,
    #[command(flatten)]
    admitted: Admitted,
    /// Allow multiple clients to write at the same time. Only for cluster file systems and applications that
    /// coordinate their writes.
    #[arg(long)]
    shared: bool,
    /// Limit on the volume's live data, for example 50GiB. Default: no quota.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    quota: Option<u64>,
    /// Space to reserve for the volume and its snapshots, as a percentage of its size: 0 to 400. Default: as its
    /// policy says.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    space_reservation: Option<u64>,
    /// Storage policy (see `xsan policy`). Default: the pool's policy.
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
    /// Encrypt the volume. This cannot be turned off. Default: only if its pool or its policy requires it.
    #[arg(long)]
    encrypt: bool,
    #[command(flatten)]
    labels: NewLabels,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Volume name.
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    settings: VolumeSettings,
    /// Assign a storage policy.
    #[arg(long, value_name = "NAME", value_parser = name)]
    policy: Option<String>,
    /// Remove the volume's own policy. The pool's policy then applies.
    #[arg(long, conflicts_with = "policy")]
    no_policy: bool,
    /// Move the volume to another pool, to change its redundancy or failure domain. You can move it back at any
    /// time.
    #[arg(long, value_name = "NAME", value_parser = name, conflicts_with = "policy")]
    pool: Option<String>,
    /// Move it although the pool, or the policy's pool, tolerates fewer failures.
    #[arg(long)]
    allow_less_redundancy: bool,
    /// When writes are acknowledged. `replicated`: once all journal replicas have them; they are durable after the
    /// next flush. `persisted`: once they are durable.
    #[arg(long, value_name = "MODE", value_parser = ["replicated", "persisted"])]
    ack: Option<String>,
}

pub async fn run(client: &Client, command: VolumeCommand, output: Output) -> Result<(), Failure> {
    match command {
        VolumeCommand::Create(args) => create(client, *args, output).await?,
        VolumeCommand::Accept(VolumeName { name }) => image::accept(client, &name, output).await?,
        VolumeCommand::Source(command) => super::sources::run(client, command, output).await?,
        VolumeCommand::Import(args) => image::import(client, args, output).await?,
        VolumeCommand::Export(args) => image::export(client, args, output).await?,
        VolumeCommand::Find { labels } => labels::find(client, &labels, output).await?,
        VolumeCommand::Label(args) => labels::change(client, args, output).await?,
        VolumeCommand::List(filter) => {
            let mut volumes = client.volumes().await?;
            volumes.retain(|volume| filter.matches(&volume.labels));
            output::show(output, &volumes, || output::volumes(&volumes));
        }
        VolumeCommand::Stat(VolumeName { name }) => {
            let volume = client.volume(&name).await?;
            output::show(output, &volume, || {
                output::volume(&volume);
                labels::print(&volume.labels);
            });
        }
        VolumeCommand::ClearSuspect { name, accept_data_loss } => {
            let done = client.clear_suspect(&name).query(&ClearQuery { accept_data_loss }).await?;
            output::done(output, &done, &format!("volume {name} is no longer marked as suspect"));
        }
        VolumeCommand::Lost { name, read: false } => lost::show(client, &name, output).await?,
        VolumeCommand::Lost { name, read: true } => lost::read(client, &name, output).await?,
        VolumeCommand::Salvage(args) => super::salvage::run(client, args, output).await?,
        VolumeCommand::Resize { name, size, shrink, reconnect } => {
            let size = resolve_size(client, &name, size).await?;
            let request = ChangeVolume { size: Some(size), shrink, name: None };
            let guarded = if shrink { &client.unless_opened(&name).await } else { client };
            let done = guarded.change_volume(&name, &request).await?;
            if reconnect {
                client.reconnect_clients(&name).await?;
            }
            let size = warnings::find_and_warn(client, &name).await?.size;
            super::mapping::follow_resize(&name, size).await;
            let seen = if reconnect {
                "its clients are reconnecting to see the new size (idle clients on their next request)"
            } else {
                "mapped devices follow, and other NBD clients see the new size when they reconnect"
            };
            let reported = format!(
                "volume {name} resized to {}; {seen}\nto update a running libvirt guest: {}",
                format_bytes(size),
                command!("virt resize GUEST {} --size {}", name, size)
            );
            output::done(output, &done, &reported);
        }
        VolumeCommand::Set(args) => set(client, args, output).await?,
        VolumeCommand::SetAddress { name, address, interface, no_interface, admitted, none, yes } => {
            let reported = match &address {
                Some(address) => format!("volume {name} now has the service address {address}"),
                None => format!("volume {name} no longer has a service address"),
            };
            let grants = admitted.confirmed(client, &name, yes).await?;
            let request = SetAddress { address, interface: interface.or(no_interface.then(String::new)), grants };
            let done = client.set_address(&name, &request).await?;
            if !none {
                warn_without_grant(client, &name).await?;
            }
            output::done(output, &done, &reported);
        }
        VolumeCommand::SetShared { name, none } => {
            let reported = match none {
                false => format!("volume {name} is now shared: multiple clients can write to it at the same time"),
                true => format!("volume {name} is no longer shared: only one client can write to it at a time"),
            };
            let request = ShareVolume { shared: !none };
            let done = client.share_volume(&name, &request).await?;
            output::done(output, &done, &reported);
        }
        VolumeCommand::Rename { name, new_name } => {
            let request = ChangeVolume { name: Some(new_name.clone()), ..ChangeVolume::default() };
            let done = client.unless_opened(&name).await.change_volume(&name, &request).await?;
            output::done(output, &done, &format!("volume {name} renamed to {new_name}"));
        }
        VolumeCommand::Attach { name, no_standby: true, .. } => {
            let done = client.end_standby(&name).await?;
            output::done(output, &done, &format!("this node is not on standby for volume {name}"));
        }
        VolumeCommand::Attach { name, standby: true, .. } => {
            let done = client.stand_by(&name).await?;
            let text = format!("volume {name} can now be opened on this node; the first write moves it here");
            output::done(output, &done, &text);
        }
        VolumeCommand::Attach { name, .. } => {
            let done = client.attach_volume(&name).await?;
            output::done(output, &done, &format!("volume {name} is now served by this node"));
        }
        VolumeCommand::Release { name, client: id } => release(client, &name, id, output).await?,
        VolumeCommand::Fence(arguments) => super::fence::fence(client, arguments, output).await?,
        VolumeCommand::Unfence(arguments) => super::fence::unfence(client, arguments, output).await?,
        VolumeCommand::Clone { which, name, size, pool, policy, labels } => {
            let request = CloneSnapshot { name, size, pool, policy, labels: labels.labels() };
            let clone = client.clone_snapshot(&which.volume, &which.snapshot, &request).await?;
            output::done(output, &clone, &format!("volume {} created as a clone of {which}", request.name));
        }
        VolumeCommand::Flatten(VolumeName { name }) => {
            let done = client.flatten_volume(&name).await?;
            let left = client.volume(&name).await.ok().and_then(|volume| volume.borrowed_bytes);
            let left = left.map_or_default(|left| format!(" ({} to copy)", format_bytes(left)));
            output::done(output, &done, &format!("flattening volume {name}{left}; `xsan job list` shows the progress"));
        }
        VolumeCommand::Delete { name, yes, force, with_snapshots, now } => {
            trash::delete(client, &name, yes, DeleteVolume { force, with_snapshots, now }, output).await?;
        }
        VolumeCommand::Restore { name, new_name, no_space_reservation } => {
            trash::restore(client, &name, RestoreVolume { name: new_name, no_space_reservation }, output).await?;
        }
        VolumeCommand::Trash => output::list(output, &client.list_trash().await?, "the trash is empty", trash::COLUMNS),
    }
    Ok(())
}

async fn create(client: &Client, args: CreateArgs, output: Output) -> Result<(), Failure> {
    let CreateArgs { name, size, pool, ack, interface, shared, policy, encrypt, .. } = args;
    let grants = args.admitted.grants();
    let request = CreateVolume {
        address: args.address.map(|address| SetAddress { address: Some(address), interface, grants }),
        quota_bytes: args.quota,
        space_reservation_percent: args.space_reservation,
        labels: args.labels.labels(),
        ..CreateVolume { name: name.clone(), size, pool, ack, shared, policy, encrypt, ..CreateVolume::default() }
    };
    client.create_volume(&request).await?;
    let volume = warnings::find_and_warn(client, &name).await?;
    if request.address.is_some() {
        warn_without_grant(client, &name).await?;
    }
    if request.pool.is_none() && request.policy.is_none() {
        super::outlook::warn_of_default_pool(client, &volume).await?;
    }
    let (size, pool) = (format_bytes(volume.size), &volume.pool);
    output::done(output, &volume, &format!("volume {name} of {size} created in pool {pool}: {}", volume.uri));
    Ok(())
}

async fn set(client: &Client, args: SetArgs, output: Output) -> Result<(), Failure> {
    let SetArgs { name, allow_less_redundancy, .. } = args;
    // First what is refused most often: then nothing has changed.
    let (reservation, others) =
        args.settings.0.into_iter().partition(|(option, _)| option == SPACE_RESERVATION.definition().name);
    let (mut options, mut done) = (settings::apply(client, "volume", &name, &reservation).await?, Vec::new());
    if let Some(pool) = args.pool {
        client.set_pool(&name, &SetPool { pool, allow_less_redundancy }).await?;
        let volume = client.volume(&name).await?;
        done.push(match volume.pool_move.map(|progress| progress.from.join(", ")) {
            Some(from) => format!("moving from pool {from} to {}; `xsan job list` shows the progress", volume.pool),
            None => format!("in pool {}", volume.pool),
        });
    }
    options.extend(settings::apply(client, "volume", &name, &others).await?);
    for option in &options {
        done.push(describe(client, &name, option).await?);
    }
    if let Some((request, text)) = policy::assignment(args.policy, args.no_policy, allow_less_redundancy) {
        client.set_volume_policy(&name, &request).await?;
        done.push(text);
    }
    if let Some(ack) = args.ack {
        done.push(format!("its writes are acknowledged when they are {ack}"));
        client.set_ack(&name, &SetAck { ack }).await?;
    }
    output::done(output, &Done {}, &format!("volume {name}: {}", done.join("; ")));
    Ok(())
}

/// What the new value of an option means.
async fn describe(client: &Client, volume: &str, option: &OptionInfo) -> Result<String, Failure> {
    let OptionInfo { name, value, number, .. } = option;
    Ok(match (name.as_str(), *number) {
        ("quota", None) => "quota removed".to_owned(),
        ("quota", Some(quota)) => {
            format!("quota set to {value} of live data{}", warnings::exceeded_quota(client, volume, quota).await?)
        }
        ("space-reservation", _) => match client.volume(volume).await?.space_reservation_bytes {
            0 => "no space reserved".to_owned(),
            bytes => format!("{} reserved", format_bytes(bytes)),
        },
        _ => format!("{}: {value}", name.replace('-', " ")),
    })
}

async fn release(client: &Client, name: &str, id: Option<String>, output: Output) -> Result<(), Failure> {
    let request = ReleaseClients { client: id };
    let done = client.release_clients(name, &request).await?;
    let released: Vec<&str> = done.released.iter().map(|client| client.description.as_str()).collect();
    let text = match (released.is_empty(), request.client) {
        (false, _) => format!("volume {name}: released {}", released.join("; ")),
        (true, None) => format!("volume {name} has no disconnected clients"),
        (true, Some(id)) => {
            let text = format!("volume {name} has no disconnected client with the ID {id:?}");
            return Err(refused("not_found", text, &format!("see `{}`", command!("volume stat {}", name))));
        }
    };
    output::done(output, &done, &text);
    Ok(())
}

/// The size in bytes that a resize of volume `name` asks for.
pub(super) async fn resolve_size(client: &Client, name: &str, size: NewSize) -> Result<u64, Failure> {
    size.applied_to(client.volume(name).await?.size).map_err(|message| Failure::usage(message, ""))
}
