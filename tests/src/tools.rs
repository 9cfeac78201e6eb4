//! Other programs that tests drive. `scripts/test` installs them.

use crate::cluster::outcome;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where they are looked for: the system's own come first, for other Python installations lack the module `nbd`.
fn search_path() -> String {
    format!("/usr/bin:{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

/// Whether these programs, and files with a `/` in their names, are there; if not, the test is [`skipped`].
///
/// # Panics
/// One is missing, and skipping was not requested.
#[must_use]
pub fn installed(names: &[&str]) -> bool {
    let path = search_path();
    let is_there = |name: &&&str| std::env::split_paths(&path).any(|dir| dir.join(name).exists());
    let Some(missing) = names.iter().find(|name| !is_there(name)) else { return true };
    skipped(&format!("{missing} is not installed"));
    false
}

/// Says why a test has nothing to do here.
///
/// # Panics
/// Skipping was not requested with `XSAN_SKIP_MISSING=1`. The test runner would hide the message.
pub fn skipped(reason: &str) {
    assert!(
        std::env::var("XSAN_SKIP_MISSING").as_deref() == Ok("1"),
        "{reason}; run scripts/test, or set XSAN_SKIP_MISSING=1"
    );
    println!("skipped: {reason}");
}

/// A program, to be given arguments.
#[must_use]
pub fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", search_path());
    command
}

/// Runs a program that must do well; what it printed.
///
/// # Panics
/// It did not.
pub fn succeed(name: &str, arguments: &[&str]) -> String {
    let outcome = outcome(tool(name).args(arguments));
    assert_eq!(outcome.code, 0, "{name} {arguments:?}: {outcome:?}");
    outcome.stdout
}

/// A file as a raw block device; both go with it.
#[derive(Debug)]
pub struct LoopDevice {
    file: PathBuf,
    /// The block device.
    pub path: String,
}

impl LoopDevice {
    /// Makes a sparse file and a block device of it.
    ///
    /// # Panics
    /// It cannot be made.
    #[must_use]
    pub fn new(file: PathBuf, bytes: u64) -> Self {
        std::fs::File::create(&file).and_then(|file| file.set_len(bytes)).expect("a sparse file");
        let path = succeed("losetup", &["--find", "--show", "--direct-io=on", &name(&file)]);
        Self { file, path: path.trim().to_owned() }
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        drop(outcome(tool("losetup").args(["--detach", &self.path])));
        drop(std::fs::remove_file(&self.file));
    }
}

/// A path as an argument.
///
/// # Panics
/// It is not in UTF-8.
#[must_use]
pub fn name(path: &Path) -> String {
    path.to_str().expect("a path in UTF-8").to_owned()
}
