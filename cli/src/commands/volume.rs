//! `xsan volume …`

use super::arguments::{name, size};
use super::snapshot::{Which, which};
use super::{Failure, Output, fetch, image, lost, output, policy, trash};
use clap::Subcommand;
use hyper::Method;
use std::io::{BufRead, IsTerminal, Write};
use xsan_host::admin::api::{ChangeVolume, CreateVolume, Done, SetAddress, SetQuota, ShareVolume, VolumeInfo};
use xsan_host::admin::client::Client;
use xsan_host::admin::homes::{SetAck, SetPool};
use xsan_host::admin::trash::DeleteVolume;
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// Make a volume: a thin virtual disk that takes space only for what is written.
    #[command(after_help = "Example: xsan volume create vm1 --size 1TiB")]
    Create {
        /// Its name: letters, digits, `.`, `_`, `-`.
        #[arg(value_parser = name)]
        name: String,
        /// Its size, for example 100GiB.
        #[arg(long, value_parser = size)]
        size: u64,
        /// Its pool; the default pool if left out.
        #[arg(long)]
        pool: Option<String>,
        /// When writes are acknowledged: `replicated` (on several nodes, stable at the next flush) or `persisted` (stable at once).
        #[arg(long, value_parser = ["replicated", "persisted"])]
        ack: Option<String>,
        /// An address that follows the volume from host to host, for NBD clients on the network, for example 10.0.0.50/24.
        #[arg(long, value_name = "ADDR/PREFIX")]
        address: Option<String>,
        /// The interface for it, of that name on every host; by default the one in its subnet.
        #[arg(long, requires = "address")]
        interface: Option<String>,
        /// Several clients may write to it at a time: for a cluster file system in the guests, or an application that sees to it.
        #[arg(long)]
        shared: bool,
        /// Most live data it may have, for example 50GiB: so it cannot take the room of others.
        #[arg(long, value_parser = size)]
        quota: Option<u64>,
        /// What it is held to (`xsan policy`); else what its pool says.
        #[arg(long, value_name = "NAME", value_parser = name)]
        policy: Option<String>,
    },
    /// Make a volume of an image: qcow2, vmdk, vhdx, raw and others.
    #[command(after_help = "Examples:
  xsan volume import debian-12-genericcloud-amd64.qcow2 vm1 --size 20GiB
  xsan volume import /dev/vg0/vm2 vm2 --pool fast
  set -o pipefail; xz -dc disk.raw.xz | xsan volume import - vm3 --size 100GiB

Without `set -o pipefail` a pipe ends well although `xz` has failed. How many bytes came is always told.")]
    Import(image::ImportArgs),
    /// Make an image of a volume or of a snapshot.
    #[command(after_help = "Examples:
  xsan volume export vm1 vm1.qcow2                  the guest is shut down
  xsan volume export vm1@first vm1.qcow2            it runs: a snapshot does not change
  xsan volume export vm1 - | ssh backup 'zstd > vm1.raw.zst'")]
    Export(image::ExportArgs),
    /// List volumes.
    List,
    /// Show one volume.
    #[command(visible_alias = "show")]
    Stat {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Remove the suspect mark from a volume, after its data has been checked or restored.
    ClearSuspect {
        /// Also if a recovery holds newer data of it on the disks, which is then discarded.
        #[arg(long)]
        accept_data_loss: bool,
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Tell which bytes of a volume a loss has hit: too few hosts still have their part of them. The rest is served.
    Lost {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Read all of it, and name exactly the bytes that cannot be read. Its guest may run meanwhile.
        #[arg(long)]
        read: bool,
    },
    /// Copy what can be read of a damaged volume into a new one, and list the ranges that are doubtful. It also works if the volume
    /// cannot be opened. Exit code 3: the copy is complete, but has doubtful ranges.
    #[command(after_help = "Example: xsan volume salvage vm1 vm1-salvaged --output json > vm1-salvage.json")]
    Salvage(super::salvage::SalvageArgs),
    /// Change a volume's size. Clients see the new size when they connect again.
    Resize {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// The new size, for example 200GiB.
        #[arg(long, value_parser = size)]
        size: u64,
        /// Allow a smaller size: what lies beyond it is discarded.
        #[arg(long)]
        shrink: bool,
        /// End its clients' connections, so that they see the new size. Only for clients that connect again (QEMU:
        /// `reconnect-delay`); others lose their disk.
        #[arg(long)]
        reconnect: bool,
    },
    /// Change a volume while its guests go on: its pool, its quota, its policy, and when writes are acknowledged.
    /// At its quota, writes that need more room are refused with ENOSPC. What it has can be overwritten, trimmed and read.
    #[command(
        group = clap::ArgGroup::new("change").required(true).multiple(true).args(["quota", "no_quota", "policy", "no_policy", "pool", "ack"]),
        after_help = "Examples:
  xsan volume set vm1 --quota 50GiB
  xsan volume set vm1 --no-quota
  xsan volume set vm1 --policy gold            see `xsan policy create --help`
  xsan volume set vm1 --pool ec-4-2            its data moves there: see `xsan job list`"
    )]
    Set {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Most live data, for example 50GiB.
        #[arg(long, value_parser = size)]
        quota: Option<u64>,
        /// It may fill again as much as its size says.
        #[arg(long, conflicts_with = "quota")]
        no_quota: bool,
        /// What it is held to.
        #[arg(long, value_name = "NAME", value_parser = name)]
        policy: Option<String>,
        /// It is held to what its pool says.
        #[arg(long, conflicts_with = "policy")]
        no_policy: bool,
        /// Another pool: with other redundancy, or another failure domain (`xsan pool create`). It can go back at any time.
        #[arg(long, value_name = "NAME", value_parser = name, conflicts_with = "policy")]
        pool: Option<String>,
        /// When its writes are acknowledged from now on: `replicated` or `persisted`.
        #[arg(long, value_parser = ["replicated", "persisted"])]
        ack: Option<String>,
    },
    /// Give a volume an address that follows it from host to host, for NBD clients on the network.
    #[command(after_help = "Examples:
  xsan volume set-address vm1 10.0.0.50/24
  xsan volume set-address vm1 --none")]
    SetAddress {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// The address with its prefix; nobody else may have it.
        #[arg(value_name = "ADDR/PREFIX", required_unless_present = "none", conflicts_with = "none")]
        address: Option<String>,
        /// The interface it is put on, of that name on every host; by default the one in its subnet.
        #[arg(long, conflicts_with = "none")]
        interface: Option<String>,
        /// Take its address away; clients there are cut off.
        #[arg(long)]
        none: bool,
    },
    /// Let several clients write to a volume at a time: for a cluster file system in the guests (OCFS2, GFS2), or an application that
    /// sees to it. Any other file system would be destroyed.
    #[command(after_help = "Examples:
  xsan volume set-shared vm1
  xsan volume set-shared vm1 --none")]
    SetShared {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Only one client may write to it again.
        #[arg(long)]
        none: bool,
    },
    /// Give a volume another name.
    Rename {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Its new name.
        #[arg(value_parser = name)]
        new_name: String,
    },
    /// Move a volume to the node that is asked: it is served there from now on. Its clients elsewhere are cut off.
    #[command(after_help = "\
Before a guest migrates to another host, there:
  xsan volume attach vm1 --standby")]
    Attach {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not move it yet: for ten minutes clients may open it here while it is served elsewhere. The first change that one of
        /// them asks for moves it.
        #[arg(long)]
        standby: bool,
    },
    /// Delete a volume. It waits in the trash for a day, or until its pool gets short of room. Asks first.
    #[command(after_help = "Examples:
  xsan volume delete vm1
  xsan volume restore vm1                           it was a mistake
  xsan volume delete vm1 --now                      for good: its room is free at once")]
    Delete {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask.
        #[arg(long, short)]
        yes: bool,
        /// Cut off clients that are connected.
        #[arg(long)]
        force: bool,
        /// Delete its snapshots as well.
        #[arg(long)]
        with_snapshots: bool,
        /// Delete it for good, also if it is in the trash already.
        #[arg(long)]
        now: bool,
    },
    /// Bring a deleted volume back from the trash, with its snapshots.
    #[command(after_help = "Examples:
  xsan volume restore vm1
  xsan volume restore vm1 --as vm1-old              there is another vm1 by now")]
    Restore {
        /// Its name in the trash.
        #[arg(value_parser = name)]
        name: String,
        /// Another name for it.
        #[arg(long = "as", value_parser = name, value_name = "NEW")]
        new_name: Option<String>,
    },
    /// List deleted volumes that can still be had back.
    Trash,
    /// Make a volume that begins with the content of a snapshot. It can be written to at once, and nothing is copied.
    #[command(after_help = "Example:
  xsan snapshot create golden --name v1 && xsan volume clone golden@v1 vm7")]
    Clone {
        /// The snapshot.
        #[arg(value_parser = which, value_name = "VOLUME@SNAPSHOT")]
        which: Which,
        /// The new volume's name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Copy what a clone still reads of the volume that it was made from, so that it needs that no more.
    Flatten {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
    },
}

/// Answers what was done, in words.
async fn set_quota(client: &Client, name: &str, quota_bytes: Option<u64>) -> Result<String, Failure> {
    let _: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/quota"), &SetQuota { quota_bytes }).await?;
    let Some(quota) = quota_bytes else { return Ok("no quota any more".to_owned()) };
    let status = fetch(client).await?;
    let live = status.volumes.iter().find(|volume| volume.name == name).and_then(|volume| volume.live_bytes);
    let more = live.filter(|live| quota < *live).map_or_else(String::new, |live| {
        format!(", and has {} now, so writes that need room are refused", format_bytes(live))
    });
    Ok(format!("it may have {} of live data{more}", format_bytes(quota)))
}

/// The same of its pool.
async fn set_pool(client: &Client, name: &str, pool: String) -> Result<String, Failure> {
    let request = SetPool { pool };
    let _: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/pool"), &request).await?;
    let volume = find(client, name).await?;
    Ok(match volume.pool_move {
        Some(told) => format!("its data moves from {} to {}: see `xsan job list`", told.from.join(", "), volume.pool),
        None => format!("it is in pool {}", volume.pool),
    })
}

pub(super) async fn run(client: &Client, command: VolumeCommand, output: Output) -> Result<(), Failure> {
    match command {
        VolumeCommand::Create { name, size, pool, ack, address, interface, shared, quota: quota_bytes, policy } => {
            let address = address.map(|address| SetAddress { address: Some(address), interface });
            let is_default_pool = pool.is_none() && policy.is_none();
            let request = CreateVolume { name: name.clone(), size, pool, ack, address, shared, quota_bytes, policy };
            let _: Done = client.call(Method::POST, "/v1/volumes", &request).await?;
            let volume = find_and_warn(client, &name).await?;
            if is_default_pool {
                super::outlook::warn_of_one_copy(client, &volume).await?;
            }
            let (size, pool) = (format_bytes(volume.size), &volume.pool);
            let told = format!("volume {name} of {size} created in pool {pool}: {}", volume.uri);
            output::done(output, &volume, &told);
        }
        VolumeCommand::Import(args) => image::import(client, args, output).await?,
        VolumeCommand::Export(args) => image::export(client, args, output).await?,
        VolumeCommand::List => {
            let volumes = fetch(client).await?.volumes;
            match output {
                Output::Json => output::json(&volumes),
                Output::Text => output::volumes(&volumes),
            }
        }
        VolumeCommand::Stat { name } => {
            let volume = find(client, &name).await?;
            match output {
                Output::Json => output::json(&volume),
                Output::Text => output::volume(&volume),
            }
        }
        VolumeCommand::ClearSuspect { name, accept_data_loss } => {
            let path = format!("/v1/volumes/{name}/suspect?accept_data_loss={accept_data_loss}");
            let done: Done = client.call(Method::DELETE, &path, &Done {}).await?;
            output::done(output, &done, &format!("volume {name} is no longer marked as suspect"));
        }
        VolumeCommand::Lost { name, read: false } => lost::tell(client, &name, output).await?,
        VolumeCommand::Lost { name, read: true } => lost::read(client, &name, output).await?,
        VolumeCommand::Salvage(args) => super::salvage::run(client, args, output).await?,
        VolumeCommand::Resize { name, size, shrink, reconnect } => {
            let request = ChangeVolume { size: Some(size), shrink, name: None };
            let done: Done = client.call(Method::PATCH, &format!("/v1/volumes/{name}"), &request).await?;
            if reconnect {
                let _: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/reconnect"), &Done {}).await?;
            }
            let size = find_and_warn(client, &name).await?.size;
            let seen = if reconnect {
                "its clients connect again to see it, idle ones with their next read or write"
            } else {
                "NBD clients see it when they connect again"
            };
            let told = format!(
                "volume {name} has {} now; {seen}\na running guest of libvirt sees it after: xsan virt resize GUEST {name} --size {size}",
                format_bytes(size)
            );
            output::done(output, &done, &told);
        }
        VolumeCommand::Set { name, quota, no_quota, policy, no_policy, pool, ack } => {
            let mut told = Vec::new();
            // First what is refused most often: then nothing has changed.
            if let Some(pool) = pool {
                told.push(set_pool(client, &name, pool).await?);
            }
            if quota.is_some() || no_quota {
                told.push(set_quota(client, &name, quota).await?);
            }
            if policy.is_some() || no_policy {
                told.push(policy::give(client, "volumes", &name, policy).await?);
            }
            if let Some(ack) = ack {
                told.push(format!("its writes are acknowledged when they are {ack}"));
                let _: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/ack"), &SetAck { ack }).await?;
            }
            output::done(output, &Done {}, &format!("volume {name}: {}", told.join("; ")));
        }
        VolumeCommand::SetAddress { name, address, interface, none: _ } => {
            let told = match &address {
                Some(address) => format!("volume {name} is reached at {address}, whichever host serves it"),
                None => format!("volume {name} has no address of its own any more"),
            };
            let request = SetAddress { address, interface };
            let done: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/address"), &request).await?;
            output::done(output, &done, &told);
        }
        VolumeCommand::SetShared { name, none } => {
            let told = match none {
                false => format!("volume {name} is shared: several clients may write to it at a time"),
                true => format!("volume {name} is not shared any more: one client may write to it at a time"),
            };
            let request = ShareVolume { shared: !none };
            let done: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/shared"), &request).await?;
            output::done(output, &done, &told);
        }
        VolumeCommand::Rename { name, new_name } => {
            let request = ChangeVolume { name: Some(new_name.clone()), ..ChangeVolume::default() };
            let done: Done = client.call(Method::PATCH, &format!("/v1/volumes/{name}"), &request).await?;
            output::done(output, &done, &format!("volume {name} is {new_name} now"));
        }
        VolumeCommand::Attach { name, standby: true } => {
            let done: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/standby"), &Done {}).await?;
            output::done(
                output,
                &done,
                &format!("volume {name} may be opened here; it moves here with the first change"),
            );
        }
        VolumeCommand::Attach { name, standby: false } => {
            let done: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/attach"), &Done {}).await?;
            output::done(output, &done, &format!("volume {name} is served here"));
        }
        VolumeCommand::Clone { which, name } => super::snapshot::make_clone(client, &which, name, output).await?,
        VolumeCommand::Flatten { name } => super::snapshot::flatten(client, &name, output).await?,
        VolumeCommand::Delete { name, yes, force, with_snapshots, now } => {
            trash::delete(client, &name, yes, DeleteVolume { force, with_snapshots, now }, output).await?;
        }
        VolumeCommand::Restore { name, new_name } => trash::restore(client, &name, new_name, output).await?,
        VolumeCommand::Trash => trash::list(client, output).await?,
    }
    Ok(())
}

pub(super) async fn find(client: &Client, name: &str) -> Result<VolumeInfo, Failure> {
    named(fetch(client).await?.volumes, name)
}

pub(super) fn named(volumes: Vec<VolumeInfo>, name: &str) -> Result<VolumeInfo, Failure> {
    let found = volumes.into_iter().find(|volume| volume.name == name);
    found.ok_or_else(|| xsan_host::ClusterError::NoVolume(name.to_owned()).into())
}

/// Says so if a volume is larger than its pool could ever hold: that is allowed, and often a slip.
pub(super) async fn find_and_warn(client: &Client, name: &str) -> Result<VolumeInfo, Failure> {
    let status = fetch(client).await?;
    let volume = named(status.volumes, name)?;
    let pool = status.pools.iter().find(|pool| pool.name == volume.pool);
    let room = pool.and_then(|pool| pool.room.usable_bytes);
    if let Some(room) = room.filter(|room| volume.size > *room) {
        let (size, room) = (format_bytes(volume.size), format_bytes(room));
        let fit =
            if super::policy::compresses(client, &volume).await { "fit only if they shrink" } else { "will never fit" };
        let text = format!("warning: {size} {fit}: pool {} holds {room} in all, for all its volumes", volume.pool);
        output::remark(&text);
    }
    Ok(volume)
}

/// A yes to `question`, from the command line or from a person.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), Failure> {
    let next = Some("pass --yes to do it without being asked".to_owned());
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Usage("nobody is here to confirm it".into(), next));
    }
    eprint!("{question} Type yes: ");
    let _ = std::io::stderr().flush();
    let mut line = String::new();
    match std::io::stdin().lock().read_line(&mut line) {
        Ok(_) if line.trim() == "yes" => Ok(()),
        _ => Err(Failure::Usage("not confirmed, nothing was done".into(), next)),
    }
}
