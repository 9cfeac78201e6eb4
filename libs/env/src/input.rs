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

/// Like [`read`], for a file that a person has saved. See [`decode_text`].
///
/// # Errors
/// Those of [`read`] and [`decode_text`].
pub fn read_text(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<String> {
    decode_text(&read(path, bytes_max)?)
}

/// How a text file stores its characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8.
    Utf8,
    /// UTF-16, little-endian. Windows calls it "Unicode".
    Utf16Le,
    /// UTF-16, big-endian.
    Utf16Be,
    /// UTF-32, little-endian.
    Utf32Le,
    /// UTF-32, big-endian.
    Utf32Be,
    /// Windows-1252, which extends Latin-1. Windows calls it "ANSI".
    Windows1252,
}

/// The characters 0x80 to 0x9f of Windows-1252. All others have their Unicode number.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

fn windows_1252(byte: u8) -> char {
    let special = byte.checked_sub(0x80).filter(|index| *index < 0x20);
    special.and_then(|index| WINDOWS_1252.chars().nth(index.into())).unwrap_or(byte.into())
}

impl Encoding {
    /// By the byte order mark, or else by the first character.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        match bytes {
            [0xff, 0xfe, 0, 0, ..] | [1..=0xff, 0, 0, 0, ..] => Self::Utf32Le,
            [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, 1..=0xff, ..] => Self::Utf32Be,
            [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Self::Utf16Be,
            _ if std::str::from_utf8(bytes).is_ok() => Self::Utf8,
            _ => Self::Windows1252,
        }
    }

    /// Adds no byte order mark. `None`: the encoding lacks one of the characters.
    #[must_use]
    pub fn encode(self, text: &str) -> Option<Vec<u8>> {
        let numbers = text.chars().map(u32::from);
        match self {
            Self::Utf8 => Some(text.into()),
            Self::Utf16Le => Some(text.encode_utf16().flat_map(u16::to_le_bytes).collect()),
            Self::Utf16Be => Some(text.encode_utf16().flat_map(u16::to_be_bytes).collect()),
            Self::Utf32Le => Some(numbers.flat_map(u32::to_le_bytes).collect()),
            Self::Utf32Be => Some(numbers.flat_map(u32::to_be_bytes).collect()),
            Self::Windows1252 => text.chars().map(|c| (0..=u8::MAX).find(|byte| windows_1252(*byte) == c)).collect(),
        }
    }

    /// Passes each character to `visit`. `None`: the bytes are not text in this encoding.
    fn decode(self, bytes: &[u8], mut visit: impl FnMut(char)) -> Option<()> {
        let next = |c: Option<char>| c.filter(|c| *c != '\0').map(&mut visit);
        match self {
            Self::Utf8 => std::str::from_utf8(bytes).ok()?.chars().map(Some).try_for_each(next),
            Self::Utf16Le | Self::Utf16Be => {
                let unit = if self == Self::Utf16Le { u16::from_le_bytes } else { u16::from_be_bytes };
                let (units, []) = bytes.as_chunks::<2>() else { return None };
                char::decode_utf16(units.iter().copied().map(unit)).map(Result::ok).try_for_each(next)
            }
            Self::Utf32Le | Self::Utf32Be => {
                let unit = if self == Self::Utf32Le { u32::from_le_bytes } else { u32::from_be_bytes };
                let (units, []) = bytes.as_chunks::<4>() else { return None };
                units.iter().copied().map(unit).map(char::from_u32).try_for_each(next)
            }
            // Any bytes are valid in it, so only control characters reveal a binary file.
            Self::Windows1252 => {
                let is_text = |c: &char| !c.is_ascii_control() || c.is_ascii_whitespace();
                bytes.iter().map(|byte| Some(windows_1252(*byte)).filter(is_text)).try_for_each(next)
            }
        }
    }
}

/// Decodes text as editors save it, in any [`Encoding`], with or without a byte order mark. All line endings become LF.
///
/// The result is the only copy in memory, so the caller can erase a secret.
///
/// # Errors
/// `InvalidInput` if the bytes are not text.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let not_text = || io::Error::new(io::ErrorKind::InvalidInput, "the file is not text; save it as UTF-8");
    let (encoding, mut length) = (Encoding::of(bytes), 0);
    encoding.decode(bytes, |c| length += c.len_utf8()).ok_or_else(not_text)?;
    let (mut text, mut previous) = (String::with_capacity(length), '\0');
    let push = |c| match (std::mem::replace(&mut previous, c), c) {
        ('\r', '\n') => {}
        (_, '\u{feff}') if text.is_empty() => {}
        (_, '\r') => text.push('\n'),
        _ => text.push(c),
    };
    encoding.decode(bytes, push).ok_or_else(not_text)?;
    // DOS programs end a file with Ctrl-Z.
    text.truncate(text.trim_end_matches('\x1a').len());
    Ok(text)
}

/// Undoes what web pages and word processors do to pasted text: typographic quotes and spaces become ASCII, and invisible
/// characters are removed. Like [`decode_text`], it makes no other copy.
#[must_use]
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
#[must_use]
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
#[must_use]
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
    fn text_is_read_as_editors_save_it() {
        for text in ["# é\na=1\n", "\u{feff}# é\r\na=1\r\n", "# é\ra=1\r\x1a"] {
            let forms: [Vec<u8>; 4] = [
                text.into(),
                text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                text.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect(),
            ];
            forms.iter().for_each(|bytes| assert_eq!(decode_text(bytes).expect("text"), "# é\na=1\n", "{bytes:?}"));
        }
        assert_eq!(decode_text(b"# \xe9\n").expect("Latin-1"), "# é\n");
        assert_eq!(decode_text(b"\x80\x93\x9f\xa0").expect("Windows-1252"), "€“Ÿ\u{a0}");
        assert!(decode_text(b"\x30\x82\x01\x0a").is_err() && decode_text(&[0; 8]).is_err());
    }

    #[test]
    fn encoded_text_is_recognized_and_decoded() {
        use Encoding::{Utf8, Utf16Be, Utf16Le, Utf32Be, Utf32Le, Windows1252};
        for encoding in [Utf8, Utf16Le, Utf16Be, Utf32Le, Utf32Be, Windows1252] {
            let bytes = encoding.encode("5 € für\n").expect("it has these characters");
            assert_eq!((Encoding::of(&bytes), &*decode_text(&bytes).expect("text")), (encoding, "5 € für\n"));
        }
        assert_eq!(Windows1252.encode("я"), None);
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
