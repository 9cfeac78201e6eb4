//! `xsan dev` in a directory.

use crate::process::{Background, Result};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A development cluster, which can be started any number of times. Its process is killed when it is dropped.
pub struct Dev {
    dir: PathBuf,
    log: PathBuf,
    options: Vec<String>,
    /// The process, from its start until the caller takes it.
    pub process: Option<Background>,
}

impl Dev {
    /// A cluster in `dir` with these options of `xsan dev`. Nothing runs yet.
    #[must_use]
    pub fn new(dir: PathBuf, log: PathBuf, options: Vec<String>) -> Self {
        Self { dir, log, options, process: None }
    }

    /// Its directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether each node is a process of its own.
    #[must_use]
    pub fn has_processes(&self) -> bool {
        self.options.iter().any(|option| option == "--processes")
    }

    /// The directory of `admin.sock` and `nbd.sock`. With a process per node, it is that of the first node.
    #[must_use]
    pub fn home(&self) -> PathBuf {
        if self.has_processes() { self.dir.join("n1") } else { self.dir.clone() }
    }

    /// Adds the arguments of `xsan dev` to `program`.
    #[must_use]
    pub fn command(&self, mut program: Command) -> Command {
        program.args(["dev", "--dir"]).arg(&self.dir).args(&self.options).env("NO_COLOR", "1");
        crate::hide_guests(&mut program);
        program
    }

    /// Runs `program` as `xsan dev`, and does not wait until it is ready.
    pub fn spawn(&mut self, program: Command) -> Result<()> {
        if self.process.is_some() {
            return Err("xsan dev is already running".into());
        }
        self.process = Some(Background::start_with(&mut self.command(program), &self.log, Stdio::null())?);
        Ok(())
    }

    /// The output of all its runs.
    #[must_use]
    pub fn log(&self) -> String {
        crate::read_log(&self.log)
    }

    /// How many runs with a process per node have become ready. Killing a node before that ends all the others.
    #[must_use]
    pub fn times_ready(&self) -> usize {
        self.log().matches("processes ready").count()
    }
}
