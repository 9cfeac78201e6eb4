//! The UEFI variables and the TPM state of libvirt's guests (docs/design/guest-backups.md#files-of-the-host). Every function blocks.

use crate::definition::{Firmware, Location};
use crate::guest::{NVRAM, TPM_PREFIX};
use crate::{Error, error};
use rustix::fs::{Access, Mode, OFlags};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use xsan_backup::{GUEST_FILE_BYTES_MAX, GuestFile};
use xsan_types::ErrorKind::{Exists, Invalid};

/// The content of all files of a guest, without their final zeroes. It must fit into one message between hosts.
const CONTENT_BYTES_MAX: usize = 1536 << 10;
const TPM_FILES_MAX: usize = 16;
/// A running guest can change a file while it is read, so it counts when two reads agree.
const READS_MAX: usize = 5;

/// The state directory of libvirt's system instance.
pub(crate) struct LibvirtFiles(PathBuf);

/// The file with the UEFI variables of a guest, and the directory with the state of its TPM.
#[derive(Default)]
pub(crate) struct Paths {
    pub nvram: Option<PathBuf>,
    pub tpm: Option<PathBuf>,
}

/// The files that a restore writes.
#[derive(Default)]
pub(crate) struct NewFiles {
    files: Vec<(PathBuf, GuestFile)>,
    /// The directory of the TPM, if it gets files.
    tpm: Option<PathBuf>,
    /// UEFI variables that exist with the right content. An interrupted restore has left them, unless a guest uses them.
    pub adopted: Option<PathBuf>,
}

fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains(|it: char| it == '/' || it.is_control())
}

fn read_once(path: &Path) -> io::Result<Vec<u8>> {
    // QEMU and swtpm own these directories, and must not get another file into a backup.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let (file, mut bytes) = (File::from(rustix::fs::open(path, flags, Mode::empty())?), Vec::new());
    let found = file.metadata()?;
    if !found.is_file() || found.len() > GUEST_FILE_BYTES_MAX {
        return Err(io::Error::other("it is not a regular file of at most 64 MiB"));
    }
    file.take(GUEST_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// `budget` has the bytes that the guest's files may still have.
fn read_file(path: &Path, name: String, budget: &mut usize) -> io::Result<GuestFile> {
    let mut content = read_once(path)?;
    for _ in 1..READS_MAX {
        if std::mem::replace(&mut content, read_once(path)?) == content {
            let size = content.len() as u64;
            content.truncate(content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            let too_large = || io::Error::other("the guest's files have more than 1.5 MiB of data");
            *budget = budget.checked_sub(content.len()).ok_or_else(too_large)?;
            return Ok(GuestFile { name, size, content });
        }
    }
    Err(io::Error::other("it keeps changing"))
}

fn read_tpm(dir: &Path, budget: &mut usize) -> io::Result<Vec<GuestFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // swtpm's lock, and the file that it is about to rename.
        if !is_plain(&name) || name.starts_with("TMP") {
            continue;
        }
        if files.len() == TPM_FILES_MAX {
            return Err(io::Error::other("it has too many files"));
        }
        files.push(read_file(&dir.join(&name), format!("{TPM_PREFIX}{name}"), budget)?);
    }
    Ok(files)
}

impl LibvirtFiles {
    pub(crate) fn of_this_host() -> Self {
        Self(xsan_virt::hypervisor_root().join("var/lib/libvirt"))
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.0.join("qemu").is_dir()
    }

    /// Where libvirt puts the UEFI variables of a guest by default.
    pub(crate) fn nvram(&self, firmware: &Firmware) -> Result<PathBuf, Error> {
        let (name, (folder, ending)) = (&firmware.name, firmware.nvram_default);
        match is_plain(name) {
            true => Ok(self.0.join(format!("qemu/{folder}/{name}{ending}"))),
            false => {
                Err(error(Invalid, format!("{name:?} cannot be the name of a guest"), "choose another with --name"))
            }
        }
    }

    fn tpm(&self, firmware: &Firmware) -> Option<PathBuf> {
        let version = if firmware.is_tpm_1 { "tpm1.2" } else { "tpm2" };
        Some(self.0.join("swtpm").join(firmware.uuid.as_ref()?).join(version))
    }

    pub(crate) fn paths(&self, firmware: &Firmware) -> Paths {
        let resolve = |location: &Location, default| match location {
            Location::At(path) => Some(path.clone()),
            Location::Default => default,
            Location::None | Location::Elsewhere => None,
        };
        Paths {
            nvram: resolve(&firmware.nvram, self.nvram(firmware).ok()),
            tpm: resolve(&firmware.tpm, self.tpm(firmware)),
        }
    }

    /// Those of its paths that exist where libvirt puts them by default.
    pub(crate) fn defaults(&self, firmware: &Firmware) -> Paths {
        Paths { nvram: self.nvram(firmware).ok().filter(|path| path.exists()), tpm: self.tpm(firmware) }
    }

    /// A number that changes with the files of a guest.
    pub(crate) fn stamp(&self, firmware: &Firmware) -> u64 {
        let Paths { nvram, tpm } = self.paths(firmware);
        let of_tpm = tpm.into_iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        super::stamp::of(nvram.into_iter().chain(of_tpm.map(|entry| entry.path()))).unwrap_or(0)
    }

    /// The files of a guest, and what could not be read. A guest that has never run has none.
    pub(crate) fn read(&self, firmware: &Firmware, is_active: bool) -> (Vec<GuestFile>, Vec<String>) {
        let (mut files, mut unread, mut budget) = (Vec::new(), Vec::new(), CONTENT_BYTES_MAX);
        let mut add = |part: &str, path: &Path, read: io::Result<Vec<GuestFile>>| match read {
            Ok(read) => files.extend(read),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound && !is_active => {}
            Err(cause) => unread.push(format!("{part} ({}: {cause})", path.display())),
        };
        let Paths { nvram, tpm } = self.paths(firmware);
        if let Some(path) = nvram {
            add("its UEFI variables", &path, read_file(&path, NVRAM.into(), &mut budget).map(|file| vec![file]));
        }
        if let Some(dir) = tpm {
            add("the state of its TPM", &dir, read_tpm(&dir, &mut budget));
        }
        (files, unread)
    }

    /// Decides where stored files go: to libvirt's defaults for the guest's name and UUID, unless the definition has the paths
    /// of the `present` guest that it replaces. It fails if another guest has left its state there.
    pub(crate) fn place(
        &self,
        firmware: &Firmware,
        files: &[GuestFile],
        present: Option<&Paths>,
    ) -> Result<NewFiles, Error> {
        let named = self.paths(firmware);
        let own_nvram = present.and_then(|present| present.nvram.as_ref());
        let nvram = named.nvram.filter(|path| Some(path) == own_nvram).map_or_else(|| self.nvram(firmware), Ok)?;
        let tpm = named.tpm.filter(|dir| present.is_some_and(|it| it.tpm.as_ref() == Some(dir))).or(self.tpm(firmware));
        let mut new = NewFiles::default();
        for file in files {
            let of_tpm =
                file.name.strip_prefix(TPM_PREFIX).filter(|name| is_plain(name) && new.files.len() <= TPM_FILES_MAX);
            let path = match of_tpm.zip(tpm.as_ref()) {
                Some((name, dir)) => new.tpm.insert(dir.clone()).join(name),
                None if file.name == NVRAM => nvram.clone(),
                None => return Err(error(Invalid, format!("the guest has the unknown file {:?}", file.name), "")),
            };
            let dir = path.ancestors().skip(1).find(|dir| dir.exists()).unwrap_or(Path::new("/"));
            rustix::fs::access(dir, Access::WRITE_OK).map_err(|cause| cannot_write(dir, &cause.into()))?;
            new.files.push((path, file.clone()));
        }
        // Whether it exists. It may, if it has nothing but stored files.
        let check = |path: &Path, found: io::Result<Vec<GuestFile>>| match found {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(false),
            Ok(found) if found.iter().all(|file| files.contains(file)) => Ok(true),
            _ => Err(already_exists(path)),
        };
        let mut budget = CONTENT_BYTES_MAX;
        if Some(&nvram) != own_nvram && files.iter().any(|file| file.name == NVRAM) {
            let found = read_file(&nvram, NVRAM.into(), &mut budget).map(|file| vec![file]);
            new.adopted = check(&nvram, found)?.then_some(nvram);
        }
        if let (Some(dir), None) = (&new.tpm, present) {
            check(dir, read_tpm(dir, &mut budget))?;
        }
        Ok(new)
    }
}

pub(crate) fn already_exists(path: &Path) -> Error {
    let advice = "move it away if no guest uses it, or restore a copy with another --name";
    error(Exists, format!("{} already exists", path.display()), advice)
}

fn cannot_write(path: &Path, cause: &io::Error) -> Error {
    error(xsan_env::error::kind(cause), format!("cannot write {}: {cause}", path.display()), "")
}

impl NewFiles {
    /// Each file is replaced as a whole, so this can be repeated after a crash.
    pub(crate) fn write(&self) -> Result<(), Error> {
        for (path, file) in &self.files {
            write_file(path, file).map_err(|cause| cannot_write(path, &cause))?;
        }
        // swtpm would combine the other files of a later state with these.
        let remove_others = |dir: &Path| {
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if is_plain(&entry.file_name().to_string_lossy()) && self.files.iter().all(|it| it.0 != entry.path()) {
                    fs::remove_file(entry.path())?;
                }
            }
            File::open(dir)?.sync_all()
        };
        self.tpm.iter().try_for_each(|dir| remove_others(dir).map_err(|cause| cannot_write(dir, &cause)))
    }
}

/// It gets the owner of its directory. libvirt gives the state of a TPM to swtpm's user when the guest starts.
fn write_file(path: &Path, stored: &GuestFile) -> io::Result<()> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::NotFound)?;
    DirBuilder::new().recursive(true).mode(0o711).create(dir.parent().unwrap_or(dir))?;
    DirBuilder::new().recursive(true).mode(if stored.name == NVRAM { 0o755 } else { 0o700 }).create(dir)?;
    let new = dir.join(format!(".{}.new", name.display()));
    let _ = fs::remove_file(&new);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    let owner = dir.metadata()?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    file.write_all(&stored.content)?;
    file.set_len(stored.size)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "00000000-0000-4000-8000-000000000001";

    fn firmware(name: &str, uuid: &str) -> Firmware {
        let parts = "<os><nvram/></os><devices><tpm><backend type='emulator'/></tpm></devices>";
        Firmware::of(&format!("<domain><name>{name}</name><uuid>{uuid}</uuid>{parts}</domain>")).unwrap()
    }

    #[test]
    fn no_text_of_a_backup_places_a_file_outside_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let files = LibvirtFiles(dir.path().into());
        let place = |name, uuid, file: &str| {
            let file = GuestFile { name: file.into(), size: 0, content: Vec::new() };
            let stored =
                Firmware { nvram: Location::At("/a".into()), tpm: Location::At("/a".into()), ..firmware(name, uuid) };
            files.place(&stored, &[file], None).ok().map(|placed| placed.files[0].0.clone())
        };
        assert_eq!(place("a", UUID, "nvram").unwrap(), dir.path().join("qemu/nvram/a_VARS.fd"));
        assert_eq!(place("a", UUID, "tpm/b").unwrap(), dir.path().join(format!("swtpm/{UUID}/tpm2/b")));
        for file in ["tpm/../b", "tpm//b", "tpm/..", "tpm/", "/b", "firewall"] {
            assert_eq!(place("a", UUID, file), None, "{file}");
        }
        assert_eq!([place("../a", UUID, "nvram"), place("a", "../..", "tpm/b")], [None, None]);
    }

    #[test]
    fn only_a_rollback_replaces_other_state_and_leaves_nothing_of_it() {
        let dir = tempfile::tempdir().unwrap();
        let (files, firmware) = (LibvirtFiles(dir.path().into()), firmware("a", UUID));
        let state = |names: &[&str], byte| {
            Vec::from_iter(names.iter().map(|name| GuestFile { name: (*name).into(), size: 9, content: vec![byte] }))
        };
        let (old, new) = (state(&["nvram", "tpm/a"], 1), state(&["nvram", "tpm/a", "tpm/b"], 2));
        for _ in 0..2 {
            files.place(&firmware, &new, None).unwrap().write().unwrap();
        }
        assert!(files.place(&firmware, &old[..1], None).is_err() && files.place(&firmware, &old[1..], None).is_err());
        files.place(&firmware, &old, Some(&files.paths(&firmware))).unwrap().write().unwrap();
        assert_eq!(files.read(&firmware, true), (old, Vec::new()));
    }

    #[test]
    fn a_link_or_a_large_file_is_reported_and_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let (files, firmware) = (LibvirtFiles(dir.path().into()), firmware("a", UUID));
        assert_eq!([false, true].map(|is_active| files.read(&firmware, is_active).1.len()), [0, 2]);
        let (nvram, tpm) = (files.nvram(&firmware).unwrap(), files.tpm(&firmware).unwrap());
        [nvram.parent().unwrap(), &tpm].iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        fs::write(&nvram, vec![1; CONTENT_BYTES_MAX + 1]).unwrap();
        fs::write(dir.path().join("other"), "x").unwrap();
        std::os::unix::fs::symlink(dir.path().join("other"), tpm.join("tpm2-00.permall")).unwrap();
        let (read, unread) = files.read(&firmware, false);
        assert_eq!((read.len(), unread.len()), (0, 2));
    }
}
