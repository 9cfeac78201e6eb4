//! The kernel's NBD driver: `linux/nbd-netlink.h`, and its files in sysfs. The calls block.

use crate::io_error;
use crate::mapping::ExportName;
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use xsan_api::ApiError;
use xsan_env::netlink::{Family, attribute};
use xsan_gateway::nbd::proto::export_flag::{HAS_FLAGS, READ_ONLY, SEND_FLUSH, SEND_FUA, SEND_TRIM, SEND_WRITE_ZEROES};
use xsan_types::ErrorKind;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const CLIENT_FLAGS: u16 = 6;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const NESTED: u16 = 1 << 15;

const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

/// As for guests, so that their partition tables and file systems can be used.
const SECTOR_BYTES: u64 = 512;
/// How long requests wait for the next mapper: ten years.
const WITHOUT_MAPPER_SECONDS: u64 = 10 * 365 * 86_400;
/// How long a request may take during a resize. The kernel checks those that are already in flight after this time in any case.
const RESIZING_SECONDS: u64 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SYSFS: &str = "/sys/block";
/// The numbers of XSAN's devices. Instructions and scripts for `qemu-nbd` connect and disconnect the lowest ones without checking.
/// The driver accepts these with any `max_part`.
const INDEXES: std::ops::Range<u32> = 1024..4096;

/// Checks that the driver is loaded.
pub(crate) fn check_driver() -> Result<(), ApiError> {
    Family::named("nbd").map(drop).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ApiError::new(
            ErrorKind::Unavailable,
            "the kernel has no NBD driver",
            "`modprobe nbd` has failed; run it as root to see why. After a kernel upgrade, the host may need a reboot first",
        ),
        _ => io_error("cannot reach the kernel's NBD driver")(error),
    })
}

fn number(kind: u16, value: u64) -> (u16, Vec<u8>) {
    (kind, value.to_ne_bytes().into())
}

fn timeouts(is_resizing: bool) -> [(u16, Vec<u8>); 2] {
    // With a timeout, the kernel drops the connection under a request that waits for the cluster.
    let (request, without_mapper) = if is_resizing { (RESIZING_SECONDS, 1) } else { (0, WITHOUT_MAPPER_SECONDS) };
    [number(TIMEOUT, request), number(DEAD_CONN_TIMEOUT, without_mapper)]
}

fn sockets(socket: &UnixStream) -> (u16, Vec<u8>) {
    (SOCKETS | NESTED, attribute(SOCK_ITEM | NESTED, &attribute(SOCK_FD, &socket.as_raw_fd().to_ne_bytes())))
}

/// The kernel shows it in sysfs, where udev reads the link's name from it, and refuses changes that name another one.
fn backend(name: &ExportName, token: u64) -> String {
    format!("xsan/{name} {token:016x}")
}

fn identifier(backend: &str) -> (u16, Vec<u8>) {
    (BACKEND_IDENTIFIER, [backend.as_bytes(), &[0]].concat())
}

/// Calls `connect` with the numbers of [`INDEXES`] that seem free, until the driver accepts one.
fn connect_free(sysfs: &Path, mut connect: impl FnMut(u32) -> io::Result<()>) -> io::Result<u32> {
    for index in INDEXES.filter(|index| !sysfs.join(format!("nbd{index}/pid")).exists()) {
        match connect(index) {
            // Another mapper was faster, or the device is disconnected but still open.
            Err(error) if matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::AlreadyExists) => {}
            outcome => return outcome.map(|()| index),
        }
    }
    Err(io::Error::other(format!("/dev/nbd{} to /dev/nbd{} are all in use", INDEXES.start, INDEXES.end - 1)))
}

/// A connected `/dev/nbdN`.
#[derive(Clone, Debug)]
pub(crate) struct Device {
    index: u32,
    backend: String,
}

impl Device {
    /// Connects a free device. It is empty until [`Self::resize`]: udev may see it before it has its identifier, and would probe it.
    pub(crate) fn create(name: &ExportName, token: u64, socket: &UnixStream, export_flags: u16) -> io::Result<Self> {
        let backend = backend(name, token);
        let flags = export_flags & (HAS_FLAGS | READ_ONLY | SEND_FLUSH | SEND_FUA | SEND_TRIM | SEND_WRITE_ZEROES);
        let arguments = [
            number(SIZE_BYTES, 0),
            number(BLOCK_SIZE_BYTES, SECTOR_BYTES),
            number(SERVER_FLAGS, flags.into()),
            identifier(&backend),
            sockets(socket),
        ];
        // The driver creates a device that does not exist yet.
        let index = connect_free(Path::new(SYSFS), |index| {
            let arguments = [&arguments[..], &timeouts(false), &[(INDEX, index.to_ne_bytes().into())]].concat();
            Family::named("nbd")?.request(CONNECT, &arguments, INDEX).map(drop)
        })?;
        let device = Self { index, backend };
        if !device.exists() {
            device.request(DISCONNECT, Vec::new())?;
            return Err(io::Error::other("mapped devices need Linux 5.14 or later"));
        }
        Ok(device)
    }

    pub(crate) fn find(name: &ExportName, token: u64) -> Option<Self> {
        let entries = fs::read_dir(SYSFS).ok()?;
        let indexes = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.strip_prefix("nbd")?.parse().ok());
        indexes.map(|index| Self { index, backend: backend(name, token) }).find(Self::exists)
    }

    pub(crate) fn path(&self) -> PathBuf {
        format!("/dev/nbd{}", self.index).into()
    }

    fn sysfs(&self) -> PathBuf {
        Path::new(SYSFS).join(format!("nbd{}", self.index))
    }

    fn exists(&self) -> bool {
        fs::read_to_string(self.sysfs().join("backend")).is_ok_and(|text| text.trim_end() == self.backend)
    }

    pub(crate) fn size(&self) -> Option<u64> {
        fs::read_to_string(self.sysfs().join("size")).ok()?.trim().parse::<u64>().ok()?.checked_mul(512)
    }

    /// The file that selects the I/O scheduler, and the name of the present one.
    pub(crate) fn scheduler(&self) -> io::Result<(PathBuf, String)> {
        let file = self.sysfs().join("queue/scheduler");
        let name = fs::read_to_string(&file)?.split(['[', ']']).nth(1).unwrap_or("none").to_owned();
        Ok((file, name))
    }

    /// Bypasses the page cache, so that the mapper gets exactly this request.
    pub(crate) fn read_sector(&self, offset: u64) -> io::Result<()> {
        #[repr(align(512))]
        struct Sector([u8; SECTOR_BYTES as usize]);
        let file = rustix::fs::open(self.path(), OFlags::RDONLY | OFlags::DIRECT, Mode::empty())?;
        Ok(rustix::io::pread(file, &mut Sector([0; SECTOR_BYTES as usize]).0, offset).map(drop)?)
    }

    /// Whether one read and no write is in flight.
    pub(crate) fn has_only_one_read(&self) -> bool {
        fs::read_to_string(self.sysfs().join("inflight")).is_ok_and(|text| text.split_whitespace().eq(["1", "0"]))
    }

    pub(crate) fn is_read_only(&self) -> bool {
        fs::read_to_string(self.sysfs().join("ro")).is_ok_and(|text| text.trim() == "1")
    }

    /// `MAJOR:MINOR` of the device and its partitions.
    pub(crate) fn numbers(&self) -> Vec<String> {
        let children = fs::read_dir(self.sysfs()).into_iter().flatten().flatten().map(|entry| entry.path());
        let dirs = children.filter(|dir| dir.join("partition").exists()).chain([self.sysfs()]);
        dirs.filter_map(|dir| Some(fs::read_to_string(dir.join("dev")).ok()?.trim().to_owned())).collect()
    }

    fn request(&self, command: u8, mut arguments: Vec<(u16, Vec<u8>)>) -> io::Result<()> {
        arguments.extend([(INDEX, self.index.to_ne_bytes().into()), identifier(&self.backend)]);
        Family::named("nbd")?.request(command, &arguments, INDEX).map(drop)
    }

    /// Replaces the socket of a mapper that has died. The kernel silently ignores the new one until it has noticed that.
    pub(crate) fn reconnect(&self, socket: &UnixStream) -> io::Result<()> {
        self.request(RECONFIGURE, [&[sockets(socket)][..], &timeouts(false)].concat())
    }

    /// Waits for the requests in flight, so the relay must run meanwhile.
    pub(crate) fn resize(&self, bytes: u64) -> io::Result<()> {
        self.request(RECONFIGURE, [&[number(SIZE_BYTES, bytes)][..], &timeouts(false)].concat())
    }

    /// The kernel accepts no new socket while a resize waits. If the mapper dies then, its requests must fail, or only a reboot
    /// would end them. [`Self::resize`] ends this state.
    pub(crate) fn set_resizing(&self, is_resizing: bool) -> io::Result<()> {
        self.request(RECONFIGURE, timeouts(is_resizing).into())
    }

    /// Fails all present and future requests.
    pub(crate) fn disconnect(&self) -> io::Result<()> {
        // The kernel does not check the identifier for this command.
        if self.exists() { self.request(DISCONNECT, Vec::new()) } else { Ok(()) }
    }

    /// Disconnects the device if its last user closes it within `patience`, and returns whether it has. Only the kernel knows
    /// all users, and can do that without a race.
    pub(crate) fn disconnect_if_unused(&self, patience: Duration) -> io::Result<bool> {
        let set_flags = |flags| match self.request(RECONFIGURE, vec![number(CLIENT_FLAGS, flags)]) {
            Err(_) if !self.exists() => Ok(()),
            outcome => outcome,
        };
        set_flags(DISCONNECT_ON_CLOSE)?;
        let (opened, began) = (File::open(self.path()).map(drop), Instant::now());
        while opened.is_ok() && self.exists() && began.elapsed() < patience {
            std::thread::sleep(POLL_INTERVAL);
        }
        if self.exists() {
            set_flags(0)?;
        }
        if self.exists() { opened.map(|()| false) } else { Ok(true) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_gets_the_first_free_number_beyond_those_of_other_programs() {
        let first_free = |error: io::ErrorKind| {
            connect_free(Path::new("/nonexistent"), |index| if index < 1026 { Err(error.into()) } else { Ok(()) }).ok()
        };
        assert_eq!(connect_free(Path::new("/nonexistent"), |_| Ok(())).ok(), Some(1024));
        let errors = [io::ErrorKind::ResourceBusy, io::ErrorKind::AlreadyExists, io::ErrorKind::PermissionDenied];
        assert_eq!(errors.map(first_free), [Some(1026), Some(1026), None]);
    }
}
