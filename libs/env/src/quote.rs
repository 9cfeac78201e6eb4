//! Quotes paths and other user text for suggested shell commands and for XML.

use std::ffi::OsStr;

/// One argument of a shell command. Ordinary names and paths are returned unchanged.
pub fn shell(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let quoted = shlex::Quoter::new().allow_nul(true).quote(&word);
    quoted.expect("only NUL is refused, and it is allowed").into_owned()
}

/// The value of an XML attribute. Returns `None` if the text has a character that XML 1.0 cannot represent.
pub fn xml(text: &str) -> Option<String> {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '\'' => escaped.push_str("&apos;"),
            '"' => escaped.push_str("&quot;"),
            // A parser replaces these with spaces unless they are character references.
            '\t' => escaped.push_str("&#9;"),
            '\n' => escaped.push_str("&#10;"),
            '\r' => escaped.push_str("&#13;"),
            '\0'..' ' | '\u{fffe}' | '\u{ffff}' => return None,
            other => escaped.push(other),
        }
    }
    Some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_as_one_argument() {
        assert_eq!(shell("/var/lib/xsan/nbd.sock"), "/var/lib/xsan/nbd.sock");
        for word in ["", "my backups", "it's", "a\"b", "$HOME", "`id`", "a&b#c;*", "größe", "a\tb\nc", "~", "a\\b!"] {
            let script = format!("printf '[%s]' {}", shell(word));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("[{word}]"));
        }
    }

    #[test]
    fn xml_keeps_markup_and_white_space_and_refuses_control_characters() {
        assert_eq!(xml("a&b's\t<ö>").as_deref(), Some("a&amp;b&apos;s&#9;&lt;ö&gt;"));
        assert_eq!(xml("a\u{1}"), None);
    }
}
