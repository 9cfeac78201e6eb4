//! Compressed images. The system's programs decompress them.

use super::of_file;
use super::part::{Part, in_memory};
use crate::{Error, error};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread::JoinHandle;

/// The most that an error message quotes from a decompressor.
const MESSAGE_BYTES_MAX: u64 = 400;

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Compression {
    program: &'static str,
}

impl Compression {
    /// By how a file begins.
    pub fn of(head: &[u8]) -> Option<Self> {
        let program = match head {
            [0x1f, 0x8b, 8, ..] => "gzip",
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => "xz",
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => "zstd",
            [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => "lz4",
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => "bzip2",
            _ => return None,
        };
        Some(Self { program })
    }

    /// Starts the decompressor. Reading its output fails with `InvalidData` if `input` is damaged or truncated.
    pub fn decompress(self, name: &str, mut input: Box<dyn Read + Send>) -> Result<impl Read + Send + use<>, Error> {
        let program = self.program;
        let failed = |cause| of_file(name, cause);
        let messages = in_memory().map_err(failed)?;
        let mut command = Command::new(program);
        // Without the option, zstd refuses files that were compressed with a large window.
        command.arg("-dc").args((program == "zstd").then_some("--long=31"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(messages.try_clone().map_err(failed)?);
        let mut process = command.spawn().map_err(|cause| match cause.kind() {
            ErrorKind::NotFound => self.missing(name),
            _ => failed(cause),
        })?;
        let (mut stdin, output) = process.stdin.take().zip(process.stdout.take()).expect("both are piped");
        let feeder = Some(std::thread::spawn(move || io::copy(&mut input, &mut stdin)));
        Ok(Decompressor { program, process, output, messages, feeder })
    }

    fn missing(self, name: &str) -> Error {
        let program = self.program;
        let package = if program == "xz" { "xz-utils" } else { program };
        error(
            xsan_types::ErrorKind::NotFound,
            format!("image {name} is compressed with `{program}`, which is not installed on this host"),
            &format!("Debian, Ubuntu: apt install {package}; Fedora, RHEL: dnf install {program}"),
        )
    }
}

/// A running decompressor. It is killed when this value is dropped.
struct Decompressor {
    program: &'static str,
    process: Child,
    output: ChildStdout,
    messages: File,
    /// The thread that writes its input.
    feeder: Option<JoinHandle<io::Result<u64>>>,
}

impl Decompressor {
    /// Called at the end of the output, which alone does not prove that the input was complete.
    fn check(&mut self) -> io::Result<()> {
        let status = self.process.wait()?;
        // After a failure, the feeder may be waiting for input that never comes.
        let feeder = self.feeder.take_if(|feeder| status.success() || feeder.is_finished());
        match feeder.map(JoinHandle::join) {
            Some(Ok(Err(cause))) if cause.kind() != ErrorKind::BrokenPipe => return Err(cause),
            _ if status.success() => return Ok(()),
            _ => {}
        }
        let said = Part::whole(self.messages.try_clone()?, self.messages.metadata()?.len()).head(MESSAGE_BYTES_MAX)?;
        let said = String::from_utf8_lossy(&said);
        let first = said.lines().map(str::trim).find(|line| !line.is_empty());
        let reason = first.map_or_else(|| format!("{}: {status}", self.program), str::to_owned);
        Err(io::Error::new(ErrorKind::InvalidData, format!("the compressed data is corrupt or truncated ({reason})")))
    }
}

impl Read for Decompressor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.output.read(buffer)? {
            0 if !buffer.is_empty() => self.check().map(|()| 0),
            count => Ok(count),
        }
    }
}

impl Drop for Decompressor {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
