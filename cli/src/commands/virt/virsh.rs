//! libvirt, asked through `virsh`. It comes with every libvirt, whatever the version, and knows where the daemon is.

use crate::commands::{Failure, refused};
use std::collections::BTreeMap;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

/// A disk of a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Disk {
    /// What the guest's definition calls it.
    pub target: String,
    /// Where its data is: of a volume its name.
    pub source: String,
    /// Not a file or device of its host.
    pub is_remote: bool,
}

impl Disk {
    /// Whether it is that volume.
    pub fn is_of(&self, volume: &str) -> bool {
        self.is_remote && self.source == volume
    }
}

/// What `virsh` prints.
pub(super) async fn ask(words: &[&str]) -> Result<String, Failure> {
    tell(words, "").await
}

/// Starts `virsh`. It ends with its handle.
pub(super) fn start(words: &[&str]) -> Result<Child, Failure> {
    let mut command = Command::new("virsh");
    // Its words are read below.
    command.args(words).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            refused("not_found", "`virsh` is not installed on this host".into(), "apt install libvirt-clients")
        }
        _ => refused("internal", format!("cannot run virsh: {error}"), ""),
    })
}

/// What `virsh` prints that has a file to read.
pub(super) async fn tell(words: &[&str], file: &str) -> Result<String, Failure> {
    let mut child = start(words)?;
    if let Some(mut stdin) = child.stdin.take() {
        // One that does not read it says why.
        let _ = stdin.write_all(file.as_bytes()).await;
    }
    let done = child.wait_with_output().await;
    let done = done.map_err(|error| refused("internal", format!("cannot wait for virsh: {error}"), ""))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(failure(&String::from_utf8_lossy(&done.stderr)))
}

fn failure(said: &str) -> Failure {
    let said: Vec<&str> = said.lines().map(|line| line.trim_start_matches("error: ").trim()).collect();
    let said = said.into_iter().filter(|line| !line.is_empty()).collect::<Vec<_>>().join(": ");
    let (kind, next) = match &said {
        said if said.contains("failed to get domain") => ("not_found", "`virsh list --all` lists the guests"),
        said if said.contains("failed to connect") => {
            ("unavailable", "start libvirt with `systemctl start libvirtd`, or set LIBVIRT_DEFAULT_URI")
        }
        _ => ("invalid", ""),
    };
    refused(kind, format!("libvirt: {said}"), next)
}

/// All guests.
pub(super) async fn domains() -> Result<Vec<String>, Failure> {
    let told = ask(&["list", "--all", "--name"]).await?;
    Ok(told.lines().map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

/// Whether it runs, or is paused.
pub(super) async fn is_active(domain: &str) -> Result<bool, Failure> {
    Ok(!ask(&["domstate", "--domain", domain]).await?.trim().starts_with("shut"))
}

/// What it does, and why: `running (booted)`, `paused (user)`.
pub(super) async fn state(domain: &str) -> Result<String, Failure> {
    Ok(ask(&["domstate", "--domain", domain, "--reason"]).await?.trim().to_owned())
}

/// Whether it is paused because a disk failed. When a guest goes on and is paused again at once, or the other way round,
/// libvirt takes one for the
/// other: QEMU knows. What libvirt says is right afterwards.
pub(super) async fn is_paused_by_error(domain: &str) -> Result<bool, Failure> {
    let state = state(domain).await?;
    if !state.starts_with("paused") || state.contains("user") {
        return Ok(false);
    }
    let status = tell_qemu(domain, "query-status").await?;
    if status.contains(r#""running":true"#) {
        for command in ["stop", "cont"] {
            tell_qemu(domain, command).await?;
        }
    }
    Ok(status.contains("io-error"))
}

async fn tell_qemu(domain: &str, command: &str) -> Result<String, Failure> {
    let command = format!(r#"{{"execute":"{command}"}}"#);
    ask(&["qemu-monitor-command", "--domain", domain, "--cmd", &command]).await
}

/// A guest's disks: now, and those that it has from its next start on.
pub(super) async fn disks(domain: &str) -> Result<(Vec<Disk>, Vec<Disk>), Failure> {
    let now = ask(&["domblklist", "--domain", domain, "--details"]).await?;
    // A guest without a definition has no next start.
    let later = ask(&["domblklist", "--domain", domain, "--details", "--inactive"]).await.unwrap_or_default();
    Ok((listed(&now), listed(&later)))
}

/// What the definition of a guest calls the disks that `xsan virt` has made, and the volumes that their serial numbers name.
pub(super) async fn own_targets(domain: &str, is_now: bool) -> Result<BTreeMap<String, u64>, Failure> {
    let when: &[&str] = if is_now { &[] } else { &["--inactive"] };
    let xml = ask(&[&["dumpxml", "--domain", domain], when].concat()).await?;
    // libvirt prints definitions in one form, however they were written.
    let own = |disk: &str| {
        let between = |from, to| Some(disk.split_once(from)?.1.split_once(to)?.0);
        Some((between("<target dev='", '\'')?.to_owned(), between("<serial>xsan-", '<')?.parse().ok()?))
    };
    Ok(xml.split("<disk ").skip(1).filter_map(own).collect())
}

/// Lines of type, device, target and source. A source may have spaces.
fn listed(told: &str) -> Vec<Disk> {
    let disk = |line: &str| {
        let mut words = line.split_whitespace();
        let (kind, _device, target) = (words.next()?, words.next()?, words.next()?);
        let source = words.collect::<Vec<_>>().join(" ");
        Some(Disk { target: target.to_owned(), source, is_remote: kind == "network" })
    };
    // Behind two lines of heading.
    told.lines().skip(2).filter_map(disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_host::admin::client::ClientError;

    #[test]
    fn disks_are_read_from_what_virsh_prints() {
        let told = " Type      Device   Target   Source\n----------\n file      disk     sda      /a b.img\n network   disk     vda      vm1\n network   disk     vdb      rbd/vm 2\n\n";
        let disk =
            |target: &str, source: &str, is_remote| Disk { target: target.into(), source: source.into(), is_remote };
        assert_eq!(
            listed(told),
            [disk("sda", "/a b.img", false), disk("vda", "vm1", true), disk("vdb", "rbd/vm 2", true)]
        );
    }

    #[test]
    fn what_libvirt_refuses_is_told_in_one_sentence_with_the_next_step() {
        let Failure::Client(ClientError::Refused(error)) = failure("error: failed to get domain 'g'\n\n") else {
            panic!("a refusal")
        };
        assert_eq!((error.kind.as_str(), error.message.as_str()), ("not_found", "libvirt: failed to get domain 'g'"));
        assert!(error.next_step.is_some());
    }
}
