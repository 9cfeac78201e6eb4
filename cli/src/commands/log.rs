//! Where logs go: stderr. Of a daemon that no systemd started that is `xsan.log` in its directory, which nobody else keeps short.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use xsan_env::Mutex;

/// Name of that file.
pub(super) const FILE: &str = "xsan.log";
/// Bytes at which it begins anew. What was in it stays in `xsan.log.old`, so twice that is the bound of both.
const BYTES_MAX: u64 = 16 << 20;
/// `O_APPEND` of Linux.
const APPENDS: i32 = 0o2000;
/// Bytes between two looks at its length.
const LOOK_EVERY: usize = 1 << 20;

/// How long the caller waits for its line, and how many lines may wait after that.
const WRITTEN_WITHIN: Duration = Duration::from_millis(100);
const WAITING_LINES_MAX: usize = 4096;

static DETACHED: OnceLock<Mutex<Detached>> = OnceLock::new();

/// Where the lines of this process go.
#[derive(Default)]
pub(super) struct Output(Log);

impl Output {
    /// From now on, a thread writes them. That must wait until the process has forked.
    pub(super) fn detach() {
        if let Ok(detached) = Detached::new(Log::default()) {
            DETACHED.get_or_init(|| Mutex::new(detached));
        }
    }
}

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match DETACHED.get() {
            Some(detached) => detached.lock().write(line),
            None => self.0.write(line),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes on a thread of its own, so that a system disk or a journal that hangs stops no guest. Unless it does, a line is written
/// when the call returns, and survives a crash.
struct Detached {
    lines: Sender<Vec<u8>>,
    written: Receiver<()>,
    waiting: usize,
}

impl Detached {
    fn new(mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let ((lines, queue), (done, written)) = (channel::<Vec<u8>>(), channel());
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            for line in queue {
                let _ = (output.write_all(&line), done.send(()));
            }
        })?;
        Ok(Self { lines, written, waiting: 0 })
    }
}

impl Write for Detached {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.waiting -= self.written.try_iter().count();
        if self.waiting < WAITING_LINES_MAX && self.lines.send(line.to_vec()).is_ok() {
            self.waiting += usize::from(self.waiting > 0 || self.written.recv_timeout(WRITTEN_WITHIN).is_err());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Stderr, kept short.
#[derive(Default)]
struct Log {
    since_look: usize,
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A line that a full disk refuses is dropped. The caller would report the error on stderr too, and panic when that fails.
        let written = io::stderr().write_all(bytes).map_or(0, |()| bytes.len());
        self.since_look += written;
        if self.since_look >= LOOK_EVERY {
            self.since_look = 0;
            if let Some(log) = own_file() {
                // Looked at again soon.
                let _ = keep_short(&log, BYTES_MAX);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// What stderr is, if it is such a file and always written at its end: else to cut it would leave a hole of its length.
fn own_file() -> Option<PathBuf> {
    let log = std::fs::read_link("/proc/self/fd/2").ok()?;
    let about = std::fs::read_to_string("/proc/self/fdinfo/2").ok()?;
    let flags = about.lines().find_map(|line| line.strip_prefix("flags:"))?;
    let flags = i32::from_str_radix(flags.trim(), 8).ok()?;
    (log.file_name()? == FILE && flags & APPENDS != 0).then_some(log)
}

/// The file stays the same one: this process has it open, to write at its end.
fn keep_short(log: &Path, bytes_max: u64) -> io::Result<()> {
    if std::fs::metadata(log)?.len() > bytes_max {
        // On a full disk it is lost, and makes room.
        let _ = std::fs::copy(log, log.with_extension("log.old"));
        std::fs::OpenOptions::new().write(true).open(log)?.set_len(0)?;
    }
    Ok(())
}

/// The complete lines in the last `bytes_max` bytes of a regular file, without what precedes `offset`.
pub(super) fn tail(path: &Path, offset: u64, bytes_max: u64) -> io::Result<String> {
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let start = metadata.len().saturating_sub(bytes_max).max(offset);
    let (mut file, mut bytes) = (std::fs::File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(start))?;
    file.take(bytes_max).read_to_end(&mut bytes)?;
    // Logs can contain any bytes, so malformed ones are replaced.
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    // A support bundle's redactor would not recognize the second half of a secret.
    Ok(if start == offset { &text } else { text.split_once('\n').map_or("", |(_, lines)| lines) }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_hangs_delays_no_caller_and_keeps_its_first_lines() {
        let (mut reader, pipe) = io::pipe().expect("a pipe");
        let mut log = Detached::new(pipe).expect("a thread");
        (0..2 * WAITING_LINES_MAX).for_each(|_| log.write_all(&[7; 1024]).expect("taken"));
        drop(log);
        let lines = io::copy(&mut reader, &mut io::sink()).expect("read") as usize / 1024;
        assert!((WAITING_LINES_MAX..2 * WAITING_LINES_MAX).contains(&lines), "{lines}");
    }

    #[test]
    fn a_log_begins_anew_when_it_is_long_and_what_was_in_it_is_kept_once() {
        let dir = std::env::temp_dir().join(format!("xsan-log-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("made");
        let (log, old) = (dir.join(FILE), dir.join("xsan.log.old"));
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&log).expect("made");
        for line in ["1", "2", "3", "4", "5"] {
            file.write_all(line.as_bytes()).expect("written");
            keep_short(&log, 1).expect("kept short");
        }
        let read = |path: &Path| std::fs::read_to_string(path).expect("read");
        assert_eq!((read(&old), read(&log)), ("34".into(), "5".into()));
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
