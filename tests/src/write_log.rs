//! Power cuts that XSAN has no part in: QEMU's `blklogwrites` records what a real file system sends to its disk, and the record is
//! replayed up to any point.

use crate::file_system::{Kind, LoopDisk};
use crate::random::Random;
use crate::tools::{name, succeed, tool};
use crate::wait::eventually;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xsan_launcher::process::Background;

const DISK_BYTES: u64 = 2 << 30;
/// The format is that of Linux's `dm-log-writes`: a header, and entries of one sector that are followed by their data.
const SECTOR: u64 = 512;
const COUNT_AT: u64 = 16;
const FLUSH: u64 = 1;
const DISCARD: u64 = 4;

fn word(file: &File, at: u64) -> u64 {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, at).expect("the log is complete");
    u64::from_le_bytes(bytes)
}

fn copy(from: &Path, to: &Path) {
    succeed("cp", &["--sparse=always", &name(from), &name(to)]);
}

fn open_to_write(path: &Path) -> File {
    File::options().write(true).open(path).expect("an image")
}

/// A mounted file system whose disk is being logged.
pub struct Recorder {
    disk: LoopDisk,
    server: Background,
    dir: PathBuf,
    kind: Kind,
}

impl Recorder {
    /// Keeps its images in `dir`, and mounts a new file system at `at`.
    ///
    /// # Errors
    /// This machine cannot mount it.
    ///
    /// # Panics
    /// A tool fails.
    pub fn mount(kind: Kind, dir: PathBuf, at: PathBuf) -> Result<Self, String> {
        std::fs::create_dir_all(&dir).expect("a directory");
        let [flushed, live, log, socket] = ["flushed", "live", "log", "sock"].map(|file| dir.join(file));
        File::create(&flushed).and_then(|file| file.set_len(DISK_BYTES)).expect("an image");
        kind.make_on(&flushed)?;
        copy(&flushed, &live);
        std::fs::write(&log, [0; SECTOR as usize]).expect("a log");
        // The count in the header then includes every request that was answered.
        let options = format!(
            "driver=blklogwrites,log-super-update-interval=1,file.filename={},file.cache.no-flush=on,log.filename={},\
             log.cache.no-flush=on",
            live.display(),
            log.display()
        );
        let mut command = tool("qemu-nbd");
        command.args(["--discard=unmap", "--image-opts", &options, "--socket"]).arg(&socket);
        let server = Background::start(&mut command, &dir.join("qemu.log")).map_err(|error| error.to_string())?;
        eventually("qemu-nbd listens", || socket.exists().then_some(()).ok_or_else(String::new));
        let mut disk = LoopDisk::new(dir.join("fuse"), &socket, "")?;
        disk.mount(kind, at)?;
        Ok(Self { disk, server, dir, kind })
    }

    /// Counts the requests so far.
    ///
    /// # Panics
    /// The log is gone.
    pub fn counter(&self) -> impl Fn() -> u64 + Send + use<> {
        let log = File::open(self.dir.join("log")).expect("the log");
        move || word(&log, COUNT_AT)
    }

    /// Unmounts the file system, which nothing may use.
    ///
    /// # Panics
    /// The log is incomplete.
    #[must_use]
    pub fn finish(self) -> Record {
        let Self { disk, server, dir, kind } = self;
        drop((disk, server));
        std::fs::remove_file(dir.join("live")).expect("removed");
        let (log, mut at) = (File::open(dir.join("log")).expect("the log"), SECTOR);
        let entry = |_| {
            let [offset, bytes, flags] = [word(&log, at) * SECTOR, word(&log, at + 8) * SECTOR, word(&log, at + 16)];
            let data_at = (flags & DISCARD == 0).then_some(at + SECTOR);
            at += SECTOR + data_at.map_or(0, |_| bytes);
            Entry { offset, bytes, data_at, is_flush: flags & FLUSH != 0 }
        };
        let entries = (0..word(&log, COUNT_AT)).map(entry).collect();
        Record { dir, kind, log, entries, applied: 0 }
    }
}

struct Entry {
    offset: u64,
    bytes: u64,
    /// Where the log has its data; `None` for a discard.
    data_at: Option<u64>,
    is_flush: bool,
}

/// All requests of one disk.
pub struct Record {
    dir: PathBuf,
    kind: Kind,
    log: File,
    entries: Vec<Entry>,
    /// The image `flushed` has so many of them.
    applied: usize,
}

impl Record {
    fn apply(&self, entry: &Entry, image: &File) {
        let mut data = vec![0; entry.bytes as usize];
        entry.data_at.inspect(|at| self.log.read_exact_at(&mut data, *at).expect("the log is complete"));
        image.write_all_at(&data, entry.offset).expect("written");
    }

    /// Mounts what a power cut after `count` requests leaves: all up to the last flush, and a random subset of the others.
    /// Counts must not decrease.
    ///
    /// # Panics
    /// It cannot be mounted.
    pub fn mount_after(&mut self, count: u64, random: &mut Random, at: PathBuf) -> Mounted {
        let entries = &self.entries[..count as usize];
        let durable = entries.iter().rposition(|entry| entry.is_flush).unwrap_or(0);
        let [flushed, state] = ["flushed", "state"].map(|file| self.dir.join(file));
        let image = open_to_write(&flushed);
        entries[self.applied..durable].iter().for_each(|entry| self.apply(entry, &image));
        // A mount namespace of another test may still have the previous state mounted.
        drop(std::fs::remove_file(&state));
        copy(&flushed, &state);
        let (image, percent) = (open_to_write(&state), [0, 50, 90][random.below(3) as usize]);
        entries[durable..].iter().filter(|_| random.chance(percent)).for_each(|entry| self.apply(entry, &image));
        self.applied = durable;
        std::fs::create_dir_all(&at).expect("a mount point");
        let options = if self.kind == Kind::Xfs { "loop,nouuid" } else { "loop" };
        succeed("mount", &["-t", self.kind.name(), "-o", options, &name(&state), &name(&at)]);
        Mounted(at)
    }
}

/// A replayed state. It is unmounted when this is dropped.
pub struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        drop(tool("umount").arg("--lazy").arg(&self.0).status());
        drop(std::fs::remove_dir(&self.0));
    }
}
