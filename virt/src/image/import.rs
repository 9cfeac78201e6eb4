//! Imports an image into a new or empty volume.

use super::copy::{Disk, Fault, bytes_in, copy};
use super::format::Format;
use super::input::Image;
use super::of_image;
use super::source::{Source, mapped};
use super::target::Target;
use super::volume::{self, NewVolume, of_volume, open};
use crate::error::{Error, error};
use std::ops::Range;
use std::path::PathBuf;
use xsan_api::VolumeInfo;
use xsan_api::client::Client;
use xsan_gateway::nbd::proto::command;
use xsan_types::ErrorKind::Invalid;
use xsan_types::format_bytes;

/// What to import, and where to.
#[derive(Debug)]
pub struct ImportOptions {
    /// A file or block device, or `-` for standard input.
    pub image: PathBuf,
    /// `None`: detected from the content.
    pub format: Option<Format>,
    /// Whether the image may refer to other files.
    pub trusted: bool,
    /// The name of the volume.
    pub volume: String,
    /// The size of a new volume. `None`: that of the image.
    pub size: Option<u64>,
    /// `None`: the volume exists and is empty.
    pub new: Option<NewVolume>,
}

/// An import whose image is open and whose volume exists. Unless [`Self::copy`] succeeds, call [`volume::undo`].
pub struct Import {
    /// The volume that receives the image.
    pub volume: VolumeInfo,
    path: PathBuf,
    image: Image,
    ranges: Vec<Range<u64>>,
    /// The connection that keeps other writers away from an existing volume.
    disk: Option<Disk>,
}

impl Import {
    /// Checks the image, and creates or checks the volume.
    pub async fn prepare(client: &Client, options: ImportOptions) -> Result<Self, Error> {
        let mut image = Image::open(&options).await?;
        let ranges = image.source.data().await.map_err(|cause| of_image(&options.image, &cause))?;
        let if_taken = "choose another name, or pass --existing to import into that volume if it is empty";
        let (volume, disk) = match options.new {
            None => claim(client, &options.volume, image.size).await?,
            Some(new) => {
                let size = volume_size(options.size, image.size)?;
                (volume::create(client, &options.volume, size, new, if_taken).await?, None)
            }
        };
        Ok(Self { volume, path: options.image, image, ranges, disk })
    }

    /// How many bytes will be read. `None`: the image comes from a pipe.
    #[must_use]
    pub fn data_bytes(&self) -> Option<u64> {
        self.image.size.map(|_| bytes_in(&self.ranges))
    }

    /// Copies the data and flushes it. `on_read` receives the length of each piece.
    pub async fn copy(self, on_read: impl Fn(u64)) -> Result<(), Error> {
        let volume = &self.volume;
        let disk = match self.disk {
            Some(disk) => disk,
            None => open(volume, &volume.name).await?,
        };
        let source = match self.image.source {
            Source::Stream(stream, _) => Source::Stream(stream, volume.size),
            source => source,
        };
        copy(source, self.ranges, Target::Disk(disk), on_read).await.map_err(|fault| match fault {
            Fault::Source(cause) => of_image(&self.path, &cause),
            Fault::Target(cause) => of_volume(&volume.name, &cause),
        })
    }
}

fn volume_size(requested: Option<u64>, image: Option<u64>) -> Result<u64, Error> {
    match (requested, image) {
        (Some(asked), Some(size)) if asked < size => {
            let text = format!("the image ({}) is larger than --size ({})", format_bytes(size), format_bytes(asked));
            Err(error(Invalid, text, "omit --size, or specify a larger size"))
        }
        (Some(size), _) | (None, Some(size)) => Ok(size),
        (None, None) => {
            Err(error(Invalid, "the size of an image from a pipe is unknown", "specify it, for example --size 100GiB"))
        }
    }
}

/// Opens an existing volume, if it is unused, empty and large enough. No other client can write while the connection lasts.
async fn claim(client: &Client, name: &str, image_size: Option<u64>) -> Result<(VolumeInfo, Option<Disk>), Error> {
    let volume = volume::settled(client, name).await?;
    if volume.clients > 0 {
        let next = format!("detach it from its guest first: `xsan virt detach GUEST {name}`");
        return Err(error(Invalid, format!("volume {name} is in use"), &next));
    }
    if let Some(size) = image_size.filter(|size| *size > volume.size) {
        let text =
            format!("the image ({}) is larger than volume {name} ({})", format_bytes(size), format_bytes(volume.size));
        return Err(error(Invalid, text, &format!("xsan volume resize {name} --size {size}")));
    }
    let mut disk = open(&volume, name).await?;
    let failed = |cause| of_volume(name, &cause);
    // Trimming less than a block changes nothing, but makes this client the only writer.
    disk.command(command::TRIM, 0, 1, 0).await.map_err(failed)?;
    match mapped(&mut disk).await.map_err(failed)?.is_empty() {
        true => Ok((volume, Some(disk))),
        false => Err(error(Invalid, format!("volume {name} is not empty"), "import the image as a new volume")),
    }
}
