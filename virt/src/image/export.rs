//! Exports a volume or a snapshot to an image.

use super::copy::{bytes_in, copy};
use super::format::Format;
use super::qemu::{self, Served};
use super::source::Source;
use super::target::Target;
use super::volume::{check_key, of_volume, open, settled};
use super::{of_file, of_image};
use crate::{Error, error};
use futures::TryFutureExt;
use rustix::fs::OFlags;
use serde::Serialize;
use std::fs::{File, Permissions};
use std::io::{IsTerminal, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempPath;
use xsan_api::client::Client;
use xsan_api::{VolumeInfo, command};
use xsan_gateway::gate::READ_ONLY_SUFFIX;
use xsan_types::ErrorKind::{Exists, Invalid, Unavailable};

/// What to export, and where to.
#[derive(Debug)]
pub struct ExportOptions {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// The image to create, or `-` for standard output.
    pub file: PathBuf,
    /// `None`: derived from the file name.
    pub format: Option<Format>,
    /// Whether to overwrite an existing file.
    pub force: bool,
    /// Whether to export a volume that is in use.
    pub live: bool,
    /// Whether to export an encrypted volume.
    pub allow_plain: bool,
}

/// The result of an export.
#[derive(Debug, Serialize)]
pub struct Exported {
    /// The volume or snapshot.
    pub volume: String,
    /// The image.
    pub file: PathBuf,
    /// Its format, as QEMU calls it.
    pub format: String,
    /// The size of the disk in bytes.
    pub size: u64,
    /// The space that the file takes. `None`: it was written to standard output.
    pub stored_bytes: Option<u64>,
}

/// An export whose volume is open.
pub struct Export {
    options: ExportOptions,
    format: Format,
    source: Source,
    size: u64,
    ranges: Vec<Range<u64>>,
    /// The volume at the start, if it must not change during the export.
    before: Option<VolumeInfo>,
}

impl Export {
    /// Opens the volume, and finds its data.
    pub async fn prepare(client: &Client, options: ExportOptions) -> Result<Self, Error> {
        let format = format(&options)?;
        let name = options.volume.split('@').next().unwrap_or_default();
        let must_be_idle = name == options.volume && !options.live;
        let volume = if must_be_idle { settled(client, name).await? } else { client.volume(name).await? };
        if name == options.volume {
            volume.check_complete()?;
        }
        if must_be_idle && volume.clients > 0 {
            return Err(torn(format!("volume {name} is in use and could change during the export"), &options));
        }
        if must_be_idle {
            volume.refuse_disconnected()?;
        }
        check_key(client, &volume).await?;
        if volume.encryption.is_on() && !options.allow_plain {
            let text = format!("volume {name} is encrypted, but its image would not be");
            return Err(error(Invalid, text, "pass --allow-plain, or create a backup with --key-file"));
        }
        // A read-only connection does not keep the volume from a guest.
        let disk = open(&volume, &format!("{}{READ_ONLY_SUFFIX}", options.volume)).await?;
        let (size, mut source) = (disk.size(), Source::Volume(disk));
        let before = if must_be_idle { Some(client.volume(name).await?) } else { None };
        let ranges = source.data().await.map_err(|cause| of_volume(&options.volume, &cause))?;
        Ok(Self { options, format, source, size, ranges, before })
    }

    /// How many bytes will be read.
    pub fn data_bytes(&self) -> u64 {
        bytes_in(&self.ranges)
    }

    /// Writes the image. If this fails or is dropped, no file remains. `on_read` receives the length of each piece.
    pub async fn copy(self, client: &Client, on_read: impl Fn(u64)) -> Result<Exported, Error> {
        let Self { options, format, source, size, ranges, before } = self;
        let partial = if options.file == Path::new("-") { None } else { Some(PartialFile::new(&options)?) };
        let (target, served) = target(partial.as_ref(), format, size, &options.file).await?;
        let write = |pieces| target.write(pieces).map_err(|cause| of_image(&options.file.to_string_lossy(), &cause));
        copy(source, ranges, write, on_read, |cause| of_volume(&options.volume, &cause)).await?;
        if let Some(served) = served {
            served.end().await?;
        }
        if let Some(before) = before {
            let (name, after) = (&before.name, client.volume(&before.name).await?);
            // Each owner counts the writes from zero.
            if after.generation != before.generation {
                return Err(torn(format!("volume {name} was opened elsewhere during the export"), &options));
            }
            if writes(&after) != writes(&before) {
                return Err(torn(format!("a client wrote to volume {name} during the export"), &options));
            }
        }
        let stored_bytes = partial.map(|partial| partial.finish(&options)).transpose()?;
        Ok(Exported { volume: options.volume, file: options.file, format: format.name(), size, stored_bytes })
    }
}

fn format(options: &ExportOptions) -> Result<Format, Error> {
    let is_pipe = options.file == Path::new("-");
    let usage = |text: &str, next: &str| Err(error(Invalid, text, next));
    match options.format.or_else(|| Format::named(&options.file)) {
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

fn torn(text: String, options: &ExportOptions) -> Error {
    let (name, file) = (&options.volume, options.file.display());
    let next = format!(
        "shut down the guest, or export a snapshot: `{} && {}`",
        command!("snapshot create {} --name now", name),
        command!("volume export {}@now {}", name, file)
    );
    error(Unavailable, text, &next)
}

/// The number of writes to the volume, if it is known.
fn writes(volume: &VolumeInfo) -> Option<u64> {
    volume.engine.as_ref().map(|engine| engine.writes)
}

/// Creates the empty image in `partial` or, without one, on standard output.
async fn target(
    partial: Option<&PartialFile>,
    format: Format,
    size: u64,
    file: &Path,
) -> Result<(Target, Option<Served>), Error> {
    let failed = |error| of_file(&file.to_string_lossy(), error);
    match partial {
        None => {
            let mut stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
            let appends = rustix::fs::fcntl_getfl(&stdout).is_ok_and(|flags| flags.contains(OFlags::APPEND));
            // An empty file can have holes, so its zeroes need not be written.
            if appends || !stdout.metadata().is_ok_and(|found| found.is_file() && found.len() == 0) {
                return Ok((Target::Stream(stdout, size), None));
            }
            stdout.set_len(size).and_then(|()| stdout.seek(SeekFrom::End(0))).map_err(failed)?;
            Ok((Target::File(stdout), None))
        }
        Some(partial) if format == Format::Raw => {
            partial.file.set_len(size).map_err(failed)?;
            Ok((Target::File(partial.file.try_clone().map_err(failed)?), None))
        }
        Some(partial) => {
            qemu::create(&partial.path, format, size).await?;
            let (served, image) = Served::start(&partial.path, format, true).await?;
            Ok((Target::Disk(image), Some(served)))
        }
    }
}

/// An incomplete image, next to its final path. It is removed unless it is finished.
struct PartialFile {
    file: File,
    path: TempPath,
}

impl PartialFile {
    fn new(options: &ExportOptions) -> Result<Self, Error> {
        let file = &options.file;
        let shown = file.display();
        let found = file.symlink_metadata();
        match &found {
            Ok(_) if !options.force => {
                return Err(error(Exists, format!("{shown} already exists"), "pass --force to overwrite it"));
            }
            Ok(found) if !found.is_file() => {
                let next =
                    format!("{} > {}", command!("volume export {} -", options.volume), xsan_env::quote::shell(file));
                return Err(error(Invalid, format!("{shown} is not a regular file"), &next));
            }
            _ => {}
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let mut part = tempfile::Builder::new();
        // A guest's disk is private, unless the file that it replaces has another mode.
        let mode = found.map_or(0o600, |found| found.mode() & 0o777 | 0o600);
        part.suffix(".part").permissions(Permissions::from_mode(mode));
        let made = part.prefix(&format!("{name}.")).tempfile_in(folder(file));
        let (file, path) = made.map_err(|error| of_file(&file.to_string_lossy(), error))?.into_parts();
        Ok(Self { file, path })
    }

    /// Renames it to its final path, durably. Returns the space that it takes.
    fn finish(self, options: &ExportOptions) -> Result<u64, Error> {
        let failed = |error| of_file(&options.file.to_string_lossy(), error);
        self.file.sync_all().map_err(failed)?;
        let path = self.path;
        let placed = if options.force { path.persist(&options.file) } else { path.persist_noclobber(&options.file) };
        placed.map_err(|error| failed(error.error))?;
        File::open(folder(&options.file)).and_then(|folder| folder.sync_all()).map_err(failed)?;
        Ok(self.file.metadata().map_err(failed)?.blocks() * 512)
    }
}

fn folder(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
