//! The forms in which editors save one passphrase.
//!
//! A repository is locked with the bytes of the first key file, so that file opens it with every release. A file with the
//! same text in another form opens it too, because each form is tried.

use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use xsan_env::input::{Encoding, decode_text, plain};

const BOM: char = '\u{feff}';
/// A longer file was not typed.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The text of a file, with LF line endings and without a byte order mark or trailing line endings. `None` if it is binary.
pub fn text(bytes: &[u8]) -> Option<String> {
    let bytes = Some(bytes).filter(|bytes| bytes.len() <= TEXT_BYTES_MAX)?;
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    // A program that knows nothing of UTF-16 may have added or removed one byte of a line ending.
    let is_odd_utf16 = matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) && !bytes.len().is_multiple_of(2);
    let text = decode_text(&bytes[..bytes.len() - usize::from(is_odd_utf16)]).ok()?;
    let is_binary = text.chars().any(|char| char.is_control() && !char.is_whitespace());
    (!is_binary).then(|| text.trim_end_matches('\n').to_owned())
}

/// Files that an editor may have saved for a text, most likely first. Some may be equal. Each takes a tenth of a second to try.
pub fn forms(text: &str) -> Vec<Vec<u8>> {
    let (trimmed, pasted) = (text.trim(), plain(text));
    // macOS and some input methods store `é` as two characters.
    let composed = ComposingNormalizerBorrowed::new_nfc().normalize(trimmed);
    let decomposed = DecomposingNormalizerBorrowed::new_nfd().normalize(trimmed);
    let mut forms = Vec::new();
    for text in [text, trimmed, &*composed, &*decomposed, pasted.trim()] {
        let mut add = |encoding: Encoding, text: &str| forms.extend(encoding.encode(text));
        for ending in ["\n", "\r\n"] {
            let text = text.replace('\n', ending);
            add(Encoding::Utf8, &text);
            add(Encoding::Utf8, &format!("{BOM}{text}"));
            add(Encoding::Windows1252, &text);
            // In UTF-16, a trailing line ending is part of the key.
            for text in [format!("{text}{ending}"), text] {
                add(Encoding::Utf16Le, &format!("{BOM}{text}"));
                add(Encoding::Utf16Be, &format!("{BOM}{text}"));
                add(Encoding::Utf16Le, &text);
            }
        }
        add(Encoding::Utf8, &text.replace('\n', "\r"));
        // The Windows command `echo TEXT > FILE` adds a space.
        add(Encoding::Utf8, &format!("{} ", text.trim()));
    }
    forms
}

#[cfg(test)]
mod tests {
    use super::Encoding::{self, Utf8, Utf16Be, Utf16Le, Utf32Be, Utf32Le, Windows1252};
    use crate::UserKey;

    fn key((encoding, text): (Encoding, &str)) -> UserKey {
        UserKey::new(&encoding.encode(text).unwrap()).unwrap()
    }

    #[test]
    fn every_saved_form_of_a_passphrase_opens_a_repository_that_a_usual_form_has_created() {
        let usual = [
            (Utf8, "grün\n5€"),
            (Utf8, "grün\r\n5€\r\n"),
            (Utf8, "grün\r5€\r"),
            (Utf8, "grün\n5€ \r\n"),
            (Utf8, "\u{feff}grün\n5€\n"),
            (Utf8, "gru\u{308}n\n5€"),
            (Windows1252, "grün\r\n5€"),
            (Utf16Le, "\u{feff}grün\r\n5€\r\n"),
            (Utf16Le, "\u{feff}gru\u{308}n\r\n5€"),
            (Utf16Le, "grün\n5€\n"),
            (Utf16Be, "\u{feff}grün\n5€\n"),
        ]
        .map(key);
        let unusual = [
            (Utf8, "\n grün\n5€\t\u{a0}\n\n"),
            (Utf16Le, "\u{feff}grün\r\n5€ \r\n\r\n"),
            (Utf16Be, "grün\r\n5€\r\n"),
            (Utf32Le, "\u{feff}grün\n5€\n"),
            (Utf32Be, "gru\u{308}n\n5€\n"),
        ]
        .map(key);
        let appended = [Utf16Le.encode("\u{feff}grün\n5€").unwrap(), b"\n".to_vec()].concat();
        let appended = UserKey::new(&appended).unwrap();
        for (number, key) in usual.iter().chain(&unusual).chain([&appended]).enumerate() {
            let forms = key.forms();
            assert!(forms[0] == *key, "file {number} is tried first as it is");
            assert!(usual.iter().all(|creator| forms.contains(creator)), "file {number}");
        }
    }

    #[test]
    fn a_binary_key_has_one_form() {
        let binary = UserKey::new(b"\x01\x02binary ").unwrap();
        assert_eq!(binary.forms().len(), 1);
        let blank = key((Utf8, "\u{feff}\r\n"));
        assert!(blank.is_blank() && !binary.is_blank());
    }
}
