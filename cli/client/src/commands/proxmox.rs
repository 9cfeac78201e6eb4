//! `xsan proxmox …`: the commands of the storage plugin for Proxmox VE. The work is done by `xsan_proxmox`.

use super::{Failure, Output, output};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::path::PathBuf;
use xsan_api::client::Client;
use xsan_env::os::OsRuntime;
use xsan_proxmox::{Disk, Installation, Storage};

#[derive(Debug, Args)]
pub struct ProxmoxArgs {
    /// Prefix of the storage's volumes.
    #[arg(long)]
    prefix: String,
    /// ID of the storage.
    #[arg(long)]
    storage: String,
    /// Proxmox's cluster file system.
    #[arg(long)]
    config_dir: PathBuf,
    /// Pool for new disks.
    #[arg(long)]
    pool: Option<String>,
    /// Proxmox has the disk's guest on this host. Its clients on hosts that do not respond are fenced.
    #[arg(long)]
    local_guest: bool,
    /// It is not known which host has the disk's guest. Without either flag it is on another host, and may migrate here.
    #[arg(long, conflicts_with = "local_guest")]
    unknown_guest: bool,
    #[command(subcommand)]
    operation: Operation,
}

fn disk(text: &str) -> Result<Disk, String> {
    text.parse().map_err(|error: xsan_api::ApiError| error.message)
}

#[derive(Debug, Args)]
struct DiskName {
    #[arg(value_parser = disk)]
    disk: Disk,
}

/// A disk, or one of its snapshots.
#[derive(Debug, Args)]
struct Target {
    #[arg(value_parser = disk)]
    disk: Disk,
    #[arg(long)]
    snapshot: Option<String>,
}

#[derive(Debug, Args)]
struct Snapshot {
    #[arg(value_parser = disk)]
    disk: Disk,
    #[arg(long)]
    snapshot: String,
}

/// The guest of a new disk, and its name unless that is chosen automatically.
#[derive(Debug, Args)]
struct NewDisk {
    #[arg(long)]
    guest: u32,
    #[arg(long, value_parser = disk)]
    name: Option<Disk>,
}

#[derive(Debug, Subcommand)]
enum Operation {
    /// Check the options.
    Check,
    /// Check a new storage, and give it an owner ID.
    Add {
        /// Owner ID of a former storage, whose disks it takes over.
        #[arg(long)]
        owner: Option<String>,
    },
    /// Show the space, and unmap the unused devices of guests that are on other hosts.
    Status {
        #[arg(long, value_delimiter = ',')]
        remote_guests: Vec<u32>,
    },
    /// List the disks.
    List,
    /// Show a disk.
    Show(DiskName),
    /// Create a disk.
    Create {
        #[command(flatten)]
        new: NewDisk,
        #[arg(long)]
        bytes: u64,
    },
    /// Clone a template or a snapshot.
    Clone {
        #[command(flatten)]
        source: Target,
        #[arg(long)]
        guest: u32,
    },
    /// Delete a disk with its snapshots.
    Delete(DiskName),
    /// Give a disk to another guest.
    Rename {
        #[arg(value_parser = disk)]
        disk: Disk,
        #[command(flatten)]
        new: NewDisk,
    },
    /// Turn a disk into a template.
    Template(DiskName),
    /// Grow a disk.
    Resize {
        #[arg(value_parser = disk)]
        disk: Disk,
        #[arg(long)]
        bytes: u64,
        /// QMP socket of its running guest.
        #[arg(long)]
        monitor: Option<PathBuf>,
    },
    /// Create a snapshot.
    Snapshot(Snapshot),
    /// Roll a disk back.
    Rollback(Snapshot),
    /// Delete a snapshot.
    DeleteSnapshot(Snapshot),
    /// Let clients of this host open a disk.
    Activate(Target),
    /// Print the path of a disk's device.
    Path(Target),
    /// Map a disk.
    Map(Target),
    /// Unmap a disk, and end the permission to migrate it here.
    Unmap(Target),
    /// Print the options of QEMU's -blockdev.
    QemuOptions(Target),
}

/// The result is JSON in both output formats, because only the plugin reads it.
pub async fn run(client: Client, args: ProxmoxArgs) -> Result<(), Failure> {
    let ProxmoxArgs { prefix, storage, config_dir, pool, local_guest, unknown_guest, operation } = args;
    let installation = Installation { dir: config_dir, storage };
    let (is_guest_local, is_guest_remote) = (local_guest, !local_guest && !unknown_guest);
    // Confirming the metadata takes seconds without quorum, and the status reports that itself.
    let is_status = matches!(operation, Operation::Status { .. });
    let client = if is_status { client } else { client.on_stale_response(crate::stale::note) };
    let dir = super::mapping::node_directory(&client)?;
    let storage =
        Storage { env: OsRuntime::current(), client, dir, prefix, pool, is_guest_local, is_guest_remote, installation };
    let (named, done) = (|disk: Disk| json!({ "name": disk.to_string() }), |()| json!({}));
    let result: Value = match operation {
        Operation::Check => done(storage.check().await?),
        Operation::Add { owner } => done(storage.add(owner).await?),
        Operation::Status { remote_guests } => json!(storage.status(&remote_guests).await?),
        Operation::List => json!(storage.list().await?),
        Operation::Show(DiskName { disk }) => json!(storage.image(&disk).await?),
        Operation::Create { new, bytes } => named(storage.create(new.guest, new.name, bytes).await?),
        Operation::Clone { source, guest } => {
            named(storage.clone_disk(&source.disk, source.snapshot.as_deref(), guest).await?)
        }
        Operation::Delete(DiskName { disk }) => done(storage.delete(&disk).await?),
        Operation::Rename { disk, new } => named(storage.rename(&disk, new.guest, new.name).await?),
        Operation::Template(DiskName { disk }) => named(storage.make_template(&disk).await?),
        Operation::Resize { disk, bytes, monitor } => done(storage.resize(&disk, bytes, monitor.as_deref()).await?),
        Operation::Snapshot(it) => done(storage.snapshot(&it.disk, &it.snapshot).await?),
        Operation::Rollback(it) => done(storage.roll_back(&it.disk, &it.snapshot).await?),
        Operation::DeleteSnapshot(it) => done(storage.delete_snapshot(&it.disk, &it.snapshot).await?),
        Operation::Activate(it) => json!(storage.activate(&it.disk, it.snapshot.as_deref()).await?),
        Operation::Path(it) => json!({ "path": storage.path(&it.disk, it.snapshot.as_deref())? }),
        Operation::Map(it) => json!({ "path": storage.map(&it.disk, it.snapshot.as_deref()).await? }),
        Operation::Unmap(it) => done(storage.deactivate(&it.disk, it.snapshot.as_deref()).await?),
        Operation::QemuOptions(it) => storage.qemu_options(&it.disk, it.snapshot.as_deref()).await?,
    };
    output::show(Output::Json, &result, || {});
    Ok(())
}
