//! Nodes that are created and started one by one, as on separate hosts.

use crate::process::{Background, Result};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// What a node needs to join a cluster.
pub struct Invitation {
    /// The join token.
    pub token: String,
    /// The address of a member.
    pub peer: String,
}

/// The nodes in the directories `n0`, `n1` and so on of a directory, which is also the layout of `xsan dev --processes`.
pub struct Daemons {
    dir: PathBuf,
    /// The processes that were started here, by node. Each is killed when it is dropped.
    pub processes: BTreeMap<usize, Background>,
}

impl Daemons {
    /// The nodes in `dir`, which need not exist yet.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, processes: BTreeMap::new() }
    }

    /// The directory of a node.
    #[must_use]
    pub fn dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("n{node}"))
    }

    /// The configuration file of a node.
    #[must_use]
    pub fn config(&self, node: usize) -> PathBuf {
        self.dir(node).join("xsan.toml")
    }

    /// The command that creates a node without starting it: `node join`, or without an invitation `cluster init`.
    /// The caller adds the host's name, its addresses and its disks.
    #[must_use]
    pub fn create_command(&self, node: usize, mut program: Command, invitation: Option<&Invitation>) -> Command {
        program.args(["--output", "json"]);
        match invitation {
            None => program.args(["cluster", "init"]),
            Some(Invitation { token, peer }) => program.args(["node", "join", token, "--peer", peer]),
        };
        program.args(["--no-start", "--name", &format!("n{node}"), "--dir"]).arg(self.dir(node));
        program
    }

    /// Runs `program` as the daemon of a node, as systemd would, and does not wait until it is ready.
    pub fn spawn(&mut self, node: usize, mut program: Command) -> Result<()> {
        program.args(["node", "run"]);
        self.run(node, program, Stdio::null())
    }

    /// As [`Daemons::spawn`], but the daemon also stops when this process is killed.
    pub fn spawn_attached(&mut self, node: usize, mut program: Command) -> Result<()> {
        program.args(["node", "run", "--until-stdin-ends"]);
        self.run(node, program, Stdio::piped())
    }

    fn run(&mut self, node: usize, mut command: Command, stdin: Stdio) -> Result<()> {
        command.arg("--config").arg(self.config(node)).env("NO_COLOR", "1");
        crate::hide_guests(&mut command);
        let process = Background::start_with(&mut command, &self.dir(node).join("xsan.log"), stdin)?;
        self.processes.insert(node, process);
        Ok(())
    }

    /// The process that was started here for a node.
    pub fn process(&mut self, node: usize) -> Result<&mut Background> {
        self.processes.get_mut(&node).ok_or_else(|| format!("daemon n{node} was not started").into())
    }

    /// Waits for the end of the process that was started here for a node, if there is one.
    pub fn reap(&mut self, node: usize) -> Result<()> {
        if let Some(mut process) = self.processes.remove(&node) {
            process.wait()?;
        }
        Ok(())
    }

    /// The process ID of a node's daemon if it runs, whoever started it.
    #[must_use]
    pub fn pid(&self, node: usize) -> Option<u32> {
        let pid = std::fs::read_to_string(self.dir(node).join("pid")).ok()?.trim().parse().ok()?;
        // The ID may belong to another process by now.
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        String::from_utf8_lossy(&command).contains(&*self.config(node).to_string_lossy()).then_some(pid)
    }

    /// The output of all runs of a node's daemon.
    #[must_use]
    pub fn log(&self, node: usize) -> String {
        crate::read_log(&self.dir(node).join("xsan.log"))
    }
}
