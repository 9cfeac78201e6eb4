//! What a storage reads and writes in Proxmox's cluster file system (docs/format/proxmox.md). The simulator does not use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "see the module's description")]

use crate::names::disks_in_configuration;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use xsan_api::ApiError;

/// A storage in the configuration of one Proxmox installation.
#[doc(hidden)]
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
