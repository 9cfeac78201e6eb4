//! The UEFI variables and the TPM state of libvirt's guests (docs/design/guest-backups.md#files-of-the-host). Every function blocks.

use crate::definition::{Firmware, Location};
use crate::guest::{NVRAM, TPM_PREFIX};
use crate::{Error, error};
use rustix::fs::{Mode, OFlags};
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

/// The directory under which the hypervisor's files are. Tests set another.
pub(crate) fn root() -> PathBuf {
    std::env::var_os("XSAN_HYPERVISOR_ROOT").map_or_else(|| "/".into(), PathBuf::from)
}

/// The state directory of libvirt's system instance.
pub(crate) struct LibvirtFiles(PathBuf);

/// A file that a restore creates.
pub(crate) struct NewFile {
    path: PathBuf,
    file: GuestFile,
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
        Self(root().join("var/lib/libvirt"))
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.0.join("qemu").is_dir()
    }

    /// Where libvirt puts the UEFI variables of a guest by default.
    pub(crate) fn nvram(&self, firmware: &Firmware) -> Result<PathBuf, Error> {
        let (name, extension) = (&firmware.name, if firmware.is_nvram_qcow2 { "qcow2" } else { "fd" });
        match is_plain(name) {
            true => Ok(self.0.join(format!("qemu/nvram/{name}_VARS.{extension}"))),
            false => {
                Err(error(Invalid, format!("{name:?} cannot be the name of a guest"), "choose another with --name"))
            }
        }
    }

    fn tpm(&self, firmware: &Firmware) -> Option<PathBuf> {
        let version = if firmware.is_tpm_1 { "tpm1.2" } else { "tpm2" };
        Some(self.0.join("swtpm").join(firmware.uuid.as_ref()?).join(version))
    }

    /// The files of a guest, and what could not be read. A guest that has never run has none.
    pub(crate) fn read(&self, firmware: &Firmware, is_active: bool) -> (Vec<GuestFile>, Vec<String>) {
        let (mut files, mut unread, mut budget) = (Vec::new(), Vec::new(), CONTENT_BYTES_MAX);
        let mut add = |part: &str, path: &Path, read: io::Result<Vec<GuestFile>>| match read {
            Ok(read) => files.extend(read),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound && !is_active => {}
            Err(cause) => unread.push(format!("{part} ({}: {cause})", path.display())),
        };
        let resolve = |location: &Location, default| match location {
            Location::At(path) => Some(path.clone()),
            Location::Default => default,
            Location::None | Location::Elsewhere => None,
        };
        if let Some(path) = resolve(&firmware.nvram, self.nvram(firmware).ok()) {
            add("its UEFI variables", &path, read_file(&path, NVRAM.into(), &mut budget).map(|file| vec![file]));
        }
        if let Some(dir) = resolve(&firmware.tpm, self.tpm(firmware)) {
            add("the state of its TPM", &dir, read_tpm(&dir, &mut budget));
        }
        (files, unread)
    }

    /// Decides where the files of a backup go. That depends only on the guest's name and UUID, never on a stored path. It fails
    /// if another guest has left its state there.
    pub(crate) fn place(&self, firmware: &Firmware, files: Vec<GuestFile>) -> Result<Vec<NewFile>, Error> {
        let (nvram, tpm) = (self.nvram(firmware)?, self.tpm(firmware));
        let mut placed: Vec<NewFile> = Vec::new();
        for file in files {
            let of_tpm =
                file.name.strip_prefix(TPM_PREFIX).filter(|name| is_plain(name) && placed.len() <= TPM_FILES_MAX);
            let (path, taken) = match of_tpm.zip(tpm.as_ref()) {
                Some((name, dir)) => (dir.join(name), dir),
                None if file.name == NVRAM => (nvram.clone(), &nvram),
                None => return Err(error(Invalid, format!("the backup has the unknown file {:?}", file.name), "")),
            };
            if taken.symlink_metadata().is_ok() {
                let advice = "move it away if no guest uses it, or restore a copy with --name";
                return Err(error(Exists, format!("{} already exists", taken.display()), advice));
            }
            placed.push(NewFile { path, file });
        }
        Ok(placed)
    }
}

impl NewFile {
    /// It gets the owner of its directory. libvirt gives the state of a TPM to swtpm's user when the guest starts.
    pub(crate) fn write(&self) -> Result<(), Error> {
        let write = || {
            let dir = self.path.parent().ok_or(io::ErrorKind::NotFound)?;
            DirBuilder::new().recursive(true).mode(0o711).create(dir.parent().ok_or(io::ErrorKind::NotFound)?)?;
            DirBuilder::new().recursive(true).mode(if self.file.name == NVRAM { 0o755 } else { 0o700 }).create(dir)?;
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&self.path)?;
            let owner = dir.metadata()?;
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.write_all(&self.file.content)?;
            file.set_len(self.file.size)?;
            file.sync_all()?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|cause: io::Error| {
            error(xsan_env::error::kind(&cause), format!("cannot write {}: {cause}", self.path.display()), "")
        })
    }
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
        let files = LibvirtFiles("/nonexistent".into());
        let place = |name, uuid, file: &str| {
            let file = GuestFile { name: file.into(), size: 0, content: Vec::new() };
            files.place(&firmware(name, uuid), vec![file]).ok().map(|placed| placed[0].path.display().to_string())
        };
        assert_eq!(place("a", UUID, "nvram").unwrap(), "/nonexistent/qemu/nvram/a_VARS.fd");
        assert_eq!(place("a", UUID, "tpm/b").unwrap(), format!("/nonexistent/swtpm/{UUID}/tpm2/b"));
        for file in ["tpm/../b", "tpm//b", "tpm/..", "tpm/", "/b", "firewall"] {
            assert_eq!(place("a", UUID, file), None, "{file}");
        }
        assert_eq!([place("../a", UUID, "nvram"), place("a", "../..", "tpm/b")], [None, None]);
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
