//! Finds out what an import reads: unpacks it, detects its format, and refuses what is unsafe or incomplete.
//!
//! Everything here blocks.

use super::appliance::{Appliance, ApplianceDisk};
use super::chain::{Layer, Links, Neighbours};
use super::compression::Compression;
use super::format::{self, Format, HEAD_BYTES, VPC, is_differencing_vhd};
use super::import::{Event, ImportOptions, Observer};
use super::part::{Joined, Part, in_memory};
use super::raw::{self, Inspection};
use super::{COPY_AGAIN, IN_USE, container, of_file, qcow, qemu, vhdx, vmdk};
use crate::{Error, error};
use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_api::text::names;
use xsan_env::input::SMALL_FILE_BYTES_MAX;
use xsan_env::quote;
use xsan_types::ErrorKind::{Corrupt, Invalid, Unavailable};

/// A compressed file can contain itself.
const COMPRESSION_LAYERS_MAX: usize = 3;
const MERGE: &str = "merge the snapshots in the hypervisor first, by deleting them or by cloning the disk";
const STANDARD_INPUT: &str = "standard input";

/// The content of one disk.
pub(super) enum Content {
    /// An empty disk of this many bytes.
    Blank(u64),
    /// A raw image that is a file of its own.
    File(Part),
    /// A raw image that can only be read in order. Reading it reports the progress.
    Stream {
        reader: Box<dyn Read + Send>,
        size: Option<u64>,
        /// Whether it is an uncompressed pipe, whose end does not prove that it is complete.
        is_pipe: bool,
    },
    /// An image that QEMU reads, and the file that must stay open for that.
    Qemu(qemu::Image, Part),
}

/// What the user has named.
pub(super) enum Opened {
    Image(Content),
    Appliance(Appliance),
}

/// Bytes of unknown format.
enum Bytes {
    Part(Part),
    /// With the length of what it is read from, or 0.
    Stream(Box<dyn Read + Send>, u64),
}

/// An image on its way from the user's file to its content.
struct Input<'a> {
    options: &'a ImportOptions,
    observer: &'a Observer,
    /// Its name in messages.
    name: String,
    /// Its file name in lower case, without the extensions of compressions that were undone.
    hint: String,
    /// Its path, while it is a file as the user has named it.
    path: Option<&'a Path>,
    /// Whether it comes from an appliance. `--format` and `--trusted` do not apply then.
    is_member: bool,
    is_decompressed: bool,
    /// It is not stored anywhere yet, and may be meant for an encrypted volume.
    is_secret: bool,
    head: Vec<u8>,
}

/// Opens the image or appliance of `options`.
pub(super) fn open(options: &ImportOptions, observer: &Observer, may_encrypt: bool) -> Result<Opened, Error> {
    let (name, path) = (name_of(&options.image), options.image.as_path());
    let bytes = open_file(path, &name, observer)?;
    let mut input = Input::new(options, observer, name, &path.to_string_lossy());
    input.path = matches!(bytes, Bytes::Part(_)).then_some(path);
    input.is_secret = may_encrypt && input.path.is_none();
    let mut bytes = input.decompress(bytes)?;
    if options.format != Some(Format::Raw) {
        if let (Some(path), Bytes::Part(part)) = (input.path, &bytes)
            && input.hint.ends_with(".ovf")
        {
            return Ok(Opened::Appliance(Appliance::beside(path, part.clone())));
        }
        let may_be_ova =
            input.path.is_some() || input.hint.ends_with(".ova") || format::mentions_appliance(&input.head);
        if container::is_tar(&input.head) && may_be_ova {
            let archive = input.seekable(bytes)?;
            if let Some(appliance) = Appliance::in_archive(&input.name, &archive)? {
                return Ok(Opened::Appliance(appliance));
            }
            bytes = Bytes::Part(archive);
        }
    }
    if let Some(neighbours) = input.path.and_then(Neighbours::of) {
        if options.format != Some(Format::Raw) {
            input.check_complete(&neighbours)?;
        }
        input.check_current(&neighbours)?;
    }
    input.content(bytes).map(Opened::Image)
}

/// Opens a disk of the appliance of `options`, and returns it with its name in messages.
pub(super) fn open_disk(
    options: &ImportOptions,
    observer: &Observer,
    disk: ApplianceDisk,
) -> Result<(String, Content), Error> {
    let (file, mut chunks) = match disk {
        ApplianceDisk::Blank(size) => return Ok((name_of(&options.image), Content::Blank(size))),
        ApplianceDisk::File(file, chunks) => (file, chunks),
    };
    let length = chunks.iter().map(|(_, part)| part.length).sum();
    let bytes = match chunks.len() {
        1 => Bytes::Part(chunks.remove(0).1),
        _ => {
            Bytes::Stream(counted(Joined(chunks.into_iter().map(|(_, part)| part).collect()), length, observer), length)
        }
    };
    let name = format!("{file:?} in {}", name_of(&options.image));
    let mut input = Input { is_member: true, ..Input::new(options, observer, name.clone(), &file) };
    let bytes = input.decompress(bytes)?;
    Ok((name, input.content(bytes)?))
}

/// The name of an image in messages.
pub(super) fn name_of(path: &Path) -> String {
    if path == Path::new("-") { STANDARD_INPUT.to_owned() } else { path.display().to_string() }
}

fn open_file(path: &Path, name: &str, observer: &Observer) -> Result<Bytes, Error> {
    let failed = |cause| of_file(name, cause);
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            let next = "specify a file, or pipe the image to standard input";
            return Err(error(Invalid, "cannot read an image from a terminal", next));
        }
        let stdin = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);
        return Ok(Bytes::Stream(counted(stdin, 0, observer), 0));
    }
    let mut file = File::open(path).map_err(failed)?;
    if file.metadata().map_err(failed)?.is_dir() {
        return Err(error(
            Invalid,
            format!("{name} is a directory"),
            "specify an image, or the .ovf file of an appliance",
        ));
    }
    if has_writer(&file) {
        return Err(error(Unavailable, format!("image {name} is in use by a guest"), IN_USE));
    }
    Ok(match file.seek(SeekFrom::End(0)) {
        Ok(length) => Bytes::Part(Part::whole(file, length)),
        Err(_) => Bytes::Stream(counted(file, 0, observer), 0),
    })
}

impl<'a> Input<'a> {
    fn new(options: &'a ImportOptions, observer: &'a Observer, name: String, file_name: &str) -> Self {
        let hint = file_name.to_ascii_lowercase();
        Self {
            options,
            observer,
            name,
            hint,
            path: None,
            is_member: false,
            is_decompressed: false,
            is_secret: false,
            head: Vec::new(),
        }
    }

    fn failed(&self, cause: io::Error) -> Error {
        of_file(&self.name, cause)
    }

    fn stated_format(&self) -> Option<Format> {
        self.options.format.filter(|_| !self.is_member)
    }

    /// Undoes all compression, and reads the head of the result.
    fn decompress(&mut self, mut bytes: Bytes) -> Result<Bytes, Error> {
        for _ in 0..=COMPRESSION_LAYERS_MAX {
            bytes = self.read_head(bytes)?;
            let Some(compression) = Compression::of(&self.head) else { return Ok(bytes) };
            let inner = format::without_compression(&self.hint);
            // A guest can write anything to its disk, so a raw image is decompressed only if its name says so.
            if self.stated_format() == Some(Format::Raw) && inner.is_none() {
                return Ok(bytes);
            }
            self.hint = inner.unwrap_or(&self.hint).to_owned();
            let (reader, length) = self.stream(bytes);
            bytes = Bytes::Stream(Box::new(compression.decompress(&self.name, reader)?), length);
            (self.path, self.is_decompressed) = (None, true);
        }
        Err(error(Invalid, format!("{} is compressed more than {COMPRESSION_LAYERS_MAX} times", self.name), ""))
    }

    fn read_head(&mut self, bytes: Bytes) -> Result<Bytes, Error> {
        let mut head = Vec::new();
        let bytes = match bytes {
            Bytes::Part(part) => part.clone().take(HEAD_BYTES).read_to_end(&mut head).map(|_| Bytes::Part(part)),
            Bytes::Stream(mut reader, length) => {
                let read = reader.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
                read.map(|_| Bytes::Stream(Box::new(Cursor::new(head.clone()).chain(reader)), length))
            }
        };
        let bytes = bytes.map_err(|cause| self.failed(cause))?;
        if head.is_empty() {
            let next = match self.name.as_str() {
                STANDARD_INPUT => "the previous command in the pipeline probably failed; check its error message",
                _ => COPY_AGAIN,
            };
            return Err(error(Invalid, format!("{} is empty", self.name), next));
        }
        self.head = head;
        Ok(bytes)
    }

    fn stream(&self, bytes: Bytes) -> (Box<dyn Read + Send>, u64) {
        match bytes {
            Bytes::Part(part) => (counted(part.clone(), part.length, self.observer), part.length),
            Bytes::Stream(reader, length) => (reader, length),
        }
    }

    /// Makes the bytes readable in any order, through a temporary file if necessary.
    fn seekable(&self, bytes: Bytes) -> Result<Part, Error> {
        let (reader, length) = match bytes {
            Bytes::Part(part) => return Ok(part),
            Bytes::Stream(reader, length) => (reader, length),
        };
        if self.is_secret && self.options.temp_dir.is_none() {
            let text = format!("{} must be unpacked to a plain file, but the cluster encrypts volumes", self.name);
            return Err(error(Invalid, text, "pass --temp-dir DIR, best on an encrypted file system or in memory"));
        }
        // Not /tmp, which is often in memory.
        let from_environment = || std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let dir = self.options.temp_dir.clone().or_else(from_environment).unwrap_or_else(|| "/var/tmp".into());
        let (name, shown) = (&self.name, dir.display());
        (self.observer)(Event::Note(format!(
            "unpacking {name} to a temporary file in {shown}, which is removed afterwards"
        )));
        Part::temporary(name, reader, &dir, length)
    }

    /// Decides how the decompressed bytes are read.
    fn content(&self, bytes: Bytes) -> Result<Content, Error> {
        let format = self.stated_format().unwrap_or_else(|| Format::of(&self.head));
        if self.stated_format() != Some(Format::Raw) && format::is_vmdk_extent(&self.head) {
            return Err(self.extent(None));
        }
        // A fixed VHD is a raw image with a footer.
        let may_be_vhd = self.stated_format().is_none() && Format::named(Path::new(&self.hint)) == Some(Format::Vpc);
        if format == Format::Raw && !may_be_vhd && matches!(bytes, Bytes::Stream(..)) {
            return self.raw(bytes);
        }
        self.check_self_contained(format)?;
        let part = self.seekable(bytes)?;
        let footer = part.read_at(part.length.saturating_sub(512), 512).map_err(|cause| self.failed(cause))?;
        let format = if self.stated_format().is_none() && footer.starts_with(VPC) { Format::Vpc } else { format };
        if format == Format::Raw {
            return self.raw(Bytes::Part(part));
        }
        self.check_supported(format, &part, &footer)?;
        if let Some(end) = qcow::compressed_end(&part, format).filter(|end| *end > part.length) {
            let text =
                format!("{} is truncated: it has {} bytes, but the image needs at least {end}", self.name, part.length);
            return Err(error(Corrupt, text, COPY_AGAIN));
        }
        let (name, length) = (self.name.clone(), Some(part.length));
        // A VHD needs options, which a path cannot carry.
        let Some(path) = self.path.filter(|_| format != Format::Vpc) else {
            let source = part.qemu_name(format);
            return Ok(Content::Qemu(qemu::Image { name, source, format, length, size: None }, part));
        };
        let source = std::path::absolute(path).map_err(|cause| self.failed(cause))?;
        let image = qemu::Image { name, source, format, length: None, size: None };
        // A descriptor names other files, so only a trusted one gets here.
        let is_descriptor = format == Format::Vmdk && !format::is_sparse_vmdk(&self.head);
        if is_descriptor { self.vmdk(image, part) } else { Ok(Content::Qemu(image, part)) }
    }

    /// Gives QEMU a normalized copy of a descriptor.
    fn vmdk(&self, image: qemu::Image, part: Part) -> Result<Content, Error> {
        let failed = |cause| self.failed(cause);
        let Some(text) = vmdk::descriptor(&part.head(SMALL_FILE_BYTES_MAX).map_err(failed)?) else {
            return Ok(Content::Qemu(image, part));
        };
        let dir = image.source.parent().unwrap_or(&image.source);
        let (normal, size) = vmdk::normalize(&text, dir)
            .map_err(|why| error(Invalid, format!("descriptor {}: {why}", self.name), "correct the descriptor"))?;
        let image = qemu::Image { size: Some(size), ..image.clone() };
        // A descriptor cannot express every path.
        if dir.to_str().is_none_or(|dir| dir.contains(['"', '\n', '\r'])) {
            return Ok(Content::Qemu(image, part));
        }
        let mut file = in_memory().map_err(failed)?;
        file.write_all(normal.as_bytes()).map_err(failed)?;
        let part = Part::whole(file, normal.len() as u64);
        Ok(Content::Qemu(qemu::Image { source: part.qemu_name(Format::Vmdk), ..image }, part))
    }

    fn check_self_contained(&self, format: Format) -> Result<(), Error> {
        let name = &self.name;
        let embedded = String::from_utf8_lossy(format::embedded_descriptor(&self.head));
        if format == Format::Vmdk && vmdk::lacks_parent(embedded.split('\0').next().unwrap_or_default()) {
            let text = format!("image {name} is a snapshot whose parent is unknown: it contains only the changes");
            return Err(error(Invalid, text, MERGE));
        }
        let Some(other) = format.elsewhere(&self.head) else { return Ok(()) };
        let next = match self.path {
            Some(_) if self.options.trusted => return Ok(()),
            Some(_) => "if you trust the image, pass --trusted",
            None => "if you trust the image, unpack it next to the files that it needs, and import it with --trusted",
        };
        let text = format!("image {name} is not self-contained: it refers to {}", other.escape_debug());
        Err(error(
            Invalid,
            text,
            &format!("an image can refer to any file on this host and expose it to the guest; {next}"),
        ))
    }

    /// Refuses what QEMU would misread, or refuse without naming the cause.
    fn check_supported(&self, format: Format, image: &Part, footer: &[u8]) -> Result<(), Error> {
        let name = &self.name;
        let differencing = match format {
            Format::Vpc => (is_differencing_vhd(&self.head) || is_differencing_vhd(footer)).then_some("VHD"),
            Format::Vhdx => Links::of(image).parent.map(|_| "VHDX"),
            Format::Vdi => Links::of(image).parent.map(|_| "VDI"),
            _ => None,
        };
        if let Some(kind) = differencing {
            let text = format!("image {name} is a differencing {kind}: it contains only the changes to its parent");
            return Err(error(Invalid, text, MERGE));
        }
        if format == Format::Vhdx && vhdx::sector_size(image) == Some(4096) {
            let text = format!("image {name} is a VHDX with 4096-byte sectors, which QEMU cannot read");
            return Err(error(Invalid, text, "attach it to a machine, and import a raw copy of that disk"));
        }
        Ok(())
    }

    /// Refuses one of several files of a disk.
    fn check_complete(&self, neighbours: &Neighbours) -> Result<(), Error> {
        let descriptor = neighbours.descriptor();
        let is_partial = |descriptor: &Layer| descriptor.is_split() || descriptor.links.parent.is_some();
        if format::is_vmdk_extent(&self.head) || descriptor.is_some_and(is_partial) {
            // Of several branches, any may be the current one.
            let newest = neighbours.newest();
            let only = newest.first().copied().filter(|_| newest.len() == 1);
            return Err(self.extent(descriptor.map(|descriptor| only.unwrap_or(descriptor))));
        }
        if neighbours.is_parallels_layer() && !self.options.ignore_snapshots {
            return Err(error(Invalid, format!("image {} is one layer of a disk with snapshots", self.name), MERGE));
        }
        Ok(())
    }

    fn extent(&self, descriptor: Option<&Layer>) -> Error {
        let text =
            format!("{} is only a part of a VMDK: a piece of a split disk, or the changes since a snapshot", self.name);
        let next = match descriptor {
            Some(descriptor) => format!("import its descriptor {} with --trusted", quote::shell(&descriptor.path)),
            None => "put all files of the disk in one directory, and import the descriptor with --trusted; it is the \
                     small .vmdk file without a suffix such as -s001, -delta or -sesparse"
                .to_owned(),
        };
        error(Invalid, text, &next)
    }

    /// Refuses an image whose later changes are in another file, or may be in one that was not examined.
    fn check_current(&self, neighbours: &Neighbours) -> Result<(), Error> {
        if self.options.ignore_snapshots {
            return Ok(());
        }
        let newest = neighbours.newest();
        let Some(first) = newest.first() else {
            let Some(gap) = &neighbours.gap else { return Ok(()) };
            let text = format!("the search for a newer snapshot of {} is incomplete: {gap}", self.name);
            return Err(error(Invalid, text, "if the image has no snapshot, pass --ignore-snapshots"));
        };
        let children: Vec<String> = newest.iter().map(|layer| quote::shell(&layer.path)).collect();
        let (name, children) = (&self.name, names(&children.iter().map(String::as_str).collect::<Vec<_>>()));
        let remedy = match newest.len() {
            _ if !first.can_be_imported() => MERGE,
            1 => "import the newer file with --trusted",
            _ => "the snapshots branch; import the file that the guest's definition names, with --trusted",
        };
        let text = format!("image {name} is the state at a snapshot: later writes are in {children}");
        Err(error(
            Invalid,
            text,
            &format!("{remedy}; to import the older state or a template, pass --ignore-snapshots"),
        ))
    }

    fn raw(&self, bytes: Bytes) -> Result<Content, Error> {
        let is_detected = self.stated_format().is_none();
        if is_detected {
            let is_file = self.name != STANDARD_INPUT && !self.is_member && !self.is_decompressed;
            let file = if is_file { quote::shell(&self.options.image) } else { "FILE".to_owned() };
            let or_raw = if self.is_member { "" } else { "; if it is a raw image, pass --format raw" };
            raw::check_kind(&self.name, Path::new(&self.hint), &self.head, &file, or_raw)?;
        }
        // With --format raw, an appliance or a compressed file could be imported as it is.
        let or_skip = match self.is_member || self.is_decompressed {
            true => "",
            false => " (--format raw skips this check)",
        };
        let inspection = Inspection::new(&self.name, self.head.clone(), self.observer, is_detected.then_some(or_skip));
        let (reader, length) = match bytes {
            Bytes::Part(part) => {
                inspection.of_file(&part).map_err(|cause| self.failed(cause))?;
                if part.is_at_start() {
                    return Ok(Content::File(part));
                }
                self.stream(Bytes::Part(part))
            }
            Bytes::Stream(reader, length) => (inspection.of_stream(reader), length),
        };
        let size = Some(length).filter(|length| *length > 0 && !self.is_decompressed);
        Ok(Content::Stream { reader, size, is_pipe: size.is_none() && !self.is_decompressed })
    }
}

/// Reports the progress of reading `total` bytes; 0 if that is unknown.
pub(super) fn counted(reader: impl Read + Send + 'static, total: u64, observer: &Observer) -> Box<dyn Read + Send> {
    Box::new(Counted { reader, done: 0, total, observer: Arc::clone(observer) })
}

struct Counted<R> {
    reader: R,
    done: u64,
    total: u64,
    observer: Observer,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.done += count as u64;
        (self.observer)(Event::Progress { done: self.done, total: self.total });
        Ok(count)
    }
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
