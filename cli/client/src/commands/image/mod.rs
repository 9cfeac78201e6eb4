//! `xsan volume import` and `xsan volume export`, and what other commands that copy data share with them. The work is done by
//! `xsan_virt::image`.

mod hangup;
mod progress;

pub(super) use self::progress::Progress;
pub(super) use xsan_virt::image::{Disk, of_volume, open};

use super::arguments::{count, name, name_or_snapshot, size};
use super::{Failure, Output, output, refused, sources, warnings};
use crate::signals::Signals;
use clap::Args;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use xsan_api::client::Client;
use xsan_api::{CreateImport, Done, VolumeInfo};
use xsan_types::format_bytes;
use xsan_virt::image::{self, Event, Export, ExportOptions, Format, Import, ImportOptions};

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Image, block device, OVA or OVF file, or `-` for standard input. It may be compressed with gzip, xz, zstd, bzip2 or lz4.
    /// With --instant, it may be an NBD URI.
    image: PathBuf,
    /// Name of the volume to create. Further disks of an appliance go to VOLUME-disk2, VOLUME-disk3 and so on.
    #[arg(value_parser = name)]
    volume: String,
    /// Volume size, for example 100GiB. Default: the size of the image. Required for an uncompressed raw image from a pipe.
    #[arg(long, value_parser = size)]
    size: Option<u64>,
    #[command(flatten)]
    new: NewVolume,
    /// Import into an existing, empty volume, for example one created with a quota or a service address. A volume that an interrupted import has left incomplete is emptied first.
    #[arg(long, conflicts_with_all = ["size", "pool", "policy"])]
    existing: bool,
    /// Make the volume usable at once. The daemon reads the source in place until a job has copied it.
    #[arg(long, conflicts_with_all = ["existing", "disk", "skip_checksums", "temp_dir"])]
    instant: bool,
    /// Image format. Default: detected from the content.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Follow references to other files, such as a backing file. Use this only for trusted images: an image can refer
    /// to any file on this host.
    #[arg(long)]
    trusted: bool,
    /// Import only this disk of an appliance. The first disk is 1.
    #[arg(long, value_name = "NUMBER", value_parser = count::<usize>)]
    disk: Option<usize>,
    /// Do not verify the checksums in the manifest of an appliance.
    #[arg(long)]
    skip_checksums: bool,
    /// Import the image although it has or may have a snapshot, whose later changes are in another file.
    #[arg(long)]
    ignore_snapshots: bool,
    /// Directory for a temporary copy, which a compressed or piped image needs unless it is raw. Default: $TMPDIR or /var/tmp.
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

/// The settings of a volume that is created for a copy.
#[derive(Clone, Debug, Args)]
pub(super) struct NewVolume {
    /// Pool for the new volume, unless its policy selects one. Default: as for `xsan volume create`.
    #[arg(long)]
    pub(super) pool: Option<String>,
    /// Storage policy for the new volume, for example one that enables compression. Default: the pool's policy.
    #[arg(long, value_parser = name)]
    pub(super) policy: Option<String>,
}

impl From<NewVolume> for image::NewVolume {
    fn from(NewVolume { pool, policy }: NewVolume) -> Self {
        Self { pool, policy }
    }
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Volume or snapshot to export.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = name_or_snapshot)]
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
    /// Permit exporting an encrypted volume. An image is never encrypted.
    #[arg(long)]
    allow_plain: bool,
}

/// The first volume of an import, and those for the further disks of an appliance.
#[derive(Serialize)]
struct Imported<'a> {
    #[serde(flatten)]
    first: &'a VolumeInfo,
    other_volumes: &'a [VolumeInfo],
}

pub(super) async fn import(client: &Client, args: ImportArgs, output: Output) -> Result<(), Failure> {
    let ImportArgs {
        image, volume, size, new, format, trusted, disk, skip_checksums, ignore_snapshots, temp_dir, ..
    } = args;
    if args.instant {
        let (source, NewVolume { pool, policy }) =
            (sources::image_location(&image, format, trusted, ignore_snapshots)?, new);
        let request = CreateImport {
            name: volume,
            source,
            size,
            pool,
            policy,
            encrypt: false,
            allow_plain: false,
            incomplete: None,
        };
        let volume = sources::warn(client, &request.name, &client.import_volume(&request).await?).await?;
        let text =
            format!("volume {} is ready, and is being copied from {}: {}", volume.name, request.source, volume.uri);
        output::done(output, &volume, &text);
        return Ok(());
    }
    if sources::nbd_uri(&image).is_some() && !image.exists() {
        return Err(Failure::usage("an NBD export can only be imported in place", "pass --instant"));
    }
    let new = (!args.existing).then(|| new.into());
    let options =
        ImportOptions { image, format, trusted, volume, size, new, disk, skip_checksums, ignore_snapshots, temp_dir };
    let progress = Arc::new(Progress::new(0));
    let shown = Arc::clone(&progress);
    let observer = move |event| match event {
        Event::Note(text) => xsan_bench_client::progress::note(&text),
        Event::Progress { done, total } => shown.set(done, total),
    };
    let mut import = Import::new(client, options, Arc::new(observer));
    let running = async { Ok(import.run().await?) };
    let names = match unless_interrupted(progress.during(running)).await {
        Ok(names) => names,
        Err(error) => return Err(import.undo().await.iter().fold(error, |error, outcome| error.and(outcome))),
    };
    let (mut volumes, mut lines) = (Vec::new(), Vec::new());
    for name in names {
        let volume = warnings::find_and_warn(client, &name).await?;
        let (size, pool) = (format_bytes(volume.size), &volume.pool);
        lines.push(format!("image imported into volume {name} ({size}, pool {pool}): {}", volume.uri));
        volumes.push(volume);
    }
    if let [first, other_volumes @ ..] = &volumes[..] {
        output::done(output, &Imported { first, other_volumes }, &lines.join("\n"));
    }
    Ok(())
}

/// `xsan volume accept`.
pub(super) async fn accept(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let volume = client.volume(name).await?;
    image::accept(client, &volume).await?;
    let text = match volume.incomplete {
        Some(_) => format!("volume {name} is served as it is; ranges that were not written read as zeroes"),
        None => format!("volume {name} is not marked as incomplete"),
    };
    output::done(output, &Done {}, &text);
    Ok(())
}

pub(super) async fn export(client: &Client, args: ExportArgs, output: Output) -> Result<(), Failure> {
    let ExportArgs { volume, file, format, force, live, allow_plain } = args;
    let export = Export::prepare(client, ExportOptions { volume, file, format, force, live, allow_plain }).await?;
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
