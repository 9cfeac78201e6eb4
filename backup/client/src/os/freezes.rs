//! Records the freezes in progress in a node's directory (docs/format/freezes.md). Every function blocks.

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PREFIX: &str = "frozen-guest-";
const VERSION: u32 = 1;
const BYTES_MAX: u64 = 4096;

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    guest: String,
}

/// A guest that XSAN may have frozen. The process that has the record locked is responsible for the thaw.
pub struct FreezeRecord {
    /// The guest.
    pub domain: String,
    /// The record's file.
    pub path: PathBuf,
    file: File,
}

impl FreezeRecord {
    /// It is not synced: a failure of the host ends its guests too.
    pub(crate) fn create(node_dir: &Path, domain: &str, id: u64) -> io::Result<Self> {
        let path = node_dir.join(format!("{PREFIX}{id:016x}.json"));
        let content = serde_json::to_vec(&Content { version: VERSION, guest: domain.to_owned() })?;
        let record = Self { domain: domain.to_owned(), file: File::create_new(&path)?, path };
        // Others ignore an empty file, so it is locked before it counts.
        if let Err(error) = record.file.lock().and_then(|()| (&record.file).write_all(&content)) {
            let _ = record.remove();
            return Err(error);
        }
        Ok(record)
    }

    /// Locks and returns the records that no process has locked.
    pub fn abandoned(node_dir: &Path) -> Vec<Self> {
        Self::read_all(node_dir, |file| file.try_lock().is_ok())
    }

    /// The guests of all records, including those that a process has locked.
    pub fn guests(node_dir: &Path) -> Vec<String> {
        Self::read_all(node_dir, |_| true).into_iter().map(|record| record.domain).collect()
    }

    fn read_all(node_dir: &Path, accept: impl Fn(&File) -> bool) -> Vec<Self> {
        let is_record = |entry: &std::fs::DirEntry| {
            entry.file_name().to_string_lossy().starts_with(PREFIX) && entry.file_type().is_ok_and(|it| it.is_file())
        };
        let entries = std::fs::read_dir(node_dir).into_iter().flatten().flatten();
        entries.filter(is_record).filter_map(|entry| Self::read(entry.path(), &accept)).collect()
    }

    fn read(path: PathBuf, accept: impl FnOnce(&File) -> bool) -> Option<Self> {
        let file = File::open(&path).ok().filter(accept)?;
        let mut text = String::new();
        (&file).take(BYTES_MAX).read_to_string(&mut text).ok()?;
        let content = serde_json::from_str::<Content>(&text).ok().filter(|content| content.version == VERSION)?;
        // Its holder may have finished since the file was opened.
        Some(Self { domain: content.guest, path, file }).filter(Self::exists)
    }

    /// Whether nobody has removed it.
    pub fn exists(&self) -> bool {
        !self.file.metadata().is_ok_and(|found| found.nlink() == 0)
    }

    /// Removes it, once the guest is known not to be frozen by XSAN.
    pub fn remove(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_the_documented_bytes_and_is_abandoned_only_when_nobody_holds_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("frozen-guest-empty.json"), "").unwrap();
        std::fs::write(dir.path().join("frozen-guest-newer.json"), r#"{"version":2,"guest":"db"}"#).unwrap();
        let held = FreezeRecord::create(dir.path(), "web1", 0xab).unwrap();
        let bytes = std::fs::read(dir.path().join("frozen-guest-00000000000000ab.json")).unwrap();
        assert_eq!(bytes, br#"{"version":1,"guest":"web1"}"#);
        assert!(FreezeRecord::abandoned(dir.path()).is_empty());
        assert_eq!(FreezeRecord::guests(dir.path()), ["web1"]);
        drop(held);
        let taken = FreezeRecord::abandoned(dir.path());
        assert_eq!(taken.iter().map(|record| record.domain.as_str()).collect::<Vec<_>>(), ["web1"]);
        assert!(FreezeRecord::abandoned(dir.path()).is_empty());
        taken[0].remove().unwrap();
        assert!(!taken[0].exists());
    }
}
