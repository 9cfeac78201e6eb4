//! Virtual appliances: an OVA archive, or an OVF description with its files beside it.
//!
//! The content is untrusted. Nothing is extracted under its own name, and a description can name only files of its own appliance.

use super::import::{Event, Observer};
use super::input::counted;
use super::ovf::{self, Checksum, OvfDisk, OvfFile};
use super::part::{Joined, Part};
use super::{COPY_AGAIN, of_file};
use crate::{Error, error};
use percent_encoding::percent_decode_str;
use ring::digest::Context;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use xsan_env::input::decode_text;
use xsan_types::ErrorKind::{Corrupt, Invalid};

/// The largest description or manifest. Descriptions can contain licence texts in many languages.
const TEXT_BYTES_MAX: u64 = 16 << 20;
const MEMBERS_MAX: usize = 100_000;
/// The most disks that VMware gives one guest.
const DISKS_MAX: usize = 256;
const SKIP_CHECKSUMS: &str = "if you have edited the appliance, pass --skip-checksums";

/// Where the files of an appliance are.
enum Files {
    /// The regular members of an archive, by their names relative to the description.
    Archive(BTreeMap<String, Part>),
    Directory(PathBuf),
}

/// A disk of an appliance.
pub(super) enum ApplianceDisk {
    /// An empty disk of this many bytes.
    Blank(u64),
    /// The name of its file, and the names and contents of its chunks. A file that is not split is its only chunk.
    File(String, Vec<(String, Part)>),
}

/// An appliance whose files have been found.
pub(super) struct Appliance {
    /// Its name in messages.
    name: String,
    files: Files,
    /// The file name and the content of its description.
    description: (String, Part),
}

impl Appliance {
    /// Reads the directory of a tar archive. `None`: it contains no description.
    pub fn in_archive(name: &str, archive: &Part) -> Result<Option<Self>, Error> {
        let members = members(archive).map_err(|cause| {
            error(
                Corrupt,
                format!("archive {name} is corrupt or truncated: {}", cause.to_string().escape_debug()),
                COPY_AGAIN,
            )
        })?;
        // macOS adds a hidden `._NAME` for each file.
        let is_ovf =
            |path: &&String| path.to_ascii_lowercase().ends_with(".ovf") && !format!("/{path}").contains("/._");
        let Some(path) = members.keys().find(is_ovf) else { return Ok(None) };
        if members.keys().filter(is_ovf).count() > 1 {
            let next = "unpack it with `tar -xf`, and import one of the .ovf files";
            return Err(error(Invalid, format!("archive {name} contains several appliances"), next));
        }
        let (folder, file) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        let relative = |(path, part): (&String, &Part)| Some((path.strip_prefix(folder)?.to_owned(), part.clone()));
        let files = Files::Archive(members.iter().filter_map(relative).collect());
        Ok(Some(Self { name: name.to_owned(), files, description: (file.to_owned(), members[path].clone()) }))
    }

    /// The appliance that the description at `path` belongs to.
    pub fn beside(path: &Path, description: Part) -> Self {
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let files = Files::Directory(path.parent().unwrap_or(path).to_owned());
        Self { name: path.display().to_string(), files, description: (file, description) }
    }

    /// Its disks, in the order of its description. One that is invalid does not prevent the import of another.
    pub fn disks(&self) -> Result<Vec<Result<ApplianceDisk, Error>>, Error> {
        let disks = ovf::disks(&self.text(&self.description.1)?).map_err(|why| self.invalid(&why, ""))?;
        if disks.len() > DISKS_MAX {
            return Err(self.invalid(&format!("it has more than {DISKS_MAX} disks"), ""));
        }
        let disk = |disk: Result<OvfDisk, String>| match disk {
            Ok(OvfDisk::Blank(size)) => Ok(ApplianceDisk::Blank(size)),
            Ok(OvfDisk::File(file)) => self.locate(&file),
            Err(why) => Err(self.invalid(&why, "import each of its other disks with --disk N")),
        };
        Ok(disks.into_iter().map(disk).collect())
    }

    fn locate(&self, file: &OvfFile) -> Result<ApplianceDisk, Error> {
        let href = file.href.trim_start_matches("./");
        // An href is a URL, but many tools do not escape it.
        for name in [href.to_owned(), percent_decode_str(href).decode_utf8_lossy().into_owned()] {
            let chunk = |number: usize| {
                let chunk = if file.is_chunked { format!("{name}.{number:09}") } else { name.clone() };
                self.file(&chunk).map(|found| Some((chunk, found?))).transpose()
            };
            let count = if file.is_chunked { MEMBERS_MAX } else { 1 };
            let chunks: Vec<(String, Part)> = (0..count).map_while(chunk).collect::<Result<_, _>>()?;
            let length: u64 = chunks.iter().map(|(_, part)| part.length).sum();
            match file.size {
                _ if chunks.is_empty() => {}
                Some(size) if length < size => {
                    let text = format!("{name:?} in {} is truncated: it has {length} of {size} bytes", self.name);
                    return Err(error(Corrupt, text, COPY_AGAIN));
                }
                _ => return Ok(ApplianceDisk::File(name, chunks)),
            }
        }
        Err(self.lacks(href))
    }

    /// Compares the description and `disks` with the manifest, if there is one.
    pub fn verify(&self, disks: &[ApplianceDisk], observer: &Observer) -> Result<(), Error> {
        let (file, description) = &self.description;
        let named = self.file(&Path::new(file).with_extension("mf").to_string_lossy())?;
        let any = || match &self.files {
            Files::Archive(members) => members
                .iter()
                .find(|(name, _)| name.ends_with(".mf") && !name.starts_with("._"))
                .map(|(_, part)| part.clone()),
            Files::Directory(_) => None,
        };
        let Some(manifest) = named.or_else(any) else {
            observer(Event::Note(format!("{} has no manifest, so it has no checksums to verify", self.name)));
            return Ok(());
        };
        let checksums = ovf::manifest(&self.text(&manifest)?).map_err(|why| self.invalid(&why, SKIP_CHECKSUMS))?;
        observer(Event::Note(format!("verifying the checksums of {}", self.name)));
        let verify = |name: &str, parts: Vec<Part>| match checksums.get(name) {
            Some(checksum) => self.compare(name, parts, checksum, observer).map(|()| true),
            None => Ok(false),
        };
        verify(file, vec![description.clone()])?;
        for disk in disks {
            let ApplianceDisk::File(name, chunks) = disk else { continue };
            let next = format!("{name}.{:09}", chunks.len());
            if checksums.contains_key(&next) {
                return Err(self.lacks(&next));
            }
            let mut is_covered = true;
            for (chunk, part) in chunks {
                is_covered &= verify(chunk, vec![part.clone()])?;
            }
            if !is_covered && !verify(name, chunks.iter().map(|(_, part)| part.clone()).collect())? {
                return Err(self.invalid(&format!("its manifest has no checksum for {name:?}"), SKIP_CHECKSUMS));
            }
        }
        Ok(())
    }

    fn compare(&self, name: &str, parts: Vec<Part>, expected: &Checksum, observer: &Observer) -> Result<(), Error> {
        let length = parts.iter().map(|part| part.length).sum();
        let mut reader = counted(Joined(parts.into()), length, observer);
        let (mut context, mut buffer) = (Context::new(expected.algorithm), vec![0; 1 << 20]);
        while let count @ 1.. = reader.read(&mut buffer).map_err(|cause| of_file(&self.name, cause))? {
            context.update(&buffer[..count]);
        }
        let hex = data_encoding::HEXLOWER.encode(context.finish().as_ref());
        if hex == expected.hex {
            return Ok(());
        }
        let text = format!("{name:?} in {} does not match the checksum in the manifest", self.name);
        Err(error(Corrupt, text, &format!("{COPY_AGAIN}; {SKIP_CHECKSUMS}")))
    }

    /// A regular file of the appliance. `None`: there is none of that name.
    fn file(&self, name: &str) -> Result<Option<Part>, Error> {
        let outside = || {
            let why = format!("it refers to {name:?}, which is not a regular file in its directory");
            self.invalid(&why, "if you trust the appliance, import that file directly")
        };
        match &self.files {
            Files::Archive(members) => Ok(members.get(name).cloned()),
            Files::Directory(_) if name.contains('/') => Err(outside()),
            // An unpacked archive can contain symbolic links, devices and pipes.
            Files::Directory(dir) => {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let failed = |cause| of_file(&format!("{name:?}"), cause);
                match dir.join(name).symlink_metadata() {
                    Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
                    Err(cause) => Err(failed(cause)),
                    Ok(found) if !found.is_file() => Err(outside()),
                    Ok(found) => {
                        let file = rustix::fs::open(dir.join(name), flags, Mode::empty());
                        Ok(Some(Part::whole(File::from(file.map_err(|errno| failed(errno.into()))?), found.len())))
                    }
                }
            }
        }
    }

    fn text(&self, part: &Part) -> Result<String, Error> {
        if part.length > TEXT_BYTES_MAX {
            return Err(self.invalid("its description or manifest is too large", ""));
        }
        let bytes = part.head(part.length).map_err(|cause| of_file(&self.name, cause))?;
        // Some tools pad the description, so that they can edit it in place.
        let unpadded = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        let text = decode_text(&bytes).or_else(|_| decode_text(unpadded));
        text.map_err(|_| self.invalid("its description or manifest is not UTF-8 text", ""))
    }

    fn invalid(&self, why: &str, next: &str) -> Error {
        error(Invalid, format!("cannot import appliance {}: {why}", self.name), next)
    }

    fn lacks(&self, name: &str) -> Error {
        error(
            Corrupt,
            format!("appliance {} is incomplete or truncated: it has no file {name:?}", self.name),
            COPY_AGAIN,
        )
    }
}

/// The regular members of a tar archive, by path.
fn members(archive: &Part) -> io::Result<BTreeMap<String, Part>> {
    let mut file = &*archive.file;
    file.rewind()?;
    let (mut tar, mut members) = (tar::Archive::new(file), BTreeMap::new());
    for entry in tar.entries_with_seek()?.take(MEMBERS_MAX) {
        let entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
        if entry.header().entry_type().is_file() {
            let part = archive.slice(entry.raw_file_position(), entry.size());
            let part = part.ok_or_else(|| io::Error::other(format!("it ends within {path}")))?;
            members.insert(path, part);
        }
    }
    Ok(members)
}
