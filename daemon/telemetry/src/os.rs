//! Identifies the disks of this machine, and runs `smartctl` on them.
#![allow(clippy::disallowed_methods, reason = "sysfs and other programs exist only on a real machine")]

use crate::smart;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use xsan_api::{DiskKind, Smart};
use xsan_env::Env;

/// Names a program that replaces `smartctl`. It is run for every device, because it may know which disk is behind one.
const PROGRAM_VARIABLE: &str = "XSAN_SMARTCTL";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Real output has a few kilobytes.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// Checks disks, one at a time.
pub(crate) struct Smartctl {
    replacement: Option<OsString>,
    timeout: Duration,
    /// Processes that timed out, at most one for each disk. One that waits for a hung disk survives its kill.
    killed: BTreeMap<PathBuf, Child>,
}

impl Smartctl {
    pub fn from_environment() -> Self {
        let replacement = std::env::var_os(PROGRAM_VARIABLE).filter(|program| !program.is_empty());
        Self { replacement, timeout: TIMEOUT, killed: BTreeMap::new() }
    }

    /// Checks the disk that holds the device at `path`.
    pub async fn check(&mut self, env: &Env, path: PathBuf) -> (DiskKind, Smart) {
        let (kind, disk) = env.blocking(move || identify(path)).await;
        let smart = match kind {
            _ if kind.is_physical() || self.replacement.is_some() => {
                Smart { checked_millis: Some(env.wall_millis()), ..self.run(env, disk).await }
            }
            DiskKind::File => Smart::not_checked("the device is a file"),
            _ => Smart::not_checked("the device is not a physical disk"),
        };
        (kind, smart)
    }

    async fn run(&mut self, env: &Env, disk: PathBuf) -> Smart {
        let hangs = Smart::not_checked(format!("smartctl did not finish within {} s", self.timeout.as_secs()));
        self.killed.retain(|_, child| matches!(child.try_wait(), Ok(None)));
        if self.killed.contains_key(&disk) {
            return hangs;
        }
        let mut command = Command::new(self.replacement.as_deref().unwrap_or("smartctl".as_ref()));
        // Health, attributes and two logs. Wrappers rely on the disk being the fourth argument.
        command.args(["--json", "-HAlssd", "--log=defects"]).arg(&disk);
        // The daemon's environment holds the credentials of S3.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) if error.kind() == ErrorKind::NotFound && self.replacement.is_none() => {
                return Smart::not_checked("smartctl is not installed");
            }
            Err(error) => return Smart::not_checked(format!("cannot run smartctl: {error}")),
        };
        match env.timeout(self.timeout, finish(&mut child)).await {
            Some(Ok(smart)) => smart,
            Some(Err(error)) => Smart::not_checked(format!("cannot read the output of smartctl: {error}")),
            None => {
                let _ = child.start_kill();
                self.killed.insert(disk, child);
                hangs
            }
        }
    }
}

async fn finish(child: &mut Child) -> std::io::Result<Smart> {
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    Ok(smart::decode(&output, child.wait().await?.code()))
}

/// The class of the device at `path`. Virtual disks and files count as SSDs, because hypervisors call most disks rotational.
pub(crate) fn detect_class(path: PathBuf) -> Option<&'static str> {
    let real = path.canonicalize().ok()?;
    let is_device = real.metadata().ok()?.file_type().is_block_device();
    Some(if is_device { class_of(&Path::new("/sys/class/block").join(real.file_name()?)) } else { "ssd" })
}

/// A device of LVM, dm-crypt or MD, or a partition of one, has the class of its slowest disk.
fn class_of(entry: &Path) -> &'static str {
    match physical_disk(entry) {
        Some((DiskKind::Hdd, _)) => "hdd",
        Some((DiskKind::Nvme, _)) => "nvme",
        _ => {
            let below = whole_disk(entry).and_then(|disk| std::fs::read_dir(disk.join("slaves")).ok());
            let below: Vec<_> = below.into_iter().flatten().flatten().map(|disk| class_of(&disk.path())).collect();
            ["hdd", "ssd", "nvme"].into_iter().find(|class| below.contains(class)).unwrap_or("ssd")
        }
    }
}

/// The kind of a device, and the absolute path of the physical disk or else of the device.
fn identify(path: PathBuf) -> (DiskKind, PathBuf) {
    let Ok(real) = path.canonicalize() else { return (DiskKind::Unknown, std::path::absolute(&path).unwrap_or(path)) };
    if !real.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device()) {
        return (DiskKind::File, real);
    }
    let entry = Path::new("/sys/class/block").join(real.file_name().unwrap_or_default());
    physical_disk(&entry).unwrap_or((DiskKind::Virtual, real))
}

/// The directory in sysfs of the block device that `entry` is, or is a partition of.
fn whole_disk(entry: &Path) -> Option<PathBuf> {
    let entry = entry.canonicalize().ok()?;
    if entry.join("partition").exists() { entry.parent().map(Path::to_owned) } else { Some(entry) }
}

/// The physical disk that a block device is, or is a partition of. `entry` is its directory in sysfs.
fn physical_disk(entry: &Path) -> Option<(DiskKind, PathBuf)> {
    let disk = &whole_disk(entry)?;
    let name = disk.file_name()?.to_str()?;
    let kind = match std::fs::read_to_string(disk.join("queue/rotational")).ok()?.trim() {
        _ if name.starts_with("nvme") => DiskKind::Nvme,
        _ if !name.starts_with("sd") || is_virtual_scsi(disk) => return None,
        "0" => DiskKind::Ssd,
        _ => DiskKind::Hdd,
    };
    Some((kind, Path::new("/dev").join(name)))
}

/// Whether a SCSI disk is provided by a hypervisor or over a network. Its latency says nothing about one physical disk.
fn is_virtual_scsi(disk: &Path) -> bool {
    // The parents in sysfs: virtio-scsi, an iSCSI session, a Fibre Channel port.
    let is_transport = |name: &str| ["virtio", "session", "rport-"].iter().any(|prefix| name.starts_with(prefix));
    let vendor = std::fs::read_to_string(disk.join("device/vendor")).unwrap_or_default();
    disk.iter().filter_map(|name| name.to_str()).any(is_transport)
        || ["QEMU", "VMware", "Msft", "Google"].contains(&vendor.trim())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use xsan_api::SmartState;

    #[test]
    fn partitions_belong_to_their_disk_and_virtual_devices_have_none() {
        let sysfs = tempfile::tempdir().expect("a directory");
        let at = |name: &str| sysfs.path().join(name);
        for (disk, rotational) in [("sda", "1\n"), ("sdb", "0\n"), ("nvme0n1", "0\n"), ("dm-0", "0\n"), ("vda", "1\n")]
        {
            std::fs::create_dir_all(at(disk).join("queue")).expect("a directory");
            std::fs::write(at(disk).join("queue/rotational"), rotational).expect("a file");
        }
        std::fs::create_dir(at("sda/sda2")).expect("a directory");
        std::fs::write(at("sda/sda2/partition"), "2\n").expect("a file");
        symlink("sda/sda2", at("sda2")).expect("a link");
        let found = ["sda2", "sdb", "nvme0n1", "dm-0", "vda"].map(|name| physical_disk(&at(name)));
        let disk = |kind, path: &str| Some((kind, PathBuf::from(path)));
        let (hdd, ssd) = (disk(DiskKind::Hdd, "/dev/sda"), disk(DiskKind::Ssd, "/dev/sdb"));
        assert_eq!(found, [hdd, ssd, disk(DiskKind::Nvme, "/dev/nvme0n1"), None, None]);
        std::fs::create_dir(at("dm-0").join("slaves")).expect("a directory");
        std::os::unix::fs::symlink(at("sda"), at("dm-0").join("slaves/sda")).expect("a link");
        assert_eq!(
            ["sda", "sdb", "nvme0n1", "dm-0", "vda"].map(|disk| class_of(&at(disk))),
            ["hdd", "ssd", "nvme", "hdd", "ssd"]
        );
        for directory in ["md1/slaves", "md1/md1p1"] {
            std::fs::create_dir_all(at(directory)).expect("a directory");
        }
        std::fs::write(at("md1/md1p1/partition"), "1\n").expect("a file");
        for (target, link) in [("sda2", "md1/slaves/sda2"), ("sdb", "md1/slaves/sdb"), ("md1/md1p1", "md1p1")] {
            symlink(at(target), at(link)).expect("a link");
        }
        assert_eq!(["md1", "md1p1"].map(|name| class_of(&at(name))), ["hdd"; 2], "a partition of an array");
        for (disk, vendor) in [("host3/session1/sdc", "LIO-ORG \n"), ("sdd", "VMware  \n")] {
            for (directory, file, text) in [("queue", "rotational", "1\n"), ("device", "vendor", vendor)] {
                std::fs::create_dir_all(at(disk).join(directory)).expect("a directory");
                std::fs::write(at(disk).join(directory).join(file), text).expect("a file");
            }
            assert_eq!(physical_disk(&at(disk)), None, "{disk}");
        }
    }

    #[tokio::test]
    async fn a_missing_hanging_or_endless_smartctl_means_not_checked() {
        let (env, dir) = (xsan_env::OsRuntime::current(), tempfile::tempdir().expect("a directory"));
        let (program, device) = (dir.path().join("smartctl"), dir.path().join("device.img"));
        std::fs::write(&device, "").expect("a file");
        let check = async |script: Option<&str>, timeout| {
            if let Some(script) = script {
                std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).expect("a script");
                std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("a mode");
            }
            let mut smartctl = Smartctl { replacement: Some(program.clone().into()), timeout, killed: BTreeMap::new() };
            let (_, smart) = smartctl.check(&env, device.clone()).await;
            (smart.state, smart.reason.unwrap_or_default())
        };
        let passes = r#"[ "$1" = --json ] && [ -f "$4" ] && echo '{"smart_status":{"passed":true}}'"#;
        for (script, timeout, expected, words) in [
            (None, TIMEOUT, SmartState::NotChecked, "cannot run"),
            (Some(passes), TIMEOUT, SmartState::Passed, ""),
            (Some("exec yes"), TIMEOUT, SmartState::NotChecked, "no JSON"),
            (Some("exec sleep 60"), Duration::from_millis(50), SmartState::NotChecked, "did not finish"),
        ] {
            let (state, reason) = check(script, timeout).await;
            assert!(state == expected && reason.contains(words), "{script:?}: {state:?}, {reason}");
        }
    }
}
