//! [`Libvirt`] through `virsh`, for builds that do not link libvirt's library.

use super::{Libvirt, Order, Scope, State, Versions, no_such_guest, unreachable};
use crate::needs::Machine;
use crate::{Error, error};
use futures::stream::{self, BoxStream, StreamExt};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use xsan_types::ErrorKind::{Internal, Invalid, NotFound};

/// Each call runs `virsh` once.
struct Virsh;

/// Cannot fail: each call connects by itself.
pub async fn connect() -> Result<impl Libvirt, Error> {
    Ok(Virsh)
}

/// Defines a guest, without starting it.
pub async fn define(xml: &str) -> Result<(), Error> {
    run(&["define", "--file", "/dev/stdin"], xml).await.map(drop)
}

/// Renames a guest that is shut off.
pub async fn rename(domain: &str, name: &str) -> Result<(), Error> {
    run(&["domrename", "--domain", domain, "--new-name", name], "").await.map(drop)
}

impl Libvirt for Virsh {
    async fn versions(&self) -> Result<Versions, Error> {
        let output = run(&["version", "--daemon"], "").await?;
        let after = |label| output.lines().find_map(|line| Some(line.strip_prefix(label)?.trim().to_owned()));
        Ok(Versions { daemon: after("Running against daemon:"), hypervisor: after("Running hypervisor:") })
    }

    async fn domains(&self) -> Result<Vec<String>, Error> {
        list(&["list", "--all", "--name"]).await
    }

    async fn state(&self, domain: &str) -> Result<State, Error> {
        Ok(State(run(&["domstate", "--domain", domain, "--reason"], "").await?.trim().to_owned()))
    }

    async fn has_saved_memory(&self, domain: &str) -> Result<bool, Error> {
        let output = run(&["dominfo", "--domain", domain], "").await?;
        Ok(output.lines().any(|line| line.strip_prefix("Managed save:").is_some_and(|value| value.trim() != "no")))
    }

    async fn definition(&self, domain: &str, inactive: bool) -> Result<String, Error> {
        run(&[&["dumpxml", "--domain", domain], inactive.then_some("--inactive").as_slice()].concat(), "").await
    }

    async fn full_definition(&self, domain: &str) -> Result<String, Error> {
        run(&["dumpxml", "--domain", domain, "--inactive", "--security-info"], "").await
    }

    async fn freeze(&self, domain: &str) -> Result<u32, Error> {
        run(&["domfsfreeze", "--domain", domain], "").await.map(|output| count_in(&output))
    }

    async fn thaw(&self, domain: &str) -> Result<u32, Error> {
        run(&["domfsthaw", "--domain", domain], "").await.map(|output| count_in(&output))
    }

    async fn attach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error> {
        change_device("attach-device", domain, xml, scope).await
    }

    async fn detach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error> {
        change_device("detach-device", domain, xml, scope).await
    }

    async fn resize_disk(&self, domain: &str, target: &str, bytes: u64) -> Result<(), Error> {
        run(&["blockresize", "--domain", domain, "--path", target, "--size", &format!("{bytes}B")], "").await.map(drop)
    }

    async fn order(&self, domain: &str, order: Order) -> Result<(), Error> {
        let (command, options): (_, &[&str]) = match order {
            Order::Start => ("start", &[]),
            Order::Resume => ("resume", &[]),
            Order::Destroy => ("destroy", &[]),
            Order::Undefine { keeps_tpm } => (
                "undefine",
                &["--keep-tpm", "--keep-nvram", "--managed-save", "--snapshots-metadata", "--checkpoints-metadata"]
                    [usize::from(!keeps_tpm)..],
            ),
            Order::Delete => ("undefine", &["--nvram"]),
            Order::ShutDown => ("shutdown", &[]),
            Order::Ping => ("domtime", &[]),
        };
        run(&[&[command, "--domain", domain], options].concat(), "").await.map(drop)
    }

    async fn active(&self) -> Result<Vec<String>, Error> {
        list(&["list", "--uuid"]).await
    }

    async fn networks(&self) -> Result<Vec<String>, Error> {
        list(&["net-list", "--name"]).await
    }

    async fn create_network(&self, xml: &str) -> Result<(), Error> {
        run(&["net-create", "--file", "/dev/stdin"], xml).await.map(drop)
    }

    async fn memory_bytes(&self) -> Result<u64, Error> {
        let output = run(&["nodeinfo"], "").await?;
        let size = output.lines().find_map(|line| xsan_types::parse_bytes(line.strip_prefix("Memory size:")?).ok());
        size.ok_or_else(|| error(Internal, "`virsh nodeinfo` does not show the host's memory", ""))
    }

    async fn check_machine(
        &self,
        Machine { kind, emulator, architecture, machine, cpu }: &Machine,
    ) -> Result<(), Error> {
        let mut options = Vec::new();
        for (option, value) in
            [("--virttype", kind), ("--emulator", emulator), ("--arch", architecture), ("--machine", machine)]
        {
            options.extend(value.iter().flat_map(|value| [option, value.as_str()]));
        }
        let of_capabilities =
            Vec::from_iter(options.iter().map(|it| if *it == "--emulator" { "--emulatorbin" } else { it }));
        run(&[&["domcapabilities"], &of_capabilities[..]].concat(), "").await?;
        let Some(cpu) = cpu else { return Ok(()) };
        run(&[&["hypervisor-cpu-compare", "--file", "/dev/stdin", "--error"], &options[..]].concat(), cpu)
            .await
            .map(drop)
    }

    async fn monitor(&self, domain: &str, command: &str) -> Result<String, Error> {
        run(&["qemu-monitor-command", "--domain", domain, "--cmd", command], "").await
    }

    async fn events(&self) -> Result<BoxStream<'static, ()>, Error> {
        let mut child = start(&["event", "--event", "lifecycle", "--loop"])?;
        let stdout = child.stdout.take().ok_or_else(|| error(Internal, "cannot read the output of virsh", ""))?;
        // The stream owns the process, which ends with it.
        let events = stream::unfold((child, BufReader::new(stdout).lines()), |(child, mut lines)| async move {
            lines.next_line().await.ok()?.map(|_| ((), (child, lines)))
        });
        Ok(events.boxed())
    }
}

async fn list(arguments: &[&str]) -> Result<Vec<String>, Error> {
    Ok(run(arguments, "").await?.lines().map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

/// The number in a message such as `Froze 2 filesystem(s)`.
fn count_in(output: &str) -> u32 {
    output.split_whitespace().find_map(|word| word.parse().ok()).unwrap_or(0)
}

async fn change_device(command: &str, domain: &str, xml: &str, scope: Scope) -> Result<(), Error> {
    let mut arguments = vec![command, "--domain", domain, "--file", "/dev/stdin"];
    arguments.extend(scope.live.then_some("--live").into_iter().chain(scope.config.then_some("--config")));
    run(&arguments, xml).await.map(drop)
}

/// Starts `virsh`. It ends when the handle is dropped.
fn start(arguments: &[&str]) -> Result<Child, Error> {
    let mut command = Command::new("virsh");
    // Its output is parsed, so it must not be translated.
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().map_err(|cause| match cause.kind() {
        std::io::ErrorKind::NotFound => {
            error(NotFound, "`virsh` is not installed on this host", "apt install libvirt-clients")
        }
        _ => error(Internal, format!("cannot run virsh: {cause}"), ""),
    })
}

/// Runs `virsh` with `input` on its standard input, and returns its output.
async fn run(arguments: &[&str], input: &str) -> Result<String, Error> {
    let mut child = start(arguments)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If it exits without reading, its own error explains why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let done = child.wait_with_output().await;
    let done = done.map_err(|cause| error(Internal, format!("cannot wait for virsh: {cause}"), ""))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(failure(&String::from_utf8_lossy(&done.stderr)))
}

fn failure(stderr: &str) -> Error {
    let lines = stderr.lines().map(|line| line.trim_start_matches("error: ").trim());
    match format!("libvirt: {}", lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join(": ")) {
        message if message.contains("failed to get domain") => no_such_guest(message),
        message if message.contains("failed to connect") => unreachable(message),
        message => error(Invalid, message, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_virsh_is_one_sentence_with_the_next_step() {
        let Error::Refused(error) = failure("error: failed to get domain 'g'\n\n") else { panic!("a refusal") };
        assert_eq!((error.kind.as_str(), error.message.as_str()), ("not_found", "libvirt: failed to get domain 'g'"));
        assert!(error.next_step.is_some());
    }
}
