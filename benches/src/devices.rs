//! The devices below the daemons and below qemu-nbd. Each one is created for the run, and removed when it is dropped.

use crate::process::{Result, Scratch, retry, run};
use std::fs::OpenOptions;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

const CHUNK_BYTES: u64 = 4 << 20;
const ZRAM_CONTROL: &str = "/sys/class/zram-control";

/// What a device is made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// Files without holes, which behave most like disks.
    Prewritten,
    /// Sparse files, as `xsan dev` creates them.
    Sparse,
    /// Loop devices with direct I/O on prewritten files. Needs root.
    Loop,
    /// The same, but they report that they have no volatile cache. Needs root.
    WriteThrough,
    /// Block devices in memory. Needs root.
    Zram,
}

/// A device that exists until it is dropped.
pub struct Device {
    /// The file or block device to use.
    pub path: PathBuf,
    kind: Kind,
    /// The file that holds the data, or the zram device itself.
    backing: PathBuf,
    bytes: u64,
}

impl Device {
    /// Creates it. Call [`Device::reset`] before each use.
    pub fn create(kind: Kind, dir: &Scratch, name: &str, bytes: u64) -> Result<Self> {
        let bytes = bytes.next_multiple_of(CHUNK_BYTES);
        if kind == Kind::Zram {
            // `zramctl --find` could take an unused device that somebody else has created.
            let id = std::fs::read_to_string(format!("{ZRAM_CONTROL}/hot_add")).map_err(|error| {
                format!("cannot read {ZRAM_CONTROL}/hot_add: {error}; it needs root and the zram module")
            })?;
            let path = PathBuf::from(format!("/dev/zram{}", id.trim()));
            let device = Self { backing: path.clone(), path, kind, bytes };
            std::fs::write(format!("/sys/block/zram{}/disksize", id.trim()), bytes.to_string())?;
            retry(10, || Ok(device.path.metadata()?))?;
            return Ok(device);
        }
        let backing = dir.sparse_file(name, bytes)?;
        let path = match kind {
            Kind::Loop | Kind::WriteThrough => {
                let attach = ["--find", "--show", "--direct-io=on"];
                run(Command::new("losetup").args(attach).arg(&backing))?.trim().into()
            }
            _ => backing.clone(),
        };
        let device = Self { path, kind, backing, bytes };
        device.report_cache("write through")?;
        Ok(device)
    }

    fn report_cache(&self, mode: &str) -> std::io::Result<()> {
        let Some(name) = self.path.file_name().filter(|_| self.kind == Kind::WriteThrough) else { return Ok(()) };
        std::fs::write(Path::new("/sys/block").join(name).join("queue/write_cache"), mode)
    }

    /// So many devices that are ready for use.
    pub fn create_blank(kind: Kind, dir: &Scratch, count: usize, bytes: u64) -> Result<Vec<Self>> {
        let create = |number| {
            let device = Self::create(kind, dir, &format!("disk{number}"), bytes)?;
            device.reset().map(|()| device)
        };
        (0..count).map(create).collect()
    }

    /// Makes the device blank, and fills the holes that discards have left.
    pub fn reset(&self) -> Result<()> {
        match self.kind {
            Kind::Sparse => {
                let file = std::fs::File::create(&self.backing)?;
                return Ok(file.set_len(self.bytes)?);
            }
            Kind::Prewritten | Kind::Loop | Kind::WriteThrough => {
                write_zeroes(&self.backing, holes(&self.backing, self.bytes)?)?
            }
            Kind::Zram => {}
        }
        // The superblocks are at both ends.
        write_zeroes(&self.path, vec![(0, CHUNK_BYTES), (self.bytes - CHUNK_BYTES, self.bytes)])
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // The mode outlives the attachment, and the next user of the loop device may need its flushes.
        let is_restored = self.report_cache("write back").is_ok();
        let removed = match (self.kind, self.path.to_string_lossy().strip_prefix("/dev/zram")) {
            // The kernel defers this while the device is open.
            (Kind::Loop | Kind::WriteThrough, _) => {
                Command::new("losetup").arg("--detach").arg(&self.path).status().is_ok_and(|it| it.success())
            }
            // udev opens a device briefly after it was written.
            (Kind::Zram, Some(id)) => (0..50).any(|attempt| {
                std::thread::sleep(std::time::Duration::from_millis(attempt * 10));
                std::fs::write(format!("{ZRAM_CONTROL}/hot_remove"), id).is_ok()
            }),
            _ => true,
        };
        if !removed || !is_restored {
            eprintln!("warning: could not remove {}", self.path.display());
        }
    }
}

/// The path of each device.
#[must_use]
pub fn paths(devices: &[Device]) -> Vec<PathBuf> {
    devices.iter().map(|device| device.path.clone()).collect()
}

/// The start and end of each hole.
#[allow(unsafe_code, reason = "std cannot seek to holes")]
fn holes(path: &Path, bytes: u64) -> Result<Vec<(u64, u64)>> {
    let file = std::fs::File::open(path)?;
    let seek = |from: u64, whence| {
        // SAFETY: the descriptor is open, and no memory is involved.
        u64::try_from(unsafe { libc::lseek(file.as_raw_fd(), from.cast_signed(), whence) }).unwrap_or(bytes)
    };
    let hole_from =
        |from| Some(seek(from, libc::SEEK_HOLE)).filter(|at| *at < bytes).map(|at| (at, seek(at, libc::SEEK_DATA)));
    Ok(std::iter::successors(hole_from(0), |(_, end)| hole_from(*end)).collect())
}

fn write_zeroes(path: &Path, ranges: Vec<(u64, u64)>) -> Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path)?;
    let memory = vec![0; CHUNK_BYTES as usize + 4096];
    let zeroes = &memory[memory.as_ptr().align_offset(4096)..];
    for (start, end) in ranges {
        for offset in (start..end).step_by(CHUNK_BYTES as usize) {
            file.write_all_at(&zeroes[..CHUNK_BYTES.min(end - offset) as usize], offset)?;
        }
    }
    Ok(file.sync_all()?)
}
