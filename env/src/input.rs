//! Bounded reads of small files and of answers on standard input. These calls block.
//!
//! A path from a user can name a device or an endless pipe, so the bound applies to the bytes read, not to the file's size.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;
use xsan_types::format_bytes;

/// Limit for settings, keys, certificates and similar files.
pub const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// Limit for an answer to a prompt, including the newline.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Like [`std::fs::read`], but reads at most `bytes_max` bytes. As there, errors do not name the path.
///
/// # Errors
/// `InvalidInput` if the file is larger; otherwise those of the operating system.
pub fn read(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let message = format!("the file is larger than the limit of {}", format_bytes(bytes_max));
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(bytes)
}

/// Like [`read`], for text.
///
/// # Errors
/// Those of [`read`], and `InvalidInput` if the file is not UTF-8.
pub fn read_to_string(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<String> {
    String::from_utf8(read(path, bytes_max)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "the file is not UTF-8 text"))
}

/// Reads the answer to a prompt from standard input, without surrounding white space.
///
/// Returns `None` at the end of input, after an error, or if the line is too long. Callers treat that as "no".
#[must_use]
pub fn answer() -> Option<String> {
    answer_from(io::stdin().lock())
}

fn answer_from(input: impl BufRead) -> Option<String> {
    let mut line = String::new();
    let count = input.take(ANSWER_BYTES_MAX + 1).read_line(&mut line).ok()? as u64;
    (1..=ANSWER_BYTES_MAX).contains(&count).then(|| line.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        let error = read("/dev/zero", SMALL_FILE_BYTES_MAX).expect_err("too large");
        assert_eq!(error.to_string(), "the file is larger than the limit of 1 MiB");
        assert_eq!(read("/dev/null", 0).expect("exactly the limit"), b"");
    }

    #[test]
    fn an_endless_line_is_no_answer() {
        assert_eq!(answer_from(io::BufReader::new(io::repeat(b'y'))), None);
        assert_eq!(answer_from(&b" yes\nmore"[..]).as_deref(), Some("yes"));
        assert_eq!(answer_from(&b""[..]), None);
    }
}
