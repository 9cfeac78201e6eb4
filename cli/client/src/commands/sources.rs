//! Volumes that are used while they are copied: `--instant`, and `xsan volume source`.

use super::arguments::name;
use super::{Failure, Output, consent, output, warnings};
use clap::{Args, Subcommand, ValueEnum};
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_api::{GiveUpSource, JobInfo, MoveSource, SourceLocation, VolumeInfo, command};
use xsan_types::format_bytes;
use xsan_virt::image::Format;

#[derive(Debug, Subcommand)]
pub enum SourceCommand {
    /// Name another location of the source, for example a copy of the image on this host.
    ///
    /// Only the size and some samples of an image or NBD export are compared, so make sure that it is unchanged.
    Set(SetArgs),
    /// Make everything zeroes that has not been copied from a lost source. This cannot be undone.
    GiveUp {
        /// Volume name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        accept_data_loss: bool,
    },
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Volume name.
    #[arg(value_parser = name)]
    name: String,
    /// Image, block device or NBD URI.
    #[arg(value_name = "IMAGE-OR-URI", required_unless_present = "from")]
    image: Option<PathBuf>,
    /// Image format. Default: detected from the content.
    #[arg(long, value_enum, requires = "image")]
    format: Option<Format>,
    /// Follow references to other files, such as a backing file.
    #[arg(long, requires = "image")]
    trusted: bool,
    /// Accept the image although it has a snapshot, whose later changes are in another file.
    #[arg(long, requires = "image")]
    ignore_snapshots: bool,
    /// The repository that has the backup: `s3://BUCKET/PREFIX` or a directory.
    #[arg(long, value_name = "PLACE", conflicts_with = "image", value_parser = xsan_backup_client::parse_place)]
    from: Option<xsan_backup_client::Place>,
    /// File with the key of the repository.
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
}

/// A path as the daemon needs it.
pub(super) fn absolute(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path).ok().and_then(|path| path.into_os_string().into_string().ok());
    absolute.ok_or_else(|| Failure::usage(format!("{} is not a valid UTF-8 path", path.display()), ""))
}

/// The argument of an import, if it is an NBD URI.
pub(super) fn nbd_uri(image: &Path) -> Option<&str> {
    image.to_str().filter(|text| text.starts_with("nbd") && text.split('/').next().is_some_and(|it| it.ends_with(':')))
}

pub(super) fn image_location(
    image: &Path,
    format: Option<Format>,
    trusted: bool,
    ignore_snapshots: bool,
) -> Result<SourceLocation, Failure> {
    if let Some(uri) = nbd_uri(image) {
        return Ok(SourceLocation::Nbd { uri: uri.to_owned() });
    }
    if image == Path::new("-") {
        let advice = "save it to a file, or import it without --instant";
        return Err(Failure::usage("standard input cannot be used in place", advice));
    }
    let format = format.and_then(|it| it.to_possible_value()).map(|it| it.get_name().to_owned());
    Ok(SourceLocation::Image { path: absolute(image)?, format, trusted, ignore_snapshots })
}

/// Warns of what it implies that a job still copies a new volume.
pub(super) async fn warn(client: &Client, name: &str, job: &JobInfo) -> Result<VolumeInfo, Failure> {
    let volume = warnings::find_and_warn(client, name).await?;
    if let Some(free) = warnings::free_space_below(client, &volume, volume.size).await {
        let (size, free, pool) = (format_bytes(volume.size), format_bytes(free), &volume.pool);
        output::warning!(
            "the source has up to {size} of data, but pool {pool} has only {free} free; the copy pauses at 5 % free"
        );
    }
    output::remark(&format!(
        "note: until `{}` returns, volume {} needs its source unchanged, and cannot be snapshotted or backed up",
        command!("job wait {}", job.id),
        volume.name
    ));
    Ok(volume)
}

pub(super) async fn run(client: &Client, command: SourceCommand, output: Output) -> Result<(), Failure> {
    match command {
        SourceCommand::Set(SetArgs { name, image, format, trusted, ignore_snapshots, from, key_file }) => {
            let source = match from {
                // The daemon knows which backup it is.
                Some(place) => SourceLocation::Backup {
                    place: place.to_string(),
                    key_file: key_file.as_deref().map(absolute).transpose()?,
                    id: String::new(),
                },
                None => image_location(&image.unwrap_or_default(), format, trusted, ignore_snapshots)?,
            };
            let is_sampled = !matches!(source, SourceLocation::Backup { .. });
            let done = client.move_source(&name, &MoveSource { source }).await?;
            if is_sampled {
                output::warning!(
                    "only its size and some samples were compared; any other difference gets into the volume"
                );
            }
            output::done(output, &done, &format!("volume {name} now reads its source at the new location"));
        }
        SourceCommand::GiveUp { name, mut accept_data_loss } => {
            if let Some(source) = client.volume(&name).await?.source.filter(|_| !accept_data_loss) {
                let left = format_bytes(source.total_bytes.saturating_sub(source.done_bytes));
                let loss = format!("up to {left} of volume {name} was not copied, and would become zeroes");
                let accept = command!("volume source give-up {} --accept-data-loss", name);
                consent::accept_data_loss(
                    &loss,
                    &format!("repair the source or name a copy of it; to accept the loss, run `{accept}`"),
                )?;
                accept_data_loss = true;
            }
            let request = GiveUpSource { accept_data_loss };
            let done = client.give_up_source(&name, &request).await?;
            let text =
                format!("what volume {name} had not copied is now zeroes; it is marked as suspect, so check its data");
            output::done(output, &done, &text);
        }
    }
    Ok(())
}
