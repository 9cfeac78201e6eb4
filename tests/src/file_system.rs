//! A guest's file system on a volume, mounted on this machine: `nbdfuse` shows the volume as a file, and a loop device makes a disk of it.
//!
//! Its files are written as careful programs do it: the new version beside the old one, synced, renamed over it, and the directory synced.
//! Whoever does so may rely on finding each file whole, in the version that was synced last or a newer one.

use crate::random::Random;
use crate::wait::eventually;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Names that are used again and again.
const FILES: u64 = 40;
/// Bytes of the longest file.
const FILE_BYTES_MAX: u64 = 128 << 10;
/// Bytes before a file's content: name, version, length.
const HEAD: usize = 24;

/// Attempts to unmount.
const UNMOUNTS: usize = 100;

/// Which one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The usual one.
    Ext4,
    /// With a log of its own kind.
    Xfs,
    /// One that never overwrites.
    Btrfs,
}

impl Kind {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Ext4, Self::Xfs, Self::Btrfs];

    /// Its name, for `mount` and for people.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
        }
    }

    /// Creates one on a disk or in an image.
    pub(crate) fn make_on(self, disk: &Path) -> Result<(), String> {
        run(&[&format!("mkfs.{}", self.name()), "-q"], &[disk]).map(drop)
    }

    /// The command that looks through one and changes nothing.
    fn check(self) -> &'static [&'static str] {
        match self {
            Self::Ext4 => &["e2fsck", "-fn"],
            Self::Xfs => &["xfs_repair", "-n"],
            Self::Btrfs => &["btrfs", "check", "--readonly"],
        }
    }
}

fn run(command: &[&str], arguments: &[&Path]) -> Result<String, String> {
    let output = Command::new(command[0]).args(&command[1..]).args(arguments).output();
    let output = output.map_err(|error| format!("{}: {error}", command[0]))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(format!("{command:?} {arguments:?}: {}: {} {}", output.status, text(&output.stdout), text(&output.stderr)))
}

/// A volume as a disk of this machine, with what is mounted from it.
#[derive(Debug)]
pub(crate) struct LoopDisk {
    fuse: Child,
    /// Where `nbdfuse` shows the file.
    place: PathBuf,
    device: PathBuf,
    files: Option<PathBuf>,
}

impl LoopDisk {
    pub(crate) fn new(place: PathBuf, socket: &Path, volume: &str) -> Result<Self, String> {
        let uri = format!("nbd+unix:///{volume}?socket={}", socket.display());
        let log = place.with_extension("log");
        std::fs::create_dir_all(&place).map_err(|error| format!("{}: {error}", place.display()))?;
        // It complains when its server is killed, which is what happens here.
        let complaints = File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        let fuse = Command::new("nbdfuse").arg(&place).arg(uri).stdin(Stdio::null()).stderr(complaints).spawn();
        let fuse = fuse.map_err(|error| format!("nbdfuse: {error}"))?;
        let mut disk = Self { fuse, place, device: PathBuf::new(), files: None };
        let (file, mut ended) = (disk.place.join("nbd"), None);
        eventually("nbdfuse shows the volume", || {
            ended = disk.fuse.try_wait().expect("state of the process");
            if ended.is_some() || file.exists() { Ok(()) } else { Err("nothing".to_owned()) }
        });
        if let Some(status) = ended {
            return Err(format!("nbdfuse: {status}: {}", std::fs::read_to_string(log).unwrap_or_default()));
        }
        disk.device = run(&["losetup", "--find", "--show"], &[&file])?.into();
        Ok(disk)
    }

    pub(crate) fn mount(&mut self, kind: Kind, files: PathBuf) -> Result<(), String> {
        std::fs::create_dir_all(&files).map_err(|error| format!("{}: {error}", files.display()))?;
        run(&["mount", "-t", kind.name()], &[&self.device, &files])?;
        self.files = Some(files);
        Ok(())
    }

    fn unmount(&mut self) -> Result<(), String> {
        let Some(files) = self.files.take() else { return Ok(()) };
        // Another thread that starts a program has this one's files open, for a moment.
        let mut unmounted = Ok(String::new());
        for _ in 0..UNMOUNTS {
            unmounted = run(&["umount"], &[&files]);
            if unmounted.is_ok() {
                break;
            }
        }
        // A mount namespace that another test has created meanwhile has a copy of the mount, and XFS and btrfs refuse a
        // second mount of one file system. Removing the mount point detaches all copies.
        unmounted.and_then(|_| std::fs::remove_dir(&files).map_err(|error| format!("{}: {error}", files.display())))
    }
}

impl Drop for LoopDisk {
    /// As far as it goes: a step that fails is one that was not made.
    fn drop(&mut self) {
        drop(self.unmount());
        drop(run(&["losetup", "--detach"], &[&self.device]));
        drop(run(&["umount", "--lazy"], &[&self.place]));
        let _ = self.fuse.kill();
        let _ = self.fuse.wait();
    }
}

/// A guest with a file system on a volume.
#[derive(Debug)]
pub struct FileSystem {
    kind: Kind,
    volume: String,
    /// Its mounts and what belongs to them.
    dir: PathBuf,
    random: Random,
    /// The version of each file that was synced last, by name.
    synced: BTreeMap<u64, u64>,
    /// The newest of all, synced or not.
    version: u64,
}

impl FileSystem {
    /// Makes one on a volume that `socket` serves, and mounts it once.
    ///
    /// # Errors
    /// This machine cannot: no rights, no FUSE, no loop devices, or a kernel without this file system.
    pub fn make(kind: Kind, volume: &str, socket: &Path, dir: &Path, random: Random) -> Result<Self, String> {
        let dir = dir.join(format!("guest-{}", kind.name()));
        let made = Self { kind, volume: volume.to_owned(), dir, random, synced: BTreeMap::new(), version: 0 };
        let mut disk = LoopDisk::new(made.dir.join("disk"), socket, volume)?;
        kind.make_on(&disk.device)?;
        disk.mount(kind, made.files())?;
        disk.unmount()?;
        Ok(made)
    }

    /// Which one.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    fn mount(&self, socket: &Path) -> LoopDisk {
        let disk = LoopDisk::new(self.dir.join("disk"), socket, &self.volume);
        let mounted = disk.and_then(|mut disk| disk.mount(self.kind, self.files()).map(|()| disk));
        mounted.unwrap_or_else(|error| panic!("{} is mounted: {error}", self.kind.name()))
    }

    /// Writes files until its disk fails.
    #[must_use]
    pub fn keep_writing(mut self, socket: &Path) -> Writing {
        let disk = self.mount(socket);
        let synced = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&synced);
        let (kind, dir) = (self.kind, self.dir.clone());
        let versions = Arc::new(Mutex::new(self.synced.clone()));
        let known = Arc::clone(&versions);
        let thread = std::thread::spawn(move || {
            while self.replace().is_ok() {
                self.synced.clone_into(&mut known.lock().expect("versions lock"));
                counted.fetch_add(1, Ordering::Relaxed);
            }
            // What is in memory still is lost with the guest: its disk takes nothing any more.
            drop(disk);
            self
        });
        Writing { synced, versions, kind, dir, thread }
    }

    /// Replaces a file, as a careful program does.
    fn replace(&mut self) -> io::Result<()> {
        let place = self.files();
        let (name, length) = (self.random.below(FILES), self.random.below(FILE_BYTES_MAX));
        self.version += 1;
        let (path, beside) = (place.join(name.to_string()), place.join(format!("{name}.new")));
        let mut file = File::create(&beside)?;
        file.write_all(&content(name, self.version, length))?;
        file.sync_all()?;
        std::fs::rename(beside, path)?;
        File::open(place)?.sync_all()?;
        self.synced.insert(name, self.version);
        Ok(())
    }

    /// Mounts it (its log is replayed), compares all files, and has it looked through. Answers how many files there were.
    ///
    /// # Panics
    /// Something is not as it must be.
    pub fn check(&mut self, socket: &Path) -> usize {
        let kind = self.kind.name();
        let mut disk = self.mount(socket);
        let mut found = 0;
        for name in 0..FILES {
            let synced = self.synced.get(&name).copied();
            let bytes = match std::fs::read(self.files().join(name.to_string())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && synced.is_none() => continue,
                bytes => bytes.unwrap_or_else(|error| panic!("{kind}: file {name} (synced: {synced:?}): {error}")),
            };
            let version = version_of(name, &bytes).unwrap_or_else(|| panic!("{kind}: file {name} is not whole"));
            assert!(
                synced.unwrap_or_default() <= version && version <= self.version,
                "{kind}: file {name} is of version {version}, {synced:?} was synced"
            );
            self.synced.insert(name, version);
            found += 1;
        }
        disk.unmount().unwrap_or_else(|error| panic!("{kind} is unmounted: {error}"));
        run(self.kind.check(), &[&disk.device]).unwrap_or_else(|error| panic!("{kind} is damaged: {error}"));
        found
    }
}

/// A guest that writes files.
pub struct Writing {
    synced: Arc<AtomicU64>,
    /// The version of each file that was synced last, by name.
    versions: Arc<Mutex<BTreeMap<u64, u64>>>,
    kind: Kind,
    dir: PathBuf,
    thread: std::thread::JoinHandle<FileSystem>,
}

impl Writing {
    /// Files that were synced so far.
    #[must_use]
    pub fn synced(&self) -> u64 {
        self.synced.load(Ordering::Relaxed)
    }

    /// A guest on a copy of the volume that is made from now on: it has what is synced now, or newer.
    ///
    /// # Panics
    /// The guest panicked.
    #[must_use]
    pub fn guest_of_copy(&self, volume: &str) -> FileSystem {
        let synced = self.versions.lock().expect("versions lock").clone();
        let (dir, random) = (self.dir.with_file_name(volume), Random::new(0));
        FileSystem { kind: self.kind, volume: volume.to_owned(), dir, random, synced, version: u64::MAX }
    }

    /// The guest, once its disk has failed.
    ///
    /// # Panics
    /// It panicked.
    #[must_use]
    pub fn end(self) -> FileSystem {
        self.thread.join().expect("a guest does not panic")
    }
}

fn content(name: u64, version: u64, length: u64) -> Vec<u8> {
    let mut bytes = [name, version, length].map(u64::to_le_bytes).concat();
    let mut random = Random::new(version);
    while bytes.len() < HEAD + length as usize {
        bytes.extend(random.next().to_le_bytes());
    }
    bytes.truncate(HEAD + length as usize);
    bytes
}

/// The version that these bytes are; `None`: none of this file.
fn version_of(name: u64, bytes: &[u8]) -> Option<u64> {
    let word = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    let (version, length) = (word(8)?, word(16)?);
    (length <= FILE_BYTES_MAX && content(name, version, length) == bytes).then_some(version)
}
