//! Checks whether the guests of this host can use volumes as disks.

use crate::Error;
use crate::libvirt::{Libvirt, Versions, connect};
use crate::migration::{self, HOOK_PATH};
use crate::{disk, selinux};
use serde::Serialize;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use xsan_api::client::Client;
use xsan_env::quote;

/// The user that libvirt runs QEMU as: on Debian and Ubuntu, and on Fedora and openSUSE.
const QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];
/// The first libvirt that knows `<reconnect delay=…>` of network disks.
const RECONNECT_SINCE: (u32, u32) = (9, 2);

/// The result of one check.
#[derive(Debug, Serialize)]
pub struct Finding {
    /// What was checked.
    pub of: &'static str,
    /// Whether the check passed.
    pub is_ready: bool,
    /// What was found.
    pub message: String,
    /// What to do if it is not ready.
    pub next_step: Option<String>,
}

impl Finding {
    /// Whether guests cannot use volumes because of it. They can without the hook, if their migrations are prepared by hand,
    /// and without the SELinux label, if a local policy grants the access.
    pub fn is_blocking(&self) -> bool {
        !self.is_ready && !matches!(self.of, "hook" | "selinux")
    }
}

fn fine(of: &'static str, message: String) -> Finding {
    Finding { of, is_ready: true, message, next_step: None }
}

fn lacking(of: &'static str, message: String, next_step: &str) -> Finding {
    Finding { of, is_ready: false, message, next_step: Some(next_step.to_owned()) }
}

/// Runs all checks.
pub async fn all(client: &Client) -> Result<Vec<Finding>, Error> {
    let status = client.status().await?;
    let mut found = match async { connect().await?.versions().await }.await {
        Ok(known) => versions(&known, is_resume_running()),
        Err(Error::Refused(error)) => vec![lacking("libvirt", error.message, &error.next_step.unwrap_or_default())],
        Err(error) => return Err(error),
    };
    match disk::nbd_socket(&status) {
        Ok(socket) => {
            found.push(permissions(&socket));
            if selinux::is_enforcing() == Some(true) {
                found.push(selinux_label(&socket, selinux::label(&socket).as_deref()));
            }
            // A cluster in one process has no other host that a guest could come from.
            found.extend(migration::node_directory(&socket).map(|_| hook(Path::new(HOOK_PATH))));
        }
        Err(error) => {
            found.push(lacking("socket", error.to_string(), "run this command on a host that runs `xsan node run`"));
        }
    }
    Ok(found)
}

fn hook(path: &Path) -> Finding {
    let shown = path.display();
    if path.metadata().is_ok_and(|found| found.mode() & 0o100 != 0) {
        return fine("hook", format!("{shown} is installed; libvirt uses it if it was started afterwards"));
    }
    let text = format!("{shown} is missing or not executable: guests cannot migrate to this host without preparation");
    lacking("hook", text, "run `xsan virt install-hook`, then restart libvirt")
}

fn versions(versions: &Versions, is_followed: bool) -> Vec<Finding> {
    let version = versions.daemon.as_deref().unwrap_or("of an unknown version");
    let mut found = vec![fine("libvirt", format!("libvirt {version} is running"))];
    found.push(match &versions.hypervisor {
        Some(qemu) => fine("qemu", format!("guests run on {qemu}")),
        None => lacking("qemu", "libvirt cannot find QEMU".into(), "apt install qemu-system-x86"),
    });
    let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    let known = numbers.next().zip(numbers.next());
    found.push(match known {
        Some(known) if known < RECONNECT_SINCE && is_followed => fine(
            "reconnect",
            format!("libvirt {version} pauses guests while their disks are unavailable, and `xsan virt resume --follow` resumes them"),
        ),
        Some(known) if known < RECONNECT_SINCE => lacking(
            "reconnect",
            format!("libvirt {version} ignores `<reconnect>`: a guest is paused when its host's daemon restarts"),
            "use libvirt 9.2 or newer, or keep `xsan virt resume --follow` running (xsan-guests.service)",
        ),
        _ => fine("reconnect", "guests wait for their disks while a host or its daemon is offline".into()),
    });
    found
}

/// Whether `xsan virt resume --follow` runs on this host.
fn is_resume_running() -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let commands = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let is_it = |command: Vec<u8>| {
        let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
        words.windows(2).any(|words| words == [&b"virt"[..], b"resume"])
            && words.iter().any(|word| [&b"--follow"[..], b"-f"].contains(word))
    };
    commands.into_iter().any(is_it)
}

fn permissions(socket: &Path) -> Finding {
    let path = socket.display();
    let Ok(found) = std::fs::metadata(socket) else {
        return lacking("socket", format!("{path} does not exist"), "start the daemon of this host");
    };
    let Some((name, user, group)) = qemu_user() else {
        return fine("socket", format!("{path} exists; this host has no dedicated QEMU user"));
    };
    let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
    let may = |file: &Metadata, bits: u32| {
        let shift = match () {
            () if file.uid() == user => 6,
            () if file.gid() == group || is_member(&groups, file.gid(), name) => 3,
            () => 0,
        };
        (file.mode() >> shift) & bits == bits
    };
    if !may(&found, 0o6) {
        let next = match migration::node_directory(socket) {
            Some(_) => "restart the daemon of this host, or set `socket_group` in its settings".to_owned(),
            None => format!("restart `xsan dev` with `--socket-group {}`", socket_group(&groups, name, group)),
        };
        return lacking("socket", format!("QEMU runs as {name} and cannot access {path}"), &next);
    }
    let names = socket.with_file_name(disk::VIRTIO_FOLDER).join(disk::NAMES_FOLDER);
    let is_closed = |folder: &&Path| folder.metadata().is_ok_and(|found| !may(&found, 0o1));
    match names.ancestors().filter(is_closed).last() {
        None => fine("socket", format!("QEMU runs as {name} and can access {path} and the virtio sockets")),
        Some(folder) => lacking(
            "socket",
            format!("QEMU runs as {name}, and the mode of {} does not let it reach the sockets", folder.display()),
            &format!("run `chmod a+x {}`, or use another directory", quote::shell(folder)),
        ),
    }
}

/// The finding for a host that enforces SELinux.
fn selinux_label(socket: &Path, label: Option<&str>) -> Finding {
    const POLICY: &str = "see \"SELinux\" in docs/install/virtual-machines.md";
    let path = socket.display();
    if label.is_some_and(|label| label.ends_with(":svirt_image_t:s0")) {
        let text =
            format!("{path} is labelled for guests; the policy was not checked: if QEMU is denied access, {POLICY}");
        return fine("selinux", text);
    }
    let text =
        format!("SELinux is enforcing, and {path} has the label {}, not one for guests", label.unwrap_or("(none)"));
    lacking("selinux", text, &format!("run `chcon {} {}`, and {POLICY}", selinux::LABEL, quote::shell(socket)))
}

/// The name, user ID and group ID that libvirt runs QEMU as. `None`: it runs as root, or there is no libvirt.
pub fn qemu_user() -> Option<(&'static str, u32, u32)> {
    // Users that packages create are in this file.
    find_qemu_user(&std::fs::read_to_string("/etc/passwd").unwrap_or_default())
}

/// Whether a user who has reached this socket may be that of guests. Unless the socket is open to everybody, only QEMU's user and
/// the members of `socket_group` can reach it.
pub fn may_run_guests(user: u32, socket: &Path) -> bool {
    !socket.metadata().is_ok_and(|found| found.mode() & 0o002 != 0)
        || qemu_user().is_some_and(|(_, qemu, _)| qemu == user)
}

/// `users` has the format of passwd(5).
fn find_qemu_user(users: &str) -> Option<(&'static str, u32, u32)> {
    QEMU_USERS.into_iter().find_map(|name| {
        let mut fields = users.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?.split(':');
        Some((name, fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?))
    })
}

/// `groups` has the format of group(5).
fn is_member(groups: &str, group: u32, user: &str) -> bool {
    let mut lines = groups.lines().map(|line| line.split(':').skip(2));
    let members =
        lines.find_map(|mut fields| (fields.next()?.parse() == Ok(group)).then(|| fields.next().unwrap_or("")));
    members.is_some_and(|members| members.split(',').any(|member| member == user))
}

/// The group to give a socket to: the user's own if there is one, because its primary group may have other members.
fn socket_group<'a>(groups: &'a str, user: &'a str, primary: u32) -> &'a str {
    let all = groups.lines().filter_map(|line| Some((line.split(':').next()?, line.split(':').nth(2)?.parse().ok()?)));
    let own = all.clone().find(|&(name, id)| name == user && is_member(groups, id, user));
    own.or_else(|| all.clone().find(|&(_, id)| id == primary)).map_or(user, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_without_the_selinux_label_for_guests_is_reported() {
        let check = |label| selinux_label(Path::new("/a b/nbd.sock"), label);
        assert!(check(Some(selinux::LABEL)).is_ready && !check(None).is_ready);
        let next = check(Some("system_u:object_r:var_lib_t:s0")).next_step.unwrap();
        assert!(next.contains("`chcon system_u:object_r:svirt_image_t:s0 '/a b/nbd.sock'`"), "{next}");
    }

    #[test]
    fn members_of_a_group_are_found() {
        let groups = "kvm:x:104:\nlibvirt-qemu:x:64055:libvirt-qemu,vm\n";
        assert!(is_member(groups, 64055, "vm") && !is_member(groups, 64055, "v") && !is_member(groups, 104, "vm"));
        assert!(!is_member(groups, 7, "vm"));
        assert_eq!(["libvirt-qemu", "qemu"].map(|user| socket_group(groups, user, 104)), ["libvirt-qemu", "kvm"]);
    }

    #[test]
    fn the_user_that_libvirt_runs_guests_as_is_found() {
        let root = "root:x:0:0:root:/root:/bin/bash\n";
        let debian = format!("{root}libvirt-qemu:x:64055:994:Libvirt Qemu:/var/lib/libvirt:/usr/sbin/nologin\n");
        let fedora = format!("{root}qemu:x:107:107:qemu user:/:/sbin/nologin\n");
        let found = [Some(("libvirt-qemu", 64055, 994)), Some(("qemu", 107, 107)), None];
        assert_eq!([&debian, &fedora, root].map(find_qemu_user), found);
    }

    #[test]
    fn an_old_libvirt_is_reported() {
        let qemu = |version: &str| Versions { daemon: Some(version.into()), hypervisor: Some("QEMU 10.0.2".into()) };
        let ready = |version: &str| versions(&qemu(version), false).iter().map(|one| one.is_ready).collect::<Vec<_>>();
        assert_eq!(ready("9.0.0"), [true, true, false]);
        assert_eq!((ready("9.2.0"), ready("11.3.0")), (vec![true; 3], vec![true; 3]));
        assert!(!versions(&Versions { hypervisor: None, ..qemu("11.3.0") }, false)[1].is_ready);
        assert!(versions(&qemu("9.0.0"), true).iter().all(|one| one.is_ready));
    }

    #[test]
    fn only_an_executable_hook_counts_as_installed() {
        let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging");
        let ready = ["libvirt-hook", "apparmor", "missing"].map(|name| hook(&packaging.join(name)).is_ready);
        assert_eq!(ready, [true, false, false]);
        assert!(!hook(&packaging.join("missing")).is_blocking(), "scripts of earlier releases expect exit code 0");
    }
}
