//! `xsan volume export`.

use super::copy::{Disk, Fault, copy};
use super::format::Format;
use super::qemu::{self, Served};
use super::source::Source;
use super::target::Target;
use super::{look_at, of_image, of_volume, open, unless_interrupted};
use crate::commands::snapshot::which;
use crate::commands::{Failure, Output, arguments, output, refused, volume};
use clap::Args;
use serde::Serialize;
use std::fs::{File, Permissions};
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempPath;
use xsan_gateway::client::ClientError;
use xsan_host::admin::api::VolumeInfo;
use xsan_host::admin::client::Client;
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub(in crate::commands) struct ExportArgs {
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

/// What was made.
#[derive(Serialize)]
struct Exported<'a> {
    volume: &'a str,
    file: &'a Path,
    format: String,
    /// Bytes of the disk.
    size: u64,
    /// Bytes that the file takes; `None`: it went to a pipe.
    stored_bytes: Option<u64>,
}

fn volume_or_snapshot(text: &str) -> Result<String, String> {
    if text.contains('@') { which(text).map(|which| which.to_string()) } else { arguments::name(text) }
}

pub(in crate::commands) async fn export(client: &Client, args: ExportArgs, output: Output) -> Result<(), Failure> {
    let is_pipe = args.file == Path::new("-");
    let format = format(&args, is_pipe)?;
    let (name, is_snapshot) = args.volume.split_once('@').map_or((&*args.volume, false), |(name, _)| (name, true));
    // Nobody changes a snapshot, or nobody minds.
    let is_settled = is_snapshot || args.live;
    let (volume, is_used) =
        if is_settled { (volume::find(client, name).await?, false) } else { look_at(client, name).await? };
    if is_used {
        return Err(torn(format!("volume {name} is in use and could change during the export"), &args));
    }
    let disk = open(&volume, &args.volume).await?;
    let size = disk.size();
    let before = volume::find(client, name).await?;
    let copied = unless_interrupted(async {
        let part = if is_pipe { None } else { Some(Part::new(&args)?) };
        copy_to(part.as_ref(), disk, format, &args).await?;
        let after = volume::find(client, name).await?;
        if !is_settled && writes(&before) != writes(&after) {
            return Err(torn(format!("a client wrote to volume {name} during the export"), &args));
        }
        part.map(|part| part.finish(&args)).transpose()
    });
    let stored_bytes = copied.await?;
    tell(&Exported { volume: &args.volume, file: &args.file, format: format.name(), size, stored_bytes }, output);
    Ok(())
}

fn format(args: &ExportArgs, is_pipe: bool) -> Result<Format, Failure> {
    let usage = |text: &str, next: &str| Err(Failure::Usage(text.into(), Some(next.into())));
    match args.format.or_else(|| Format::named(&args.file)) {
        None | Some(Format::Raw) if is_pipe && std::io::stdout().is_terminal() => {
            usage("refusing to write a disk image to a terminal", "specify a file, or redirect standard output")
        }
        None | Some(Format::Raw) if is_pipe => Ok(Format::Raw),
        Some(_) if is_pipe => usage("only raw images can be written to standard output", "specify a file"),
        Some(format) => Ok(format),
        None => usage(
            "cannot derive the image format from the file name",
            "specify it, for example --format qcow2 or --format raw",
        ),
    }
}

fn torn(text: String, args: &ExportArgs) -> Failure {
    let (name, file) = (&args.volume, xsan_env::quote::shell(&args.file));
    let next = format!(
        "shut down the guest, or export a snapshot: `xsan snapshot create {name} --name now && xsan volume export {name}@now {file}`"
    );
    refused("unavailable", text, &next)
}

/// What guests have written, if that is known.
fn writes(volume: &VolumeInfo) -> Option<u64> {
    volume.engine.as_ref().map(|engine| engine.writes)
}

async fn copy_to(part: Option<&Part>, mut disk: Disk, format: Format, args: &ExportArgs) -> Result<(), Failure> {
    let source = |error| of_volume(&args.volume, &error);
    let failed = |error| of_image(&args.file, &ClientError::Io(error));
    let size = disk.size();
    let ranges = super::source::mapped(&mut disk).await.map_err(source)?;
    let (target, served) = match part {
        None => {
            let stdout = std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
            (Target::Stream(File::from(stdout), size), None)
        }
        Some(part) if format == Format::Raw => {
            part.file.set_len(size).map_err(failed)?;
            (Target::File(part.file.try_clone().map_err(failed)?), None)
        }
        Some(part) => {
            qemu::create(&part.path, format, size).await?;
            let (served, image) = Served::start(&part.path, format, true).await?;
            (Target::Disk(image), Some(served))
        }
    };
    copy(Source::Disk(disk), ranges, target).await.map_err(|fault| match fault {
        Fault::Source(error) => source(error),
        Fault::Target(error) => of_image(&args.file, &error),
    })?;
    match served {
        Some(served) => served.end().await,
        None => Ok(()),
    }
}

/// An image that is not whole yet, beside the place where it belongs. Unless it gets there it is removed.
struct Part {
    file: File,
    path: TempPath,
}

impl Part {
    fn new(args: &ExportArgs) -> Result<Self, Failure> {
        let file = &args.file;
        let shown = file.display();
        let found = file.symlink_metadata();
        match &found {
            Ok(_) if !args.force => {
                return Err(refused("exists", format!("{shown} already exists"), "pass --force to overwrite it"));
            }
            Ok(found) if !found.is_file() => {
                let next = format!("xsan volume export {} - > {}", args.volume, xsan_env::quote::shell(file));
                return Err(Failure::Usage(format!("{shown} is not a regular file"), Some(next)));
            }
            _ => {}
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let mut part = tempfile::Builder::new();
        // The disk of a guest is nobody else's business, unless the file that was there says otherwise.
        let mode = found.map_or(0o600, |found| found.mode() & 0o777 | 0o600);
        part.suffix(".part").permissions(Permissions::from_mode(mode));
        let made = part.prefix(&format!("{name}.")).tempfile_in(folder(file));
        let (file, path) = made.map_err(|error| of_image(file, &ClientError::Io(error)))?.into_parts();
        Ok(Self { file, path })
    }

    /// Puts it in its place for good; answers what it takes.
    fn finish(self, args: &ExportArgs) -> Result<u64, Failure> {
        let failed = |error| of_image(&args.file, &ClientError::Io(error));
        self.file.sync_all().map_err(failed)?;
        let path = self.path;
        let placed = if args.force { path.persist(&args.file) } else { path.persist_noclobber(&args.file) };
        placed.map_err(|error| failed(error.error))?;
        File::open(folder(&args.file)).and_then(|folder| folder.sync_all()).map_err(failed)?;
        Ok(self.file.metadata().map_err(failed)?.blocks() * 512)
    }
}

fn folder(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn tell(made: &Exported<'_>, output: Output) {
    let size = format_bytes(made.size);
    let Some(stored) = made.stored_bytes else {
        // The image itself has gone to stdout.
        return output::remark(&match output {
            Output::Json => serde_json::to_string(made).unwrap_or_default(),
            Output::Text => format!("{} exported: {size}", made.volume),
        });
    };
    let told = format!("{} exported to {}: {size}, {} on disk", made.volume, made.file.display(), format_bytes(stored));
    output::done(output, made, &told);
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
