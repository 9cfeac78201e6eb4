//! Images in other formats than raw: `qemu-nbd` serves them, so that they are read and written like volumes.

use super::copy::Disk;
use super::format::Format;
use crate::error::{Error, error};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use xsan_env::net::Stream;
use xsan_env::{input, os, quote};
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::nbd::proto::Style;
use xsan_types::ErrorKind::{Corrupt, Internal, Invalid, NoSpace, NotFound, Unavailable};

const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A `qemu-nbd` process that serves an image. It is killed when this value is dropped.
pub(super) struct Served {
    process: Child,
    /// A private folder for its socket and its error output.
    folder: TempDir,
}

impl Served {
    /// Opens an image, for reading or for writing.
    pub async fn start(image: &Path, format: Format, writes: bool) -> Result<(Self, Disk), Error> {
        let folder = tempfile::Builder::new().prefix("xsan-").permissions(Permissions::from_mode(0o700)).tempdir();
        let folder = folder.map_err(|error| failed("cannot create a temporary directory", &error))?;
        let complaints = File::create(folder.path().join("said"))
            .map_err(|error| failed("cannot create a temporary file", &error))?;
        let mut command = tool("qemu-nbd");
        command.args(["--format", &format.name(), "--socket"]).arg(folder.path().join("socket"));
        command.args((!writes).then_some("--read-only")).arg(image);
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(complaints).spawn();
        let mut served = Self { process: process.map_err(|error| missing("qemu-nbd", &error))?, folder };
        let stream = served.connect().await?;
        let disk = Client::connect(stream, &Connect::in_style("", Style::Structured)).await;
        let disk = disk.map_err(|error| served.complaint(&error.to_string()))?;
        Ok((served, disk))
    }

    /// Waits until it listens.
    async fn connect(&mut self) -> Result<Stream, Error> {
        loop {
            if let Ok(stream) = Stream::connect_unix(self.folder.path().join("socket")).await {
                return Ok(stream);
            }
            if !matches!(self.process.try_wait(), Ok(None)) {
                return Err(self.complaint("qemu-nbd exited unexpectedly"));
            }
            os::OsRuntime::current().sleep(LOOK_EVERY).await;
        }
    }

    /// Waits until it has closed the image: only then is the image complete.
    pub async fn end(mut self) -> Result<(), Error> {
        match self.process.wait().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(self.complaint(&status.to_string())),
            Err(error) => Err(failed("cannot wait for qemu-nbd to exit", &error)),
        }
    }

    fn complaint(&self, otherwise: &str) -> Error {
        let said =
            input::read_to_string(self.folder.path().join("said"), input::SMALL_FILE_BYTES_MAX).unwrap_or_default();
        refusal(if said.trim().is_empty() { otherwise } else { &said })
    }
}

/// Overwrites a file with an empty image.
pub(super) async fn create(image: &Path, format: Format, size: u64) -> Result<(), Error> {
    let mut command = tool("qemu-img");
    command.args(["create", "-q", "-f", &format.name()]).arg(image).arg(size.to_string()).stdin(Stdio::null());
    let done = command.output().await.map_err(|error| missing("qemu-img", &error))?;
    if done.status.success() { Ok(()) } else { Err(refusal(&String::from_utf8_lossy(&done.stderr))) }
}

/// Refuses an image that is damaged. QEMU would serve one that was cut short, with zeroes for what is missing.
pub(super) async fn check(image: &Path, format: Format) -> Result<(), Error> {
    let mut command = tool("qemu-img");
    command.args(["check", "-q", "-f", &format.name()]).arg(image).stdin(Stdio::null());
    let done = command.output().await.map_err(|error| missing("qemu-img", &error))?;
    let said = String::from_utf8_lossy(&done.stderr);
    // A check of a vmdk gives up at the first damage, which has the code of all other failures.
    let has_given_up = said.contains("Check failed");
    match done.status.code() {
        // Intact; intact with leaked clusters; a format that has no check.
        Some(0 | 3 | 63) => Ok(()),
        code if code == Some(2) || has_given_up => Err(error(
            Corrupt,
            format!("image {} is corrupt or truncated: some of its data would be missing", image.display()),
            &format!("copy or download it again; `qemu-img check {}` shows the details", quote::shell(image)),
        )),
        _ => Err(refusal(&said)),
    }
}

fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    // Its messages are parsed, so they must not be translated.
    command.env("LC_ALL", "C").kill_on_drop(true);
    command
}

fn missing(tool: &str, cause: &std::io::Error) -> Error {
    match cause.kind() {
        std::io::ErrorKind::NotFound => error(
            NotFound,
            format!("image formats other than raw require `{tool}`, which is not installed on this host"),
            "Debian, Ubuntu: apt install qemu-utils; Fedora, RHEL: dnf install qemu-img",
        ),
        _ => failed(&format!("cannot run {tool}"), cause),
    }
}

fn failed(what: &str, cause: &std::io::Error) -> Error {
    error(Internal, format!("cannot access the image: {what}: {cause}"), "")
}

fn refusal(said: &str) -> Error {
    let lines = said.lines().map(|line| line.trim_start_matches("qemu-nbd: ").trim_start_matches("qemu-img: ").trim());
    let said = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
    let (kind, next) = match &said {
        said if said.contains("lock") => (Unavailable, super::IN_USE),
        said if said.contains("No such file") => (NotFound, "provide the missing file"),
        said if said.contains("No space left") => (NoSpace, super::NO_SPACE),
        _ => (Invalid, "run `qemu-img check` on the image for details"),
    };
    error(kind, format!("QEMU: {said}"), next)
}
