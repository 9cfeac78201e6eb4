//! The services of the host that concern a mapped device: systemd, udev, mounts and LVM.

use crate::io_error;
use crate::kernel::{Device, check_driver};
use crate::mapping::ExportName;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Output, Stdio};
use tokio::process::Command;
use xsan_api::ApiError;
use xsan_types::ErrorKind;

const TEMPLATE: &str = "xsan-map@.service";
/// Where the package, the tarball and an administrator put units.
const UNIT_DIRS: [&str; 3] = ["/usr/lib/systemd/system", "/usr/local/lib/systemd/system", "/etc/systemd/system"];

async fn run(program: &str, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> std::io::Result<Output> {
    Command::new(program).args(arguments).stdin(Stdio::null()).output().await
}

/// Loads the NBD driver if necessary. The kernel does not do that by itself.
pub(crate) async fn load_driver() -> Result<(), ApiError> {
    if check_driver().is_err() {
        let _ = run("modprobe", ["nbd"]).await;
    }
    check_driver()
}

/// Whether systemd runs the mappers.
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists() && UNIT_DIRS.iter().any(|dir| Path::new(dir).join(TEMPLATE).exists())
}

/// The instance is escaped as systemd escapes the link's path, so that the unit can order the mounts of that path.
pub(crate) fn unit(name: &ExportName) -> String {
    TEMPLATE.replace('@', &format!("@{}", name.to_string().replace('-', r"\x2d").replace('@', r"\x40")))
}

pub(crate) async fn systemctl(verb: &str, name: &ExportName) -> Result<(), ApiError> {
    let unit = unit(name);
    // At shutdown the unit stops after the service of the guests, which may be the caller.
    let mode = if verb == "stop" { "--job-mode=ignore-dependencies" } else { "--job-mode=replace" };
    let output = run("systemctl", ["--quiet", mode, verb, &unit]).await.map_err(io_error("cannot run systemctl"))?;
    let message = format!("cannot {verb} {unit}: {}", String::from_utf8_lossy(&output.stderr).trim());
    output.status.success().then_some(()).ok_or_else(|| ApiError::new(ErrorKind::Unavailable, message, ""))
}

/// Starts a mapper that outlives this process.
pub(crate) async fn start_mapper(name: &ExportName) -> Result<(), ApiError> {
    if has_systemd() {
        return systemctl("start", name).await;
    }
    let started = std::env::current_exe().and_then(|program| {
        let mut command = Command::new(program);
        command.arg("mapper").arg(name.to_string()).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    });
    started.map(drop).map_err(io_error("cannot start the mapper"))
}

/// Lets udev finish with an earlier device of the same name, whose link it removes.
pub(crate) async fn wait_for_udev() {
    if Path::new("/run/udev/control").exists() {
        let _ = run("udevadm", ["settle", "--timeout=5"]).await;
    }
}

/// Opens the device once, also in another process. The first open after a change of size reads the partition table, and would block
/// `unmap` during an outage.
pub(crate) async fn scan_partitions(device: &Device) {
    let _ = run("/bin/sh", [OsStr::new("-c"), OsStr::new(r#": <"$0""#), device.path().as_os_str()]).await;
}

/// The mount points of the devices with these numbers, the newest first.
fn mount_points(mountinfo: &[u8], numbers: &[String]) -> Vec<OsString> {
    let of_line = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let (number, path) = (fields.nth(2)?, fields.nth(1)?);
        numbers.iter().any(|own| own.as_bytes() == number).then(|| unescape(path))
    };
    mountinfo.rsplit(|byte| *byte == b'\n').filter_map(of_line).collect()
}

/// The kernel writes spaces and backslashes as a backslash and three octal digits.
fn unescape(path: &[u8]) -> OsString {
    let mut parts = path.split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        bytes.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8));
        bytes.extend(rest);
    }
    OsString::from_vec(bytes)
}

/// Unmounts the file systems of a device, and syncs those that are busy.
pub(crate) async fn unmount(device: &Device) {
    let mountinfo = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    for path in mount_points(&mountinfo, &device.numbers()) {
        if !run("umount", [&path]).await.is_ok_and(|output| output.status.success()) {
            let _ = run("sync", [OsStr::new("-f"), &path]).await;
        }
    }
}

/// Whether LVM is installed, and its commands would find the volume groups of guests on mapped devices. A filter that accepts
/// them by name counts as consent.
pub async fn lvm_scans_devices() -> bool {
    let settings = ["devices/global_filter", "devices/use_devicesfile"];
    run("lvmconfig", ["--typeconfig", "full"].into_iter().chain(settings)).await.is_ok_and(|output| {
        let text = String::from_utf8_lossy(&output.stdout);
        // The first pattern that matches a device decides.
        let filter = text.lines().find(|line| line.contains("global_filter")).unwrap_or_default();
        let decisive = filter.split_once("a|.*|").map_or(filter, |(before, _)| before);
        let is_hidden = decisive.contains("nbd") || decisive.contains("r|.*|") || text.contains("use_devicesfile=1");
        output.status.success() && !is_hidden
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_mounts_of_a_device_come_first_whatever_their_names() {
        let mountinfo =
            b"1 0 8:1 / / rw\n2 1 43:0 / /srv/a\\040b rw\n3 2 43:1 /x /srv/a\\040b/\\134\xff rw\n4 1 43:16 / /c rw\n";
        let expected = [&b"/srv/a b/\\\xff"[..], b"/srv/a b"].map(|path| OsString::from_vec(path.into()));
        assert_eq!(mount_points(mountinfo, &["43:1".into(), "43:0".into()]), expected);
    }

    #[test]
    fn a_unit_is_named_as_systemd_escapes_the_link() {
        assert_eq!(unit(&"p.vm-1@a_b".parse().expect("a name")), r"xsan-map@p.vm\x2d1\x40a_b.service");
    }
}
