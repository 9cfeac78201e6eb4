//! Opens an image in place, and notices when one of its files changes.

use super::connection::Connection;
use crate::image::compression::Compression;
use crate::image::format::{Format, HEAD_BYTES};
use crate::image::import::{ImportOptions, Observer};
use crate::image::input::{self, Content};
use crate::image::part::Part;
use crate::image::qemu::{self, Served};
use crate::image::{container, of_file, source};
use crate::{Error, error};
use clap::ValueEnum;
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_api::SourceFault::{Damaged, Unreachable, Unusable};
use xsan_api::{SourceError, SourceLocation};
use xsan_env::Env;
use xsan_env::blocking::Queue;
use xsan_types::ErrorKind::Invalid;

const IN_PLACE: &str = "unpack it first, or import it without --instant";

pub(super) enum Disk {
    File(Raw),
    Nbd(Connection),
}

/// A raw image.
pub(super) struct Raw {
    env: Env,
    queue: Queue,
    part: Part,
}

/// The open files of an image, and what they were like when they were opened.
#[derive(Default)]
pub(super) struct Files {
    queue: Queue,
    files: Arc<Vec<File>>,
    pub stamps: Vec<(u64, u64)>,
}

/// A device has neither. Its node gets a new time at each boot.
fn stamp(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    let nanos = (metadata.mtime() as u64).wrapping_mul(1_000_000_000).wrapping_add(metadata.mtime_nsec() as u64);
    Ok(if metadata.is_file() { (metadata.len(), nanos) } else { (0, 0) })
}

impl Files {
    /// A write sets the time before it changes the content, so whatever was read before this succeeds is unchanged.
    pub async fn check(&self, env: &Env) -> Result<(), SourceError> {
        if self.files.is_empty() {
            return Ok(());
        }
        let files = Arc::clone(&self.files);
        let stamps: io::Result<Vec<_>> = env.blocking_in(&self.queue, move || files.iter().map(stamp).collect()).await;
        let is_same = stamps.map_err(|cause| Unreachable.because(cause.to_string()))? == self.stamps;
        is_same.then_some(()).ok_or_else(|| Unusable.because("a file of the image has changed since the import began"))
    }
}

/// Refuses what cannot be read at random, before anything would be unpacked.
fn check_in_place(path: &Path, name: &str, format: Option<Format>) -> Result<(), Error> {
    let kind = std::fs::metadata(path).map_err(|cause| of_file(name, cause))?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(error(Invalid, format!("{name} is neither a file nor a block device"), "specify an image"));
    }
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    read.map_err(|cause| of_file(name, cause))?;
    let has_packed_name = crate::image::format::without_compression(&name.to_ascii_lowercase()).is_some();
    let is_packed = Compression::of(&head).is_some() || container::is_tar(&head);
    if is_packed && (format != Some(Format::Raw) || has_packed_name) {
        return Err(error(
            Invalid,
            format!("{name} is compressed or an archive, so it cannot be used in place"),
            IN_PLACE,
        ));
    }
    Ok(())
}

fn options_of(location: &SourceLocation) -> Result<ImportOptions, Error> {
    let invalid = |text: &str| error(Invalid, text, "");
    let SourceLocation::Image { path, format, trusted, ignore_snapshots } = location else {
        return Err(invalid("the source is not an image"));
    };
    let format = format.as_ref().map(|name| Format::from_str(name, true)).transpose();
    Ok(ImportOptions {
        image: Some(PathBuf::from(path)).filter(|it| it.is_absolute()).ok_or(invalid("the path must be absolute"))?,
        format: format.map_err(|_| invalid("the image format is unknown"))?,
        trusted: *trusted,
        ignore_snapshots: *ignore_snapshots,
        volume: String::new(),
        size: None,
        new: None,
        disk: None,
        skip_checksums: false,
        temp_dir: None,
    })
}

/// `is_first` adds the checks that take time in proportion to the size. Later, the stamps show that they would still pass.
pub(super) async fn open(env: &Env, location: &SourceLocation, is_first: bool) -> Result<(Disk, Files), Error> {
    let mut options = options_of(location)?;
    // A copy that has begun needs this state, whatever has appeared beside it since.
    options.ignore_snapshots |= !is_first;
    let (path, name) = (options.image.clone(), input::name_of(&options.image));
    // A mount that hangs keeps the threads of this queue only.
    let queue = Queue::named(&format!("source {name}"));
    let shown = name.clone();
    let find = move || {
        check_in_place(&options.image, &shown, options.format)?;
        input::open(&options, &(Arc::new(drop) as Observer), false)
    };
    let (disk, paths) = match env.blocking_in(&queue, find).await? {
        input::Opened::Image(Content::File(part)) => {
            (Disk::File(Raw { env: env.clone(), queue: queue.clone(), part }), Vec::new())
        }
        input::Opened::Image(Content::Qemu(image, part)) => {
            let (served, disk) = match is_first {
                true => qemu::open(&image).await?,
                false => Served::start(&image.source, image.format, false).await?,
            };
            let paths = qemu::other_files(&image).await?;
            (Disk::Nbd(Connection::new(env, disk, (served, part))), paths)
        }
        _ => return Err(error(Invalid, format!("{name} is an appliance, so it cannot be used in place"), IN_PLACE)),
    };
    let raw = if let Disk::File(raw) = &disk { Some(Arc::clone(&raw.part.file)) } else { None };
    let open_all = move || {
        // QEMU may have got a copy of a descriptor.
        let first = raw.map_or_else(|| File::open(path), |file| file.try_clone());
        let files: Vec<File> = [first].into_iter().chain(paths.iter().map(File::open)).collect::<io::Result<_>>()?;
        Ok((files.iter().map(stamp).collect::<io::Result<_>>()?, files))
    };
    let (stamps, files) = env.blocking_in(&queue, open_all).await.map_err(|cause| of_file(&name, cause))?;
    Ok((disk, Files { queue, files: Arc::new(files), stamps }))
}

impl Raw {
    pub fn bytes(&self) -> u64 {
        self.part.length
    }

    async fn with_file<T: Send + 'static>(
        &self,
        at: u64,
        work: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> Result<T, SourceError> {
        let file = Arc::clone(&self.part.file);
        self.env.blocking_in(&self.queue, move || work(&file)).await.map_err(|cause| {
            let fault = if Errno::from_io_error(&cause) == Some(Errno::IO) { Damaged } else { Unreachable };
            fault.because(format!("at byte {at}: {cause}"))
        })
    }

    pub async fn read(&self, Range { start, end }: Range<u64>) -> Result<Vec<u8>, SourceError> {
        let read = move |file: &File| {
            let mut data = vec![0; (end - start) as usize];
            file.read_exact_at(&mut data, start).map(|()| data)
        };
        self.with_file(start, read).await
    }

    /// In bytes.
    pub async fn next_data(&self, from: u64) -> Result<Range<u64>, SourceError> {
        let end = self.bytes();
        self.with_file(from, move |file| source::next_data(file, from, end)).await
    }
}
