//! The forms in which editors save one passphrase.
//!
//! A new repository is locked with the [`canonical`] form of the text. Releases up to 0.3.0 used the bytes of the first key file,
//! so the other [`forms`] are tried too.

use encoding_rs::{UTF_8, WINDOWS_1252};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use xsan_env::input::plain;

const BOM: char = '\u{feff}';
/// A longer file was not typed.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The text of a file, with LF line endings and without a byte order mark or trailing line endings. `None` if it is binary.
pub fn text(bytes: &[u8]) -> Option<String> {
    let bytes = Some(bytes).filter(|bytes| bytes.len() <= TEXT_BYTES_MAX)?;
    let text = encoding(bytes).decode(bytes).0.replace("\r\n", "\n").replace('\r', "\n");
    // A program that knows nothing of UTF-16 may have added or removed one byte of a line ending.
    let text = text.trim_end_matches(['\n', '\x1a', char::REPLACEMENT_CHARACTER]);
    let is_binary = text.chars().any(|char| char.is_control() && !char.is_whitespace());
    (!is_binary).then(|| text.to_owned())
}

/// A byte order mark overrides this choice.
fn encoding(bytes: &[u8]) -> &'static encoding_rs::Encoding {
    if str::from_utf8(bytes).is_ok() { UTF_8 } else { WINDOWS_1252 }
}

/// Whether [`text`] drops bytes that tell this file from others. Such a file locks a repository as it is.
pub fn is_lossy(bytes: &[u8]) -> bool {
    bytes.contains(&0x1a) || encoding(bytes).decode(bytes).2
}

/// The same for all files with this text. It is part of the format, together with [`text`].
/// It is one of the [`forms`], so release 0.3.0 finds it too.
pub fn canonical(text: &str) -> String {
    ComposingNormalizerBorrowed::new_nfc().normalize(text.trim()).into_owned()
}

/// Files that an editor may have saved for a text, most likely first. Some may be equal. Each takes a tenth of a second to try.
pub fn forms(text: &str) -> Vec<Vec<u8>> {
    let (trimmed, pasted) = (text.trim(), plain(text));
    // macOS and some input methods store `é` as two characters.
    let composed = canonical(text);
    let decomposed = DecomposingNormalizerBorrowed::new_nfd().normalize(trimmed);
    let mut forms = Vec::new();
    for text in [text, trimmed, &*composed, &*decomposed, pasted.trim()] {
        for ending in ["\n", "\r\n"] {
            let text = text.replace('\n', ending);
            forms.extend([text.as_bytes().into(), format!("{BOM}{text}").into()]);
            if let (bytes, _, false) = WINDOWS_1252.encode(&text) {
                forms.push(bytes.into());
            }
            // In UTF-16, a trailing line ending is part of the key.
            for text in [format!("{text}{ending}"), text] {
                let marked = format!("{BOM}{text}");
                forms.push(marked.encode_utf16().flat_map(u16::to_le_bytes).collect());
                forms.push(marked.encode_utf16().flat_map(u16::to_be_bytes).collect());
                forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
            }
        }
        forms.push(text.replace('\n', "\r").into());
        // The Windows command `echo TEXT > FILE` adds a space.
        forms.push(format!("{} ", text.trim()).into());
    }
    forms
}

#[cfg(test)]
mod tests {
    use crate::UserKey;

    fn key(bytes: impl AsRef<[u8]>) -> UserKey {
        UserKey::new(bytes.as_ref()).unwrap()
    }

    fn utf16(unit: fn(u16) -> [u8; 2], text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn every_saved_form_of_a_passphrase_opens_a_repository_that_a_usual_form_has_created() {
        let usual = [
            key("grün\n5€"),
            key("grün\r\n5€\r\n"),
            key("grün\r5€\r"),
            key("grün\n5€ \r\n"),
            key("\u{feff}grün\n5€\n"),
            key("gru\u{308}n\n5€"),
            key(b"gr\xfcn\r\n5\x80"),
            key(utf16(u16::to_le_bytes, "\u{feff}grün\r\n5€\r\n")),
            key(utf16(u16::to_le_bytes, "\u{feff}gru\u{308}n\r\n5€")),
            key(utf16(u16::to_be_bytes, "\u{feff}grün\n5€\n")),
        ];
        let unusual = [
            key("\n grün\n5€\t\u{a0}\n\n"),
            key(utf16(u16::to_le_bytes, "\u{feff}grün\r\n5€ \r\n\r\n")),
            key([utf16(u16::to_le_bytes, "\u{feff}grün\n5€"), b"\n".to_vec()].concat()),
        ];
        let unmarked = key(utf16(u16::to_le_bytes, "grün\n5€\n"));
        for (number, key) in usual.iter().chain(&unusual).enumerate() {
            let forms = key.forms();
            assert!(forms[0] == usual[0] && forms.contains(key), "file {number} is tried as text, and as it is");
            assert!(usual.iter().chain([&unmarked]).all(|creator| forms.contains(creator)), "file {number}");
        }
    }

    #[test]
    fn a_binary_key_has_one_form() {
        let binary = key(b"\x01\x02binary ");
        assert_eq!(binary.forms().len(), 1);
        assert!(key("\u{feff}\r\n").is_blank() && !binary.is_blank());
    }
}
