//! `xsan volume import` and `xsan volume export`, and what other commands that copy data share with them. The work is done by
//! `xsan_virt::image`.

mod hangup;
mod progress;

pub(super) use self::progress::Progress;
pub(super) use xsan_virt::image::{Disk, of_volume, open, undo};

use super::arguments::{name, size, snapshot_name};
use super::serve::Signals;
use super::{Failure, Output, output, refused, warnings};
use clap::Args;
use std::path::PathBuf;
use xsan_api::VolumeInfo;
use xsan_api::client::Client;
use xsan_types::format_bytes;
use xsan_virt::image::{self, Export, ExportOptions, Format, Import, ImportOptions};

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// Image file or block device, or `-` to read a raw image from standard input.
    image: PathBuf,
    /// Name of the volume to create.
    #[arg(value_parser = name)]
    volume: String,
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
    format: Option<Format>,
    /// Follow references to other files, such as a backing file. Use this only for trusted images: an image can refer
    /// to any file on this host.
    #[arg(long)]
    trusted: bool,
}

/// The settings of a volume that is created for a copy.
#[derive(Clone, Debug, Args)]
pub(super) struct NewVolume {
    /// Pool for the new volume, unless its policy selects one. Default: as for `xsan volume create`.
    #[arg(long)]
    pool: Option<String>,
    /// Storage policy for the new volume, for example one that enables compression. Default: the pool's policy.
    #[arg(long, value_parser = name)]
    policy: Option<String>,
}

impl From<NewVolume> for image::NewVolume {
    fn from(NewVolume { pool, policy }: NewVolume) -> Self {
        Self { pool, policy }
    }
}

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// Volume or snapshot to export.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = volume_or_snapshot)]
    volume: String,
    /// Image file to create, or `-` to write a raw image to standard output.
    file: PathBuf,
    /// Image format. Default: derived from the file name extension.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Overwrite an existing file.
    #[arg(long)]
    force: bool,
    /// Export a volume that is in use. The image may be inconsistent, and file systems and databases in it may be
    /// corrupt.
    #[arg(long)]
    live: bool,
}

fn volume_or_snapshot(text: &str) -> Result<String, String> {
    if text.contains('@') { snapshot_name(text).map(|name| name.to_string()) } else { name(text) }
}

pub(super) async fn import(client: &Client, args: ImportArgs, output: Output) -> Result<(), Failure> {
    let ImportArgs { image, volume, size, new, existing, format, trusted } = args;
    let options = ImportOptions { image, format, trusted, volume, size, new: (!existing).then(|| new.into()) };
    let import = Import::prepare(client, options).await?;
    let volume = import.volume.clone();
    if let Err(error) = unless_interrupted(fill(client, import)).await {
        return Err(error.and(&undo(client, &volume, existing).await));
    }
    let volume = warnings::find_and_warn(client, &volume.name).await?;
    let (size, pool) = (format_bytes(volume.size), &volume.pool);
    let text = format!("image imported into volume {} ({size}, pool {pool}): {}", volume.name, volume.uri);
    output::done(output, &volume, &text);
    Ok(())
}

async fn fill(client: &Client, import: Import) -> Result<(), Failure> {
    let (is_pipe, data) = (import.data_bytes().is_none(), import.data_bytes().unwrap_or(0));
    if let Some(free) = too_little_room(client, &import.volume, data).await {
        let (data, free, pool) = (format_bytes(data), format_bytes(free), &import.volume.pool);
        let text = format!("the image contains up to {data} of data, but pool {pool} has only {free} free");
        warn_of_full_pool(client, &import.volume, &text).await;
    }
    let progress = Progress::new(data);
    progress.during(import.copy(|bytes| progress.add(bytes))).await?;
    if is_pipe {
        // This is the only sign that the previous command in the pipeline has failed.
        output::remark(&format!("read {} bytes from standard input", progress.done()));
    }
    Ok(())
}

pub(super) async fn export(client: &Client, args: ExportArgs, output: Output) -> Result<(), Failure> {
    let ExportArgs { volume, file, format, force, live } = args;
    let export = Export::prepare(client, ExportOptions { volume, file, format, force, live }).await?;
    let progress = Progress::new(export.data_bytes());
    let copying = async { Ok(export.copy(client, |bytes| progress.add(bytes)).await?) };
    let made = unless_interrupted(progress.during(copying)).await?;
    let (volume, size) = (&made.volume, format_bytes(made.size));
    match (made.stored_bytes.map(format_bytes), output) {
        (Some(stored), _) => {
            let text = format!("{volume} exported to {}: {size}, {stored} on disk", made.file.display());
            output::done(output, &made, &text);
        }
        // Standard output has the image.
        (None, Output::Json) => output::remark(&serde_json::to_string(&made).unwrap_or_default()),
        (None, Output::Text) => output::remark(&format!("{volume} exported: {size}")),
    }
    Ok(())
}

/// Creates a volume to copy data into. `if_taken` is the advice if the name is in use.
pub(super) async fn make(
    client: &Client,
    name: &str,
    size: u64,
    new: NewVolume,
    if_taken: &str,
) -> Result<VolumeInfo, Failure> {
    Ok(image::create(client, name, size, new.into(), if_taken).await?)
}

/// The free space of a volume's pool, if it is known to be less than `data` bytes.
pub(super) async fn too_little_room(client: &Client, volume: &VolumeInfo, data: u64) -> Option<u64> {
    client.status().await.ok()?.pool(&volume.pool).ok()?.room.free_bytes.filter(|free| *free < data)
}

/// Warns that a copy may fill the pool. `lack` states the data size and the free space.
pub(super) async fn warn_of_full_pool(client: &Client, volume: &VolumeInfo, lack: &str) {
    let hope = if warnings::compresses(client, volume).await { "; it fits only if it compresses well" } else { "" };
    output::remark(&format!("warning: {lack}{hope}; if the pool fills up, none of its guests can write"));
}

/// Runs `work` until a signal arrives. It is then dropped, so that the caller can clean up.
pub(super) async fn unless_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = Signals::new()?;
    tokio::select! {
        biased;
        () = signals.wait() => Err(refused("closed", "interrupted".into(), "")),
        () = hangup::wait() => Err(refused("closed", "interrupted: the terminal was closed".into(), "")),
        done = work => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_named_behind_its_volume() {
        for good in ["vm1", "vm1@monday"] {
            assert_eq!(volume_or_snapshot(good), Ok(good.to_owned()));
        }
        for wrong in ["", "@monday", "vm1@", "a/b@monday"] {
            assert!(volume_or_snapshot(wrong).is_err(), "{wrong:?}");
        }
    }
}
