//! A profile of the AWS `config` and `credentials` files.

use crate::PlaceError;
use ini::{Ini, ParseOption};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use xsan_env::input;

/// Settings by name. `b` nested under `a` is named `a.b`.
pub(super) type Section = BTreeMap<String, String>;

/// Where a profile is stored.
#[derive(Clone, Debug, Default)]
pub(super) struct Location {
    pub name: String,
    pub config: Option<PathBuf>,
    pub credentials: Option<PathBuf>,
    /// Files that this user may not read count as empty.
    pub is_optional: bool,
}

#[derive(Default)]
pub(super) struct Profile {
    /// Whether either file has it.
    pub exists: bool,
    pub config: Section,
    pub credentials: Section,
    /// The section that its setting `services` names.
    pub services: Section,
}

impl Location {
    /// Blocks.
    pub fn read(&self) -> Result<Profile, PlaceError> {
        let (mut config, mut credentials) =
            (self.file(self.config.as_deref())?, self.file(self.credentials.as_deref())?);
        let named = config.remove(&format!("profile {}", self.name));
        let own = named.or_else(|| config.remove("default").filter(|_| self.name == "default"));
        let credentials = credentials.remove(&self.name);
        let exists = own.is_some() || credentials.is_some();
        let (own, credentials) = (own.unwrap_or_default(), credentials.unwrap_or_default());
        let services = match own.get("services") {
            None => Section::new(),
            Some(name) => config.remove(&format!("services {name}")).ok_or_else(|| PlaceError::Setting {
                problem: format!("AWS profile {:?} refers to [services {name}], which does not exist", self.name),
                advice: "add that section to the AWS config file".into(),
            })?,
        };
        Ok(Profile { exists, config: own, credentials, services })
    }

    fn file(&self, path: Option<&Path>) -> Result<BTreeMap<String, Section>, PlaceError> {
        let Some(path) = path else { return Ok(BTreeMap::new()) };
        let sections = match input::read_text(path, input::SMALL_FILE_BYTES_MAX) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(BTreeMap::new())
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && self.is_optional => Ok(BTreeMap::new()),
            Err(error) => Err(error.to_string()),
            Ok(text) => parse(&text),
        };
        sections.map_err(|why| PlaceError::Setting {
            problem: format!("cannot read {}: {why}", path.display()),
            advice: "correct the file; see docs/use/object-storage.md".into(),
        })
    }
}

impl Profile {
    /// The credentials file overrides the config file.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.credentials.get(name).or_else(|| self.config.get(name)).map(String::as_str)
    }
}

/// Errors never quote a line, because it may contain a secret.
fn parse(text: &str) -> Result<BTreeMap<String, Section>, String> {
    // The parser rejects indented comments, and joins a line that lacks `=` with the next one.
    let mut lines = String::new();
    for (number, line) in (1..).zip(input::plain(text).lines()) {
        let content = without_comment(line).trim();
        let is_section = content.starts_with('[') && content.ends_with(']');
        if !(content.is_empty() || is_section || (content.contains(['=', ':']) && !content.starts_with('['))) {
            return Err(format!("line {number} is neither [SECTION] nor NAME = VALUE"));
        }
        if !content.is_empty() && !is_section {
            lines.extend(line.chars().take_while(|char| char.is_whitespace()).map(|_| ' '));
        }
        lines.extend([content, "\n"]);
    }
    let options = ParseOption {
        enabled_quote: false,
        enabled_escape: false,
        enabled_indented_mutiline_value: false,
        enabled_preserve_key_leading_whitespace: true,
    };
    let ini = Ini::load_from_str_opt(&lines, options).map_err(|error| format!("line {}: {}", error.line, error.msg))?;
    let mut sections: BTreeMap<String, Section> = BTreeMap::new();
    for (name, properties) in &ini {
        let name = name.unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ").replace('"', "");
        let section = sections.entry(name).or_default();
        // The last setting without a value, and its indentation.
        let mut parent: Option<(String, usize)> = None;
        for (key, value) in properties.iter() {
            let (name, indentation) = (key.trim().to_ascii_lowercase(), key.len() - key.trim_start().len());
            parent = parent.filter(|(_, outer)| indentation > *outer);
            let value = if name == "credential_process" { value } else { unquoted(value) };
            match &parent {
                None if value.is_empty() => parent = Some((name, indentation)),
                Some(_) if value.is_empty() => {}
                None => drop(section.insert(name, value.to_owned())),
                Some((outer, _)) => drop(section.insert(format!("{outer}.{name}"), value.to_owned())),
            }
        }
    }
    Ok(sections)
}

/// A comment begins with `#` or `;` at the start of the line, or after white space outside of quotes.
fn without_comment(line: &str) -> &str {
    let (mut quote, mut previous) = (None, ' ');
    for (at, char) in line.char_indices() {
        match (char, quote) {
            ('#' | ';', None) if previous.is_whitespace() => return &line[..at],
            ('"' | '\'', None) => quote = Some(char),
            _ if quote == Some(char) => quote = None,
            _ => {}
        }
        previous = char;
    }
    line
}

fn unquoted(value: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_editors_save_them() {
        let file = "# größe\n[profile  a] ; note\n  ; indented\nRegion=r1 # near\n\ns3 =\n\n\taddressing_style = path\t\n\
                    key = \"a=b#c\"\n[profile a]\n  credential_process = \"a b\" ' #c'\n  last = x";
        let utf16 = [0xfeff].into_iter().chain(file.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let windows = format!("\u{feff}{}", file.replace('\n', "\r\n"));
        for bytes in [file.as_bytes().to_vec(), windows.into_bytes(), utf16] {
            let sections = parse(&input::decode_text(&bytes).unwrap()).unwrap();
            let found: Vec<_> = sections["profile a"].iter().map(|(name, value)| format!("{name}={value}")).collect();
            let process = "credential_process=\"a b\" ' #c'";
            assert_eq!(found, [process, "key=a=b#c", "last=x", "region=r1", "s3.addressing_style=path"]);
        }
        assert_eq!(parse("[a]\nsecret\nb = c").unwrap_err(), "line 2 is neither [SECTION] nor NAME = VALUE");
    }
}
