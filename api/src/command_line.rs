//! Commands of `xsan` that messages suggest. They are built from arguments, and rendered last, so that a user's text is never an
//! option or shell syntax. A test parses each of them with the real command line.

use std::fmt::{self, Display};
use xsan_env::quote::shell;

/// Builds a [`CommandLine`] from a template without the word `xsan`, and one value for each `{}`.
///
/// Arguments come before options, so the word after an option is its value.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $value:expr)* $(,)?) => {
        $crate::CommandLine::of($template, &[$(&$value),*])
    };
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Word {
    /// Text of the program: a subcommand, an option or a placeholder.
    Fixed(String),
    /// A user's text, as an argument.
    Argument(String),
    /// A user's text, as the value of the option that precedes it.
    Value(String),
}

/// A command of `xsan`. It is displayed as a shell reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandLine(Vec<Word>);

impl CommandLine {
    /// A subcommand, such as `volume create`.
    pub fn new(subcommand: &str) -> Self {
        Self::of(subcommand, &[])
    }

    /// See [`command!`].
    pub fn of(template: &str, values: &[&dyn Display]) -> Self {
        let (mut line, mut values) = (Self(Vec::new()), values.iter());
        for word in template.split_whitespace() {
            let mut parts = word.split("{}");
            let first = parts.next().unwrap_or_default().to_owned();
            let text = parts.fold(first, |text, part| match values.next() {
                Some(value) => format!("{text}{value}{part}"),
                None => format!("{text}{{}}{part}"),
            });
            line.0.push(match line.0.last() {
                _ if !word.contains("{}") => Word::Fixed(text),
                Some(last) if last.is_option() => Word::Value(text),
                _ => Word::Argument(text),
            });
        }
        line
    }

    /// Adds an argument.
    #[must_use]
    pub fn argument(mut self, value: impl Display) -> Self {
        self.0.push(Word::Argument(value.to_string()));
        self
    }

    /// Adds `--NAME VALUE`.
    #[must_use]
    pub fn option(self, name: &str, value: impl Display) -> Self {
        let mut line = self.flag(name, true);
        line.0.push(Word::Value(value.to_string()));
        line
    }

    /// Adds `--NAME VALUE` once for each value.
    #[must_use]
    pub fn options(self, name: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        values.into_iter().fold(self, |line, value| line.option(name, value))
    }

    /// Adds `--NAME`, if it is set.
    #[must_use]
    pub fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.0.extend(is_set.then(|| Word::Fixed(format!("--{name}"))));
        self
    }
}

impl Word {
    fn is_option(&self) -> bool {
        matches!(self, Self::Fixed(text) if text.starts_with("--"))
    }
}

impl Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // From the first argument that looks like an option, all arguments follow `--`.
        let mut deferred = Vec::new();
        f.write_str("xsan")?;
        for (at, word) in self.0.iter().enumerate() {
            let is_of_option = word.is_option() || at > 0 && self.0[at - 1].is_option();
            match word {
                Word::Value(text) if text.starts_with('-') => write!(f, "={}", shell(text))?,
                Word::Argument(text) if text.starts_with('-') || !deferred.is_empty() => deferred.push(shell(text)),
                // Only the first word of a command can be an assignment.
                Word::Argument(text) if text.split('=').all(|part| shell(part) == part) => write!(f, " {text}")?,
                Word::Argument(text) | Word::Value(text) => write!(f, " {}", shell(text))?,
                Word::Fixed(text) if !is_of_option && !deferred.is_empty() => deferred.push(text.clone()),
                Word::Fixed(text) => write!(f, " {text}")?,
            }
        }
        if deferred.is_empty() { Ok(()) } else { write!(f, " -- {}", deferred.join(" ")) }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_of_a_user_is_neither_an_option_nor_shell_syntax() {
        let salvage = |name: &str| command!("volume salvage {} {}-copy --pool {} --yes", name, name, name).to_string();
        assert_eq!(salvage("v"), "xsan volume salvage v v-copy --pool v --yes");
        assert_eq!(salvage("a; id"), "xsan volume salvage 'a; id' 'a; id-copy' --pool 'a; id' --yes");
        assert_eq!(salvage("--log"), "xsan volume salvage --pool=--log --yes -- --log --log-copy");
        let replace = command!("device replace {} PATH --class ssd", "-d");
        assert_eq!(replace.to_string(), "xsan device replace --class ssd -- -d PATH");
    }
}
