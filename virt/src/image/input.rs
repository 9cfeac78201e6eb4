//! Opens an image for an import: detects its format, and refuses images that are unsafe or incomplete.

use super::format::{Format, HEAD_BYTES, VPC, is_differencing_vhd, is_named_not_raw, is_ova, unpacked_by};
use super::import::ImportOptions;
use super::qemu::{self, Served};
use super::source::Source;
use super::{IN_USE, of_image};
use crate::error::{Error, error};
use std::fs::File;
use std::io::{Cursor, IsTerminal, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use xsan_gateway::client::ClientError;
use xsan_types::ErrorKind::{Invalid, Unavailable};

/// An image that is open.
pub(super) struct Image {
    pub source: Source,
    /// `None`: it comes from a pipe.
    pub size: Option<u64>,
    /// Serves it, if it is not raw.
    _served: Option<Served>,
}

impl Image {
    pub async fn open(options: &ImportOptions) -> Result<Self, Error> {
        let path = &options.image;
        let failed = |error| of_image(path, &ClientError::Io(error));
        let is_stdin = path == Path::new("-");
        if is_stdin && std::io::stdin().is_terminal() {
            let next = "specify a file, or pipe the image to standard input";
            return Err(error(Invalid, "cannot read an image from a terminal", next));
        }
        let file =
            if is_stdin { std::io::stdin().as_fd().try_clone_to_owned().map(File::from) } else { File::open(path) };
        let mut file = file.map_err(failed)?;
        if file.metadata().map_err(failed)?.is_dir() {
            return Err(error(Invalid, format!("{} is a directory", path.display()), ""));
        }
        // A pipe cannot seek.
        let size = if is_stdin {
            None
        } else {
            file.seek(SeekFrom::End(0)).and_then(|size| file.rewind().map(|()| size)).ok()
        };
        let mut head = Vec::new();
        (&file).take(HEAD_BYTES).read_to_end(&mut head).map_err(failed)?;
        let format = format(options, &head, &file, size)?;
        let Some(size) = size else {
            if head.is_empty() {
                let text = "standard input is empty: the previous command in the pipeline probably failed";
                return Err(error(Invalid, text, "check its error message, then try again"));
            }
            let stream = Box::new(Cursor::new(head).chain(file));
            return Ok(Self { source: Source::Stream(stream, 0), size: None, _served: None });
        };
        if has_writer(&file) {
            return Err(error(Unavailable, format!("image {} is in use by a guest", path.display()), IN_USE));
        }
        if format == Format::Raw {
            return Ok(Self { source: Source::File(file, size), size: Some(size), _served: None });
        }
        let path = std::path::absolute(path).map_err(failed)?;
        qemu::check(&path, format).await?;
        let (served, disk) = Served::start(&path, format, false).await?;
        Ok(Self { size: Some(disk.size()), source: Source::Disk(disk), _served: Some(served) })
    }
}

/// The format of an image, if it may be imported in that format.
fn format(options: &ImportOptions, head: &[u8], file: &File, size: Option<u64>) -> Result<Format, Error> {
    let path = options.image.display();
    let mut end = [0; 512];
    let is_vpc = size.and_then(|size| file.read_exact_at(&mut end, size.checked_sub(512)?).ok()).is_some()
        && end.starts_with(VPC);
    let found = if is_vpc { Format::Vpc } else { Format::of(head) };
    let format = options.format.unwrap_or(found);
    if size.is_none() && format != Format::Raw {
        let text = format!("a {} image cannot be read from a pipe", format.name());
        return Err(error(Invalid, text, "save the image to a file, and import the file"));
    }
    if options.format.is_none() && found == Format::Raw {
        check_raw(options, head)?;
    }
    if format == Format::Vpc && (is_differencing_vhd(head) || is_differencing_vhd(&end)) {
        let text = format!("image {path} is a differencing VHD: it contains only the changes to its parent");
        return Err(error(Invalid, text, "merge it with its parent first, for example with Convert-VHD in Hyper-V"));
    }
    match format.elsewhere(head).filter(|_| !options.trusted) {
        None => Ok(format),
        Some(other) => {
            let text = format!("image {path} is not self-contained: it refers to {other}");
            let next = "an image can refer to any file on this host and expose it to the guest; if you trust the image, pass --trusted";
            Err(error(Invalid, text, next))
        }
    }
}

/// Any bytes are a valid raw image, so this refuses what is probably something else.
fn check_raw(options: &ImportOptions, head: &[u8]) -> Result<(), Error> {
    let ImportOptions { image, volume, .. } = options;
    let (path, quoted) = (image.display(), xsan_env::quote::shell(image));
    let (text, next) = if is_ova(head) {
        let next = format!("unpack it with `tar -xf {quoted}`, and import each of its .vmdk files");
        (format!("{path} is a virtual appliance (OVA), not a disk image"), next)
    } else if let Some(tool) = unpacked_by(head) {
        let next = match image.file_stem().filter(|inner| is_named_not_raw(Path::new(inner))) {
            // Only raw images can be read from a pipe.
            Some(inner) => {
                format!("{tool} {quoted} >{0} && xsan volume import {0} {volume}", xsan_env::quote::shell(inner))
            }
            None => format!("{tool} {quoted} | xsan volume import - {volume} --size SIZE"),
        };
        (format!("image {path} is compressed or in an archive"), next)
    } else if is_named_not_raw(image) {
        let text = format!("{path} has no known image format, and its name is not that of a raw image");
        (text, "it may be truncated, or not a disk image; if it is a raw image, pass --format raw".to_owned())
    } else {
        return Ok(());
    };
    Err(error(Invalid, text, &next))
}

/// Whether QEMU has the file open for writing. It then holds a lock on one byte.
fn has_writer(file: &File) -> bool {
    const WRITES: u64 = 101;
    let Ok(inode) = file.metadata().map(|metadata| format!(":{}", metadata.ino())) else { return false };
    let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    locks.lines().any(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "OFDLCK", _, _, _, file, from, to] = words[..] else { return false };
        let covers = |from: u64, to: u64| (from..=to).contains(&WRITES);
        file.ends_with(&inode) && from.parse().ok().zip(to.parse().ok()).is_some_and(|(from, to)| covers(from, to))
    })
}
