//! `xsan virt check`: whether guests of this host can have volumes as disks.

use super::virsh;
use crate::commands::Failure;
use crate::commands::output::line;
use crate::commands::service::qemu_user_of_this_host;
use serde::Serialize;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use xsan_host::admin::api::ClusterStatus;

/// The first libvirt that knows `<reconnect delay=…>` of network disks.
const RECONNECT_SINCE: (u32, u32) = (9, 2);

/// One thing that guests need.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// What it is about.
    pub of: &'static str,
    pub is_ready: bool,
    pub message: String,
    /// What to do if it is not ready.
    pub next_step: Option<String>,
}

fn fine(of: &'static str, message: String) -> Finding {
    Finding { of, is_ready: true, message, next_step: None }
}

fn lacking(of: &'static str, message: String, next_step: &str) -> Finding {
    Finding { of, is_ready: false, message, next_step: Some(next_step.to_owned()) }
}

pub(super) fn print(found: &Finding) {
    let state = if found.is_ready { "ok" } else { "missing" };
    line!("{state:<8} {}: {}", found.of, found.message);
    if let Some(next) = &found.next_step {
        line!("         {next}");
    }
}

pub(super) async fn all(status: &ClusterStatus) -> Vec<Finding> {
    let mut found = Vec::new();
    match virsh::ask(&["version", "--daemon"]).await {
        Ok(told) => found.extend(versions(&told, follows())),
        Err(Failure::Client(xsan_host::admin::client::ClientError::Refused(error))) => {
            found.push(lacking("libvirt", error.message, &error.next_step.unwrap_or_default()));
        }
        Err(_) => found.push(lacking(
            "libvirt",
            "libvirt does not respond".into(),
            "`virsh version --daemon` shows the error",
        )),
    }
    let socket = status.nbd.iter().find_map(|uri| xsan_gateway::uri::socket(uri));
    found.push(match socket {
        Some(path) => rights(&xsan_host::socket_alias::resolve(path)),
        None => lacking(
            "socket",
            "this node has no NBD socket".into(),
            "run this command on a host that runs `xsan node run`",
        ),
    });
    found
}

fn versions(told: &str, is_followed: bool) -> Vec<Finding> {
    let after = |words: &str| told.lines().find_map(|line| line.strip_prefix(words)).map(str::trim);
    let version = after("Running against daemon:").unwrap_or("of an unknown version");
    let mut found = vec![fine("libvirt", format!("libvirt {version} is running"))];
    found.push(match after("Running hypervisor:") {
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

/// Whether a process of this host lets paused guests go on.
fn follows() -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let commands = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let is_it = |command: Vec<u8>| {
        let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
        words.windows(2).any(|words| words == [&b"virt"[..], b"resume"])
            && words.iter().any(|word| [&b"--follow"[..], b"-f"].contains(word))
    };
    commands.into_iter().any(is_it)
}

fn rights(socket: &Path) -> Finding {
    let path = socket.display();
    let Ok(found) = std::fs::metadata(socket) else {
        return lacking("socket", format!("{path} does not exist"), "start the daemon of this host");
    };
    let Some((name, user, group)) = qemu_user_of_this_host() else {
        return fine("socket", format!("{path} exists; this host has no dedicated QEMU user"));
    };
    let (mode, owner, owners) = (found.mode(), found.uid(), found.gid());
    let groups = std::fs::read_to_string("/etc/group").unwrap_or_default();
    let may = match () {
        () if owner == user => mode & 0o600 == 0o600,
        () if owners == group || is_member(&groups, owners, name) => mode & 0o060 == 0o060,
        () => mode & 0o006 == 0o006,
    };
    match may {
        true => fine("socket", format!("QEMU runs as {name} and can access {path}")),
        false => lacking(
            "socket",
            format!("QEMU runs as {name} and cannot access {path}"),
            "restart the daemon of this host, or set `socket_group` in its settings",
        ),
    }
}

/// By the lines of group(5).
fn is_member(groups: &str, group: u32, user: &str) -> bool {
    let mut lines = groups.lines().map(|line| line.split(':').skip(2));
    let members =
        lines.find_map(|mut fields| (fields.next()?.parse() == Ok(group)).then(|| fields.next().unwrap_or("")));
    members.is_some_and(|members| members.split(',').any(|member| member == user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_a_group_are_found() {
        let groups = "kvm:x:104:\nlibvirt-qemu:x:64055:libvirt-qemu,vm\n";
        assert!(is_member(groups, 64055, "vm") && !is_member(groups, 64055, "v") && !is_member(groups, 104, "vm"));
        assert!(!is_member(groups, 7, "vm"));
    }

    #[test]
    fn an_old_libvirt_is_told_of() {
        let told = |version: &str| format!("Running hypervisor: QEMU 10.0.2\nRunning against daemon: {version}\n");
        let ready = |version: &str| versions(&told(version), false).iter().map(|one| one.is_ready).collect::<Vec<_>>();
        assert_eq!(ready("9.0.0"), [true, true, false]);
        assert_eq!((ready("9.2.0"), ready("11.3.0")), (vec![true; 3], vec![true; 3]));
        assert!(!versions("Running against daemon: 11.3.0\n", false)[1].is_ready);
        assert!(versions(&told("9.0.0"), true).iter().all(|one| one.is_ready));
    }
}
