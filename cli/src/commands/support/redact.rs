//! Removes secrets from text. No I/O.
//!
//! XSAN does not log secrets, but a log can quote an S3 server's error, and a person can paste anything into a settings file.

use serde_json::Value;

const REDACTED: &str = "[redacted]";
/// The environment variables that hold S3 credentials.
const VARIABLES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// The endings of names whose value is a secret, in lower case.
const SECRET_NAMES: [&str; 11] = [
    "secret",
    "secret_key",
    "access_key",
    "access_key_id",
    "accesskeyid",
    "token",
    "password",
    "passphrase",
    "credential",
    "signature",
    "signatureprovided",
];
/// Shorter values are not replaced everywhere, because they would match ordinary text.
const KNOWN_BYTES_MIN: usize = 6;

/// Removes the secrets that it was given, and text that has the form of a secret.
#[derive(Default)]
pub(super) struct Redactor {
    known: Vec<String>,
}

impl Redactor {
    /// Remembers the S3 credentials among `NAME=VALUE` entries, which are separated by newlines or NUL bytes.
    pub(super) fn add_environment(&mut self, entries: &str) {
        for (name, value) in xsan_env::input::variables(&entries.replace(['\0', '\r'], "\n").replace("\n#", "\n")) {
            if VARIABLES.iter().any(|variable| name.ends_with(variable)) {
                self.add(&value);
            }
        }
    }

    /// Remembers each line of a PEM key, so that a quoted fragment is removed too.
    pub(super) fn add_key(&mut self, pem: &str) {
        pem.lines().filter(|line| !line.starts_with("-----")).for_each(|line| self.add(line.trim()));
    }

    fn add(&mut self, secret: &str) {
        if secret.len() >= KNOWN_BYTES_MIN {
            self.known.push(secret.to_owned());
            // One secret can contain another.
            self.known.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        }
    }

    pub(super) fn text(&self, text: &str) -> String {
        let mut text = self.known.iter().fold(text.to_owned(), |text, secret| text.replace(secret, REDACTED));
        text = redact_after(&text, "xsan1-", join_token);
        text = redact_after(&text, "-----begin ", private_key);
        text = redact_after(&text, "://", url_credentials);
        text = redact_after(&text, "key_command", command_arguments);
        text = redact_after(&text, "key", cluster_key);
        SECRET_NAMES.iter().fold(text, |text, name| redact_after(&text, name, assigned_value))
    }

    /// Redacts each string separately, so that the document stays valid.
    pub(super) fn json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(text),
            Value::Array(values) => values.iter_mut().for_each(|value| self.json(value)),
            Value::Object(fields) => fields.values_mut().for_each(|value| self.json(value)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// The position of a secret in the text that follows a marker.
type Found = Option<std::ops::Range<usize>>;

/// Replaces what `find` reports after each occurrence of `marker`, which is in lower case and matches any case.
fn redact_after(text: &str, marker: &str, find: fn(&str) -> Found) -> String {
    let (mut redacted, mut copied) = (String::with_capacity(text.len()), 0);
    for (at, _) in text.to_ascii_lowercase().match_indices(marker) {
        let after = at + marker.len();
        if at >= copied
            && let Some(secret) = find(&text[after..]).filter(|secret| !secret.is_empty())
        {
            redacted.push_str(&text[copied..after + secret.start]);
            redacted.push_str(REDACTED);
            copied = after + secret.end;
        }
    }
    redacted + &text[copied..]
}

fn length_until(text: &str, is_end: impl Fn(char) -> bool) -> usize {
    text.find(is_end).unwrap_or(text.len())
}

fn join_token(rest: &str) -> Found {
    // A host can be named `xsan1-a`.
    Some(0..length_until(rest, |c| !c.is_ascii_hexdigit())).filter(|digits| digits.len() > 32)
}

fn private_key(rest: &str) -> Found {
    let label = &rest[..length_until(rest, |c| c == '-' || c == '\n')];
    // A key that was cut off ends with its base64 text.
    let end = || {
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=\\\r\n-".contains(c);
        rest.find("-----END ").unwrap_or_else(|| label.len() + length_until(&rest[label.len()..], |c| !is_base64(c)))
    };
    label.ends_with("PRIVATE KEY").then(|| label.len()..end())
}

/// The list in `key_command = [...]`, which may span lines.
fn command_arguments(rest: &str) -> Found {
    let list = rest.trim_start().strip_prefix('=')?.trim_start().strip_prefix('[')?;
    let start = rest.len() - list.len();
    // An argument may contain a bracket too, but not at the end of a line.
    let ends_line = |(at, _): &(usize, &str)| list[at + 1..].trim_start_matches([' ', '\r']).starts_with(['\n', '#']);
    Some(start..start + list.match_indices(']').find(ends_line).map_or(list.len(), |(at, _)| at))
}

/// A cluster key that was pasted in place of a path.
fn cluster_key(rest: &str) -> Found {
    let near = &rest.as_bytes()[..rest.len().min(96)];
    near.windows(64).position(|digits| digits.iter().all(u8::is_ascii_hexdigit)).map(|at| at..at + 64)
}

fn url_credentials(rest: &str) -> Found {
    rest[..length_until(rest, |c| c == '/' || c.is_whitespace())].rfind('@').map(|at| 0..at)
}

/// The value in `name=value`, `name = "value"`, `"name": "value"` and `<name>value</name>`.
fn assigned_value(rest: &str) -> Found {
    let value = match rest.strip_prefix('"') {
        Some(rest) => rest.trim_start_matches(' ').strip_prefix([':', '='])?,
        None => rest.trim_start_matches(' ').strip_prefix(['=', '>'])?,
    };
    let value = value.trim_start_matches([' ', '\\']);
    let (value, length) = match value.strip_prefix(['"', '\'']) {
        Some(quoted) => (quoted, length_until(quoted, |c| c == '\n' || value.starts_with(c))),
        None => (value, length_until(value, |c| c.is_whitespace() || "\"&<".contains(c))),
    };
    let start = rest.len() - value.len();
    Some(start..start + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_text_is_kept() {
        let text = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; invalid token: expired; host xsan1-a; \
                    https://s3.example.org/a@b; -----BEGIN CERTIFICATE-----; größer token";
        assert_eq!(Redactor::default().text(text), text);
    }

    #[test]
    fn only_the_secret_is_replaced() {
        let cases = [
            ("a Password = \"ö b\" c", "a Password = \"[redacted]\" c"),
            ("{\"token\": \"a\", \"b\": 1}", "{\"token\": \"[redacted]\", \"b\": 1}"),
            ("?X-Amz-Signature=a&b=c", "?X-Amz-Signature=[redacted]&b=c"),
            ("<AWSAccessKeyId>a</AWSAccessKeyId><b>", "<AWSAccessKeyId>[redacted]</AWSAccessKeyId><b>"),
            ("key_command = [\n 'a]',\n 'b',\n]\nc = []", "key_command = [[redacted]]\nc = []"),
            (&format!("key_file = '{}'", "a1".repeat(32)), "key_file = '[redacted]'"),
            ("http://a:b@c/d", "http://[redacted]@c/d"),
            ("-----BEGIN PRIVATE KEY-----\nYWJj ö", "-----BEGIN PRIVATE KEY[redacted] ö"),
        ];
        for (text, redacted) in cases {
            assert_eq!(Redactor::default().text(text), redacted);
        }
    }
}
