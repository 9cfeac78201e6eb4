//! The forms in which editors save one passphrase.
//!
//! A repository is locked with the bytes of the first key file, so that file opens it with every release. A file with the
//! same text in another form opens it too, because each form is tried.

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const BOM: char = '\u{feff}';
/// A longer file was not typed.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The text of a file, with LF line endings and without a byte order mark or trailing line endings. `None` if it is binary.
pub fn text(bytes: &[u8]) -> Option<String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        // The last byte of a big-endian line ending may have been removed.
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok()
    };
    let text = match bytes {
        _ if bytes.len() > TEXT_BYTES_MAX => return None,
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => {
            let bytes = bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes);
            let latin1 = |_| bytes.iter().copied().map(char::from).collect();
            String::from_utf8(bytes.to_vec()).unwrap_or_else(latin1)
        }
    };
    let text = text.replace("\r\n", "\n").replace('\r', "\n").trim_end_matches('\n').to_owned();
    (!text.chars().any(|char| char.is_control() && !char.is_whitespace())).then_some(text)
}

/// Files that an editor may have saved for the text of this one, most likely first. Some may be equal.
pub fn forms(bytes: &[u8]) -> Vec<Vec<u8>> {
    let Some(text) = text(bytes) else { return Vec::new() };
    let mut forms = Vec::new();
    for text in [text.as_str(), text.trim()] {
        for ending in ["\n", "\r\n"] {
            let text = text.replace('\n', ending);
            forms.extend([text.clone().into_bytes(), format!("{BOM}{text}").into_bytes()]);
            forms.extend(text.chars().map(|char| u8::try_from(char).ok()).collect::<Option<Vec<u8>>>());
            // In UTF-16, a trailing line ending is part of the key.
            for text in [format!("{BOM}{text}{ending}"), format!("{BOM}{text}")] {
                forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
                forms.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            }
        }
    }
    forms
}

#[cfg(test)]
mod tests {
    use crate::UserKey;

    #[test]
    fn every_saved_form_of_a_passphrase_leads_to_every_other() {
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let files = [
            "grün\nzwei".into(),
            "grün\r\nzwei\r\n".into(),
            "\u{feff}grün\nzwei\n".into(),
            b"gr\xfcn\r\nzwei".to_vec(),
            utf16("\u{feff}grün\r\nzwei\r\n", u16::to_le_bytes),
            utf16("\u{feff}grün\r\nzwei", u16::to_le_bytes),
            utf16("\u{feff}grün\nzwei\n", u16::to_be_bytes),
        ];
        let keys = files.map(|file: Vec<u8>| UserKey::new(&file).unwrap());
        for (number, key) in keys.iter().enumerate() {
            let forms = key.forms();
            assert!(forms[0] == *key, "file {number} is tried first as it is");
            assert!(keys.iter().all(|other| forms.contains(other)), "file {number}");
        }
        assert_eq!(UserKey::new(b"\x00\x01binary").unwrap().forms().len(), 1);
        assert!(UserKey::new("\u{feff}\r\n".as_bytes()).unwrap().is_blank() && !keys[0].is_blank());
    }
}
