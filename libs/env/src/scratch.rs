//! Memory that outlives the process, but not the boot of its host.
//!
//! It is a mapped file in `/dev/shm`. A store costs no system call and never waits for a disk, and no image of a disk contains it.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};

/// How many words a [`Scratch`] has.
pub const WORDS: usize = 4096;
const BYTES: usize = WORDS * size_of::<u64>();
/// Extension of the link that names the owner of a file.
const OWNER: &str = "owner";

/// [`WORDS`] numbers, zero at first. A process that is killed leaves them as they were after some prefix of its stores.
#[derive(Debug)]
pub struct Scratch(MmapRegion);

/// Memory that ends with its last handle.
impl Default for Scratch {
    fn default() -> Self {
        Self(MmapRegion::new(BYTES).expect("memory is available"))
    }
}

impl Scratch {
    /// Opens or creates the memory `name`, and removes what belongs to directories that no longer exist. This one stays as long as
    /// the directory `owner` (an absolute path) does. Blocks.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn open(name: &str, owner: &Path) -> io::Result<Self> {
        let directory = private_directory()?;
        remove_orphans(&directory);
        let path = directory.join(name);
        match symlink(owner, path.with_extension(OWNER)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() != BYTES as u64 {
            // Written, not extended: a store into a hole of a full file system raises SIGBUS.
            file.write_all_at(&vec![0; BYTES], 0)?;
        }
        MmapRegion::from_file(FileOffset::new(file, 0), BYTES).map(Self).map_err(io::Error::other)
    }

    /// The word at `index`, which is below [`WORDS`].
    pub fn load(&self, index: usize) -> u64 {
        self.word(index).load(Ordering::Acquire)
    }

    /// Sets the word at `index`, which is below [`WORDS`].
    pub fn store(&self, index: usize, value: u64) {
        self.word(index).store(value, Ordering::Release);
    }

    fn word(&self, index: usize) -> &AtomicU64 {
        self.0.get_atomic_ref(index * size_of::<u64>()).expect("an index below WORDS")
    }
}

/// Everybody may create entries in `/dev/shm`, so the directory must prove to be this user's.
fn private_directory() -> io::Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let directory = PathBuf::from(format!("/dev/shm/xsan-{user}"));
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let found = fs::symlink_metadata(&directory)?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let reason = format!("{} is not a private directory of this user", directory.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(directory)
}

/// Best effort: other processes do the same.
fn remove_orphans(directory: &Path) {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    for link in paths.filter(|path| path.extension().is_some_and(|extension| extension == OWNER)) {
        if matches!(link.try_exists(), Ok(false)) {
            let _ = fs::remove_file(link.with_extension(""));
            let _ = fs::remove_file(link);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_outlive_their_handle_but_not_their_directory() {
        let name = format!("test-{}", std::process::id());
        let owner = std::env::temp_dir().join(format!("xsan-scratch-{name}"));
        fs::create_dir_all(&owner).expect("a directory");
        Scratch::open(&name, &owner).expect("created").store(WORDS - 1, 7);
        assert_eq!(Scratch::open(&name, &owner).expect("opened").load(WORDS - 1), 7);
        fs::remove_dir(&owner).expect("removed");
        assert_eq!(Scratch::open(&name, &owner).expect("created again").load(WORDS - 1), 0);
    }
}
