//! Bounded reads of small files and of answers on standard input. These calls block.
//!
//! A path from a user can name a device or an endless pipe, so the bound applies to the bytes read, not to the file's size.

use encoding_rs::UTF_8;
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

/// Like [`read`], for a file that a person has saved. See [`decode_text`].
///
/// # Errors
/// Those of [`read`] and [`decode_text`].
pub fn read_text(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<String> {
    decode_text(&read(path, bytes_max)?)
}

/// Decodes text as editors save it: UTF-16 if a byte order mark says so, otherwise UTF-8. All line endings become LF.
///
/// # Errors
/// `InvalidInput`, with the first line that is not text.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // DOS programs end a file with Ctrl-Z.
    let text = text.trim_end_matches('\x1a').replace("\r\n", "\n").replace('\r', "\n");
    // UTF-16 without the mark can be valid UTF-8, but it has NUL bytes.
    let is_wrong = |c| c == '\0' || is_malformed && c == char::REPLACEMENT_CHARACTER;
    let Some(index) = text.lines().position(|line| line.contains(is_wrong)) else { return Ok(text) };
    let message = format!("line {} is not UTF-8 text; save the file as UTF-8", index + 1);
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Undoes what web pages and word processors do to pasted text: typographic quotes and spaces become ASCII, and invisible
/// characters are removed. The result is the only copy, so the caller can erase a secret.
pub fn plain(text: &str) -> String {
    let plain = |c: char| match c {
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        '\u{2018}'..='\u{201b}' => Some('\''),
        '\u{201c}'..='\u{201f}' => Some('"'),
        c if c.is_whitespace() && !c.is_ascii() => Some(' '),
        c => Some(c),
    };
    let mut result = String::with_capacity(text.len());
    result.extend(text.chars().filter_map(plain));
    result
}

/// A token or key that XSAN has generated, as it was typed, pasted or saved. It contains no white space and no quotes, so those
/// were added by a mail program or a person.
pub fn token(text: &str) -> String {
    let mut token = plain(text);
    // `$(cat FILE)` keeps the byte order mark of UTF-16, which then is not valid UTF-8.
    token.retain(|c| !c.is_whitespace() && !['"', '\'', '`', char::REPLACEMENT_CHARACTER].contains(&c));
    token
}

/// Like [`read_text`], for certificates and keys. PEM parsers accept neither indentation nor invisible characters.
///
/// # Errors
/// Those of [`read_text`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(plain(&read_text(path, SMALL_FILE_BYTES_MAX)?).lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

/// The `NAME=VALUE` lines of an environment file. `export`, quotes, comments and spaces around `=` are accepted.
pub fn variables(text: &str) -> Vec<(String, String)> {
    let variable = |line: &str| {
        let (name, value) = line.split_once('=').filter(|_| !line.trim_start().starts_with(['#', ';']))?;
        let value = value.trim();
        let quoted = |quote: char| Some(value.strip_prefix(quote)?.split_once(quote)?.0);
        let bare = || value.split(" #").next().unwrap_or_default().trim_end();
        let value = quoted('"').or_else(|| quoted('\'')).unwrap_or_else(bare);
        Some((name.split_whitespace().last()?.to_owned(), value.to_owned()))
    };
    plain(text).lines().filter_map(variable).collect()
}

/// Reads the answer to a prompt from standard input, without surrounding white space.
///
/// Returns `None` at the end of input, after an error, or if the line is too long. Callers treat that as "no".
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
    fn text_is_read_as_editors_save_it() {
        for text in ["# é\na=1\n", "# é\r\na=1\r\n", "# é\ra=1\r\x1a"] {
            let marked = format!("\u{feff}{text}");
            let forms: [Vec<u8>; 4] = [
                text.into(),
                marked.as_bytes().into(),
                marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            ];
            forms.iter().for_each(|bytes| assert_eq!(decode_text(bytes).expect("text"), "# é\na=1\n", "{bytes:?}"));
        }
        assert_eq!(decode_text("\u{fffd}".as_bytes()).expect("a valid character"), "\u{fffd}");
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let (latin1, unmarked_utf16, utf32) = (&b"a=1\r\n# \xe9"[..], &b"a\0"[..], &b"\xff\xfe\0\0a\0\0\0"[..]);
        for (bytes, line) in [(latin1, 2), (unmarked_utf16, 1), (utf32, 1)] {
            let error = decode_text(bytes).expect_err("not UTF-8");
            assert_eq!(error.to_string(), format!("line {line} is not UTF-8 text; save the file as UTF-8"));
        }
    }

    #[test]
    fn a_token_is_read_as_people_paste_it() {
        for text in ["a-b_c", " \u{201c}a-b\r\n_c\u{201d}\u{a0}", "\u{feff}'a-b_c\u{200b}'", "\u{fffd}\u{fffd}a-b_c\r"]
        {
            assert_eq!(token(text), "a-b_c");
        }
    }

    #[test]
    fn variables_are_read_as_people_paste_them() {
        let found = variables("# A=0\n export A = \u{201c}x y\u{201d} # why\nB=k=/+\u{a0}\nC=1 # one\nnothing");
        assert_eq!(found, [("A", "x y"), ("B", "k=/+"), ("C", "1")].map(|(name, value)| (name.into(), value.into())));
    }

    #[test]
    fn an_endless_line_is_no_answer() {
        assert_eq!(answer_from(io::BufReader::new(io::repeat(b'y'))), None);
        assert_eq!(answer_from(&b" yes\nmore"[..]).as_deref(), Some("yes"));
        assert_eq!(answer_from(&b""[..]), None);
    }
}
