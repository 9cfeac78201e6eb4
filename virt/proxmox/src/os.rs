//! What a storage reads and writes in Proxmox's cluster file system (docs/format/proxmox.md). The simulator does not use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "see the module's description")]

use crate::names::disks_in_configuration;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use xsan_api::ApiError;

/// A storage in the configuration of one Proxmox installation.
pub struct Installation {
    /// Usually `/etc/pve`.
    pub dir: PathBuf,
    /// The ID of the storage.
    pub storage: String,
}

fn failed(path: &Path, error: &io::Error) -> ApiError {
    let advice = "check with `pvecm status` that Proxmox has quorum, and try again";
    ApiError::new(xsan_env::error::kind(error), format!("{}: {error}", path.display()), advice)
}

fn if_present<T>(path: &Path, outcome: io::Result<T>) -> Result<Option<T>, ApiError> {
    match outcome {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        outcome => outcome.map(Some).map_err(|error| failed(path, &error)),
    }
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, ApiError> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    Ok(if_present(dir, paths)?.unwrap_or_default())
}

impl Installation {
    pub(crate) fn owner_file(&self) -> PathBuf {
        self.dir.join(format!("priv/storage/{}.xsan-owner", self.storage))
    }

    /// The storage's owner ID, if it has one yet.
    pub(crate) fn owner(&self) -> Result<Option<String>, ApiError> {
        let path = self.owner_file();
        let text = if_present(&path, fs::read_to_string(&path))?.unwrap_or_default();
        Ok(text.split_whitespace().next().map(str::to_owned))
    }

    /// Unless it `replaces` the ID, it leaves a file that another host has just created.
    pub(crate) fn set_owner(&self, owner: &str, replaces: bool) -> Result<(), ApiError> {
        let path = self.owner_file();
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut file = if replaces { File::create(&path) } else { File::create_new(&path) }?;
            file.write_all(format!("{owner}\n").as_bytes())
        };
        match write() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && !replaces => Ok(()),
            written => written.map_err(|error| failed(&path, &error)),
        }
    }

    /// The disks of the storage that the configuration of any guest names.
    pub(crate) fn configured_disks(&self) -> Result<BTreeSet<String>, ApiError> {
        let mut disks = BTreeSet::new();
        for node in entries(&self.dir.join("nodes"))? {
            let files = [entries(&node.join("qemu-server"))?, entries(&node.join("lxc"))?].concat();
            for path in files.iter().filter(|path| path.extension().is_some_and(|it| it == "conf")) {
                let bytes = if_present(path, fs::read(path))?.unwrap_or_default();
                disks.extend(disks_in_configuration(&self.storage, &String::from_utf8_lossy(&bytes)));
            }
        }
        Ok(disks)
    }
}

/// The configuration of the guests, as one host sees it.
#[derive(Clone)]
pub(crate) struct GuestFiles {
    /// Usually `/etc/pve`.
    pub dir: PathBuf,
}

/// The folders of virtual machines and of containers.
pub(crate) const MACHINES: &str = "qemu-server";
pub(crate) const CONTAINERS: &str = "lxc";

impl GuestFiles {
    pub(crate) fn is_installed(&self) -> bool {
        self.dir.is_dir()
    }

    /// The guests of this host. It fails while the cluster file system is not mounted, which must not look like no guests.
    pub(crate) fn numbers(&self) -> Result<Vec<u32>, ApiError> {
        let machines = self.dir.join(MACHINES);
        fs::metadata(&machines).map_err(|error| failed(&machines, &error))?;
        let files = [entries(&machines)?, entries(&self.dir.join(CONTAINERS))?].concat();
        Ok(files.iter().filter_map(|path| path.file_name()?.to_str()?.strip_suffix(".conf")?.parse().ok()).collect())
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<String>, ApiError> {
        let path = self.dir.join(name);
        Ok(if_present(&path, fs::read(&path))?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Whether any host has a guest with this number.
    pub(crate) fn is_taken(&self, number: u32) -> Result<bool, ApiError> {
        let hosts = entries(&self.dir.join("nodes"))?.into_iter().chain([self.dir.clone()]);
        let mut files =
            hosts.flat_map(|host| [MACHINES, CONTAINERS].map(|it| host.join(format!("{it}/{number}.conf"))));
        Ok(files.any(|path| path.exists()))
    }

    /// Fails if the file exists. For a guest, Proxmox also refuses it if another host has its number.
    pub(crate) fn create(&self, name: &str, content: &[u8]) -> Result<(), ApiError> {
        let path = self.dir.join(name);
        File::create_new(&path).and_then(|mut file| file.write_all(content)).map_err(|error| failed(&path, &error))
    }

    pub(crate) fn replace(&self, name: &str, text: &str) -> Result<(), ApiError> {
        let (path, new) = (self.dir.join(name), self.dir.join(format!("{name}.tmp.{}", std::process::id())));
        let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&new, text));
        written.and_then(|()| fs::rename(&new, &path)).map_err(|error| failed(&path, &error))
    }

    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.dir.join(name));
    }
}
