//! Images in other formats than raw: `qemu-nbd` serves them, so that they are read and written like volumes.

use super::COPY_AGAIN;
use super::copy::Disk;
use super::format::Format;
use crate::{Error, error};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use xsan_env::net::Stream;
use xsan_env::{input, os, quote};
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::nbd::proto::Style;
use xsan_types::ErrorKind::{Corrupt, Internal, Invalid, NoSpace, NotFound, Unavailable};

const LOOK_EVERY: Duration = Duration::from_millis(10);

/// An image to read.
#[derive(Clone)]
pub(super) struct Image {
    /// Its name in messages.
    pub name: String,
    /// What QEMU opens.
    pub source: PathBuf,
    pub format: Format,
    /// The length of its only file, if that was unpacked or is part of an archive.
    pub length: Option<u64>,
    /// The size of its disk, if a descriptor states it.
    pub size: Option<u64>,
}

/// Checks an image, and opens it for reading.
pub(super) async fn open(image: &Image) -> Result<(Served, Disk), Error> {
    let opened = async {
        check(image).await?;
        Served::start(&image.source, image.format, false).await
    };
    let (served, disk) = opened.await.map_err(|error| match error {
        Error::Refused(mut refusal) => {
            refusal.message = refusal.message.replace(&*image.source.to_string_lossy(), &image.name);
            refusal.into()
        }
        other => other,
    })?;
    if image.size.is_some_and(|size| size != disk.size()) {
        let text = format!("the extents of image {} do not add up to the size that its descriptor states", image.name);
        return Err(error(Corrupt, text, "check the types and sizes of the extents in the descriptor"));
    }
    Ok((served, disk))
}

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
    let mut command = qemu_img(&["create", "-q"], image, format);
    if format == Format::Vpc {
        // Otherwise QEMU rounds the size up to a disk geometry.
        command.args(["-o", "force_size=on"]);
    }
    let done = command.arg(size.to_string()).output().await.map_err(|error| missing("qemu-img", &error))?;
    if done.status.success() { Ok(()) } else { Err(refusal(&String::from_utf8_lossy(&done.stderr))) }
}

/// Refuses a damaged or truncated image. QEMU would serve it, with zeroes for the missing data.
async fn check(image: &Image) -> Result<(), Error> {
    check_lengths(image).await?;
    let done = qemu_img(&["check", "-q"], &image.source, image.format)
        .output()
        .await
        .map_err(|error| missing("qemu-img", &error))?;
    let said = String::from_utf8_lossy(&done.stderr);
    // A check of a vmdk gives up at the first damage, which has the code of all other failures.
    let has_given_up = said.contains("Check failed");
    match done.status.code() {
        // Intact; intact with leaked clusters; a format that has no check.
        Some(0 | 3 | 63) => Ok(()),
        code if code == Some(2) || has_given_up => Err(error(
            Corrupt,
            format!("image {} is corrupt or truncated: some of its data would be missing", image.name),
            &match image.length {
                None => format!("{COPY_AGAIN}; `qemu-img check {}` shows the details", quote::shell(&image.name)),
                Some(_) => COPY_AGAIN.to_owned(),
            },
        )),
        _ => Err(refusal(&said)),
    }
}

/// What `qemu-img info` says of an image and its backing files.
async fn chain_of(image: &Path, format: Format) -> Result<Vec<Value>, Error> {
    let info = qemu_img(&["info", "--output=json", "--backing-chain"], image, format).output().await;
    let info = info.map_err(|error| missing("qemu-img", &error))?;
    serde_json::from_slice(&info.stdout).map_err(|_| refusal(&String::from_utf8_lossy(&info.stderr)))
}

/// The backing files, data files and extents of an image.
pub(super) async fn other_files(image: &Image) -> Result<Vec<PathBuf>, Error> {
    let mut files = Vec::new();
    for (depth, layer) in chain_of(&image.source, image.format).await?.iter().enumerate() {
        let details = &layer["format-specific"]["data"];
        let extents = details["extents"].as_array().into_iter().flatten().map(|extent| &extent["filename"]);
        let names = (depth > 0).then(|| &layer["filename"]).into_iter().chain([&details["data-file"]]).chain(extents);
        // Other names are those of the image itself, or of no file.
        files.extend(names.filter_map(Value::as_str).filter(|name| name.starts_with('/')).map(PathBuf::from));
    }
    Ok(files)
}

/// Checks that all data lies within the image's files. `qemu-img check` does not, or allows a last cluster to be incomplete.
async fn check_lengths(Image { name, source: image, format, length, .. }: &Image) -> Result<(), Error> {
    let format = *format;
    let not_started = |error| missing("qemu-img", &error);
    let chain = chain_of(image, format).await?;
    let mut map = qemu_img(&["map", "--output=json"], image, format);
    let mut map = map.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().map_err(not_started)?;
    let mut lines = map.stdout.take().map(|stdout| BufReader::new(stdout).lines());
    // A map can be very long. It has one range on each line. If it breaks off, the check or the copy fails too.
    let mut needed = BTreeMap::new();
    while let Some(lines) = &mut lines
        && let Ok(Some(line)) = lines.next_line().await
    {
        let range = serde_json::from_str(line.trim_matches(['[', ',', ']'])).unwrap_or_default();
        if let Some((file, end)) = location(&chain, &range) {
            needed.insert(file, end.max(needed.get(file).copied().unwrap_or(0)));
        }
    }
    for (file, end) in needed {
        let (file, length) = match length {
            Some(length) => (name.as_str(), Ok(*length)),
            None => (file, File::open(file).and_then(|mut file| file.seek(SeekFrom::End(0)))),
        };
        // QEMU pads a raw backing file to a full sector.
        if let Some(length) = length.ok().filter(|length| length.next_multiple_of(512) < end) {
            let text = format!("{file} is truncated: it has {length} bytes, but the image needs at least {end}");
            return Err(error(Corrupt, text, COPY_AGAIN));
        }
    }
    Ok(())
}

/// The file that holds a range of `qemu-img map`, and the offset at which the range ends there. `chain` is from `qemu-img info`.
fn location<'a>(chain: &'a [Value], range: &Value) -> Option<(&'a str, u64)> {
    let end = range["offset"].as_u64().filter(|_| range["data"] == true)?.saturating_add(range["length"].as_u64()?);
    let image = chain.get(usize::try_from(range["depth"].as_u64()?).ok()?)?;
    let (details, mut start) = (&image["format-specific"]["data"], range["start"].as_u64()?);
    for extent in details["extents"].as_array().into_iter().flatten() {
        match start.checked_sub(extent["virtual-size"].as_u64()?) {
            Some(rest) => start = rest,
            None => return Some((extent["filename"].as_str()?, end)),
        }
    }
    Some((details["data-file"].as_str().or(image["filename"].as_str())?, end))
}

fn qemu_img(arguments: &[&str], image: &Path, format: Format) -> Command {
    let mut command = tool("qemu-img");
    command.args(arguments).args(["-f", &format.name()]).arg(image).stdin(Stdio::null());
    command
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
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let said = lines.join(" ");
    // QEMU reports errors only as text. The names of files come before the cause, in quotes, or in brackets in a hint.
    let causes = lines.iter().map(|line| line.rsplit_once("': ").map_or(*line, |(_, cause)| cause));
    let causes: Vec<&str> = causes.map(|cause| cause.split(['\'', '[']).next().unwrap_or(cause)).collect();
    let (kind, next) = match causes.join(" ") {
        said if said.contains("been truncated")
            || said.contains("File truncated")
            || said.contains("Invalid footer") =>
        {
            (Corrupt, COPY_AGAIN)
        }
        said if said.contains("\" lock") || said.contains("Failed to lock") => (Unavailable, super::IN_USE),
        said if said.contains("No such file") => (NotFound, "provide the missing file"),
        said if said.contains("No space left") => (NoSpace, super::NO_SPACE),
        _ => (Invalid, "run `qemu-img check` on the image for details"),
    };
    error(kind, format!("QEMU: {said}"), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_image_does_not_decide_the_kind_of_an_error() {
        let kind = |name: &str, cause: &str| match refusal(&format!("qemu-img: Could not open '{name}': {cause}")) {
            Error::Refused(refusal) => refusal.kind,
            other => panic!("{other}"),
        };
        for name in ["a.qcow2", "No space left.qcow2", "x': File truncated"] {
            assert_eq!(kind(name, "Unsupported qcow2 feature(s): Unknown incompatible feature: 40"), "invalid");
            assert_eq!(kind(name, "No such file or directory"), "not_found");
        }
    }
}
