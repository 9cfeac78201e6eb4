//! `xsan volume import`.

use super::copy::{Disk, Fault, copy};
use super::format::Format;
use super::opened::Image;
use super::source::{Source, mapped};
use super::target::Target;
use super::{look_at, of_image, of_volume, open, unless_interrupted};
use crate::commands::arguments::{name, size};
use crate::commands::{Failure, Output, fetch, output, policy, refused, volume};
use clap::Args;
use hyper::Method;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use xsan_env::os;
use xsan_gateway::nbd::proto::command;
use xsan_host::admin::api::{CreateVolume, Done, VolumeInfo};
use xsan_host::admin::client::{Client, ClientError};
use xsan_host::admin::trash::DeleteVolume;
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub(in crate::commands) struct ImportArgs {
    /// Image file or block device, or `-` to read a raw image from standard input.
    pub(super) image: PathBuf,
    /// Name of the volume to create.
    #[arg(value_parser = name)]
    pub(super) volume: String,
    /// Volume size, for example 100GiB. Default: the size of the image. Required if the image comes from a pipe.
    #[arg(long, value_parser = size)]
    size: Option<u64>,
    #[command(flatten)]
    new: NewVolume,
    /// Import into an existing, empty volume, for example one created with a quota or a service address.
    #[arg(long, conflicts_with_all = ["size", "pool", "policy"])]
    existing: bool,
    /// Image format. Default: detected from the content.
    #[arg(long, value_enum)]
    pub(super) format: Option<Format>,
    /// Follow references to other files, such as a backing file. Use this only for trusted images: an image can refer
    /// to any file on this host.
    #[arg(long)]
    pub(super) trusted: bool,
}

/// What is said of a volume that is made to be filled.
#[derive(Clone, Debug, Args)]
pub(in crate::commands) struct NewVolume {
    /// Pool for the new volume, unless its policy selects one. Default: as for `xsan volume create`.
    #[arg(long)]
    pool: Option<String>,
    /// Storage policy for the new volume, for example one that enables compression. Default: the pool's policy.
    #[arg(long, value_parser = name)]
    policy: Option<String>,
}

/// If somebody else writes to the volume by now, that is not waited for.
const UNDONE_WITHIN: Duration = Duration::from_secs(20);

pub(in crate::commands) async fn import(client: &Client, args: ImportArgs, output: Output) -> Result<(), Failure> {
    let image = Image::open(&args).await?;
    let (volume, disk) = match args.existing {
        true => take(client, &args, &image).await?,
        false => (create(client, &args, &image).await?, None),
    };
    if let Err(error) = unless_interrupted(fill(client, &args, &volume, disk, image)).await {
        return Err(error.and(&undo(client, &volume, args.existing).await));
    }
    let volume = volume::find_and_warn(client, &args.volume).await?;
    let (size, pool) = (format_bytes(volume.size), &volume.pool);
    let told = format!("image imported into volume {} ({size}, pool {pool}): {}", volume.name, volume.uri);
    output::done(output, &volume, &told);
    Ok(())
}

async fn create(client: &Client, args: &ImportArgs, image: &Image) -> Result<VolumeInfo, Failure> {
    let size = match (args.size, image.size) {
        (Some(asked), Some(size)) if asked < size => {
            let text = format!("the image ({}) is larger than --size ({})", format_bytes(size), format_bytes(asked));
            return Err(Failure::Usage(text, Some("omit --size, or specify a larger size".into())));
        }
        (Some(asked), _) => asked,
        (None, Some(size)) => size,
        (None, None) => {
            return Err(Failure::Usage(
                "the size of an image from a pipe is unknown".into(),
                Some("specify it, for example --size 100GiB".into()),
            ));
        }
    };
    let if_taken = "choose another name, or pass --existing to import into that volume if it is empty";
    make(client, &args.volume, size, args.new.clone(), if_taken).await
}

/// Makes a volume that is to be filled. `if_taken`: what to do when there is one of that name.
pub(in crate::commands) async fn make(
    client: &Client,
    name: &str,
    size: u64,
    NewVolume { pool, policy }: NewVolume,
    if_taken: &str,
) -> Result<VolumeInfo, Failure> {
    let request = CreateVolume {
        name: name.to_owned(),
        size,
        pool,
        ack: None,
        address: None,
        shared: false,
        quota_bytes: None,
        policy,
    };
    let made: Result<Done, _> = client.call(Method::POST, "/v1/volumes", &request).await;
    match made {
        Err(ClientError::Refused(error)) if error.kind == "exists" => Err(refused("exists", error.message, if_taken)),
        made => {
            made?;
            volume::find(client, name).await
        }
    }
}

/// A volume that is there, if the image fits and nobody has anything in it. Nobody else can write to it while this
/// connection lasts.
async fn take(client: &Client, args: &ImportArgs, image: &Image) -> Result<(VolumeInfo, Option<Disk>), Failure> {
    let (volume, is_used) = look_at(client, &args.volume).await?;
    let name = &volume.name;
    if is_used {
        let next = format!("detach it from its guest first: `xsan virt detach GUEST {name}`");
        return Err(refused("invalid", format!("volume {name} is in use"), &next));
    }
    if let Some(size) = image.size.filter(|size| *size > volume.size) {
        let text =
            format!("the image ({}) is larger than volume {name} ({})", format_bytes(size), format_bytes(volume.size));
        return Err(refused("invalid", text, &format!("xsan volume resize {name} --size {size}")));
    }
    let mut disk = open(&volume, name).await?;
    let failed = |error| of_volume(name, &error);
    // Less than a block is trimmed: that changes nothing, and makes this the one client that may.
    disk.command(command::TRIM, 0, 1, 0).await.map_err(failed)?;
    match mapped(&mut disk).await.map_err(failed)?.is_empty() {
        true => Ok((volume, Some(disk))),
        false => Err(refused("invalid", format!("volume {name} is not empty"), "import the image as a new volume")),
    }
}

/// The free room of a volume's pool, if that is known and less than so much data needs.
pub(in crate::commands) async fn too_little_room(client: &Client, volume: &VolumeInfo, data: u64) -> Option<u64> {
    let pools = fetch(client).await.map(|status| status.pools).unwrap_or_default();
    let pool = pools.iter().find(|pool| pool.name == volume.pool)?;
    pool.room.free_bytes.filter(|free| *free < data)
}

/// Guests of a full pool cannot write any more.
async fn warn_of_little_room(client: &Client, volume: &VolumeInfo, ranges: &[Range<u64>]) {
    let data: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    if let Some(free) = too_little_room(client, volume, data).await {
        let (data, free, pool) = (format_bytes(data), format_bytes(free), &volume.pool);
        let text = format!("the image contains up to {data} of data, but pool {pool} has only {free} free");
        warn_of_full_pool(client, volume, &text).await;
    }
}

/// `lack` says how much room there is for how much data.
pub(in crate::commands) async fn warn_of_full_pool(client: &Client, volume: &VolumeInfo, lack: &str) {
    let hope = if policy::compresses(client, volume).await { "; it fits only if it compresses well" } else { "" };
    output::remark(&format!("warning: {lack}{hope}; if the pool fills up, none of its guests can write"));
}

async fn fill(
    client: &Client,
    args: &ImportArgs,
    volume: &VolumeInfo,
    disk: Option<Disk>,
    mut image: Image,
) -> Result<(), Failure> {
    let is_pipe = image.size.is_none();
    let ranges = image.source.data().await.map_err(|error| of_image(&args.image, &error))?;
    warn_of_little_room(client, volume, &ranges).await;
    let disk = match disk {
        Some(disk) => disk,
        None => open(volume, &volume.name).await?,
    };
    let source = match image.source {
        Source::Stream(stream, _) => Source::Stream(stream, volume.size),
        source => source,
    };
    let bytes = copy(source, ranges, Target::Disk(disk)).await.map_err(|fault| match fault {
        Fault::Source(error) => of_image(&args.image, &error),
        Fault::Target(error) => of_volume(&volume.name, &error),
    })?;
    if is_pipe {
        // If the program before it has failed, nobody else can notice.
        output::remark(&format!("read {bytes} bytes from standard input"));
    }
    Ok(())
}

/// Leaves things as they were; tells how they are.
pub(in crate::commands) async fn undo(client: &Client, volume: &VolumeInfo, existing: bool) -> String {
    let name = &volume.name;
    let undoing = async { if existing { empty(volume).await } else { delete(client, name).await } };
    match (os::OsRuntime::current().timeout(UNDONE_WITHIN, undoing).await, existing) {
        (Some(Ok(())), false) => format!("volume {name} was deleted"),
        (Some(Ok(())), true) => format!("volume {name} was emptied again"),
        _ => format!("volume {name} is incomplete; delete it with `xsan volume delete {name} --yes --force --now`"),
    }
}

async fn delete(client: &Client, name: &str) -> Result<(), Failure> {
    let request = DeleteVolume { force: true, with_snapshots: false, now: true };
    let _: Done = client.call(Method::DELETE, &format!("/v1/volumes/{name}"), &request).await?;
    Ok(())
}

async fn empty(volume: &VolumeInfo) -> Result<(), Failure> {
    let mut disk: Disk = open(volume, &volume.name).await?;
    let emptied = disk.command(command::WRITE_ZEROES, 0, disk.size(), 0).await;
    emptied.map_err(|error| of_volume(&volume.name, &error))
}
