//! Where logs go: stderr. Of a daemon that no systemd started that is `xsan.log` in its directory, which nobody else keeps short.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Name of that file.
pub(super) const FILE: &str = "xsan.log";
/// Bytes at which it begins anew. What was in it stays in `xsan.log.old`, so twice that is the bound of both.
const BYTES_MAX: u64 = 16 << 20;
/// `O_APPEND` of Linux.
const APPENDS: i32 = 0o2000;
/// Bytes between two looks at its length.
const LOOK_EVERY: usize = 1 << 20;

/// Stderr, kept short.
#[derive(Default)]
pub(super) struct Log {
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

#[cfg(test)]
mod tests {
    use super::*;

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
